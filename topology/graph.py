"""Immutable graphs over named nodes. A family returns a `Graph`, and a sampler returns a `Digraph` for each round."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, cast

from topology.errors import GraphError

if TYPE_CHECKING:
    import networkx as nx


Node = TypeVar("Node", bound=int | str)
"""Peer ids in the daemon, numbers in simulation. A graph uses only one kind, because its nodes are sorted."""


class Graph[Node: int | str]:
    """An undirected simple graph. Two graphs are equal if their nodes and edges are."""

    __slots__ = ("_adjacency", "_is_sorted")

    def __init__(self, adjacency: Mapping[Node, Collection[Node]]) -> None:
        self._adjacency: dict[Node, tuple[Node, ...]] = {
            node: tuple(sorted(set(adjacency[node]))) for node in sorted(adjacency)
        }
        self._is_sorted = True
        for node, neighbours in self._adjacency.items():
            for other in neighbours:
                if other == node:
                    raise GraphError(f"node {node!r} may not be its own neighbour")
                if node not in adjacency.get(other, ()):
                    raise GraphError(f"edge {node!r}-{other!r} is known at one end only")

    @classmethod
    def from_edges(cls, nodes: Iterable[Node], edges: Iterable[tuple[Node, Node]]) -> Graph[Node]:
        """Build a graph from its nodes and edges. A repeated or reversed edge counts once.

        Raises `GraphError` for a loop or for an edge at a node that is not in `nodes`.
        """
        adjacency: dict[Node, set[Node]] = {node: set() for node in nodes}
        for a, b in edges:
            if a not in adjacency or b not in adjacency:
                raise GraphError(f"edge {a!r}-{b!r} has an end that is not a node")
            adjacency[a].add(b)
            adjacency[b].add(a)
        return cls(adjacency)

    def replaced(self, neighbours: Mapping[Node, Collection[Node]], removed: Iterable[Node]) -> Graph[Node]:
        """Return a copy with other `neighbours` for some nodes. The caller changes both ends of each edge."""
        copy: Graph[Node] = Graph({})
        copy._adjacency, copy._is_sorted = self._adjacency.copy(), False
        copy._adjacency.update((node, tuple(sorted(others))) for node, others in neighbours.items())
        for node in removed:
            del copy._adjacency[node]
        return copy

    @property
    def _sorted(self) -> dict[Node, tuple[Node, ...]]:
        if not self._is_sorted:
            self._adjacency, self._is_sorted = {node: self._adjacency[node] for node in sorted(self._adjacency)}, True
        return self._adjacency

    @property
    def nodes(self) -> tuple[Node, ...]:
        """All nodes, sorted."""
        return tuple(self._sorted)

    @property
    def edges(self) -> tuple[tuple[Node, Node], ...]:
        """All edges as (smaller, larger), sorted."""
        rank = {node: i for i, node in enumerate(self._sorted)}
        return tuple((a, b) for a, neighbours in self._sorted.items() for b in neighbours if rank[a] < rank[b])

    def neighbours(self, node: Node) -> tuple[Node, ...]:
        """Return the neighbours of `node`, sorted. Raises `GraphError` for a node that is not in the graph."""
        return _looked_up(self._adjacency, node)

    def degree(self, node: Node) -> int:
        return len(self.neighbours(node))

    def components(self) -> Iterator[list[Node]]:
        """Yield the connected components."""
        seen: set[Node] = set()
        for start in self._sorted:
            if start in seen:
                continue
            seen.add(start)
            component = [start]
            for node in component:  # grows while it is read
                for other in self._adjacency[node]:
                    if other not in seen:
                        seen.add(other)
                        component.append(other)
            yield component

    def is_complete(self) -> bool:
        """Return whether every node is a neighbour of every other."""
        return all(len(neighbours) == len(self) - 1 for neighbours in self._adjacency.values())

    def is_connected(self) -> bool:
        """Return whether every node can reach every other. The empty graph is connected."""
        return len(next(self.components(), ())) == len(self)

    def to_networkx(self) -> "nx.Graph[Any]":
        """Return a networkx copy, for analysis and drawing. Imports networkx."""
        import networkx as nx

        copy: nx.Graph[Any] = nx.Graph()
        copy.add_nodes_from(self.nodes)
        copy.add_edges_from(self.edges)
        return copy

    def __contains__(self, node: object) -> bool:
        return node in self._adjacency

    def __len__(self) -> int:
        return len(self._adjacency)

    def __eq__(self, other: object) -> bool:
        return self._adjacency == other._adjacency if isinstance(other, Graph) else NotImplemented

    def __hash__(self) -> int:
        return hash(tuple(self._sorted.items()))

    def __repr__(self) -> str:
        return f"Graph({len(self)} nodes, {len(self.edges)} edges)"


class Digraph[Node: int | str]:
    """A directed simple graph: the senders and receivers of one round. Equal if their nodes and edges are.

    Build it with `from_receivers`, `from_senders` or `from_graph`, in O(n log n + E log E). Lookups cost O(1).
    """

    __slots__ = ("_receivers", "_senders")

    def __init__(self, receivers: dict[Node, tuple[Node, ...]], senders: dict[Node, tuple[Node, ...]]) -> None:
        self._receivers = receivers
        self._senders = senders

    @classmethod
    def from_receivers(cls, receivers: Mapping[Node, Collection[Node]]) -> Digraph[Node]:
        """Build a digraph from each node's receivers. Every node must be a key, and a repeated receiver counts once.

        Raises `GraphError` for a loop, or for a receiver that is not a key.
        """
        given = {node: tuple(receivers[node]) for node in sorted(receivers)}
        given.update((node, tuple(sorted(set(others)))) for node, others in given.items() if len(others) > 1)
        turned: dict[Node, list[Node]] = {node: [] for node in given}
        for node, others in given.items():
            for other in others:
                if other == node:
                    raise GraphError(f"node {node!r} may not send to itself")
                if other not in turned:
                    raise GraphError(f"{node!r} sends to {other!r}, which is not a node")
                turned[other].append(node)  # nodes are visited in order, so the senders are sorted
        return cls(given, {node: tuple(others) for node, others in turned.items()})

    @classmethod
    def from_senders(cls, senders: Mapping[Node, Collection[Node]]) -> Digraph[Node]:
        """Like `from_receivers`, but from each node's senders."""
        return cls.from_receivers(senders).reversed()

    @classmethod
    def from_graph(cls, graph: Graph[Node], members: Iterable[Node] | None = None) -> Digraph[Node]:
        """Return `graph` with each edge in both directions, restricted to `members` if they are given.

        A member that is not in the graph is isolated.
        """
        nodes = graph.nodes if members is None else tuple(sorted(set(members)))
        if nodes == graph.nodes:
            both = {node: graph.neighbours(node) for node in nodes}
        else:
            known = set(nodes)
            both = {
                node: tuple(other for other in graph.neighbours(node) if other in known) if node in graph else ()
                for node in nodes
            }
        return cls(both, both)

    @property
    def nodes(self) -> tuple[Node, ...]:
        """All nodes, sorted."""
        return tuple(self._receivers)

    @property
    def edges(self) -> tuple[tuple[Node, Node], ...]:
        """All edges as (sender, receiver), sorted."""
        return tuple((node, other) for node, others in self._receivers.items() for other in others)

    def receivers(self, node: Node) -> tuple[Node, ...]:
        """Return the receivers of `node`, sorted. Raises `GraphError` for a node that is not in the graph."""
        return _looked_up(self._receivers, node)

    def senders(self, node: Node) -> tuple[Node, ...]:
        """Return the senders of `node`, sorted. Raises `GraphError` for a node that is not in the graph."""
        return _looked_up(self._senders, node)

    def reversed(self) -> Digraph[Node]:
        """Return the graph with all edges reversed. O(1)."""
        return Digraph(self._senders, self._receivers)

    def __contains__(self, node: object) -> bool:
        return node in self._receivers

    def __len__(self) -> int:
        return len(self._receivers)

    def __eq__(self, other: object) -> bool:
        return self._receivers == other._receivers if isinstance(other, Digraph) else NotImplemented

    def __hash__(self) -> int:
        return hash(tuple(self._receivers.items()))

    def __repr__(self) -> str:
        return f"Digraph({len(self)} nodes, {sum(map(len, self._receivers.values()))} edges)"


def _looked_up[Node: int | str](table: dict[Node, tuple[Node, ...]], node: Node) -> tuple[Node, ...]:
    try:
        return table[node]
    except KeyError:
        raise GraphError(f"{node!r} is not a node of this graph") from None


def metropolis[Number](degree_i: Number, degree_j: Number) -> Number:
    """Return the Metropolis–Hastings weight of the edge between i and j.

        w_ij = 1 / (1 + max(d_i, d_j)),   w_ii = 1 − Σ_j w_ij

    d is the number of neighbours. Each end needs only the other's degree, and W is symmetric and doubly stochastic on
    any graph.
    Shapes: numbers, numpy arrays or torch tensors (broadcast). The maximum is written as (a + b + |a − b|) / 2, which
    works for all three. Integers give floats; a torch integer tensor gives the default float dtype.
    Source: [Xiao, Boyd & Lall 2006, Distributed average consensus with time-varying Metropolis weights].
    """
    a, b = cast("Any", degree_i), cast("Any", degree_j)
    larger = (a + b + abs(a - b)) / 2
    return cast("Number", 1.0 / (1.0 + larger))
