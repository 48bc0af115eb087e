"""Algorithms in which two peers exchange at a time, without rounds: AD-PSGD, network lasso and A²CiD².

An exchange has one slot. An empty slot is a failed exchange and changes nothing. `fit_to_graph` derives the rate of
each edge, and the constants that an algorithm needs, from the graph.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import msgspec

from aggregation import Component
from aggregation.algorithms.base import Algorithm, Pattern
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.store import Channel, Delivery, Store
from aggregation.vector_pool import in_pieces, result_for
from topology.errors import BadParameterError
from topology.graph import Graph, Node
from topology.parameters import Parameters
from topology.registry import ComponentSpec
from topology.traits import Trait, Traits

# B nodes, K slots, D entries of the model


def equal_shares(inbox: Inbox) -> Inbox:
    """Return `inbox` with the weights 1 / (1 + k) for k ok slots, so one half for a pair.

    The swarm's weights are ignored, because both ends must use the same weight to keep the mean of all models.
    """
    ok_BK = inbox.meta.ok
    w_BK = ok_BK / (1.0 + ok_BK.sum(dim=1, keepdim=True).double())
    return replace(inbox, meta=inbox.meta.weighed(w_BK))


SPARE = 1.5
"""Safety factor on the exchange rate that DADAO needs. Some exchanges fail because one of the two peers is busy."""
PAIR_DAMPING = 4.0
"""Two peers divide DADAO's χ₁ by this. With the full momentum, they diverge if an exchange takes about a round."""


@dataclass(frozen=True)
class Fitted[Node: int | str]:
    """The exchange rates for a graph, and the algorithm with its constants for that graph.

    `rates` has λ_e, the exchanges per unit of time, for each edge of `Graph.edges`. `needed` is the share of these
    exchanges that the algorithm needs to converge, 0 for most algorithms.
    """

    rates: Mapping[tuple[Node, Node], float]
    algorithm: ComponentSpec
    needed: float = 0.0

    def least_of(self, node: Node) -> float:
        """Return the number of exchanges that `node` needs per round of local steps."""
        return self.needed * math.fsum(rate for edge, rate in self.rates.items() if node in edge)


def asks_for_graph(algorithm: ComponentSpec, traits: Traits) -> bool:
    """Return whether the algorithm still needs its constants from the graph."""
    return Trait.FITS_GRAPH in traits and algorithm.params.get("chi1") is None


def fit_to_graph(
    algorithm: ComponentSpec, traits: Traits, graph: Graph[Node], rate: float, *, is_optimal: bool
) -> Fitted[Node]:
    """Fit edge rates and algorithm to `graph`, for a mean of `rate` exchanges per node and unit of time.

        λ_e = rate · n / 2 · share_e / Σ share

    All shares are 1, unless `is_optimal` asks for those that meet DADAO's condition 2 χ₁ χ₂ ≤ 1 with the fewest
    exchanges. For DADAO the rates are raised to at least `SPARE` times that minimum. It gets χ₁ of the minimal rates,
    which is also valid for higher ones. The cost is that of `chi` and `optimal_rates`. Raises `TopologyError` for a
    disconnected graph or a missing solver.
    """
    if is_optimal:
        from topology.optimal import optimal_rates

        shares = optimal_rates(graph)
    else:
        shares = dict.fromkeys(graph.edges, 1.0)
    scale = rate * len(graph) / 2 / sum(shares.values())
    needed = 0.0
    if asks_for_graph(algorithm, traits):
        from topology.spectra import chi  # loads numpy

        chi1, chi2 = chi(graph, shares)
        if Trait.PACED in traits:
            least = math.sqrt(2 * chi1 * chi2)
            scale = max(scale, SPARE * least)
            needed = least / scale
            damping = PAIR_DAMPING if len(graph) == 2 else 1.0
            algorithm = ComponentSpec(algorithm.name, {**algorithm.params, "chi1": chi1 / least / damping})
        else:
            algorithm = ComponentSpec(algorithm.name, {"chi1": chi1 / scale, "chi2": chi2 / scale})
    return Fitted({edge: scale * share for edge, share in shares.items()}, algorithm, needed)


class AdPsgd(Algorithm, Component):
    """Average with one neighbour at a time, whenever both are free, and keep training in between.

        x_i, x_j ← (x_i + x_j) / 2   for a pair that meets;     x_i ← x_i − η g_i(x̂_i)   at each local step

    x̂ is the model at which the gradient was computed. An exchange may have changed x_i since, and the step applies to
    the current x_i. There are no rounds, so the slowest peer delays only its partner. The weights are always one half.
    A one-sided exchange would shift the mean of all models, so both ends commit or neither does.
    Channel: x, PAIR. Cost: O(B·D), and one model each way per exchange.
    Source: [Lian, Zhang, Zhang & Liu 2018, Asynchronous Decentralized Parallel Stochastic Gradient Descent].
    """

    traits = frozenset({Trait.BY_PROGRESS})

    pattern: ClassVar[Pattern] = Pattern.PAIR

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (Channel("x", Delivery.PAIR, lambda space: space.width),)

    @property
    def conserved(self) -> Callable[[Store], Tensor]:
        return lambda st: st["x"].double()

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        st["x"] = mixers["x"](equal_shares(inbox).neighbourhood("x", st["x"]), ctx, st)


class NetworkLasso(AdPsgd):
    """Move towards the partner's model by a fixed length, but at most halfway.

        min Σ_i F_i(x_i) + λ Σ_edges ‖x_i − x_j‖
        x_i ← x_i + w (x_j − x_i),   w = min(½, pull / ‖x_i − x_j‖)   for a pair that meets;   local steps in between

    The penalty is a norm, not its square. As in the lasso, some differences become exactly zero while others remain. So
    each group of peers with similar data ends with one model, and the number of groups need not be known. Each exchange
    is the exact proximal step of one edge. λ is the pull divided by the learning rate and by the number of local steps
    between two exchanges of a pair. pull → ∞ gives `ad-psgd`. (The paper solves this problem with ADMM.) The distance
    covers the trained parameters. Both ends compute the same w, so the mean of all models is kept.
    Channel: x, PAIR. Cost: O(B·D).
    Source: [Hallac, Leskovec & Boyd 2015, Network Lasso: Clustering and Optimization in Large Graphs].
    """

    traits = frozenset({Trait.PERSONAL})

    class Config(Parameters, frozen=True):
        pull: Annotated[float, msgspec.Meta(gt=0, le=1e9)] = 0.1
        """Largest move of a model per exchange, in units of the parameters. Larger: fewer and larger groups with a
        common model. Smaller: each peer learns from its local data."""

    config: Config

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        length_BK = _lengths(st["x"], inbox, ctx.space.trained)
        w_BK = (self.config.pull / length_BK.clamp_min(1e-300)).clamp_max(0.5 / max(1, inbox.meta.shape[1]))
        meta = inbox.meta.weighed(w_BK.masked_fill(~inbox.meta.ok, 0.0))
        st["x"] = mixers["x"](replace(inbox, meta=meta).neighbourhood("x", st["x"]), ctx, st)


def _lengths(x_BD: Tensor, inbox: Inbox, spans: tuple[slice, ...]) -> Tensor:
    """Return each slot's distance from `x_BD` over `spans`, float64 [B, K]; 0 for empty slots."""
    ok_BK, values = inbox.meta.ok, inbox.channels["x"]
    square_BK = torch.zeros(ok_BK.shape, dtype=torch.float64)
    for k in range(ok_BK.shape[1]):
        for span in spans:
            gap_BC = (values.slot(k, span, x_BD.device) - x_BD[:, span]).double()
            square_BK[:, k] += gap_BC.square().sum(dim=1).cpu()
    return square_BK.masked_fill(~ok_BK.cpu(), 0.0).sqrt().to(ok_BK.device)


LEAD = "acid.u"


class Acid(Algorithm, Component):
    """Average in pairs, with a second copy x̃ of the model that provides momentum between exchanges.

        x' = η (x̃ − x),  x̃' = η (x − x̃)                                    as time passes
        x ← x − p,       x̃ ← x̃ − p                                         local steps p
        x_i ← x_i − d/2, x̃_i ← x̃_i − α̃ d   with d = x_i − x_j              a pair that meets (j: the same with −d)
        η = 1 / (2√(χ₁χ₂)),   α̃ = √(χ₁/χ₂) / 2

    The state is u = x̃ − x, which local steps do not change. It starts, and restarts, at 0. Within a time dt,
    x ← x + (1 − e)/2 · u and u ← e u, with e = exp(−2 η dt). An exchange adds −d/2 to x and −(α̃ − ½) d to u. The unit
    of time is the mean duration of a local step.

    Λ = Σ_e λ_e (e_i − e_j)(e_i − e_j)ᵀ is the Laplacian for λ_e exchanges per unit of time (see `topology.spectra`).
    χ₁ = 1/λ₂(Λ) measures how slowly the whole graph mixes, and χ₂ is half the largest resistance of an edge. Models
    agree in time √(χ₁χ₂) instead of χ₁: three times sooner on a ring of 16, six times on a ring of 32. A complete graph
    has χ₁ = χ₂ and α̃ = ½, which is plain AD-PSGD. Both ends advance to the current time before they exchange, so the
    sum of the models is kept. A change of neighbours does not reset u, because no invariant depends on it.
    Channel: x, PAIR. Cost: O(B·D) per event, memory D, and the traffic of AD-PSGD.
    Source: [Nabli, Belilovsky & Oyallon 2023, A²CiD²: Accelerating Asynchronous Communication in Decentralized Deep
    Learning].
    """

    traits = frozenset({Trait.BY_PROGRESS, Trait.FITS_GRAPH})

    class Config(Parameters, frozen=True):
        chi1: Annotated[float, msgspec.Meta(ge=1e-9, le=1e9)] | None = None
        """χ₁ of the graph at one exchange per peer and unit of time. Larger: more momentum. Not set: computed from the
        graph."""
        chi2: Annotated[float, msgspec.Meta(ge=1e-9, le=1e9)] | None = None
        """χ₂ of the graph at one exchange per peer and unit of time, at most χ₁. Smaller: more momentum. Not set:
        computed from the graph."""
        rate: Annotated[float, msgspec.Meta(ge=1e-9, le=1e9)] = 1.0
        """Exchanges per peer and local step. χ₁ and χ₂ are divided by it. Too large: the momentum is too fast for the
        actual exchanges."""

        def __post_init__(self) -> None:
            if (self.chi1 is None) != (self.chi2 is None):
                raise BadParameterError("set both chi1 and chi2, or neither")
            if self.chi1 is not None and self.chi2 is not None and self.chi2 > self.chi1 * (1 + 1e-9):
                raise BadParameterError(f"chi2 must be at most chi1; got chi1 = {self.chi1}, chi2 = {self.chi2}")

        @property
        def eta(self) -> float:
            """η, the rate at which x and x̃ approach each other. It is 0 while the graph is unknown."""
            if self.chi1 is None or self.chi2 is None:
                return 0.0
            return self.rate / (2.0 * math.sqrt(self.chi1 * self.chi2))

        @property
        def alpha_tilde(self) -> float:
            """α̃, the share of the difference that x̃ takes; at least ½."""
            if self.chi1 is None or self.chi2 is None:
                return 0.5
            return 0.5 * math.sqrt(self.chi1 / self.chi2)

    config: Config
    pattern: ClassVar[Pattern] = Pattern.PAIR

    @property
    def channels(self) -> tuple[Channel, ...]:
        return (Channel("x", Delivery.PAIR, lambda space: space.width),)

    @property
    def conserved(self) -> Callable[[Store], Tensor]:
        """(x + x̃)/2 = x + u/2. The flow keeps it, so peers may advance their time independently."""
        return lambda st: st["x"].double() + 0.5 * st.state(LEAD, st["x"]).double()

    def advance(self, st: Store, dt: Tensor, ctx: Ctx) -> None:
        u_BD = st.state(LEAD, st["x"])
        gone_B1 = -torch.expm1(-2.0 * self.config.eta * dt.clamp_min(0.0))[:, None].to(u_BD)
        for piece in in_pieces(slice(0, u_BD.shape[1])):
            x_BC, u_BC = st["x"][:, piece], u_BD[:, piece]
            x_BC += 0.5 * gone_B1 * u_BC
            u_BC -= gone_B1 * u_BC

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        x_BD = st["x"]
        mean_BD = mixers["x"](equal_shares(inbox).neighbourhood("x", x_BD), ctx, st)
        moved_BD = torch.sub(mean_BD, x_BD, out=result_for(x_BD))  # −d/2
        del mean_BD  # its memory takes the next result
        st["x"] = torch.add(x_BD, moved_BD, out=result_for(x_BD))
        u_BD, further = st.state(LEAD, x_BD), 2.0 * self.config.alpha_tilde - 1.0
        for piece in in_pieces(*ctx.space.trained):  # not statistics, because extrapolated variances can turn negative
            u_BD[:, piece] += further * moved_BD[:, piece]
