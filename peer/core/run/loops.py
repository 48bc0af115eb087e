"""One member's view of all loops of its run: which position the swarm follows, and who can go back to it.

The swarm follows the newest call that is *backed*. Without one, it follows the median position. A call is backed:

- if its sites have trained apart, and have half of the online rows;
- or if the swarm repeats epochs, its sites have a fifth of all rows, and the sites that cannot go back have fewer.

Going back needs the protocol `rounds`, with all-reduce or a complete graph. The swarm does not go back for a loop that
has ended, nor for two halves of equal speed, because neither half is behind. It may also not go back for a large site
that joins up to four rounds late. That site first plays the old rounds, which hardly count, and `status` does not list
them as missed. The option --start-members avoids that case.
"""

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cached_property

from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.run.course import Call
from peer.core.run.needs import Need
from peer.core.run.position import COMMON_PASS, Position, median_position
from peer.core.run.roll import FIFTH
from peer.core.run.stages import LoopStage, PostedLoops

HALF = 0.5 - 1e-9
NEAR_ROUNDS = 2  # no script restarts for so few
FAR = 0.1  # of a run; a site that lacks fewer steps skips them
SURE_EPOCHS = 20  # a stated length counts only up to these, because it may be the generous limit of early stopping


def is_far(lag: float, line: Position) -> bool:
    """Return whether `lag` steps behind `line` are too many to skip. Both are in the steps of that position."""
    sure_steps = max(line.steps, min(line.length, SURE_EPOCHS * line.epoch_steps))
    return lag > max(NEAR_ROUNDS * line.pace, FAR * sure_steps)


def slack(line: Position, steps: float) -> float:
    """Return by how many steps a loop that has taken `steps` may miss the goal `line`, when it goes back."""
    return max(NEAR_ROUNDS * line.pace, FAR * max(line.length, steps))


@dataclass(frozen=True, kw_only=True)
class Loops(PostedLoops):
    """`shares` has all sites of the run, online or not. With `forgotten`, their sum is 1."""

    own_id: PeerId
    shares: Mapping[PeerId, float]
    online: Set[PeerId]  # with a trainer that does not keep failing
    starting: Set[PeerId] = frozenset()
    failing: Set[PeerId] = frozenset()
    forgotten: Mapping[int, float] = field(default_factory=dict)  # the shares of lost sites without a document, by mark
    lacking: Set[PeerId] | None = None  # in the local mixes; None before the first one
    late: Set[PeerId] = frozenset()  # the last mix has had only their older models
    most_repeats: float = 0.0  # in runs; 0: the swarm does not go back
    total_rounds: int = 0
    last_wait_s: float = 0.0  # of the last lines, for lost sites
    has_lockstep: bool = False
    has_common_rounds: bool = True
    need: Need = field(default_factory=Need)
    released: Set[PeerId] = frozenset()  # the sites whose wait has expired, or was ended

    def share_of(self, sites: Iterable[PeerId]) -> float:
        return math.fsum(self.shares.get(peer, 0.0) for peer in set(sites))

    def marked(self, sites: Iterable[PeerId]) -> dict[int, float]:
        """Return the shares of these sites and of the forgotten ones, by mark."""
        return {**{mark_of(peer): self.shares[peer] for peer in sites}, **self.forgotten}

    def followers(self, call: Call | None) -> set[PeerId]:
        """Return the online sites whose positions follow a call."""
        return {peer for peer in self.online if _round_of(self.course_of(peer).call) == _round_of(call)}

    def callers(self, call: Call) -> set[PeerId]:
        """Return the sites that a call names."""
        return {peer for peer in self.shares if mark_of(peer) in call.sites}

    @cached_property
    def calls(self) -> list[Call]:
        """Those of the online sites, newest first. Sites that have called in the same round count together."""
        found: dict[int, Call] = {}
        for call in filter(None, (self.course_of(peer).call for peer in sorted(self.online))):
            same = found.get(call.round, call)
            found[call.round] = max(same, call, key=lambda one: (one.has_kept, len(one.sites)))
        return [found[round] for round in sorted(found, reverse=True)]

    def is_backed(self, call: Call) -> bool:
        followers = self.followers(call)
        backers = followers | self.callers(call)
        if call.has_kept and self.share_of(backers) >= HALF * self.share_of(self.online | backers):
            return True
        line = self.line_of(call)
        return line is not None and self.would_go_back(backers, line, call.round)

    def would_go_back(self, backers: Set[PeerId], line: Position, round: int) -> bool:
        """Return whether the swarm goes back to `line` for these sites, which call in `round`."""
        if not self.most_repeats or line.has_ended or self.share_of(backers) < FIFTH:
            return False
        unable = (peer for peer in self.online - backers if not self.can_go_back(peer, line, round))
        return self.share_of(unable) < self.share_of(backers)

    def can_go_back(self, peer: PeerId, line: Position, round: int) -> bool:
        """Return False if a site's posts rule out that it repeats its steps since `line`."""
        course, position = self.course_of(peer), self.positions.get(peer)
        if self.stage_of(peer) is LoopStage.FINISHED or course.declined == round or not self.most_repeats:
            return False
        if position is None:
            return True
        now = max(round, line.round)
        steps, goal = position.at(now).steps, line.at(now).steps_for(position.pass_steps)
        length = max(position.length, steps)
        repeated = course.repeated_epochs * position.epoch_steps + steps - goal
        return position.follows and repeated <= self.most_repeats * length and self._fits_rounds(line.at(now))

    def _fits_rounds(self, line: Position) -> bool:
        """Return whether the rest of the loop fits into the rounds that are left."""
        if not self.total_rounds:
            return True
        return line.length > 0 and line.at(self.total_rounds).steps >= line.length

    def line_of(self, call: Call | None, *, is_settling: bool = False) -> Position | None:
        """Return the position of a call's followers, or None if it is unknown.

        A site may be unable to go back quite as far as the callers. So all take the latest such position while the
        call settles, and callers that have kept training make up for the difference.
        """
        followers = sorted(self.followers(call) & self.positions.keys(), key=lambda peer: (peer == self.own_id, peer))
        others = [peer for peer in followers if peer != self.own_id]
        if call is None:
            return self._median_of(others)
        running = self._running(followers)
        if is_settling and running:
            running.sort(key=lambda one: one.at(call.round).steps_for(COMMON_PASS))
            earliest = running[0].at(call.round)
            near = [one for one in running if _lead(one.at(call.round), earliest) <= slack(one, one.steps)]
            return near[-1]
        return self._median_of(others or followers)

    def _running(self, sites: Iterable[PeerId]) -> list[Position]:
        return [self.positions[peer] for peer in sites if not self.is_over(peer)]

    def _median_of(self, sites: Sequence[PeerId]) -> Position | None:
        """Loops that are over count only if all are."""
        return median_position(self._running(sites) or [self.positions[peer] for peer in sites])


def _lead(one: Position, other: Position) -> float:
    return one.steps - other.steps_for(one.pass_steps)


def _round_of(call: Call | None) -> int:
    return 0 if call is None else call.round
