"""The trainer's part for `method.changes`: writes each snapshot also as a change, and reads both. Imports torch.

    snapshot    values float16 [P]                          buffers float32, s uint8 [D]
    change      base uint8 [32], scale float32, levels      buffers float32, s uint8 [D]

A snapshot has the layout of the codec `half`. A file has `buffers` if the model has running statistics or exact
tensors, and `s` if the round shares Adam's squares. Files are read in pieces, so a message needs no copy of the model.

Shapes: D entries of the model, P of them rounded, C entries of a piece, W entries of a message.
"""

from __future__ import annotations

import copy
import mmap
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, cast

import msgspec
import torch
from torch import Tensor

from aggregation.algorithms.shared_squares import SharedSquares
from aggregation.codecs import deltas
from aggregation.codecs.base import Field, Packet
from aggregation.codecs.composite import overlaps
from aggregation.codecs.models import ModelCodec
from aggregation.neighbourhood import Ctx, Dense, Values, block
from aggregation.param_space import ParamSpace
from aggregation.store import Store
from aggregation.vector_pool import release_files
from peer.config.features import HALF
from peer.config.traits import traits_in
from peer.errors import TrainerError
from peer.store.content_folder import as_store_errors
from peer.store.tensor_file import FileLayout, TensorFile
from peer.system.atomic import atomic_write
from peer.train.client.requests import ChangeFile, Mixed, SnapshotWritten, TrainerOpened
from peer.train.client.settings import TrainConfig
from peer.train.tensors import check_model, mapped_file, packet_in, packet_layout, tensor_file
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import ReceivedMessages, SnapshotFormat, exponents_of, powers_of_two
from topology.traits import Trait

BASE = Field("base", "uint8", (32,))
INFINITE = 255  # the exponent of infinity
RELEASE_ENTRIES = 1 << 22  # that are read before the pages of the files are dropped


def has_change_format(config: TrainConfig) -> bool:
    """Return whether the trainer needs `ChangeFormat`. No `swarm set` changes this. An attacker sends whole models."""
    is_plain = Trait.PLAIN in traits_in(config, "algorithm") and config.takes_turns
    return config.changes and config.codec == HALF and is_plain and config.attacker.attack is None


class _Layout(NamedTuple):
    fields: tuple[Field, ...]
    file: FileLayout


class _File:
    """A mapped snapshot or change. The limits of `peer.train.tensors.map_snapshot` apply."""

    def __init__(self, path: Path, layout: _Layout) -> None:
        self.memory = mapped_file(path, layout.file.size_bytes)
        whole = torch.frombuffer(self.memory, dtype=torch.uint8)
        self.tensors = packet_in(whole, layout.fields, 0, layout.file).fields

    @property
    def base(self) -> bytes | None:
        """The name of the base, if the file is a change."""
        return bytes(self.tensors[BASE.name][0].tolist()) if BASE.name in self.tensors else None

    @property
    def change(self) -> deltas.Change:
        return deltas.Change(self.tensors["scale"][0], self.tensors["levels"][0])


class _Messages:
    """Mapped files as the slots of one node; implements `Values`. Changes are added to `base_D`."""

    dtype = torch.float32

    def __init__(self, files: Sequence[_File], base_D: Tensor, codec: ModelCodec, learner: Learner) -> None:
        self._files = files
        self._base_D = base_D
        self._codec = codec
        self._space = learner.space
        self._columns = slice(0, learner.message.width)
        self._num_read = 0

    @property
    def shape(self) -> tuple[int, int, int]:
        return 1, len(self._files), self._columns.stop - self._columns.start

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        within, width = self._within(columns), self._space.width
        self._release(within.stop - within.start)
        parts = []
        if within.start < width:
            parts.append(self._model(self._files[k], slice(within.start, min(within.stop, width))))
        if within.stop > width or not parts:
            parts.append(_squares(self._files[k], slice(max(within.start, width) - width, within.stop - width)))
        return (parts[0] if len(parts) == 1 else torch.cat(parts, dim=1)).to(device)

    def rows(self, rows: Tensor | slice) -> Values:
        if (list(range(*rows.indices(1))) if isinstance(rows, slice) else rows.tolist()) == [0]:
            return self
        return Dense(block(self, slice(None), torch.device("cpu"))[rows])

    def columns(self, columns: slice) -> _Messages:
        narrower = copy.copy(self)
        narrower._columns = self._within(columns)
        return narrower

    def _within(self, columns: slice) -> slice:
        begin, end, _ = columns.indices(self.shape[2])
        return slice(self._columns.start + begin, self._columns.start + end)

    def _release(self, num_entries: int) -> None:
        self._num_read += num_entries
        if self._num_read > RELEASE_ENTRIES:
            self._num_read = 0
            release_files()
            for file in self._files:
                file.memory.madvise(mmap.MADV_DONTNEED)

    def _model(self, file: _File, columns: slice) -> Tensor:
        if BASE.name not in file.tensors:
            fields = {field.name: file.tensors[field.name] for field in self._codec.fields}
            return self._codec.piece(Packet(self._space.width, fields), columns)
        values_1C = torch.empty(1, columns.stop - columns.start)
        deltas.changed_parameters(self._base_D, file.change, self._space, columns, values_1C[0])
        for begin, end, place in overlaps(self._space.in_half.buffers, columns):
            values_1C[:, begin:end] = file.tensors["buffers"][:, place : place + end - begin]
        return values_1C


def _squares(file: _File, columns: slice) -> Tensor:
    if "s" in file.tensors:
        return powers_of_two(file.tensors["s"][:, columns])
    return torch.full((1, columns.stop - columns.start), torch.nan)


class _Name(NamedTuple):
    """The cached name of a base, valid while its tensor has `version`."""

    of: weakref.ref[Tensor]
    version: int
    value: bytes


class ChangeFormat(SnapshotFormat):
    """Snapshots in half precision. `change` is the change of the one that was `written` last, if it has one."""

    is_whole = True

    def __init__(self, learner: Learner) -> None:
        self.change: TensorFile | None = None
        self._learner = learner
        self._codec = cast(ModelCodec, learner.model_codec())
        self._name: _Name | None = None
        snapshots, changed = message_layouts(self._codec, learner.space, has_squares="s" in learner.message.spans)
        self._layouts = [_Layout(fields, packet_layout(fields)) for fields in (*snapshots, *changed)]
        self.size_bytes = self._layouts[len(snapshots) - 1].file.size_bytes
        self.sizes_bytes = tuple(layout.file.size_bytes for layout in self._layouts[: len(snapshots)])

    @property
    def base(self) -> bytes:
        """The name of the base, or b"" while this device reads no changes."""
        learner = self._learner
        base_1D = deltas.base_of(learner.state.store) if learner.method.features.changes else None
        if base_1D is None:
            return b""
        if self._name is None or self._name.of() is not base_1D or self._name.version != base_1D._version:
            self._name = _Name(weakref.ref(base_1D), base_1D._version, deltas.base_name(base_1D[0], learner.space))
        return self._name.value

    def message(self, st: Store, packed: Callable[[], Tensor]) -> Tensor:  # noqa: ARG002  `written` adds the squares
        return st["x"]

    def written(self, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:
        learner, self.change = self._learner, None
        is_for_mix = x is st["x"] and learner.state.trained and not learner.is_over(learner.state.gossip_step)
        if not (is_for_mix and learner.method.features.changes):
            fields = self._codec.encode(st, x, ctx).fields
            return tensor_file({name: field[0] for name, field in fields.items()} | self._squares(st))
        others = self._squares(st)
        if exact := learner.space.in_half.buffers:
            others["buffers"] = torch.cat([x[0, span] for span in exact])
        rounded = deltas.rounded_model(st, 0, learner.space)
        if rounded.change is not None:
            base = torch.tensor(list(self.base), dtype=torch.uint8)
            self.change = tensor_file({BASE.name: base, **rounded.change._asdict(), **others})
        return tensor_file({"values": rounded.values, **others} if len(rounded.values) else others)

    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        """A change of another base is judged as if it had the local one."""
        file, reason = self._opened(path)
        if file is None:
            return reason, 0.0
        if file.base is not None and not bool(file.change.scale.isfinite().all()):
            return "not_finite", 0.0
        if "s" in file.tensors and int(file.tensors["s"].max()) == INFINITE:
            return "not_finite", 0.0
        return check_model(self._messages([file]), space)

    def can_read(self, path: Path) -> bool:
        """Return False for a change whose base is gone, because it came late or the trainer has crashed."""
        return self._admitted(path).base in (None, self.base)

    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:  # noqa: ARG002  the protocol
        if unreadable := [path for path in paths if not self.can_read(path)]:
            raise TrainerError(f"{unreadable[0]} is the change of another model")
        files = [self._admitted(path) for path in paths]
        return ReceivedMessages(self._messages(files), None, has_other_base=any(one.base is None for one in files))

    def changed_finely(self, path: Path, base_D: Tensor) -> Tensor:
        """Return `base_D` plus the change in a file, without rounding the sum to half precision."""
        zeros_D = torch.zeros_like(base_D)
        messages = _Messages([self._admitted(path)], zeros_D, self._codec, self._learner)
        model_D = messages.slot(0, slice(0, len(zeros_D)), zeros_D.device)[0]
        for span in self._learner.space.in_half.parameters:
            model_D[span] += base_D[span]
        return model_D

    def _squares(self, st: Store) -> dict[str, Tensor]:
        learner, algorithm = self._learner, self._learner.method.algorithm
        if not isinstance(algorithm, SharedSquares) or not algorithm.is_due(learner.state.gossip_step):
            return {}
        exponents_D = torch.zeros(learner.space.width, dtype=torch.uint8)
        for columns, squares_1C in algorithm.squares_to_send(st, learner.space):
            exponents_D[columns] = exponents_of(squares_1C[0])
        return {"s": exponents_D}

    def _messages(self, files: Sequence[_File]) -> _Messages:
        learner = self._learner
        base_1D = deltas.base_of(learner.state.store)
        return _Messages(files, learner.x if base_1D is None else base_1D[0], self._codec, learner)

    def _opened(self, path: Path) -> tuple[_File | None, str]:
        """Return the file, or None and the reason to reject it."""
        reasons = []
        for layout in self._layouts:
            reasons.append(layout.file.check(path))
            if not reasons[-1]:
                return _File(path, layout), ""
        return None, "wrong_shape" if "wrong_shape" in reasons else "bad_file"

    def _admitted(self, path: Path) -> _File:
        file, reason = self._opened(path)
        if file is None:
            raise TrainerError(f"{path} was admitted, but is now {reason}")
        return file


Fields = tuple[Field, ...]


def message_layouts(codec: ModelCodec, space: ParamSpace, *, has_squares: bool) -> tuple[list[Fields], list[Fields]]:
    """Return the tensors of snapshots and those of changes, each first without the squares."""
    squares: list[Fields] = [(), (Field("s", "uint8", (space.width,)),)] if has_squares else [()]
    buffers = tuple(field for field in codec.fields if field.name == "buffers")
    change = (BASE, *deltas.change_fields(space), *buffers)
    return [codec.fields + more for more in squares], [change + more for more in squares]


class ChangeWriter(Part):
    """Writes the change beside each snapshot, and tells the daemon the base. The format must be `ChangeFormat`."""

    def __init__(self, trainer: Trainer) -> None:
        self._format = cast(ChangeFormat, trainer.learner.format)
        self._path = trainer.learner.config.folder / "changes" / "newest"
        with as_store_errors(self._path):
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        return msgspec.structs.replace(opened, base=self._format.base)

    def mixed(self, mixed: Mixed) -> Mixed:
        return msgspec.structs.replace(mixed, base=self._format.base)

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        change, self._format.change = self._format.change, None
        if change is None:
            return snapshot
        atomic_write(self._path, change.write, durable=False)
        return msgspec.structs.replace(snapshot, change=ChangeFile(self._path, change.size_bytes, self._format.base))
