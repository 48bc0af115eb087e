"""Regular and fixed shapes: ring, star, complete graph, torus, hypercube, exponential and random regular graphs."""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations, pairwise
from typing import Annotated, Any, ClassVar

import msgspec

from topology.families.base import Place
from topology.families.rings import FOLLOWED_FROM, NUM_SALTS, Edges, RingUnion, ring_avoiding
from topology.graph import Graph, Node
from topology.hashing import circle, ordered, position
from topology.parameters import Parameters


class Ring:
    """Members on a circle in the order of hash(seed, name).

        E = {(π(k), π(k+1 mod n))},   π the members by hash(seed, name)

    Degree 2 (n >= 3), diameter ⌊n/2⌋, λ = 1/3 + 2/3·cos(2π/n) under Metropolis weights. It is cheap but slow to agree.
    A join or a leave changes exactly 3 edges (n >= 4). Cost O(n log n).
    Source: positions by hash as in [Karger et al. 1997, Consistent Hashing and Random Trees].
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """A ring has no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        order = ordered(members, seed, "ring")
        return Graph.from_edges(order, circle(order))


class Star:
    """The first member in the order of hash(seed, name) is the hub, the neighbour of all others.

        E = {(π(0), π(k)) : k ≥ 1},   π the members by hash(seed, name)

    Degrees n−1 and 1, diameter 2, λ = 1 − 1/n under Metropolis weights, because the hub gives each leaf a small weight.
    All traffic passes the hub, and its loss disconnects everything. It is like the server in federated learning, and a
    worst case for decentralized learning. A join or a leave changes 1 edge, or all edges if it affects the hub (once in
    n times). That is 3 on average. Cost O(n log n).
    Source: the centralized network of [Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized
    Algorithms?]; positions by hash as in [Karger et al. 1997, Consistent Hashing and Random Trees].
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """A star has no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        order = ordered(members, seed, "star")
        return Graph.from_edges(order, ((order[0], leaf) for leaf in order[1:]))


class Complete:
    """Every member is a neighbour of every other.

        E = {(i, j) : i ≠ j}

    n(n−1)/2 edges, λ = 0: one mixing step gives the exact average. Use it for small swarms, as traffic grows with n².
    Source: robust averaging is analysed on it in [Farhadkhani et al. 2023, Robust Collaborative Learning
    with Linear Gradient Overhead].
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """A complete graph has no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:  # noqa: ARG002  the interface of families
        nodes = sorted(set(members))
        return Graph.from_edges(nodes, combinations(nodes, 2))


class Torus:
    """Members fill rows in the order of hash(seed, name). Rows and columns are rings, or paths without `wrap`.

        E = ⋃ ring(row) ∪ ⋃ ring(column)

    If n = r·c with r ≤ c ≤ 2r, this is the most square torus r × c. It has degree 4 (n ≥ 9), diameter ⌊r/2⌋ + ⌊c/2⌋,
    and λ = 1 − 2/5·(1 − cos(2π/c)) under Metropolis weights. For any other n, such as a prime, c = ⌈√n⌉ and the last
    row is short. That row and the columns that miss it are shorter rings, and the diameter is that of r × c. Degrees
    are still 4 (n ≥ 12), except in a last row of one member (degree 2) or two (degree 3).
    A grid (no wrap) has degree 4 inside, 3 at the sides and 2 in the corners, and diameter r + c − 2. Both are
    connected for every n. **Not stable**: a join or a leave shifts all later members, and changes a share of all edges.
    Cost O(n log n), 0.1 s for n = 10⁴.
    Source: tori and grids among the networks of [Nedić, Olshevsky & Rabbat 2018, Network Topology and
    Communication-Computation Tradeoffs in Decentralized Optimization]; the short last row is ours.
    """

    stable: ClassVar[bool] = False

    class Config(Parameters, frozen=True):
        """Parameters of a torus."""

        wrap: bool = True
        """Whether the ends of rows and columns are neighbours. Without it this is a grid, of twice the diameter and
        slower agreement."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        order = ordered(members, seed, "torus")
        columns = shape(len(order))[1]
        lines = [order[start : start + columns] for start in range(0, len(order), columns)]
        lines += [order[column::columns] for column in range(columns)]
        return Graph.from_edges(order, (edge for line in lines for edge in self._along(line)))

    def positions(self, members: Iterable[Node], seed: int) -> dict[Node, Place]:
        """Return the centre of each member's cell. Columns run from left to right, and rows from the bottom up."""
        order = ordered(members, seed, "torus")
        rows, columns = shape(len(order))
        return {name: ((k % columns + 0.5) / columns, (k // columns + 0.5) / rows) for k, name in enumerate(order)}

    def _along(self, line: Sequence[Node]) -> Iterable[tuple[Node, Node]]:
        return circle(line) if self.config.wrap else pairwise(line)


def shape(n: int) -> tuple[int, int]:
    """Return the rows and columns for n members. If the last row is short, n is less than their product."""
    rows = next((rows for rows in range(math.isqrt(n), 0, -1) if n % rows == 0), 1)
    if n <= 2 * rows**2:
        return rows, max(1, n // rows)
    columns = math.isqrt(n - 1) + 1
    return -(-n // columns), columns


class Hypercube:
    """Members are numbered 0 … n−1 by hash(seed, name), and are neighbours when their numbers differ in one bit.

        E = {(π(i), π(ρ(i ⊕ 2ᵇ))) : 0 ≤ b < d},   d = ⌈log₂ n⌉,   ρ(j) = j if j < n, else j − 2ᵈ⁻¹

    For n = 2ᵈ this is the hypercube: degree d, diameter d, λ = 1 − 2/(d+1) under Metropolis weights. For other n it is
    the supercube, where ρ replaces an unused number with the one that differs only in the highest bit. Degrees are then
    d−1 to 2d−2, the diameter is at most d, and at least d−1 members must fail to disconnect it. **Not stable**: a join
    or a leave renumbers all later members, and changes a share of all edges. Cost O(n log n), 0.4 s for n = 10⁴.
    Source: the supercube is of [Sen 1989, Supercube: An Optimally Fault Tolerant Network Architecture]; its order by
    hash is ours.
    """

    stable: ClassVar[bool] = False

    class Config(Parameters, frozen=True):
        """A hypercube has no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        order = ordered(members, seed, "hypercube")
        return Graph.from_edges(order, ((order[i], order[j]) for i, j in _pairs(len(order))))


def _pairs(n: int) -> Iterator[tuple[int, int]]:
    dimension = (n - 1).bit_length()
    for i in range(n):
        for bit in range(dimension):
            j = i ^ (1 << bit)
            stand_in = j if j < n else j - (1 << (dimension - 1))
            if stand_in != i:
                yield i, stand_in


class ExponentialGraph:
    """Members on a circle by hash(seed, name); neighbours are 1, 2, 4, … places apart, in both directions.

        E = {(π(i), π(i + 2ᵏ mod n)) : 0 ≤ k < ⌈log₂ n⌉},   π the members by hash(seed, name)

    This is the paper's graph with undirected edges. It is regular, with degree at most 2⌈log₂ n⌉. Distances that
    coincide around the circle count once, so the degree is one less for n = 2ᵗ. The diameter is about half of log₂ n,
    and λ = 1 − 2/t under Metropolis weights for n = 2ᵗ ≥ 8. So it mixes almost like the complete graph with only log n
    neighbours. **Not stable**: a join or a leave changes every edge that spans it, which is a share of all edges.
    Cost O(n log n), 0.7 s for n = 10⁴.
    Source: [Ying et al. 2021, Exponential Graph is Provably Efficient for Decentralized Deep Training].
    """

    stable: ClassVar[bool] = False

    class Config(Parameters, frozen=True):
        """An exponential graph has no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        order = ordered(members, seed, "exponential")
        n = len(order)
        hops = [1 << k for k in range((n - 1).bit_length())] if n else []
        return Graph.from_edges(order, ((name, order[(i + hop) % n]) for hop in hops for i, name in enumerate(order)))


def matching_avoiding(members: Sequence[Node], seed: int, taken: Edges[Node]) -> list[tuple[Node, Node]]:
    """Return a matching over `members` that avoids `taken`. It is perfect for even n, and leaves one out for odd n.

    Each round matches greedily along a ring, least hash first, and leaves about 1/e² of the members for the next round.
    A member's partner depends only on its surroundings, so a join or a leave changes few pairs. Leftover members are
    inserted by splitting a pair. If that fails, which has been seen only when `taken` has most pairs, they stay
    unmatched. Cost O(n log n).
    """
    left = list(members)
    pairs: list[tuple[Node, Node]] = []
    for salt in range(NUM_SALTS):
        matched = _match_along(ordered(left, seed, "matching", salt), seed, taken)
        pairs += matched
        done = {node for pair in matched for node in pair}
        left = [node for node in left if node not in done]
        if len(left) < 2:
            return pairs
    order = ordered(left, seed, "matching")
    for a, b in zip(order[::2], order[1::2], strict=False):
        _work_in(a, b, pairs, taken)
    return pairs


def _match_along(order: Sequence[Node], seed: int, taken: Edges[Node]) -> list[tuple[Node, Node]]:
    candidates = [(position(seed, "matching", *sorted(edge)), edge) for edge in circle(order) if edge not in taken]
    pairs: list[tuple[Node, Node]] = []
    done: set[Node] = set()
    for _, (a, b) in sorted(candidates):
        if a not in done and b not in done:
            pairs.append((a, b))
            done |= {a, b}
    return pairs


def _work_in(a: Node, b: Node, pairs: list[tuple[Node, Node]], taken: Edges[Node]) -> None:
    """Match `a` and `b` by replacing the first suitable pair (c, d) with a-c and b-d."""
    for i, (c, d) in enumerate(pairs):
        for one, other in ((c, d), (d, c)):
            if (a, one) not in taken and (b, other) not in taken:
                pairs[i : i + 1] = [(a, one), (b, other)]
                return


class Regular:
    """The union of ⌊degree/2⌋ hash-ordered rings, plus a perfect matching when degree is odd.

        E = R_1 ∪ … ∪ R_⌊d/2⌋ (∪ M when d is odd),   R_k the ring by hash(seed, k, name), M a perfect matching

    The rings keep the graph connected for degree >= 2. Their union is an expander with high probability, so λ stays
    away from 1 as the swarm grows. Degree 1 is a matching, which is not connected.
    The graph is exactly regular, with three exceptions. n <= max(degree+1, complete_up_to) gives the complete graph.
    If degree and n are both odd, one member has degree−1. If n < 1.5·degree and degree >= 8, rings may overlap and
    lower some degrees.
    A join or a leave changes a little more than 3·degree/2 edges on average, for any n.
    Cost O(degree·n log n), 0.2 s for degree 8 and n = 10⁴. With an even degree, the next build repeats only the work
    near the members that have joined or left.
    Source: [Law & Siu 2003, Distributed construction of random expander networks, INFOCOM]; the hash order and the
    repair of overlaps are ours.
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """Parameters of a regular graph."""

        degree: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 4
        """Neighbours of each member. Larger: faster agreement and more tolerance to loss; traffic and mixing cost grow
        in proportion."""
        complete_up_to: Annotated[int, msgspec.Meta(ge=0, le=FOLLOWED_FROM - 1)] = 0
        """Up to this many members, all are each other's neighbours. Larger: sites of unequal size learn faster
        together, with more traffic."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._purposes = [f"ring {cycle}" for cycle in range(config.degree // 2)]
        self._last: tuple[int, set[Any], Graph[Any]] = (0, set(), Graph({}))  # seed, members, graph
        self._union: RingUnion[Any] | None = None

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        nodes = set(members)
        graph = self._followed(nodes, seed)
        if graph is None:
            self._union, graph = None, self._built(sorted(nodes), seed)
        self._last = (seed, nodes, graph)
        return graph

    def _followed(self, nodes: set[Node], seed: int) -> Graph[Node] | None:
        """Return the last graph with a few members added or removed, or None if it is better to build a new one."""
        last_seed, before, graph = self._last
        degree = self.config.degree
        if degree % 2 or seed != last_seed or len(nodes) < max(FOLLOWED_FROM, 2 * degree**2):
            return None
        joined = nodes - before
        left = before - nodes if len(before) + len(joined) > len(nodes) else ()
        if 16 * (len(joined) + len(left)) > len(nodes):
            return None
        self._union = self._union or RingUnion(graph, seed, self._purposes)
        return self._union.graph if self._union.follow(joined, left) else None

    def _built(self, nodes: list[Node], seed: int) -> Graph[Node]:
        if len(nodes) <= max(self.config.degree + 1, self.config.complete_up_to):
            return Graph.from_edges(nodes, combinations(nodes, 2))
        taken: Edges[Node] = Edges()
        edges: list[tuple[Node, Node]] = []
        for purpose in self._purposes:
            edges += _take(ring_avoiding(nodes, seed, purpose, taken), taken)
        if self.config.degree % 2:
            edges += _take(matching_avoiding(nodes, seed, taken), taken)
        return Graph.from_edges(nodes, edges)


def _take(edges: list[tuple[Node, Node]], taken: Edges[Node]) -> list[tuple[Node, Node]]:
    for edge in edges:
        taken.add(*edge)
    return edges
