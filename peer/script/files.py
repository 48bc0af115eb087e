"""The files of a training script, beside the checkpoints of its model. Imports no torch.

    state   the script's number of steps, optimizer and schedule; one entry for each process that has a shard
    end     how far the script has ended (`ScriptEndRecord`)
    encores an empty file, if a restarted script has failed before its first step (`Guidance.wants_encores`)
    waypoint-N  an earlier `state` after N steps, which the script loads to go back (`Directions`)
    phase-N the `state` at the start of the phase `Place.phase`, for a loop that goes back without a restart
    run     the name of this attempt, if an earlier one has trained the model (`peer.core.versions.runs`)
    about   its command, hash, optimizers and libraries (`peer.script.description`)
    first-model  the weights at `join`, if a stand-in needs them for public copies
    layout  the names and shapes of the exchanged tensors, and the local buffers of losses, for `export`

All but the last two belong to one script with its arguments. A changed script keeps only the current model.

The state folder has a copy of each layout under its hash. So a version stays readable without the trainer's folder.
"""

import contextlib
import hashlib
import json
import os
import pickle
import re
import shutil
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, cast

import msgspec
from msgspec.structs import replace

from aggregation.param_space import Kind, ParamSpace, Segment
from peer.core.layouts import MAX_NAME, MAX_TENSORS, ModelLayout, TensorSpec
from peer.script.saved_states import SavedState, write_pickled
from peer.status.stints import ScriptAndLibraries
from peer.store.content_folder import as_store_errors
from peer.store.record import read_record, write_record
from peer.system.atomic import atomic_write, is_temporary
from peer.system.hashing import UNHASHED
from peer.train.client.outcome import ScriptEndRecord

FOLDER = "script"  # inside the trainer's folder
LAYOUT = "layout"
FIRST_MODEL = "first-model"
NEW_RUN = "new-run"  # an empty file; the next script that is accepted removes the files of its attempt
LAYOUT_COPIES = "layouts"  # beside the trainer's folder
WAYPOINT, PHASE_START, ABOUT = ".waypoint-", ".phase-", ".about"
ATTEMPT_BYTES = 8
CHOOSING_CODE = ("_implementation", "_implementation_internal", "auto_map")  # endings of fields of a configuration
PROMPT = "prompt_embeddings"  # in the file of a peft adapter
LOCAL_BASE = re.compile(r'("base_model_name_or_path": )"/(?:[^"\\]|\\.)*"')  # in the JSON of an adapter

ArrayTypes = tuple[tuple[str, str], ...]
"""The name and the NumPy type that a Flower app has for each tensor."""


class PeftAdapter(msgspec.Struct, frozen=True, array_like=True):
    """The active adapter of a peft model."""

    config: str  # the content of adapter_config.json
    names: tuple[tuple[str, str], ...]  # each tensor's name in peft's file, and its canonical name in the model
    encoder: tuple[tuple[str, str], ...] = ()  # the same for the tensors of a module that computes a prompt
    constants: bytes = b""  # a safetensors file with the tensors that no step changes
    lacking: tuple[str, ...] | None = None  # the trained parameters outside the adapter; None before version 0.11.0

    @property
    def public(self) -> PeftAdapter:
        """The adapter without the local folder of its base model."""
        return replace(self, config=LOCAL_BASE.sub(r"\1null", self.config))


class PretrainedModel(msgspec.Struct, frozen=True, array_like=True):
    """The transformers model of a script at `join`."""

    obstacle: str = ""  # why `from_pretrained` cannot build it; all other fields are then empty
    kind: Annotated[str, msgspec.Meta(pattern=r"^\w*\Z")] = ""  # the name of its class, which a README has as code
    is_own_class: bool = False  # transformers lacks that class
    prefix: str = ""  # of its tensors' canonical names, if it is inside another module
    config: str = ""  # the content of config.json
    generation: str = ""  # the content of generation_config.json, if it generates
    dtypes: dict[str, str] = {}  # of all its tensors, by their names without `prefix`
    checksums: dict[str, int] = {}  # of those that are frozen and not exchanged
    source: str = ""  # the name or the absolute path from which the script has loaded it

    @property
    def harmless_config(self) -> Any:
        """The configuration. It may be from another member, so it must not choose code to load."""

        def harmless(fields: dict[str, Any]) -> dict[str, Any]:
            return {name: value for name, value in fields.items() if not name.endswith(CHOOSING_CODE)}

        return json.loads(self.config, object_hook=harmless)


class ScriptLayout(msgspec.Struct, frozen=True, array_like=True):
    """The name, shape and kind of each exchanged tensor, and the hash of the frozen ones (`ParamSpace`)."""

    tensors: tuple[tuple[str, tuple[int, ...], str], ...]
    base: bytes = b""
    arrays: ArrayTypes = ()
    tied: tuple[tuple[str, str], ...] = ()  # each further name of a tensor, and its first one
    adapter: PeftAdapter | None = None
    keeps_layers: bool = False  # `keep` has a module, which is personal
    local: tuple[str, ...] = ()  # the buffers that stay at the site
    losses: bytes = b""  # a safetensors file with those of losses; empty before version 0.10.0
    frozen: tuple[TensorSpec, ...] | None = None  # the parameters in `base`; None before version 0.10.0
    unmixed: tuple[str, ...] = ()  # the statistics in `base` that the script changes
    has_local_statistics: bool = False  # its final model has the site's own ones
    masks: tuple[str, ...] = ()  # the binary ones of pruning
    pretrained: PretrainedModel | None = None  # also None with an adapter, and before version 0.11.0
    keeps_buffers: bool = False  # no buffer leaves the site, so `losses` has those of all layers

    @property
    def public(self) -> ScriptLayout:
        """The layout for other members. It lacks the buffers of losses, which can describe data, and a local source."""
        pretrained = self.pretrained
        if pretrained is not None and Path(pretrained.source).is_absolute():
            pretrained = replace(pretrained, source="")
        return replace(self, losses=b"", pretrained=pretrained, adapter=self.adapter and self.adapter.public)

    @property
    def space(self) -> ParamSpace:
        segments: list[Segment] = []
        for name, shape, kind in self.tensors:
            segments.append(Segment(name, segments[-1].span.stop if segments else 0, shape, cast(Kind, kind)))
        return ParamSpace(segments, self.base)

    @property
    def described(self) -> ModelLayout:
        exchanged = (TensorSpec(name[:MAX_NAME], shape, kind) for name, shape, kind in self.tensors)
        return ModelLayout(self.space.space_hash, (*exchanged, *(self.frozen or ()))[:MAX_TENSORS])


class _Attempt(msgspec.Struct, frozen=True, array_like=True):
    name: bytes = b""


def forget_script(trainer_folder: Path) -> None:
    """Make the next script begin a new run, even if it is unchanged. Raises `StoreError`."""
    with as_store_errors(trainer_folder / FOLDER):
        if (trainer_folder / FOLDER).exists():
            atomic_write(trainer_folder / FOLDER / NEW_RUN, b"")


def cancel_new_run(trainer_folder: Path) -> None:
    """Undo `forget_script`, so that the earlier script can resume. Raises `StoreError`."""
    with as_store_errors(trainer_folder / FOLDER):
        (trainer_folder / FOLDER / NEW_RUN).unlink(missing_ok=True)


def read_layout(trainer_folder: Path) -> ScriptLayout | None:
    """Return the layout of the script that has run last, or None if none has. Raises `StoreError`."""
    return read_record(trainer_folder / FOLDER / LAYOUT, ScriptLayout)


def find_layout(trainer_folder: Path, space: bytes) -> ScriptLayout | None:
    """Return the layout with the hash `space`, or None if no script has had it here. Raises `StoreError`."""
    last = read_layout(trainer_folder)
    if last is not None and last.space.space_hash == space:
        return last
    return read_record(trainer_folder.parent / LAYOUT_COPIES / space.hex(), ScriptLayout)


def copy_layout(trainer_folder: Path) -> None:
    """Keep the layout of the script that has run last for `find_layout`. Raises `StoreError`."""
    if (layout := read_layout(trainer_folder)) is not None:
        keep_layout(trainer_folder.parent, layout)


def keep_layout(state_folder: Path, layout: ScriptLayout) -> None:
    """Keep a layout for `find_layout`. Raises `StoreError`."""
    path = state_folder / LAYOUT_COPIES / layout.space.space_hash.hex()
    if read_record(path, ScriptLayout) != layout:
        with as_store_errors(path.parent):
            path.parent.mkdir(mode=0o700, exist_ok=True)
        write_record(path, layout)


def read_description(trainer_folder: Path) -> ScriptAndLibraries | None:
    """Return the description of the script that has joined last. Raises `StoreError`."""
    with as_store_errors(trainer_folder / FOLDER):
        paths = [path for path in trainer_folder.glob(f"{FOLDER}/*{ABOUT}") if not is_temporary(path.name)]
    return read_record(paths[0], ScriptAndLibraries) if paths else None


def script_hash() -> bytes:
    """Return the hash of the running script's main file and arguments."""
    digest = hashlib.sha256(os.fsencode("\0".join(sys.argv[1:])))
    with contextlib.suppress(OSError):  # `python -c` has no file
        digest.update(Path(getattr(sys.modules["__main__"], "__file__", "")).read_bytes())
    return digest.digest()


class ScriptFiles:
    """The files of the script with the hash `script`. All methods raise `StoreError` if the disk fails."""

    def __init__(self, trainer_folder: Path, script: bytes) -> None:
        self.folder = trainer_folder / FOLDER
        name = script.hex()[:16]
        self._state, self.end = self.folder / f"{name}.state", self.folder / f"{name}.end"
        self._run = self.folder / f"{name}.run"
        self.encores = self.folder / f"{name}.encores"
        self.about = self.folder / f"{name}{ABOUT}"
        self.attempt = b""  # changes each time that a script starts again with a trained model

    @property
    def has_progress(self) -> bool:
        """Whether the script would continue an earlier start, if the model has a checkpoint."""
        return (self._state.exists() or self.end.exists()) and not (self.folder / NEW_RUN).exists()

    def open(self, *, has_checkpoint: bool) -> bool:
        """Remove the files of other scripts, and return whether there were any.

        Without a checkpoint or after `forget_script`, remove this script's files too.
        """
        with as_store_errors(self.folder):
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            is_new_run = (self.folder / NEW_RUN).exists()
            resumes = has_checkpoint and not is_new_run
            own = (self._state, self.end, self._run, self.encores, self.about) if resumes else ()
            numbered = (*self._numbered(WAYPOINT), *self._numbered(PHASE_START)) if own else ()
            kept = (self.folder / LAYOUT, self.folder / NEW_RUN, *own, *numbered)
            removed = [path for path in self.folder.iterdir() if path not in kept]
            for path in removed:
                path.unlink()
            (self.folder / NEW_RUN).unlink(missing_ok=True)
        stems = {path.stem for path in removed if not is_temporary(path.name)}
        has_others = bool(stems - {self._state.stem, FIRST_MODEL})
        return has_others and not is_new_run

    def name_attempt(self, *, is_trained: bool) -> None:
        """Read `attempt`, or draw a new one. The files of version 0.8.0 belong to the first attempt."""
        if (saved := read_record(self._run, _Attempt)) is not None:
            self.attempt = saved.name
            return
        if is_trained and not (self._state.exists() or self.end.exists()):
            self.attempt = os.urandom(ATTEMPT_BYTES)
        write_record(self._run, _Attempt(self.attempt))

    def read_states(self) -> list[bytes]:
        """Return the saved states, or an empty list. A damaged file may raise any exception."""
        if not self._state.exists():
            return []
        with as_store_errors(self._state), self._state.open("rb") as file:
            return list(pickle.load(file))  # noqa: S301  only this device writes to its private folder

    def write_states(self, states: Sequence[SavedState]) -> None:
        self._write_states(self._state, states)

    def read_waypoint(self) -> int | None:
        """Return the steps of the waypoint, if there is one."""
        return next((int(path.suffix.removeprefix(WAYPOINT)) for path in self._numbered(WAYPOINT)), None)

    def write_waypoint(self, steps: int, states: Sequence[bytes]) -> None:
        self._write_states(self._state.with_suffix(f"{WAYPOINT}{steps}"), states)

    def remove_waypoint(self) -> None:
        with as_store_errors(self.folder):
            for path in self._numbered(WAYPOINT):
                path.unlink()

    def go_back(self, *, to_waypoint: bool) -> None:
        """Make the next process resume from the waypoint, or else begin at step 0. A crash leaves a running loop."""
        with as_store_errors(self.folder):
            self.end.unlink(missing_ok=True)
            if to_waypoint and (waypoints := self._numbered(WAYPOINT)):
                waypoints[0].replace(self._state)
            else:
                self._state.unlink(missing_ok=True)
        self.remove_waypoint()

    def write_phase_start(self, phase: int, states: Sequence[bytes]) -> None:
        """Replace the start of any other phase."""
        with as_store_errors(self.folder):
            for path in self._numbered(PHASE_START):
                path.unlink()
        self._write_states(self._state.with_suffix(f"{PHASE_START}{phase}"), states)

    def go_back_to_start_of(self, phase: int) -> bool:
        """Like `go_back`. Return False and change nothing if that start was not saved."""
        start = self._state.with_suffix(f"{PHASE_START}{phase}")
        if not start.exists():
            return False
        with as_store_errors(self.folder), start.open("rb") as source:
            atomic_write(self._state, partial(shutil.copyfileobj, source), chunk_bytes=UNHASHED)
        self.remove_waypoint()
        return True

    def _numbered(self, kind: str) -> list[Path]:
        found = self.folder.glob(f"{self._state.stem}{kind}*")
        return sorted(path for path in found if path.suffix.removeprefix(kind).isdecimal())

    def _write_states(self, path: Path, states: Sequence[SavedState]) -> None:
        self._make_folder()
        atomic_write(path, partial(write_pickled, states), chunk_bytes=UNHASHED)

    def read_end(self, total_rounds: int) -> ScriptEndRecord:
        """Return the saved end. A script that the last round has stopped continues if rounds were added."""
        end = read_record(self.end, ScriptEndRecord) or ScriptEndRecord()
        return end if end.has_loop_ended or end.total_rounds == total_rounds else ScriptEndRecord()

    def write_end(self, end: ScriptEndRecord) -> None:
        self._make_folder()
        write_record(self.end, end)

    def write_layout(self, layout: ScriptLayout) -> None:
        if read_layout(self.folder.parent) != layout:
            self._make_folder()
            write_record(self.folder / LAYOUT, layout)

    def _make_folder(self) -> None:
        with as_store_errors(self.folder):
            self.folder.mkdir(mode=0o700, exist_ok=True)  # the user may delete it at any time
