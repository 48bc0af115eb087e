"""Algorithms that send the progress of a round instead of the model, so that the outer step can be a round late."""

import math
from collections.abc import Mapping
from dataclasses import replace
from itertools import accumulate
from typing import Annotated, ClassVar, Literal

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm
from aggregation.algorithms.shared_updates import as_bytes
from aggregation.codecs.base import Codec, Field, Packet
from aggregation.codecs.composite import with_exact_buffers
from aggregation.codecs.low_rank import PowerSGD
from aggregation.codecs.quantizers import BlockQuant
from aggregation.errors import PacketError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta, Neighbourhood, Values
from aggregation.outer.base import row_norms
from aggregation.param_space import ParamSpace
from aggregation.store import ANCHOR, Channel, Delivery, Store
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, D entries of the model, N bytes of a packet

# Local steps write the first entries, and mixing writes the others. So the two can overlap.
SENT, NUM_MADE, ERROR = "progress.sent", "progress.made", "progress.error"
MEAN, HAS_MEAN, NUM_USED, IS_BEHIND = "progress.mean", "progress.has_mean", "progress.used", "progress.is_behind"

ModelEvery = Annotated[
    int,
    msgspec.Meta(
        ge=1,
        le=1_000_000,
        description="Period, in exchanges, of messages that include the model. Larger: less traffic, but a peer that"
        " joined late or missed a message differs for longer.",
    ),
]


class SharedProgress(Algorithm, Component):
    """Send the progress of the local steps, and move the model only by the mean progress of all peers.

        Δ_i = x_i − φ_i,   x_i ← φ_i         after the local steps from φ_i
        x_i ← mix(x_i, {x_j})                in one of `model_every` exchanges
        x_i ← x_i + mix(Δ_i, {Δ_j})          an outer optimizer gets this mean as D̄

    With `protocol.overlap = 1`, the next local steps run during the exchange. Each mean is then applied exactly one
    round late: φ_{t+2} = φ_{t+1} + outer(D̄_t). This is the one-step delay of CO2 and DiLoCoX. The delay makes large
    outer steps unstable, so keep lr/(1 − momentum) near 1. Without overlap, the result on a complete graph is that of
    `gossip`.

    The papers use an all-reduce that never fails. Here peers move identically only on a complete graph with a quorum of
    1, so models are also mixed periodically. A peer that skipped rounds contributes nothing until it has received a
    model. Running statistics are sent as values, and are only averaged.
    Channels: progress, two flags, and x in one of `model_every` exchanges, all LATEST. Cost: that of the rules, memory
    2 D.
    Source: [Sun et al. 2024, CO2: Efficient Distributed Training with Full Communication-Computation Overlap].
    """

    traits = frozenset({Trait.BY_PROGRESS})

    class Config(Parameters, frozen=True):
        model_every: ModelEvery = 10

    config: Config
    in_step: ClassVar[bool] = True
    overlaps: ClassVar[bool] = True

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (
            Channel("x", Delivery.LATEST, lambda space: space.width, every=self.config.model_every),
            self._progress_channel(),
            Channel("has_progress", Delivery.LATEST, lambda _: 1, codec=False),
            Channel("is_behind", Delivery.LATEST, lambda _: 1, codec=False),
        )

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Move the progress into the next message. A diverged model stays, so that the trainer notices it."""
        x_BD = st["x"]
        is_made_B1 = (H.to(x_BD.device) > 0)[:, None] & x_BD.isfinite().all(dim=1, keepdim=True)
        progress_BD = x_BD.clone()
        for span in ctx.space.parameters:
            progress_BD[:, span] -= x0[:, span]
        message = self._encoded(st, progress_BD.masked_fill_(~is_made_B1, 0.0), is_made_B1, ctx)
        st[SENT] = message.where(is_made_B1, self._sent(st, ctx))
        st[NUM_MADE] = _counter(st, NUM_MADE) + is_made_B1[:, 0].cpu()
        back_BD, is_first_B1 = x0.clone(), _column(ctx.t == 0, st)
        for span in ctx.space.spans("buffer"):  # with overlap, round 1 would otherwise start without statistics
            back_BD[:, span] = x_BD[:, span].where(is_first_B1, x0[:, span])
        x_BD.copy_(back_BD.where(is_made_B1, x_BD))

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        flags = {"has_progress": _has_progress(st), "is_behind": _flag(st, IS_BEHIND)}
        sent = {"x": st["x"], "progress": self._sent(st, ctx)}
        return sent | {name: flag_B[:, None].to(st["x"]) for name, flag_B in flags.items()}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Mix the models, if they arrived, and compute the mean progress. `finish` applies it."""
        meta, is_behind_B = inbox.meta, _flag(st, IS_BEHIND)
        is_current_BK = meta.ok & (inbox.first("is_behind") == 0)
        has_current_B = is_current_BK.any(dim=1)
        counts_BK = is_current_BK | (meta.ok & (is_behind_B & ~has_current_B)[:, None])  # or all are behind
        own_counts_B = ~(is_behind_B & has_current_B)

        has_model_BK = counts_BK & inbox.first("x").isfinite()
        if bool(has_model_BK.any()):
            neighbourhood = replace(inbox.neighbourhood("x", st["x"]), meta=_among(meta, has_model_BK, own_counts_B))
            st["x"] = mixers["x"](neighbourhood, ctx, st).where(_column(has_model_BK.any(dim=1), st), st["x"])
        st[IS_BEHIND] = is_behind_B & ~has_model_BK.any(dim=1)

        own_BD, values, is_sent_BK = self._decoded(st, inbox, counts_BK & (inbox.first("has_progress") > 0), ctx)
        has_own_B = _has_progress(st) & own_counts_B
        st[MEAN] = mixers["progress"](Neighbourhood(own_BD, values, _among(meta, is_sent_BK, has_own_B)), ctx, st)
        st[HAS_MEAN] = has_own_B | is_sent_BK.any(dim=1)

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Adopt the neighbours' models, now or when they next arrive."""
        st[IS_BEHIND] = _flag(st, IS_BEHIND) | inbox.meta.ok.any(dim=1)
        self.mix(st, inbox, mixers, ctx)

    def finish(self, st: Store, ctx: Ctx) -> None:
        """Add the mean progress. The outer optimizer sees only that, and not the mix of the models."""
        x_BD, next_BD = st["x"], st.state(MEAN, st["x"]).clone()
        if ANCHOR in st:
            st[ANCHOR] = x_BD.clone()
        for span in ctx.space.parameters:
            next_BD[:, span] += x_BD[:, span]
        for span in ctx.space.variances:
            next_BD[:, span].clamp_min_(0.0)  # a neighbour may send negative values
        st["x"] = next_BD.where(_column(_flag(st, HAS_MEAN), st), x_BD)
        st[NUM_USED] = _counter(st, NUM_MADE).clone()

    def _progress_channel(self) -> Channel:
        return Channel("progress", Delivery.LATEST, lambda space: space.width)

    def _sent(self, st: Store, ctx: Ctx) -> Tensor:
        """Return the message of the last local steps, in the form of the channel."""
        return st.state(SENT, st["x"])

    def _encoded(self, st: Store, progress_BD: Tensor, is_made_B1: Tensor, ctx: Ctx) -> Tensor:
        """Return the progress in the form of the channel. Only the rows `is_made_B1` may change their state."""
        return progress_BD

    def _decoded(self, st: Store, inbox: Inbox, is_sent_BK: Tensor, ctx: Ctx) -> tuple[Tensor, Values, Tensor]:
        """Return the local progress as it was sent, the received progress, and the usable slots among `is_sent_BK`."""
        return self._sent(st, ctx), inbox.channels["progress"], is_sent_BK


def _counter(st: Store, name: str) -> Tensor:
    return st.state(name, torch.zeros(st.num_nodes, dtype=torch.int64))


def _flag(st: Store, name: str) -> Tensor:
    return st.state(name, torch.zeros(st.num_nodes, dtype=torch.bool))


def _column(flag_B: Tensor, st: Store) -> Tensor:
    return flag_B.to(st["x"].device)[:, None]


def _has_progress(st: Store) -> Tensor:
    """Return which nodes have done local steps since their last round ended, bool [B]."""
    return _counter(st, NUM_MADE) > _counter(st, NUM_USED)


def _among(meta: Meta, which_BK: Tensor, has_own_B: Tensor) -> Meta:
    """Keep the slots `which_BK`, and the local vector of the nodes `has_own_B`. Scale their weights to a sum of 1."""
    own_B = (1.0 - meta.w.masked_fill(~meta.ok, 0.0).sum(dim=1)).clamp_min(0.0) * has_own_B
    kept = meta.only(which_BK)
    total_B1 = (own_B + kept.w.sum(dim=1))[:, None]
    return kept.weighed(kept.w / total_B1.masked_fill(total_B1 == 0.0, 1.0))


NORM_CAP = 10.0  # the runtime cannot check the norm of a packet, so this repeats its default `norm_cap_factor`
RANKS = "dilocox.ranks"
"""int64 [B, 2]: the ranks of even and of odd rounds, or 0 for the first rank. Mixing in round t sets the rank of round
t + 2, because round t + 1 may have begun."""
SEEN = "dilocox.seen"  # float64 [B, c]: the ranks of the last c means, newest first; 0: none yet


class DiLoCoX(SharedProgress):
    """Run `shared-progress` with low-rank factors of the progress, in 4 bits, and send their error in later rounds.

        p_i = Δ_i + e_i,   send q_i = quantize(low-rank(p_i, r)),   e_i ← p_i − q_i,   D̄ = mix(q_i, {q_j})
        r = min(r₁, ⌈mean rank of the last c D̄⌉),   H = H₁ · bytes(r) / bytes(r₁)

    The factors are those of codec `powersgd`, and the rounding is that of `block-quant`. Vectors and small matrices are
    only rounded. Running statistics are sent exactly. A packet is ignored if it is malformed, or if its norm is more
    than ten times that of the local model.

    After c = `window` rounds, rank r and local steps H adapt. Smaller packets then allow shorter rounds, whose local
    steps still hide the transfer. The rank of a matrix is the number of singular values that have the share `energy`
    of its squared norm. The rank of D̄ is the mean over its matrices, weighted by their sizes. Each packet names its
    rank, so peers need not agree on it.

    Differences from the paper: it does not define the rank of D̄. It sets H = H₁·(r₁ − r)/r₁, which is 0 until the rank
    falls, and it adapts only for its larger model. The error e is that of the local packet, while the paper subtracts
    the mean of all packets. There is no pipeline parallelism, so each device trains the whole model.
    Channels: those of `shared-progress`, with about 0.56·r(m + n) bytes for an m × n matrix. Cost: that of the codecs
    for each message, O(D·r₁) for the rank of D̄, memory 2 D plus D for each neighbour.
    Source: [Qi et al. 2025, DiLoCoX: A Low-Communication Large-Scale Training Framework for Decentralized Cluster].
    """

    traits = frozenset({Trait.BY_PROGRESS})

    class Config(SharedProgress.Config, frozen=True):
        model_every: ModelEvery = 50
        rank: Annotated[int, msgspec.Meta(ge=1, le=64)] = 32
        """r₁, first and highest rank. Larger: more bytes, less delayed progress."""
        bits: Literal[4, 8] = 4
        """Bits per entry of a factor. 8: twice the bytes, less rounding."""
        window: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 5
        """c, rounds over which the rank is averaged. 0: fixed rank and local steps."""
        energy: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.9
        """Share of the squared progress that the rank must cover. Larger: higher ranks, longer rounds."""

    config: Config

    def __init__(self, config: Config) -> None:
        self.config = config
        self._known: dict[bytes, list[int]] = {}  # the result of `_sizes` for each layout

    @property
    def adapts(self) -> bool:
        return self.config.window > 0

    def init(self, st: Store, ctx: Ctx) -> None:
        st[RANKS] = torch.zeros(st.num_nodes, 2, dtype=torch.int64)

    def local_steps(self, st: Store, round: int, usual: int, space: ParamSpace) -> int:
        return math.ceil(usual * self.lengths(st, round, space)["progress"] / self._sizes(space)[-1])

    def lengths(self, st: Store, round: int, space: ParamSpace) -> dict[str, int]:
        return {"progress": self._sizes(space)[int(self._ranks(st, torch.tensor([round]))) - 1]}

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        """Replace a used packet with an empty one, so that the length depends only on the round's rank."""
        sent, rank_B = super().outbox(st, ctx, k_out), self._ranks(st, ctx.t)
        empty_BN = torch.zeros(sent["progress"].shape, dtype=torch.uint8)
        empty_BN[torch.arange(len(rank_B)), torch.tensor(self._sizes(ctx.space))[rank_B - 1] - 1] = rank_B.byte()
        has_progress_B1 = _column(_has_progress(st), st)
        return sent | {"progress": sent["progress"].where(has_progress_B1, empty_BN.to(st["x"].device))}

    def finish(self, st: Store, ctx: Ctx) -> None:
        super().finish(st, ctx)
        if not self.adapts:
            return
        config, ranks_B2 = self.config, st[RANKS]
        seen_BC = st.state(SEEN, torch.empty(st.num_nodes, config.window, dtype=torch.float64))
        for row in _flag(st, HAS_MEAN).nonzero()[:, 0].tolist():
            if found := mean_rank(st[MEAN][row], ctx.space, config.rank, config.energy):
                seen_BC[row] = seen_BC[row].roll(1)
                seen_BC[row, 0] = found
        rank_B = (seen_BC.mean(dim=1) - 1e-9).ceil().long() * seen_BC.all(dim=1)
        ranks_B2.scatter_(1, (ctx.t % 2)[:, None].to(ranks_B2), rank_B[:, None].to(ranks_B2))

    def _ranks(self, st: Store, t_B: Tensor) -> Tensor:
        """Return the ranks of the rounds `t_B`, int64 [B]."""
        rank_B = st[RANKS].cpu().gather(1, (t_B % 2)[:, None])[:, 0]
        return rank_B.masked_fill(rank_B == 0, self.config.rank)

    def _codec(self, space: ParamSpace, rank: int) -> Codec:
        return with_exact_buffers(RoundedFactors(rank, self.config.bits), space)

    def _sizes(self, space: ParamSpace) -> list[int]:
        """Return the bytes of a packet for the ranks 1 to r₁. Its last byte is its rank, and zeros fill the channel."""
        if space.space_hash not in self._known:
            sizes = (self._codec(space, rank).num_bytes(space.width) + 1 for rank in range(1, self.config.rank + 1))
            self._known[space.space_hash] = list(accumulate(sizes, max))
        return self._known[space.space_hash]

    def _progress_channel(self) -> Channel:
        sizes = self._sizes
        return Channel("progress", Delivery.LATEST, lambda space: sizes(space)[-1], "u8", codec=False, lengths=sizes)

    def _sent(self, st: Store, ctx: Ctx) -> Tensor:
        return st.state(SENT, st["x"].new_empty(st.num_nodes, self._sizes(ctx.space)[-1], dtype=torch.uint8))

    def _encoded(self, st: Store, progress_BD: Tensor, is_made_B1: Tensor, ctx: Ctx) -> Tensor:
        error_BD, rank_B, sizes = st.state(ERROR, st["x"]), self._ranks(st, ctx.t), self._sizes(ctx.space)
        progress_BD += error_BD
        packets_BN = torch.zeros(st.num_nodes, sizes[-1], dtype=torch.uint8)
        for rank in sorted(set(rank_B.tolist())):
            rows, codec = (rank_B == rank).nonzero()[:, 0], self._codec(ctx.space, rank)
            packet = codec.encode(progress_BD[rows], ctx.rows(rows))
            progress_BD[rows] -= codec.decode(packet)[0]
            packets_BN[rows, : packet.num_bytes] = as_bytes(packet).cpu()
            packets_BN[rows, sizes[rank - 1] - 1] = rank
        st[ERROR] = progress_BD.where(is_made_B1, error_BD)
        return packets_BN.to(error_BD.device)

    def _decoded(self, st: Store, inbox: Inbox, is_sent_BK: Tensor, ctx: Ctx) -> tuple[Tensor, Values, Tensor]:
        x_BD, cpu = st["x"], torch.device("cpu")
        cap_B = NORM_CAP * row_norms(x_BD, ctx.space).clamp_min(1.0)
        values_BKD, is_usable_BK = x_BD.new_zeros(*is_sent_BK.shape, x_BD.shape[1]), is_sent_BK.clone()
        for slot in range(is_sent_BK.shape[1]):
            packets_BN = inbox.channels["progress"].slot(slot, slice(None), cpu)
            v_BD = self._unpacked(packets_BN, is_sent_BK[:, slot], ctx.space).to(x_BD)
            is_fine_B = v_BD.isfinite().all(dim=1) & (row_norms(v_BD, ctx.space) <= cap_B)
            values_BKD[is_fine_B, slot] = v_BD[is_fine_B]
            is_usable_BK[:, slot] &= is_fine_B.cpu()
        own_BD = self._unpacked(self._sent(st, ctx).cpu(), _has_progress(st), ctx.space)
        return own_BD.to(x_BD).nan_to_num_(0.0), Dense(values_BKD), is_usable_BK

    def _unpacked(self, packets_BN: Tensor, is_sent_B: Tensor, space: ParamSpace) -> Tensor:
        """Return the decoded packets [B, D], with NaN for those that were not sent or are malformed."""
        v_BD = torch.full((len(packets_BN), space.width), torch.nan)

        def decode(codec: Codec, rows: Tensor) -> None:
            data = packets_BN[rows, : codec.num_bytes(space.width)].to(torch.uint8).numpy().tobytes()
            try:
                v_BD[rows] = codec.decode(codec.packet_from(data, space.width, len(rows)))[0]
            except PacketError:
                for half in rows.chunk(2) if len(rows) > 1 else ():
                    decode(codec, half)

        last_B1 = packets_BN.shape[1] - 1 - (packets_BN != 0).flip(1).byte().argmax(dim=1, keepdim=True)
        rank_B = packets_BN.gather(1, last_B1)[:, 0]
        for rank in set(rank_B[is_sent_B].tolist()) & set(range(1, self.config.rank + 1)):
            decode(self._codec(space, int(rank)), (is_sent_B & (rank_B == rank)).nonzero()[:, 0])
        return v_BD


def mean_rank(v_D: Tensor, space: ParamSpace, most: int, energy: float) -> float:
    """Return the mean rank of the matrices in `v_D`, weighted by their sizes, or 0 if all are zero.

    A rank counts the singular values that have the share `energy` of the squared norm, up to `most`. They come from a
    power iteration with the same start on all devices, because an SVD of a large matrix takes longer than a round.
    """
    total = size = 0
    for segment in space.segments:
        if segment.kind == "buffer" or len(segment.shape) < 2 or not segment.size:
            continue
        a_mn = v_D[segment.span].reshape(segment.shape[0], -1).cpu().double()
        if min(a_mn.shape) > 1 and (squares := float(a_mn.square().sum())) > 0:
            q_nr = torch.randn(a_mn.shape[1], most, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
            for _ in range(3):
                q_nr = a_mn.T @ torch.linalg.qr(a_mn @ q_nr).Q
            covered_r = torch.linalg.svdvals(q_nr).square().cumsum(0)
            total += segment.size * min(len(covered_r), 1 + int((covered_r < energy * squares).sum()))
            size += segment.size
    return total / max(size, 1)


class RoundedFactors(PowerSGD):
    """`powersgd` whose fields are rounded by `block-quant`. The entries of a factor are sent column by column."""

    projection = False

    def __init__(self, rank: int, bits: Literal[4, 8]) -> None:
        self.config = PowerSGD.Config(rank=rank)
        self._rounding = BlockQuant(BlockQuant.Config(bits=bits, block=64))

    def _factors(self, width: int) -> list[Field]:
        return [field for field in super().layout(width) if field.num_bytes]

    def layout(self, width: int) -> tuple[Field, ...]:
        return tuple(
            replace(part, name=f"{field.name}.{part.name}")
            for field in self._factors(width)
            for part in self._rounding.layout(math.prod(field.shape))
        )

    def delta(self, width: int) -> float | None:
        return None

    def _encode(self, v: Tensor, ctx: Ctx) -> dict[str, Tensor]:
        exact = super()._encode(v, ctx)
        fields: dict[str, Tensor] = {}
        for field in self._factors(v.shape[1]):
            rounded = self._rounding.encode(exact[field.name].transpose(1, -1).flatten(1), ctx)
            fields |= {f"{field.name}.{name}": tensor for name, tensor in rounded.fields.items()}
        return fields

    def _decode(self, packet: Packet) -> tuple[Tensor, Tensor | None]:
        factors = {}
        for field in self._factors(packet.width):
            size = math.prod(field.shape)
            parts = {part.name: packet.fields[f"{field.name}.{part.name}"] for part in self._rounding.layout(size)}
            factors[field.name] = self._rounding.decode(Packet(size, parts))[0].reshape(-1, *field.shape[::-1])
        first = next(iter(factors.values()))
        v_BW, start = first.new_empty(len(first), packet.width), 0
        for number, (span, m, n) in enumerate(self._matrices(packet.width)):
            if f"{number}.p" in factors:
                v_BW[:, span] = (factors[f"{number}.p"].double().mT @ factors[f"{number}.q"].double()).flatten(1)
            else:
                v_BW[:, span] = factors["dense"][:, start : start + m * n]
                start += m * n
        return v_BW, None
