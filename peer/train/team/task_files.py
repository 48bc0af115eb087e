"""The files of a task: their hashes, the consent to run its code, and the packages and data that it needs.

Every member has the same files beside its `swarm.toml`, and their hashes are part of the swarm's id. A new member
receives them with its admission. The founder chose their names, so `check_name` must pass before one is written.
Python files are only parsed here, never run.
"""

import ast
import hashlib
import importlib.metadata
import importlib.util
import os
import re
import shlex
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from peer.config.peer_file import PeerFile
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError, TrainerError, UnavailableError
from peer.installation import is_ours, pip_install
from peer.release import VERSION
from peer.system.file_changes import split_part
from peer.train.local_task import LocalTask, check_hash
from peer.train.task import tasks
from peer.train.team.modules import NAME as MODULE_NAME
from peer.train.team.modules import code_hash, import_name
from topology.errors import ComponentError

if TYPE_CHECKING:
    from packaging.requirements import Requirement
from topology.nesting import parse_toml
from topology.registry import ComponentSpec

HASHES = {"file": "sha256", "test": "test_sha256", "public": "public_sha256", "start": "start_sha256"}
"""Task parameter that names a file -> the parameter with its hash."""

MODULES = "modules"
"""The task parameter with the names and hashes of the modules that its Python file imports."""

MODEL = "model"
"""The task parameter that names a pretrained model, or a folder with one."""

MAX_BYTES = {"file": 256 * 1024, "test": 4 * 1024**2, "public": 4 * 1024**2, "start": 16 * 1024**2}
"""The largest file of each kind that is sent to new members. Larger code must be a package; larger data is copied."""

MAX_MODULES_BYTES = 4 * 1024**2  # all modules together

PLAIN_NAME = re.compile(r"[^\W_][\w .+-]{0,99}")
MIN_PREFIX = 16  # hex digits of a hash that `--trust` needs
_BLOCK = re.compile(r"(?m)^# /// script\s*$\s(?P<content>(^#(| .*)$\s)+)^# ///\s*$")


class TaskFile(NamedTuple):
    """A file of a task: the parameter that names it, its name, and its SHA-256 in hex ("" if none is given)."""

    parameter: str
    name: str
    sha256: str

    def path_in(self, folder: Path) -> Path:
        """Return the file's path, given the folder of the swarm file."""
        return (folder / Path(self.name).expanduser()).absolute()

    @property
    def is_code(self) -> bool:
        return self.parameter in ("file", MODULES)

    @property
    def max_bytes(self) -> int:
        return MAX_BYTES["file" if self.is_code else self.parameter]


def task_files(task: ComponentSpec) -> Iterator[TaskFile]:
    """Yield the files that `task` names. For a task from another package, only files with a hash count."""
    for parameter, its_hash in HASHES.items():
        name = task.params.get(parameter)
        if name and (its_hash in task.params or tasks.is_builtin(task.name)):
            yield TaskFile(parameter, str(name), str(task.params.get(its_hash, "")))
    folder = Path(str(task.params.get("file", ""))).parent
    for name, sha256 in sorted(modules_of(task).items()):
        yield TaskFile(MODULES, str(folder / name), sha256)


def modules_of(task: ComponentSpec) -> dict[str, str]:
    """Return the hash of each module that the task's Python file imports from its folder."""
    modules = task.params.get(MODULES) if tasks.is_builtin(task.name) and task.params.get("file") else None
    return {str(name): str(sha256) for name, sha256 in modules.items()} if isinstance(modules, dict) else {}


def code_of_task(task: ComponentSpec) -> TaskFile | None:
    """Return the task's Python file with the hash that users trust, which also covers its modules."""
    file = next((file for file in task_files(task) if file.is_code), None)
    return None if file is None else file._replace(sha256=code_hash(file.sha256, modules_of(task)))


def with_absolute_paths(task: ComponentSpec, folder: Path, own_model: Path | None = None) -> ComponentSpec:
    """Return `task` with absolute paths for its files and a local pretrained model. `folder` has the swarm file.

    `own_model` is the setting `train.model`.
    """
    paths = {file.parameter: str(file.path_in(folder)) for file in task_files(task) if file.parameter != MODULES}
    model = own_model or folder / Path(str(task.params.get(MODEL, ""))).expanduser()
    if MODEL in task.params and (own_model or os.path.isdir(model)):  # noqa: PTH112  `Path` raises without permission
        paths[MODEL] = str(model.absolute())
    return ComponentSpec(task.name, {**task.params, **paths}) if paths else task


def why_model_is_missing(name: str) -> str:
    """Return the problem if a pretrained model is a folder that this device lacks, or else ""."""
    if not Path(name).is_absolute() or os.path.isdir(name):  # noqa: PTH112  `Path` raises without permission
        return ""
    return (
        f"the pretrained model {name!r} cannot be loaded, because this device has no such folder; copy the founder's,"
        " and name your copy with `join --model FOLDER` (train.model in peer.toml)"
    )


def content_to_send(task: ComponentSpec, folder: Path) -> tuple[bytes, ...]:
    """Return the content of each file for a new member, or b"" for one that is too large, missing or changed."""
    return tuple(_verified_content(file, file.path_in(folder)) for file in task_files(task))


def _verified_content(file: TaskFile, path: Path) -> bytes:
    try:
        if path.stat().st_size > file.max_bytes:
            return b""
        content = path.read_bytes()
    except OSError:
        return b""
    return content if is_content_of(file, content) else b""


def is_content_of(file: TaskFile, content: bytes) -> bool:
    """Return whether `content` has the hash in the swarm file."""
    return hashlib.sha256(content).hexdigest() == file.sha256


def check_name(name: str) -> None:
    """Raise `ConfigError` if a task file's name is not plain, or is the name of one of the device's files."""
    if not PLAIN_NAME.fullmatch(name) or name != name.strip(" ."):
        raise ConfigError(f"{name!r}: a file of a task needs a plain name: letters, digits, spaces and . _ + -")
    if name.casefold() in _own_names():
        raise ConfigError(f"{name!r}: a device uses this name for another file; rename the task's file")


def check_module_name(name: str) -> None:
    """Raise `ConfigError` unless this is the path of a Python module inside a device's folder."""
    if not re.match(MODULE_NAME, name):
        raise ConfigError(f"{name!r}: a module of a task needs a name that Python can import")
    if (folder := name.partition("/")[0]).casefold() in _own_names():
        raise ConfigError(f"{name!r}: a device uses the name {folder} for its files; rename the task's folder")


def _own_names() -> frozenset[str]:
    own = PeerFile()
    paths = (own.identity.key, own.swarm.file, own.swarm.card, own.store.folder, own.control.socket)
    return frozenset({"peer.toml", *(path.name.casefold() for path in paths)})


def file_without_consent(peer: PeerFile, swarm: SwarmFile) -> TaskFile | None:
    """Return the untrusted file that keeps this device from training, or None."""
    return untrusted_file(peer, swarm) if peer.train.enabled else None


def untrusted_file(peer: PeerFile, swarm: SwarmFile) -> TaskFile | None:
    """Return the result of `code_of_task` if its hash is not in `train.trusts`, or None."""
    file = code_of_task(swarm.task)
    return None if file is None or file.sha256 in peer.train.trusts else file


def consent_needed(peer: PeerFile, swarm: SwarmFile) -> str:
    """Return the name of the file that needs consent and the command that gives it, or ""."""
    file = file_without_consent(peer, swarm)
    if file is None:
        return ""
    folder = peer.control.socket.parent
    return f"consent to run {file.name}: murmuration run {shlex.quote(str(folder))} --trust {file.sha256[:MIN_PREFIX]}"


def matches_hash_prefix(file: TaskFile, given: str) -> bool:
    """Return whether the hash of `file` begins with `given`. Raises `ConfigError` if `given` is malformed or short."""
    digits = given.strip().lower().rstrip("….")
    if len(digits) < MIN_PREFIX or set(digits) - set("0123456789abcdef"):
        raise ConfigError(f"--trust {given}: write the SHA-256 of the file, {MIN_PREFIX} digits or more")
    return file.sha256.startswith(digits)


def imports_of(source: bytes) -> list[str]:
    """Return the packages that a file imports anywhere, sorted. Raises `ValueError` for one that is not Python."""
    return sorted({name.partition(".")[0] for node in ast.walk(_tree(source)) for name in _imported(node)})


def missing_for(source: bytes, own: Collection[str] = ()) -> str:
    """Return a message with the missing packages of a Python file and their install command, or "".

    `own` are the names under which it imports the task's modules.
    """
    needed = [text for text in dependencies_of(source) if not _is_installed(text)]
    if ours := [one for one in map(_requirement, needed) if is_ours(one.name)]:
        return f"needs Murmuration {ours[0].specifier}, but this is {VERSION}; install that release from its repository"
    if needed:
        return f"needs packages that are not installed here; run: {pip_install(needed)}"
    if dependencies_of(source):
        return ""
    at_once = {name.partition(".")[0] for node in _tree(source).body for name in _imported(node)} - set(own)
    unknown = sorted(name for name in at_once if name not in sys.modules and importlib.util.find_spec(name) is None)
    if unknown:
        advice = "install its package with pip, or put your own module beside this file"
        return f"imports {', '.join(unknown)}, not installed here; {advice}"
    return ""


def dependencies_of(source: bytes) -> tuple[str, ...]:
    """Return the requirements in a file's script metadata (PEP 723). Raises `ValueError` if that is malformed.

    # /// script
    # dependencies = ["pandas>=2"]
    # ///
    """
    block = _BLOCK.search(source.decode("utf-8-sig", "replace").replace("\r\n", "\n"))
    if block is None:
        return ()
    lines = (line.removeprefix("#").removeprefix(" ") for line in block["content"].splitlines())
    table = parse_toml("\n".join(lines))
    found = table.get("dependencies", [])
    if not isinstance(found, list) or not all(isinstance(text, str) for text in found):
        raise ValueError("its script metadata has no list of dependencies")
    return tuple(found)


def _requirement(text: str) -> Requirement:
    from packaging.requirements import InvalidRequirement, Requirement

    try:
        return Requirement(text)
    except InvalidRequirement as error:
        raise ValueError(f"its script metadata names {text!r}, which is not a valid requirement") from error


def _is_installed(text: str) -> bool:
    requirement = _requirement(text)
    if requirement.marker is not None and not requirement.marker.evaluate():
        return True
    if is_ours(requirement.name):
        return requirement.specifier.contains(VERSION, prereleases=True)
    try:
        version = importlib.metadata.version(requirement.name)
    except importlib.metadata.PackageNotFoundError:
        return False
    return requirement.specifier.contains(version, prereleases=True)


def _tree(source: bytes) -> ast.Module:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        line = f" in line {error.lineno}" if isinstance(error, SyntaxError) and error.lineno else ""
        raise ValueError(f"not Python{line}: {getattr(error, 'msg', None) or error}") from None


def _imported(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
        yield node.module


def check_local_data(peer: PeerFile, swarm: SwarmFile, path: Path) -> None:
    """Raise `ConfigError` if the task's files or this device's data are missing.

    `path` is the device's settings file, for messages. A device needs no data until it trusts the task's code.
    """
    if not peer.train.enabled:
        return
    for file in task_files(swarm.task):
        check_file(file, peer.swarm.file)
    if file_without_consent(peer, swarm) is not None:
        return
    check_packages(swarm.task, peer.swarm.file.parent)
    if tasks.is_builtin(swarm.task.name) and reads_local_data(swarm.task):
        _check_data(peer, path)


def reads_local_data(task: ComponentSpec) -> bool:
    """Return whether the task reads local files on each device. An unknown task gives False.

    This imports the task. So the daemon does not call it for a task from another package, which may import torch.
    """
    try:
        return issubclass(tasks.piece(task.name), LocalTask)
    except ComponentError:  # which `check_components` explains
        return False


def check_packages(task: ComponentSpec, folder: Path) -> None:
    """Raise `ConfigError` if the task's Python files in `folder` need packages that are not installed."""
    paths = [file.path_in(folder) for file in task_files(task) if file.is_code]
    own = {import_name(name).partition(".")[0] for name in modules_of(task)}
    for path in paths:
        try:
            source = path.read_bytes()
            missing = missing_for(source, own)
        except ValueError as error:
            raise ConfigError(f"{path}: {error}") from None
        if missing:
            raise ConfigError(f"{path}: {missing}")
        if path == paths[0] and dependencies_of(source):  # the list covers the modules too
            return


def check_file(file: TaskFile, swarm_file: Path) -> None:
    """Raise `ConfigError` unless the file beside `swarm_file` is the one that the swarm agreed on."""
    path = file.path_in(swarm_file.parent)
    try:
        with path.open("rb") as content:
            found = hashlib.file_digest(content, "sha256").hexdigest()
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file; copy it from another member: {swarm_file} names it") from None
    except OSError as error:
        raise UnavailableError(f"{path}: cannot be read: {error.strerror}") from error
    if not file.sha256 and file.parameter in HASHES:
        raise ConfigError(f'{swarm_file}: task.{HASHES[file.parameter]} is missing; write "{found}"')
    try:
        check_hash(path, found, file.sha256)
    except TrainerError as error:
        raise ConfigError(str(error)) from None


def _check_data(peer: PeerFile, path: Path) -> None:
    if peer.data.path is None:
        raise ConfigError(f"{path}: data.path is missing; write the file or folder with this device's data")
    for setting, given in (("path", peer.data.path), ("test", peer.data.test)):
        if given is not None and not path_exists(given):
            raise UnavailableError(f"{path}: data.{setting}: {given}: no such file or folder")


def path_exists(data: Path) -> bool:
    """Return whether a file or folder has this name, or matches this pattern."""
    data, _ = split_part(data.absolute())
    return data.exists() or any(Path(data.anchor).glob(str(data.relative_to(data.anchor))))
