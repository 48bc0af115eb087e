"""Algorithms that send a compact update instead of the model: DeMo, Distributed Lion and federated rank learning."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm
from aggregation.codecs import registry
from aggregation.codecs.base import Codec, Packet
from aggregation.errors import PacketError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Neighbourhood, block
from aggregation.param_space import ParamSpace
from aggregation.steps.optimizers import vote
from aggregation.store import Channel, Delivery, Store
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, M = K + 1 models, D entries of the model, C columns of a piece, N bytes of a packet, E entries of
# one tensor

PIECE = 1 << 16


def take_median(x_BD: Tensor, inbox: Inbox, ctx: Ctx) -> None:
    """Replace x by the coordinate-wise median of the local model and the received ones, if any were received.

    For an even count it takes the middle value nearer to 0, not the mean of two. So the result is always one of the
    inputs, and has the same bits for any order of the models.
    """

    is_there_BK = inbox.meta.ok & inbox.first("x").isfinite()
    if not bool(is_there_BK.any()):
        return
    missing_KB1 = ~is_there_BK.T[:, :, None].to(x_BD.device)
    others_B1 = is_there_BK.sum(dim=1).to(x_BD.device)[:, None]
    for span in ctx.space.trained:
        for start in range(span.start, span.stop, PIECE):
            piece = slice(start, min(start + PIECE, span.stop))
            theirs_BKC = block(inbox.channels["x"], piece, x_BD.device).to(x_BD)
            theirs_KBC = theirs_BKC.transpose(0, 1).masked_fill(missing_KB1, torch.inf)
            z_MBC = torch.cat([x_BD[None, :, piece], theirs_KBC]).sort(dim=0).values
            middle = [(others_B1 + i).div(2, rounding_mode="floor").expand_as(z_MBC[0])[None] for i in (0, 1)]
            low_BC, high_BC = (z_MBC.gather(0, place)[0] for place in middle)
            x_BD[:, piece] = low_BC.where(low_BC.abs() <= high_BC.abs(), high_BC)


DEMO_MOMENTUM, SENT, IS_SENT = "decoupled-momentum.m", "decoupled-momentum.sent", "decoupled-momentum.is_sent"


class DecoupledMomentum(Algorithm, Component):
    """Send the largest cosine coefficients of a local momentum, and step along the sign of their sum over all peers.

        m_i ← β·m_i + g_i                               for each local step
        q_i = C(m_i),   m_i ← m_i − q_i
        x_i ← median({x_i, x_j : j received}),          in one of `model_every` exchanges
        x_i ← x_i − η·(sign(q_i + Σ_j q_j) + wd·x_i),   j received

    C is the codec `dct-top-k`, which cuts each matrix into patches and keeps `ratio` of each patch's coefficients. The
    unsent rest stays in the local m. g is the gradient at x. The local step must be plain `sgd`. It only provides
    gradients and the learning rate η, and x changes only during mixing. Weights and mixer are not used, and running
    statistics stay local.

    Peers move identically only if they receive the same messages, so use a complete graph and a quorum of 1. A lost
    message moves models apart by steps of size η. The periodic median, an addition to the paper, reunites them. There
    is no defence against attackers: one peer that sends large values decides all signs.
    Channels: update (about 0.05·D bytes by default), is_sent [B, 1], and x (4·D bytes) in one of `model_every`
    exchanges, all LATEST. Cost: that of the codec for each message, memory 3 D.
    Source: [Peng, Quesnelle & Kingma 2024, DeMo: Decoupled Momentum Optimization].
    """

    traits = frozenset({Trait.COMMON_START})

    class Config(Parameters, frozen=True):
        decay: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.999
        """β, share of the momentum that is kept per step. 1: nothing is lost."""
        ratio: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.0078125
        """Share of coefficients that is sent. Larger: more bytes, less noise."""
        chunk: Annotated[int, msgspec.Meta(ge=1, le=256)] = 64
        """Largest side of a patch. Larger: longer patterns, more work."""
        weight_decay: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0
        """wd, pull towards zero per round and unit of learning rate."""
        model_every: Annotated[int, msgspec.Meta(ge=2, le=1_000_000)] = 1000
        """Period, in exchanges, of messages that include the model. Larger: less traffic, but a peer that missed a
        message differs for longer."""

    config: Config

    def _codec(self, space: ParamSpace) -> Codec:

        return registry.build("dct-top-k", {"ratio": self.config.ratio, "chunk": self.config.chunk}).for_space(space)

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (
            Channel("x", Delivery.LATEST, lambda space: space.width, every=self.config.model_every),
            Channel(
                "update",
                Delivery.LATEST,
                lambda space: self._codec(space).num_bytes(space.width),
                dtype="u8",
                codec=False,
            ),
            Channel("is_sent", Delivery.LATEST, lambda _: 1, codec=False),
        )

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Add the gradient to the momentum, and leave x unchanged."""
        st.state(DEMO_MOMENTUM, st["x"]).mul_(self.config.decay).add_(g)
        return g.new_zeros(g.shape)

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Move the next message out of the momentum, for the nodes that did a step."""
        codec, m_BD = self._codec(ctx.space), st.state(DEMO_MOMENTUM, st["x"])
        packet = codec.encode(m_BD, ctx)
        is_sent_B1 = (H > 0)[:, None]
        m_BD -= codec.decode(packet)[0].to(m_BD).masked_fill(~is_sent_B1.to(m_BD.device), 0.0)
        st[SENT], st[IS_SENT] = as_bytes(packet), is_sent_B1.float()

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        sent_BN, is_sent_B1 = self._own(st, ctx)
        return {"x": st["x"], "update": sent_BN.to(st["x"].device), "is_sent": is_sent_B1.to(st["x"])}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        x_BD, codec, cpu = st["x"], self._codec(ctx.space), torch.device("cpu")
        take_median(x_BD, inbox, ctx)
        sent_BN, is_sent_B1 = self._own(st, ctx)
        total_BD = decoded(codec, sent_BN.cpu(), is_sent_B1[:, 0].cpu() > 0, ctx)[0]
        is_sent_BK = inbox.meta.ok.cpu() & (inbox.first("is_sent").cpu() > 0)
        for slot in range(is_sent_BK.shape[1]):
            packets_BN = inbox.channels["update"].slot(slot, slice(None), cpu)
            total_BD += decoded(codec, packets_BN, is_sent_BK[:, slot], ctx)[0]
        rate_B1 = ctx.lr.to(x_BD)[:, None]
        for span in ctx.space.trained:
            step_BC = total_BD[:, span].sign().to(x_BD)
            x_BD[:, span] -= rate_B1 * (step_BC + self.config.weight_decay * x_BD[:, span])
        st[IS_SENT] = torch.zeros_like(is_sent_B1)

    def _own(self, st: Store, ctx: Ctx) -> tuple[Tensor, Tensor]:
        """Return the packets [B, N] of the last local steps, and which nodes have one, [B, 1]."""
        if SENT not in st:
            size = self._codec(ctx.space).num_bytes(ctx.space.width)
            st[SENT] = torch.zeros(len(st["x"]), size, dtype=torch.uint8)
            st[IS_SENT] = torch.zeros(len(st["x"]), 1)
        return st[SENT], st[IS_SENT]


def as_bytes(packet: Packet) -> Tensor:
    """Return the rows of `packet` for a channel of bytes, uint8 [B, N] on the CPU."""
    return torch.frombuffer(bytearray(packet.to_bytes()), dtype=torch.uint8).view(-1, packet.num_bytes)


def decoded(codec: Codec, packets_BN: Tensor, is_there_B: Tensor, ctx: Ctx) -> tuple[Tensor, Tensor]:
    """Return the decoded packets, float64 [B, D], and which are valid, [B]. Missing or malformed ones give zeros."""
    width = ctx.space.width
    values_BD = torch.zeros(len(packets_BN), width, dtype=torch.float64)
    rows, is_valid_B = is_there_B.nonzero()[:, 0], torch.zeros_like(is_there_B)
    for some in (rows, *torch.split(rows, 1)):  # all at once, then one by one if any is malformed
        data = packets_BN[some].to(torch.uint8).numpy().tobytes()
        try:
            values_BD[some] = codec.decode(codec.packet_from(data, width, len(some)))[0].double()
        except PacketError:
            continue
        is_valid_B[some] = True
        if some is rows:
            break
    return values_BD, is_valid_B


LION_MOMENTUM, VOTE = "distributed-lion.m", "distributed-lion.c"


class DistributedLion(Algorithm, Component):
    """Send the sign of a momentum instead of the model, and move in the direction of the majority.

        c_i = sign(β₁·m_i + (1 − β₁)·g_i),   m_i ← β₂·m_i + (1 − β₂)·g_i
        x_i ← median({x_i, x_j : j received}),   in one of `model_every` exchanges
        x_i ← x_i − η·(mix({c_i, c_j : j received}) + wd·x_i)

    g is the gradient at x. The local step must be plain `sgd`. It only provides gradients and the learning rate η, and
    x changes only during mixing. The rule of channel sign is `sign-vote` (the paper's majority vote) or `linear` (its
    average). m and running statistics stay local. With several local steps per round, each gradient enters m, and the
    last one votes. A vote of exactly 0 is replaced by a random sign. A peer without a step abstains, and a peer that
    receives nothing follows its own sign (`lion`).

    Peers stay equal to the bit only if they receive the same votes, so use a complete graph and a quorum of 1. A late
    or lost vote moves models apart by steps of size η. The paper assumes no losses, so the periodic median is an
    addition. It brings any minority back, including new peers, and is exact to the bit if all models arrive. For an
    even count it takes the middle value nearer to 0. The breakdown point is that of the rule and the median, 1/2 if the
    honest peers agree.
    Channels: sign (one bit per entry, 1/32 of a model), is_cast [B, 1], and x in one of `model_every` exchanges, all
    LATEST. Cost: that of the rule and O(B·D), memory 2 D.
    Source: [Liu et al. 2024, Communication Efficient Distributed Training with Distributed Lion].
    """

    traits = frozenset({Trait.COMMON_START})

    class Config(Parameters, frozen=True):
        beta1: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """Share of the momentum in the vote. Larger: less noise, later to turn."""
        beta2: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.99
        """Memory of the momentum. Larger: less noise, slower to forget."""
        weight_decay: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0
        """wd, pull towards zero per round and unit of learning rate."""
        model_every: Annotated[int, msgspec.Meta(ge=2, le=1_000_000)] = 100
        """Period, in exchanges, of messages that include the model, which is 32 times as large as the votes. Larger:
        less traffic, but a peer that missed votes differs for longer."""

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (
            Channel("x", Delivery.LATEST, lambda space: space.width, every=self.config.model_every),
            Channel("sign", Delivery.LATEST, lambda space: space.width, dtype="sign", codec=False),
            Channel("is_cast", Delivery.LATEST, lambda _: 1, codec=False),
        )

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Update the momentum and the vote, and leave x unchanged."""
        st[VOTE] = vote(st.state(LION_MOMENTUM, st["x"]), g, self.config.beta1, self.config.beta2)
        return g.new_zeros(g.shape)

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Replace votes of 0 by random signs, because a bit has only two values."""
        c_BD = st.state(VOTE, st["x"])
        for row in H.nonzero()[:, 0].tolist():
            if len(open_D := c_BD[row].eq(0).nonzero()[:, 0]):
                tossed = torch.randint(0, 2, (len(open_D),), generator=ctx.rng(row, "open votes")) * 2 - 1
                c_BD[row, open_D] = tossed.to(c_BD)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        c_BD = st.state(VOTE, st["x"])
        return {"x": st["x"], "sign": c_BD, "is_cast": c_BD.any(dim=1, keepdim=True).to(c_BD)}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        x_BD, c_BD = st["x"], st.state(VOTE, st["x"])
        take_median(x_BD, inbox, ctx)
        votes = inbox.neighbourhood("sign", c_BD)
        is_cast_BK = inbox.first("is_cast") > 0
        decided_BD = mixers["sign"](replace(votes, meta=inbox.meta.only(is_cast_BK)), ctx, st)
        rate_B1 = ctx.lr.to(x_BD)[:, None]
        for span in ctx.space.trained:
            x_BD[:, span] -= rate_B1 * (decided_BD[:, span] + self.config.weight_decay * x_BD[:, span])
        c_BD.zero_()


SCORES, WEIGHTS, INITIAL = "frl.scores", "frl.theta", "frl.initial"


class FRL(Algorithm, Component):
    """Federated rank learning: peers vote on which weights of a fixed random network to keep.

        x = θ ⊙ 1[s among the ⌈k n⌉ largest of its tensor],   s ← s − η ∇F(x) ⊙ θ     (local steps)
        r_i = position of each score in its tensor, smallest first
        R_i = mix(r_i, {rank(r_j) : j received}),   s_i ← the initial scores of the tensor, sorted, in the order of R_i

    θ has the signs of the common initial model, and one magnitude per tensor, √(2 / (k · fan-in)). The scores s start
    as the magnitudes of that model. The gradient passes straight through the selection. Received values are ranked
    again, so any message counts as exactly one ranking. With uniform weights a Byzantine minority then has only its
    share of the votes, and a majority needs n ≥ 2f + 1. The rule of channel "rank" counts the votes, and `linear` sums
    the positions as in the paper. A node that receives nothing keeps its ranking.

    Biases and running statistics keep their initial values and are not sent, so use layers without them. The local step
    must be plain SGD without momentum or weight decay, and all peers must start from the same model.
    Channel: rank, LATEST, log₂ n bits per entry on the wire. Cost: K sorts of D entries, memory for K rankings.
    Source: [Mozaffari, Shejwalkar & Houmansadr 2023, Every Vote Counts: Ranking-Based Training of Federated Learning
    to Resist Poisoning Attacks]; edge-popup: [Ramanujan et al. 2020, What's Hidden in a Randomly Weighted
    Neural Network?].
    """

    traits = frozenset({Trait.COMMON_START, Trait.NO_MEAN})

    class Config(Parameters, frozen=True):
        keep: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.5
        """k, share of weights kept of each tensor. 0.5 has most choices."""

    config: Config
    values_move = False

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (Channel("rank", Delivery.LATEST, lambda space: space.width, dtype="perm", codec=False),)

    def init(self, st: Store, ctx: Ctx) -> None:
        """Derive θ and the scores from the initial model, and set x to the weights that they select."""
        x_BD = st["x"]
        theta_BD = torch.zeros_like(x_BD)
        for segment in ctx.space.kernels:
            fan_in = segment.size // segment.shape[0]
            magnitude = (2.0 / (self.config.keep * fan_in)) ** 0.5
            theta_BD[:, segment.span] = torch.where(x_BD[:, segment.span] < 0, -magnitude, magnitude)
        st[WEIGHTS], st[SCORES], st[INITIAL] = theta_BD, x_BD.abs(), x_BD.abs()
        st["x"] = self._chosen(st, ctx.space)

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Move the scores along the gradient, and return the direction that takes x to the new selection."""
        rate_B1 = ctx.lr.to(g)[:, None]
        st[SCORES] -= rate_B1 * g * st[WEIGHTS]
        return (st["x"] - self._chosen(st, ctx.space)) / rate_B1

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Remove the rounding errors of the steps."""
        st["x"] = self._chosen(st, ctx.space)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"rank": _ranked(st[SCORES], ctx.space)}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Count the votes, and reassign the initial scores in the order of the result."""

        own_BD = _ranked(st[SCORES], ctx.space)
        v_BKD = block(inbox.channels["rank"], slice(None), own_BD.device).to(own_BD)
        v_BKD = v_BKD.masked_fill(~inbox.meta.ok.to(own_BD.device)[:, :, None], 0.0)
        votes_BKD = _ranked(v_BKD.flatten(0, 1), ctx.space).view_as(v_BKD)
        result_BD = mixers["rank"](Neighbourhood.dense(own_BD, votes_BKD, inbox.meta), ctx, st)
        for segment in ctx.space.kernels:
            order_BE = result_BD[:, segment.span].argsort(dim=1, stable=True)
            sorted_BE = st[INITIAL][:, segment.span].sort(dim=1).values
            st[SCORES][:, segment.span] = sorted_BE.scatter(1, order_BE, sorted_BE)
        st["x"] = self._chosen(st, ctx.space)

    def _chosen(self, st: Store, space: ParamSpace) -> Tensor:
        """Return x: the kept weights of each kernel, and everything else as it is."""
        x_BD = st["x"].clone()
        for segment in space.kernels:
            count = max(1, math.ceil(self.config.keep * segment.size - 1e-9))  # the epsilon makes 0.3 · 10 give 3
            best_BE = st[SCORES][:, segment.span].topk(count, dim=1, sorted=False).indices
            kept_BE = torch.zeros_like(x_BD[:, segment.span]).scatter_(1, best_BE, 1.0)
            x_BD[:, segment.span] = kept_BE * st[WEIGHTS][:, segment.span]
        return x_BD


def _ranked(values_BD: Tensor, space: ParamSpace) -> Tensor:
    """Return the position of each entry among those of its kernel, smallest first, ties in place; 0 elsewhere."""
    rank_BD = torch.zeros_like(values_BD)
    for segment in space.kernels:
        order_BE = values_BD[:, segment.span].argsort(dim=1, stable=True)
        places_E = torch.arange(segment.size, device=values_BD.device).to(values_BD)
        rank_BD[:, segment.span] = torch.empty_like(values_BD[:, segment.span]).scatter_(
            1, order_BE, places_E.expand_as(order_BE)
        )
    return rank_BD
