"""Random graph families: Erdős–Rényi, Barabási–Albert, Watts–Strogatz, stochastic block model and geometric graph."""

import math
from collections.abc import Iterable, Iterator, Mapping
from itertools import combinations, product
from typing import Annotated, ClassVar

import msgspec

from topology.families.base import Place, scatter
from topology.graph import Graph, Node
from topology.hashing import POSITION_BITS, ConsistentSampler, encoded, pair_hashes, position, positions_after, words
from topology.parameters import Parameters

_CORE = 0.8  # members use this share of each side of their cluster's cell, so that clusters stay apart on the map
_WHOLE_SQUARE = 1.5  # a radius beyond the map's diagonal


class ErdosRenyi:
    """Each pair is an edge with probability p, independently of all other pairs.

        (a, b) ∈ E  iff  hash(seed, {a, b}) < p·2⁶⁴

    The mean degree is p·(n−1). The graph is connected with high probability only for p > ln(n)/n. **Below that, some
    members may be isolated**, and nothing prevents it. A join or a leave changes only that member's edges, p·(n−1) on
    average, which is the minimum. Cost: n(n−1)/2 hashes, 0.3 s for n = 10³ and half a minute for 10⁴.
    Source: [Gilbert 1959, Random Graphs].
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """Parameters of G(n, p)."""

        p: Annotated[float, msgspec.Meta(ge=0, le=1)]
        """Probability of each edge. Larger: faster agreement, more traffic."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        nodes = sorted(set(members))
        limit = self.config.p * 2**POSITION_BITS
        names = [encoded(name) for name in nodes]
        edges: list[tuple[Node, Node]] = []
        for i, a in enumerate(nodes):
            found = positions_after((seed, "erdos_renyi", a), names[i + 1 :])
            edges += [(a, b) for b, place in zip(nodes[i + 1 :], found, strict=True) if place < limit]
        return Graph.from_edges(nodes, edges)


class BarabasiAlbert:
    """Members arrive in the order of hash(seed, name), and each attaches to m earlier ones, preferring high degrees.

        P(newcomer → i) = d_i / Σ_j d_j,   d the degrees among the earlier members

    The first m+1 members form a complete graph. A target is a uniform end of a uniform edge of a uniform earlier
    member, which gives the same distribution. P(degree = k) → 2m(m+1) / (k(k+1)(k+2)), so the tail is k⁻³, the mean
    degree is 2m, and hubs have degrees around m·√n. The diameter is of order ln n / ln ln n for m ≥ 2. Fewer than m
    losses never disconnect it. Random losses do little harm, but the loss of hubs does much.
    Draws select members, not ranks (`ConsistentSampler`). So a join or a leave changes about 10·m edges on average for
    any n, and more if it affects a hub. Cost O(m·n), 0.6 s for m = 2 and n = 10⁴.
    Source: [Barabási & Albert 1999, Emergence of Scaling in Random Networks]; its law by copying the ends of edges
    [Krapivsky & Redner 2001, Organization of growing random networks]; arrival and draws by hash are ours.
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """Parameters of the Barabási–Albert graph."""

        m: Annotated[int, msgspec.Meta(ge=1, le=512)] = 2
        """Earlier members that each newcomer attaches to; the mean degree is twice that. 1 gives a tree. Larger: faster
        agreement, more traffic."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        urn = ConsistentSampler(members, seed, "barabasi-albert arrival")
        targets: list[list[int]] = []
        for rank, name in enumerate(urn.order):
            targets.append(list(range(rank)) if rank <= self.config.m else self._attach(urn, targets, name, seed))
        edges = ((urn.order[i], urn.order[j]) for i, chosen in enumerate(targets) for j in chosen)
        return Graph.from_edges(urn.order, edges)

    def _attach(self, urn: ConsistentSampler[Node], targets: list[list[int]], name: Node, seed: int) -> list[int]:
        """Return m distinct earlier ranks. Each uses a separate random stream, so that one can change alone."""
        chosen: list[int] = []
        for slot in range(self.config.m):
            numbers = words(seed, "barabasi-albert", name, slot)
            while True:
                owner = urn.draw_before(len(targets), numbers)
                edge, end = divmod(next(numbers) % (2 * self.config.m), 2)
                if edge < len(targets[owner]):  # the first members have fewer than m edges to earlier ones
                    target = targets[owner][edge] if end else owner
                    if target not in chosen:
                        chosen.append(target)
                        break
        return chosen


class WattsStrogatz:
    """A ring in which members are linked to their nearest neighbours, with some edges rewired to random members.

        E = {(π(i), π(i+s mod n)) : 1 ≤ s ≤ degree/2},   π(i+s) replaced with probability `rewire`

    π orders the members by hash(seed, name). The mean degree is `degree` and the least is degree/2, because each member
    keeps its outgoing edges. No edge is lost or doubled. With more rewiring, clustering falls slowly:
    C ≈ 3(degree−2) / (4(degree−1)) · (1−rewire)³. The diameter falls fast, from about n/degree to the order of ln n
    after a few shortcuts, which makes a small world. Agreement is as slow as on a ring at rewire = 0, and almost as
    fast as on a random graph at 1. The graph is connected with high probability, except for a small degree with rewire
    near 1. Nothing prevents that case.
    Each pair's hash decides on its rewiring, and an `ConsistentSampler` draws the new end. So a join or a leave changes
    3·degree/2 ring edges and about 3·rewire·degree shortcuts on average, for any n. n ≤ degree+1 gives the complete
    graph. Cost O(n·degree), 0.3 s for degree 4 and n = 10⁴.
    Source: [Watts & Strogatz 1998, Collective dynamics of 'small-world' networks]; clustering by [Barrat & Weigt 2000,
    On the properties of small-world network models]; the draws by hash are ours.
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """Parameters of the Watts–Strogatz graph."""

        degree: Annotated[int, msgspec.Meta(ge=2, le=1024, multiple_of=2)] = 4
        """Mean number of neighbours, an even number. Larger: faster agreement, more traffic."""
        rewire: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.1
        """Probability that an edge of the ring becomes a shortcut. Larger: faster agreement, less clustering."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        nodes = sorted(set(members))
        n = len(nodes)
        if n <= self.config.degree + 1:
            return Graph.from_edges(nodes, combinations(nodes, 2))
        urn = ConsistentSampler(nodes, seed, "watts-strogatz")
        neighbours: dict[Node, set[Node]] = {name: set() for name in nodes}
        rewired: list[tuple[Node, Node]] = []
        limit = self.config.rewire * 2**POSITION_BITS
        for i, a in enumerate(urn.order):
            for step in range(1, self.config.degree // 2 + 1):
                b = urn.order[(i + step) % n]
                if position(seed, "rewire", a, b) < limit:
                    rewired.append((a, b))
                else:
                    neighbours[a].add(b)
                    neighbours[b].add(a)
        for a, b in rewired:
            self._rewire(a, b, urn, neighbours, seed)
        return Graph(neighbours)

    def _rewire(
        self, a: Node, b: Node, urn: ConsistentSampler[Node], neighbours: dict[Node, set[Node]], seed: int
    ) -> None:
        """Give `a` a random new neighbour in place of `b`, unless all members are its neighbours already."""
        numbers = words(seed, "shortcut", a, b)
        while len(neighbours[a]) < len(urn.order) - 1:
            other = urn.order[urn.draw(numbers)]
            if other != a and other not in neighbours[a]:
                neighbours[a].add(other)
                neighbours[other].add(a)
                return


class Clustered:
    """A hash puts each member into one of k clusters. Edges have one probability within clusters and another between.

        P((a, b) ∈ E) = p_in if c(a) = c(b), else p_out,   c(a) = ⌊k · hash(seed, a) / 2⁶⁴⌋

    A cluster has n/k members on average, and the mean degree is (n/k − 1)·p_in + (n − n/k)·p_out. If p_out ≪ p_in, each
    cluster agrees internally first, and 1−λ is about k·p_out / (p_in + (k−1)·p_out). This models villages, buildings or
    data centres, each in a separate cell of the map. The graph is connected with high probability only if n/k·p_in is
    well above ln n and n·p_out well above 1. **Otherwise members or clusters are isolated**, and nothing prevents it.
    A join or a leave changes only that member's edges, which is the minimum.
    Cost: n hashes and n²/2 scrambled numbers, 2 s for n = 10⁴. Building imports numpy.
    Source: [Holland, Laskey & Leinhardt 1983, Stochastic blockmodels: First steps].
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """Parameters of the stochastic block model."""

        p_in: Annotated[float, msgspec.Meta(ge=0, le=1)]
        """Probability of an edge inside a cluster. Larger: clusters agree faster."""
        p_out: Annotated[float, msgspec.Meta(ge=0, le=1)]
        """Probability of an edge between clusters. Larger: all agree faster, clusters differ less."""
        clusters: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 4
        """Number of clusters. Larger: smaller ones, that agree later."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        nodes = sorted(set(members))
        clusters = [self.cluster(name, seed) for name in nodes]
        keys = [position(seed, "clustered", name) for name in nodes]
        edges = self._edges(clusters, keys)
        return Graph.from_edges(nodes, ((nodes[i], nodes[j]) for i, j in edges))

    def cluster(self, name: int | str, seed: int) -> int:
        """Return the cluster of a member, in [0, clusters)."""
        return self.config.clusters * position(seed, "cluster", name) >> POSITION_BITS

    def positions(self, members: Iterable[Node], seed: int) -> dict[Node, Place]:
        """Return a random place for each member in its cluster's cell. The cells tile the map row by row."""
        columns = math.isqrt(self.config.clusters - 1) + 1
        rows = -(-self.config.clusters // columns)
        places = {}
        for name, (x, y) in scatter(members, seed).items():
            row, column = divmod(self.cluster(name, seed), columns)
            places[name] = (column + _margin(x)) / columns, (row + _margin(y)) / rows
        return places

    def _edges(self, clusters: list[int], keys: list[int]) -> Iterator[tuple[int, int]]:
        import numpy as np

        cluster_N, key_N = np.array(clusters, dtype=np.int64), np.array(keys, dtype=np.uint64)
        for i in range(len(keys) - 1):
            inside_L = cluster_N[i + 1 :] == cluster_N[i]
            hash_L = pair_hashes(keys[i], key_N[i + 1 :])
            p_L = np.where(inside_L, self.config.p_in, self.config.p_out)
            for later in np.flatnonzero(hash_L < p_L):
                yield i, i + 1 + int(later)


def _margin(x: float) -> float:
    return (1 - _CORE) / 2 + _CORE * x


class Geometric:
    """Members at random places in the unit square are neighbours when they are nearer to each other than the radius.

        E = {(i, j) : ‖p_i − p_j‖ < radius},   p uniform in [0,1)²

    The mean degree is (n−1)·(πr² − 8/3·r³ + r⁴/2) for r ≤ 1, including border effects. With `degree`, the radius is
    chosen to match it, and more than 97 % of n−1 gives the complete graph. This models radios in an area.
    The graph is connected with high probability only for πr² > ln(n)/n, that is degree > ln n. **Below that, some
    members are isolated**, and nothing prevents it. Clustering is about 0.59, the diameter about √2/r, and 1−λ of the
    order of r², so agreement is slow. A join or a leave changes only that member's edges. With `degree`, the radius
    depends on n, so about degree/2 more edges change. Cost O(n·degree), 0.5 s for degree 8 and n = 10⁴.
    Source: [Gilbert 1961, Random Plane Networks]; connectivity by [Penrose 1997, The longest edge of the random
    minimal spanning tree].
    """

    stable: ClassVar[bool] = True

    class Config(Parameters, frozen=True):
        """Parameters of the geometric graph: exactly one of the two."""

        radius: Annotated[float, msgspec.Meta(gt=0)] | None = None
        """Reach; the side of the map is 1. Larger: more neighbours, faster agreement, more traffic. Give this or
        `degree`."""
        degree: Annotated[float, msgspec.Meta(gt=0)] | None = None
        """Mean number of neighbours; the radius follows the number of members. Give this or `radius`."""

        def __post_init__(self) -> None:
            if (self.radius is None) == (self.degree is None):
                raise ValueError("give exactly one of radius and degree")

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        return self.build_at(self.positions(members, seed))

    def positions(self, members: Iterable[Node], seed: int) -> dict[Node, Place]:
        return scatter(members, seed)

    def build_at(self, positions: Mapping[Node, Place]) -> Graph[Node]:
        """Return the graph of members at these places, which may be anywhere on the plane."""
        radius = self.radius(len(positions))
        return Graph.from_edges(positions, _pairs_within(positions, radius))

    def radius(self, n: int) -> float:
        if self.config.degree is None:
            return self.config.radius or 0.0
        return radius_of(self.config.degree / max(1, n - 1))


def share_within(radius: float) -> float:
    """Return the probability that two random places in the unit square are nearer than `radius` <= 1."""
    return math.pi * radius**2 - 8 / 3 * radius**3 + radius**4 / 2


def radius_of(share: float) -> float:
    """Return the inverse of `share_within`. Beyond its range, return a radius that covers the whole square.

    Bisection with only sums and products gives the same number on every machine.
    """
    if share > share_within(1.0):
        return _WHOLE_SQUARE
    low, high = 0.0, 1.0
    while low < (middle := (low + high) / 2) < high:
        low, high = (low, middle) if share_within(middle) >= share else (middle, high)
    return high


def _pairs_within(positions: Mapping[Node, Place], radius: float) -> Iterator[tuple[Node, Node]]:
    """Yield each pair nearer than `radius` once, by comparing members in the same or adjacent grid cells."""
    width = max(radius, 1e-4)  # a smaller width would give cell numbers that floats cannot hold exactly
    fields: dict[tuple[int, int], list[tuple[float, float, Node]]] = {}
    for name, (x, y) in positions.items():
        fields.setdefault((math.floor(x / width), math.floor(y / width)), []).append((x, y, name))
    limit = radius * radius
    ahead = [(0, 1), (1, -1), (1, 0), (1, 1)]
    for (column, row), here in fields.items():
        near = list(combinations(here, 2))
        for right, up in ahead:
            near += product(here, fields.get((column + right, row + up), ()))
        for (x, y, a), (other_x, other_y, b) in near:
            if (x - other_x) * (x - other_x) + (y - other_y) * (y - other_y) < limit:
                yield a, b
