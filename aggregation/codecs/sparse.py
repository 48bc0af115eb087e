"""Codecs that send only some entries or coefficients of a vector."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.codecs.base import Codec, Field, Packet, kept
from aggregation.codecs.packing import (
    largest,
    pack_bits,
    pack_set,
    packed_bytes,
    packet_seeds,
    random_below,
    random_bits,
    set_bytes,
    unpack_bits,
    unpack_set,
)
from aggregation.errors import PacketError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from topology.parameters import Parameters

# B rows, W width, S = k entries that are kept, L magnitudes, P patches of h × w entries, F entries of a fragment

Ratio = Annotated[
    float, msgspec.Meta(gt=0, le=1, description="Share of entries that is sent. Larger: more bytes, smaller error.")
]


class TopK(Codec, Component):
    """Send the k entries of largest magnitude, with their indices.

        C(v)_i = v_i if i ∈ T_k(v), else 0;    T_k(v): the k largest |v_i|;    ‖v − C(v)‖² ≤ (1 − k/W)‖v‖²

    k is ratio·W, rounded, and at least 1. Ties go to the first entries. The codec is biased and deterministic, so
    without error feedback small entries are never sent. The bound is reached if all |v_i| are equal, and the error on
    gradients is far smaller. As a swarm's `method.codec` it sends the entries that changed most since they were last
    sent. The receiver uses its local values for the others.
    Shapes: values [B, k] float32, index [B, bytes] uint8. Indices take about k·(log₂(W/k) + 2) bits in the Elias–Fano
    code, or one bit per entry if that is shorter. Bytes per parameter: 0.47 at 10 %, 0.051 at 1 %. δ = k/W.
    Cost: O(B·W) for an exact selection in four passes, memory for a piece and 16 bytes per kept entry.
    Source: [Stich, Cordonnier & Jaggi 2018, Sparsified SGD with Memory].
    """

    class Config(Parameters, frozen=True):
        ratio: Ratio = 0.1

    config: Config

    projection = chooses = True
    carries = "part"

    def layout(self, width: int) -> tuple[Field, ...]:
        k = kept(self.config.ratio, width)
        return Field("values", "float32", (k,)), Field("index", "uint8", (set_bytes(k, width),))

    def delta(self, width: int) -> float | None:
        return kept(self.config.ratio, width) / width

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        return self._encode_part(v, v, ctx)

    def _encode_part(self, v: Tensor, worth: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        index_BS = largest(worth, kept(self.config.ratio, v.shape[1]), self._pieces)
        return {"values": v.gather(1, index_BS).float(), "index": pack_set(index_BS, v.shape[1])}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        values_BS = packet.fields["values"]
        index_BS = unpack_set(packet.fields["index"], values_BS.shape[1], packet.width)
        return _scattered(values_BS, index_BS, packet.width)


def _scattered(values_BS: Tensor, index_BS: Tensor, width: int) -> tuple[Tensor, Tensor]:
    """Return vectors [B, W] with the values at their indices and zeros elsewhere, and the mask of the indices."""
    v_BW = values_BS.new_zeros(len(values_BS), width).scatter_(1, index_BS, values_BS)
    return v_BW, torch.zeros_like(v_BW, dtype=torch.bool).scatter_(1, index_BS, value=True)


class RandomK(Codec):
    """Send one random entry from each of k equal strata, and the seed that lets the receiver find their indices.

        C(v)_i = c_i v_i  if i ∈ R, else 0;    R = {i_1, ..., i_k},  i_j uniform on stratum j;    P(i ∈ R) = 1/n_j

    Stratum j is the n_j entries ⌊jW/k⌋ .. ⌊(j+1)W/k⌋ − 1, so indices are distinct and ascending. With c_i = 1 the codec
    is a contraction, and E‖v − C(v)‖² = Σ (1 − 1/n_j) v_i². `unbiased` sets c_i = n_j. Then E C(v) = v and
    E‖v − C(v)‖² = Σ (n_j − 1) v_i², which is no contraction. Packets with the same seed can be added. As a swarm's
    `method.codec` it must not be `unbiased`, and the receiver uses its local values for the missing entries.
    Shapes: seed [B] int64, values [B, k] float32. Bytes per parameter: 4·ratio, plus 8 bytes in total. δ = 1/⌈W/k⌉, or
    None if `unbiased`. Cost: O(B·k).
    Source: [Stich, Cordonnier & Jaggi 2018, Sparsified SGD with Memory], here stratified.
    """

    class Config(Parameters, frozen=True):
        ratio: Ratio = 0.1
        unbiased: bool = False
        """Scale the values so that their expectation is exact, for sums of many senders without memory. False: a
        contraction, which error feedback needs."""
        common_seed: Annotated[int, msgspec.Meta(ge=0, le=2**62)] | None = None
        """Set: all nodes draw the same entries in a round, so packets can be added. Not set: each node draws its
        own."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.unbiased = config.unbiased
        self.tight = True
        self.linear = True
        self.carries = "" if config.unbiased else "part"

    def layout(self, width: int) -> tuple[Field, ...]:
        return Field("seed", "int64", ()), Field("values", "float32", (kept(self.config.ratio, width),))

    def delta(self, width: int) -> float | None:
        k = kept(self.config.ratio, width)
        return None if self.unbiased and k < width else 1.0 / -(-width // k)

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        seed_B = packet_seeds(ctx, v, "random-k", self.config.common_seed)
        index_BS, _ = self._strata(seed_B, v.shape[1])
        return {"seed": seed_B, "values": v.gather(1, index_BS).float()}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        values_BS = packet.fields["values"]
        index_BS, size_S = self._strata(packet.fields["seed"], packet.width)
        if not self.unbiased:
            return _scattered(values_BS, index_BS, packet.width)
        v_BW, largest = values_BS.new_zeros(len(values_BS), packet.width), torch.finfo(torch.float32).max
        return v_BW.scatter_(1, index_BS, (values_BS * size_S).clamp_(-largest, largest)), None

    def _strata(self, seed_B: Tensor, width: int) -> tuple[Tensor, Tensor]:
        """Return the entries drawn, ascending int64 [B, k], and the sizes of their strata, int64 [k]."""
        k = kept(self.config.ratio, width)
        edges = torch.arange(k + 1, device=seed_B.device) * width // k
        size_S = edges.diff()
        return edges[:-1] + random_below(random_bits(seed_B, 0, k), size_S), size_S


_PASSES = 8


class FedZip(Codec, Component):
    """Send the k entries of largest magnitude, each rounded to the mean of its cluster.

        C(v)_i = sgn(v_i)·c_{l(i)}  if i ∈ T_k(v), else 0;    c, l: k-means of {|v_i| : i ∈ T_k(v)} with L clusters

    Each entry costs its index, a sign and a cluster number. The paper uses a Huffman code, but all messages of a swarm
    must have the same length. Magnitudes are clustered, so no entry changes its sign. If a few magnitudes fit v well,
    the codec does about as well as δ = k/W. The declared δ = 1/W is the worst case, so set `gamma` yourself. It is
    biased, so it needs a wrapper: `method.codec = { name = "ef21", codec = { name = "fedzip" }, gamma = 0.2 }`.
    Shapes: centres [B, L] float32, labels and index [B, bytes] uint8. Bytes per parameter at 10 % with 4 magnitudes:
    0.10. Cost: O(B·W), and eight passes of O(B·k·L).
    Source: [Malekijoo et al. 2021, FEDZIP: A Compression Framework for Communication-Efficient Federated Learning].
    """

    class Config(Parameters, frozen=True):
        ratio: Ratio = 0.1
        bits: Annotated[int, msgspec.Meta(ge=1, le=7)] = 2
        """Bits for the magnitude of an entry: L = 2^bits. Larger: more bytes, less error."""

    config: Config

    def layout(self, width: int) -> tuple[Field, ...]:
        """The magnitudes, each entry's sign and cluster, and the set of indices."""
        k = kept(self.config.ratio, width)
        return (
            Field("centres", "float32", (1 << self.config.bits,)),
            Field("labels", "uint8", (packed_bytes(k, self.config.bits + 1),)),
            Field("index", "uint8", (set_bytes(k, width),)),
        )

    def delta(self, width: int) -> float | None:
        """Return 1/W: the largest entry is one among many equal ones of another size."""
        return 1.0 / width

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        index_BS = largest(v, kept(self.config.ratio, v.shape[1]), self._pieces)
        value_BS = v.gather(1, index_BS)
        centre_BL, label_BS = _clustered(value_BS.abs().double(), 1 << self.config.bits)
        label_BS = 2 * label_BS + (value_BS < 0)
        return {
            "centres": centre_BL.float(),
            "labels": pack_bits(label_BS, self.config.bits + 1),
            "index": pack_set(index_BS, v.shape[1]),
        }

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        k = kept(self.config.ratio, packet.width)
        label_BS = unpack_bits(packet.fields["labels"], k, self.config.bits + 1).long()
        index_BS = unpack_set(packet.fields["index"], k, packet.width)
        centre_BL = packet.fields["centres"]
        value_BS = centre_BL.gather(1, label_BS >> 1) * (1.0 - 2.0 * (label_BS & 1))
        return centre_BL.new_zeros(len(centre_BL), packet.width).scatter_(1, index_BS, value_BS), None


def _clustered(z_BS: Tensor, num_clusters: int) -> tuple[Tensor, Tensor]:
    """Return centres [B, L] and the cluster of each number, int64 [B, S], by Lloyd's iteration from even ranks."""
    rank_L = (torch.arange(num_clusters, device=z_BS.device) * 2 + 1) * z_BS.shape[1] // (2 * num_clusters)
    centre_BL = z_BS.sort(dim=1).values[:, rank_L]
    for _ in range(_PASSES):
        label_BS = torch.searchsorted((centre_BL[:, 1:] + centre_BL[:, :-1]) / 2, z_BS)
        sum_BL = torch.zeros_like(centre_BL).scatter_add_(1, label_BS, z_BS)
        count_BL = torch.zeros_like(centre_BL).scatter_add_(1, label_BS, torch.ones_like(z_BS))
        centre_BL = (sum_BL / count_BL.clamp_min(1.0)).where(count_BL > 0, centre_BL)
    return centre_BL, label_BS


@dataclass(frozen=True)
class _Grid:
    """One tensor, cut into P patches of h × w entries, in strips of h rows."""

    number: int
    start: int
    strips: int
    per_strip: int
    h: int
    w: int
    k: int

    @property
    def strip(self) -> int:
        """Number of entries of a strip, which are contiguous."""
        return self.h * self.per_strip * self.w


class DCTTopK(Codec, Component):
    """Cut every matrix into patches, transform each by cosines, and send its largest coefficients.

        C(V) = Tᵀ T_k(T V Uᵀ) U,    T_ij = √(2/h) cos(π(2j+1)i / 2h),  T_0j = √(1/h),  U alike for w

    Patches are h × w, the largest divisors of the matrix's sides up to `chunk`. A vector has h = 1, and prime sides
    give thin patches. T_k keeps the k = ratio·h·w largest |coefficients|, at least 1. T and U are orthonormal, so each
    patch has the error of top-k: at most the share 1 − k/(h·w) of its energy. The error is far smaller if adjacent
    entries are correlated, as in momenta. The codec is biased and deterministic, so it needs error feedback.
    Shapes: "i.values" [B, P, k] float32 and "i.index" [B, P, bytes] uint8 (Elias–Fano) for tensor i. Bytes per
    parameter at 10 % with patches of 64 × 64: 0.47. δ = min k/(h·w) over the tensors. Cost: O(B·W·(h + w)) in float64,
    memory for a strip of h rows.
    Source: [Peng, Quesnelle & Kingma 2024, DeMo: Decoupled Momentum Optimization].
    """

    class Config(Parameters, frozen=True):
        ratio: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.1
        """Share of coefficients that is sent. Larger: more bytes, less error."""
        chunk: Annotated[int, msgspec.Meta(ge=1, le=256)] = 64
        """Largest side of a patch. Larger: smoother patterns in fewer coefficients, more work."""

    config: Config

    projection = True

    def layout(self, width: int) -> tuple[Field, ...]:
        fields = []
        for grid in self._grids(width):
            patches = grid.strips * grid.per_strip
            size = set_bytes(grid.k, grid.h * grid.w)
            fields.append(Field(f"{grid.number}.values", "float32", (patches, grid.k)))
            fields.append(Field(f"{grid.number}.index", "uint8", (patches, size)))
        return tuple(fields)

    def delta(self, width: int) -> float | None:
        return min(grid.k / (grid.h * grid.w) for grid in self._grids(width))

    def _grids(self, width: int) -> Iterator[_Grid]:
        for number, (span, m, n) in enumerate(self._matrices(width)):
            h, w = _divisor(m, self.config.chunk), _divisor(n, self.config.chunk)
            strips, per_strip = (n // w, 1) if m == 1 else (m // h, n // w)
            yield _Grid(number, span.start, strips, per_strip, h, w, kept(self.config.ratio, h * w))

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        fields = self._empty_fields(v)
        largest = torch.finfo(torch.float32).max
        for grid in self._grids(v.shape[1]):
            for rows, columns, patches in self._strips(len(v), grid):
                v_BPhw = _patches(v[rows, columns].double(), grid)
                z_BPhw = _cosines(grid.h, v) @ v_BPhw @ _cosines(grid.w, v).T
                z_BPe = z_BPhw.clamp(-largest, largest).float().flatten(2)  # may overflow: up to √(hw) times an entry
                order = z_BPe.abs().sort(dim=2, descending=True, stable=True).indices
                index_BPS = order[:, :, : grid.k].sort(dim=2).values
                fields[f"{grid.number}.values"][rows, patches] = z_BPe.gather(2, index_BPS)
                fields[f"{grid.number}.index"][rows, patches] = pack_set(index_BPS, grid.h * grid.w)
        return fields

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        first = next(iter(packet.fields.values()))
        v_BW = first.new_empty(len(first), packet.width, dtype=torch.float32)
        largest = torch.finfo(torch.float32).max
        for grid in self._grids(packet.width):
            values, index = (packet.fields[f"{grid.number}.{name}"] for name in ("values", "index"))
            for rows, columns, patches in self._strips(len(v_BW), grid):
                values_BPS = values[rows, patches].double()
                index_BPS = unpack_set(index[rows, patches], grid.k, grid.h * grid.w)
                z_BPe = values_BPS.new_zeros(*values_BPS.shape[:2], grid.h * grid.w).scatter_(2, index_BPS, values_BPS)
                z_BPhw = z_BPe.view(*z_BPe.shape[:2], grid.h, grid.w)
                v_BPhw = _cosines(grid.h, v_BW).T @ z_BPhw @ _cosines(grid.w, v_BW)
                strips = v_BPhw.view(len(v_BPhw), -1, grid.per_strip, grid.h, grid.w).transpose(2, 3)
                v_BW[rows, columns] = strips.flatten(1).clamp(-largest, largest).float()
        return v_BW, None

    def _strips(self, b: int, grid: _Grid) -> Iterator[tuple[slice, slice, slice]]:
        """Yield (rows, columns, patches) for groups of whole strips that fit into a piece."""
        at_once = max(1, self.chunk_entries // grid.strip)
        rows = max(1, self.chunk_entries // (min(at_once, grid.strips) * grid.strip))
        for row in range(0, b, rows):
            for y in range(0, grid.strips, at_once):
                stop = min(y + at_once, grid.strips)
                columns = slice(grid.start + y * grid.strip, grid.start + stop * grid.strip)
                yield slice(row, min(row + rows, b)), columns, slice(y * grid.per_strip, stop * grid.per_strip)


def _patches(v_BC: Tensor, grid: _Grid) -> Tensor:
    """Return strips as [B, P, h, w]."""
    return v_BC.view(len(v_BC), -1, grid.h, grid.per_strip, grid.w).transpose(2, 3).flatten(1, 2)


def _divisor(n: int, limit: int) -> int:
    """Return the largest divisor of n that is at most `limit`."""
    return next(d for d in range(min(n, limit), 0, -1) if n % d == 0)


def _cosines(n: int, like: Tensor) -> Tensor:
    """Return the orthonormal cosine transform, float64 [n, n]: rows are frequencies."""
    places = torch.arange(n, dtype=torch.float64, device=like.device)
    T = torch.cos(math.pi / (2 * n) * places[:, None] * (2 * places + 1)) * math.sqrt(2.0 / n)
    T[0] = math.sqrt(1.0 / n)
    return T


class Fragments(Codec, Component):
    """Send one of P equal fragments of the vector exactly, and the next fragment in the next exchange.

        C_t(v)_i = v_i  if i ∈ F_p, else 0;    p = t mod P;    F_p = {s_p, …, s_p + ⌈W/P⌉ − 1}

    Fragment p starts at s_p = min(p·⌈W/P⌉, W − ⌈W/P⌉), so the last fragments overlap if P does not divide W. t counts
    exchanges. So peers in the same round send the same fragment, and P exchanges cover the whole vector. If a schedule
    exchanges only in every n-th round, n and P must be coprime, or some fragments are never sent. It is no contraction,
    because the other fragments may contain all of v.
    Shapes: fragment [B] int64, values [B, F] float32. Bytes per parameter: 4/P, plus 8 bytes in total. Cost: O(B·F).
    Source: [Douillard et al. 2025, Streaming DiLoCo with overlapping communication]; there fragments are layers.
    """

    class Config(Parameters, frozen=True):
        count: Annotated[int, msgspec.Meta(ge=1, le=65_536)] = 4
        """P, number of fragments. Larger: fewer bytes in each exchange, longer until all was sent."""

    config: Config
    carries = "part"

    def layout(self, width: int) -> tuple[Field, ...]:
        return Field("fragment", "int64", ()), Field("values", "float32", (self._size(width),))

    def delta(self, width: int) -> float | None:
        return 1.0 if self._size(width) == width else None

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        fragment_B = ctx.t[: len(v)].to(v.device) % self.config.count
        return {"fragment": fragment_B, "values": v.gather(1, self._entries(fragment_B, v.shape[1])).float()}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        fragment_B, values_BF = packet.fields["fragment"], packet.fields["values"]
        if bool(((fragment_B < 0) | (fragment_B >= self.config.count)).any()):
            raise PacketError(f"there are fragments 0 to {self.config.count - 1}, no others")
        return _scattered(values_BF, self._entries(fragment_B, packet.width), packet.width)

    def _size(self, width: int) -> int:
        return -(-width // self.config.count)

    def _entries(self, fragment_B: Tensor, width: int) -> Tensor:
        """Return the places of the entries of fragments, int64 [B, F]."""
        size = self._size(width)
        begin_B = (fragment_B * size).clamp_max(width - size)
        return begin_B[:, None] + torch.arange(size, device=fragment_B.device)
