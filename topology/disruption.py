"""Targets: rules that choose the peers that a simulated disaster hits."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from decimal import ROUND_HALF_UP, Decimal
from typing import Annotated, Any, Protocol

import msgspec

from topology.errors import BadParameterError, GraphError
from topology.graph import Graph, Node
from topology.hashing import ordered
from topology.parameters import Parameters
from topology.places import distance_km
from topology.registry import Registry

EXACT_UP_TO = 1000  # nodes; exact betweenness takes seconds there, and its cost is quadratic
NUM_PIVOTS = 64  # sources of paths in larger graphs; takes 6 s for 10,000 nodes and 20,000 edges


class Target(Protocol):
    """A rule that chooses the peers that a disaster hits.

    The graph may have more nodes than the candidates. So a rule can find the hubs among the relays, for example, by
    their degrees in the whole graph.
    """

    def choose(
        self,
        graph: Graph[Node],
        candidates: Sequence[Node],
        *,
        seed: int,
        positions: Mapping[Node, tuple[float, float]],
    ) -> tuple[Node, ...]:
        """Return the candidates that are hit, sorted. This is a pure function of its arguments.

        `candidates` are nodes of `graph`, in any order and possibly repeated. `positions` has their places on the map.
        Rules that read `graph` or `positions` raise `GraphError` for a candidate that is missing there.
        """


class HitCount(Parameters, frozen=True):
    """How many candidates are hit. Exactly one of the two parameters must be given."""

    share: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
    """Share of the candidates that is hit, rounded to whole peers, halves up. Larger: a worse disaster. Either this or
    `count`."""
    count: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """How many candidates are hit; all, where there are fewer. Larger: a worse disaster. Either this or `share`."""

    def __post_init__(self) -> None:
        if (self.share is None) == (self.count is None):
            given = "neither" if self.share is None else "both"
            raise BadParameterError(f"give either share or count, got {given}")

    def of(self, n: int) -> int:
        if self.count is not None:
            return min(self.count, n)
        assert self.share is not None
        return rounded_share(self.share, n)


def rounded_share(share: float, n: int) -> int:
    """Return ⌊share·n + ½⌋, calculated in decimals.

    The float 0.145 is slightly below its decimal value, but 0.145 of 100 should be 15, not 14.
    """
    return int((Decimal(repr(share)) * n).to_integral_value(ROUND_HALF_UP))


class _Ranked(ABC):
    """A target that ranks the candidates and hits the first ones."""

    class Config(HitCount, frozen=True):
        """How many candidates are hit."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def choose(
        self,
        graph: Graph[Node],
        candidates: Sequence[Node],
        *,
        seed: int,
        positions: Mapping[Node, tuple[float, float]],  # noqa: ARG002  the interface
    ) -> tuple[Node, ...]:
        order = self._ranked(graph, sorted(set(candidates)), seed)
        return tuple(sorted(order[: self.config.of(len(order))]))

    @abstractmethod
    def _ranked(self, graph: Graph[Node], nodes: list[Node], seed: int) -> list[Node]:
        """Return `nodes` in the order of their rank. They arrive sorted, so a stable sort breaks ties by name."""


class Random(_Ranked):
    """Candidates are hit uniformly at random: failures that are unrelated to the graph.

        T = the first m candidates by hash(seed, name)

    With the same seed, a larger share hits the same peers and more. A scale-free graph survives the random loss of most
    peers, but not the loss of its hubs. Cost O(n log n).
    Source: [Albert, Jeong & Barabási 2000, Error and attack tolerance of complex networks].
    """

    def _ranked(self, graph: Graph[Node], nodes: list[Node], seed: int) -> list[Node]:  # noqa: ARG002  the interface
        return ordered(nodes, seed, "target")


class Listed:
    """Candidates are hit by name.

        T = peers ∩ candidates

    A listed peer that is not a candidate, such as one that has already left, is skipped. Cost O(n).
    Source: ours.
    """

    class Config(Parameters, frozen=True):
        """The peers that are hit."""

        peers: Annotated[tuple[int | str, ...], msgspec.Meta(max_length=1_000_000)]
        """Names or numbers of peers, of nodes in the graph file, or of sites. -1 is the last peer."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def choose(
        self,
        graph: Graph[Node],  # noqa: ARG002  the interface
        candidates: Sequence[Node],
        *,
        seed: int,  # noqa: ARG002  the interface
        positions: Mapping[Node, tuple[float, float]],  # noqa: ARG002  the interface
    ) -> tuple[Node, ...]:
        named = set(self.config.peers)
        return tuple(sorted(node for node in set(candidates) if node in named))


class Hubs(_Ranked):
    """The candidates with the most neighbours are hit, as in an attack or a power cut in a data centre.

        T = the first m candidates by (−deg(i), name)

    Degrees are counted before any peer is removed. This is fatal to a scale-free graph, which breaks into many small
    components. Cost O(n log n).
    Source: [Albert, Jeong & Barabási 2000, Error and attack tolerance of complex networks]; in decentralized learning
    [Palmieri, Boldrini, Valerio, Passarella & Conti 2023, Exploring the Impact of Disrupted Peer-to-Peer Communications
    on Fully Decentralized Learning in Disaster Scenarios].
    """

    def _ranked(self, graph: Graph[Node], nodes: list[Node], seed: int) -> list[Node]:  # noqa: ARG002  the interface
        return sorted(nodes, key=lambda node: -graph.degree(node))


class Leaves(_Ranked):
    """The candidates with the fewest neighbours are hit: the periphery of the network.

        T = the first m candidates by (deg(i), name)

    The swarm loses their data but little connectivity, so this is the counterpart of `hubs`. Cost O(n log n).
    Source: [Palmieri, Boldrini, Valerio, Passarella & Conti 2023, Exploring the Impact of Disrupted Peer-to-Peer
    Communications on Fully Decentralized Learning in Disaster Scenarios] for hubs; their counterpart is ours.
    """

    def _ranked(self, graph: Graph[Node], nodes: list[Node], seed: int) -> list[Node]:  # noqa: ARG002  the interface
        return sorted(nodes, key=graph.degree)


class Betweenness(_Ranked):
    """The candidates on the most shortest paths are hit: bridges, whose loss splits the swarm even if they are no hubs.

        b(v) = Σ_{s≠v≠t} σ_st(v) / σ_st,   T = the first m candidates by (−b(v), name)

    σ_st is the number of shortest paths from s to t, and σ_st(v) counts those through v. Above 1,000 nodes, s runs over
    only 64 nodes, chosen by a hash of the seed. That finds the most central nodes but ranks the rest roughly: 14 of the
    first 20 are right on a Barabási–Albert graph of 1,500 nodes.
    Cost O(n·E), or O(64·E) above 1,000 nodes.
    Source: [Freeman 1977, A set of measures of centrality based on betweenness]; [Brandes & Pich 2007, Centrality
    estimation in large networks]; as an attack [Holme, Kim, Yoon & Han 2002, Attack vulnerability of complex networks].
    """

    def _ranked(self, graph: Graph[Node], nodes: list[Node], seed: int) -> list[Node]:
        for node in nodes:
            graph.neighbours(node)  # raises for a node that is not in the graph
        centrality = _betweenness(graph, seed)
        return sorted(nodes, key=lambda node: -centrality[node])


def _betweenness(graph: Graph[Node], seed: int) -> dict[Node, float]:
    """Return b(v) up to a factor. It is rounded, so that symmetric nodes get equal values."""
    import networkx as nx

    copy = graph.to_networkx()
    if len(graph) <= EXACT_UP_TO:
        found = nx.betweenness_centrality(copy, normalized=False)
    else:
        # The sampling of networkx (`k=`) would depend on the version of Python.
        pivots = ordered(graph.nodes, seed, "pivots")[:NUM_PIVOTS]
        found = nx.betweenness_centrality_subset(copy, pivots, graph.nodes)
    return {node: round(value, 6) for node, value in found.items()}


_Place = Annotated[
    float, msgspec.Meta(ge=-1e9, le=1e9, description="Where the middle of the circle is, in the unit of positions.")
]


class Area:
    """All candidates within a circle on the map are hit: a flood, an earthquake, a power cut.

        T = {i : ‖p_i − (x, y)‖ < radius}

    If the graph follows the map, neighbours fail together, unlike in random failures. Cost O(n).
    Source: [Neumayer, Zussman, Cohen & Modiano 2011, Assessing the Vulnerability of the Fiber Infrastructure to
    Disasters].
    """

    class Config(Parameters, frozen=True):
        """The centre and radius of the circle."""

        x: _Place
        y: _Place
        radius: Annotated[float, msgspec.Meta(gt=0, le=1e9)]
        """Of the circle, in the unit of positions. Larger: more peers are hit."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def choose(
        self,
        graph: Graph[Node],  # noqa: ARG002  the interface
        candidates: Sequence[Node],
        *,
        seed: int,  # noqa: ARG002  the interface
        positions: Mapping[Node, tuple[float, float]],
    ) -> tuple[Node, ...]:
        distinct = sorted(set(candidates))
        for node in distinct:
            if node not in positions:
                raise GraphError(f"{node!r} has no position, so it cannot be compared with the area")
        middle = (self.config.x, self.config.y)
        return tuple(node for node in distinct if math.dist(positions[node], middle) < self.config.radius)


Latitude = Annotated[
    Annotated[float, msgspec.Meta(ge=-90, le=90)] | None, msgspec.Meta(description="Of the centre, in degrees.")
]
Longitude = Annotated[
    Annotated[float, msgspec.Meta(ge=-180, le=180)] | None, msgspec.Meta(description="Of the centre, in degrees.")
]
Around = Annotated[int | str, msgspec.Meta(description="The node in the centre, instead of latitude and longitude.")]


class Region:
    """All candidates within a circle on the globe are hit, by the coordinates in a graph file.

        T = {i : great-circle distance(p_i, centre) < radius_km}

    Its positions are longitude and latitude. Cost O(n).
    Source: as `area`.
    """

    class Config(Parameters, frozen=True):
        """The centre and radius of the circle."""

        radius_km: Annotated[float, msgspec.Meta(gt=0, le=1e5)]
        """Radius of the circle."""
        around: Around = ""
        latitude: Latitude = None
        longitude: Longitude = None

        def __post_init__(self) -> None:
            if [self.latitude, self.longitude].count(None) != (0 if self.around == "" else 2):
                raise BadParameterError("give either around, or latitude and longitude")

    def __init__(self, config: Config) -> None:
        self.config = config

    def choose(
        self,
        graph: Graph[Node],  # noqa: ARG002  the interface
        candidates: Sequence[Node],
        *,
        seed: int,  # noqa: ARG002  the interface
        positions: Mapping[Any, tuple[float, float]],
    ) -> tuple[Node, ...]:
        config = self.config
        if not positions.keys() >= {*candidates, config.around} - {""}:
            raise GraphError("radius_km needs a graph file whose nodes have latitude and longitude")
        centre = positions.get(config.around, (config.longitude or 0.0, config.latitude or 0.0))
        return tuple(one for one in sorted(set(candidates)) if distance_km(positions[one], centre) < config.radius_km)


def within(graph: Graph[Node], nodes: Iterable[Node]) -> Graph[Node]:
    """Return the subgraph that `nodes` induce. Nodes that are not in `graph` are ignored."""
    kept = {node for node in nodes if node in graph}
    return Graph({node: [other for other in graph.neighbours(node) if other in kept] for node in kept})


registry: Registry[Target] = Registry(
    "target",
    "murmuration.targets",
    {
        "area": "topology.disruption:Area",
        "betweenness": "topology.disruption:Betweenness",
        "hubs": "topology.disruption:Hubs",
        "leaves": "topology.disruption:Leaves",
        "listed": "topology.disruption:Listed",
        "random": "topology.disruption:Random",
        "region": "topology.disruption:Region",
    },
)
