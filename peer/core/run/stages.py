"""Reads whether a member's loop is over. No other code interprets these signals.

PostedLoops.stage_of   by the member's posts, which are rare, but reach all members
StepCounts.trains      by the steps in its manifests, which come with each mix, but reach only its neighbours
"""

import math
from collections.abc import Mapping, Set
from dataclasses import dataclass
from enum import Enum, auto

from peer.core.messages import PeerId
from peer.core.run.course import Course
from peer.core.run.position import Position

MAX_COUNTS = 4  # of one site's steps; a neighbour may be a round ahead of the local mix


class LoopStage(Enum):
    """Whether a member's loop is over."""

    RUNNING = auto()
    ENDED = auto()  # but it can still go back
    FINISHED = auto()  # it has its final model


@dataclass(frozen=True, kw_only=True)
class PostedLoops:
    """The posts of the members of one run."""

    positions: Mapping[PeerId, Position]
    courses: Mapping[PeerId, Course]
    done: Set[PeerId] = frozenset()  # the other members whose sites have the stage "done"

    def course_of(self, peer: PeerId) -> Course:
        return self.courses.get(peer, Course())

    def stage_of(self, peer: PeerId) -> LoopStage:
        """Return whether a member's loop is over, by all its posts."""
        if self.course_of(peer).is_finished or peer in self.done:
            return LoopStage.FINISHED
        return LoopStage.ENDED if self.positions.get(peer, Position()).has_ended else LoopStage.RUNNING

    def is_over(self, peer: PeerId) -> bool:
        return self.stage_of(peer) is not LoopStage.RUNNING


class StepCounts[Site: PeerId | bytes]:
    """The steps in the newest manifests of each site. A loop runs while that number grows."""

    def __init__(self) -> None:
        self._counts: dict[Site, dict[int, int]] = {}  # by round

    @property
    def sites(self) -> Set[Site]:
        return self._counts.keys()

    def note(self, site: Site, round: int, steps: int) -> None:
        counts = {earlier: one for earlier, one in self._counts.get(site, {}).items() if earlier != round}
        self._counts[site] = dict(sorted([*list(counts.items())[1 - MAX_COUNTS :], (round, steps)]))

    def keep(self, sites: Set[Site]) -> None:
        """Forget all other sites."""
        self._counts = {site: self._counts[site] for site in self._counts if site in sites}

    def until(self, site: Site, round: float = math.inf) -> list[tuple[int, int]]:
        """Return a site's rounds up to this one, each with its steps."""
        return [count for count in self._counts.get(site, {}).items() if count[0] <= round]

    def trains(self, site: Site, *, until: float = math.inf, max_gap: float = math.inf) -> bool | None:
        """Return whether a site had steps in its newest round up to `until`, or None if that is unknown.

        It is unknown without an earlier manifest within `max_gap` rounds. It is also unknown if the steps have grown
        over several rounds, because the loop may have ended in one of them.
        """
        match self.until(site, until):
            case [*_, (earlier, before), (round, steps)] if round - earlier <= max_gap:
                return False if steps == before else True if round == earlier + 1 else None
        return None

    def keeps_pace(self, site: Site) -> bool:
        """Return whether a site's newest manifest has added over half as many steps as the one before.

        That excludes the last few steps of a loop.
        """
        match [steps for _, steps in self.until(site)]:
            case [*_, first, second, third]:
                return 2 * (third - second) > second - first
            case [second, third]:
                return third > second
        return False
