"""The interface of codecs, and the packets that they write.

A codec is stateless. A wrapper (`aggregation.wrappers`) adds the memory that corrects its error over time. Never apply
a contractive codec to raw models without a wrapper, because the omitted part would be lost permanently.

A packet has no header. The codec's Config and the width determine its tensors and their positions. So a hostile packet
can only contain wrong values, and those are checked before they are used.
"""

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal, Self

from aggregation.errors import NeedsError, NotFiniteError, PacketError, ShapeError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace, chunk_norm

# B rows (nodes, or links), W width of the channel, C columns of a piece, N bytes of a row

_ITEM_BYTES = {"uint8": 1, "int8": 1, "bfloat16": 2, "float16": 2, "int32": 4, "float32": 4, "int64": 8}


@dataclass(frozen=True)
class Field:
    """The name, dtype and row shape of one tensor of a packet."""

    name: str
    dtype: Literal["uint8", "int8", "bfloat16", "float16", "int32", "float32", "int64"]
    shape: tuple[int, ...]

    @property
    def num_bytes(self) -> int:
        """Bytes of one row."""
        return math.prod(self.shape) * _ITEM_BYTES[self.dtype]


@dataclass(frozen=True)
class Packet:
    """The encoded form of [B, W] float32: named tensors with first axis B, in their wire dtypes.

    The packet and the codec's Config contain all that a receiver needs, including the seeds of random choices.
    """

    width: int
    """W of the encoded vectors."""
    fields: Mapping[str, Tensor]

    @property
    def num_bytes(self) -> int:
        """Bytes on the wire of one row, without headers."""
        return sum(tensor[:1].numel() * tensor.element_size() for tensor in self.fields.values())

    def rows(self, rows: Tensor) -> Packet:
        """Return the rows `rows` (int64) only."""
        return Packet(self.width, {name: tensor[rows.to(tensor.device)] for name, tensor in self.fields.items()})

    def to_bytes(self) -> bytes:
        """Return the rows one after the other, each with its fields in order, little-endian: B·`num_bytes` bytes."""
        parts = [tensor.detach().cpu().contiguous() for tensor in self.fields.values()]
        rows_BN = [part.view(torch.uint8).reshape(len(part), -1) for part in parts if part.numel()]
        return torch.cat(rows_BN, dim=1).numpy().tobytes() if rows_BN else b""


class Codec(ABC):
    """Encodes vectors [B, W] as packets, and decodes the packets of other peers.

    A subclass implements `layout`, `delta`, `_encode` and `_decode`. The checks that all codecs share are here. The
    attributes are promises, which the conformance tests verify. C(v) means decode(encode(v)).
    """

    unbiased: bool = False
    """E[decode(encode(v))] = v."""
    linear: bool = False
    """Whether packets with the same seed can be summed instead of the vectors (see `add`)."""
    tight: bool = False
    """Whether nearly every v meets the bound of `delta`, not only the worst. This is typical of random codecs."""
    projection: bool = False
    """C(C(v)) = C(v), up to rounding."""
    carries: Literal["", "whole", "part"] = ""
    """How a model arrives without a wrapper (see `ModelCodec`). "whole": every entry, with a small error. "part": some
    entries, exactly. "": not in a form that may be mixed."""
    by_piece: bool = False
    """Whether each field has one number per entry, so that pieces are coded separately (`field_pieces`, `piece`)."""
    chooses: bool = False
    """Whether the vector determines which entries a packet contains (see `encode_part`)."""

    chunk_entries: int = 1 << 17
    """Entries of a piece, which bounds the memory beyond v and its packet. Changes speed, not results."""

    _space: ParamSpace | None = None

    def for_space(self, space: ParamSpace) -> Self:
        """Return a copy of the codec that is bound to this layout. Only codecs that work tensor by tensor use it.

        Without a layout a vector is one tensor of one axis.
        """
        bound = copy.copy(self)
        bound._space = space  # noqa: SLF001  a copy of self
        return bound

    @abstractmethod
    def layout(self, width: int) -> tuple[Field, ...]:
        """Return the fields of a packet of `width` entries, in their order on the wire."""

    @abstractmethod
    def delta(self, width: int) -> float | None:
        """Return δ in (0, 1] with E‖v − C(v)‖² ≤ (1 − δ)‖v‖² for every v; None where the codec is no contraction."""

    def num_bytes(self, width: int) -> int:
        """Return the bytes on the wire of one row of `width` entries."""
        return sum(field.num_bytes for field in self.layout(width))

    def bytes_per_parameter(self, width: int) -> float:
        """Return `num_bytes` divided by `width`."""
        return self.num_bytes(width) / width

    def encode(self, v: Tensor, ctx: Ctx) -> Packet:
        """Return the packet of `v` [B, W]. Memory beyond the packet: a few pieces of v, not a copy.

        Raises `NotFiniteError` for values that are not finite in float32.
        """
        self._require_finite(v)
        return Packet(v.shape[1], self._encode(v.detach(), ctx))

    def encode_part(self, v: Tensor, worth: Tensor, ctx: Ctx) -> Packet:
        """Return a packet with the values of `v` [B, W] at the entries that `encode(worth)` would choose.

        Only for codecs that carry a part. Those that do not choose ignore `worth`. Raises the errors of `encode`.
        """
        if self.carries != "part":
            raise NeedsError(f"{type(self).__name__} does not send a part of a vector as it is")
        for given in (v, worth):
            self._require_finite(given)
        return Packet(v.shape[1], self._encode_part(v.detach(), worth.detach(), ctx))

    def decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        """Return values [B, W] float32 and which of them arrived, bool [B, W] (None: all; the others are zero).

        Raises `PacketError` for fields that `encode` would not have written: shapes, dtypes, indices, NaN.
        """
        if packet.width < 1:
            raise PacketError(f"packet has a width of {packet.width}, expected at least 1")
        self._fits_space(packet.width)
        fields = self.layout(packet.width)
        if tuple(packet.fields) != tuple(field.name for field in fields):
            raise PacketError(f"packet has fields {tuple(packet.fields)}, expected {tuple(f.name for f in fields)}")
        num_rows = {len(tensor) for tensor in packet.fields.values()}
        for field in fields:
            tensor = packet.fields[field.name]
            if tensor.dtype != getattr(torch, field.dtype) or tuple(tensor.shape[1:]) != field.shape:
                raise PacketError(
                    f"{field.name} is {tensor.dtype} {tuple(tensor.shape)}, expected {field.dtype} [B, *{field.shape}]"
                )
            if tensor.is_floating_point() and not bool(torch.isfinite(tensor).all()):
                raise PacketError(f"{field.name} holds NaN or infinity")
        if len(num_rows) != 1:
            raise PacketError(f"fields have {sorted(num_rows)} rows")
        return self._decode(packet)

    def piece(self, packet: Packet, columns: slice) -> Tensor:
        """Decode only the entries `columns`, [B, C] float32. The result is finite if the packet is.

        The fields must match `layout`. Raises `NeedsError` unless the codec works `by_piece`.
        """
        if not self.by_piece:
            raise NeedsError(f"{type(self).__name__} decodes whole vectors only")
        fields = {name: tensor[:, columns] for name, tensor in packet.fields.items()}
        return self._decode(Packet(columns.stop - columns.start, fields))[0]

    def packet_from(self, data: bytes | bytearray | memoryview, width: int, rows: int = 1) -> Packet:
        """Return the packet that `to_bytes` wrote: `rows` rows of `width` entries. Values are checked by `decode`.

        Raises `PacketError` if the length is wrong. Memory: one copy of `data`.
        """
        if width < 1 or rows < 0:
            raise PacketError(f"no packet has {rows} rows of {width} entries")
        fields, given = self.layout(width), memoryview(data)
        row_bytes = sum(field.num_bytes for field in fields)
        expected = rows * row_bytes
        if given.nbytes != expected:
            raise PacketError(f"packet of {given.nbytes} bytes; {rows} rows of {width} entries take {expected}")
        whole_BN = torch.frombuffer(bytearray(given), dtype=torch.uint8) if expected else torch.empty(0).byte()
        whole_BN, tensors, start = whole_BN.view(rows, row_bytes), {}, 0
        for field in fields:
            part = whole_BN[:, start : start + field.num_bytes].reshape(-1).clone()  # aligned
            tensors[field.name] = part.view(getattr(torch, field.dtype)).view(rows, *field.shape)
            start += field.num_bytes
        return Packet(width, tensors)

    def add(self, a: Packet, b: Packet) -> Packet:
        """Return the packet of the sum of `a` and `b`, without decoding them. Only for linear codecs.

        Raises `NeedsError` for other codecs and for different widths or seeds.
        """
        if not self.linear:
            raise NeedsError(f"{type(self).__name__} is not linear: its packets cannot be added")
        seeds = [packet.fields["seed"] for packet in (a, b) if "seed" in packet.fields]
        if a.width != b.width or (seeds and not torch.equal(seeds[0], seeds[-1])):
            raise NeedsError("packets can be added only if they have one width and were drawn with one seed")
        return Packet(a.width, {n: t if n == "seed" else t + b.fields[n] for n, t in a.fields.items()})

    def field_pieces(self, name: str, v: Tensor, ctx: Ctx) -> Iterator[Tensor]:
        """Yield field `name` of the packet of `v` [B, W] in pieces of columns, each encoded on demand.

        Raises `NeedsError` unless the codec works `by_piece`, and `NotFiniteError` as `encode` does.
        """
        if not self.by_piece:
            raise NeedsError(f"{type(self).__name__} encodes whole vectors only")
        require_vectors(v)
        for start in range(0, v.shape[1], self.chunk_entries):
            v_BC = v[:, start : start + self.chunk_entries].detach()
            yield self._encode(require_finite(v_BC), ctx)[name]

    @abstractmethod
    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        """Return the fields of `layout` for `v` [B, W], which is finite, float32 or float64."""

    def _encode_part(self, v: Tensor, worth: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        """Return the fields of `layout` for `v`, choosing entries by `worth`. Both are finite."""
        return self._encode(v, ctx)

    @abstractmethod
    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        """Implement `decode` for fields whose names, shapes, dtypes and finiteness are already checked."""

    def _empty_fields(self, v: Tensor) -> dict[str, Tensor]:
        """Return uninitialised fields for the packet of `v` [B, W], on its device."""
        return {
            field.name: torch.empty(len(v), *field.shape, dtype=getattr(torch, field.dtype), device=v.device)
            for field in self.layout(v.shape[1])
        }

    def _require_finite(self, v: Tensor) -> None:
        require_vectors(v)
        self._fits_space(v.shape[1])
        for rows, columns in self._pieces(*v.shape):
            require_finite(v[rows, columns])

    def _fits_space(self, width: int) -> None:
        if self._space is not None and self._space.width != width:
            raise ShapeError(f"the layout has {self._space.width} entries, got {width}")

    def _matrices(self, width: int) -> tuple[tuple[slice, int, int], ...]:
        """Return each tensor's span, rows and columns. Its first axis gives the rows, and a vector is one row."""
        if self._space is None:
            return ((slice(0, width), 1, width),)
        shapes = [(segment.span, segment.shape[0] if len(segment.shape) > 1 else 1) for segment in self._space.segments]
        return tuple((span, m, (span.stop - span.start) // m) for span, m in shapes if span.stop > span.start)

    def _pieces(self, b: int, width: int, multiple: int = 1) -> Iterator[tuple[slice, slice]]:
        """Yield (rows, columns) that cover [b, width]. Columns start at multiples of `multiple`.

        The cuts between columns do not depend on b, so a row is summed in the same order in any batch.
        """
        columns = max(1, min(self.chunk_entries, width + multiple - 1) // multiple) * multiple
        rows = max(1, self.chunk_entries // min(columns, width))
        for row in range(0, b, rows):
            for start in range(0, width, columns):
                yield slice(row, min(row + rows, b)), slice(start, min(start + columns, width))


def require_finite(v_BC: Tensor) -> Tensor:
    """Return `v_BC`, a piece of a vector. Raises `NotFiniteError` unless all of it is finite."""
    if not math.isfinite(chunk_norm(v_BC.float())):  # a fast test: the norm is finite if all entries are
        raise NotFiniteError("v holds NaN or infinity")
    return v_BC


def require_vectors(v: Tensor) -> None:
    """Raise `ShapeError` unless `v` is a floating-point [B, W] with W ≥ 1."""
    if v.ndim != 2 or v.shape[1] < 1 or not v.is_floating_point():
        raise ShapeError(f"expected floating-point [B, W] with W >= 1, got {v.dtype} {tuple(v.shape)}")


def kept(ratio: float, n: int) -> int:
    """Return how many of `n` entries a ratio keeps: the nearest whole number, at least one."""
    return min(n, max(1, math.floor(ratio * n + 0.5)))
