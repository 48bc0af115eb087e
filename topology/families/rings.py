"""Hash-ordered rings that share no edge, and a union of them that follows joins and leaves.

Two such rings share about 2 edges. Redrawing a whole ring until it fits would let one join change every edge. So each
clash is repaired locally, by swapping one member with the nearest later one that resolves it. A join or a leave then
changes three edges per ring, and sometimes a few more near a repair.
"""

from bisect import bisect_left
from collections.abc import Collection, Container, Iterable, Sequence
from typing import Protocol

from topology.graph import Graph, Node
from topology.hashing import circle, ordered, position

FOLLOWED_FROM = 64  # members; a smaller graph is quickly built again
NUM_SALTS = 64  # tries before a ring may overlap, or before a matching may stay incomplete


class Edges[Node: int | str]:
    """A set of undirected edges."""

    def __init__(self) -> None:
        self._ends: dict[Node, set[Node]] = {}

    def __contains__(self, edge: object) -> bool:
        return isinstance(edge, tuple) and edge[1] in self._ends.get(edge[0], ())

    def add(self, a: Node, b: Node) -> None:
        self._ends.setdefault(a, set()).add(b)
        self._ends.setdefault(b, set()).add(a)


def ring_avoiding(members: Sequence[Node], seed: int, purpose: str, taken: Edges[Node]) -> list[tuple[Node, Node]]:
    """Return the edges of a hash-ordered ring over n >= 3 members that has no edge in common with `taken`.

    It uses the first of `NUM_SALTS` orders that can be repaired. If none can, it returns the first order with its
    overlaps. That has been seen only when `taken` has most pairs. Cost O(n log n) per order.
    """
    for salt in range(NUM_SALTS):
        order = ordered(members, seed, purpose, salt)
        if _mend(order, taken, range(len(order))):
            return circle(order)
    return circle(ordered(members, seed, purpose))


class Order(Protocol[Node]):
    """The members of a ring, by their places."""

    def __len__(self) -> int: ...

    def __getitem__(self, place: int, /) -> Node: ...

    def __setitem__(self, place: int, node: Node, /) -> None: ...


def _mend(order: Order[Node], taken: Container[tuple[Node, Node]], places: Iterable[int]) -> bool:
    """Swap members of the ring `order` until its edges at `places` avoid `taken`. Return whether that succeeded."""
    n = len(order)
    for i in places:
        if (order[i], order[(i + 1) % n]) in taken and not any(
            _exchange(order, (i + 1) % n, (i + 1 + step) % n, taken) for step in range(1, n - 1)
        ):
            return False
    return True


def _exchange(order: Order[Node], i: int, j: int, taken: Container[tuple[Node, Node]]) -> bool:
    """Swap the members at i and j if all affected edges then avoid `taken`."""
    n = len(order)
    order[i], order[j] = order[j], order[i]
    if not any((order[k - 1], order[k]) in taken for k in (i, (i + 1) % n, j, (j + 1) % n)):
        return True
    order[i], order[j] = order[j], order[i]
    return False


class _Ring[Node: int | str]:
    """The members in the order of their positions. Swaps are kept apart from this order, so they can be undone."""

    def __init__(self, members: Iterable[Node], seed: int, purpose: str) -> None:
        self._parts = (seed, purpose, 0)
        self._positions = {name: position(*self._parts, name) for name in members}
        self._sorted = sorted((at, name) for name, at in self._positions.items())
        self._swapped_in: dict[int, Node] = {}
        self.swapped: dict[Node, int] = {}

    def __len__(self) -> int:
        return len(self._sorted)

    def __getitem__(self, place: int) -> Node:
        place %= len(self)
        return self._swapped_in.get(place, self._sorted[place][1])

    def __setitem__(self, place: int, node: Node) -> None:
        self._swapped_in[place], self.swapped[node] = node, place

    def place_of(self, node: Node) -> int:
        return self.swapped[node] if node in self.swapped else bisect_left(self._sorted, (self._positions[node], node))

    def around(self, node: Node) -> tuple[Node, Node]:
        place = self.place_of(node)
        return self[place - 1], self[place + 1]

    def near_swaps(self) -> set[Node]:
        """Return the members whose edges the swaps have changed."""
        return {self[place + step] for place in self._swapped_in for step in (-1, 0, 1)}

    def undo_swaps(self) -> None:
        self._swapped_in, self.swapped = {}, {}

    def add(self, node: Node) -> None:
        self._positions[node] = position(*self._parts, node)
        self._sorted.insert(self.place_of(node), (self._positions[node], node))

    def remove(self, node: Node) -> None:
        del self._sorted[self.place_of(node)], self._positions[node]


class _EdgesOf[Node: int | str]:
    """The edges of some rings."""

    def __init__(self, rings: Sequence[_Ring[Node]]) -> None:
        self._rings = rings

    def __contains__(self, edge: object) -> bool:
        return isinstance(edge, tuple) and any(edge[1] in ring.around(edge[0]) for ring in self._rings)


class RingUnion[Node: int | str]:
    """A `graph` that is the union of one `ring_avoiding` for each purpose. It changes only near a join or a leave."""

    def __init__(self, graph: Graph[Node], seed: int, purposes: Sequence[str]) -> None:
        self.graph = graph
        self._rings = [_Ring(graph.nodes, seed, purpose) for purpose in purposes]
        self._clashing: set[Node] = set()  # before the repairs, two rings give each of them the same neighbour
        self._is_mended = self._mend(graph.nodes)

    def follow(self, joined: Collection[Node], left: Collection[Node]) -> bool:
        """Update `graph`. Return False if a ring needs another order; this object is then useless."""
        touched = {*joined, *self._near_swaps()}
        for ring in self._rings:
            ring.undo_swaps()
            touched.update(other for node in left for other in ring.around(node))
            for node in left:
                ring.remove(node)
            for node in joined:
                ring.add(node)
            touched.update(other for node in joined for other in ring.around(node))
        touched.difference_update(left)
        self._clashing.difference_update(left)
        if not (self._is_mended and self._mend(touched)):
            return False
        self.graph = self.graph.replaced({node: self._around(node) for node in touched | self._near_swaps()}, left)
        return True

    def _mend(self, touched: Collection[Node]) -> bool:
        self._clashing.difference_update(touched)
        self._clashing.update(node for node in touched if len(self._around(node)) < 2 * len(self._rings))
        suspects = set(self._clashing)  # each edge that an earlier ring has, too, ends at one of them
        for number, ring in enumerate(self._rings):
            places = sorted({(ring.place_of(node) - back) % len(ring) for node in suspects for back in (0, 1)})
            if not _mend(ring, _EdgesOf(self._rings[:number]), places):
                return False
            suspects.update(ring.swapped)
        return True

    def _around(self, node: Node) -> set[Node]:
        return {other for ring in self._rings for other in ring.around(node)}

    def _near_swaps(self) -> set[Node]:
        return {node for ring in self._rings for node in ring.near_swaps()}
