"""Sharpness-aware minimization (SAM), the local step of DFedSAM and DFedSAM-MGS."""

from typing import Annotated

import msgspec

from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.steps.gradient_step import (
    GradientConfig,
    GradientStep,
    Oracle,
    widened,
)
from aggregation.steps.optimizers import HeavyBall, heavy_ball
from aggregation.store import Store

# B nodes, D entries of the model


class SAM(GradientStep):
    """Sharpness-aware minimisation: follow the gradient at the worst point within a small ball around x.

        g = ∇F(x; ξ_h),    ε = ρ·g / (‖g‖ + 10⁻¹²)
        v ← m·v + ∇F(x + ε; ξ_h) + wd·x,    x ← x − η_t·v,    η_t = lr·decay^t

    t is the local round. ‖g‖ is one norm over all parameters, summed in float64. Both gradients use the same
    mini-batch, and only the first updates running statistics. Weight decay uses x, not x + ε. v restarts at zero in
    every round. `adaptive` scales the ball by each weight: ε = ρ·x²g / (‖ |x|·g ‖ + 10⁻¹²). A zero gradient gives
    ε = 0, and ρ = 0 is SGD. The benefit is that flat minima stay good when models are averaged. The distance between
    models does not shrink. With several gossip steps per round this is DFedSAM-MGS. Cost per step: two gradients and
    O(B·D), memory for x + ε, and for v if m > 0.
    Source: [Shi et al. 2023, Improving the Model Consistency of Decentralized Federated Learning]; [Foret et
    al. 2021, Sharpness-Aware Minimization for Efficiently Improving Generalization]; adaptive [Kwon et al. 2021, ASAM].
    """

    class Config(GradientConfig, frozen=True):
        momentum: HeavyBall = 0.0
        rho: Annotated[float, msgspec.Meta(ge=0, le=100)] = 0.05
        """Radius of the ball. Larger: flatter minima, less exact gradients; too large does not learn. 0: SGD at twice
        the price. Adaptive radii are about ten times larger."""
        adaptive: bool = False
        """Scale the ball by each weight (ASAM), so that the scale of weights does not matter."""

    config: Config
    passes = 2

    def begin(self, st: Store, ctx: Ctx) -> None:
        if self.config.momentum:
            st.state("sam.v", st["x"]).zero_()

    def gradient(self, st: Store, oracle: Oracle, h: int, ctx: Ctx) -> tuple[Tensor, Tensor]:
        """Return the gradient at x + ε and the loss at x."""
        g_BD, loss_B = oracle(st["x"], h)
        climbed_BD = ascent_point(st["x"], g_BD, self.config.rho, adaptive=self.config.adaptive)
        return oracle(climbed_BD, h)[0], loss_B

    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        return heavy_ball(st, "sam.v", self.decayed(st, g, ctx), self.config.momentum)


def ascent_point(x_BD: Tensor, g_BD: Tensor, rho: float, *, adaptive: bool = False) -> Tensor:
    """Return x + ε, [B, D] as a new tensor: the step of length ρ along the gradient, which is zero at buffers."""
    scaled_BD = x_BD.abs() * g_BD if adaptive else g_BD
    norm_B1 = torch.linalg.vector_norm(widened(scaled_BD), dim=1, keepdim=True)
    climb_BD: Tensor = scaled_BD * (rho / (norm_B1 + 1e-12)).to(x_BD)
    if adaptive:
        climb_BD *= x_BD.abs()
    climb_BD += x_BD
    return climb_BD
