"""The graph on which all members get their exact mean in about log₂ n hops."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar, Generic

import msgspec

from topology.graph import Graph, Node
from topology.hashing import ordered
from topology.parameters import Parameters

MAX_GROUP = 4  # three models in one hop cost little more than two models in two hops


@dataclass(frozen=True, eq=False)
class Part(Generic[Node]):
    """Members that have the same sum before a hop. Any of them can send it, and `sources` are asked first."""

    order: Sequence[Node]
    places: range
    sources: tuple[Node, ...]

    @property
    def members(self) -> Sequence[Node]:
        return self.order[self.places.start : self.places.stop]


@dataclass(frozen=True)
class HopPlan(Generic[Node]):
    """The parts whose sums one member adds in each hop. Every other member is in exactly one part."""

    members: Sequence[Node] = ()
    hops: tuple[tuple[Part[Node], ...], ...] = ((),)

    @property
    def neighbours(self) -> tuple[Node, ...]:
        return tuple(sorted(source for hop in self.hops for part in hop for source in part.sources))


class Hops:
    """Members add up their models in about log₂ n hops, so that each gets the exact mean of all.

        hop 0:  within groups of up to 4;      hop k:  between the two halves of a block of 2^k groups

    The members are ordered by a hash, and halved until the groups are small. All members of a half have the same sum,
    so one model from the other half is enough, for any n. A member has links to two of that half, in case one fails.
    Members forward sums, so hops need the plain mean under protocol `rounds`. Other methods mix once with all
    neighbours in this graph. Degree: about 2 log₂ n. Cost O(n log n).
    Source: recursive doubling as in [Thakur, Rabenseifner & Gropp 2005, Optimization of Collective Communication
    Operations in MPICH]; here with unequal halves.
    """

    stable: ClassVar[bool] = False

    class Config(Parameters, frozen=True):
        """The size from which a round has several hops."""

        complete_up_to: Annotated[int, msgspec.Meta(ge=3, le=64)] = 8
        """Up to this many members, each sends its model to all others. Larger: fewer round trips, more bytes."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        order = ordered(members, seed, "hops")
        edges = ((node, other) for place, node in enumerate(order) for other in self._plan(order, place).neighbours)
        return Graph.from_edges(order, edges)

    def plan(self, members: Iterable[Node], seed: int, own: Node) -> HopPlan[Node]:
        """Return the hops of `own`. It has no partners if it is not a member."""
        order = ordered(members, seed, "hops")
        return self._plan(order, order.index(own)) if own in order else HopPlan()

    def _plan(self, order: Sequence[Node], place: int) -> HopPlan[Node]:
        return HopPlan(order, tuple(self._hops_from_last(order, place))[::-1])

    def _hops_from_last(self, order: Sequence[Node], place: int) -> Iterator[tuple[Part[Node], ...]]:
        block = range(len(order))
        for _ in range(self._num_halvings(len(order))):
            first, second = block[: len(block) // 2], block[len(block) // 2 :]
            block, other = (first, second) if place in first else (second, first)
            offset = (place - block.start) % len(other)
            spare = offset ^ 1 if offset ^ 1 < len(other) else offset - 1  # mostly mutual, which saves links
            yield (Part(order, other, (order[other[offset]], order[other[spare]])),)
        yield tuple(Part(order, range(mate, mate + 1), (order[mate],)) for mate in block if mate != place)

    def _num_halvings(self, num_members: int) -> int:
        if num_members <= self.config.complete_up_to:
            return 0
        return max(1, ((num_members - 1) // MAX_GROUP).bit_length())
