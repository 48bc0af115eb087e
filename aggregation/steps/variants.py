"""Local steps that evaluate the loss at several points: FedSpeed, APFL and zeroth-order steps."""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.seeding import rng
from aggregation.steps.gradient_step import (
    Direction,
    FinishedRows,
    GradientConfig,
    GradientStep,
    Oracle,
    add_losses,
    as_column,
    loss_at,
    widened,
)
from aggregation.steps.sam import ascent_point
from aggregation.steps.schedule import RateConfig
from aggregation.store import Store
from topology.errors import BadParameterError
from topology.traits import Trait

# B nodes, D entries of the model, K directions, R seeds


class FedSpeed(GradientStep):
    """Stay near the mixed model x⁰ with a proximal term, and correct the bias of that term.

        g̃ = (1 − α)·∇F(x; ξ_h) + α·∇F(x + ρ·g/(‖g‖ + 10⁻¹²); ξ_h),   g = ∇F(x; ξ_h)
        x ← x − η_t·(g̃ + wd·x − ĝ + (x − x⁰)/λ),   H times,   η_t = lr·decay^t
        then   ĝ ← ĝ − (x − x⁰)/λ,   x ← x − λ·ĝ

    t is the local round, and x⁰ the model at its start. ĝ starts at zero, is kept across rounds and is never sent. It
    converges to the node's local gradient at the agreed model. On a complete graph these cancel (Σ ĝ = 0), so no node
    pulls towards its local minimum. On a sparse graph, models keep a distance of the order of λ. The last line undoes
    the pull to x⁰ and gives the model that is sent. A node with H = 0 sends x unchanged. Running statistics are not
    perturbed and do not count in x − x⁰.

    The sum of all moves acts as a momentum of about 1 − H·lr/λ per round. So a λ below H·lr hardly trains, two to five
    times H·lr is fast, and a much larger λ oscillates for long. The proximal step needs lr < 2λ. Cost per step: two
    gradients (one if ρ = 0) and O(B·D), memory for ĝ, and for x⁰ during training.
    Source: [Sun et al. 2023, FedSpeed: Larger Local Interval, Less Communication Round, and Higher Generalization
    Accuracy]; with neighbours in place of a server [Li et al. 2023, DFedADMM: Dual Constraints Controlled Model
    Inconsistency for Decentralized Federated Learning].
    """

    class Config(GradientConfig, frozen=True):
        lam: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 4.0
        """λ. Smaller: stays nearer to the mixed model, learns less per round. Larger: swings for longer. Two to five
        times lr times the local steps of a round."""
        rho: Annotated[float, msgspec.Meta(ge=0, le=100)] = 0.05
        """Radius of the climb, as in sam. Larger: flatter minima. 0: one gradient."""
        alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
        """Share of the gradient after the climb. 1: as in sam. Smaller: more exact at x."""

        def __post_init__(self) -> None:
            if self.lr >= 2 * self.lam:
                raise BadParameterError(f"lr < 2 lam does not hold: lr = {self.lr}, lam = {self.lam}")

    config: Config

    @property
    def passes(self) -> int:
        return 2 if self.config.rho and self.config.alpha else 1

    def begin(self, st: Store, ctx: Ctx) -> None:
        st["fedspeed.x0"] = st["x"].clone()

    def gradient(self, st: Store, oracle: Oracle, h: int, ctx: Ctx) -> tuple[Tensor, Tensor]:
        c = self.config
        g_BD, loss_B = oracle(st["x"], h)
        if c.rho == 0.0 or c.alpha == 0.0:
            return g_BD, loss_B
        climbed_BD = ascent_point(st["x"], g_BD, c.rho)
        if c.alpha == 1.0:
            return oracle(climbed_BD, h)[0], loss_B
        g_BD = g_BD * (1.0 - c.alpha)  # a copy: the oracle may overwrite its last result
        return g_BD.add_(oracle(climbed_BD, h)[0], alpha=c.alpha), loss_B

    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        x_BD, x0_BD = st["x"], st["fedspeed.x0"]
        d_BD = self.decayed(st, g, ctx) - st.state("fedspeed.force", x_BD)
        for span in ctx.space.trained:
            d_BD[:, span] += (x_BD[:, span] - x0_BD[:, span]) / self.config.lam
        return d_BD

    def end(self, st: Store, H: Tensor, ctx: Ctx) -> None:
        x_BD, x0_BD = st["x"], st.pop("fedspeed.x0")
        force_BD = st.state("fedspeed.force", x_BD)
        idle_B1 = (H == 0).to(x_BD.device)[:, None]
        for span in ctx.space.trained:
            force_BD[:, span] -= (x_BD[:, span] - x0_BD[:, span]) / self.config.lam
            x_BD[:, span] -= (self.config.lam * force_BD[:, span]).masked_fill(idle_B1, 0.0)


class APFL(Component):
    """Train the shared model with SGD, and a private model that improves the mixture of both on local data.

        x ← x − η ∇F(x; ξ_h)
        v ← v − η α ∇F(v̄; ξ_h),   v̄ = α v + (1 − α) x,   with x from before this step
        α ← clip(α − η ⟨v − x, ∇F(v̄; ξ_0)⟩, 0, 1),   once per round, with its first mini-batch

    Only x is sent and mixed, while v and α stay local. v̄ is the model to use (`personal`). It mixes weights, not
    outputs, and has the running statistics of x. α near 1 means that the node does better alone, and α near 0 that
    nothing is personal. v starts as x in the first round, so α cannot move until they differ. η = lr·decay^t in round
    t. An algorithm's `direction` applies only to the gradient of x. Cost per step: two gradients and O(B·D).
    Source: [Deng, Kamani & Mahdavi 2020, Adaptive Personalized Federated Learning].
    """

    class Config(RateConfig, frozen=True):
        alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.5
        """alpha at the start: share of the private model. Larger: more personal from the beginning. At 0, v learns
        nothing until alpha has moved."""
        adapt: bool = True
        """Learn alpha by gradient descent. False: it stays, for a share that is known."""

    config: Config

    traits = frozenset({Trait.PERSONAL})
    passes = 2

    def rate(self, t: Tensor) -> Tensor:
        return self.config.rate(t)

    def personal(self, st: Store) -> Tensor:
        """Return v̄ [B, D], the model that each node should use. It is x for a node that has not trained yet."""
        if "apfl.v" not in st:
            return st["x"].clone()
        has_begun_B = st["apfl.has_begun"].to(st["x"].device)
        return _mixture(st).where(has_begun_B[:, None], st["x"])

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:
        x_BD = st["x"]
        v_BD = self._private(st, ctx)
        num_steps = int(H.max()) if len(H) else 0
        loss_B = x_BD.new_zeros(H.shape)
        rate_B1 = as_column(ctx.lr, x_BD)
        spent = FinishedRows(st, H)
        for h in range(num_steps):
            spent.save_finished(h)
            mixture_BD = _mixture(st)
            before_BD = v_BD - x_BD
            g_BD, now_B = oracle(x_BD, h)
            x_BD -= rate_B1 * (g_BD if direction is None else direction(g_BD))
            add_losses(loss_B, now_B, h >= H)
            g_BD, _ = oracle(mixture_BD, h)
            alpha_B = st["apfl.alpha"]
            v_BD -= rate_B1 * as_column(alpha_B, x_BD) * g_BD
            if h == 0 and self.config.adapt:
                slope_B = torch.linalg.vecdot(widened(before_BD), widened(g_BD)).to(alpha_B.device)
                alpha_B.sub_(ctx.lr.to(alpha_B) * slope_B).clamp_(0.0, 1.0)
        spent.restore_finished()
        has_trained_B1 = (H > 0).to(x_BD.device)[:, None]
        for span in ctx.space.spans("buffer"):
            v_BD[:, span] = x_BD[:, span].where(has_trained_B1, v_BD[:, span])
        return loss_B.cpu().double() / H.clamp_min(1)

    def _private(self, st: Store, ctx: Ctx) -> Tensor:
        """Return v. Nodes that train for the first time get v = x and the initial α."""
        has_begun_B = st.state("apfl.has_begun", ctx.t > 0)
        v_BD, alpha_B = st.state("apfl.v", st["x"]), st.state("apfl.alpha", ctx.lr)
        if not bool(has_begun_B.all()):
            v_BD.copy_(v_BD.where(has_begun_B.to(v_BD.device)[:, None], st["x"]))
            alpha_B.masked_fill_(~has_begun_B, self.config.alpha)
            has_begun_B.fill_(True)
        return v_BD


def _mixture(st: Store) -> Tensor:
    x_BD = st["x"]
    return x_BD + as_column(st["apfl.alpha"], x_BD) * (st["apfl.v"] - x_BD)


DRAWN_BITS = 40
"""Random bits of a seed. The bits above them count rounds, so seeds of later rounds are larger."""
MAX_ROUNDS = 1 << 22


def new_seeds(ctx: Ctx, rows: int, h: int) -> Tensor:
    """Return the seed of each row's directions in step `h`, int64 [B], at least 1."""
    draws = [torch.randint(1, 1 << DRAWN_BITS, (1,), generator=ctx.rng(row, f"directions {h}")) for row in range(rows)]
    drawn = torch.cat(draws) if draws else torch.empty(0, dtype=torch.int64)
    return drawn + (ctx.t.to(drawn) % MAX_ROUNDS << DRAWN_BITS)


def directions(seeds: Sequence[int], k: int, width: int) -> Tensor:
    """Return direction number `k` of each seed, standard normal, float32 [R, D].

    They are drawn on the CPU, so machines of one kind with the same version of torch get the same bits.
    """
    return torch.stack(
        [torch.randn(width, generator=rng(seed, "directions", k, 0, "z"), dtype=torch.float32) for seed in seeds]
    )


SLOPES, SEED = "zeroth-order.p", "zeroth-order.seed"


class ZerothOrder(GradientStep):
    """Estimate the gradient from loss differences along random directions, without a backward pass.

        p_k = (F(x + ε z_k; ξ_h) − F(x − ε z_k; ξ_h)) / 2ε,   z_k ~ N(0, I)
        g = 1/K Σ_k p_k z_k,   x ← x − η_t (g + wd·x)

    E g is the gradient of F smoothed over a ball of radius about ε √D, or the exact gradient if F is quadratic. Its
    variance is (D + 1)/K times ‖∇F‖², so the learning rate must be about K/(K + D + 1) times that of SGD. The loss need
    not be differentiable. One seed gives all directions of a step. So p and the seed determine g, and the store keeps
    them for the algorithm `one-byte-zo`. Buffers and frozen parameters are not perturbed. Cost per step: 2K losses and
    O(K·B·D), memory for one direction at a time.
    Source: [Spall 1992, Multivariate Stochastic Approximation Using a Simultaneous Perturbation Gradient
    Approximation]; [Nesterov & Spokoiny 2017, Random Gradient-Free Minimization of Convex Functions].
    """

    traits = frozenset({Trait.SLOPES})

    class Config(GradientConfig, frozen=True):
        epsilon: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1e-3
        """ε. Larger: smoother and biased. Smaller: rounding of losses counts."""
        directions: Annotated[int, msgspec.Meta(ge=1, le=4096)] = 8
        """K. More: less noise and larger steps, for 2 K losses per step."""

    config: Config

    @property
    def passes(self) -> float:
        return 2 * self.config.directions / 3  # a loss costs a third of a gradient

    def gradient(self, st: Store, oracle: Oracle, h: int, ctx: Ctx) -> tuple[Tensor, Tensor]:
        """Return the estimate g and the mean of the evaluated losses."""
        x_BD = st["x"]
        seeds_B = new_seeds(ctx, len(x_BD), h)
        g_BD, loss_B = torch.zeros_like(x_BD), torch.zeros(len(x_BD), dtype=torch.float64)
        slopes = []
        for k in range(self.config.directions):
            z_BD = directions(seeds_B.tolist(), k, x_BD.shape[1]).to(x_BD)
            for span in ctx.space.untrained:
                z_BD[:, span] = 0.0
            step_BD = self.config.epsilon * z_BD
            plus_BD = x_BD + step_BD
            up_B = loss_at(oracle, plus_BD, h).cpu().double()
            for span in ctx.space.spans("buffer"):  # the first evaluation of a batch updates running statistics
                x_BD[:, span] = plus_BD[:, span]
            down_B = loss_at(oracle, x_BD - step_BD, h).cpu().double()
            slopes.append((up_B - down_B) / (2 * self.config.epsilon))
            g_BD += (slopes[-1] / self.config.directions)[:, None].to(x_BD) * z_BD
            loss_B += (up_B + down_B) / (2 * self.config.directions)
        st[SLOPES], st[SEED] = torch.stack(slopes, dim=1), seeds_B
        return g_BD, loss_B

    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        return self.decayed(st, g, ctx)
