"""DADAO: accelerated asynchronous optimization by exchanges in pairs. `pairwise.py` fits its rates to a graph."""

import math
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Annotated, ClassVar

import msgspec

from aggregation.algorithms.base import Algorithm, Pattern
from aggregation.algorithms.pairwise import equal_shares
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.store import Channel, Delivery, Store
from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, D entries of the model


class DadaoFlow:
    """DADAO's flow between events in closed form: exp(M dt) − 1 for the vectors (x, x̃, y, ỹ, z, z̃), float64.

    M (see `Dadao.generator`) is block triangular. (x, x̃) and (z, z̃) relax towards each other at the rates 2η and
    α + α̃. They drive (y, ỹ), a damped oscillator: A = [[−α, α], [−θ, 0]] has the eigenvalues −α/2 ± iω with
    ω² = αθ − α²/4 > 0. A force f e^{−ρt} along ỹ' has the response p f e^{−ρt} with (A + ρ) p = θ (0, 1). So

        exp(M t) − 1 = (e^{−2ηt} − 1) P₁ + (e^{−(α+α̃)t} − 1) P₂ + (e^{−αt/2} cos ωt − 1) C + e^{−αt/2} sin(ωt)/ω · S

    with four constant matrices. In this form dt = 0 changes nothing, short times lose no digits, and long times do not
    overflow. Unlike a general matrix exponential, it gives a node the same bits in any batch.
    """

    def __init__(self, *, eta: float, alpha: float, alpha_tilde: float, theta: float, nu: float) -> None:
        self._near, self._dual, self._damping = 2 * eta, alpha + alpha_tilde, alpha / 2
        self._omega = math.sqrt(alpha * theta - alpha * alpha / 4)

        def response(rho: float) -> Tensor:
            scale = theta / (rho * (rho - alpha) + alpha * theta)
            return torch.tensor([-alpha * scale, (rho - alpha) * scale], dtype=torch.float64)

        def row(**entries: float) -> Tensor:
            names = ("x", "x_tilde", "y", "y_tilde", "z", "z_tilde")
            return torch.tensor([entries.get(name, 0.0) for name in names], dtype=torch.float64)

        down, up = alpha / self._dual, alpha_tilde / self._dual
        apart_x, apart_z = row(x=0.5, x_tilde=-0.5), row(z=-1.0, z_tilde=1.0)  # the decaying parts of the state
        rest = row(x=nu / 2, x_tilde=nu / 2, z=up, z_tilde=down)  # the constant part of ν x̃ + z
        self._p1 = torch.outer(row(x=1.0, x_tilde=-1.0), apart_x)
        self._p2 = torch.outer(row(z=-down, z_tilde=up), apart_z)
        driven = torch.stack([row(y=1.0), row(y_tilde=1.0)]) - torch.outer(response(0.0), rest)
        for part, rho, force in ((self._p1, self._near, -nu * apart_x), (self._p2, self._dual, -down * apart_z)):
            part[2:4] = torch.outer(response(rho), force)
            driven = driven - part[2:4]
        spin = torch.tensor([[-alpha / 2, alpha], [-theta, alpha / 2]], dtype=torch.float64)
        self._c: Tensor = torch.zeros(6, 6, dtype=torch.float64)
        self._s: Tensor = torch.zeros(6, 6, dtype=torch.float64)
        self._c[2:4] = driven
        self._s[2:4] = spin @ driven / self._omega

    def change(self, dt: Tensor) -> Tensor:
        """Return exp(M dt) − 1, float64 [B, 6, 6], for `dt` [B] float64 >= 0."""
        t_B11 = dt[:, None, None]
        angle, damped = self._omega * t_B11, torch.exp(-self._damping * t_B11)
        cos_less_one = damped * -2 * torch.sin(angle / 2).square() + torch.expm1(-self._damping * t_B11)
        return (
            torch.expm1(-self._near * t_B11) * self._p1
            + torch.expm1(-self._dual * t_B11) * self._p2
            + cos_less_one * self._c
            + damped * torch.sin(angle) * self._s
        )


STATE = ("x", "dadao.x_tilde", "dadao.y", "dadao.y_tilde", "dadao.z", "dadao.z_tilde")
_, X_TILDE, Y, Y_TILDE, Z, Z_TILDE = STATE
LEAK = "dadao.leak"  # the logarithm of the factor by which z will still decay, [B]
LEAK_TOTAL, LEAK_UNITS = 6.0, 15.0
MOVED_BY = ((0, 1), (0, 1), range(6), range(6), (4, 5), (4, 5))
"""For each vector of `STATE`, the vectors that its flow depends on."""


class Dadao(Algorithm):
    """Accelerated asynchronous optimization of strongly convex losses, with independent gradients and exchanges.

        x' = η (x̃ − x),   x̃' = η (x − x̃)                                              as time passes
        y' = α (ỹ − y),   ỹ' = −θ (ν x̃ + y + z),   z' = α (z̃ − z),   z̃' = α̃ (z − z̃)
        u = g(x) − ν x − ỹ:   x ← x − γ u,   x̃ ← x̃ − γ̃ u,   ỹ ← ỹ + (δ + δ̃) u         a gradient
        m = q_i − q_j, q = y + z:   z_i ← z_i − β m,   z̃_i ← z̃_i − β̃ m                  a pair (j: the same with −m)

    The constants, with ν = μ/2 and r = √(ν/L), are η = r/8, α = r/4, α̃ = r/8, θ = 1/(2r), γ = 1/(4L), γ̃ = 1/(4√(Lν)),
    δ = r/4, δ̃ = 1, β = ½ and β̃ = 2χ₁/r. Nothing needs tuning. The local step must be plain SGD, and its learning rate
    cancels out. In one unit of time each peer computes one gradient, and edge e is used λ_e times.

    Assumption: every loss is μ-strongly convex and L-smooth, and 2 χ₁ χ₂ ≤ 1 for Λ = Σ_e λ_e (e_i − e_j)(e_i − e_j)ᵀ
    (see `topology.spectra`). With lower rates it diverges, and higher rates change nothing. On any graph, ‖x − x*‖²
    then falls like exp(−c √(ν/L) t) with c ≈ 0.2. Models with running statistics are not supported.

    The peers converge to the point with Σ_i g_i = −Σ_i z_i, so Σ z must stay 0. A one-sided exchange would shift that
    point permanently. If peers leave, the others still solve the problem of the original set, unless all of them
    restart (`on_view`: x̃ = x, y = ỹ = z = z̃ = 0). In the middle of training, their z is far from its limit, and the
    shift can ruin the model. So daemons and simulations with versions call `on_churn`, which is ours.
    A peer is in one exchange at a time. Overlapping ones would each correct a difference that the other has already
    removed, and the momentum β̃ makes that error grow.
    Channel: q, PAIR. Cost: O(B·D) per event, memory 5 D besides x, and one vector each way per exchange.
    Source: [Nabli & Oyallon 2023, DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization].
    """

    # No site may scale its loss, which would lower its μ.
    traits = frozenset({Trait.FITS_GRAPH, Trait.PACED, Trait.EXCLUSIVE})

    class Config(Parameters, frozen=True):
        mu: Annotated[float, msgspec.Meta(ge=1e-9, le=1e9)]
        """μ, strong convexity of the flattest loss. Too large: may miss the optimum."""
        smoothness: Annotated[float, msgspec.Meta(ge=1e-9, le=1e9)]
        """L, largest curvature of any loss. Too small diverges, too large is slow."""
        chi1: Annotated[float, msgspec.Meta(ge=1e-9, le=1e9)] | None = None
        """χ₁ of the rate-weighted graph. It must fit the true rates, see 2 χ₁ χ₂ ≤ 1. Not set: computed from the graph,
        whose edges are then used often enough."""

        def __post_init__(self) -> None:
            if self.mu > self.smoothness:
                raise BadParameterError(f"mu must be at most smoothness; got {self.mu} > {self.smoothness}")

    pattern: ClassVar[Pattern] = Pattern.PAIR

    def __init__(self, config: Config) -> None:
        self.config = config
        L = config.smoothness
        self.nu = nu = config.mu / 2
        r = math.sqrt(nu / L)
        self.eta, self.alpha, self.alpha_tilde, self.theta = r / 8, r / 4, r / 8, 1 / (2 * r)
        self.gamma, self.gamma_tilde = 1 / (4 * L), 1 / (4 * math.sqrt(L * nu))
        self.delta, self.delta_tilde = r / 4, 1.0
        self.beta = 0.5
        self.beta_tilde = self.beta if config.chi1 is None else 2 * config.chi1 / r  # None: the graph is not known yet

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (Channel("q", Delivery.PAIR, lambda space: space.width),)

    @cached_property
    def _flow(self) -> DadaoFlow:
        return DadaoFlow(eta=self.eta, alpha=self.alpha, alpha_tilde=self.alpha_tilde, theta=self.theta, nu=self.nu)

    @property
    def generator(self) -> tuple[tuple[float, ...], ...]:
        """M, 6 × 6: the flow is v' = M v for v = (x, x̃, y, ỹ, z, z̃)."""
        eta, alpha, alpha_tilde, theta, nu = self.eta, self.alpha, self.alpha_tilde, self.theta, self.nu
        return (
            (-eta, eta, 0.0, 0.0, 0.0, 0.0),
            (eta, -eta, 0.0, 0.0, 0.0, 0.0),
            (0.0, 0.0, -alpha, alpha, 0.0, 0.0),
            (0.0, -theta * nu, -theta, 0.0, -theta, 0.0),
            (0.0, 0.0, 0.0, 0.0, -alpha, alpha),
            (0.0, 0.0, 0.0, 0.0, alpha_tilde, -alpha_tilde),
        )

    @property
    def conserved(self) -> Callable[[Store], Tensor]:
        """α̃ z + α z̃, which the flow keeps. Its sum over all peers is always 0."""
        a, b = self.alpha_tilde, self.alpha
        return lambda st: a * st.state(Z, st["x"]).double() + b * st.state(Z_TILDE, st["x"]).double()

    def advance(self, st: Store, dt: Tensor, ctx: Ctx) -> None:
        change_B66 = self._flow.change(dt.double().clamp_min(0.0))
        v = [st.state(name, st["x"]) for name in STATE]
        for name, v_BD, row_B6, columns in zip(STATE, v, change_B66.unbind(dim=1), MOVED_BY, strict=True):
            after_BD = v_BD.clone()
            for col in columns:
                after_BD += row_B6[:, col, None].to(v_BD) * v[col]
            st[name] = after_BD
        if LEAK in st:
            spent_B = st[LEAK] * -torch.expm1(-dt.clamp_min(0.0).to(st[LEAK]) / LEAK_UNITS)
            st[LEAK] = st[LEAK] - spent_B
            for name in (Z, Z_TILDE):
                st[name] *= torch.exp(-spent_B)[:, None]

    def on_churn(self, st: Store) -> None:
        """Let z decay for a while, so that Σ z of the online peers returns to 0. They need not start at one moment.

        All of them must do so. A decay at only some peers itself moves Σ z away from 0.
        """
        st[LEAK] = st["x"].new_full((len(st["x"]),), LEAK_TOTAL)

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Apply a gradient to x̃ and ỹ, and return the direction with which an SGD step applies it to x."""
        u_BD = g - self.nu * st["x"] - st.state(Y_TILDE, g)
        st.state(X_TILDE, g).sub_(u_BD, alpha=self.gamma_tilde)
        st.state(Y_TILDE, g).add_(u_BD, alpha=self.delta + self.delta_tilde)
        return (self.gamma / ctx.lr)[:, None].to(g) * u_BD

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        return {"q": self._q(st)}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        q_BD = self._q(st)
        moved_BD = mixers["q"](equal_shares(inbox).neighbourhood("q", q_BD), ctx, st) - q_BD  # −m/2
        st.state(Z, q_BD).add_(moved_BD, alpha=2 * self.beta)
        st.state(Z_TILDE, q_BD).add_(moved_BD, alpha=2 * self.beta_tilde)

    def on_view(self, st: Store, ctx: Ctx) -> None:
        """Restart from x. All peers must restart, or Σ z ≠ 0 shifts the optimum towards the peers that left."""
        st[X_TILDE] = st["x"].clone()
        for name in (Y, Y_TILDE, Z, Z_TILDE):
            st.state(name, st["x"]).zero_()

    def _q(self, st: Store) -> Tensor:
        return st.state(Y, st["x"]) + st.state(Z, st["x"])
