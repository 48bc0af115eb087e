"""Standard optimizers as local steps: SGD, momentum, two forms of Adam and Lion, and growing batches for any."""

from typing import Annotated, Any

import msgspec

from aggregation.errors import build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx
from aggregation.steps import registry
from aggregation.steps.gradient_step import (
    Direction,
    FinishedRows,
    GradientConfig,
    GradientStep,
    Oracle,
    add_losses,
    as_column,
    pieces_of,
    widened,
)
from aggregation.store import Store
from aggregation.vector_pool import in_pieces
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, D entries of the model

HeavyBall = Annotated[float, msgspec.Meta(ge=0, lt=1, description="m. The step grows to lr / (1 - m) within a round.")]


class SGD(GradientStep):
    """Stochastic gradient descent, with optional heavy-ball momentum.

        v ← m·v + ∇F(x; ξ_h) + wd·x,    x ← x − η_t·v,    η_t = lr·decay^t

    t is the local round, and wd the weight decay. v restarts at zero in every round, because momentum from before the
    mix points away from the mixed model. `keep` carries v over, as in the code of A²CiD² and of variance correction.
    Cost per step: one gradient and O(B·D), memory for v if m > 0.
    Source: [Polyak 1964, Some methods of speeding up the convergence of iteration methods]; restart of v per round as
    in DFedAvgM [Sun, Li & Wang 2021, Decentralized Federated Averaging].
    """

    traits = frozenset({Trait.SGD})

    class Config(GradientConfig, frozen=True):
        momentum: HeavyBall = 0.0
        keep: bool = False
        """Whether v is kept across mixing. Better if rounds have few steps."""

    config: Config

    @property
    def moments(self) -> tuple[str, ...]:
        return ("sgd.v",) if self.config.momentum and self.config.keep else ()

    def begin(self, st: Store, ctx: Ctx) -> None:
        if self.config.momentum and not self.config.keep:
            st.state("sgd.v", st["x"]).zero_()

    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        return heavy_ball(st, "sgd.v", self.decayed(st, g, ctx), self.config.momentum)


def heavy_ball(st: Store, name: str, g_BD: Tensor, momentum: float) -> Tensor:
    """Update the velocity v ← m·v + g, stored under `name`, and return it. With m = 0 return g and store nothing."""
    if not momentum:
        return g_BD
    v_BD = st.state(name, st["x"])
    v_BD *= momentum
    v_BD += g_BD
    return v_BD


class Momentum(GradientStep):
    """Follow an exponential moving average of the gradients, which is less noisy but lags behind.

        m ← β·m + (1 − β)·(∇F(x; ξ_h) + wd·x),    x ← x − η_t·m,    η_t = lr·decay^t / (⌊t/hold⌋ + 1)

    t is the local round, and hold = 0 omits the last factor. m starts at zero and is kept across rounds. This lowers
    the variance of honest steps to (1 − β)/(1 + β) of a gradient's, which leaves attackers less room to hide. There is
    no bias correction, so the first 1/(1 − β) steps are short. Unlike with heavy-ball momentum (`sgd`), the step does
    not grow with β. Cost per step: one gradient and O(B·D), memory for m.
    Source: [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient Overhead].
    """

    class Config(GradientConfig, frozen=True):
        beta: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """Memory of the running mean, about 1 / (1 - beta) steps. Larger: less noise, slower to start and to turn. 0:
        plain SGD."""
        hold: Annotated[int, msgspec.Meta(ge=0)] = 0
        """Rounds for which the learning rate stays at lr, then at lr/2, lr/3 and so on. Smaller: settles earlier, may
        stop too soon. 0: constant."""

    config: Config
    moments = ("momentum.m",)

    def rate(self, t: Tensor) -> Tensor:
        rate_B = super().rate(t)
        return rate_B / (t // self.config.hold + 1) if self.config.hold else rate_B

    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        m_BD = st.state("momentum.m", st["x"])
        return m_BD.lerp_(self.decayed(st, g, ctx), 1.0 - self.config.beta)


class Adam(GradientStep):
    """AdamW: follow the running mean of the gradients, scaled per coordinate by their running magnitude.

        k ← k + 1
        m ← β₁·m + (1 − β₁)·∇F(x; ξ_h),      m̂ = m / (1 − β₁^k)
        s ← β₂·s + (1 − β₂)·∇F(x; ξ_h)²,     ŝ = s / (1 − β₂^k)
        x ← x − η_t·(m̂ / (√ŝ + ε) + wd·x),   η_t = lr·decay^t

    t is the local round, and k counts the node's steps in all rounds. m, s and k are kept across rounds and are not
    mixed, as in the inner optimizer of DiLoCo. Weight decay is decoupled. The scale of the gradient cancels, so each
    coordinate moves by about lr per step. A step that replaces c usual ones adds c to k, and uses β₁^c and β₂^c.
    Cost per step: one gradient and O(B·D), memory for m and s.
    Source: [Kingma & Ba 2015, Adam: A Method for Stochastic Optimization]; decoupled decay [Loshchilov &
    Hutter 2019, Decoupled Weight Decay Regularization].
    """

    traits = frozenset({Trait.BOUNDED, Trait.SCALE_FREE, Trait.ADAM_MOMENTS})

    class Config(GradientConfig, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=1000)] = 0.001
        """Highest learning rate. Larger: faster, less stable."""
        beta1: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """Memory of the mean of gradients. Larger: less noise, later to turn."""
        beta2: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.999
        """Memory of the mean of squares. Larger: steadier step sizes, slower to adapt to new ones."""
        epsilon: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1e-8
        """Added to the root of the mean of squares. Larger: closer to SGD with momentum; too small: coordinates that
        hardly have a gradient move as far as all others."""

    config: Config
    decays_gradient = False
    moments = ("adam.k", "adam.m", "adam.s")

    def follow(self, st: Store, g: Tensor, ctx: Ctx, direction: Direction | None = None) -> None:
        is_plain = type(self) is Adam and direction is None  # a subclass may change `update`
        if not (is_plain and self._follow_in_c(st, g, ctx)):
            super().follow(st, g, ctx, direction)

    def _follow_in_c(self, st: Store, g: Tensor, ctx: Ctx) -> bool:
        """Do `follow` in one pass, if C can. torch takes the root, because its last bit differs from that of C."""
        x_BD, c = st["x"], self.config
        k_B = st.state("adam.k", torch.zeros(len(x_BD), dtype=torch.int64))
        vectors = x_BD, g, st.state("adam.m", x_BD), st.state("adam.s", x_BD)
        if not kernels.takes_entries(*vectors) or g.shape != x_BD.shape:
            return False
        stride = 1 if ctx.stride is None else int(ctx.stride)
        k_B += stride
        start_m, start_s = (1.0 - beta ** int(k_B) for beta in (c.beta1, c.beta2))
        whole = slice(0, x_BD.shape[1])
        decays = [(whole, 0.0)]
        if c.weight_decay:
            decays = [(span, c.weight_decay) for span in ctx.space.trained]
            decays += [(span, 0.0) for span in ctx.space.untrained]
        for span, decay in decays:
            for columns in in_pieces(span):
                x, gradient, m, s = vectors if columns == whole else (one[:, columns] for one in vectors)
                root = torch.empty_like(x)
                kernels.on_entries("adam_moments", (gradient, m, s, root), (c.beta1**stride, c.beta2**stride, start_s))
                kernels.on_entries("adam_move", (x, m, root.sqrt_()), (start_m, c.epsilon, decay, ctx.lr), models=[x])
        return True

    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        x_BD, c = st["x"], self.config
        k_B = st.state("adam.k", torch.zeros(len(x_BD), dtype=torch.int64))
        m_BD, s_BD = st.state("adam.m", x_BD), st.state("adam.s", x_BD)
        if ctx.stride is None:
            k_B += 1
            m_BD.lerp_(g, 1.0 - c.beta1)
            s_BD.mul_(c.beta2).addcmul_(g, g, value=1.0 - c.beta2)
        else:
            k_B += ctx.stride
            for b, stride in enumerate(ctx.stride.tolist()):  # by row, so that its bits do not depend on the batch
                m_BD[b].lerp_(g[b], 1.0 - c.beta1**stride)
                s_BD[b].mul_(c.beta2**stride).addcmul_(g[b], g[b], value=1.0 - c.beta2**stride)
        # float64 on [B]: 1 − β₂ would lose half of its digits in float32
        start_m_B1, start_s_B1 = (as_column(1.0 - beta ** k_B.double(), x_BD) for beta in (c.beta1, c.beta2))
        d_BD = (s_BD / start_s_B1).sqrt_().add_(c.epsilon)
        for columns in pieces_of(x_BD):
            d_BC = d_BD[:, columns]
            torch.div(self._followed(m_BD[:, columns] / start_m_B1, g[:, columns]), d_BC, out=d_BC)
        if c.weight_decay:
            for span in ctx.space.trained:
                d_BS, x_BS = d_BD[:, span], x_BD[:, span]
                for columns in pieces_of(x_BS):
                    d_BS[:, columns] += c.weight_decay * x_BS[:, columns]
        return d_BD

    def _followed(self, mean: Tensor, g: Tensor) -> Tensor:
        """Return the numerator of the step, given m̂ and the gradient. May overwrite `mean`."""
        return mean


class QuasiHyperbolicAdam(Adam):
    """Run `adam` on a mix of the current gradient and a slow momentum, which outlasts many local steps.

        x ← x − η_t·(((1 − ω)·∇F(x; ξ_h) + ω·m̂) / (√ŝ + ε) + wd·x),   m̂ and ŝ as in `adam`

    After H local steps, the share β₁^H of m is left from the last exchange. For H = 32 that is 3 % with β₁ = 0.9, and
    97 % with β₁ = 0.999. So if algorithm `des-loc` mixes m, all peers keep following a common direction. The gradient's
    share lets the step still turn quickly. ω = 1 is `adam`.

    This is the form of MT-DAO with one momentum, and not the general one with several. The paper's experiments build on
    ADOPT instead of Adam, and clip gradients. Cost: that of `adam`.
    Source: [Iacob et al. 2025, MT-DAO: Multi-Timescale Distributed Adaptive Optimizers with Local Updates]; [Ma &
    Yarats 2019, Quasi-hyperbolic momentum and Adam for deep learning].
    """

    traits = frozenset({Trait.ADAM_MOMENTS})

    class Config(Adam.Config, frozen=True):
        beta1: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.999
        """Memory of the slow momentum. Larger: less drift, later to turn."""
        omega: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.9
        """ω, share of the slow momentum. Larger: less drift, more overshoot."""

    config: Config

    def _followed(self, mean: Tensor, g: Tensor) -> Tensor:
        return mean.lerp_(g, 1.0 - self.config.omega)


class Lion(GradientStep):
    """Move every coordinate by the same amount, along the sign of a mix of gradient and momentum.

        c = sign(β₁·m + (1 − β₁)·∇F(x; ξ_h))
        m ← β₂·m + (1 − β₂)·∇F(x; ξ_h)
        x ← x − η_t·(c + wd·x),   η_t = lr·decay^t

    t is the local round. Only the sign counts, so the size of gradients does not matter. If gradient and momentum are
    both zero, c is 0. m is kept across rounds and is not mixed. Weight decay is decoupled. Choose lr three to ten times
    smaller than for Adam, and wd larger by the same factor. In the algorithm `distributed-lion`, peers vote on c. Cost
    per step: one gradient and O(B·D), memory for m.
    Source: [Chen et al. 2023, Symbolic Discovery of Optimization Algorithms].
    """

    traits = frozenset({Trait.SCALE_FREE})

    class Config(GradientConfig, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=1000)] = 0.0003
        """Largest move of each coordinate per step. Larger: faster, more jitter."""
        beta1: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
        """Share of the momentum in c. Larger: less noise, later to turn."""
        beta2: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.99
        """Memory of the momentum. Larger: less noise, slower to forget."""

    config: Config
    decays_gradient = False
    moments = ("lion.m",)

    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        c_BD = vote(st.state("lion.m", st["x"]), g, self.config.beta1, self.config.beta2)
        return self.decayed(st, c_BD, ctx)


def vote(m_BD: Tensor, g_BD: Tensor, beta1: float, beta2: float) -> Tensor:
    """Return c = sign(β₁·m + (1 − β₁)·g) in {−1, 0, 1}, [B, D]; then move m by the gradient, in place."""
    c_BD = torch.lerp(m_BD, g_BD, 1.0 - beta1).sign_()
    m_BD.lerp_(g_BD, 1.0 - beta2)
    return c_BD


BATCHES = "growing-batches.a"


class GrowingBatches:
    """Run another local step on the mean gradient of `a` mini-batches, and increase `a` as gradients get noisier.

        ḡ = 1/a Σ_{j ≤ a} g_j,   x ← step(x, ḡ)
        a ← max(a, min(most, ⌈V / (θ² G)⌉)),   V = Σ_h ‖g_h − m‖² / (n − 1),   G = ‖m‖² − V/n,   after each round

    g_h are the gradients of the round's n mini-batches, and m is their mean. Early in training one mini-batch gives a
    good direction. Near the optimum it is mostly noise, and only a mean of many is useful. `method.local_steps` counts
    mini-batches, so a round takes the same time and does fewer, better steps. Gradients are accumulated, so memory does
    not grow with the batch. The paper also merges several models on one device, which is not implemented. Cost: that of
    the inner step, memory for two vectors.
    Source: [Kutuzov et al. 2025, AdLoCo: Adaptive Batching Significantly Improves Communications Efficiency and
    Convergence for Large Language Models], its adaptive batches with accumulated gradients.
    """

    traits = frozenset({Trait.WRAPS_STEP})

    class Config(Parameters, frozen=True):
        step: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "sgd"})
        """Table with the `name` of a local step that follows gradients, and its parameters."""
        noise: Annotated[float, msgspec.Meta(gt=0, le=1000)] = 1.0
        """θ, accepted noise of a step's gradient, relative to its length. Larger: batches grow later."""
        most: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 16
        """Most mini-batches of a step. Larger: fewer steps near the end."""

        def __post_init__(self) -> None:

            check_nested(registry, self.step)
            name = self.step["name"]
            if registry.is_builtin(name) and not issubclass(registry.piece(name), GradientStep):
                raise ValueError(f"local step {name!r} does not follow one gradient at a time")

    def __init__(self, config: Config) -> None:

        self.config = config
        inner = build_nested(registry, config.step)
        assert isinstance(inner, GradientStep)
        self._inner = inner
        self.moments = getattr(inner, "moments", ())
        self.passes = getattr(inner, "passes", 1)

    def rate(self, t: Tensor) -> Tensor:
        return self._inner.rate(t)

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:
        """Process H [B] mini-batches, and step whenever a node has accumulated enough of them."""
        a_B = st.state(BATCHES, torch.zeros(len(H), dtype=torch.int64)).clamp_min(1)
        loss_B = st["x"].new_zeros(H.shape)
        sum_BD, whole_BD = torch.zeros_like(st["x"]), torch.zeros_like(st["x"])
        squares_B, num_B = torch.zeros(len(H), dtype=torch.float64), torch.zeros_like(H)
        spent = FinishedRows(st, H)
        self._inner.begin(st, ctx)
        for h in range(int(H.max()) if len(H) else 0):
            spent.save_finished(h)
            g_BD, now_B = self._inner.gradient(st, oracle, h, ctx)
            goes_on_B = h < H
            is_over_B = ~goes_on_B
            sum_BD += g_BD
            whole_BD += g_BD.masked_fill(is_over_B.to(g_BD.device)[:, None], 0.0)
            squares_B += widened(g_BD).square().sum(dim=1).cpu().masked_fill(is_over_B, 0.0)
            num_B += 1
            add_losses(loss_B, now_B, is_over_B)
            is_due_B = (num_B >= a_B) | (h + 1 >= H)
            self._follow(st, sum_BD / as_column(num_B, sum_BD), ctx, direction, is_due_B)
            sum_BD.masked_fill_(is_due_B.to(sum_BD.device)[:, None], 0.0)
            num_B.masked_fill_(is_due_B, 0)
        spent.restore_finished()
        self._inner.end(st, H, ctx)
        st[BATCHES] = self._grown(a_B, whole_BD, squares_B, H)
        return loss_B.cpu().double() / H.clamp_min(1)

    def _follow(self, st: Store, g: Tensor, ctx: Ctx, direction: Direction | None, is_due_B: Tensor) -> None:
        """Do a step for the nodes `is_due_B`. The rows of all other nodes stay unchanged."""
        if bool(is_due_B.any()):
            waiting = FinishedRows(st, (~is_due_B).long() - 1)
            waiting.save_finished(0)
            self._inner.follow(st, g, ctx, direction)
            waiting.restore_finished()

    def _grown(self, a_B: Tensor, whole_BD: Tensor, squares_B: Tensor, H: Tensor) -> Tensor:
        """Return how many mini-batches the next round's steps take."""
        n_B = H.double()
        mean_B = widened(whole_BD).square().sum(dim=1).cpu() / n_B.clamp_min(1).square()
        noise_B = (squares_B - n_B * mean_B).clamp_min(0.0) / (n_B - 1).clamp_min(1)
        signal_B = (mean_B - noise_B / n_B.clamp_min(1)).clamp_min(1e-300)
        wanted_B = (noise_B / (self.config.noise**2 * signal_B)).ceil().clamp(1, self.config.most).long()
        return a_B.maximum(wanted_B.where(n_B > 1, a_B))
