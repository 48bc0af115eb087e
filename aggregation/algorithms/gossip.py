"""Algorithms that send only the model: plain gossip, and variants with momentum or orthonormal matrices."""

import math
import re
from collections.abc import Iterator, Mapping
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm
from aggregation.errors import ConditionError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.param_space import ParamSpace, Segment
from aggregation.steps import step_traits
from aggregation.store import Channel, Store, model_channel
from topology.errors import GraphError
from topology.parameters import Parameters
from topology.registry import ComponentSpec
from topology.traits import Trait, Traits

# Accelerated gossip: with momentum, agreement takes about the square root of the steps that plain averaging needs.
#
# W is symmetric, W 1 = 1, and all its other eigenvalues are in [−λ, λ] with λ < 1. The shift register is the limit of
# the Chebyshev semi-iterative method. Its factor η is constant, so peers need not agree on a step count:
#
#     x(k+1) = (1 + η) W x(k) − η x(k−1),   ‖x(k) − x̄‖ <= (1 + k √(1 − λ²)) ρᵏ ‖x(0) − x̄‖,   ρ = √η
#
# This module does not import numpy, because the daemon uses it.
# Source: [Golub & Varga 1961, Chebyshev semi-iterative methods, successive overrelaxation iterative methods, and second
# order Richardson iterative methods]; [Muthukrishnan, Ghosh & Schultz 1998, First- and second-order diffusive methods
# for rapid, coarse, distributed load balancing]; [Liu & Morse 2011, Accelerated Linear Iterations for Distributed
# Averaging].


def shift_register_momentum(second: float) -> float:
    """Return η = (1 − √(1 − λ²)) / (1 + √(1 − λ²)) for λ = `second`. This makes the slowest mode a double root.

    Raises `GraphError` unless 0 <= λ < 1.
    """
    if not 0 <= second < 1:
        raise GraphError(f"acceleration needs 0 <= λ < 1, all eigenvalues but one within ±λ; got {second}")
    root = math.sqrt(1 - second * second)
    return (1 - root) / (1 + root)


# B nodes, D entries of the model, m × n sides of a matrix, E entries of a matrix


class Gossip(Algorithm, Component):
    """Train locally, send the model, and mix it with the received models.

        x_i ← mix(x_i, {x_j : j received}),   after H local steps on x_i

    The mixing rule, the weights and the graph are separate components. With Metropolis weights on a graph this is
    D-PSGD. With uniform weights and random receivers it is epidemic learning, and on a complete graph FedAvg.
    Channel: x, LATEST. Cost: that of the rule, and one model sent per neighbour and round.
    Source: [Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?]; combining after
    adapting as in [Cattivelli & Sayed 2010, Diffusion LMS Strategies for Distributed Estimation].
    """

    traits = frozenset({Trait.PLAIN, Trait.BY_PROGRESS, Trait.TAKES_PARTS, Trait.KEEPS_NOISE})

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (model_channel(),)

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        st["x"] = mixers["x"](inbox.neighbourhood("x", st["x"]), ctx, st)


MOTION = "accelerated-gossip.s"


class AcceleratedGossip(Algorithm, Component):
    """Add momentum to the mixing steps, so that agreement takes about the square root of the usual number of steps.

        x ← (1 + η) W x − η x⁻,   η = (1 − √(1 − λ₂²)) / (1 + √(1 − λ₂²))
        as here:  m = W x − x,   s ← m + η (m + s),   x ← x + s;   the first step is plain: s = m

    x⁻ is x before the previous mixing step, and s = x − x⁻. λ₂ is the second largest eigenvalue of W. Disagreement
    shrinks by √η ≈ 1 − √(2(1 − λ₂)) per step, instead of λ₂. A doubly stochastic W keeps the mean. `lazy` uses
    (I + W)/2 and its λ₂. That matrix has no negative eigenvalues, so it converges for any W.

    Use it with several gossip steps per round. The last step resets s, so the next round starts with a plain step.
    `carry` keeps s between rounds, for averaging without training. A change of neighbours also resets s (`restart`),
    because momentum from the old graph does harm. If only some peers reset s, the mean shifts a little. A robust rule
    may replace W, but the rate then does not apply.
    Channel: x, LATEST. Cost: that of the rule and O(B·D) per step, memory D.
    Source: [Liu & Morse 2011, Accelerated Linear Iterations for Distributed Averaging]; as the procedure FastMix in
    [Ye, Luo, Zhou & Zhang 2020, Multi-consensus Decentralized Accelerated Gradient Descent].
    """

    traits = frozenset({Trait.BY_PROGRESS, Trait.KEEPS_NOISE})

    class Config(Parameters, frozen=True):
        second_eigenvalue: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """λ₂ of W. Too large: slower than necessary. Too small: hardly any momentum."""
        lazy: bool = True
        """Mix by (I + W)/2. False: √2 fewer steps, if no eigenvalue is below -λ₂."""
        carry: bool = False
        """Keep the momentum between rounds. True suits averaging without training."""
        restart: bool = True
        """Reset the momentum when neighbours change. False is faster if single edges change rarely."""

        @property
        def eta(self) -> float:
            """η of the matrix in use, lazy or not."""
            largest = (1 + self.second_eigenvalue) / 2 if self.lazy else self.second_eigenvalue
            return shift_register_momentum(largest)

    config: Config

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (model_channel(),)

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Do a mixing step with momentum. A node that received nothing does not move."""
        x_BD = st["x"]
        m_BD = mixers["x"](inbox.neighbourhood("x", x_BD), ctx, st) - x_BD
        if self.config.lazy:
            m_BD *= 0.5
        s_BD = st.state(MOTION, x_BD)
        begins_B1 = ~s_BD.any(dim=1, keepdim=True)
        further_BD = (self.config.eta * (m_BD + s_BD)).masked_fill(begins_B1, 0.0)
        s_BD = m_BD.clone()
        for span in ctx.space.trained:  # not running statistics, because extrapolated variances can turn negative
            s_BD[:, span] += further_BD[:, span]
        alone_B1 = ~inbox.meta.ok.any(dim=1, keepdim=True).to(x_BD.device)
        s_BD.masked_fill_(alone_B1, 0.0)
        st["x"] = x_BD + s_BD
        st[MOTION] = s_BD

    def finish(self, st: Store, ctx: Ctx) -> None:
        if not self.config.carry:
            st.state(MOTION, st["x"]).zero_()

    def on_view(self, st: Store, ctx: Ctx) -> None:
        if self.config.restart:
            st.state(MOTION, st["x"]).zero_()


MOMENTUM, START, STEPS = "qgm.m", "qgm.x0", "qgm.steps"


class QuasiGlobalMomentum(Gossip):
    """Compute momentum from the motion of the mixed model, instead of the local gradients.

        x ← x − η·(μ·m + g),   H times;   x⁺ = mix(x)
        m ← μ·m + (1 − μ)·(x⁰ − x⁺)/(η·H)

    x⁰ is the model before the H local steps, and η the learning rate. The displacement includes the neighbours'
    progress, so m approximates the gradient of all losses. This reduces the harm of different data without extra
    traffic. Dividing by H gives m the size of one gradient, and prevents divergence for H·μ ≥ 1. With a steady gradient
    g, m tends to g/(1 − μ) for every H, and the step grows by that factor. This takes about 1/(1 − μ)² rounds (100 for
    μ = 0.9), because the steps themselves contain m.

    H counts all steps since the last update of m. Rounds without local steps do not change m, and m does not affect
    running statistics. The local step should be plain SGD without momentum.
    Channel: x, LATEST, with any rule. Cost: that of the rule and O(B·D), memory 2 D.
    Source: [Lin, Karimireddy, Stich & Jaggi 2021, Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
    Heterogeneous Data].
    """

    traits = frozenset({Trait.BY_GRADIENT, Trait.KEEPS_NOISE})

    class Config(Parameters, frozen=True):
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """μ, memory of about 1 / (1 - momentum)² rounds. Larger: steadier under heterogeneous data, later to turn; the
        step grows by 1 / (1 - momentum)."""

    config: Config

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        return g.add(st.state(MOMENTUM, st["x"]), alpha=self.config.momentum)

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:
        super().require(step, outer, recorded)
        if Trait.WRAPS_STEP in step_traits(step, recorded):
            raise ConditionError("algorithm 'qgm' counts local steps, and 'growing-batches' makes fewer of them")

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        """Save the model from before the first step since the last update of m."""
        steps_B, start_BD = st.state(STEPS, H), st.state(START, x0)
        is_first_B1 = (steps_B == 0).to(x0.device)[:, None]
        start_BD.copy_(x0.where(is_first_B1, start_BD))
        steps_B += H

    def finish(self, st: Store, ctx: Ctx) -> None:
        x_BD, m_BD = st["x"], st.state(MOMENTUM, st["x"])
        steps_B = st.state(STEPS, torch.zeros(len(x_BD), dtype=torch.int64))
        start_BD = st.state(START, x_BD)
        per_step_B1 = (1.0 / (ctx.lr * steps_B.clamp_min(1))).to(x_BD)[:, None]
        has_trained_B1 = (steps_B > 0).to(x_BD.device)[:, None]
        for span in ctx.space.trained:
            gone_BC = (start_BD[:, span] - x_BD[:, span]) * per_step_B1
            after_BC = m_BD[:, span].mul(self.config.momentum).add_(gone_BC, alpha=1.0 - self.config.momentum)
            m_BD[:, span] = after_BC.where(has_trained_B1, m_BD[:, span])
        steps_B.zero_()


class Stiefel(Gossip):
    """Keep weight matrices orthonormal: step along the tangent of the Stiefel manifold, mix, and project back.

        g ← g − X sym(Xᵀ g),   X ← P(X − η g)       each local step; P(Y) = U Vᵀ of Y = U Σ Vᵀ, the nearest such matrix
        X_i ← P(mix(X_i, {X_j}))                    each mixing step

    A mean of orthonormal matrices is not orthonormal, and shrinks with each mix. P resets all singular values to 1. Use
    it for layers that must preserve lengths, and for subspaces such as principal components. X is a weight tensor with
    at least two axes, read as its first axis by the others. A wide X gets orthonormal rows. The initial model is
    projected too. The local step should have no weight decay. With a constant learning rate the result is near the
    optimum, not at it.
    Channel: x, LATEST. Cost: that of the rule, and one SVD of each matrix per local step and per mix.
    Source: [Chen, Garcia, Hong & Shahrampour 2021, Decentralized Riemannian Gradient Descent on the Stiefel Manifold],
    DRSGD; here with the polar factor as the retraction.
    """

    traits = frozenset({Trait.NO_MEAN})

    class Config(Parameters, frozen=True):
        tensors: str = ""
        """Regular expression for the names of the matrices that are kept orthonormal, found anywhere in a name. Empty:
        all weights of two axes or more."""

        def __post_init__(self) -> None:
            try:
                re.compile(self.tensors)
            except re.error as error:
                raise ValueError(f"tensors: no regular expression: {error}") from None

    config: Config

    def init(self, st: Store, ctx: Ctx) -> None:
        self._project(st, ctx.space)

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Return the part of the gradient along the manifold, at the nearest point of it."""
        self._project(st, ctx.space)  # the previous step left the manifold
        along_BD = g.clone()
        for segment in self._matrices(ctx.space):
            x_Bmn, g_Bmn = (_tall(v[:, segment.span], segment) for v in (st["x"], g))
            inner_Bnn = x_Bmn.transpose(1, 2) @ g_Bmn
            along_Bmn = g_Bmn - x_Bmn @ (inner_Bnn + inner_Bnn.transpose(1, 2)) / 2
            along_BD[:, segment.span] = _flat(along_Bmn, segment)
        return along_BD

    def local_done(self, st: Store, x0: Tensor, H: Tensor, ctx: Ctx) -> None:
        self._project(st, ctx.space)

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        super().mix(st, inbox, mixers, ctx)
        self._project(st, ctx.space)

    def _matrices(self, space: ParamSpace) -> Iterator[Segment]:
        return (segment for segment in space.kernels if re.search(self.config.tensors, segment.name))

    def _project(self, st: Store, space: ParamSpace) -> None:
        """Replace each matrix by its polar factor, in place."""
        is_sound_B = st["x"].isfinite().all(dim=1)  # other rows have diverged, and the caller detects that
        for segment in self._matrices(space):
            x_BE = st["x"][:, segment.span]
            u, _, vt = torch.linalg.svd(_tall(x_BE[is_sound_B], segment).double(), full_matrices=False)
            x_BE[is_sound_B] = _flat(u @ vt, segment).to(x_BE)


def _tall(v_BE: Tensor, segment: Segment) -> Tensor:
    """Return the matrices of `segment`, transposed if they have more columns than rows."""
    x_Bmn = v_BE.reshape(len(v_BE), segment.shape[0], -1)
    return x_Bmn.transpose(1, 2) if x_Bmn.shape[1] < x_Bmn.shape[2] else x_Bmn


def _flat(x_Bmn: Tensor, segment: Segment) -> Tensor:
    """Undo `_tall`."""
    is_turned = segment.shape[0] < segment.size // segment.shape[0]
    return (x_Bmn.transpose(1, 2) if is_turned else x_Bmn).reshape(len(x_Bmn), -1)
