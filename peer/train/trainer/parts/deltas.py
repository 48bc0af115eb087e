"""The trainer's part for `method.changes`: writes each snapshot as a change too, and reads both. Imports torch.

    snapshot    values float16 [P]                          buffers float32, s uint8 [D]
    change      base uint8 [32], scale float32, levels      buffers float32, s uint8 [D]

A snapshot has the layout of the codec `half`. A file has `buffers` if the model has running statistics or exact
tensors, and `s` if the round shares Adam's squares. Files are read in chunks, so a message needs no copy of the model.

With `method.pieces`, both files have one piece of the model, and a further byte `piece.N` names its number. The
snapshot of an outdated piece has only that byte. Every member admits all these files, as the setting can change.
The change of a piece may have `s.zstd` in place of `s` (`compressed_squares`).

Shapes: D entries of the model, P of them rounded, C entries of a chunk, W entries of a message.
"""

import copy
import math
import mmap
import weakref
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, cast

import msgspec
import torch
from torch import Tensor

from aggregation.algorithms.coarse_squares import exponents_of, powers_of_two
from aggregation.algorithms.shared_squares import SUMMED_FOR, SharedSquares, has_sum
from aggregation.codecs import deltas
from aggregation.codecs import registry as codecs
from aggregation.codecs.base import Field, Packet
from aggregation.codecs.composite import overlaps
from aggregation.codecs.models import ModelCodec
from aggregation.neighbourhood import Ctx, Dense, Values, block
from aggregation.param_space import ParamSpace
from aggregation.stages.pieces import Piece, cut
from aggregation.store import MessageLayout, Store
from aggregation.vector_pool import RELEASE_ENTRIES, release_files
from peer.config.features import HALF
from peer.config.traits import traits_in
from peer.errors import TrainerError
from peer.store.content_folder import as_store_errors
from peer.store.dag import chunk_bytes_for
from peer.store.tensor_file import FileLayout, TensorFile
from peer.system.atomic import atomic_write, is_temporary
from peer.train.client.requests import ChangeFile, Mixed, SnapshotWritten, TrainerOpened
from peer.train.client.settings import TrainConfig
from peer.train.tensors import check_model, check_statistics, mapped_file, norm, packet_in, packet_layout, tensor_file
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.parts import compressed_squares
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import ReceivedMessages, SnapshotFormat
from topology.traits import Trait

BASE = Field("base", "uint8", (32,))
INFINITE = 255  # the exponent of infinity
ROUNDING_SLACK = 2.5  # covers a level of −8, and half precision, which at most doubles a tiny value
RENEWING_CYCLES = 4  # with pieces, the first two after a return may have no local steps


def has_change_format(config: TrainConfig) -> bool:
    """Return whether the trainer needs `ChangeFormat`. No `swarm set` changes this. An attacker sends whole models."""
    is_plain = Trait.PLAIN in traits_in(config, "algorithm") and config.takes_turns
    return config.changes and config.codec == HALF and is_plain and config.attacker.attack is None


class _Content(NamedTuple):
    """The part of the model that a file has. `mark` names a piece, and is empty for the whole model."""

    piece: Piece
    codec: ModelCodec
    mark: tuple[Field, ...]


class _Layout(NamedTuple):
    content: _Content
    fields: tuple[Field, ...]
    file: FileLayout


class _File:
    """A mapped snapshot or change. The limits of `peer.train.tensors.map_snapshot` apply."""

    def __init__(self, path: Path, layout: _Layout) -> None:
        self.memory = mapped_file(path, layout.file.size_bytes)
        whole = torch.frombuffer(self.memory, dtype=torch.uint8)
        self.tensors = packet_in(whole, layout.fields, 0, layout.file).fields
        self.content = layout.content
        self.is_empty = layout.fields == layout.content.mark

    @property
    def base(self) -> bytes | None:
        """The name of the base, if the file is a change."""
        return bytes(self.tensors[BASE.name][0].tolist()) if BASE.name in self.tensors else None

    @property
    def change(self) -> deltas.Change:
        return deltas.Change(self.tensors["scale"][0], self.tensors["levels"][0])

    @cached_property
    def exponents(self) -> Tensor | None:
        """The squares, uint8 [D]. None: the file has none, or their frame is damaged."""
        if compressed_squares.NAME in self.tensors:
            return compressed_squares.expanded(self.tensors[compressed_squares.NAME][0], self.content.piece.space.width)
        return self.tensors["s"][0] if "s" in self.tensors else None


class _Messages:
    """Mapped files as the slots of one node; implements `Values`. Changes are added to `base_D`."""

    dtype = torch.float32

    def __init__(self, files: Sequence[_File], base_D: Tensor, content: _Content, learner: Learner) -> None:
        self._files = files
        self._base_D = base_D
        self._codec = content.codec
        self._space = content.piece.space
        self._columns = slice(0, MessageLayout(learner.message.channels, self._space).width)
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
        narrower._columns = self._within(columns)  # noqa: SLF001  a copy of self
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
        if file.is_empty:
            return self._base_D[None, columns]
        if BASE.name not in file.tensors:
            fields = {field.name: file.tensors[field.name] for field in self._codec.fields}
            return self._codec.piece(Packet(self._space.width, fields), columns)
        values_1C = torch.empty(1, columns.stop - columns.start)
        deltas.changed_parameters(self._base_D, file.change, self._space, columns, values_1C[0])
        for begin, end, place in overlaps(self._space.in_half.buffers, columns):
            values_1C[:, begin:end] = file.tensors["buffers"][:, place : place + end - begin]
        return values_1C


def _norm_bound(file: _File, of_base: float) -> float:
    """Return an upper bound on the norm of a changed model, without decoding it. It is NaN if an input has NaN."""
    of_change = math.sqrt(deltas.BLOCK) * norm(file.change.scale)
    of_buffers = norm(file.tensors["buffers"][0]) if "buffers" in file.tensors else 0.0
    return ROUNDING_SLACK * (of_base + of_change + of_buffers)


def _squares(file: _File, columns: slice) -> Tensor:
    if file.exponents is not None:
        return powers_of_two(file.exponents[None, columns])
    return torch.full((1, columns.stop - columns.start), torch.nan)


class _Cache[T]:
    """A value that stays valid until its tensor changes."""

    def __init__(self) -> None:
        self._of: Callable[[], Tensor | None] = lambda: None
        self._version, self._span = 0, slice(0)
        self._value: T | None = None

    def put(self, tensor: Tensor, span: slice, value: T) -> T:
        self._of, self._version = weakref.ref(tensor), tensor._version  # noqa: SLF001  torch's only count of writes
        self._span, self._value = span, value
        return value

    def get(self, tensor: Tensor, span: slice) -> T | None:
        is_valid = self._of() is tensor and (self._version, self._span) == (tensor._version, span)  # noqa: SLF001  as above
        return self._value if is_valid else None


class ChangeFormat(SnapshotFormat):
    """Snapshots in half precision, and their changes."""

    is_whole = True

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self._summary = _Cache[deltas.BaseSummary]()
        self._sent = _Cache[Tensor]()  # the rounded values of x, [1, P]
        self._renewing = range(0)  # the cycles whose messages have the squares out of turn
        self._whole = _Content(Piece(0, slice(0, learner.space.width), learner.space), half_codec(learner.space), ())
        self._pieces = [_Content(piece, half_codec(piece.space), (mark_of(piece),)) for piece in cut(learner.space)]
        self._layouts = [layout for content in (self._whole, *self._pieces) for layout in self._layouts_of(content)]
        snapshots, _ = message_layouts(self._whole.codec, learner.space, has_squares="s" in learner.message.spans)
        self.sizes_bytes = tuple(packet_layout(fields).size_bytes for fields in snapshots)
        self.size_bytes = self.sizes_bytes[-1]

    def _layouts_of(self, content: _Content) -> list[_Layout]:
        has_squares = "s" in self._learner.message.spans
        snapshots, changed = message_layouts(content.codec, content.piece.space, has_squares=has_squares)
        marked = [fields + content.mark for fields in (*snapshots, *changed, ())]
        return [_Layout(content, fields, packet_layout(fields)) for fields in marked if fields]

    @property
    def _content(self) -> _Content:
        """The part of the model that this round sends."""
        learner = self._learner
        is_piece = learner.turns.has_pieces and not learner.is_over(learner.state.gossip_step)
        return self._pieces[learner.piece.number] if is_piece else self._whole

    @property
    def _is_outdated(self) -> bool:
        learner = self._learner
        return bool(self._content.mark and learner.turns.is_outdated(learner.state.store, learner.piece))

    @property
    def base(self) -> bytes:
        """The name of this round's base, or b"" while this device reads no changes."""
        return b"" if self._is_outdated else self._base_name(self._content.piece)

    @property
    def whole_base(self) -> bytes:
        """The name of the base of all pieces together."""
        return self._base_name(self._whole.piece)

    def _base_name(self, piece: Piece) -> bytes:
        learner = self._learner
        base_1D = deltas.base_of(learner.state.store) if learner.method.features.changes else None
        return b"" if base_1D is None else self._summary_of(base_1D, piece).name

    def _summary_of(self, base_1D: Tensor, piece: Piece) -> deltas.BaseSummary:
        found = self._summary.get(base_1D, piece.span)
        return found or self._summary.put(base_1D, piece.span, deltas.summary_of(base_1D[0, piece.span], piece.space))

    def message(self, st: Store, packed: Callable[[], Tensor]) -> Tensor:  # noqa: ARG002  `written` adds the squares
        return st["x"]

    def written(self, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:
        learner, self.change, self._sent = self._learner, None, _Cache()
        is_for_mix = x is st["x"] and learner.state.trained and not learner.is_over(learner.state.gossip_step)
        if not (is_for_mix and learner.method.features.changes):
            fields = self._whole.codec.encode(st, x, ctx).fields
            squares = self._squares(st, learner.space, learner.state.gossip_step)
            return tensor_file({name: field[0] for name, field in fields.items()} | squares)
        mark = {field.name: torch.zeros(1, dtype=torch.uint8) for field in self._content.mark}
        if self._is_outdated:
            return tensor_file(mark)
        with learner.in_turn(learner.state.gossip_step) as (part, turn):
            others = self._squares(part, turn.space, int(turn.t[0])) | mark
            if exact := turn.space.in_half.buffers:
                others["buffers"] = torch.cat([part["x"][0, span] for span in exact])
            rounded = deltas.rounded_model(part, 0, turn.space)
        self._sent.put(x, self._content.piece.span, rounded.values[None])
        if rounded.change is not None:
            base = torch.tensor(list(self.base), dtype=torch.uint8)
            change = {BASE.name: base, **rounded.change._asdict(), **others}
            if mark and "s" in change:
                change[compressed_squares.NAME] = compressed_squares.compressed(change.pop("s"))
            self.change = tensor_file(change)
        return tensor_file({"values": rounded.values, **others} if len(rounded.values) else others)

    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        """A change of another base is judged as if it had the local one. A norm below the cap may be only a bound."""
        file, reason = self._opened(path)
        if file is None:
            return reason, 0.0
        if file.base is not None and not bool(file.change.scale.isfinite().all()):
            return "not_finite", 0.0
        if compressed_squares.NAME in file.tensors and file.exponents is None:
            return "bad_file", 0.0
        if file.exponents is not None and int(file.exponents.max()) == INFINITE:
            return "not_finite", 0.0
        messages = self._messages([file], file.content)
        judged = space.part(file.content.piece.span)
        if file.base is not None:
            bound = _norm_bound(file, self._summary_of(self._base_or_model, file.content.piece).norm)
            if bound < self._learner.norm_cap:
                return check_statistics(messages, judged), bound
        return check_model(messages, judged)

    def can_read(self, path: Path) -> bool:
        """Return False for another round's piece, and for a change whose base is gone after a delay or a crash."""
        file = self._admitted(path)
        return file.content is self._content and file.base in (None, self.base)

    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:
        """`own` is the whole model, or the piece of this round."""
        content = self._whole if len(own) in (0, self._learner.space.width) else self._content
        files = [self._admitted(path) for path in paths]
        for path, file in zip(paths, files, strict=True):
            if file.content is not content or file.base not in (None, self.base):
                raise TrainerError(f"{path} is the change of another model, or another piece")
        has_other_base = any(one.base is None for one in files)
        is_empty = [one.is_empty for one in files]
        sent_1P = self._sent.get(self._learner.state.store["x"], content.piece.span)
        return ReceivedMessages(self._messages(files, content), None, has_other_base, is_empty, sent_1P)

    def changed_finely(self, path: Path, base_D: Tensor) -> Tensor:
        """Return `base_D` plus the change in a file, without rounding the sum to half precision."""
        zeros_D = torch.zeros_like(base_D)
        messages = _Messages([self._admitted(path)], zeros_D, self._whole, self._learner)
        model_D = messages.slot(0, slice(0, len(zeros_D)), zeros_D.device)[0]
        for span in self._learner.space.in_half.parameters:
            model_D[span] += base_D[span]
        return model_D

    def renew_squares(self) -> None:
        """Send the squares in the next cycles, but at most once between two of their usual exchanges.

        The model has forgotten a site that was offline, so its gradients are large. They would shorten only its own
        steps, and the others would outweigh it until the next exchange.
        """
        learner = self._learner
        algorithm, cycle = learner.method.algorithm, learner.round // learner.turns.count
        if not (isinstance(algorithm, SharedSquares) and algorithm.holds and algorithm.beta2):
            return
        if not self._renewing or cycle >= self._renewing.start + algorithm.every:
            self._renewing = range(cycle, cycle + RENEWING_CYCLES)

    def _renews(self, st: Store, cycle: int) -> bool:
        """Return whether this message has squares out of turn. A sum passes on those of an earlier hop."""
        return cycle in self._renewing or (SUMMED_FOR in st and bool(has_sum(st)))

    def _squares(self, st: Store, space: ParamSpace, round: int) -> dict[str, Tensor]:
        algorithm = self._learner.method.algorithm
        if not isinstance(algorithm, SharedSquares) or not (algorithm.is_due(round) or self._renews(st, round)):
            return {}
        exponents_D = torch.zeros(space.width, dtype=torch.uint8)
        for columns, squares_1C in algorithm.squares_to_send(st, space):
            exponents_D[columns] = exponents_of(squares_1C[0])
        return {"s": exponents_D}

    def _messages(self, files: Sequence[_File], content: _Content) -> _Messages:
        return _Messages(files, self._base_or_model[0, content.piece.span], content, self._learner)

    @property
    def _base_or_model(self) -> Tensor:
        store = self._learner.state.store
        base_1D = deltas.base_of(store)
        return store["x"] if base_1D is None else base_1D

    def _opened(self, path: Path) -> tuple[_File | None, str]:
        """Return the file, or None and the reason to reject it."""
        with as_store_errors(path):
            size_bytes = path.stat().st_size
            frame = compressed_squares.field_in(path) if "s" in self._learner.message.spans else None
        layouts = self._layouts if frame is None else [_layout_with(frame, piece) for piece in self._pieces]
        reasons = []
        for layout in sorted(layouts, key=lambda layout: layout.file.size_bytes != size_bytes):
            reasons.append(layout.file.check(path))
            if not reasons[-1]:
                return _File(path, layout), ""
        return None, "wrong_shape" if "wrong_shape" in reasons else "bad_file"

    def _admitted(self, path: Path) -> _File:
        file, reason = self._opened(path)
        if file is None:
            raise TrainerError(f"{path} was admitted, but is now {reason}")
        return file


def mark_of(piece: Piece) -> Field:
    """Return the tensor that tells the files of `piece` from those of other pieces."""
    return Field(f"piece.{piece.number}", "uint8", (1,))


def half_codec(space: ParamSpace) -> ModelCodec:
    """Return the codec of snapshots with the layout `space`."""
    return ModelCodec(codecs.build(HALF.name, HALF.params), space)


Fields = tuple[Field, ...]


def message_layouts(codec: ModelCodec, space: ParamSpace, *, has_squares: bool) -> tuple[list[Fields], list[Fields]]:
    """Return the tensors of snapshots and those of changes, each first without the squares."""
    squares: list[Fields] = [(), (Field("s", "uint8", (space.width,)),)] if has_squares else [()]
    buffers = tuple(field for field in codec.fields if field.name == "buffers")
    change = (BASE, *deltas.change_fields(space), *buffers)
    return [codec.fields + more for more in squares], [change + more for more in squares]


def _layout_with(frame: Field, content: _Content) -> _Layout:
    """Return the layout of a change with compressed squares."""
    _, (change,) = message_layouts(content.codec, content.piece.space, has_squares=False)
    fields = (*change, frame, *content.mark)
    return _Layout(content, fields, packet_layout(fields))


class ChangeWriter(Part):
    """Writes the change beside each snapshot, and tells the daemon the base. The format must be `ChangeFormat`."""

    def __init__(self, trainer: Trainer) -> None:
        self._format = cast(ChangeFormat, trainer.learner.format)
        self._path = trainer.learner.config.folder / "changes" / "newest"
        self._has_caught_up = False  # in the newest mix
        with as_store_errors(self._path):
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            for path in self._path.parent.iterdir():
                if is_temporary(path.name):  # left by a crash
                    path.unlink()

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        return msgspec.structs.replace(opened, base=self._format.base)

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  pieces arrive later
        self._has_caught_up = mix.catching_up

    def mixed(self, mixed: Mixed) -> Mixed:
        if self._has_caught_up:
            self._format.renew_squares()
        return msgspec.structs.replace(mixed, base=self._format.base)

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        change, self._format.change = self._format.change, None
        if change is None:
            return snapshot
        with as_store_errors(self._path):
            self._path.unlink(missing_ok=True)  # ext4 would write a file to the disk at once if it replaced another
        written = atomic_write(self._path, change.write, durable=False, chunk_bytes=chunk_bytes_for(change.size_bytes))
        file = ChangeFile(self._path, change.size_bytes, self._format.base, written.chunks)
        return msgspec.structs.replace(snapshot, change=file)
