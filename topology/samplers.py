"""Samplers choose the exchanges of each round. Every peer computes them alone from members, seed and round."""

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Protocol

import msgspec

from topology.families.regular import Regular
from topology.graph import Digraph, Graph, Node
from topology.hashing import ordered, position
from topology.parameters import Parameters
from topology.registry import Registry

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray


NUM_WORDS = 4  # 64-bit words in a generator's seed


class Sampler(Protocol):
    """A rule that chooses the senders and receivers of a round.

    A draw is a pure function of the member *set*, the seed, the round and sometimes the graph. So peers with the same
    members agree without a message. If their member lists differ at all, their draws differ, except for `static`. The
    exchange must then tolerate unexpected and missing senders. If that is too costly, use `hash_order`, which agrees on
    all members that two lists share. `affinity` also depends on the profiles that members publish.
    """

    changes: ClassVar[bool]
    """Whether the draw changes from round to round."""

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:
        """Return the exchanges of `round` (0, 1, …) among `members` (any order, repeats ignored).

        `graph` is the swarm's static graph. A sampler that uses it ignores nodes that are not members, and gives no
        partner to members that are not in it.
        """


def generator(seed: int, round: int, purpose: str) -> "np.random.RandomState":
    """Return an independent generator for this seed, round and purpose.

    One generator is 50 times as fast as a hash per pair: 0.02 s against 1.2 s for 10,000 members with 14 partners each.
    Hashes would keep draws stable under churn, but samplers redraw everything in each round anyway.
    """
    import numpy as np

    words = [position("sampler", seed, purpose, round, word) for word in range(NUM_WORDS)]
    # RandomState gives the same numbers in every version of numpy (NEP 19), so all peers agree.
    return np.random.RandomState([half for word in words for half in (word >> 32, word & 0xFFFFFFFF)])


def distinct_others(
    rng: "np.random.RandomState", who_N: "NDArray[np.int64]", count: int, n: int
) -> "NDArray[np.int64]":
    """Draw S = `count` <= n−1 distinct others from 0…n−1 for each of the N in `who_N`, uniformly: int64 [N, S].

    This is Floyd's method on all rows at once: step j draws t from 0…j and takes it, or takes j if t is already in the
    row. Cost O(N·count²), which is small for few partners. The order within a row is not random.
    Source: [Bentley & Floyd 1987, Programming pearls: a sample of brilliance].
    """
    import numpy as np

    taken_NS = np.empty((len(who_N), count), dtype=np.int64)
    for step, highest in enumerate(range(n - 1 - count, n - 1)):
        drawn_N = rng.randint(0, highest + 1, size=len(who_N), dtype=np.int64)
        is_taken_N = (taken_NS[:, :step] == drawn_N[:, None]).any(axis=1)
        taken_NS[:, step] = np.where(is_taken_N, highest, drawn_N)
    return np.asarray(taken_NS + (taken_NS >= who_N[:, None]))  # skip each row's own index


def hash_position(peer_id: bytes, round: int) -> bytes:
    """Return a peer's 16-byte sort key for this round."""
    # The paper's authors use MD5, so we pick the same sample. It is not used for security.
    return hashlib.md5(b"%b-%d" % (peer_id, round), usedforsecurity=False).digest()


def hash_order(ids: Iterable[bytes], round: int) -> list[bytes]:
    """Return `ids` in MoDeST's order for this round: by MD5(id ‖ "-" ‖ decimal(round)), then by id. O(n log n).

    The first s live peers are the round's participants, and the first a are its aggregators. Removing a peer moves no
    other one, so different member lists agree on the peers that they share ("mostly consistent").
    The hash only spreads load. A peer that can choose its id can search for one that comes first in a given round.
    Source: [de Vos et al. 2023, MoDeST: Bridging the Gap between Federated and Decentralized Learning with
    Decentralized Sampling, arXiv 2302.13837, §3].
    """
    return sorted(ids, key=lambda peer_id: (hash_position(peer_id, round), peer_id))


registry: Registry[Sampler] = Registry(
    "sampler",
    "murmuration.samplers",
    {
        "affinity": "topology.samplers:Affinity",
        "epidemic-local": "topology.samplers:EpidemicLocal",
        "epidemic-oracle": "topology.samplers:EpidemicOracle",
        "expected-pull": "topology.samplers:ExpectedPull",
        "graph-matching": "topology.samplers:GraphMatching",
        "matching": "topology.samplers:Matching",
        "one-peer-exponential": "topology.samplers:OnePeerExponential",
        "random-neighbour": "topology.samplers:RandomNeighbour",
        "static": "topology.samplers:Static",
        "token-walk": "topology.samplers:TokenWalk",
    },
)


# The built-in samplers: static neighbours, matchings, random pushes and pulls, pulls by affinity, and token walks.

LIFE = 128  # rounds of one token walk; a peer that joins later computes at most this many steps


class Static:
    """Each member exchanges with all its neighbours in the swarm's graph, in every round.

        i → j  iff  {i, j} ∈ E

    Exchanges are mutual, and a member needs only deg(i) connections, which stay open. The graph's λ₂ under Metropolis
    weights determines how fast the swarm agrees. Cost O(n + E).
    Source: [Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?, Alg. 1].
    """

    changes: ClassVar[bool] = False

    class Config(Parameters, frozen=True):
        """The graph has all the parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:  # noqa: ARG002  the interface
        return Digraph.from_graph(graph, members)


class Matching:
    """All members are paired at random, by a permutation that each computes from the shared seed.

        π ~ Uniform(permutations of V by (seed, round)),   π(2k) ↔ π(2k+1)

    All perfect matchings are equally likely. With odd n, one random member is idle. Each member sends one model per
    round, the mean is preserved, and E‖x − x̄‖² shrinks by the factor (n−2)/(2n−2), nearly one half (n even). Pairs need
    no negotiation. If member lists differ, a member must reject an unexpected partner, and both are idle.
    Cost O(n log n).
    Source: [Kolehmainen et al. 2025, NoLoCo: No-all-reduce Low Communication Training Method for Large Models];
    pairwise averaging as in [Boyd, Ghosh, Prabhakar & Shah 2006, Randomized gossip algorithms].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """A matching has no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:  # noqa: ARG002  the interface
        nodes = sorted(set(members))
        order = [nodes[place] for place in generator(seed, round, "matching").permutation(len(nodes)).tolist()]
        return Digraph.from_graph(Graph.from_edges(nodes, zip(order[::2], order[1::2], strict=False)))


class GraphMatching:
    """Neighbours are paired at random: edges are visited in random order, and taken if both ends are still free.

        for {i, j} in a random order of E:  i ↔ j  if neither has a partner yet

    The matching is maximal, so no two neighbours are both idle. It has at least half the pairs of a maximum matching,
    and more on average. Unlike `matching`, it needs only the graph's connections. All peers must know the graph, which
    they do if it follows from members and seed. Cost O(n + E log E).
    Source: [Dyer & Frieze 1991, Randomized greedy matching]; one matching of the graph per round as in [Wang et al.
    2019, MATCHA: Speeding Up Decentralized SGD via Matching Decomposition Sampling].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """A matching has no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:
        whole = Digraph.from_graph(graph, members)
        edges = [(a, b) for a, b in whole.edges if a < b]  # type: ignore[operator]  # nodes of a graph are of one kind
        partner: dict[Node, Node] = {}
        for number in generator(seed, round, "graph-matching").permutation(len(edges)).tolist():
            a, b = edges[number]
            if a not in partner and b not in partner:
                partner[a], partner[b] = b, a
        return Digraph.from_receivers({node: [partner[node]] if node in partner else [] for node in whole.nodes})


class OnePeerExponential:
    """Each member sends to the one that is a power of two ahead on a circle. The power grows with each round.

        π(i) → π(i + 2^(k mod τ) mod n),   τ = ⌈log₂ n⌉,   round k,   π the circle of members

    Each member sends and receives one model per round. With weights ½ this is doubly stochastic and preserves the mean.
    For n = 2^τ, any τ consecutive rounds give the exact average: Π_k ½(I + P^(2^k)) = J. Other n are nearly as fast.
    A join or a leave shifts all later members by one place, so member lists must agree. Cost O(n log n).
    Source: [Assran, Loizou, Ballas & Rabbat 2019, Stochastic Gradient Push for Distributed Deep Learning];
    exact average by [Ying et al. 2021, Exponential Graph is Provably Efficient for Decentralized Deep Training].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """The order of the members on the circle."""

        order: Literal["hash", "sorted"] = "hash"
        """The order on the circle: by a hash of seed and name, so that no member can choose its place, or sorted by
        name."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:  # noqa: ARG002  the interface
        nodes = sorted(set(members))
        if len(nodes) < 2:
            return Digraph.from_receivers(dict.fromkeys(nodes, ()))
        order = ordered(nodes, seed, "one-peer-exponential") if self.config.order == "hash" else nodes
        distance = 1 << round % (len(nodes) - 1).bit_length()
        turned = order[distance:] + order[:distance]
        return Digraph.from_receivers({node: (other,) for node, other in zip(order, turned, strict=True)})


class RandomNeighbour:
    """Each member pushes its model to a few random neighbours in the swarm's graph.

        S_i ~ Uniform{S ⊆ N(i) : |S| = min(count, deg(i))},   i → j  iff  j ∈ S_i

    Traffic does not grow with the degree. Members receive different numbers of models, so mixing is only row-stochastic
    and preserves the mean only in expectation. On irregular graphs, well-connected peers have more influence.
    Cost O(E log E).
    Source: [Ormándi, Hegedűs & Jelasity 2013, Gossip learning with linear models on fully distributed data].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """The number of receivers."""

        count: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
        """Neighbours that each member pushes to. Larger: faster agreement, traffic in proportion; from the largest
        degree on it is the whole graph."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:
        whole = Digraph.from_graph(graph, members)
        slots = whole.edges
        # The `count` least of independent keys are a uniform sample without replacement.
        keys = generator(seed, round, "random-neighbour").random_sample(len(slots)).tolist()
        receivers: dict[Node, list[Node]] = {node: [] for node in whole.nodes}
        for (node, other), _ in sorted(zip(slots, keys, strict=True), key=itemgetter(1)):
            if len(receivers[node]) < self.config.count:
                receivers[node].append(other)
        return Digraph.from_receivers(receivers)


class EpidemicLocal:
    """Each member pushes its model to s members, drawn uniformly from all others (EL-Local).

        S_i ~ Uniform{S ⊆ V ∖ {i} : |S| = s},   i → j  iff  j ∈ S_i

    The number of senders is Binomial(n−1, s/(n−1)), nearly Poisson(s), so a share e^(−s) of the members receives
    nothing in a round. Mixing is row-stochastic and preserves the mean only in expectation. Draws are independent, so a
    wrong member list affects only that member's receivers. Every member must be reachable.
    Cost O(n·s²), 0.2 s for s = 14 and n = 10⁴.
    Source: [de Vos, Farhadkhani, Guerraoui, Kermarrec, Pires & Sharma 2023, Epidemic Learning: Boosting Decentralized
    Learning with Randomized Communication].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """The number of receivers."""

        count: Annotated[int, msgspec.Meta(ge=0, le=1024)] = 0
        """Members s that each one pushes to; 0: ⌈log₂ n⌉, the authors' choice. Larger: faster agreement, traffic in
        proportion."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:  # noqa: ARG002  the interface
        import numpy as np

        nodes = sorted(set(members))
        n = len(nodes)
        count = min(self.config.count or (n - 1).bit_length(), max(n - 1, 0))
        drawn_NS = distinct_others(generator(seed, round, "epidemic-local"), np.arange(n), count, n).tolist()
        return Digraph.from_receivers(
            {node: [nodes[j] for j in row] for node, row in zip(nodes, drawn_NS, strict=True)}
        )


class EpidemicOracle:
    """All members exchange along a new random regular graph in every round (EL-Oracle).

        G_k = Regular(degree; V, hash(seed, k)),   i → j  iff  {i, j} ∈ E(G_k)

    The shared seed replaces the authors' oracle, so there is no coordinator. Exchanges are mutual, so each round
    preserves the mean and includes every member. The variance is lower than with `epidemic-local` at the same traffic,
    but all member lists must agree. The graph is from the family `regular`, with its exceptions for small n and odd
    degrees. Every member must be reachable. Cost O(degree·n log n), 0.4 s for degree 8 and n = 10⁴.
    Source: [de Vos, Farhadkhani, Guerraoui, Kermarrec, Pires & Sharma 2023, Epidemic Learning: Boosting Decentralized
    Learning with Randomized Communication].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """The number of partners."""

        degree: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 4
        """Partners of each member in a round; 1 is a matching. Larger: faster agreement, traffic in proportion."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._family = Regular(Regular.Config(degree=config.degree))

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:  # noqa: ARG002  the interface
        return Digraph.from_graph(self._family.build(members, position("epidemic-oracle", seed, round)))


class ExpectedPull:
    """Each member pulls the models of k random members, where k is R on average.

        k_i = ⌊R⌋ + Bernoulli(R − ⌊R⌋),   S_i ~ Uniform{S ⊆ V ∖ {i} : |S| = k_i},   j → i  iff  j ∈ S_i

    With R = 0.2, one member in five averages with one other. R >= n−1 pulls from all others, an exact all-reduce.
    Receivers draw, so no agreement is needed, and a member that does not answer is skipped. Mixing is row-stochastic
    and preserves the mean only in expectation. Every member must be reachable. Cost O(n·R²).
    The paper uses a range of dense rounds to spend most of the traffic budget at once.
    Source: [Zhu, Zhang, Wang, Zhou & Wang 2025, A Single Merging Suffices: Recovering Server-based Learning Performance
    in Decentralized Learning, arXiv 2507.06542].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """The mean number of senders, and the dense rounds."""

        mean: Annotated[float, msgspec.Meta(ge=0, le=1024)] = 0.2
        """Members R that each one pulls from, in the mean over rounds. Larger: faster agreement, traffic in proportion;
        0 is no exchange at all."""
        dense_from: Annotated[int, msgspec.Meta(ge=0, le=2**31)] = 0
        """The first round in which each member pulls from all others."""
        dense_until: Annotated[int, msgspec.Meta(ge=0, le=2**31)] = 0
        """The first round after `dense_from` with R as before; 0: there are no dense rounds."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def mean(self, round: int, num_members: int) -> float:
        """Return R for `round`: the setting, or n−1 in a dense round."""
        is_dense = self.config.dense_from <= round < self.config.dense_until
        return float(num_members - 1) if is_dense else self.config.mean

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:  # noqa: ARG002  the interface
        import numpy as np

        nodes = sorted(set(members))
        n = len(nodes)
        rng = generator(seed, round, "expected-pull")
        mean = self.mean(round, n)
        least = math.floor(mean)
        has_more_N = rng.random_sample(n) < mean - least
        senders: dict[Node, list[Node]] = {}
        for count, is_row_N in ((least, ~has_more_N), (least + 1, has_more_N)):
            who_N = np.flatnonzero(is_row_N)
            drawn_NS = distinct_others(rng, who_N, min(count, max(n - 1, 0)), n)
            for i, row in zip(who_N.tolist(), drawn_NS.tolist(), strict=True):
                senders[nodes[i]] = [nodes[j] for j in row]
        return Digraph.from_senders(senders)


Profile = tuple[int, ...]
"""The main classes of a member's training data, the most frequent first."""

MAX_PROFILE = 64  # classes
PROFILE_PERCENT = 90  # of the samples


def profile_of(counts: Mapping[int, int]) -> Profile:
    """Return the most frequent classes that together have 90 % of the samples. `counts` has the samples by class."""
    ranked = sorted((label for label in counts if label >= 0), key=lambda label: (-counts[label], label))
    before = accumulate((counts[label] for label in ranked), initial=0)
    wanted = PROFILE_PERCENT * sum(counts[label] for label in ranked)
    return tuple(label for label, done in zip(ranked[:MAX_PROFILE], before, strict=False) if 100 * done < wanted)


class Affinity:
    """Each member pulls the models of a few members, and prefers those whose data have the same classes.

        S_ij = (|T_i ∩ T_j| + |C_i ∩ C_j|²) / |C_i ∪ C_j|,   P(j → i) ∝ S_ij / max_k S_ik + F,   without replacement

    C_i is the *profile* of member i: its most frequent classes, which together have 90 % of its samples, 64 at most.
    T_i are the first `top` of them. Each device publishes its profile to all members, so they learn its main classes.
    Models get slightly better on the local classes, and worse on all others. With F = 0, members without a common class
    never exchange. A member without labels draws uniformly. Profiles are not verified.

    Differences from the paper: it compares logs of queries and clicks, and ranks search results by S + F. Here classes
    replace both queries and clicks, and S + F weighs the draw. S follows the paper's text, whereas the authors' code
    squares the other term. Mixing is row-stochastic, and every member must be reachable. Cost O(n²·(count + classes)).
    Source: [Gold & Pouwelse 2023, G-Rank: Unsupervised Continuous Learn-to-Rank for Edge Devices in a P2P Network].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """The number of senders, and how much the profiles count."""

        count: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 2
        """Members that each one pulls from. Larger: more traffic, and also less similar members."""
        isolation: Annotated[float, msgspec.Meta(ge=0, le=1000)] = 0.05
        """F, the weight of a member without common classes. The most similar one has 1 + F. Larger: closer to a uniform
        draw, and less personal models."""
        top: Annotated[int, msgspec.Meta(ge=0, le=MAX_PROFILE)] = 3
        """The most frequent classes, which count once more in S."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.profiles: Mapping[Any, Profile] = {}
        """The profile of each member, as far as it is known. Daemon and simulator set it."""

    def similarities(self, nodes: Sequence[Node]) -> "Iterator[NDArray[np.float64]]":
        """Yield the row of S for each of `nodes`, [n]. The diagonal is 0."""
        import numpy as np

        def overlaps(sets: Sequence[set[int]]) -> Iterator[NDArray[np.int64]]:
            rows: dict[int, list[int]] = {}
            for row, labels in enumerate(sets):
                for label in labels:
                    rows.setdefault(label, []).append(row)
            holders = {label: np.array(found) for label, found in rows.items()}
            for labels in sets:
                common_N = np.zeros(len(sets), dtype=np.int64)
                for label in labels:
                    common_N[holders[label]] += 1
                yield common_N

        profiles = [self.profiles.get(node, ()) for node in nodes]
        classes, tops = [set(one) for one in profiles], [set(one[: self.config.top]) for one in profiles]
        size_N = np.array([len(one) for one in classes])
        for i, (common_N, top_N) in enumerate(zip(overlaps(classes), overlaps(tops), strict=True)):
            s_N = (top_N + common_N * common_N) / np.maximum(size_N[i] + size_N - common_N, 1)
            s_N[i] = 0
            yield s_N

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:  # noqa: ARG002  the interface
        import numpy as np

        nodes = sorted(set(members))
        draws_NS = generator(seed, round, "affinity").random_sample((len(nodes), min(self.config.count, len(nodes))))
        senders: dict[Node, list[Node]] = {node: [] for node in nodes}
        for i, s_N in enumerate(self.similarities(nodes)):
            is_known = bool(self.profiles.get(nodes[i]))
            weight_N = s_N / (s_N.max() or 1.0) + (self.config.isolation if is_known else 1.0)
            weight_N[i] = 0
            for draw in draws_NS[i, : np.count_nonzero(weight_N)]:
                bounds_N = weight_N.cumsum()
                j = int(bounds_N.searchsorted(draw * bounds_N[-1], side="right"))
                senders[nodes[i]].append(nodes[j])
                weight_N[j] = 0
        return Digraph.from_senders(senders)


def metropolis_hastings(graph: Graph[Node], node: Node) -> dict[Node, float]:
    """Return the transition probabilities of the Metropolis–Hastings walk, to the neighbours and `node`, sorted.

        P_ij = 1 / max(d_i, d_j) for neighbours,   P_ii = 1 − Σ_j P_ij,   μ_i = 1/n

    In the long run the walk visits all nodes equally often. It needs only the neighbours' degrees. O(deg).
    Source: [Hastings 1970, Monte Carlo sampling methods using Markov chains].
    """
    own = graph.degree(node)
    moves = {other: 1.0 / max(own, graph.degree(other)) for other in graph.neighbours(node)}
    moves[node] = max(0.0, 1.0 - math.fsum(moves.values()))
    return dict(sorted(moves.items()))


def self_repellent(graph: Graph[Node], node: Node, visits: Mapping[Node, int], alpha: float) -> dict[Node, float]:
    """Return the transition probabilities of the self-repellent random walk (SRRW), sorted by node.

        K_ij ∝ P_ij (x̂_j / μ_j)^(−α)

    x̂ is the share of `visits`, plus one visit for every node, because the theory needs x̂ > 0. Constant factors cancel,
    so counts are enough. α = 0 is the Metropolis–Hastings walk, and the authors use 5 to 10. For every α, x̂ converges
    to μ, with an asymptotic variance of O(1/α). Raises `ValueError` for a negative or infinite `alpha`. O(deg).
    Source: [Doshi, Hu & Eun 2023, Self-Repellent Random Walks on General Graphs: Achieving Minimal Sampling Variance
    via Nonlinear Markov Chains, ICML].
    """
    if not 0 <= alpha < math.inf:
        raise ValueError(f"alpha must be at least 0 and finite, got {alpha}")
    plain = {other: p for other, p in metropolis_hastings(graph, node).items() if p > 0}
    least = min(visits.get(other, 0) + 1 for other in plain)  # dividing by it keeps the powers in range
    weights = {other: p * ((visits.get(other, 0) + 1) / least) ** -alpha for other, p in plain.items()}
    total = math.fsum(weights.values())
    return {other: weight / total for other, weight in weights.items()}


def step(
    graph: Graph[Node], node: Node, draw: float, *, visits: Mapping[Node, int] | None = None, alpha: float = 0.0
) -> Node:
    """Return the walk's next node, which may be `node` itself. An isolated node is never left.

    `draw` is uniform in [0, 1). The caller counts the visit. With `alpha` = 0, `visits` has no effect.
    """
    moves = self_repellent(graph, node, visits or {}, alpha)
    reached = list(moves)
    for other, bound in zip(reached, accumulate(moves.values()), strict=True):
        if draw < bound:
            return other
    return reached[-1]  # rounding left the sum a little below 1


class TokenWalk:
    """Tokens walk along the graph, and a token's holder sends its model to the token's next node.

        K_ij ∝ P_ij (visits_j + 1)^(−α),   P_ij = 1 / max(d_i, d_j),   P_ii = 1 − Σ_j P_ij

    Each token counts its visits. A plain walk (α = 0) stays among the same few nodes for long. A self-repellent one
    visits all nodes more evenly, so its model learns from all of them. No token is actually sent: all peers compute the
    walk from members, seed and round, so other members give another walk. It restarts elsewhere after 128 rounds.
    It suits the algorithm `gossip-learning`, which gives older models more weight. Traffic is one model per token and
    round. Cost: one step per token and round; the first draw replays the walk from its start.
    Source: [Hu, Doshi & Eun 2024, Accelerating Distributed Stochastic Optimization via Self-Repellent Random Walks].
    """

    changes: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """The number of tokens, and how they walk."""

        tokens: Annotated[int, msgspec.Meta(ge=0, le=100_000)] = 0
        """Tokens; 0: one for each member. Larger: faster agreement, traffic in proportion."""
        alpha: Annotated[float, msgspec.Meta(ge=0, le=100)] = 5.0
        """How strongly a token avoids visited nodes, 5 to 10 in the paper. 0: a plain walk."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._walks: _Walks | None = None  # cached, so that each step is computed once

    def draw(self, members: Iterable[Node], *, seed: int, round: int, graph: Graph[Node]) -> Digraph[Node]:
        along = Digraph.from_graph(graph, members)
        known = (along.nodes, along.edges, seed, round // LIFE)
        if self._walks is None or self._walks.known != known or self._walks.round > round:
            self._walks = _Walks(known, self.config)
        return self._walks.step_of(round)


_Known = tuple[tuple[Any, ...], tuple[tuple[Any, Any], ...], int, int]  # members, edges, seed, number of the walk


class _Walks:
    """All tokens on one graph, under one seed."""

    def __init__(self, known: _Known, config: TokenWalk.Config) -> None:
        self.known = known
        nodes, edges, self._seed, life = known
        self.round = life * LIFE - 1
        self._alpha = config.alpha
        self._graph: Graph[Any] = Graph.from_edges(nodes, edges)
        count = (config.tokens or len(nodes)) if nodes else 0
        first = generator(self._seed, life, "where tokens begin").permutation(len(nodes)).tolist()
        self._at = [nodes[first[token % len(nodes)]] for token in range(count)]
        self._from = self._at
        self._visits = [Counter({node: 1}) for node in self._at]

    def step_of(self, round: int) -> Digraph[Any]:
        """Advance to `round`, which must not be in the past, and return its steps."""
        while self.round < round:
            self.round += 1
            self._step()
        receivers: dict[Any, set[Any]] = {node: set() for node in self._graph.nodes}
        for node, to in zip(self._from, self._at, strict=True):
            if to != node:
                receivers[node].add(to)
        return Digraph.from_receivers({node: sorted(others) for node, others in receivers.items()})

    def _step(self) -> None:
        draws = generator(self._seed, self.round, "token-walk").random_sample(len(self._at)).tolist()
        self._from = self._at
        self._at = [
            step(self._graph, node, draw, visits=seen, alpha=self._alpha)
            for node, draw, seen in zip(self._from, draws, self._visits, strict=True)
        ]
        for node, seen in zip(self._at, self._visits, strict=True):
            seen[node] += 1
