"""The interface of graph families, and the places of nodes in a plane."""

from collections.abc import Collection, Iterable
from typing import ClassVar, Protocol, runtime_checkable

from topology.graph import Graph, Node
from topology.hashing import fraction, position

Place = tuple[float, float]  # (x, y) on the map, which is the unit square [0, 1)²


class Family(Protocol):
    """A rule that turns a set of members into their neighbour graph.

    It is a pure function of the member *set* and the seed, so peers with the same members compute the same graph.
    """

    stable: ClassVar[bool]
    """True if a join or a leave changes O(mean degree) edges on average, for any number of members. Otherwise it
    changes a share of all edges, and churn costs many links."""

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        """Return the graph over `members` (any order, repeats ignored) under `seed`."""


@runtime_checkable
class SpatialFamily(Protocol):
    """A family whose members have places on the map, such that neighbours are near each other."""

    def positions(self, members: Iterable[Node], seed: int) -> dict[Node, Place]:
        """Return each member's place in the graph that `build` returns for the same arguments."""


def scatter(members: Iterable[Node], seed: int) -> dict[Node, Place]:
    """Return an independent, uniform place for each member, for graphs that are not `SpatialFamily`.

    A member's place depends on its own name and the seed only. Cost: two hashes per member.
    """
    return {
        name: (fraction(position(seed, "place", "x", name)), fraction(position(seed, "place", "y", name)))
        for name in sorted(set(members))
    }


def places_of(family: Family, members: Collection[Node], seed: int) -> dict[Node, Place]:
    """Return the members' places in their graph, or random ones if it has none."""
    own = family.positions(members, seed) if isinstance(family, SpatialFamily) else {}
    return own or scatter(members, seed)
