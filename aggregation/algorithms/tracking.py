"""Algorithms that remove the error from different data, from compression, or from both.

Gradient tracking, D² and EXTRA correct for different data. CHOCO compresses without bias. BEER and CDProxSGT do both.
"""

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, cast

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm, PublicCopies
from aggregation.codecs import registry
from aggregation.codecs.base import Codec
from aggregation.codecs.composite import SideBySide, with_exact_buffers
from aggregation.errors import ConditionError, build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.steps import step_traits
from aggregation.store import Channel, Delivery, Store, model_channel
from aggregation.wrappers import SentPacket, Streaming, contraction_of
from aggregation.wrappers import registry as wrappers
from topology.parameters import Parameters
from topology.registry import ComponentSpec
from topology.traits import Trait, Traits

# B nodes, D entries of the model, E entries of one tensor

TRACKER, LAST = "gradient-tracking.y", "gradient-tracking.g_prev"


def _track(st: Store, g: Tensor) -> Tensor:
    """Update the estimate y of the average gradient with the local gradient `g`, and return y."""
    y_BD, last_BD = st.state(TRACKER, g), st.state(LAST, g)
    y_BD += g - last_BD
    last_BD.copy_(g)
    return y_BD


def _restart_tracker(st: Store) -> None:
    """Reset y to the last local gradient. Its updates no longer cancel out after a change of neighbours."""
    st.state(TRACKER, st["x"]).copy_(st.state(LAST, st["x"]))


class GradientTracking(Algorithm, Component):
    """Follow an estimate of the average gradient of all peers, which is gossiped along with the model.

        y_i ← y_i + g_i − g_i⁻,   g_i⁻ ← g_i,   x_i ← x_i − η·y_i     each local step, g_i the gradient at x_i
        x_i ← mix(x_i, {x_j}),    y_i ← mix(y_i, {y_j})               each mixing step

    y and g⁻ start at zero, so the first y is g. Assumption: W is symmetric and doubly stochastic, so that
    mean(y) = mean(g⁻) always. With exact gradients all peers then converge to the optimum of the *sum* of the losses,
    even if their data differ. D-PSGD stops at a distance that grows with η and with the difference of the data. A
    message of y that only one end uses breaks the invariant. So a change of neighbours resets y to g⁻, and
    `reseed_every` does that at all peers at once.
    Channels: x and y, LATEST, each with its own mixing rule. Cost: two mixes, two models sent per neighbour, memory 2
    D.
    Source: [Nedić, Olshevsky & Shi 2017, Achieving Geometric Convergence for Distributed Optimization over
    Time-Varying Graphs], DIGing; stochastic gradients in [Pu & Nedić 2021, Distributed Stochastic Gradient
    Tracking Methods]; both channels combined after adapting.
    """

    traits = frozenset({Trait.BY_GRADIENT})

    in_step: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        reseed_every: Annotated[int, msgspec.Meta(ge=0)] = 0
        """Rounds after which all peers set y to their own gradient. 0: never. Small: lost messages do little harm, but
        the estimate is young and peers pull apart again."""

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return model_channel(), Channel("y", Delivery.LATEST, lambda space: space.width)

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        return _track(st, g)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"x": st["x"], "y": st.state(TRACKER, st["x"])}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        st["x"] = mixers["x"](inbox.neighbourhood("x", st["x"]), ctx, st)
        st[TRACKER] = mixers["y"](inbox.neighbourhood("y", st.state(TRACKER, st["x"])), ctx, st)

    def finish(self, st: Store, ctx: Ctx) -> None:
        """Reset the estimate every `reseed_every` rounds."""
        if self.config.reseed_every:
            due_B = ((ctx.t + 1) % self.config.reseed_every == 0).to(st["x"].device)
            st[TRACKER] = torch.where(due_B[:, None], st.state(LAST, st["x"]), st[TRACKER])

    def on_view(self, st: Store, ctx: Ctx) -> None:
        _restart_tracker(st)


D2_CORRECTION = "d2.c"


class D2(Algorithm, Component):
    """Correct each round's local steps by the sum of all earlier mixing moves.

        x_{t+1} = W (2 x_t − x_{t−1} − η g_t + η g_{t−1}),   x_1 = W (x_0 − η g_0)
        as here:  φ = x − η g + c,   x ← W φ,   c ← c + W φ − φ,   c = 0 at first

    Both forms are equal, since c_t = x_t − (x_{t−1} − η g_{t−1}). The second works with any local steps in place of −η
    g. Σ c = 0 always. At convergence c = η g_i, which cancels the pull of the local data. So with exact gradients all
    peers reach the optimum of the *sum* of the losses, with the traffic of plain gossip.

    Assumption: W is symmetric with λ_min > −1/3, and the graph is fixed. `lazy` uses (I + W)/2, which has no negative
    eigenvalues. A change of neighbours resets c. A peer does not apply c in a round without local steps. A message that
    only one end of an edge misses shifts Σ c until the next reset.
    Channel: x, LATEST. Cost: that of the rule and O(B·D), memory D.
    Source: [Tang, Lian, Yan, Zhang & Liu 2018, D²: Decentralized Training over Decentralized Data]; the form
    with c is exact diffusion [Yuan, Ying, Zhao & Sayed 2019, Exact Diffusion for Distributed Optimization and
    Learning, Part I].
    """

    traits = frozenset({Trait.BY_PROGRESS})

    in_step: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        lazy: bool = True
        """Mix by (I + W)/2. False: half as many rounds to agree, but diverges if λ_min(W) <= -1/3."""

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (model_channel(),)

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        idle_B = (H == 0).to(x0.device)
        st["x"] += st.state(D2_CORRECTION, x0).masked_fill(idle_B[:, None], 0.0)

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        moved_BD = mixers["x"](inbox.neighbourhood("x", st["x"]), ctx, st) - st["x"]
        if self.config.lazy:
            moved_BD *= 0.5
        st["x"] = st["x"] + moved_BD
        for span in ctx.space.trained:  # not running statistics, because extrapolated variances can turn negative
            st.state(D2_CORRECTION, moved_BD)[:, span] += moved_BD[:, span]

    def on_view(self, st: Store, ctx: Ctx) -> None:
        st.state(D2_CORRECTION, st["x"]).zero_()


EXTRA_CORRECTION, STEP = "extra.c", "extra.s"


class Extra(Algorithm, Component):
    """Mix the models from before the local steps, and add half the sum of all earlier mixing moves.

        x_{t+1} = (I + W) x_t − W̃ x_{t−1} − η (g_t − g_{t−1}),   x_1 = W x_0 − η g_0,   W̃ = (I + W)/2
        as here:  s = −η g + c (after the local steps),   c ← c + (W x − x)/2,   x ← W x + s,   c = 0 at first

    Both forms are equal, because the first telescopes to x_{t+1} = W x_t − η g_t + Σ_{s<t} (W − W̃) x_s. Σ c = 0
    always. At convergence c = η g_i, so with exact gradients all peers reach the optimum of the *sum* of the losses,
    with the traffic of plain gossip. W acts on x_t, so the model stays x_t until the mix, and the local steps wait in
    s. A peer does not apply c in a round without local steps.

    Assumption: W is symmetric and doubly stochastic, and the graph is fixed. A change of neighbours resets c. Step
    sizes below 2 λ_min(W̃) / L are safe.
    Channel: x, LATEST. Cost: that of the rule and O(B·D), memory 2 D.
    Source: [Shi, Ling, Wu & Yin 2015, EXTRA: An Exact First-Order Algorithm for Decentralized Consensus Optimization].
    """

    traits = frozenset({Trait.BY_PROGRESS})

    in_step: ClassVar[bool] = True

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (model_channel(),)

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Move the local steps and the correction to s until the mix is done."""
        idle_B = (H == 0).to(x0.device)
        c_BD = st.state(EXTRA_CORRECTION, x0).masked_fill(idle_B[:, None], 0.0)
        x_BD, step_BD = st["x"], st.state(STEP, x0)
        for span in ctx.space.trained:  # running statistics are mixed with their current values
            step_BD[:, span] += x_BD[:, span] - x0[:, span] + c_BD[:, span]
            x_BD[:, span] = x0[:, span]

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        moved_BD = mixers["x"](inbox.neighbourhood("x", st["x"]), ctx, st) - st["x"]
        st["x"] = st["x"] + moved_BD
        for span in ctx.space.trained:  # not running statistics, because extrapolated variances can turn negative
            st.state(EXTRA_CORRECTION, moved_BD)[:, span] += 0.5 * moved_BD[:, span]

    def finish(self, st: Store, ctx: Ctx) -> None:
        st["x"] = st["x"] + st.state(STEP, st["x"])
        st[STEP].zero_()

    def on_view(self, st: Store, ctx: Ctx) -> None:
        st.state(EXTRA_CORRECTION, st["x"]).zero_()


class Choco(PublicCopies):
    """Send compressed corrections to a public copy of the model, and mix the public copies.

        q_i = C(x_i − x̂_i),   x̂_i ← x̂_i + q_i at i and at its neighbours,
        x_i ← x_i + γ (mix(x̂_i, {x̂_j}) − x̂_i),   after H local steps on x_i

    Models agree and converge as with exact gossip, slower by the factor δ², although each message is a fraction of a
    model. Compressing the models directly would lose the omitted part permanently. With symmetric, doubly stochastic
    weights, compression never changes the mean of all x. Any rule may mix the copies, robust rules too. They see x̂,
    which differs from x by the part that is not sent yet.

    The default γ is min(0.4, 2δ) for codecs that choose entries by their values, because these do better than δ. It is
    δ/2 for random codecs (`random-k`, `sketch`). On a ring of six, 2δ is fastest for top-k but diverges for random-k. A
    larger γ lets the errors of the copies diverge. Running statistics are sent exactly.
    `method.codec = { name = "ef21", codec = { name = "top-k" } }` selects this algorithm, and so does `econtrol`.

    x̂ starts at zero, or at a model that all peers know. After a lost packet, the receiver ignores that neighbour until
    it has a snapshot of its x̂. Assumption: C is a contraction (`ConditionError` otherwise).
    Channel: x, STREAM. Cost: that of the rule and the codec, memory D plus D per neighbour.
    Source: [Koloskova, Stich & Jaggi 2019, Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
    Communication].
    """

    traits = frozenset({Trait.BY_PROGRESS, Trait.KEEPS_NOISE})

    class Config(Parameters, frozen=True):
        codec: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "top-k"})
        """Table with the `name` of a codec and its parameters; must be a contraction."""
        gamma: Annotated[float, msgspec.Meta(gt=0, le=1)] | None = None
        """Share of the mix that is taken. Larger: faster agreement, up to a bound that falls with δ and beyond which
        models blow up. Not set: min(0.4, 2δ), or δ/2 for random-k and sketch."""
        wrapper: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "hat"})
        """How the public copy follows the model: a table with the `name` of a wrapper that sends differences, and its
        parameters. hat: as in the paper; econtrol: with a memory for errors."""

        def __post_init__(self) -> None:

            check_nested(registry, self.codec)
            check_nested(wrappers, self.wrapper)
            name = self.wrapper["name"]
            if wrappers.is_builtin(name) and not wrappers.piece(name).streams:
                raise ValueError(f"wrapper {name!r} sends no differences of a copy")
            needs_choice = name == "gmf" and registry.is_builtin(self.codec["name"])
            if needs_choice and not build_nested(registry, self.codec).chooses:
                raise ValueError("wrapper 'gmf' needs a codec that chooses entries, as top-k does")

    def __init__(self, config: Config) -> None:

        self.config = config
        self._codec = build_nested(registry, config.codec)
        self._wrapper = cast("Streaming", build_nested(wrappers, config.wrapper))

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (Channel("x", Delivery.STREAM, lambda space: space.width, codec=False),)

    def codec(self, ctx: Ctx) -> Codec:

        return with_exact_buffers(self._codec, ctx.space)

    def send(self, st: Store, ctx: Ctx) -> SentPacket:
        return self._wrapper.send(st, self.followed(st), self.codec(ctx), ctx)

    def snapshot(self, st: Store) -> tuple[Tensor, Tensor]:
        return self._wrapper.snapshot(st, self.followed(st))

    def tried(self, st: Store, v: Tensor, ctx: Ctx) -> tuple[SentPacket, Tensor]:
        """Copy only the wrapper's memory, instead of the whole store."""

        trial = Store({name: st[name].clone() for name in self._wrapper.memory() if name in st})
        return self._wrapper.send(trial, v, self.codec(ctx), ctx), self._wrapper.snapshot(trial, v)[0]

    def take_note(self, st: Store, v: Tensor, copy: Tensor) -> None:
        self._wrapper.take_note(st, v, copy)

    def begin(self, st: Store) -> None:
        self._wrapper.begin(st, self.followed(st))

    def gamma(self, st: Store, ctx: Ctx) -> float:
        """Return γ, the share of the mix that is applied."""

        if self.config.gamma is not None:
            return self.config.gamma
        codec = self.codec(ctx)
        return min(0.4, (0.5 if codec.tight else 2.0) * contraction_of(codec, self.followed(st), "choco"))

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"x": self.send(st, ctx).values}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        hat_BD, _ = self.snapshot(st)
        st["x"] = st["x"] + self.gamma(st, ctx) * (mixers["x"](inbox.neighbourhood("x", hat_BD), ctx, st) - hat_BD)


class Beer(Choco):
    """Track the average gradient as `gradient-tracking` does, with compressed public copies of model and estimate.

        y_i ← y_i + g_i − g_i⁻,   g_i⁻ ← g_i,   x_i ← x_i − η·y_i             each local step
        x̂_i ← x̂_i + C(x_i − x̂_i),   ŷ_i ← ŷ_i + C(y_i − ŷ_i)   at i and at its neighbours
        x_i ← x_i + γ (mix(x̂_i, {x̂_j}) − x̂_i),   y_i ← y_i + γ (mix(ŷ_i, {ŷ_j}) − ŷ_i)

    The copies follow the recursion of `ef21`. So messages are a fraction of a model, and different data do no harm:
    with exact gradients all peers reach the optimum of the sum of the losses. γ is as in `choco`.
    `method.codec = { name = "ef21", codec = … }` with algorithm `gradient-tracking` selects this algorithm. When the
    copies restart, y restarts from the local gradient. Assumption: C is a contraction, and W is symmetric and doubly
    stochastic.
    Channels: x and y, STREAM, each with its own packet and mixing rule. Cost: twice that of `choco`.
    Source: [Zhao, Li, Li, Richtárik & Chi 2022, BEER: Fast O(1/T) Rate for Decentralized Nonconvex Optimization with
    Communication Compression]; here both are mixed after the local step.
    """

    traits = frozenset({Trait.BY_GRADIENT})

    in_step: ClassVar[bool] = True

    @property
    def channels(self) -> tuple[Channel, ...]:
        return tuple(Channel(name, Delivery.STREAM, lambda space: space.width) for name in ("x", "y"))

    def codec(self, ctx: Ctx) -> Codec:

        return SideBySide(super().codec(ctx), ("x", "y"))

    def followed(self, st: Store) -> Tensor:
        return torch.cat([st["x"], st.state(TRACKER, st["x"])], dim=1)

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        return _track(st, g)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        x_BD, y_BD = self.send(st, ctx).values.chunk(2, dim=1)
        return {"x": x_BD, "y": y_BD}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        gamma = self.gamma(st, ctx)
        for name, entry, hat_BD in zip("xy", ("x", TRACKER), self.snapshot(st)[0].chunk(2, dim=1), strict=True):
            mixed_BD = mixers[name](inbox.neighbourhood(name, hat_BD.contiguous()), ctx, st)
            st[entry] = st.state(entry, st["x"]) + gamma * (mixed_BD - hat_BD)

    def catch_up(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        _restart_tracker(st)
        super().catch_up(st, inbox, mixers, ctx)

    def on_view(self, st: Store, ctx: Ctx) -> None:
        _restart_tracker(st)


class CDProxSGT(Beer):
    """Run `beer` with an L1 penalty, whose proximal step sets small weights to zero.

        min Σ_i F_i(x) + n l₁ ‖x‖₁:      x_i ← sgn(x_i) · max(0, |x_i| − η l₁ H)   after H local steps, then as `beer`

    A gradient of the penalty would only make small weights oscillate around zero. The proximal step applies to weights
    with at least two axes, not to biases and norms. After the final exchanges the models agree, including their zeros.
    Channels and cost are those of `beer`.
    Source: [Yan et al. 2023, Compressed Decentralized Proximal Stochastic Gradient Method for Nonconvex Composite
    Problems with Heterogeneous Data].
    """

    class Config(Beer.Config, frozen=True):
        l1: Annotated[float, msgspec.Meta(ge=0, le=1000)] = 1e-4
        """Weight of the penalty per device. Larger: more weights are zero, and the others smaller."""

    config: Config

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:
        super().require(step, outer, recorded)
        if Trait.WRAPS_STEP in step_traits(step, recorded):
            raise ConditionError("algorithm 'cdproxsgt' counts local steps, and 'growing-batches' makes fewer of them")

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        least_B1 = (ctx.lr * self.config.l1 * H).to(st["x"])[:, None]
        for segment in ctx.space.kernels:
            part_BE = st["x"][:, segment.span]
            st["x"][:, segment.span] = part_BE.sign() * (part_BE.abs() - least_B1).clamp_min(0.0)
