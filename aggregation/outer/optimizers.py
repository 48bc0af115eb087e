"""The built-in outer optimizers."""

from typing import Annotated, Literal

import msgspec

from aggregation import Component
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.outer.base import TrainedOuter, row_norms
from aggregation.store import Store
from topology.errors import BadParameterError
from topology.parameters import Parameters

# B nodes, D entries of the model


class Average(TrainedOuter, Component):
    """Scale the progress of each round by a learning rate.

        φ ← φ + lr·D̄

    D̄ = x − φ is the progress of local steps and mixing since the anchor φ. lr = 1 is the same as no outer optimizer.
    Below 1 the model is a running mean over rounds, which reduces the noise of few neighbours. Above 1 it extrapolates.
    Running statistics are only averaged. Cost: O(B·D), no memory besides φ.
    Source: [McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data];
    lr as the server's learning rate of [Reddi et al. 2021, Adaptive Federated Optimization].
    """

    class Config(Parameters, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 1.0
        """Part of the progress that is taken. Larger: faster, less stable."""

    config: Config

    def increment(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        return self.config.lr * D


class DiLoCo(TrainedOuter, Component):
    """Apply Nesterov momentum to the progress of each round.

        m ← μ·m + D̄
        φ ← φ + lr·(μ·m + D̄)

    D̄ = x − φ is the progress of local steps and mixing since the anchor φ. m starts at zero. Steady progress is
    multiplied by lr/(1 − μ), which is 7 for μ = 0.9 and lr = 0.7. That suits a small D̄ that is similar at all peers,
    as after hundreds of AdamW steps with a small learning rate. With few, large local steps use μ ≤ 0.5. Mixing that is
    one round late makes μ = 0.9 unstable. On a complete graph this is the published method, and on other graphs φ and m
    differ between peers. μ = 0 is `average`. Running statistics are only averaged. Cost: O(B·D), memory for m and φ.
    Source: [Douillard et al. 2023, DiLoCo: Distributed Low-Communication Training of Language Models].
    """

    class Config(Parameters, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.7
        """Outer learning rate. Larger: faster, less stable."""
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """μ, memory of about 1 / (1 - momentum) rounds. Larger: faster where progress is steady, overshoots where it is
        not."""

    config: Config
    moments = ("diloco.m",)

    def increment(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        m_BD = st.state("diloco.m", D)
        m_BD *= self.config.momentum
        m_BD += D
        return self.config.lr * (self.config.momentum * m_BD + D)


class DelayedNesterov(TrainedOuter, Component):
    """Apply each arriving update at once, but update the momentum only every N arrivals, with their mean.

        b ← b + D̄
        k-th arrival, N divides k:   m ← β·m + b/N,   φ ← φ + lr·((1 − c·N + c)·β·m + D̄/N),   b ← 0
        any other:                   φ ← φ + lr·(c·β·m + D̄/N)

    D̄ = x − φ is the progress since the anchor φ, and each mix counts as one arrival. m, b and each node's count start
    at zero. Momentum on every single arrival would push N times as hard as in a synchronous round, in outdated
    directions. Here N arrivals act like one synchronous round of N peers. c spreads the momentum over the window:
    evenly with c = 1/N, and all at its end with c = 0.

    N is the number of contributors whose progress arrives one by one. If each mix already averages a neighbourhood, use
    N = 1, which is `diloco`. A larger N would then apply only a part of the progress. Running statistics are only
    averaged. Cost: O(B·D), memory for m, b and φ.
    Source: [Liu et al. 2024, Asynchronous Local-SGD Training for Language Modeling, Delayed Nesterov].
    """

    class Config(Parameters, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.7
        """Outer learning rate. Larger: faster, less stable."""
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """β, memory of about 1 / (1 - momentum) windows. Larger: faster where progress is steady."""
        window: Annotated[int, msgspec.Meta(ge=1)] = 4
        """N, arrivals per refresh: how many contribute. Larger: steadier momentum, smaller steps."""
        spread: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
        """c, at most 1 / window: part of the momentum with each arrival. Larger: smoother path, more of it out of
        date."""

        def __post_init__(self) -> None:
            if self.spread * self.window > 1 + 1e-9:
                raise BadParameterError(
                    f"spread <= 1 / window does not hold: spread = {self.spread}, window = {self.window}"
                )

    config: Config
    moments = ("delayed-nesterov.m",)

    def increment(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        c = self.config
        m_BD, b_BD = st.state("delayed-nesterov.m", D), st.state("delayed-nesterov.b", D)
        k_B = st.state("delayed-nesterov.k", ctx.t.to(torch.int64))
        k_B += 1
        b_BD += D
        is_full_B1 = (k_B % c.window == 0).to(D.device)[:, None]
        m_BD.copy_(torch.where(is_full_B1, c.momentum * m_BD + b_BD / c.window, m_BD))
        b_BD.masked_fill_(is_full_B1, 0.0)
        share_B1 = c.spread + (1.0 - c.spread * c.window) * is_full_B1.to(D)
        return c.lr * (share_B1 * c.momentum * m_BD + D / c.window)


class FedOpt(TrainedOuter, Component):
    """Apply Adagrad, Adam or Yogi to the progress of each round.

        m ← β₁·m + (1 − β₁)·D̄
        v ← v + D̄²                                  adagrad
        v ← β₂·v + (1 − β₂)·D̄²                      adam
        v ← v − (1 − β₂)·D̄²·sign(v − D̄²)            yogi
        φ ← φ + lr·m / (√v + τ)

    D̄ = x − φ is the progress of local steps and mixing since the anchor φ. m starts at zero and v at τ², so the store
    keeps v − τ². There is no bias correction. If D̄ is far above τ, a coordinate moves by up to lr per round, so choose
    lr as the size of a useful move. If τ is far above D̄, this is momentum SGD with a step between lr/(2τ) and lr/τ.
    Yogi lowers v more slowly than Adam, so it remembers a rare large D̄ for longer. Adagrad never forgets. Running
    statistics are only averaged. Cost: O(B·D), memory for m, v and φ.
    Source: [Reddi et al. 2021, Adaptive Federated Optimization].
    """

    class Config(Parameters, frozen=True):
        rule: Literal["adagrad", "adam", "yogi"] = "adam"
        """How v is updated: as a sum, as a running mean, or as a mean that falls slowly."""
        lr: Annotated[float, msgspec.Meta(gt=0, le=100)] = 0.03
        """Move of a coordinate per round. Larger: faster, less stable."""
        beta1: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """Memory of the mean. Larger: less noise, later to turn."""
        beta2: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.99
        """Memory of squares (not of adagrad). Larger: steadier step sizes, slower to adapt."""
        tau: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.001
        """τ, damping of the adaptivity. Larger: closer to momentum SGD, smaller steps. Too small: coordinates with
        hardly any progress move as far as all others."""

    config: Config
    moments = ("fedopt.m", "fedopt.v_over_tau2")

    def increment(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        c = self.config
        m_BD, over_BD = st.state("fedopt.m", D), st.state("fedopt.v_over_tau2", D)
        m_BD.lerp_(D, 1.0 - c.beta1)
        over_tau2 = D * D - c.tau**2
        if c.rule == "adagrad":
            over_BD.addcmul_(D, D)
        elif c.rule == "adam":
            over_BD.lerp_(over_tau2, 1.0 - c.beta2)
        else:
            over_BD.sub_((1.0 - c.beta2) * D * D * (over_BD - over_tau2).sign_())
        root_BD = (over_BD + c.tau**2).clamp_min_(0.0).sqrt_()
        return c.lr * m_BD / root_BD.add_(c.tau)


class SlowMo(TrainedOuter, Component):
    """Apply heavy-ball momentum to the progress of each round, in units of the inner learning rate.

        u ← β·u + D̄/γ_t
        φ ← φ + α·γ_t·u

    D̄ = x − φ is the progress of local steps and mixing since the anchor φ. γ_t is the learning rate of the local step
    in this round, and u starts at zero. Unlike in `diloco` there is no look-ahead, and the momentum shrinks when γ
    decays. Steady progress is multiplied by α/(1 − β). β = 0 and α = 1 give `average`. Running statistics are only
    averaged. Cost: O(B·D), memory for u and φ.
    Source: [Wang, Tantia, Ballas & Rabbat 2020, SlowMo: Improving Communication-Efficient Distributed SGD with Slow
    Momentum].
    """

    class Config(Parameters, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 1.0
        """Slow learning rate. Larger: faster, less stable. Usually 1."""
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.5
        """β, memory of about 1 / (1 - momentum) rounds. Larger: faster where progress is steady, overshoots where it is
        not."""

    config: Config
    moments = ("slowmo.u",)

    def increment(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        rate_B1 = ctx.lr.to(D)[:, None]
        u_BD = st.state("slowmo.u", D)
        u_BD *= self.config.momentum
        u_BD += D / rate_B1
        return self.config.lr * rate_B1 * u_BD


class CO2(TrainedOuter, Component):
    """Apply clipped momentum to progress that is one round late, and discount it by how far the model has moved since.

        Λ = 1 + ‖φ − φ⁻‖ / ‖D̄‖
        m ← β·m + D̄/Λ
        φ ← φ + α·clip(m, −c, c)

    Use it with algorithm `shared-progress` and `protocol.overlap = 1`. D̄ is then the mean progress of local steps from
    φ⁻, the anchor before the last outer step. Λ is the staleness gap, and m starts at zero. The gap damps the
    oscillation that the delay causes. Steady progress is multiplied by the s with s·(1 + s) = α/(1 − β). Keep α at
    most 1 − β, unless the local steps of a round move the model only a little. The authors' default is α = 1.

    The paper measures the gap against H times the first local step. This implementation uses D̄, so all peers get the
    same Λ. The authors' code uses a constant. Running statistics are only averaged. Cost: O(B·D), memory for m and φ.
    Source: [Sun et al. 2024, CO2: Efficient Distributed Training with Full Communication-Computation Overlap].
    """

    class Config(Parameters, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.5
        """Outer learning rate. Larger: faster, less stable."""
        momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.5
        """β, memory of about 1 / (1 - momentum) rounds. Larger: faster where progress is steady, overshoots where it is
        not."""
        clip: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 1.0
        """c, limit of each entry of the momentum. Smaller: more stable, but slower."""

    config: Config
    moments = ("co2.m",)

    def increment(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        c, m_BD = self.config, st.state("co2.m", D)
        moved_B, progress_B = c.lr * row_norms(m_BD.clamp(-c.clip, c.clip), ctx.space), row_norms(D, ctx.space)
        share_B1 = (progress_B / (progress_B + moved_B).clamp_min(1e-300)).to(D)[:, None]
        m_BD *= c.momentum
        m_BD += share_B1 * D
        return c.lr * m_BD.clamp(-c.clip, c.clip)
