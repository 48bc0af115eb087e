"""Codecs that send every entry, with full or reduced precision."""

import math
from typing import Annotated, Literal

import msgspec

from aggregation import Component
from aggregation.codecs.base import Codec, Field, Packet
from aggregation.codecs.packing import (
    block_lengths,
    cut_blocks,
    num_blocks,
    pack_bits,
    packed_bytes,
    packet_seeds,
    random_uniform,
    unpack_bits,
)
from aggregation.errors import PacketError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.vector_pool import empty_vector
from topology.parameters import Parameters
from topology.traits import Trait

# B rows, W width, C columns of a piece, M blocks of a piece, n entries of a block


class IdentityCodec(Codec):
    """Send every entry, as float32 or rounded to bfloat16.

        C(v) = v,    or  C(v)_i = v_i rounded to 8 significant bits,  |C(v)_i − v_i| ≤ 2^−8 |v_i|

    This is the baseline for all other codecs. With float32, C is exact, unbiased, linear, and a contraction with δ = 1.
    With bfloat16, δ = 1 − 2^−16 for normal float32 numbers (≥ 1.2e-38), and smaller ones become zero. Rounding to the
    nearest even is biased.
    Shapes: values [B, W] float32 or bfloat16. Bytes per parameter: 4 or 2. Cost: O(B·W).
    Source: [Kalamkar et al. 2019, A Study of BFLOAT16 for Deep Learning Training] for the short form.
    """

    traits = frozenset({Trait.PRECISE})

    class Config(Parameters, frozen=True):
        dtype: Literal["float32", "bfloat16"] = "float32"
        """bfloat16: half of the bytes, a relative error of up to 0.4 % per entry."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.projection = self.by_piece = True
        self.carries = "whole"
        self.unbiased = self.linear = config.dtype == "float32"

    def layout(self, width: int) -> tuple[Field, ...]:
        return (Field("values", self.config.dtype, (width,)),)

    def delta(self, width: int) -> float | None:
        return 1.0 if self.config.dtype == "float32" else 1.0 - 2.0**-16

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        if self.config.dtype == "float32":
            return {"values": v.to(torch.float32, copy=True, memory_format=torch.contiguous_format)}
        values_BW = torch.empty(v.shape, dtype=torch.bfloat16, device=v.device)
        largest, smallest = torch.finfo(torch.bfloat16).max, torch.finfo(torch.bfloat16).tiny
        for rows, columns in self._pieces(*v.shape):
            v_BC = v[rows, columns].float().clamp(-largest, largest)
            values_BW[rows, columns] = v_BC.masked_fill(v_BC.abs() < smallest, 0.0).to(torch.bfloat16)
        return {"values": values_BW}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        return packet.fields["values"].float(), None


def converted(values: Tensor, out: Tensor) -> Tensor:
    """Copy between float32 and float16, and return `out`."""
    try:
        return out.copy_(values)
    except RuntimeError:  # torch's fast path needs /proc/cpuinfo; float64 avoids it, and gives the same bits
        return out.copy_(values.double())


class Half(Codec, Component):
    """Send every entry as a float16, with 11 significant bits.

        C(v)_i = v_i rounded,    |C(v)_i − v_i| ≤ 2^−11 |v_i|  for 6.1e-5 ≤ |v_i| ≤ 65,504

    Smaller entries have an error of up to 3e-8, and larger ones become ±65,504. Neighbours' models agree only up to the
    rounding error. It is one eighth of the error of bfloat16 (codec `identity`), but bfloat16 suits entries of any
    size. Only half the bytes are hashed, written, sent and read. Each piece is decoded when it is mixed, and no decoded
    copy is kept. It is no contraction, because tiny entries vanish.
    Shapes: values [B, W] float16. Bytes per parameter: 2. Cost: O(B·W).
    Source: [Micikevicius et al. 2018, Mixed Precision Training], which keeps the exact model beside it as we do.
    """

    traits = frozenset({Trait.PRECISE})

    carries = "whole"
    projection = True
    by_piece = True

    def layout(self, width: int) -> tuple[Field, ...]:
        return (Field("values", "float16", (width,)),)

    def delta(self, width: int) -> float | None:
        return None

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        values_BW = empty_vector(v.shape, torch.float16, v.device)
        largest = torch.finfo(torch.float16).max
        for rows, columns in self._pieces(*v.shape):
            converted(v[rows, columns].clamp(-largest, largest), out=values_BW[rows, columns])
        return {"values": values_BW}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        values_BW = packet.fields["values"]
        return converted(values_BW, out=empty_vector(values_BW.shape, torch.float32, values_BW.device)), None


class BlockQuant(Codec):
    """Round every entry to one of 2L + 1 levels between minus and plus the largest magnitude of its block.

        C(v)_i = m·q_i / L,  q_i = round(L v_i / m) ∈ {−L, ..., L},  m = max |v_i| over the block,  L = 2^(bits−1) − 1

    Zero and m are levels, so they stay exact. Rounding to the nearest is deterministic and biased, with an error of at
    most m/(2L) per entry. Stochastic rounding is unbiased, with an error of at most m/L. For a block of n entries,
    nearest rounding has δ = 4L² / (4L² + n − 1). Stochastic rounding has δ = 1 − ω if that is positive. Here
    ω = c·t(1−t)/(1 + c·t²) at its maximum t = (√(1+c) − 1)/c, with c = (n−1)/L². As a swarm's `method.codec` it sends
    whole models, which then agree only up to about one level.
    Shapes: scale [B, ⌈W/n⌉] float32, levels [B, W] int8 or [B, ⌈W/2⌉] uint8 (two levels per byte). Bytes per
    parameter: bits/8 + 4/n. Blocks of 256 with nearest rounding give 1.016 bytes and δ = 0.996, or 0.516 bytes and
    δ = 0.435. Cost: O(B·W).
    Source: [Dettmers, Lewis, Shleifer & Zettlemoyer 2022, 8-bit Optimizers via Block-wise Quantization];
    stochastic rounding as in [Alistarh et al. 2017, QSGD].
    """

    traits = frozenset({Trait.PRECISE})

    class Config(Parameters, frozen=True):
        bits: Literal[8, 4] = 8
        """Bits per entry. 8: 255 levels. 4: half of the bytes, 15 levels."""
        block: Annotated[int, msgspec.Meta(ge=2, le=65536, multiple_of=2)] = 256
        """Entries that share a scale. Larger: fewer bytes for scales, more error beside an outlier."""
        rounding: Literal["nearest", "stochastic"] = "nearest"
        """nearest: least error, biased. stochastic: unbiased, up to twice the error."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.unbiased = config.rounding == "stochastic"
        self.projection = not self.unbiased
        self.carries = "whole"
        self._L = (1 << (config.bits - 1)) - 1

    def layout(self, width: int) -> tuple[Field, ...]:
        scale = Field("scale", "float32", (num_blocks(width, self.config.block),))
        if self.config.bits == 8:
            return scale, Field("levels", "int8", (width,))
        return scale, Field("levels", "uint8", (-(-width // 2),))

    def delta(self, width: int) -> float | None:
        """Return the δ of the longest block, or None if stochastic rounding may have an error as large as v."""
        others, L = min(width, self.config.block) - 1, self._L
        if self.config.rounding == "nearest":
            return 4 * L * L / (4 * L * L + others)
        if others == 0:
            return 1.0
        c = others / (L * L)
        t = (math.sqrt(1 + c) - 1) / c
        omega = c * t * (1 - t) / (1 + c * t * t)
        return 1 - omega if omega < 1 else None

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        fields = self._empty_fields(v)
        seed_B = packet_seeds(ctx, v, "block-quant") if self.unbiased else None
        n = self.config.block
        for rows, columns in self._pieces(len(v), v.shape[1], multiple=n):
            m_BM, z_BC = scaled_blocks(v[rows, columns].float(), n, self._L)
            if seed_B is None:
                q_BC = z_BC.round()
            else:
                q_BC = (z_BC + random_uniform(seed_B[rows], columns.start, columns.start + z_BC.shape[1])).floor()
                q_BC.clamp_(-self._L, self._L)  # z + u may round up to L + 1
            q_BC = q_BC[:, : columns.stop - columns.start].to(torch.int8)
            fields["scale"][rows, columns.start // n : columns.start // n + m_BM.shape[1]] = m_BM
            self._levels(fields["levels"], rows, columns)[:] = q_BC if self.config.bits == 8 else paired(q_BC)
        return fields

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        m_BM, n = packet.fields["scale"], self.config.block
        v_BW = m_BM.new_empty(len(m_BM), packet.width)
        for rows, columns in self._pieces(len(v_BW), packet.width, multiple=n):
            part = self._levels(packet.fields["levels"], rows, columns)
            q_BC = part if self.config.bits == 8 else unpaired(part, columns.stop - columns.start)
            q_BMn = cut_blocks(q_BC.to(torch.int16), n)
            here_BM = m_BM[rows, columns.start // n : columns.start // n + q_BMn.shape[1]]
            top_BM = q_BMn.abs().amax(dim=2)
            if not torch.equal(top_BM, (here_BM > 0).to(top_BM) * self._L) or bool((here_BM < 0).any()):
                raise PacketError(f"the largest level of a block is not {self._L}, or not 0 where its scale is 0")
            v_BW[rows, columns] = block_values(q_BMn, here_BM, self._L)[:, : columns.stop - columns.start]
        return v_BW, None

    def _levels(self, levels: Tensor, rows: slice, columns: slice) -> Tensor:
        if self.config.bits == 8:
            return levels[rows, columns]
        return levels[rows, columns.start // 2 : -(-columns.stop // 2)]


def scaled_blocks(v_BC: Tensor, n: int, L: int) -> tuple[Tensor, Tensor]:
    """Return the largest magnitude of each block of `n`, [B, M], and the entries in units of levels, [B, M·n]."""
    z_BMn = cut_blocks(v_BC, n)
    m_BM = z_BMn.abs().amax(dim=2)
    return m_BM, (z_BMn / m_BM.masked_fill(m_BM == 0, 1.0)[:, :, None] * L).flatten(1)


def block_values(q_BMn: Tensor, m_BM: Tensor, L: int) -> Tensor:
    """Return the entries [B, M·n] that the levels `q_BMn` stand for."""
    return (q_BMn.float() / L * m_BM[:, :, None]).flatten(1)


def paired(q_BC: Tensor) -> Tensor:
    """Pack two levels into a byte, the first in the low half; as 4-bit two's complement."""
    q_BC = torch.nn.functional.pad(q_BC, (0, q_BC.shape[1] % 2)).view(torch.uint8) & 15
    return q_BC[:, ::2] | q_BC[:, 1::2] << 4


def unpaired(pairs: Tensor, n: int) -> Tensor:
    """Undo `paired`, and return `n` levels."""
    q_BC = torch.stack([pairs & 15, pairs >> 4], dim=2).flatten(1)
    if bool(q_BC[:, n:].any()):
        raise PacketError("the half byte after the last level is not zero")
    return q_BC[:, :n].to(torch.int8) - (q_BC[:, :n] >> 3).to(torch.int8) * 16


class Sign(Codec, Component):
    """Send the sign of every entry and, per block, the mean magnitude.

        C(v)_i = s·sgn(v_i),    s = ‖v‖₁ / n,    ‖v − C(v)‖² = (1 − ‖v‖₁² / (n‖v‖²)) ‖v‖²    per block of n entries

    sgn(0) = 1. The quality depends on v: ‖v‖₁²/(n‖v‖²) is 1 if all |v_i| are equal, 2/π ≈ 0.64 for Gaussian entries,
    and 1/n for a single nonzero entry. δ = 1/min(n, W) is that worst case, so set `gamma` or `eta` of a wrapper
    yourself if the entries have similar sizes. It is biased, so it needs error feedback.
    Shapes: scale [B, ⌈W/n⌉] float32, signs [B, ⌈W/8⌉] uint8 (a set bit means negative). Bytes per parameter: 1/8 + 4/n.
    Cost: O(B·W).
    Source: [Karimireddy, Rebjock, Stich & Jaggi 2019, Error Feedback Fixes SignSGD].
    """

    class Config(Parameters, frozen=True):
        block: Annotated[int, msgspec.Meta(ge=8, le=65536, multiple_of=8)] = 1024
        """Entries that share a scale. Larger: fewer bytes, more error where magnitudes differ."""

    config: Config

    projection = True

    def layout(self, width: int) -> tuple[Field, ...]:
        scale = Field("scale", "float32", (num_blocks(width, self.config.block),))
        return scale, Field("signs", "uint8", (packed_bytes(width),))

    def delta(self, width: int) -> float | None:
        return 1.0 / min(width, self.config.block)

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        n = self.config.block
        length_M = block_lengths(v.shape[1], n, v.device)
        scale_BM, signs_BN = self._empty_fields(v).values()
        for rows, columns in self._pieces(len(v), v.shape[1], multiple=n):
            v_BC = v[rows, columns].float()
            sum_BM = cut_blocks(v_BC, n).abs().sum(dim=2, dtype=torch.float64)
            here = slice(columns.start // n, columns.start // n + sum_BM.shape[1])
            scale_BM[rows, here] = (sum_BM / length_M[here]).float()
            signs_BN[rows, columns.start // 8 : packed_bytes(columns.stop)] = pack_bits(v_BC < 0)
        return {"scale": scale_BM, "signs": signs_BN}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        scale_BM, n = packet.fields["scale"], self.config.block
        if bool((scale_BM < 0).any()):
            raise PacketError("a scale is negative")
        v_BW = scale_BM.new_empty(len(scale_BM), packet.width)
        for rows, columns in self._pieces(len(v_BW), packet.width, multiple=n):
            part = packet.fields["signs"][rows, columns.start // 8 : packed_bytes(columns.stop)]
            negative_BMn = cut_blocks(unpack_bits(part, columns.stop - columns.start), n)
            here_BM = scale_BM[rows, columns.start // n : columns.start // n + negative_BMn.shape[1]]
            v_BMn = here_BM[:, :, None] * (1.0 - 2.0 * negative_BMn)
            v_BW[rows, columns] = v_BMn.flatten(1)[:, : columns.stop - columns.start]
        return v_BW, None


class TernGrad(Codec):
    """Round each entry at random to −s, 0 or s, so that its expectation is exact.

        C(v)_i = d·s·sgn(v_i)·b_i,    P(b_i = 1) = |v_i| / s,    s = max |v_i| over the block

    With d = 1 the codec is unbiased, and E‖C(v)‖² = s‖v‖₁ ≤ A‖v‖², where A = (1 + √n)/2 for a block of n. The worst
    case is one large entry among many small ones. `contractive` sets d = δ = 1/A, so that the error is never larger
    than v, which wrappers need. In a swarm, use
    `method.codec = { name = "ef21", codec = { name = "terngrad", contractive = true } }`. The paper has one scale per
    layer and clips gradients first.
    Shapes: scale [B, ⌈W/n⌉] float32, levels [B, ⌈W/4⌉] uint8. Bytes per parameter: 1/4 + 4/n. δ is None if unbiased.
    Cost: O(B·W).
    Source: [Wen et al. 2017, TernGrad: Ternary Gradients to Reduce Communication in Distributed Deep Learning].
    """

    class Config(Parameters, frozen=True):
        block: Annotated[int, msgspec.Meta(ge=8, le=65536, multiple_of=8)] = 256
        """Entries that share a scale. Larger: fewer bytes, more noise where magnitudes differ."""
        contractive: bool = False
        """Damp the values so that their error is never larger than v, which error feedback needs. False: unbiased."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.unbiased = not config.contractive
        self.tight = True

    def layout(self, width: int) -> tuple[Field, ...]:
        scale = Field("scale", "float32", (num_blocks(width, self.config.block),))
        return scale, Field("levels", "uint8", (packed_bytes(width, 2),))

    def delta(self, width: int) -> float | None:
        return None if self.unbiased and width > 1 else self._damping(width)

    def _damping(self, width: int) -> float:
        return 1.0 if self.unbiased else 2.0 / (1.0 + math.sqrt(min(width, self.config.block)))

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        scale, levels = self._empty_fields(v).values()
        seed_B, n = packet_seeds(ctx, v, "terngrad"), self.config.block
        for rows, columns in self._pieces(len(v), v.shape[1], multiple=n):
            v_BMn = cut_blocks(v[rows, columns].float(), n)
            s_BM = v_BMn.abs().amax(dim=2)
            share_BC = (v_BMn.abs() / s_BM.masked_fill(s_BM == 0, 1.0)[:, :, None]).flatten(1)
            share_BC = share_BC[:, : columns.stop - columns.start]
            is_sent_BC = random_uniform(seed_B[rows], columns.start, columns.stop) < share_BC
            level_BC = 1 + is_sent_BC.to(torch.int8) * v[rows, columns].sign().to(torch.int8)
            scale[rows, columns.start // n : columns.start // n + s_BM.shape[1]] = s_BM
            levels[rows, columns.start // 4 : packed_bytes(columns.stop, 2)] = pack_bits(level_BC, 2)
        return {"scale": scale, "levels": levels}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        scale_BM, n = packet.fields["scale"], self.config.block
        if bool((scale_BM < 0).any()):
            raise PacketError("a scale is negative")
        v_BW, damping = scale_BM.new_empty(len(scale_BM), packet.width), self._damping(packet.width)
        for rows, columns in self._pieces(len(v_BW), packet.width, multiple=n):
            part = packet.fields["levels"][rows, columns.start // 4 : packed_bytes(columns.stop, 2)]
            level_BC = unpack_bits(part, columns.stop - columns.start, 2)
            if bool((level_BC > 2).any()):
                raise PacketError("a level is not one of the three valid ones")
            sign_BMn = cut_blocks(level_BC.float() - 1.0, n)
            here_BM = scale_BM[rows, columns.start // n : columns.start // n + sign_BMn.shape[1]]
            v_BMn = (damping * here_BM)[:, :, None] * sign_BMn
            v_BW[rows, columns] = v_BMn.flatten(1)[:, : columns.stop - columns.start]
        return v_BW, None


class Lattice(Codec):
    """Round every entry to a randomly shifted grid, and let the receiver undo the shift.

        C(v)_i = m/L · (round(L v_i / m − r_i) + r_i),    r_i uniform on [−½, ½),    m = max |v_i| over the block

    r comes from a seed in the packet. So for any v the error is uniform within half a step and unbiased. Its variance
    is a third of the worst case of stochastic rounding (`block-quant`). Use it for whole models: their mean does not
    drift, whereas nearest rounding loses every change below half a step.
    Shapes: seed [B] int64, scale [B, ⌈W/n⌉] float32, levels [B, ⌈W·bits/8⌉] uint8. L = 2^(bits−1) − 2. Bytes per
    parameter: bits/8 + 4/n. δ = 1 − n/(12 L²) if that is positive. Cost: O(B·W).
    Source: [Markov, Vladu, Guo & Alistarh 2023, Quantized Distributed Training of Large Models with Convergence
    Guarantees]; here with a scale for each block.
    """

    class Config(Parameters, frozen=True):
        bits: Annotated[int, msgspec.Meta(ge=3, le=8)] = 8
        """Bits per entry. Larger: half the error with each further one."""
        block: Annotated[int, msgspec.Meta(ge=8, le=65536, multiple_of=8)] = 256
        """Entries that share a scale. Larger: fewer bytes for scales, more error beside an outlier."""
        common_seed: Annotated[int, msgspec.Meta(ge=0, le=2**62)] | None = None
        """Set: all nodes use the same shifts in a round, so equal models stay equal. Not set: each node draws its own,
        and the errors of senders are independent."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.unbiased = True
        self.carries = "whole"
        self._L = (1 << (config.bits - 1)) - 2

    def layout(self, width: int) -> tuple[Field, ...]:
        return (
            Field("seed", "int64", ()),
            Field("scale", "float32", (num_blocks(width, self.config.block),)),
            Field("levels", "uint8", (packed_bytes(width, self.config.bits),)),
        )

    def delta(self, width: int) -> float | None:
        delta = 1.0 - min(width, self.config.block) / (12.0 * self._L**2)
        return delta if delta > 0 else None

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        n, b = self.config.block, self.config.bits
        seed_B = packet_seeds(ctx, v, "lattice", self.config.common_seed)
        _, scale, levels = self._empty_fields(v).values()
        for rows, columns in self._pieces(len(v), v.shape[1], multiple=n):
            v_BMn = cut_blocks(v[rows, columns].float(), n)
            m_BM = v_BMn.abs().amax(dim=2)
            z_BC = (v_BMn / m_BM.masked_fill(m_BM == 0, 1.0)[:, :, None] * self._L).flatten(1)
            shift_BC = random_uniform(seed_B[rows], columns.start, columns.stop) - 0.5
            q_BC = (z_BC[:, : columns.stop - columns.start] - shift_BC).round() + (self._L + 1)
            scale[rows, columns.start // n : columns.start // n + m_BM.shape[1]] = m_BM
            levels[rows, columns.start * b // 8 : packed_bytes(columns.stop, b)] = pack_bits(q_BC.to(torch.uint8), b)
        return {"seed": seed_B, "scale": scale, "levels": levels}

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        seed_B, scale_BM, n, b = packet.fields["seed"], packet.fields["scale"], self.config.block, self.config.bits
        if bool((scale_BM < 0).any()):
            raise PacketError("a scale is negative")
        v_BW, largest = scale_BM.new_empty(len(scale_BM), packet.width), torch.finfo(torch.float32).max
        for rows, columns in self._pieces(len(v_BW), packet.width, multiple=n):
            part = packet.fields["levels"][rows, columns.start * b // 8 : packed_bytes(columns.stop, b)]
            q_BC = unpack_bits(part, columns.stop - columns.start, b)
            if bool((q_BC > 2 * self._L + 2).any()):
                raise PacketError(f"there are {2 * self._L + 3} levels")
            shift_BC = random_uniform(seed_B[rows], columns.start, columns.stop) - 0.5
            z_BMn = cut_blocks((q_BC.float() - (self._L + 1) + shift_BC) / self._L, n)
            here_BM = scale_BM[rows, columns.start // n : columns.start // n + z_BMn.shape[1]]
            v_BMn = (z_BMn * here_BM[:, :, None]).clamp_(-largest, largest)
            v_BW[rows, columns] = v_BMn.flatten(1)[:, : columns.stop - columns.start]
        return v_BW, None
