"""Algorithms in which all peers apply the mean of their compressed updates: Deep Gradient Compression and 1-bit Adam.

Both start with a warm-up of larger messages. Each stage of the warm-up has its own channel (`Channel.begin`).
"""

from abc import abstractmethod
from collections.abc import Mapping
from typing import Annotated, ClassVar, NamedTuple

import msgspec

from aggregation import Component, wrappers
from aggregation.algorithms.base import Algorithm
from aggregation.algorithms.shared_updates import as_bytes, decoded, take_median
from aggregation.codecs import registry as codecs
from aggregation.codecs.base import Codec
from aggregation.errors import ConditionError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.outer.base import row_norms
from aggregation.steps import step_traits
from aggregation.store import Channel, Delivery, Store
from topology.parameters import Parameters
from topology.registry import ComponentSpec
from topology.traits import Trait, Traits

# B nodes, K slots, D entries of the model, N entries of a stage's channel

ModelEvery = Annotated[
    int,
    msgspec.Meta(
        ge=2,
        le=1_000_000,
        description="Period, in exchanges, of messages that include the model. Larger: less traffic, but a peer that"
        " missed a message differs for longer.",
    ),
]


class CompressionStage(NamedTuple):
    """The rounds `begin` to `end` − 1, which send the channel `name`. The last stage has `end` = 0."""

    name: str
    codec: Codec | None
    """None: the update is sent as float32."""
    begin: int
    end: int

    @property
    def channel(self) -> Channel:
        codec = self.codec
        return Channel(
            self.name,
            Delivery.LATEST,
            lambda space: space.width if codec is None else codec.num_bytes(space.width),
            dtype="f32" if codec is None else "u8",
            codec=False,
            begin=self.begin,
            end=self.end,
        )

    def covers(self, t_B: Tensor) -> Tensor:
        """Return which of the rounds `t_B` belong to this stage, bool [B]."""
        return (t_B >= self.begin) & ((t_B < self.end) | (self.end == 0))

    def values(self, sent_BN: Tensor, is_there_B: Tensor, ctx: Ctx) -> tuple[Tensor, Tensor]:
        """Return the updates in the messages `sent_BN`, float64 [B, D], and which are valid. Others are zero."""
        is_there_B = is_there_B & sent_BN[:, 0].isfinite()
        if self.codec is None:
            return sent_BN.double().masked_fill(~is_there_B[:, None], 0.0), is_there_B
        return decoded(self.codec, sent_BN, is_there_B, ctx)


class CompressedUpdates(Algorithm):
    """Sends one update in each round, and averages the updates of a node and its neighbours with equal weights.

    The channel "stage" has the number of the stage that contains the update, from 1, or 0 if there is no update.
    """

    in_step: ClassVar[bool] = True
    entry: ClassVar[str]
    """The prefix of its keys in the Store."""

    @property
    @abstractmethod
    def stages(self) -> tuple[CompressionStage, ...]:
        """The stages, in the order of their rounds."""

    @abstractmethod
    def _compress(self, st: Store, v_BD: Tensor, stage: CompressionStage, ctx: Ctx) -> Tensor:
        """Return the message [B, N] for `v_BD`, and update the memory of its error."""

    def _channels(self, every: int, *rare: str) -> tuple[Channel, ...]:
        whole = [
            Channel(name, Delivery.LATEST, lambda space: space.width, codec=name == "x", every=every) for name in rare
        ]
        number = Channel("stage", Delivery.LATEST, lambda _: 1, codec=False)
        return *whole, *(stage.channel for stage in self.stages), number

    def _sent(self, st: Store, stage: CompressionStage, ctx: Ctx) -> Tensor:
        """Return the live message [B, N] of a stage, on the CPU."""
        dtype = torch.float32 if stage.codec is None else torch.uint8
        like_BN = torch.empty(st.num_nodes, stage.channel.width(ctx.space), dtype=dtype)
        return st.state(f"{self.entry}.sent.{stage.name}", like_BN)

    def _number(self, st: Store) -> Tensor:
        """Return the live number of the stage with the local update, int64 [B]."""
        return st.state(f"{self.entry}.stage", torch.empty(st.num_nodes, dtype=torch.int64))

    def _prepare(self, st: Store, v_BD: Tensor, sends_B: Tensor, ctx: Ctx) -> None:
        """Make the next message of the nodes `sends_B` from `v_BD`."""
        for number, stage in enumerate(self.stages, 1):
            rows = (sends_B.cpu() & stage.covers(ctx.t)).nonzero()[:, 0]
            if len(rows) == st.num_nodes:
                sent_BN = self._compress(st, v_BD, stage, ctx)
            elif len(rows):
                part = st.take(rows)
                sent_BN = self._compress(part, v_BD[rows], stage, ctx.rows(rows))
                st.put(rows, part)
            else:
                continue
            self._sent(st, stage, ctx)[rows] = sent_BN.cpu()
            self._number(st)[rows] = number

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        x_BD = st["x"]
        sent = {stage.name: self._sent(st, stage, ctx).to(x_BD.device) for stage in self.stages}
        return {"x": x_BD, **sent, "stage": self._number(st)[:, None].to(x_BD)}

    def _mean(self, st: Store, inbox: Inbox, ctx: Ctx) -> tuple[Tensor, Tensor]:
        """Return the mean [B, D] of the local and received updates, and which nodes have any, [B, 1].

        Only updates of the local stage count, because stages may send different quantities. The local one is used up.
        """
        x_BD, cpu = st["x"], torch.device("cpu")
        total_BD, count_B = torch.zeros(x_BD.shape, dtype=torch.float64), torch.zeros(len(x_BD), dtype=torch.int64)
        number_BK = inbox.first("stage").cpu().masked_fill(~inbox.meta.ok.cpu(), 0)
        for number, stage in enumerate(self.stages, 1):
            is_now_B, own_BN = stage.covers(ctx.t), self._sent(st, stage, ctx)
            for slot, number_B in enumerate([self._number(st), *number_BK.T], -1):
                if bool((is_there_B := is_now_B & (number_B == number)).any()):
                    sent_BN = own_BN if slot < 0 else inbox.channels[stage.name].slot(slot, slice(None), cpu)
                    values_BD, is_valid_B = stage.values(sent_BN, is_there_B, ctx)
                    total_BD += values_BD
                    count_B += is_valid_B
        self._number(st).zero_()
        return (total_BD / count_B.clamp_min(1)[:, None]).to(x_BD), (count_B > 0).to(x_BD.device)[:, None]


FIRST_RATIO = 0.25


class DeepGradientCompression(CompressedUpdates, Component):
    """Send the largest entries of the local progress, with momentum applied first, and keep the rest for later.

        p_i = x − (x after H local steps),   u_i ← m·u_i + p_i,   a_i ← a_i + u_i
        d_i = top-k(a_i);   a_i ← 0,  u_i ← 0  at the entries that were sent
        x_i ← median({x_i, x_j : j received}),   in one of `model_every` exchanges
        x_i ← x_i − mean({d_i, d_j : j received})

    This is the wrapper `dgc` with the codec `top-k`. With one step of plain `sgd`, p = η·g as in the paper. Any other
    local step works too, but its momentum adds to m. The warm-up sends 25 %, 6.25 %, 1.56 % and so on, each for
    `warmup` rounds, until it reaches `ratio`. Weights and mixer are not used, and running statistics stay local.

    Differences from the paper: k is chosen exactly and over the whole model, not per layer by a sampled threshold.
    `clip` limits p, not g. The warm-up counts rounds, not epochs. The periodic median is an addition, which reunites
    models after lost messages. Peers move identically only if they receive the same messages, so use a complete graph
    and a quorum of 1. There is no defence against attackers.
    Channels: update (0.05·D bytes at 1 %), a channel for each stage of the warm-up, stage [B, 1], and x (4·D bytes) in
    one of `model_every` exchanges, all LATEST. Cost: that of the codec for each message, memory 3 D.
    Source: [Lin, Han, Mao, Wang & Dally 2018, Deep Gradient Compression].
    """

    traits = frozenset({Trait.COMMON_START, Trait.ONE_MESSAGE})

    entry: ClassVar[str] = "dgc"

    class Config(wrappers.DGCWrapper.Config, frozen=True):
        ratio: Annotated[float, msgspec.Meta(ge=1e-6, le=1)] = 0.001
        """Share of entries that is sent after the warm-up. Larger: more bytes, and entries wait less."""
        warmup: Annotated[int, msgspec.Meta(ge=0, le=1_000_000)] = 25
        """Rounds of each stage of the warm-up, about an epoch. 0: no warm-up."""
        clip: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 0.0
        """Largest norm of a round's progress, before momentum, as for recurrent models. 0: none."""
        model_every: ModelEvery = 1000

    config: Config

    @property
    def stages(self) -> tuple[CompressionStage, ...]:
        found: list[CompressionStage] = []
        ratio, begin = FIRST_RATIO, 0
        while self.config.warmup and ratio > self.config.ratio:
            end = begin + self.config.warmup
            found.append(
                CompressionStage(f"warmup{len(found) + 1}", codecs.build("top-k", {"ratio": ratio}), begin, end)
            )
            ratio, begin = ratio * FIRST_RATIO, end
        return *found, CompressionStage("update", codecs.build("top-k", {"ratio": self.config.ratio}), begin, 0)

    @property
    def channels(self) -> tuple[Channel, ...]:
        return self._channels(self.config.model_every, "x")

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Move the progress from x into the next message. A diverged model stays, so that the runtime notices it."""
        x_BD, progress_BD = st["x"], torch.zeros_like(x0)
        is_finite_B1 = x_BD.isfinite().all(dim=1, keepdim=True)
        for span in ctx.space.trained:
            progress_BD[:, span] = x0[:, span] - x_BD[:, span]
            x_BD[:, span] = x0[:, span].where(is_finite_B1, x_BD[:, span])
        if clip := self.config.clip:
            progress_BD *= (clip / row_norms(progress_BD, ctx.space).clamp_min(clip)).to(progress_BD)[:, None]
        self._prepare(st, progress_BD, (H > 0) & is_finite_B1[:, 0].cpu(), ctx)

    def _compress(self, st: Store, v_BD: Tensor, stage: CompressionStage, ctx: Ctx) -> Tensor:
        assert stage.codec is not None
        return as_bytes(wrappers.DGCWrapper(self.config).send(st, v_BD, stage.codec, ctx).packet)

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        take_median(st["x"], inbox, ctx)
        mean_BD, _ = self._mean(st, inbox, ctx)
        for span in ctx.space.trained:
            st["x"][:, span] -= mean_BD[:, span]


GRADIENTS, MOMENTUM, SQUARES, COUNT = "one-bit-adam.g", "one-bit-adam.m", "one-bit-adam.v", "one-bit-adam.n"
MAX_STEP = 3.0  # in units of the learning rate; Adam's own steps are rarely longer


class OneBitAdam(CompressedUpdates, Component):
    """Run Adam on exact gradients first. Then freeze its variance, and send one bit for each entry of the momentum.

        warm-up:  g = mean({g_i, g_j}),   m ← β₁·m + (1 − β₁)·g,   v ← β₂·v + (1 − β₂)·g²,   u = m / (√v + ε)
        later:    p_i = clip(β₁·u + (1 − β₁)·g_i / (√v + ε), ±3) + e_i
                  c_i = C(p_i),   e_i ← p_i − c_i,   u = mean({c_i, c_j})
        x_i ← median({x_i, x_j}),   v_i ← max({v_i, v_j}),   in one of `model_every` exchanges
        x_i ← x_i − η·(u + wd·x_i),   j received

    C is the codec `sign`, and e the memory of the wrapper `ef`. Adam is not linear in the gradient, so error feedback
    fails for it. With a frozen v it is linear. g_i is the mean gradient of the round's local steps, all at x. The local
    step must be plain `sgd`, which only provides gradients and η. Weights and mixer are not used, and running
    statistics stay local. Entries with v = 0 had no gradient in the warm-up, and stay frozen.

    Differences from the paper: it compresses m, but here m is first divided by √v and clipped. Otherwise entries with a
    tiny v take huge steps. Each peer averages the packets itself, so there is no second compression at a server. m and
    v have Adam's bias correction, so a short warm-up works. The periodic median and maximum are additions, which
    reunite peers after lost messages. A peer that missed the warm-up waits for them. Peers move identically only if
    they receive the same messages, so use a complete graph and a quorum of 1. There is no defence against attackers.
    Channels: gradient (4·D bytes) in the warm-up, then signs (0.13·D bytes), stage [B, 1], and x and v (8·D bytes) in
    one of `model_every` exchanges, all LATEST. Cost: O(B·K·D), memory 5 D.
    Source: [Tang et al. 2021, 1-bit Adam: Communication Efficient Large-Scale Training with Adam's Convergence Speed].
    """

    traits = frozenset({Trait.COMMON_START, Trait.ONE_MESSAGE})

    entry: ClassVar[str] = "one-bit-adam"

    class Config(Parameters, frozen=True):
        warmup: Annotated[int, msgspec.Meta(ge=1, le=1_000_000_000)] = 100
        """Rounds of exact Adam before v is frozen, such as 15 % of the run. Larger: a better v, more traffic."""
        beta1: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """Memory of the momentum. Larger: less noise, later to turn."""
        beta2: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.999
        """Memory of the variance in the warm-up. Larger: steadier."""
        eps: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1e-8
        """ε. Larger: shorter steps for entries with a small variance."""
        weight_decay: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0
        """wd, pull towards zero per round and unit of learning rate."""
        model_every: ModelEvery = 1000

    config: Config

    @property
    def stages(self) -> tuple[CompressionStage, ...]:
        warmup = self.config.warmup
        return CompressionStage("gradient", None, 0, warmup), CompressionStage("signs", codecs.build("sign"), warmup, 0)

    @property
    def channels(self) -> tuple[Channel, ...]:
        return self._channels(self.config.model_every, "x", "v")

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:
        if Trait.SGD not in step_traits(step, recorded):
            raise ConditionError(f"algorithm 'one-bit-adam' is an optimizer itself: use step 'sgd', not {step.name!r}")

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Add up the gradients, and leave x unchanged."""
        st.state(GRADIENTS, st["x"]).add_(g)
        return g.new_zeros(g.shape)

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Make the next message: the gradient in the warm-up, and later the scaled momentum."""
        sum_BD, scale_BD, beta1 = st.state(GRADIENTS, x0), self._scale(st), self.config.beta1
        g_BD = sum_BD / H.clamp_min(1).to(x0)[:, None]
        sum_BD.zero_()
        is_warm_B1 = (ctx.t >= self.config.warmup).to(x0.device)[:, None]
        u_BD = (beta1 * st.state(MOMENTUM, x0) + (1 - beta1) * g_BD) * scale_BD
        v_BD = u_BD.clamp_(-MAX_STEP, MAX_STEP).where(is_warm_B1, g_BD)
        can_send_B = v_BD.isfinite().all(dim=1) & (scale_BD.any(dim=1) | ~is_warm_B1[:, 0])
        self._prepare(st, v_BD, (H > 0) & can_send_B.cpu(), ctx)

    def _compress(self, st: Store, v_BD: Tensor, stage: CompressionStage, ctx: Ctx) -> Tensor:
        if stage.codec is None:
            return v_BD.float()
        return as_bytes(wrappers.registry.build("ef").send(st, v_BD, stage.codec, ctx, stage.name).packet)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {**super().outbox(st, ctx, k_out), "v": st.state(SQUARES, st["x"])}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        x_BD, config = st["x"], self.config
        m_BD, v_BD = st.state(MOMENTUM, x_BD), st.state(SQUARES, x_BD)
        take_median(x_BD, inbox, ctx)
        has_v_BK = (inbox.meta.ok & inbox.first("v").isfinite()).to(x_BD.device)
        for slot in has_v_BK.any(dim=0).nonzero()[:, 0].tolist():
            theirs_BD = inbox.channels["v"].slot(slot, slice(None), x_BD.device).to(v_BD)
            v_BD.copy_(v_BD.maximum(theirs_BD).where(has_v_BK[:, slot, None], v_BD))
        mean_BD, moves_B1 = self._mean(st, inbox, ctx)
        is_warm_B1 = (ctx.t >= config.warmup).to(x_BD.device)[:, None]
        adapts_B1 = moves_B1 & ~is_warm_B1
        count_B1 = st.state(COUNT, moves_B1.long()).add_(adapts_B1)
        # m and v are stored with their bias correction, so each is a weighted mean of the gradients so far.
        for mean_of_BD, new_BD, beta in ((m_BD, mean_BD, config.beta1), (v_BD, mean_BD.square(), config.beta2)):
            share_B1 = [[(1 - beta) / (1 - beta ** max(1, count))] for [count] in count_B1.tolist()]
            mean_of_BD += ((new_BD - mean_of_BD) * x_BD.new_tensor(share_B1)).masked_fill(~adapts_B1, 0.0)
        m_BD.copy_((mean_BD * (v_BD.sqrt() + config.eps)).where(moves_B1 & is_warm_B1, m_BD))
        step_BD, rate_B1 = m_BD * self._scale(st), ctx.lr.to(x_BD)[:, None] * moves_B1
        for span in ctx.space.trained:
            x_BD[:, span] -= rate_B1 * (step_BD[:, span] + config.weight_decay * x_BD[:, span])

    def _scale(self, st: Store) -> Tensor:
        """Return 1 / (√v + ε), [B, D], or 0 where v is 0."""
        v_BD = st.state(SQUARES, st["x"])
        return (v_BD.sqrt() + self.config.eps).reciprocal().masked_fill(v_BD == 0, 0.0)
