"""Algorithms for rounds with many local steps: DES-LOC, eager updates, NoLoCo and Streaming DiLoCo."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, ClassVar

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm, Pattern
from aggregation.algorithms.gossip import Gossip
from aggregation.algorithms.pairwise import equal_shares
from aggregation.errors import ConditionError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Values
from aggregation.steps import step_traits
from aggregation.store import Channel, Delivery, Store, model_channel
from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.registry import ComponentSpec
from topology.traits import Trait, Traits

# B nodes, K slots, D and W entries of the model

MEMORIES = {"m": "adam.m", "s": "adam.s"}
STEPS = "adam.k"


class DesLoc(Algorithm, Component):
    """Mix the models in every exchange, and each of Adam's two moments with a longer period.

        x_i ← mix(x_i, {x_j})   in each exchange
        m_i ← mix(m_i, {m_j})   in one of `mean_every`
        s_i ← mix(s_i, {s_j})   in one of `squares_every`
        m_i ← max(−r√s_i, min(r√s_i, m_i)),   r = max |m_i| / √s_i before the exchange

    Adam's mean of squares s changes more slowly than its mean of gradients m, so it can be mixed less often. With the
    paper's periods, 3 and 6, the average message has 1.5 times the size of a model. If data differ, a coordinate may
    get m from other peers while its s is almost zero, and its step m/√s explodes. So this implementation limits each
    step to the largest step before the exchange. The local step must be `adam` or `qh-adam`. A new peer adopts the step
    count of its neighbours, because their m needs no bias correction for a first step.
    Channels: x, m and s, LATEST. Cost: that of the rules and O(B·D).
    Source: [Iacob et al. 2025, DES-LOC: Desynced Low Communication Adaptive Optimizers for Training Foundation Models].
    """

    traits = frozenset({Trait.BY_PROGRESS, Trait.SENDS_SQUARES})

    class Config(Parameters, frozen=True):
        mean_every: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 3
        """Period of the running mean of gradients, in exchanges. Larger: less traffic, more drift. It must divide
        squares_every, or be a multiple of it."""
        squares_every: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 6
        """Period of the running mean of squares, in exchanges. Larger: less traffic, more drift."""

        def __post_init__(self) -> None:
            shorter, longer = sorted((self.mean_every, self.squares_every))
            if longer % shorter:
                raise ValueError(f"one of mean_every and squares_every must divide the other; {shorter} and {longer}")

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (
            model_channel(),
            Channel("m", Delivery.LATEST, lambda space: space.width, every=self.config.mean_every),
            Channel("s", Delivery.LATEST, lambda space: space.width, every=self.config.squares_every),
        )

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:
        if Trait.ADAM_MOMENTS not in step_traits(step, recorded):
            raise ConditionError(
                f"algorithm 'des-loc' averages the moments of local step 'adam' or 'qh-adam', not {step.name!r}"
            )

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"x": st["x"]} | {name: st.state(entry, st["x"]) for name, entry in MEMORIES.items()}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        st["x"] = mixers["x"](inbox.neighbourhood("x", st["x"]), ctx, st)
        m_BD, s_BD = (st.state(entry, st["x"]) for entry in MEMORIES.values())
        largest_B1 = _steps(m_BD, s_BD).amax(dim=1, keepdim=True)
        for name, entry in MEMORIES.items():
            received = inbox.meta.only(inbox.first(name).isfinite())
            if bool(received.ok.any()):
                st[entry] = mixers[name](replace(inbox.neighbourhood(name, st[entry]), meta=received), ctx, st)
                k_B = st.state(STEPS, torch.zeros(len(m_BD), dtype=torch.int64))
                most_steps_B = inbox.meta.steps.masked_fill(~received.ok, 0).amax(dim=1)
                st[STEPS] = torch.maximum(k_B, most_steps_B.to(k_B))
        st[MEMORIES["s"]] = st[MEMORIES["s"]].clamp_min(0.0)  # a neighbour may send negative values
        bound_BD = largest_B1 * st[MEMORIES["s"]].sqrt()
        has_any_B1 = inbox.meta.ok.any(dim=1, keepdim=True).to(m_BD.device)
        st[MEMORIES["m"]] = st[MEMORIES["m"]].clamp(-bound_BD, bound_BD).where(has_any_B1, st[MEMORIES["m"]])


def _steps(m_BD: Tensor, s_BD: Tensor) -> Tensor:
    """Return |m| / √s, 0 where s is 0."""
    return (m_BD.abs() / s_BD.clamp_min(0.0).sqrt()).masked_fill(s_BD <= 0, 0.0)


START, MOVE = "eager.start", "eager.move"


class Eager(Gossip):
    """Mix models that arrive one round late, after shifting them by the local anchor's last move.

        x_i ← mix(x_i, {v_j + a_j (φ_i − φ_i⁻)}),   a_j = 1 if v_j is late, else 0
        with φ_i the model before the local steps, φ_i⁻ that of the round before

    With an average over all peers, the result is φ_i + (D_i + Σ_j D_j⁻)/n: the local progress of this round plus the
    other peers' progress of the previous round. With `rounds.quorum = 0`, models are transferred during the next local
    steps. Without the shift, late models would undo part of the last outer step. With the outer optimizer `diloco` this
    is the paper's method. Differences between anchors are also corrected late, so lr·(1 + momentum) must stay well
    below 1. It pays off if a transfer takes about as long as the local steps. Older models count as one round late.
    Running statistics are not shifted.
    Channel: x, LATEST. Cost: that of the rule, memory for φ and its last move.
    Source: [Kale, Douillard & Donchev 2025, Eager Updates for Overlapped Communication and Computation in DiLoCo];
    here with a separate anchor at each peer.
    """

    traits = frozenset({Trait.BY_PROGRESS})

    def init(self, st: Store, ctx: Ctx) -> None:
        st[START] = st["x"].clone()

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Save the start of the local steps, and its distance from the previous start."""
        st[MOVE] = x0 - st[START]
        for span in ctx.space.spans("buffer"):
            st[MOVE][:, span] = 0.0
        st[START] = x0.clone()

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        is_late_BK = inbox.meta.age > 0
        moved = ShiftedValues(inbox.channels["x"], is_late_BK, st.state(MOVE, st["x"]))
        super().mix(st, replace(inbox, channels={**inbox.channels, "x": moved}), mixers, ctx)

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Jump to the neighbours' models. The jump does not count as a move of the anchor."""
        super().mix(st, inbox, mixers, ctx)
        st[START] = st["x"].clone()


class ShiftedValues:
    """`Values` in which the slots `which` [B, K] are shifted by the receiver's vector `by` [B, W]."""

    def __init__(self, values: Values, which: Tensor, by: Tensor) -> None:
        self._values = values
        self._which_BK = which
        self._by_BW = by

    @property
    def shape(self) -> tuple[int, int, int]:
        return self._values.shape

    @property
    def dtype(self) -> torch.dtype:
        return self._values.dtype

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        which_B1 = self._which_BK[:, k, None].to(device, self.dtype)
        return self._values.slot(k, columns, device) + which_B1 * self._by_BW[:, columns].to(device)

    def rows(self, rows: Tensor | slice) -> ShiftedValues:
        return ShiftedValues(self._values.rows(rows), self._which_BK[rows], self._by_BW[rows])

    def columns(self, columns: slice) -> ShiftedValues:
        return ShiftedValues(self._values.columns(columns), self._which_BK, self._by_BW[:, columns])


ANCHOR, NOLOCO_MOMENTUM = "noloco.phi", "noloco.m"


def largest_pull(alpha: float, group: int = 2) -> float:
    """Return the γ at which models in random groups of `group` peers stop converging.

    It is (1 − α²) / ((1 + α)/2 − α·q) with q = (group − 1)/group, or 2·(1 − α²) for pairs. At this γ the variance of φ
    stays constant in the linear recursion of (φ, m), for random disjoint groups in a large swarm.
    """
    q = (group - 1) / group
    return (1 - alpha**2) / ((1 + alpha) / 2 - alpha * q)


class NoLoCo(Algorithm, Component):
    """After many local steps, average the progress with one random peer, and pull towards its anchor with momentum.

        Δ_i = x_i − φ_i
        m_i ← α·m_i + β·mean(Δ_i, Δ_j) + γ·(mean(φ_i, φ_j) − φ_i)
        φ_i ← φ_i + m_i,   x_i ← φ_i

    φ is the anchor, the model after the previous exchange. The momentum m is not sent. j is a new random peer each
    time, chosen with a shared seed. The mean of all φ follows heavy-ball momentum on the mean progress, as with an
    average over all peers, because the pull γ does not change the mean. Steady progress is multiplied by β/(1 − α).

    The models converge if and only if γ < 2·(1 − α²), for any learning rate. Their distance then falls by a constant
    factor per exchange. If the partner is unreachable, a peer steps alone, without a pull. Exchanges must be atomic,
    because a one-sided pull shifts the mean. Running statistics are averaged within the pair, without momentum.
    Channels: phi and delta, PAIR, usually with one slot. Cost: twice that of the rule and O(B·D), two vectors each way
    per exchange, memory 2 D.
    Source: [Kolehmainen et al. 2025, NoLoCo: No-all-reduce Low Communication Training Method for Large Models].
    """

    traits = frozenset({Trait.BY_PROGRESS, Trait.EXCLUSIVE})

    class Config(Parameters, frozen=True):
        alpha: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.5
        """Momentum. Larger: faster where progress is steady, less pull."""
        beta: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.7
        """β, outer learning rate of progress. Larger: faster, less stable."""
        gamma: Annotated[float, msgspec.Meta(gt=0)] = 0.7
        """Pull to the pair's mean, below 2 (1 - alpha²). About (1 - alpha)² brings models together fastest; larger
        overshoots, smaller lets local progress drive them apart."""

        def __post_init__(self) -> None:
            if self.gamma >= (limit := largest_pull(self.alpha)):
                raise BadParameterError(
                    f"gamma < 2 (1 - alpha²) = {limit:.4g} does not hold: gamma = {self.gamma}, alpha = {self.alpha}"
                )

    config: Config
    pattern: ClassVar[Pattern] = Pattern.PAIR

    @property
    def channels(self) -> tuple[Channel, ...]:
        return tuple(Channel(name, Delivery.PAIR, lambda space: space.width) for name in ("phi", "delta"))

    def init(self, st: Store, ctx: Ctx) -> None:
        st[ANCHOR] = st["x"].clone()

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"phi": st[ANCHOR], "delta": st["x"] - st[ANCHOR]}

    @property
    def conserved(self) -> None:
        """None, because the result of an exchange depends on each peer's momentum."""

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        c = self.config
        inbox = equal_shares(inbox)
        phi_BD, m_BD = st[ANCHOR], st.state(NOLOCO_MOMENTUM, st["x"])
        pull_BD = mixers["phi"](inbox.neighbourhood("phi", phi_BD), ctx, st) - phi_BD
        progress_BD = mixers["delta"](inbox.neighbourhood("delta", st["x"] - phi_BD), ctx, st)
        statistics = ctx.space.spans("buffer")
        plain = [pull_BD[:, span] + progress_BD[:, span] for span in statistics]
        m_BD *= c.alpha
        m_BD += c.beta * progress_BD + c.gamma * pull_BD
        for span, moved in zip(statistics, plain, strict=True):
            m_BD[:, span] = moved
        phi_BD += m_BD
        for span in statistics:
            m_BD[:, span] = 0.0
        st["x"] = phi_BD.clone()


PHI, STREAMING_MOMENTUM = "streaming-diloco.phi", "streaming-diloco.m"
OWN, ARRIVED = "streaming-diloco.own", "streaming-diloco.arrived"


class StreamingDiLoCo(Algorithm, Component):
    """Apply DiLoCo's outer step to the fragment of the model that arrived, and keep training the other entries.

        at entries i that arrived:   D̄_i = mix(x)_i − φ_i,   m_i ← μ·m_i + D̄_i,   φ_i ← φ_i + lr·(μ·m_i + D̄_i)
                                     x_i ← α·x_i + (1 − α)·φ_i
        at all others:               nothing

    Use it with codec `fragments` and mixer `coverage-mean`. Each round sends one of P fragments, so total and peak
    traffic are 1/P of DiLoCo's. Each fragment gets an outer step every P rounds. If no neighbour's fragment arrives,
    that step waits for the fragment's next turn. Without a codec and with α = 0 this is `diloco`. Running statistics
    are only averaged.

    With `rounds.quorum = 0` peers do not wait for fragments, and mix them one or two rounds later. α > 0 then keeps
    part of the local progress since. This needs many short rounds (P ≥ 10) and devices of similar speed, which step
    count `dylu` provides.
    Channel: x, LATEST. Cost: O(B·D), memory for φ, m and the unmixed x.
    Source: [Douillard et al. 2025, Streaming DiLoCo with overlapping communication]; there all peers mix, and local
    progress is that of the moment when the fragment was sent.
    """

    traits = frozenset({Trait.BY_PROGRESS, Trait.TAKES_PARTS})

    class Config(Parameters, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.4
        """Outer learning rate. Larger: faster, less stable."""
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """μ, memory of about 1 / (1 - momentum) outer steps. Larger: faster where progress is steady, overshoots where
        it is not."""
        alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
        """Share of the local model that is kept. The paper uses 0.5, for late fragments. 0: all peers continue from the
        common fragment. 1: no peer ever uses it."""

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (model_channel(),)

    def init(self, st: Store, ctx: Ctx) -> None:
        st[PHI] = st["x"].clone()

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Mix, and record the received entries and the local model before the mix."""
        x_BD, own_BD, arrived_BD = st["x"], st.state(OWN, st["x"]), st.state(ARRIVED, st["x"].bool())
        st[OWN] = own_BD.where(arrived_BD, x_BD)
        st[ARRIVED] = arrived_BD | _arrived(inbox, x_BD)
        st["x"] = mixers["x"](inbox.neighbourhood("x", x_BD), ctx, st)

    def finish(self, st: Store, ctx: Ctx) -> None:
        """Do the outer step on the entries that arrived in this round."""
        c = self.config
        mixed_BD, phi_BD, m_BD, arrived_BD = st["x"], st[PHI], st.state(STREAMING_MOMENTUM, st["x"]), st[ARRIVED]
        D_BD = mixed_BD - phi_BD
        next_m_BD = c.momentum * m_BD + D_BD
        next_BD = phi_BD + c.lr * (c.momentum * next_m_BD + D_BD)
        merged_BD = c.alpha * st[OWN] + (1.0 - c.alpha) * next_BD
        for span in ctx.space.spans("buffer"):
            next_BD[:, span] = merged_BD[:, span] = mixed_BD[:, span]
        st[STREAMING_MOMENTUM] = next_m_BD.where(arrived_BD, m_BD)
        st[PHI] = next_BD.where(arrived_BD, phi_BD)
        st["x"] = merged_BD.where(arrived_BD, mixed_BD)
        st[ARRIVED] = arrived_BD.new_zeros(arrived_BD.shape)

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Jump to the neighbours' models, and reset the momentum there."""
        st["x"] = mixers["x"](inbox.neighbourhood("x", st["x"]), ctx, st)
        arrived_BD = _arrived(inbox, st["x"])
        st[PHI] = st["x"].where(arrived_BD, st[PHI])
        st[STREAMING_MOMENTUM] = st.state(STREAMING_MOMENTUM, st["x"]).masked_fill(arrived_BD, 0.0)
        st[ARRIVED] = st["x"].new_zeros(st["x"].shape, dtype=torch.bool)


def _arrived(inbox: Inbox, x: Tensor) -> Tensor:
    """Return which entries arrived from any neighbour: bool, [B, D] or [B, 1]."""
    ok_BK = inbox.meta.ok.to(x.device)
    if "x" not in inbox.cov:
        return ok_BK.any(dim=1, keepdim=True)
    return (inbox.cov["x"].to(x.device) & ok_BK[:, :, None]).any(dim=1)
