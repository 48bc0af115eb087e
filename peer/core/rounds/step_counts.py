"""Learns from the steps in manifests which sites still train: those whose number grows. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Set
from typing import NamedTuple

from peer.core.messages import PeerId


class _Count(NamedTuple):
    round: int
    steps: int
    trains: bool | None


class StepCounts:
    """The newest number of steps of each site."""

    def __init__(self) -> None:
        self._newest: dict[PeerId, _Count] = {}

    @property
    def has_trainers(self) -> bool:
        return any(count.trains for count in self._newest.values())

    def note(self, peer: PeerId, round: int, steps: int, max_gap: float = math.inf) -> None:
        """Record a site's snapshot. It is compared with one that is at most `max_gap` rounds older."""
        before = self._newest.get(peer)
        if before is None or round - before.round > max_gap:
            self._newest[peer] = _Count(round, steps, None)
        elif before.round != round:
            has_grown = steps != before.steps
            may_have_ended = has_grown and round > before.round + 1  # in a round whose snapshot has not come
            self._newest[peer] = _Count(round, steps, None if may_have_ended else has_grown)

    def keep_only(self, peers: Collection[PeerId]) -> None:
        self._newest = {peer: count for peer, count in self._newest.items() if peer in peers}

    def trains(self, peer: PeerId) -> bool | None:
        """Return whether a site has trained in its newest round, or None if that is unknown."""
        return self._newest[peer].trains if peer in self._newest else None

    def trainers(self, present: Set[PeerId], round: int, steps: Mapping[PeerId, int]) -> Set[PeerId] | None:
        """Record the `steps` of a mix. Return the `present` sites that train, or None if that is unknown."""
        is_known = not round or steps.keys() <= self._newest.keys()
        for peer, number in steps.items():
            self.note(peer, round, number)
        ended = {peer for peer, count in self._newest.items() if count.trains is False or not count.steps}
        return present - ended if is_known else None
