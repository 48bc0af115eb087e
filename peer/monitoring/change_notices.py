"""Names the members whose models are broken: they change far more than the others (`aggregation.weights.outliers`)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from statistics import median_low

from aggregation.weights.outliers import OUTLIER_RATIO
from peer.core.messages import PeerId
from peer.core.rounds.influence import ModelChange
from peer.quoting import listed
from peer.status.notices import Notices

RECENT_MIXES, MIN_MIXES = 10, 6  # an honest member may be far for a few rounds, after it has reconnected
MAX_MEMBERS = 4096  # that are remembered
TOPIC = "unusual change"


class RecentChanges:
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

    def outliers(self, members: Collection[PeerId], max_change: float) -> set[PeerId]:
        """Return those `members` whose models were far or reversed in most of their recent mixes."""
        bound = min(max_change or OUTLIER_RATIO, OUTLIER_RATIO)

        def num_unusual(peer: PeerId) -> int:
            return sum(one.is_reversed or one.ratio > bound for one in self._recent.get(peer, ()))

        return {peer for peer in members if num_unusual(peer) >= MIN_MIXES}


def note_changes(
    notices: Notices, outliers: Collection[PeerId], name: Callable[[PeerId], str], *, is_bounded: bool
) -> None:
    """Show a notice while there are outliers. `is_bounded`: the swarm gives their models little or no weight."""
    if not outliers:
        notices.end(TOPIC)
        return
    names = listed(sorted(map(name, outliers)))
    effect = "They may spoil the swarm's model."
    if is_bounded:
        effect = "They get little or no weight in training, but may still spoil a version."
    notices.say(
        TOPIC,
        f"The models of {names} change far more than the others, or point the opposite way. {effect}",
        "Ask the owner to check that device and its data. A founder can remove it with `murmuration swarm ban`.",
    )
