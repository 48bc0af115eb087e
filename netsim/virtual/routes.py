"""Paths in a physical network, where online peers forward the messages of others.

Neighbours use their edge, and other peers the path with the least latency. Routes adapt at once and cost no messages.
"""

import heapq
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

MAX_CACHED = 2_000_000  # entries of all trees


class _Hop(NamedTuple):
    latency_s: float  # from the root of the tree
    previous: int


class Routes:
    """`edge_s(a, b)` is the latency of an edge, or inf if it is cut. `forwards(peer)` is whether a peer is awake.

    Call `forget` when either changes. The ends of a path need not be online, so a goodbye still arrives.
    """

    def __init__(
        self, neighbours: Sequence[set[int]], edge_s: Callable[[int, int], float], forwards: Callable[[int], bool]
    ) -> None:
        self.neighbours = neighbours
        self._edge_s = edge_s
        self._forwards = forwards
        self._trees: dict[int, dict[int, _Hop]] = {}

    def forget(self) -> None:
        self._trees.clear()

    def latency_s(self, one: int, other: int) -> float:
        """Return the latency of the path between two peers, or inf if there is none."""
        if other in self.neighbours[one]:
            return self._edge_s(one, other)
        tree, end = self._tree_for(one, other)
        return tree[end].latency_s if end in tree else math.inf

    def relays(self, one: int, other: int) -> list[int]:
        """Return the peers between the ends of a path, which must exist."""
        if other in self.neighbours[one]:
            return []
        tree, end = self._tree_for(one, other)
        path = []
        while (end := tree[end].previous) not in (one, other):
            path.append(end)
        return path

    def _tree_for(self, one: int, other: int) -> tuple[dict[int, _Hop], int]:
        """Return the shortest paths from one of two peers, and the other peer."""
        if other in self._trees:
            return self._trees[other], one
        if one not in self._trees:
            if len(self._trees) * len(self.neighbours) > MAX_CACHED:
                self.forget()
            self._trees[one] = self._dijkstra(one)
        return self._trees[one], other

    def _dijkstra(self, root: int) -> dict[int, _Hop]:
        tree: dict[int, _Hop] = {}
        heap = [(0.0, root, root)]
        while heap:
            latency_s, peer, previous = heapq.heappop(heap)
            if peer in tree or latency_s == math.inf:
                continue
            tree[peer] = _Hop(latency_s, previous)
            if peer == root or self._forwards(peer):
                for other in self.neighbours[peer].difference(tree):
                    heapq.heappush(heap, (latency_s + self._edge_s(peer, other), other, peer))
        return tree
