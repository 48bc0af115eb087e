"""Remembers whose models have looked broken in recent mixes (`aggregation.stages.bound`)."""

from collections import deque
from collections.abc import Collection, Mapping
from statistics import median_low

from peer.core.messages import PeerId
from peer.core.rounds.influence import MAX_MEMBERS, ModelChange

RECENT_MIXES, MIN_MIXES = 10, 6  # an honest member may be far for a few rounds, after it has reconnected


class RecentOutliers:
    """How each neighbour's models have changed in its recent mixes. It outlasts a learning loop."""

    def __init__(self) -> None:
        self._recent: dict[PeerId, deque[ModelChange]] = {}  # least recently mixed first

    def note(self, changes: Mapping[PeerId, ModelChange]) -> None:
        for peer, change in changes.items():
            self._recent[peer] = self._recent.pop(peer, deque(maxlen=RECENT_MIXES))
            self._recent[peer].append(change)
        while len(self._recent) > MAX_MEMBERS:
            del self._recent[next(iter(self._recent))]

    def typical(self) -> dict[PeerId, float]:
        """Return each member's median ratio to the usual change."""
        return {peer: median_low(one.ratio for one in recent) for peer, recent in self._recent.items()}

    def named(self, members: Collection[PeerId]) -> set[PeerId]:
        """Return those `members` whose models have looked broken for long enough to name them."""
        return {peer for peer in members if self._num_broken(peer) >= MIN_MIXES}

    def looks_broken(self, peer: PeerId) -> bool | None:
        """Return whether most of a member's recent models have looked broken, however few. None: it has sent none."""
        recent = self._recent.get(peer)
        return 2 * self._num_broken(peer) > len(recent) if recent else None

    def _num_broken(self, peer: PeerId) -> int:
        return sum(one.is_outlier for one in self._recent.get(peer, ()))
