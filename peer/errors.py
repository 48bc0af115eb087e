"""The errors of the daemon, and the check for optional packages.

    MurmurationError
    ├── ConfigError          a setting or a file of the operator is wrong; exit code 2
    │   ├── UnknownSettingError  a name or a choice is misspelt, or of a newer release
    │   ├── IdentityError    the key file cannot be used
    │   └── UnavailableError a port, disk or folder is not available now
    │       └── LockedError  another daemon holds a lock
    ├── StoreError           the state folder cannot be read or written
    │   └── IntegrityError   stored or received bytes do not match their hash
    │       └── RootError    a root block is malformed
    ├── NetError             a peer or the network failed; a retry may help
    │   ├── FramingError     the remote violated the wire format, so its stream is reset
    │   ├── UnsupportedProtocolError  the remote has no handler for a stream
    │   ├── InvalidModelError  a model for a version has arrived, but cannot be used
    │   └── FetchError       a snapshot could not be fetched
    ├── JoinRejectedError    the swarm rejects this device
    ├── DeadlineError        the time of `job wait --timeout` has passed; exit code 124
    ├── StateError           the shared state rejects a write of this device
    └── TrainerError         the trainer process crashed, hung or rejected a request
        └── UnfitDataError   the trainer cannot use this device's data

`peer.core` never raises an error for bytes from a peer. It returns a `Misbehaved` event.
"""

import importlib.machinery
import importlib.util
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from peer.installation import pip_install

NEEDS_UPDATE = "the swarm has settings of a newer release; update Murmuration on this device"
MAY_NEED_UPDATE = "If a newer release has written this, update Murmuration on this device"


class Cause(NamedTuple):
    """The facts of a failure for programs. They quote no record, so a job sends them to other sites."""

    kind: str = ""  # the type of an exception, or a few fixed words
    file: str = ""  # without its folder
    line: int = 0
    signal: int = 0


NO_CAUSE = Cause()


class MurmurationError(Exception):
    """Base of all errors that Murmuration raises on purpose."""

    def __init__(self, message: str = "", cause: Cause = NO_CAUSE) -> None:
        super().__init__(message)
        self.cause = cause


class ConfigError(MurmurationError):
    """A setting or a file of the operator cannot be used. The message is one line that includes the remedy."""


class UnsafeScriptError(ConfigError):
    """A script would reveal records without noise. A restart would not help."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"privacy: {reason}")


class UnknownSettingError(ConfigError):
    """This release does not know a setting, a choice, a component or a parameter."""


class IdentityError(ConfigError):
    """The key file is missing, readable by others, damaged, or its passphrase is wrong."""


class UnavailableError(ConfigError):
    """A port, disk, file or folder that a setting names cannot be used now; a later start may succeed.

    `murmuration run` then exits with code 1 instead of 2, so that a service manager restarts it.
    """


class LockedError(UnavailableError):
    """Another daemon, with the process id `pid`, holds the lock file `path`."""

    def __init__(self, setting: str, path: Path, pid: str, other_host: str = "") -> None:
        where = f"on {other_host}" if other_host else "here"
        super().__init__(f"{setting}: another daemon runs {where} (pid {pid}, {path} is locked)")
        self.path, self.pid, self.other_host = path, pid, other_host


class StoreError(MurmurationError):
    """The state directory could not be read or written (full disk, wrong rights)."""


class IntegrityError(StoreError):
    """Bytes do not have the length or SHA-256 that their manifest states."""


class RootError(IntegrityError):
    """A root block is malformed, or its parts contradict each other (`peer.store.dag`)."""


class NetError(MurmurationError):
    """The network or a remote peer failed; trying again later may help."""


class UnsupportedProtocolError(NetError):
    """The remote has no handler for a stream's protocol."""


class InvalidModelError(NetError):
    """A model for a version has arrived, but is not finite, far too large, or of another layout."""


class FramingError(NetError):
    """The remote violated the wire format: a frame is too long, truncated or unexpected.

    `kind` is a short snake_case word for the metric (`frame_too_long`, `bad_message`, `stalled`, ...).
    """

    def __init__(self, kind: str, detail: str = "") -> None:
        super().__init__(f"{kind}: {detail}" if detail else kind)
        self.kind = kind


class FetchError(NetError):
    """A snapshot could not be fetched.

    `kind` names the reason for logs and metrics. `misbehaved` is true if the remote violated the protocol (wrong hash,
    wrong request id), and false if it only failed (offline, busy, slow).
    """

    def __init__(self, kind: str, detail: str = "", *, misbehaved: bool = False) -> None:
        super().__init__(f"{kind}: {detail}" if detail else kind)
        self.kind = kind
        self.detail = detail
        self.misbehaved = misbehaved


class JoinRejectedError(MurmurationError):
    """The members of a swarm reject this device. `kind` is a fault from `peer.core.admission.grants`."""

    def __init__(self, kind: str, why: str) -> None:
        super().__init__(why)
        self.kind = kind


class DeadlineError(MurmurationError):
    """The user's time limit for a command has passed."""


class StateError(MurmurationError):
    """The shared state rejects a write. The message is one line with the reason."""


class TrainerError(MurmurationError):
    """The trainer process crashed, hung, or answered a command with an error."""


class UnfitDataError(TrainerError):
    """This device's data cannot be used until the user corrects them. The message names the fault and its place.

    `files` are the files, folders or patterns of the data.
    """

    def __init__(self, message: str, files: tuple[Path, ...]) -> None:
        super().__init__(message)
        self.files = files


def first_error(error: BaseException) -> BaseException:
    """Return the first exception in nested exception groups, as trio's nurseries raise them."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


PACKAGES = {
    "torch": "torch",
    "sklearn": "scikit-learn",
    "matplotlib": "matplotlib",
    "pyarrow": "pyarrow",
    "python_calamine": "python-calamine",
    "pyreadstat": "pyreadstat",
    "transformers": "transformers",
    "pandas": "pandas",
    "peft": "peft",
    "bitsandbytes": "bitsandbytes",
    "datasets": "datasets",
    "PIL": "pillow",
    "cvxpy": "cvxpy",
    "clarabel": "clarabel",
    "distributed": "distributed",
    "opacus": "opacus",
    "onnx": "onnx",
    "onnxruntime": "onnxruntime",
    "onnxscript": "onnxscript",
    "tensorboardX": "tensorboardx",
    "mlflow": "mlflow",
    "wandb": "wandb",
}
"""The optional packages of pyproject.toml: import name -> name for pip."""


COMPANIONS = {"torch": ("sklearn",), "transformers": ("peft", "PIL", "pyarrow")}
"""The other modules of a module's extra. Advice names them too, so that one installation is enough."""

TASK_MODULES = {
    "digits-mlp": ("sklearn",),
    "table": ("sklearn", "pyarrow"),
    "text": ("transformers",),
    "language": ("transformers",),
    "images": ("transformers", "PIL"),
}
"""The modules besides torch without which a built-in task cannot train."""


def need_to_train(task: str, *, with_noise: bool = False) -> None:
    """Raise `ConfigError` with one install command for all packages that the task's trainer lacks."""
    accounting = ["opacus"] if with_noise else []
    need("torch", *TASK_MODULES.get(task, ()), *accounting)


def need(*modules: str) -> None:
    """Raise `ConfigError` with an install command if one of these modules is missing. Imports nothing."""
    if missing := _missing(modules):
        raise ConfigError(not_installed(missing))


def _missing(modules: Iterable[str]) -> list[str]:
    return [name for name in modules if importlib.util.find_spec(name) is None]


def not_installed(modules: Sequence[str]) -> str:
    """Return the message for missing modules. It names packages, not extras, so it suits any kind of installation."""
    companions = _missing(other for name in modules for other in COMPANIONS.get(name, ()))
    packages = [PACKAGES.get(name, name) for name in dict.fromkeys([*modules, *companions])]
    return f"{_listed(packages)} not installed here; run: {pip_install(packages)}"


def _listed(names: list[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last} are" if others else f"{last} is"
