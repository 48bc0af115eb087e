"""`Run`: all that one device decides about one attempt of its script, from the posts, the reports and the time."""

import math
from collections.abc import Set

from msgspec.structs import replace

from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.run.closing import LostSites
from peer.core.run.course import Course, Outage
from peer.core.run.loops import NEAR_ROUNDS, Loops
from peer.core.run.outages import OutageWatch, most_important, waits_ahead
from peer.core.run.phases import Fact, Situation, fact_if
from peer.core.run.position import Directions, Position, typical_epoch
from peer.core.run.roll import FIFTH
from peer.core.run.steering import CALL_S, LocalLoop, Steering


class Run:
    """Continues from the local posts `course` and `position`. The caller publishes the attributes with these names."""

    def __init__(self, course: Course, position: Position | None) -> None:
        self.reported = position  # by the script
        self._steering = Steering(course, position if course.is_moving else None)
        self._watch = OutageWatch()
        self._missed_epochs = position.missed_epochs if position else 0.0
        self._over: Set[PeerId] = frozenset()  # the sites whose loops were over at the last look
        self._over_before_report: Set[PeerId] = frozenset()
        self._lacked_rows_at = -math.inf
        self._lost: LostSites | None = None

    @property
    def course(self) -> Course:
        return self._steering.course

    @property
    def position(self) -> Position | None:
        return self._steering.placed or self.reported

    def take_report(self, reported: Position | None, loop: LocalLoop) -> None:
        """Take the script's position, unless that is from before a call. Call this before the other methods."""
        if reported is None or reported is self.reported or self._steering.is_outdated(loop.before_round(reported)):
            return
        placed = self._steering.placed
        if placed is None or reported.has_ended or reported.round >= placed.round:
            self.reported, self._steering.placed = reported, None
            self._over_before_report = self._over

    def directions(self, loops: Loops, loop: LocalLoop, now: float) -> Directions:
        """Return the directions for the script's next request. Call this also after each new post."""
        directions = self._steer(loops, loop, now).directions
        return replace(
            self._without_skips(directions, loops) if loop.is_awaited else directions,
            keeps_waypoint=self._keeps_waypoint(loops, now),
            may_repeat=bool(loops.most_repeats),
            typical_epoch=typical_epoch(loops.positions.values()),
        )

    def situation(self, loops: Loops, loop: LocalLoop, local: Fact, now: float) -> Situation:
        """Return the facts that follow from the members' loops, given the `local` ones."""
        situation = self._steer(loops, loop, now)
        situation = situation._replace(facts=situation.facts | fact_if(Fact.SITES_ARE_MISSING, loops.need.missing))
        if Fact.LOOP_HAS_ENDED not in local:
            self._lost = None
            return situation
        all_have_ended = all(map(loops.is_over, loops.online))
        situation = situation._replace(facts=situation.facts | fact_if(Fact.ALL_HAVE_ENDED, all_have_ended))
        if Fact.MODELS_DIFFER in local or self.course.is_finished or loops.need.missing:
            return situation
        self._lost = self._lost or LostSites(now)
        if (wait := self._lost.wait(loops, now)) is None:
            return situation
        facts = situation.facts | Fact.SITES_ARE_MISSING
        return situation._replace(facts=facts, awaited=wait.sites, limit_s=wait.limit_s)

    def _without_skips(self, directions: Directions, loops: Loops) -> Directions:
        """Return the directions of a site that the run waits for. After a crash, it passes the steps that it has sent.

        Without common rounds, only its own post shows these. In lockstep, its steps were lost with its model.
        """
        swarm, own = directions.position, self.reported
        if own is None or (loops.has_common_rounds and swarm is not None and not swarm.has_ended):
            return replace(directions, retraces=True)
        own = replace(own, steps=0.0 if loops.has_lockstep else own.steps, usual_norms=(swarm or own).usual_norms)
        return replace(directions, position=own, retraces=True)

    def _steer(self, loops: Loops, loop: LocalLoop, now: float) -> Situation:
        situation = self._steering.situation(loops, loop.before_round(self.reported), now)
        self._over = set(filter(loops.is_over, loops.positions))
        if loops.lacking is not None and self._steering.placed is None:
            self._note_outages(loops, loops.lacking)
            self._lacked_rows_at = now if _lacks_fifth(loops, loops.lacking) else self._lacked_rows_at
        return situation

    def _note_outages(self, loops: Loops, lacking: Set[PeerId]) -> None:
        """A site lacks too if its loop is past these epochs, or if this is the site and it has skipped steps."""
        if (own := self.reported) is None:
            return
        epoch, outages = own.steps / own.epoch_steps, self.course.outages
        if (skipped := own.missed_epochs - self._missed_epochs) > 0:
            share = loops.shares.get(loops.own_id, 0.0)
            outages = most_important([*outages, Outage(mark_of(loops.own_id), share, max(0.0, epoch - skipped), epoch)])
            self._watch.note_skip(epoch)
        self._missed_epochs = own.missed_epochs
        others = loops.positions.keys() & loops.shares.keys() - {loops.own_id}
        ended = {mark_of(peer): loops.shares[peer] for peer in others if self._is_past(loops, peer, own)}
        least = NEAR_ROUNDS * own.pace / own.epoch_steps or 1.0
        outages = self._watch.noted(outages, loops.marked(lacking), ended, epoch, least)
        self._steering.course = replace(self.course, outages=outages)

    def _is_past(self, loops: Loops, peer: PeerId, own: Position) -> bool:
        """Return whether another site takes no steps in the local round, although it may be online.

        A loop that ends during this round does not lack in it. The posted round shows that, unless the sites count
        their rounds apart, as in lockstep or during a cut. Then its end must have been known when this round began.
        """
        other = loops.positions[peer]
        if not loops.is_over(peer):
            return loops.has_lockstep and waits_ahead(other, own)
        if loops.has_lockstep or other.round > own.round:
            return peer in self._over_before_report
        return other.round < own.round

    def _keeps_waypoint(self, loops: Loops, now: float) -> bool | None:
        """It stays for a while after a return, because the call of those sites is still under way."""
        if not loops.most_repeats or loops.lacking is None or self._steering.placed is not None:
            return None
        if _lacks_fifth(loops, loops.lacking):
            return True
        return False if now > self._lacked_rows_at + CALL_S else None


def _lacks_fifth(loops: Loops, lacking: Set[PeerId]) -> bool:
    return math.fsum(loops.marked(lacking | loops.late).values()) >= FIFTH
