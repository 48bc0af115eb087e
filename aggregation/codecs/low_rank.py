"""Codecs that project a vector onto fewer dimensions: PowerSGD and the count sketch."""

from collections.abc import Iterator
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.codecs.base import Codec, Field, Packet, kept
from aggregation.codecs.packing import (
    packet_seeds,
    random_below,
    random_bits,
    random_normal,
)
from aggregation.errors import PacketError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from topology.parameters import Parameters

# B rows, W width, C columns of a piece, m × n sides of a matrix, r rank, R rows of a piece of a matrix, S buckets

_INDEPENDENT = 1e-9
"""A column becomes zero if projection leaves less than this share of its length, because the rest is rounding."""


class PowerSGD(Codec, Component):
    """Replace every matrix by its projection onto r directions, found by power iteration.

        P = orth(M Q),  Q ← Mᵀ P,    repeated;    C(M) = P Qᵀ = P Pᵀ M

    Q starts from Gaussian numbers. The paper reuses Q between rounds, but a codec has no memory, so the sender iterates
    instead. P is rounded to float32 before the last Q, so C is a projection. A tensor is read as its first axis by the
    others. Vectors, and matrices with r(m + n) > m·n/2, are sent exactly. In expectation, even one iteration does as
    well as a random subspace: E‖M − C(M)‖² ≤ (1 − r/min(m, n))‖M‖². If the singular values fall quickly, it reaches the
    best rank-r approximation. It is biased, so it needs error feedback. It is not declared linear, because that would
    need a common Q.
    Shapes: "i.p" [B, m, r] and "i.q" [B, n, r] for matrix i, and "dense" [B, rest], all float32. Bytes per parameter of
    an m × n matrix: 4r(m + n)/(mn). δ = min r/min(m, n) over the factorised matrices, else 1. Cost: O(B·W·r·iterations)
    in float64, memory for a piece and the factors.
    Source: [Vogels, Karimireddy & Jaggi 2019, PowerSGD].
    """

    class Config(Parameters, frozen=True):
        rank: Annotated[int, msgspec.Meta(ge=1, le=64)] = 4
        """r. Larger: more bytes, smaller error."""
        iterations: Annotated[int, msgspec.Meta(ge=1, le=20)] = 2
        """Power iterations. More: nearer to the best rank r, more work."""

    config: Config

    projection = True

    def layout(self, width: int) -> tuple[Field, ...]:
        r = self.config.rank
        fields, dense = [], width
        for number, _, m, n in self._low(width):
            fields += [Field(f"{number}.p", "float32", (m, r)), Field(f"{number}.q", "float32", (n, r))]
            dense -= m * n
        return (*fields, Field("dense", "float32", (dense,)))

    def delta(self, width: int) -> float | None:
        return min((self.config.rank / min(m, n) for _, _, m, n in self._low(width)), default=1.0)

    def _low(self, width: int) -> Iterator[tuple[int, slice, int, int]]:
        """Yield the matrices that are factorised: number, where, rows, columns."""
        for number, (span, m, n) in enumerate(self._matrices(width)):
            if 2 * self.config.rank * (m + n) <= m * n:
                yield number, span, m, n

    def _dense(self, width: int) -> list[slice]:
        low = {number for number, *_ in self._low(width)}
        return [span for number, (span, _, _) in enumerate(self._matrices(width)) if number not in low]

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        width, r = v.shape[1], self.config.rank
        low = list(self._low(width))
        seed_B = packet_seeds(ctx, v, "powersgd") if low else None
        fields: dict[str, Tensor] = {}
        for number, span, m, n in low:
            assert seed_B is not None
            q_Bnr = random_normal(seed_B, span.start * r, span.start * r + n * r).view(-1, n, r)
            for _ in range(self.config.iterations):
                p_Bmr = _orthonormal(self._times(v[:, span], m, q_Bnr)).float()
                q_Bnr = self._transposed_times(v[:, span], m, p_Bmr)
            largest = torch.finfo(torch.float32).max
            fields |= {f"{number}.p": p_Bmr, f"{number}.q": q_Bnr.clamp(-largest, largest).float()}
        dense = [v[:, span].float() for span in self._dense(width)]
        return {**fields, "dense": torch.cat(dense, dim=1) if dense else v.new_empty(len(v), 0).float()}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        dense = packet.fields["dense"]
        v_BW = dense.new_empty(len(dense), packet.width)
        largest = torch.finfo(torch.float32).max
        for number, span, m, n in self._low(packet.width):
            p_Bmr, q_Bnr = packet.fields[f"{number}.p"], packet.fields[f"{number}.q"].double()
            _require_orthonormal(p_Bmr)
            out_Bmn = v_BW[:, span].view(len(dense), m, n)
            for b, rows in self._rows(len(dense), m, n):
                whole = p_Bmr[b, rows].double() @ q_Bnr[b].transpose(1, 2)
                out_Bmn[b, rows] = whole.clamp_(-largest, largest).float()
        start = 0
        for span in self._dense(packet.width):
            size = span.stop - span.start
            v_BW[:, span] = dense[:, start : start + size]
            start += size
        return v_BW, None

    def _rows(self, b: int, m: int, n: int) -> Iterator[tuple[slice, slice]]:
        """Yield (batch rows, matrix rows) whose entries fit a piece."""
        at_once = max(1, min(m, self.chunk_entries // n))
        group = max(1, self.chunk_entries // (at_once * n))
        for row in range(0, b, group):
            for start in range(0, m, at_once):
                yield slice(row, min(row + group, b)), slice(start, min(start + at_once, m))

    def _times(self, v: Tensor, m: int, q_Bnr: Tensor) -> Tensor:
        """Return M Q, float64 [B, m, r]."""
        b, n, r = q_Bnr.shape
        product, v_Bmn = q_Bnr.new_empty(b, m, r), v.reshape(b, m, n)
        for group, rows in self._rows(b, m, n):
            product[group, rows] = v_Bmn[group, rows].double() @ q_Bnr[group]
        return product

    def _transposed_times(self, v: Tensor, m: int, p_Bmr: Tensor) -> Tensor:
        """Return Mᵀ P, float64 [B, n, r]."""
        n = v.shape[1] // m
        v_Bmn = v.reshape(len(v), m, n)
        sum_Bnr = torch.zeros(len(v), n, p_Bmr.shape[2], dtype=torch.float64, device=v.device)
        for group, rows in self._rows(len(v), m, n):
            part_BRn = v_Bmn[group, rows].double()
            sum_Bnr[group] += part_BRn.transpose(1, 2) @ p_Bmr[group, rows].double()
        return sum_Bnr


def _orthonormal(a_Bmr: Tensor) -> Tensor:
    """Return an orthonormal basis of the columns by two Gram-Schmidt passes. Dependent columns become zero."""
    basis = torch.zeros_like(a_Bmr)
    for c in range(a_Bmr.shape[2]):
        column = a_Bmr[:, :, c]
        before = column.norm(dim=1, keepdim=True)
        for _ in range(2):
            along = (basis[:, :, :c] * column[:, :, None]).sum(dim=1, keepdim=True)
            column = column - (basis[:, :, :c] * along).sum(dim=2)
        after = column.norm(dim=1, keepdim=True)
        is_new = after > _INDEPENDENT * before
        basis[:, :, c] = torch.where(is_new, column / after.masked_fill(~is_new, 1.0), 0.0)
    return basis


def _require_orthonormal(p_Bmr: Tensor) -> None:
    p = p_Bmr.double()
    gram = p.transpose(1, 2) @ p
    norms = gram.diagonal(dim1=1, dim2=2)
    target = torch.diag_embed((norms > 0.5).double())
    if not bool(((gram - target).abs() < 1e-4).all()):
        raise PacketError("columns of a left factor are neither orthonormal nor zero")


class Sketch(Codec):
    """Count sketch: add the entries with random signs into few buckets, and estimate each entry from its bucket.

        c_s = Σ_{i: h(i) = s} σ_i v_i,    C(v)_i = β·σ_i c_{h(i)},    h(i) uniform on S buckets,  σ_i = ±1

    h and σ are hashes of a seed in the packet. With β = 1 the codec is unbiased and E‖v − C(v)‖² = ((W−1)/S)‖v‖², so a
    step must shrink by S/W. `contractive` sets β = S/(S + W − 1), which gives a contraction with δ = β. The codec is
    linear, so sketches with the same seed can be added.
    Shapes: seed [B] int64, sums [B, S] float32, S = ratio·W. Bytes per parameter: 4·ratio, plus 8 bytes in total. δ is
    None if unbiased, except 1 for a single entry. Cost: O(B·W), memory for a piece and 8 bytes per bucket.
    Source: [Charikar, Chen & Farach-Colton 2002, Finding Frequent Items in Data Streams], one row; as a
    compressor of gradients [Rothchild et al. 2020, FetchSGD].
    """

    class Config(Parameters, frozen=True):
        ratio: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.1
        """Buckets per entry. Larger: more bytes, less variance (W/S)."""
        contractive: bool = False
        """Damp the estimate so that its error is never larger than v, which error feedback needs. False: unbiased."""
        common_seed: Annotated[int, msgspec.Meta(ge=0, le=2**62)] | None = None
        """Set: all nodes use the same hashes in a round, so sketches can be added. Not set: each node draws its own,
        and the errors of senders are independent."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.unbiased = not config.contractive
        self.linear = self.tight = True

    def layout(self, width: int) -> tuple[Field, ...]:
        return Field("seed", "int64", ()), Field("sums", "float32", (kept(self.config.ratio, width),))

    def delta(self, width: int) -> float | None:
        return None if self.unbiased and width > 1 else self._damping(width)

    def _damping(self, width: int) -> float:
        num_buckets = kept(self.config.ratio, width)
        return 1.0 if self.unbiased else num_buckets / (num_buckets + width - 1)

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        seed_B = packet_seeds(ctx, v, "sketch", self.config.common_seed)
        num_buckets = kept(self.config.ratio, v.shape[1])
        sums_BS = torch.zeros(len(v), num_buckets, dtype=torch.float64, device=v.device)
        for rows, columns in self._pieces(*v.shape):
            bucket_BC, sign_BC = _hashed(seed_B[rows], columns, num_buckets)
            sums_BS[rows] = sums_BS[rows].scatter_add_(1, bucket_BC, sign_BC * v[rows, columns])
        largest = torch.finfo(torch.float32).max
        return {"seed": seed_B, "sums": sums_BS.clamp_(-largest, largest).float()}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        seed_B, sums_BS = packet.fields["seed"], packet.fields["sums"]
        v_BW = sums_BS.new_empty(len(sums_BS), packet.width)
        damping = self._damping(packet.width)
        for rows, columns in self._pieces(*v_BW.shape):
            bucket_BC, sign_BC = _hashed(seed_B[rows], columns, sums_BS.shape[1])
            v_BW[rows, columns] = (damping * sign_BC) * sums_BS[rows].gather(1, bucket_BC)
        return v_BW, None


def _hashed(seed_B: Tensor, columns: slice, num_buckets: int) -> tuple[Tensor, Tensor]:
    """Return each entry's bucket, int64 [B, C], and its sign, float64. They use different bits of one hash."""
    bits_BC = random_bits(seed_B, columns.start, columns.stop)
    return random_below(bits_BC, num_buckets), 1.0 - 2.0 * (bits_BC & 1).double()
