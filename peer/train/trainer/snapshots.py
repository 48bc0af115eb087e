"""Snapshot formats: how a model is written for neighbours, and how their files are checked and read. Imports torch.

Without a codec, a snapshot is the model itself, and mixing reads the mapped files in pieces. The same is true for
codecs that decode in pieces, such as `half`. Other codecs decode each file into memory. That takes 4 bytes per
parameter for each mixed model, or 5 if only some entries are sent. A file with several channels has a tensor for each,
and is also read into memory.

Shapes: K messages, D exchanged parameters, W entries of a message (`aggregation.store`).
"""

import secrets
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from aggregation.algorithms.base import PublicCopies
from aggregation.algorithms.coarse_squares import exponents_of, powers_of_two
from aggregation.codecs.base import Codec, Field, Packet
from aggregation.codecs.models import ModelCodec
from aggregation.codecs.packing import pack_bits, packed_bytes, unpack_bits
from aggregation.errors import PacketError
from aggregation.neighbourhood import Ctx, Values, VectorValues, block
from aggregation.param_space import ParamSpace
from aggregation.store import Channel, MessageLayout, Store
from aggregation.vector_pool import empty_vector
from peer.errors import TrainerError
from peer.store.content_folder import as_store_errors
from peer.store.dag import chunk_bytes_for
from peer.store.tensor_file import FileLayout, TensorFile, snapshot_layout
from peer.system.atomic import atomic_write
from peer.train.client.requests import OutgoingFile
from peer.train.hardware.devices import CPU
from peer.train.tensors import (
    PIECE_ENTRIES,
    EncodedSnapshots,
    Snapshots,
    check_message,
    check_model,
    encoded_file,
    map_packet,
    map_snapshot,
    mean_of,
    packet_file,
    packet_layout,
    tensor_file,
)


class ReceivedMessages(NamedTuple):
    """The messages of one mix. `arrived` [1, K, W] marks the entries that were sent, and None means all.

    An entry that was not sent has the receiver's value.
    """

    models: Values
    arrived: Tensor | None
    has_other_base: bool = False  # the swarm sends changes, but one of these models was fetched whole
    is_empty: Sequence[bool] = ()  # for each piece: its author has no values
    sent: Tensor | None = None  # as in `Inbox`


class SnapshotFormat(ABC):
    """The snapshot format of one swarm."""

    size_bytes: int
    sizes_bytes: tuple[int, ...]  # for each of `MessageLayout.levels`; the last one is `size_bytes`
    is_whole: bool  # a snapshot contains the whole model, so a new member can start from one
    sends_differences = False  # a snapshot is a public copy, which only approaches the model
    change: TensorFile | None = None  # a smaller file with the values of the snapshot that was `written` last

    def init(self, st: Store) -> None:  # noqa: B027  optional
        """Add the sender's state to `st`, which already has `x`."""

    def message(self, st: Store, packed: Callable[[], Tensor]) -> Tensor:  # noqa: ARG002  subclasses read `st`
        """Return the message [1, W] to write. `packed()` is the algorithm's outbox."""
        return packed()

    @abstractmethod
    def written(self, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:
        """Return the message `x` [1, W] as the content of a file. `st` is unchanged."""

    def note_sent(self, st: Store, x: Tensor, ctx: Ctx) -> None:  # noqa: B027  optional
        """Update the sender's state after an exchange in which it sent `x` [1, W]."""

    def can_read(self, path: Path) -> bool:  # noqa: ARG002  a subclass reads it
        """Return whether a file that passed `look` is still of use."""
        return True

    @abstractmethod
    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        """Check a received file. Return the reason to reject it, or "", and the norm of its parameters."""

    @abstractmethod
    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:
        """Read files that passed `look`. `own` [D] is the receiver's model. Raises `TrainerError`."""


def snapshot_form(codec: ModelCodec | None, message: MessageLayout) -> SnapshotFormat:
    """Return the format for `message`. `codec` encodes only the model. Beside other channels, it must send all."""
    if not message.is_model:
        return MultiChannelFormat(message, codec)
    if codec is None:
        return PlainFormat(message.width)
    return ChunkedCodecFormat(codec) if codec.by_piece else CodecFormat(codec)


class PlainFormat(SnapshotFormat):
    """One float32 tensor, `x`."""

    is_whole = True

    def __init__(self, width: int) -> None:
        self._width = width
        self._layout = snapshot_layout(width)
        self.size_bytes = self._layout.size_bytes
        self.sizes_bytes = (self.size_bytes,)

    def written(self, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:  # noqa: ARG002  the protocol
        return tensor_file({"x": x[0]})

    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        if reason := self._layout.check(path):
            return reason, 0.0
        return check_model(map_snapshot(path, self._width), space)

    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:  # noqa: ARG002  the protocol
        _check_unchanged(paths, self._layout)
        return ReceivedMessages(Snapshots(paths, self._width), None)


class _Part(NamedTuple):
    """Channels that are sent together, and the layout of their file."""

    channels: tuple[Channel, ...]
    fields: list[Field]
    layout: FileLayout


class MultiChannelFormat(SnapshotFormat):
    """A tensor for each channel: bits for masks and signs, int32 for ranks, uint8 for bytes and exponents, or float32.

    A file has the channels of one level of the message. With `codec`, its tensors replace that of the model.
    """

    def __init__(self, message: MessageLayout, codec: ModelCodec | None = None) -> None:
        self._message = message
        self._codec = codec
        cuts = [dict(zip(message.lengths, one, strict=True)) for one in product(*message.lengths.values())]
        self._parts = [self._part(channels, lengths) for channels in message.levels for lengths in cuts]
        self.sizes_bytes = tuple(self.size_with(level, {}) for level in range(len(message.levels)))
        self.size_bytes = self.sizes_bytes[-1]
        self.is_whole = message.has_model and "x" not in [channel.name for channel in message.rare]

    def size_with(self, level: int, lengths: Mapping[str, int]) -> int:
        """Return the bytes of a file whose channels are cut to `lengths`."""
        return self._part(self._message.levels[level], lengths).layout.size_bytes

    def _part(self, channels: tuple[Channel, ...], lengths: Mapping[str, int]) -> _Part:
        spans = self._message.spans | {name: slice(0, length) for name, length in lengths.items()}
        fields = [field for channel in channels for field in self._fields(channel, spans[channel.name])]
        return _Part(channels, fields, packet_layout(fields))

    def _fields(self, channel: Channel, span: slice) -> Sequence[Field]:
        return self._codec.fields if self._codec is not None and channel.name == "x" else [_field(channel, span)]

    def written(self, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:
        tensors: dict[str, Tensor] = {}
        for channel in self._message.channels:
            values = x[0, self._message.spans[channel.name]]
            if self._codec is not None and channel.name == "x":
                tensors |= {name: field[0] for name, field in self._codec.encode(st, values[None], ctx).fields.items()}
                continue
            if channel in self._message.rare and bool(values.isnan().all()):
                continue
            if lengths := self._message.lengths.get(channel.name):
                used = int(values.nonzero()[-1:].sum()) + 1
                values = values[: next(length for length in lengths if length >= used)]
            match channel.dtype:
                case "bit" | "sign":
                    values = pack_bits(values > 0)
                case "perm":
                    values = values.int()
                case "u8":
                    values = values.to(torch.uint8)
                case "exponent":
                    values = exponents_of(values)
            tensors[channel.name] = values
        return tensor_file(tensors)

    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        part, reason = self._part_in(path)
        if reason:
            return reason, 0.0
        try:
            row = self._row(path, part)
        except PacketError:
            return "bad_file", 0.0
        spans = [self._message.spans[channel.name] for channel in part.channels]
        if not all(
            bool(row[span].isfinite().all()) for span in spans
        ):  # NaN marks an omitted channel, so reject it here
            return "not_finite", 0.0
        return check_message(row, self._message, space)

    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:
        rows = []
        for path in paths:
            part, reason = self._part_in(path)
            if reason:
                raise _changed(path, reason)
            try:
                rows.append(self._row(path, part).to(own.device))
            except PacketError as error:
                raise _changed(path, str(error)) from error
        return ReceivedMessages(VectorValues(rows, self._message.width), None)

    def _part_in(self, path: Path) -> tuple[_Part, str]:
        """Return the level that a file matches, and the reason to reject it, or ""."""
        reason = ""
        for part in reversed(self._parts):
            if not (found := part.layout.check(path)):
                return part, ""
            reason = reason or found
        return self._parts[-1], reason

    def _row(self, path: Path, part: _Part) -> Tensor:
        packet = map_packet(path, part.fields, self._message.width, part.layout)
        row = torch.full((self._message.width,), torch.nan)
        for channel in part.channels:
            span = self._message.spans[channel.name]
            if self._codec is not None and channel.name == "x":
                fields = {field.name: packet.fields[field.name] for field in self._codec.fields}
                row[span] = self._codec.decode(Packet(self._codec.width, fields))[0][0]
                continue
            values = packet.fields[channel.name][0]
            if channel.dtype in ("bit", "sign"):
                values = unpack_bits(values, span.stop - span.start)
            elif channel.dtype == "exponent":
                values = powers_of_two(values)
            elif channel.lengths:
                values = torch.cat([values, values.new_zeros(span.stop - span.start - len(values))])
            row[span] = values.float() * 2 - 1 if channel.dtype == "sign" else values.float()
        return row


def _field(channel: Channel, span: slice) -> Field:
    width = span.stop - span.start
    match channel.dtype:
        case "bit" | "sign":
            return Field(channel.name, "uint8", (packed_bytes(width),))
        case "perm":
            return Field(channel.name, "int32", (width,))
        case "u8" | "exponent":
            return Field(channel.name, "uint8", (width,))
    return Field(channel.name, "float32", (width,))


class CodecFormat(SnapshotFormat):
    """The tensors of a codec."""

    def __init__(self, codec: ModelCodec) -> None:
        self._codec = codec
        self._fields = codec.fields
        self._layout = packet_layout(self._fields)
        self.size_bytes = self._layout.size_bytes
        self.sizes_bytes = (self.size_bytes,)
        self.is_whole = not codec.sends_part

    def init(self, st: Store) -> None:
        self._codec.init(st)

    def written(self, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:
        return encoded_file(self._codec, st, x, ctx)

    def note_sent(self, st: Store, x: Tensor, ctx: Ctx) -> None:
        self._codec.note_sent(st, x, ctx)

    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        if reason := self._layout.check(path):
            return reason, 0.0
        packet = map_packet(path, self._fields, self._codec.width, self._layout)
        if not _is_finite(packet):
            return "not_finite", 0.0
        try:
            values, _ = self._codec.decode(packet)  # entries that were not sent are zero
        except PacketError:
            return "bad_file", 0.0
        return check_model(values[0], space)

    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:
        models = []
        arrived = []
        for path in paths:
            values, sent = self._decoded(path, own.device)
            if sent is not None:
                values = values.where(sent, own)
                arrived.append(sent)
            models.append(values[0])
        cov = torch.stack(arrived, dim=1) if arrived else None
        return ReceivedMessages(VectorValues(models, self._codec.width), cov)

    def _decoded(self, path: Path, device: torch.device) -> tuple[Tensor, Tensor | None]:
        _check_unchanged([path], self._layout)
        packet = map_packet(path, self._fields, self._codec.width, self._layout)
        try:
            values, sent = self._codec.decode(packet)
        except PacketError as error:
            raise _changed(path, str(error)) from error
        return values.to(device), None if sent is None else sent.to(device)


class ChunkedCodecFormat(CodecFormat):
    """The tensors of a codec that decodes in pieces, so mixing reads the mapped files directly."""

    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        if reason := self._layout.check(path):
            return reason, 0.0
        return check_model(EncodedSnapshots([path], self._codec, self._layout), space)

    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:  # noqa: ARG002  the protocol
        _check_unchanged(paths, self._layout)
        return ReceivedMessages(EncodedSnapshots(paths, self._codec, self._layout), None)


def _is_finite(packet: Packet) -> bool:
    return all(bool(t.isfinite().all()) for t in packet.fields.values() if t.is_floating_point())


def _check_unchanged(paths: Sequence[Path], layout: FileLayout) -> None:
    for path in paths:
        if reason := layout.check(path):
            raise _changed(path, reason)


def _changed(path: Path, reason: str) -> TrainerError:
    return TrainerError(f"{path} was admitted, but is now {reason}")


class PublicCopyFormat(SnapshotFormat):
    """Snapshots that are the public copy x̂ [W] of a message. C is the codec.

    local       x̂' = x̂ + C(x − x̂)               written whole, and as the packet C(x − x̂)
    neighbour   x̂_j' = x̂_j + decoded packets    the same sum in the same order, so the same bytes
    """

    sends_differences = True

    def __init__(self, algorithm: PublicCopies, codec: Codec, message: MessageLayout) -> None:
        self._algorithm = algorithm
        self._codec = codec
        self._width = message.width
        self._whole = snapshot_form(None, message)
        self.size_bytes, self.sizes_bytes = self._whole.size_bytes, self._whole.sizes_bytes
        self.is_whole = self._whole.is_whole
        self._fields = codec.layout(self._width)
        self._packet_layout = packet_layout(self._fields)
        self._next: tuple[int, Tensor] | None = None  # an exchange's number, and the copy that was sent in it
        self.difference: TensorFile | None = None  # the packet that leads to the copy that was `written` last

    def init(self, st: Store) -> None:
        """Start from the current model. Either it is the initial model, or neighbours fetch it whole."""
        self._algorithm.begin(st)
        self._next = None

    def message(self, st: Store, packed: Callable[[], Tensor]) -> Tensor:  # noqa: ARG002  `written` encodes it
        return self._algorithm.followed(st)

    def file_of(self, copy: Tensor, ctx: Ctx) -> TensorFile:
        """Return the file content of a public copy [1, W]."""
        return self._whole.written(Store(x=copy), copy, ctx)

    def written(self, st: Store, x: Tensor, ctx: Ctx) -> TensorFile:
        """Return the public copy after an update towards `x` [1, W]. Only `note_sent` applies the update."""
        sent, moved = self._algorithm.tried(st, x, ctx)
        self._next = int(ctx.t[0]), moved
        self.difference = packet_file(sent.packet)
        return self.file_of(moved, ctx)

    def note_sent(self, st: Store, x: Tensor, ctx: Ctx) -> None:
        if self._next is None or self._next[0] != int(ctx.t[0]):
            self.written(st, x, ctx)
        assert self._next is not None
        self._algorithm.take_note(st, x, self._next[1])
        self._next = None

    def look(self, path: Path, space: ParamSpace) -> tuple[str, float]:
        return self._whole.look(path, space)

    def read(self, paths: Sequence[Path], own: Tensor) -> ReceivedMessages:
        return self._whole.read(paths, own)

    def follow(self, copy: Path, steps: Sequence[Path], space: ParamSpace) -> str:
        """Add the packets in `steps` to the public copy in the file `copy`. Return the reason to reject one, or "".

        Raises `StoreError` if the disk is full. A write through a shared mapping would end the process instead.
        """
        if reason := self.look(copy, space)[0]:
            return reason
        whole = torch.from_file(str(copy), shared=False, size=self.size_bytes, dtype=torch.uint8)
        hat = whole[self.size_bytes - 4 * self._width :].view(torch.float32)  # the channels are contiguous in the file
        for path in steps:
            if reason := self._packet_layout.check(path):
                return reason
            packet = map_packet(path, self._fields, self._width, self._packet_layout)
            if not _is_finite(packet):
                return "not_finite"
            try:
                hat += self._codec.decode(packet)[0][0]
            except PacketError:
                return "bad_file"
        with as_store_errors(copy), copy.open("r+b") as file:
            file.write(whole.numpy().data)
        return ""


# Versions -----------------------------------------------------------------------------------------------------------
# Their file is always the plain float32 vector, whatever the protocol and the codec send.

VERSION_FILE = "model-for-version"


def write_model(folder: Path, x_D: Tensor) -> OutgoingFile:
    """Write a model into a new file in `folder`, because several tasks of the daemon can request one at once.

    The task that has requested the file deletes it.
    """
    return write_outgoing(folder, tensor_file({"x": x_D}))


def write_outgoing(folder: Path, content: TensorFile) -> OutgoingFile:
    """Write any `content` as `write_model` does."""
    path = folder / f"{VERSION_FILE}-{secrets.token_hex(8)}"
    written = atomic_write(path, content.write, durable=False, chunk_bytes=chunk_bytes_for(content.size_bytes))
    return OutgoingFile(path, written.size_bytes, written.chunks)


def check_file(path: Path, space: ParamSpace) -> tuple[str, float]:
    """Return the reason to reject a file, or "", and the norm of its parameters."""
    return PlainFormat(space.width).look(path, space)


def merged_model(
    paths: Sequence[Path], width: int, weights: Sequence[float] = (), *, is_robust: bool = False
) -> Tensor:
    """Return the weighted mean [D] of checked files, or with `is_robust` the median of each entry."""
    x_D = empty_vector((width,), torch.float32, CPU)
    models = PlainFormat(width).read(paths, x_D).models
    for start in range(0, width, PIECE_ENTRIES):
        piece = slice(start, min(start + PIECE_ENTRIES, width))
        models_KC = block(models, piece, x_D.device)[0]
        if is_robust:
            middle = slice((len(paths) - 1) // 2, len(paths) // 2 + 1)
            x_D[piece] = mean_of(models_KC.sort(dim=0).values[middle])
        else:
            x_D[piece] = mean_of(models_KC, weights)
    return x_D
