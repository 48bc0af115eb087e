"""Saves a script's command, hash, optimizers and libraries, for the reports of its versions. Imports torch.

It reads only plain values, and calls none of the script's objects.
"""

import contextlib
import hashlib
import sys
from collections.abc import Callable, MutableMapping, Sequence
from pathlib import Path
from typing import Any

import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from peer.errors import StoreError
from peer.quoting import escape_unprintable
from peer.redaction import without_secrets
from peer.script.observer.optimizers import watch_steps
from peer.script.process import is_distributed
from peer.status.stints import OptimizerDescription, ScriptAndLibraries, ScriptDescription
from peer.store.record import read_record, write_record
from peer.system.libraries import versions_of

LIBRARIES = (
    *("torch", "torchvision", "torchaudio", "numpy", "transformers", "peft", "accelerate", "trl", "datasets"),
    *("diffusers", "timm", "monai", "lightning", "pytorch_lightning", "torch_geometric", "flwr"),
)
"""These count if they are loaded. Any other library counts if the main file has imported it as a module."""

MAX_WORDS, MAX_WORD = 200, 500  # of a command
CUT = "..."
MAX_OPTIMIZERS, MAX_GROUPS, MAX_ITEMS = 8, 32, 4


class ScriptDescriber:
    """Writes the file `path`. Build it before a saved state changes the rates of the `optimizers`."""

    def __init__(self, path: Path, optimizers: Callable[[], Sequence[Optimizer]]) -> None:
        self._path, self._optimizers = path, optimizers
        self._script = _running_script()
        self._first: MutableMapping[Optimizer, OptimizerDescription] = WeakIdKeyDictionary()
        saved: tuple[OptimizerDescription, ...] = ()
        with contextlib.suppress(StoreError):
            if (earlier := read_record(path, ScriptAndLibraries)) is not None and earlier.script is not None:
                saved = earlier.script.optimizers
        self._is_final = bool(saved)
        self._script = replace(self._script, optimizers=saved or self._described())
        self._write()
        watch_steps(self)

    def before_optimizer_step(self) -> None:
        """Only the first step shows which optimizers the script uses. It may have built them after `join`."""
        if self._is_final or not (found := self._described()):
            return
        self._is_final = True
        if found != self._script.optimizers:
            self._script = replace(self._script, optimizers=found)
            self._write()

    def _described(self) -> tuple[OptimizerDescription, ...]:
        inner = [one for one in self._optimizers() if "param_groups" in vars(one)]  # a wrapper has a property
        return tuple(self._first.setdefault(one, _description_of(one)) for one in inner[:MAX_OPTIMIZERS])

    def _write(self) -> None:
        with contextlib.suppress(StoreError):  # the next checkpoint reports a full disk
            write_record(self._path, ScriptAndLibraries(self._script, _libraries()))


def _running_script() -> ScriptDescription:
    program, *arguments = sys.orig_argv or ["python"]
    masked = without_secrets([Path(program).name, *arguments])
    words = [word[:MAX_WORD] + CUT * (len(word) > MAX_WORD) for word in masked[:MAX_WORDS]]
    words += [CUT] * (len(masked) > MAX_WORDS)
    script = ScriptDescription(
        command=tuple(map(escape_unprintable, words)), num_processes=dist.get_world_size() if is_distributed() else 1
    )
    file = Path(getattr(sys.modules["__main__"], "__file__", ""))
    with contextlib.suppress(OSError):
        return replace(script, file=escape_unprintable(file.name), sha256=hashlib.sha256(file.read_bytes()).hexdigest())
    return script


def _libraries() -> dict[str, str]:
    in_main = {id(value) for value in list(vars(sys.modules["__main__"]).values())}
    modules = {name: id(module) for name, module in sys.modules.copy().items() if module is not None}
    names = (name for name, module in modules.items() if name in LIBRARIES or module in in_main)
    return versions_of({name.partition(".")[0] for name in names} - {"murmuration"})


def _description_of(optimizer: Optimizer) -> OptimizerDescription:
    groups: list[dict[str, Any]] = []
    for group in vars(optimizer)["param_groups"]:
        values = {key: _plain(one) for key, one in group.items() if type(key) is str and not key.startswith("param")}
        if (known := {key: one for key, one in values.items() if one is not None}) not in groups:
            groups.append(known)
    return OptimizerDescription(type(optimizer).__name__, tuple(groups[:MAX_GROUPS]))


def _plain(value: Any) -> Any:
    """Return a number, a text or a short list of these. Any other value gives None."""
    kind = type(value)
    if kind in (tuple, list) and len(value) <= MAX_ITEMS:
        items = [None if type(one) in (tuple, list) else _plain(one) for one in value]
        return None if None in items else items
    if kind is Tensor and value.numel() == 1 and value.is_floating_point() and not value.is_meta:
        return float(f"{value.item():.7g}")
    if issubclass(kind, float):  # also that of NumPy
        return float.__float__(value)
    if kind is str:
        return escape_unprintable(value[:MAX_WORD])
    return value if kind in (bool, int) and abs(value) < 2**63 else None
