"""The built-in factors of mixing weights."""

from typing import Annotated, Any

import msgspec

from aggregation import Component
from aggregation.errors import build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx, Meta
from aggregation.store import Store, assign_columns
from aggregation.weights import registry
from aggregation.weights.base import follows_scores, is_discount
from topology.graph import metropolis
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, P peers remembered


class UniformWeights(Component):
    """Give the local model and every received model the same weight.

        w_ij = 1 / (1 + k_i),   k_i the number of slots that are ok

    Rows sum to 1, but columns need not. So well connected peers count more, and the mean drifts if messages are lost.
    In return a peer uses every received model at full weight. Cost: O(B·K).
    Source: [de Vos et al. 2023, Epidemic Learning: Boosting Decentralized Learning with Randomized Communication].
    """

    traits = frozenset({Trait.EVEN})

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        num_received_B = meta.ok.sum(dim=1, keepdim=True).double()
        return (1.0 / (1.0 + num_received_B)).expand(meta.shape)


class Metropolis(Component):
    """Weigh an edge by the larger degree of its ends.

        w_ij = 1 / (1 + max(d_i, d_j))

    d_i is the local degree as published, and d_j arrives with the neighbour's message. Both ends compute the same
    weight if each knows the other's current degree. W is then symmetric and doubly stochastic, and the swarm agrees on
    the plain mean. Just after a change of neighbours, more than d_i models may arrive. Their number then replaces d_i,
    so the local weight is never below 1/(1 + d_i). Cost: O(B·K).
    Source: [Xiao, Boyd & Lall 2006, Distributed average consensus with time-varying Metropolis weights].
    """

    traits = frozenset({Trait.EVEN})

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        own_B = ctx.neighbours.maximum(meta.ok.sum(dim=1))
        return metropolis(own_B.double()[:, None], meta.degree.double())


class Age(Component):
    """Give less weight to stale models.

        (1 + age)^(−a)

    Non-increasing in age, the factor is 1 for fresh models. The removed weight stays with the local model. Negative
    ages count as 0. Use it in a `product`, or alone to discount a uniform mean. Cost: O(B·K).
    Source: [Xie, Koyejo & Gupta 2019, Asynchronous Federated Optimization, polynomial staleness function].
    """

    is_discount = True

    class Config(Parameters, frozen=True):
        exponent: Annotated[float, msgspec.Meta(ge=0, le=100)] = 0.5
        """a in (1 + age)^(-a), age in rounds. Larger: less harm by stale models, less use of slow peers. 0: age does
        not matter."""

    config: Config

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        return (1.0 + meta.age.clamp_min(0.0)) ** -self.config.exponent


class IntervalWeights(Component):
    """Weigh a neighbour by the mean number of rounds between its messages, so that rarely online peers count more.

        ω_ij = (1/m) Σ_{r=1}^m S_ij(r),   1 before the first interval

    S_ij(1), …, S_ij(m) are the intervals between past messages of j, in rounds of the receiver i. The interval that
    ends with this message is added afterwards, so ω is independent of it. An interval that reaches the cut-off C is
    counted, and a new one starts. Suppose that j's message arrives independently with probability p_j in each round.
    Then E[S] = (1 − (1 − p_j)^C) / p_j, and E[ω_ij · 1{j received}] → 1 − (1 − p_j)^C. So with a large C all neighbours
    count the same in the long run, although no p_j is known.

    Use it in a `product`. With `metropolis`, the expected weights are those of a graph without losses. A row that sums
    to more than 1 is normalised, which brings back part of the bias. Many neighbours and slow steps make this rare.
    With a fixed timer Δt instead of rounds, it is the weight of asynchronous clients: share · E[interval] / Δt. A new
    or forgotten peer counts as offline since round 0. Staying silent on purpose gains at most the factor C. Without a
    store ω = 1.
    State: int64 [B, P] for the last round, the sum and the number of each peer's intervals. Cost: O(B·K·P).
    Source: [Wang & Ji 2024, A Lightweight Method for Tackling Unknown Participation Statistics in Federated
    Averaging]; on a timer [Fraboni et al. 2023, A General Theory for Federated Optimization with Asynchronous
    and Heterogeneous Clients Updates, FedFix].
    """

    is_discount = True

    class Config(Parameters, frozen=True):
        cut_off: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 50
        """C, longest interval that is counted, in rounds. Larger: less bias against rare peers, more noise, more gain
        from silence. 1: all peers count as always online."""
        max_peers: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 1024
        """P, number of peers remembered. Larger: 40 bytes of state for each. The peer silent for longest is forgotten
        first."""

    config: Config

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        """Return the mean interval, [B, K], and record the messages of this round."""
        peers = self.config.max_peers
        if st is None:
            return torch.ones(meta.shape, dtype=torch.float64, device=meta.ok.device)
        ids_BK, known_BK, new_BK = assign_columns(st, "interval", meta, ctx.t, peers)
        like_BP = torch.empty(len(meta.ok), peers, dtype=torch.int64, device=meta.ok.device)
        last_BP, total_BP, count_BP = (st.state(f"interval.{what}", like_BP) for what in ("last", "total", "count"))
        row, slot = new_BK.nonzero(as_tuple=True)
        for of_another_BP in (last_BP, total_BP, count_BP):
            of_another_BP[row, ids_BK[row, slot]] = 0

        now_B1 = 1 + ctx.t[:, None].to(ids_BK.device)
        since_BK = now_B1 - last_BP.gather(1, ids_BK)
        cuts_BK = (since_BK - 1).clamp_min(0) // self.config.cut_off
        total_BK = total_BP.gather(1, ids_BK) + cuts_BK * self.config.cut_off
        count_BK = count_BP.gather(1, ids_BK) + cuts_BK
        mean_BK = total_BK.double() / count_BK.clamp_min(1).double()

        # a second message in the same round does not count
        row, slot = (known_BK & (since_BK > 0)).nonzero(as_tuple=True)
        where = (row, ids_BK[row, slot])
        last_BP[where] = now_B1[row, 0]
        total_BP[where] = (total_BK + since_BK - cuts_BK * self.config.cut_off)[row, slot]
        count_BP[where] = count_BK[row, slot] + 1
        return mean_BK.masked_fill(~known_BK | (count_BK == 0), 1.0)


class Staleness(Component):
    """Mix a late model only once, with less weight the more rounds the receiver did while it was trained.

        (1 + τ)^(−a),   τ = min(age, rounds between this model and its author's previous one);   0 if late and repeated

    `age` compares round numbers, so it keeps growing for a device that is always slow. τ stays constant for such a
    device, like the staleness at a server. A slow neighbour's newest model stays available for several rounds, and
    would pull the receiver back in each of them. So it counts only the first time. A model that is not late has the
    factor 1. The removed weight stays with the local model. Use it in a `product`. Without a store τ is the age.
    State: int64 [B, P] for the round and the sequence number of each peer's last model. Cost: O(B·K·P).
    Source: [Li et al. 2024, FedCompass: Efficient Cross-Silo Federated Learning on Heterogeneous Client Devices Using a
    Computing Power-Aware Scheduler]; its server applies the factor to progress instead of models.
    """

    is_discount = True

    class Config(Parameters, frozen=True):
        exponent: Annotated[float, msgspec.Meta(ge=0, le=100)] = 0.5
        """a in (1 + τ)^(-a). Larger: less harm by stale models, less use of slow peers."""
        max_peers: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 256
        """P, number of peers remembered. Larger: 32 bytes of state for each. The peer silent for longest is forgotten
        first."""

    config: Config

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        """Return the discount, [B, K], and record the new models of this round."""
        age_BK, peers = meta.age.clamp_min(0.0), self.config.max_peers
        if st is None:
            return (1.0 + age_BK) ** -self.config.exponent
        ids_BK, known_BK, new_BK = assign_columns(st, "staleness", meta, ctx.t, peers)
        like_BP = torch.empty(len(meta.ok), peers, dtype=torch.int64, device=meta.ok.device)
        round_BP, version_BP = st.state("staleness.round", like_BP), st.state("staleness.version", like_BP)
        has_previous_BK, now_B = known_BK & ~new_BK, ctx.t.to(ids_BK.device)
        is_repeated_BK = has_previous_BK & (version_BP.gather(1, ids_BK) == meta.origin_version)
        between_BK = (now_B[:, None] - round_BP.gather(1, ids_BK) - 1).clamp_min(0).double()
        stale_BK = age_BK.minimum(between_BK).where(has_previous_BK, age_BK)

        row, slot = (known_BK & ~is_repeated_BK).nonzero(as_tuple=True)
        round_BP[row, ids_BK[row, slot]] = now_B[row]
        version_BP[row, ids_BK[row, slot]] = meta.origin_version[row, slot]
        return ((1.0 + stale_BK) ** -self.config.exponent).masked_fill(is_repeated_BK & (age_BK > 0), 0.0)


class Product:
    """Multiply factors, such as Metropolis weights and a discount for age.

        w_ij = Π_f factor_f(i, j)

    In a swarm file: `weights = { name = "product", factors = [{ name = "metropolis" }, { name = "age" }] }`.
    Cost: that of the factors.
    Source: weights by data, age and participation multiply in [Fraboni et al. 2023, A General Theory for Federated
    Optimization with Asynchronous and Heterogeneous Clients Updates].
    """

    class Config(Parameters, frozen=True):
        factors: Annotated[tuple[dict[str, Any], ...], msgspec.Meta(min_length=1, max_length=8)]
        """Tables, each with the `name` of weights and their parameters."""

        def __post_init__(self) -> None:
            for factor in self.factors:
                check_nested(registry, factor)

    def __init__(self, config: Config) -> None:
        self.config = config
        self._factors = [build_nested(registry, factor) for factor in config.factors]

    @property
    def follows_scores(self) -> bool:
        return any(follows_scores(factor) for factor in self._factors)

    @property
    def is_discount(self) -> bool:
        return all(is_discount(factor) for factor in self._factors)

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        first, *others = self._factors
        product = first.factor(meta, st, ctx)
        for other in others:
            product = product * other.factor(meta, st, ctx)
        return product
