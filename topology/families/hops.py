"""The graph on which all members get their exact mean in about log₂ n hops."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import cycle
from statistics import median_high
from typing import Annotated, ClassVar

import msgspec

from topology.graph import Graph, Node
from topology.hashing import ordered
from topology.parameters import Parameters

MAX_GROUP = 4  # three models in one hop cost little more than two models in two hops
MIN_SAVED_S, MIN_SAVED = 0.5, 0.25  # of an exchange, for leaves to be worth their two further hops
MAX_LEAVES = 3  # of one host, which links to as many more as a standby
NEARLY = 1.1  # fewer leaves are better if the exchange is at most this many times as long


@dataclass(frozen=True, eq=False)
class Part[Node: int | str]:
    """Members that have the same sum before a hop. Any of them can send it, and `sources` are asked first."""

    order: Sequence[Node]
    places: range
    sources: tuple[Node, ...]
    leaves: tuple[Node, ...] = ()  # whose models are in the sum too
    num_standbys: int = 0  # further leaves whose models are in it if their hosts fail
    is_optional: bool = False  # a leaf that sends its model here only if its host fails
    is_mean: bool = False  # of all members, so it replaces the local model

    @property
    def members(self) -> Sequence[Node]:
        return self.order[self.places.start : self.places.stop]

    @cached_property
    def most_models(self) -> int:
        return len(self.places) + len(self.leaves) + self.num_standbys


@dataclass(frozen=True)
class HopPlan[Node: int | str]:
    """The parts whose sums one member adds in each hop. Every other member is in exactly one part.

    With leaves, all members number their hops alike, and skip those without parts. The last one only serves the mean.
    """

    members: Sequence[Node] = ()
    hops: tuple[tuple[Part[Node], ...], ...] = ((),)
    hosts: tuple[Node, ...] = ()  # of a leaf: its host, and the standby

    def first_from(self, hop: int) -> int:
        """Return the first hop from `hop` on that has parts, or else the last one."""
        return next((number for number in range(hop, len(self.hops)) if self.hops[number]), len(self.hops) - 1)

    @cached_property
    def neighbours(self) -> tuple[Node, ...]:
        return tuple(sorted(source for hop in self.hops for part in hop for source in part.sources))


class Hops:
    """An all-reduce in about log₂ n stages, called hops, which gives each member the exact mean of all models.

        hop 0:  within groups of up to 4;      hop k:  between the two halves of a block of 2^k groups

    The members are ordered by a hash, and halved until the groups are small. All members of a half have the same sum,
    so one model from the other half is enough, for any n. A member has links to two of that half, in case one fails.
    Members forward sums, so hops need the plain mean under protocol `rounds`. Other methods mix once with all
    neighbours in this graph. With `rounds.leaves`, a member with a slow line is a *leaf*: it sends one model to a fast
    host before the first hop, and fetches the mean after the last one. Degree: about 2 log₂ n. Cost O(n log n).
    Source: recursive doubling as in [Thakur, Rabenseifner & Gropp 2005, Optimization of Collective Communication
    Operations in MPICH]; here with unequal halves.
    """

    stable: ClassVar[bool] = False

    class Config(Parameters, frozen=True):
        """The size from which a round has several hops, and that of the groups."""

        complete_up_to: Annotated[int, msgspec.Meta(ge=3, le=64)] = 8
        """Up to this many members, each sends its model to all others. Larger: fewer round trips, more bytes."""
        group: Annotated[int, msgspec.Meta(ge=2, le=MAX_GROUP)] = MAX_GROUP
        """The most members that send each other their models in the first hop. Larger: fewer hops, more bytes."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        order = ordered(members, seed, "hops")
        edges = ((node, other) for place, node in enumerate(order) for other in self._plan(order, place).neighbours)
        return Graph.from_edges(order, edges)

    def plan(
        self, members: Iterable[Node], seed: int, own: Node, hosts: Mapping[Node, Node] | None = None
    ) -> HopPlan[Node]:
        """Return the hops of `own`. It has no partners if it is not a member. `hosts` has the host of each leaf."""
        order = ordered(members, seed, "hops")
        if own not in order:
            return HopPlan()
        return self._with_leaves(order, own, hosts) if hosts else self._plan(order, order.index(own))

    def hosts(
        self, num_members: int, lines_s: Mapping[Node, float], relayed: Collection[Node] = ()
    ) -> dict[Node, Node]:
        """Choose the leaves, and return the host of each. The slowest leaf gets the fastest host.

        `lines_s` has the time of one transfer for each member that has measured it. The `relayed` members are leaves
        too, if the others can host them all.
        """
        by_speed = sorted(lines_s, key=lambda node: (lines_s[node], node))
        num_slow = self._num_slow(num_members, [lines_s[node] for node in by_speed])
        fast = by_speed[: len(by_speed) - num_slow]
        direct = [node for node in fast if node not in relayed]
        has_room = len(direct) > 1 and len(by_speed) - len(direct) <= MAX_LEAVES * len(direct)
        inner = dict.fromkeys(direct if has_room else fast)
        leaves = [node for node in reversed(by_speed) if node not in inner]
        return dict(zip(leaves, cycle(inner)))

    def _num_slow(self, num_members: int, lines_s: Sequence[float]) -> int:
        """Return how many members are leaves because of their lines. `lines_s` is in rising order."""
        median_s = median_high(lines_s or [0.0])
        most = sum(line_s > median_s for line_s in lines_s)
        if not most:
            return 0
        times_s = [self._exchange_s(num_members, count, lines_s[-1 - count], lines_s[-1]) for count in range(most + 1)]
        if times_s[0] - min(times_s) < max(MIN_SAVED_S, MIN_SAVED * times_s[0]):
            return 0
        return next(count for count, time_s in enumerate(times_s) if time_s <= NEARLY * min(times_s))

    def exchange_s(self, num_members: int, lines_s: Mapping[Node, float], leaves: Collection[Node]) -> float:
        """Estimate the time of all transfers of a round."""
        inner_s = max((line_s for node, line_s in lines_s.items() if node not in leaves), default=0.0)
        return self._exchange_s(num_members, len(leaves), inner_s, max(lines_s.values(), default=0.0))

    def _exchange_s(self, num_members: int, num_leaves: int, inner_s: float, slowest_s: float) -> float:
        num_inner = num_members - num_leaves
        num_halvings = self._num_halvings(num_inner)
        num_mates = max(0, -(-num_inner // (1 << num_halvings)) - 1)
        return (num_mates + num_halvings) * inner_s + (2 * slowest_s if num_leaves else 0.0)

    def _with_leaves(self, order: Sequence[Node], own: Node, hosts: Mapping[Node, Node]) -> HopPlan[Node]:
        inner = [node for node in order if node not in hosts]
        standby_of = dict(zip(inner, [*inner[1:], inner[0]], strict=True))
        if own in hosts:
            sources = hosts[own], standby_of[hosts[own]]
            skipped: tuple[tuple[Part[Node], ...], ...] = ((),) * (self._num_halvings(len(inner)) + 2)
            return HopPlan(order, (*skipped, (Part(inner, range(len(inner)), sources, is_mean=True),)), sources)

        def with_leaves(part: Part[Node]) -> Part[Node]:
            members = set(part.members)
            leaves = tuple(leaf for leaf, host in hosts.items() if host in members)
            return replace(
                part, leaves=leaves, num_standbys=sum(standby_of[host] in members for host in hosts.values())
            )

        own_leaves = tuple(
            Part((leaf,), range(1), (leaf,), is_optional=host != own)
            for leaf, host in hosts.items()
            if own in (host, standby_of[host])
        )
        middle = (tuple(map(with_leaves, hop)) for hop in self._plan(inner, inner.index(own)).hops)
        return HopPlan(order, (own_leaves, *middle, ()))

    def _plan(self, order: Sequence[Node], place: int) -> HopPlan[Node]:
        return HopPlan(order, tuple(self._hops_from_last(order, place))[::-1])

    def _hops_from_last(self, order: Sequence[Node], place: int) -> Iterator[tuple[Part[Node], ...]]:
        block = range(len(order))
        for _ in range(self._num_halvings(len(order))):
            first, second = block[: len(block) // 2], block[len(block) // 2 :]
            block, other = (first, second) if place in first else (second, first)
            offset = (place - block.start) % len(other)
            spare = offset ^ 1 if offset ^ 1 < len(other) else offset - 1  # mostly mutual, which saves links
            yield (Part(order, other, tuple(dict.fromkeys((order[other[offset]], order[other[spare]])))),)
        yield tuple(Part(order, range(mate, mate + 1), (order[mate],)) for mate in block if mate != place)

    def _num_halvings(self, num_members: int) -> int:
        if num_members <= self.config.complete_up_to:
            return 0
        return max(1, ((num_members - 1) // self.config.group).bit_length())
