"""Codecs built from another codec: several vectors in one packet, exact buffers, and L-GreCo's ratio per tensor."""

import math
from collections.abc import Iterator, Sequence
from typing import Any, Self

import msgspec

from aggregation.codecs import registry
from aggregation.codecs.base import Codec, Field, Packet, require_finite
from aggregation.errors import PacketError, ShapeError, build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace, Segment
from aggregation.vector_pool import empty_vector
from topology.parameters import Parameters

# B rows, W width, C columns of a piece, T trained entries, L tensors, R choices for each


class SideBySide(Codec):
    """Applies `codec` separately to the equally wide parts of [v₁ | v₂ | …], so that their scales are independent."""

    def __init__(self, codec: Codec, names: Sequence[str]) -> None:
        self._codec = codec
        self._names = tuple(names)
        self.tight, self.carries, self.chooses = codec.tight, codec.carries, codec.chooses

    def layout(self, width: int) -> tuple[Field, ...]:
        fields = self._codec.layout(width // len(self._names))
        return tuple(Field(f"{name}.{one.name}", one.dtype, one.shape) for name in self._names for one in fields)

    def delta(self, width: int) -> float | None:
        return self._codec.delta(width // len(self._names))

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        return self._joined([self._codec.encode(part, ctx) for part in v.chunk(len(self._names), dim=1)])

    def _encode_part(self, v: Tensor, worth: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        pairs = zip(*(given.chunk(len(self._names), dim=1) for given in (v, worth)), strict=True)
        return self._joined([self._codec.encode_part(part, its_worth, ctx) for part, its_worth in pairs])

    def _joined(self, packets: Sequence[Packet]) -> dict[str, Tensor]:
        return {
            f"{name}.{field}": tensor
            for name, packet in zip(self._names, packets, strict=True)
            for field, tensor in packet.fields.items()
        }

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        width, found = packet.width // len(self._names), []
        for name in self._names:
            fields = {
                key.removeprefix(f"{name}."): tensor
                for key, tensor in packet.fields.items()
                if key.startswith(f"{name}.")
            }
            found.append(self._codec.decode(Packet(width, fields))[0])
        return torch.cat(found, dim=1), None


def with_exact_buffers(codec: Codec, space: ParamSpace) -> Codec:
    """Return `codec` bound to this layout, with buffers sent exactly.

    An approximate running variance may be negative, and its square root is then NaN. Buffers are small, so exact values
    cost little. The codec's δ does not cover them.
    """
    if not space.spans("buffer"):
        return codec.for_space(space)
    return _WholeBuffers(codec, space)


class _WholeBuffers(Codec):
    def __init__(self, codec: Codec, space: ParamSpace) -> None:

        self._space = space
        self._buffers = space.spans("buffer")
        self._trained = space.parameters
        segments, offset = [], 0
        for segment in space.segments:
            if segment.kind != "buffer":
                segments.append(Segment(segment.name, offset, segment.shape, segment.kind))
                offset += segment.size
        self._inner = codec.for_space(ParamSpace(segments))
        self._num_trained = offset
        self.unbiased, self.linear = codec.unbiased, codec.linear
        self.tight, self.projection = codec.tight, codec.projection
        self.carries, self.chooses, self.by_piece = codec.carries, codec.chooses, codec.by_piece

    def layout(self, width: int) -> tuple[Field, ...]:
        inner = self._inner.layout(self._num_trained) if self._num_trained else ()
        return (*inner, Field("buffers", "float32", (width - self._num_trained,)))

    def delta(self, width: int) -> float | None:
        return self._inner.delta(self._num_trained) if self._num_trained else 1.0

    def field_pieces(self, name: str, v: Tensor, ctx: Ctx) -> Iterator[Tensor]:
        if name == "buffers":
            yield from (require_finite(v[:, span]).float() for span in self._buffers)
            return
        for span in self._trained:
            yield from self._inner.field_pieces(name, v[:, span], ctx)

    def piece(self, packet: Packet, columns: slice) -> Tensor:
        buffers = packet.fields["buffers"]
        inner = Packet(self._num_trained, {name: t for name, t in packet.fields.items() if name != "buffers"})
        v_BC = buffers.new_empty(len(buffers), columns.stop - columns.start)
        for begin, end, place in overlaps(self._buffers, columns):
            v_BC[:, begin:end] = buffers[:, place : place + end - begin]
        for begin, end, place in overlaps(self._trained, columns):
            v_BC[:, begin:end] = self._inner.piece(inner, slice(place, place + end - begin))
        return v_BC

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        fields = self._inner.encode(_joined(v, self._trained), ctx).fields if self._num_trained else {}
        return {**fields, "buffers": _joined(v, self._buffers).float()}

    def _encode_part(self, v: Tensor, worth: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        buffers = {"buffers": _joined(v, self._buffers).float()}
        if not self._num_trained:
            return buffers
        trained, worth = _joined(v, self._trained), _joined(worth, self._trained)
        return {**self._inner.encode_part(trained, worth, ctx).fields, **buffers}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        buffers = packet.fields["buffers"]
        inner = {name: tensor for name, tensor in packet.fields.items() if name != "buffers"}
        if len({len(tensor) for tensor in packet.fields.values()}) != 1:
            raise PacketError("fields differ in their rows")
        v_BW = empty_vector((len(buffers), packet.width), buffers.dtype, buffers.device)
        _spread(v_BW, self._buffers, buffers)
        if not self._num_trained:
            return v_BW, None
        trained, sent_BT = self._inner.decode(Packet(self._num_trained, inner))
        _spread(v_BW, self._trained, trained)
        if sent_BT is None:
            return v_BW, None
        sent_BW = torch.ones_like(v_BW, dtype=torch.bool)
        _spread(sent_BW, self._trained, sent_BT)
        return v_BW, sent_BW


def _joined(whole_BW: Tensor, spans: tuple[slice, ...]) -> Tensor:
    """Return the entries at `spans`, concatenated."""
    shape = len(whole_BW), sum(span.stop - span.start for span in spans)
    out = empty_vector(shape, whole_BW.dtype, whole_BW.device)
    return torch.cat([whole_BW[:, span] for span in spans], dim=1, out=out)


def overlaps(spans: tuple[slice, ...], columns: slice) -> Iterator[tuple[int, int, int]]:
    """Yield each overlap of `columns` and `spans`: its start and stop in `columns`, and its start in `_joined`."""
    start = 0
    for span in spans:
        begin, end = max(span.start, columns.start), min(span.stop, columns.stop)
        if begin < end:
            yield begin - columns.start, end - columns.start, start + begin - span.start
        start += span.stop - span.start


def _spread(whole_BW: Tensor, spans: tuple[slice, ...], parts: Tensor) -> None:
    """Write the concatenated `parts` back to `spans`."""
    start = 0
    for span in spans:
        size = span.stop - span.start
        whole_BW[:, span] = parts[:, start : start + size]
        start += size


SCALED = {"random-k": "ratio", "powersgd": "rank"}
"""The supported inner codecs, each with the parameter that sets its size."""

FACTORS_OF_RANK = ("q", "dense")
"""Suffixes of the `powersgd` fields whose squares sum to the squared norm of the decoded vector."""

FACTORS = (0.25, 0.5, 1.0, 2.0, 4.0)
BUCKETS = 2000


class LGreCo(Codec):
    """Choose a compression ratio for each tensor, so that the same number of bytes gives a smaller error.

        min Σ_l error(l, r_l)    subject to    Σ_l size(l, r_l) ≤ Σ_l size(l, r),    r_l ∈ {r/4, r/2, r, 2r, 4r}

    r is the ratio or the rank of the inner codec. Each message solves this knapsack problem again, by dynamic
    programming over tensors × buckets of bytes. The paper fixes the error and saves bytes. All messages of a swarm have
    one size, so here the bytes are fixed. The error is never larger than with one r for all tensors. `top-k` does not
    need this, because the largest entries of the whole model already give the least error.
    Shapes: choice [B, L] uint8, and data [B, N] uint8 with the inner packets of all tensors. Coverage, δ and bytes are
    those of the inner codec, plus L bytes. Cost: that of the inner codec (six times for `powersgd`) and O(L·R·2000).
    Source: [Alimohammadi, Markov, Frantar & Alistarh 2024, L-GreCo: Layerwise-adaptive Gradient Compression].
    """

    class Config(Parameters, frozen=True):
        codec: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "random-k"})
        """Table with the `name` of a codec, random-k or powersgd, and its parameters. Its ratio or rank sets the budget
        of bytes."""

        def __post_init__(self) -> None:

            check_nested(registry, self.codec)
            name = self.codec["name"]
            if name == "top-k":
                raise ValueError("top-k takes the largest entries of all tensors already: use it without l-greco")
            if name not in SCALED:
                raise ValueError(f"codec {name!r} has no ratio to choose; these have: {', '.join(SCALED)}")
            if self.codec.get("unbiased"):
                raise ValueError("l-greco's choice makes the codec biased: leave `unbiased` out")

    def __init__(self, config: Config) -> None:

        self.config = config
        parameter = SCALED[config.codec["name"]]
        usual = build_nested(registry, config.codec)
        given = getattr(usual.config, parameter)  # type: ignore[attr-defined]  # built-in codecs have it
        amounts = sorted({_scaled(given, factor) for factor in FACTORS})
        self._uniform = amounts.index(given)
        self._codecs = [build_nested(registry, {**config.codec, parameter: amount}) for amount in amounts]
        self.tight, self.carries = usual.tight, usual.carries
        self.chooses = self.carries == "part"
        self._fitted: list[tuple[slice, list[Codec]]] = []

    def for_space(self, space: ParamSpace) -> Self:
        bound = super().for_space(space)
        bound._fitted = [  # noqa: SLF001  a copy of self
            (segment.span, [codec.for_space(_alone(segment.shape)) for codec in self._codecs])
            for segment in space.segments
            if segment.size
        ]
        return bound

    def layout(self, width: int) -> tuple[Field, ...]:
        sizes = [codecs[self._uniform].num_bytes(_length(span)) for span, codecs in self._tensors(width)]
        return Field("choice", "uint8", (len(sizes),)), Field("data", "uint8", (sum(sizes),))

    def delta(self, width: int) -> float | None:
        deltas = [codecs[self._uniform].delta(_length(span)) for span, codecs in self._tensors(width)]
        return min(delta for delta in deltas if delta is not None)

    def _tensors(self, width: int) -> list[tuple[slice, list[Codec]]]:
        tensors = self._fitted or [(slice(0, width), self._codecs)]
        for _, codecs in tensors:
            for codec in codecs:
                codec.chunk_entries = self.chunk_entries
        return tensors

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        return self._encode_part(v, v, ctx)

    def _encode_part(self, v: Tensor, worth: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        tensors = self._tensors(v.shape[1])
        choice, data = (torch.zeros(len(v), *field.shape, dtype=torch.uint8) for field in self.layout(v.shape[1]))
        size_LR = torch.tensor([[codec.num_bytes(_length(span)) for codec in codecs] for span, codecs in tensors])
        kept_BLR = torch.tensor(
            [[self._energies(codec, worth[:, span], ctx) for codec in codecs] for span, codecs in tensors]
        ).movedim(2, 0)
        for row in range(len(v)):
            lost_LR = (kept_BLR[row].amax(dim=1, keepdim=True) - kept_BLR[row]).clamp_min(0.0)
            chosen, start, here = choose(lost_LR, size_LR, self._uniform), 0, torch.tensor([row])
            choice[row] = torch.tensor(chosen)
            for (span, codecs), index in zip(tensors, chosen, strict=True):
                part = _coded(codecs[index], v[row : row + 1, span], worth[row : row + 1, span], ctx.rows(here))
                written = torch.frombuffer(bytearray(part.to_bytes()), dtype=torch.uint8)
                data[row, start : start + len(written)] = written
                start += len(written)
        return {"choice": choice.to(v.device), "data": data.to(v.device)}

    def _energies(self, codec: Codec, v: Tensor, ctx: Ctx) -> list[float]:
        """Return ‖C(v)‖² of each row, or its expectation for a random codec."""
        if codec.tight:
            share = codec.delta(v.shape[1])
            assert share is not None
            return [share * self._square(row) for row in v]
        fields = codec.encode(v, ctx).fields
        kept = [tensor for name, tensor in fields.items() if name.rpartition(".")[2] in FACTORS_OF_RANK]
        return [sum(self._square(tensor[row]) for tensor in kept) for row in range(len(v))]

    def _square(self, v: Tensor) -> float:
        """Return ‖v‖², with memory for a piece."""
        flat = v.reshape(1, -1)
        pieces = self._pieces(*flat.shape) if flat.numel() else ()
        return math.fsum(float(flat[at].double().square().sum()) for at in pieces)

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        tensors, choice, data = self._tensors(packet.width), packet.fields["choice"], packet.fields["data"]
        v_BW = torch.empty(len(data), packet.width, device=data.device)
        sent_BW = torch.ones_like(v_BW, dtype=torch.bool) if self.carries == "part" else None
        for row in range(len(data)):
            start, written = 0, data[row].cpu().numpy().tobytes()
            for (span, codecs), index in zip(tensors, choice[row].cpu().tolist(), strict=True):
                if index >= len(codecs):
                    raise PacketError(f"there are {len(codecs)} ratios to choose from, not {index + 1}")
                end = start + codecs[index].num_bytes(_length(span))
                part = codecs[index].packet_from(written[start:end], _length(span))
                values, sent = codecs[index].decode(part)
                v_BW[row, span] = values[0].to(v_BW.device)
                if sent_BW is not None and sent is not None:
                    sent_BW[row, span] = sent[0].to(v_BW.device)
                start = end
            if written.count(0, start) < len(written) - start:
                raise PacketError("something follows the last tensor")
        return v_BW, sent_BW


def _coded(codec: Codec, v: Tensor, worth: Tensor, ctx: Ctx) -> Packet:
    return codec.encode_part(v, worth, ctx) if codec.carries == "part" else codec.encode(v, ctx)


def _scaled(given: float, factor: float) -> float:
    """Scale a rank, which stays a whole number, or a ratio."""
    if isinstance(given, int) and given >= 1:
        return min(64, max(1, math.floor(given * factor)))
    return min(1.0, given * factor)


def _alone(shape: tuple[int, ...]) -> ParamSpace:

    return ParamSpace([Segment("alone", 0, shape, "weight")])


def _length(span: slice) -> int:
    return int(span.stop - span.start)


def choose(cost_LR: Tensor, size_LR: Tensor, uniform: int, buckets: int = BUCKETS) -> list[int]:
    """Return one of R choices for each tensor, with the least total cost within the total size of choice `uniform`.

    All numbers are finite and >= 0. Sizes are rounded *up* to buckets, so the budget always holds. The rounding wastes
    at most the share L/`buckets` of it. The result never costs more than the uniform choice.
    """
    L, R = cost_LR.shape
    if size_LR.shape != cost_LR.shape or not 0 <= uniform < R or buckets < 1:
        raise ShapeError(f"cost {tuple(cost_LR.shape)}, size {tuple(size_LR.shape)}, uniform {uniform}, {buckets}")
    cost_LR, size_LR = cost_LR.cpu().double(), size_LR.cpu().double()
    units_LR = _buckets(size_LR, float(size_LR[:, uniform].sum()), buckets)
    least_B = torch.zeros(buckets + 1, dtype=torch.float64)  # least_B[b]: least cost of the tensors so far, size <= b
    taken_LB = torch.zeros(L, buckets + 1, dtype=torch.int64)
    for tensor in range(L):
        options_RB = torch.full((R, buckets + 1), math.inf, dtype=torch.float64)
        for choice, units in enumerate(units_LR[tensor].tolist()):
            if units <= buckets:
                options_RB[choice, units:] = least_B[: buckets + 1 - units] + cost_LR[tensor, choice]
        least_B, taken_LB[tensor] = options_RB.min(dim=0)
    if not float(least_B[-1]) < float(cost_LR[:, uniform].sum()):
        return [uniform] * L
    return _traced(taken_LB, units_LR)


def _buckets(size_LR: Tensor, budget: float, buckets: int) -> Tensor:
    """Return sizes in whole buckets, rounded up. A size above the budget gets `buckets` + 1."""
    if budget == 0.0:
        return (size_LR > 0).long() * (buckets + 1)
    return (size_LR / budget * buckets).ceil().clamp_max(buckets + 1).long()


def _traced(taken_LB: Tensor, units_LR: Tensor) -> list[int]:
    left, choices = taken_LB.shape[1] - 1, []
    for tensor in reversed(range(len(taken_LB))):
        choice = int(taken_LB[tensor, left])
        choices.append(choice)
        left -= int(units_LR[tensor, choice])
    return choices[::-1]
