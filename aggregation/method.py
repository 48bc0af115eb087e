"""A learning method as a composition of components, and the order in which they run.

    train     stages → local steps along direction(gradient) → the site's share of the progress → local_done
    outbox    the tensor to send on each channel
    mix       stages → score → weights → rule of each channel
              after the last gossip step: finish → outer optimizer → stages

The stages (`aggregation.stages`) add the bound, the momentum, the running mean and the rounding of changes.

The daemon calls a method with one row, and the simulator with all rows that act at one instant. Both get the same
results. Sending bytes, timing and the choice of receivers are left to them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import PurePath
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.base import Algorithm
from aggregation.algorithms.shared_squares import SharedSquares
from aggregation.algorithms.unknown import unknown
from aggregation.errors import ConditionError, ShapeError
from aggregation.features import PLAIN_GOSSIP, Features
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import registry as mixers
from aggregation.mixers.averaging import ExactMean
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Meta, Outliers
from aggregation.outer import registry as outer
from aggregation.outer.base import Outer
from aggregation.param_space import ParamSpace
from aggregation.stages import STAGES
from aggregation.stages.base import Stage
from aggregation.step_counts import registry as step_counts
from aggregation.step_counts.base import StepCount
from aggregation.steps import registry as steps
from aggregation.steps import scheduled
from aggregation.steps.gradient_step import LocalStep, Oracle
from aggregation.steps.optimizers import Adam
from aggregation.store import ANCHOR, ITERATE, Channel, Delivery, Store, model_alone
from aggregation.weights import registry as weights
from aggregation.weights.base import Weights, among, weigh, with_kept_shares
from topology.registry import ComponentSpec
from topology.traits import Trait, declared_traits

if TYPE_CHECKING:
    from aggregation.contribution import Ledger


# B nodes, K slots, D entries of the model


class SlotWeights(NamedTuple):
    """The weights of the slots in one mix, float64 [B, K]: by the mixing weights, and after the mixing rule."""

    planned: Tensor
    got: Tensor
    outliers: Outliers | None = None


@dataclass(frozen=True)
class Method:
    """The built components of a method. `mixers` has a rule for each mixed channel of the algorithm."""

    algorithm: Algorithm
    step: LocalStep
    weights: Weights
    mixers: Mapping[str, Mixer]
    outer: Outer | None = None
    step_count: StepCount | None = None
    """Adjusts the number of local steps of a round. Daemon and simulator call it."""
    gossip_steps: int = 1
    """Q: number of exchanges between two phases of local steps."""
    ledger: Ledger | None = None
    """Scores the neighbours' models before they are weighed."""
    features: Features = PLAIN_GOSSIP

    @cached_property
    def stages(self) -> list[Stage]:
        """The stages that the features need."""
        return [stage for kind in STAGES if (stage := kind(self.features)).is_on]

    def init(self, st: Store, ctx: Ctx) -> None:
        """Create the state of new nodes. `st["x"]` must exist."""
        self.algorithm.init(st, before_mix(ctx))
        if self.outer is not None:
            st[ANCHOR] = st["x"].clone()
        for stage in self.stages:
            stage.restart(st, ctx)

    def train(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx) -> Tensor:
        """Do `H` [B] int64 local steps on `st["x"]`, in place; return the mean loss over them, float64 [B]."""
        if self.algorithm.embeds:
            return H.new_zeros(H.shape).double()
        ctx = before_mix(ctx)
        for stage in self.stages:
            stage.before_steps(st)
        if self.ledger is not None:
            self.ledger.begin(st)
        scales_progress = any(site.progress < 1 for site in ctx.sites)
        wants_start = scales_progress or type(self.algorithm).local_done is not Algorithm.local_done
        x0_BD = st[ITERATE] if ITERATE in st else st["x"].clone() if wants_start else st["x"]
        follows_gradient = type(self.algorithm).direction is Algorithm.direction

        def directed(g: Tensor) -> Tensor:
            return self.algorithm.direction(st, g, ctx)

        if any(site.gradient < 1 for site in ctx.sites):
            oracle = _with_scaled_gradients(oracle, ctx)
        loss_B = self.step.step(st, oracle, H, ctx, None if follows_gradient else directed)
        if scales_progress:
            _scale_progress(st["x"], x0_BD, ctx)
        self.algorithm.local_done(st, x0_BD, H, ctx)
        self._require_model_in_outbox(st, ctx)
        return loss_B

    def _require_model_in_outbox(self, st: Store, ctx: Ctx) -> None:
        """Refuse a plug-in whose `outbox` would be ignored. With the channel x alone, runtimes send the model."""
        kind = type(self.algorithm)
        if kind.outbox.__module__.startswith("aggregation.") or not model_alone(self.algorithm.channels):
            return
        sent_BD = self.outbox(st.copied(), ctx, torch.ones_like(ctx.t))["x"]
        if not torch.equal(sent_BD.nan_to_num(), st["x"].nan_to_num()):
            raise ConditionError(
                f"{_outbox_name(self.algorithm)} changes the message x, but an algorithm with no other channel always"
                " sends its model; change the model in `local_done`, or add a channel"
            )

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        """Return the tensor to send on each channel to each of `k_out` [B] receivers. See `Algorithm.outbox`."""
        channels = self.algorithm.channels
        is_counted = any(channel.delivery in (Delivery.MASS, Delivery.PAIR) for channel in channels)
        sent = self.algorithm.outbox(st, before_mix(ctx), k_out if is_counted else unknown(_NO_RECEIVERS, k_out))
        _check_outbox(self.algorithm, sent, channels, len(st["x"]), ctx.space)
        return sent

    def has_enough_models(self, meta: Meta) -> Tensor:
        """Return which nodes received enough models for the guarantees of their rules, bool [B].

        A rule accepts any number of models, but a method does not mix too few, because most of those few may be
        hostile. A node that received nothing always passes. So do MASS and PAIR channels, whose messages must be
        accepted.
        """
        num_vectors_B = 1 + meta.ok.sum(dim=1)
        enough_B = num_vectors_B > 0
        if any(channel.delivery not in (Delivery.LATEST, Delivery.STREAM) for channel in self.algorithm.channels):
            return enough_B
        for mixer in self.mixers.values():
            for count in set(num_vectors_B.tolist()) - {1}:
                try:
                    mixer.require(count)
                except ConditionError:
                    enough_B &= num_vectors_B != count
        return enough_B

    def mix(self, st: Store, inbox: Inbox, ctx: Ctx, *, last: bool = True, catching_up: bool = False) -> SlotWeights:
        """Weigh the received models, mix them into the state, and return their weights.

        A node with too few models (`has_enough_models`) keeps its local model. `last` marks the last gossip step, which
        finishes the round. `catching_up` is explained at `weigh`.
        """
        inbox = replace(inbox, is_catching_up=catching_up)
        for stage in self.stages:
            inbox = stage.before_mix(st, inbox, ctx)
        usable_BK = inbox.meta.ok & self.has_enough_models(inbox.meta)[:, None]
        inbox = replace(inbox, meta=replace(inbox.meta, ok=usable_BK))
        if self.ledger is not None and not catching_up:
            self.ledger.update(st, inbox, ctx)
        if inbox.shares is None:
            weighed = weigh(self.weights, inbox.meta, st, ctx, catching_up=catching_up)
        else:
            weighed = inbox.meta.weighed(inbox.shares.masked_fill(~usable_BK, 0.0))
        planned_BK = weighed.w
        if inbox.counted is not None:
            weighed = weighed.weighed(among(weighed.w, inbox.counted))
        if inbox.kept is not None:
            weighed = weighed.weighed(with_kept_shares(weighed.w, inbox.kept.to(planned_BK)))
        mix = self.algorithm.catch_up if catching_up else self.algorithm.mix
        reported: list[Tensor] = []
        mix(st, replace(inbox, meta=weighed), self.mixers, replace(ctx, on_weights=reported.append))
        if last or catching_up:  # catching up ends the round
            self._finish(st, ctx, catching_up=catching_up)
        return SlotWeights(planned_BK, _first_fitting(reported, weighed), inbox.outliers)

    def _finish(self, st: Store, ctx: Ctx, *, catching_up: bool) -> None:
        self.algorithm.finish(st, ctx)
        if catching_up:  # corrections, trackers and momenta must not count the jump as progress
            self.algorithm.on_view(st, ctx)
        if self.outer is not None:
            self._outer_step(st, ctx, catching_up=catching_up)
        for stage in self.stages:
            if catching_up:
                stage.restart(st, ctx)
            else:
                stage.after_round(st, ctx)

    def _outer_step(self, st: Store, ctx: Ctx, *, catching_up: bool) -> None:
        assert self.outer is not None
        phi_BD = st[ANCHOR]
        if not catching_up:  # the jump to the neighbours' models must not build momentum
            phi_BD += self.outer.step(st, st["x"] - phi_BD, ctx)
            st["x"] = phi_BD.clone()
        else:
            phi_BD.copy_(st["x"])


_NO_NEIGHBOURS = (
    "ctx.neighbours is known only from `mix` on, because a round's neighbours are chosen after its local steps;"
    " keep the number of the last `mix` in the state"
)
_NO_RECEIVERS = (
    "k_out of `outbox` is known only with a MASS or PAIR channel; other messages are the same for all receivers"
)


def before_mix(ctx: Ctx) -> Ctx:
    """Return the context for a hook that runs before the neighbours of its round are known."""
    return replace(ctx, neighbours=unknown(_NO_NEIGHBOURS, ctx.neighbours))


def _outbox_name(algorithm: Algorithm) -> str:
    """Return the name of the hook, with its file and line if a plug-in defines it."""
    hook = type(algorithm).outbox
    code = None if hook.__module__.startswith("aggregation.") else getattr(hook, "__code__", None)
    place = f" ({PurePath(code.co_filename).name}:{code.co_firstlineno})" if code else ""
    return f"{type(algorithm).__name__}.outbox{place}"


def _check_outbox(
    algorithm: Algorithm, sent: object, channels: Sequence[Channel], num_nodes: int, space: ParamSpace
) -> None:
    """Raise `ShapeError`, with the hook's file and line, unless a plug-in has one row for each node and channel."""
    if type(algorithm).__module__.startswith("aggregation."):
        return
    for channel in channels:
        message = sent.get(channel.name) if isinstance(sent, Mapping) else None
        shape, due = list(getattr(message, "shape", ())), [num_nodes, channel.width(space)]
        may_lack = message is None and (channel.every > 1 or channel.begin or channel.end)
        if shape != due and not may_lack and not (channel.lengths and len(shape) == 2):
            raise ShapeError(
                f"{_outbox_name(algorithm)} returns {shape or 'no tensor'} for the channel"
                f" {channel.name!r}; it must return [B, W] = {due}, one message for all receivers"
            )


def _with_scaled_gradients(oracle: Oracle, ctx: Ctx) -> Oracle:
    """Return an oracle whose gradients are multiplied by each site's factor."""

    def scaled(x: Tensor, h: int) -> tuple[Tensor, Tensor]:
        g_BD, loss_B = oracle(x, h)
        return g_BD * g_BD.new_tensor([[site.gradient] for site in ctx.sites]), loss_B

    return scaled


def _scale_progress(x_BD: Tensor, x0_BD: Tensor, ctx: Ctx) -> None:
    """Keep each site's share of the way from `x0_BD` to `x_BD`, in place.

    The first round keeps its running statistics whole. Their initial values are arbitrary, and a cumulative average
    would never forget them. A site that counts by its rows in the mix always keeps them whole.
    """
    undone_B1 = x_BD.new_tensor([[1.0 - site.progress] for site in ctx.sites])
    for span in ctx.space.parameters:
        x_BD[:, span].lerp_(x0_BD[:, span], undone_B1)
    is_scaled_B1 = (ctx.t > 0).to(x_BD)[:, None] * x_BD.new_tensor([[not site.cap] for site in ctx.sites])
    for span in ctx.space.spans("buffer"):
        x_BD[:, span].lerp_(x0_BD[:, span], undone_B1 * is_scaled_B1)


def _first_fitting(reported: Sequence[Tensor], meta: Meta) -> Tensor:
    """Return the weights [B, K] that the first mixing rule has reported, or else the mixing weights in `meta`."""
    b, k = meta.shape
    if not reported or reported[0].shape[0] != b or reported[0].shape[1] < k:
        return meta.w
    return reported[0][:, :k].to(meta.w).masked_fill(~meta.ok, 0.0)  # a rule may have appended slots


class Composition(msgspec.Struct, frozen=True, kw_only=True):
    """A method by the names of its components, as in a swarm file."""

    algorithm: ComponentSpec = ComponentSpec("gossip")
    step: ComponentSpec = ComponentSpec("sgd", {"lr": 0.1})
    mixer: ComponentSpec = ComponentSpec("linear")
    weights: ComponentSpec = ComponentSpec("metropolis")
    outer: ComponentSpec | None = None
    step_count: ComponentSpec | None = None
    gossip_steps: int = 1

    def build(self, total_rounds: int = 0, features: Features = PLAIN_GOSSIP) -> Method:
        """Return the method. `total_rounds` is the default length of the learning rate's schedule.

        If messages contain squares, `SharedSquares` replaces the algorithm. Changes replace the mixing rule.

        Raises `ComponentError` for unknown names and parameters.
        """
        algorithm = algorithms.build(self.algorithm.name, self.algorithm.params)
        count = self.step_count
        rules = {channel.name: mixers.build(self.mixer.name, self.mixer.params) for channel in algorithm.channels}
        step = steps.build(self.step.name, scheduled(self.step, total_rounds).params)
        if features.squares_every:
            is_plain = Trait.LINEAR in declared_traits(type(rules["x"]))
            beta2 = step.config.beta2 if is_plain and isinstance(step, Adam) else None
            every, holds = features.squares_every, features.holds_squares
            algorithm = SharedSquares(every, beta2, total_rounds, holds)
            if beta2 is None:
                features = features.without("squares", because=f"step {self.step.name!r} is not Adam")
        return Method(
            algorithm=algorithm,
            step=step,
            weights=weights.build(self.weights.name, self.weights.params),
            mixers={"x": ExactMean()} if features.changes else rules,
            outer=None if self.outer is None else outer.build(self.outer.name, self.outer.params),
            step_count=None if count is None else step_counts.build(count.name, count.params),
            gossip_steps=self.gossip_steps,
            features=features,
        )
