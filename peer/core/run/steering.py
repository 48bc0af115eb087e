"""Decides where the local script continues after a cut, a stop or a late start. It does no I/O.

    it has kept its model ────────────────────────────▶ it keeps its position, and calls the others
    it is far behind, with a fifth of the rows ───────▶ likewise, if the swarm repeats epochs
    it is behind otherwise ───────────────────────────▶ it skips to the swarm's position
    it is ahead of a call that is backed (`loops.py`) ▶ it goes back, or declines

After a call, each site does one round, and then waits until all others have answered and restarted. The call has then
*settled*. They do not wait for a site that is offline. So a site compares itself again whenever it has skipped rounds.
"""

import math
from dataclasses import replace as changed
from typing import NamedTuple

from msgspec.structs import replace

from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.rounds.attendance import CatchUp
from peer.core.run.course import MAX_CALLERS, MAX_REPEATS, Call, Course, Repeat
from peer.core.run.loops import NEAR_ROUNDS, Loops, is_far, slack
from peer.core.run.phases import Fact, Situation, fact_if
from peer.core.run.position import MAX_STEPS, Position, Restart
from peer.core.run.stages import LoopStage

CALL_S = 10.0  # the call of a site that has returned arrives within this time
ANSWER_S = 60.0  # an online site has read a call by then
RESTART_S = 3600.0  # a script may load its data for long


class LocalLoop(NamedTuple):
    """The local script in `round`, or just before it."""

    round: int
    steps: int  # at the end of the newest round that it has begun
    pass_steps: int = 0  # as in `Position`; 0: it has never trained
    num_starts: int = 0  # of its process
    num_returns: int = 0  # how often it has gone back
    waypoint: int | None = None  # the steps of the state that it has kept for going back
    is_starting: bool = False
    is_finished: bool = False
    catch_up: CatchUp | None = None  # the newest one of its device
    is_awaited: bool = False  # the run waits for it, so no start and no later round mean that it is behind

    def before_round(self, reported: Position | None) -> LocalLoop:
        """Return the loop without the steps of `round`, because all positions are compared at the start of a round."""
        if reported is None or reported.round < self.round:
            return self
        begun = min(max(0.0, self.steps - reported.steps), reported.pace)  # a saved post may be the goal of a call
        return self._replace(steps=round(self.steps - begun))


class Doubt(NamedTuple):
    """The script may be behind, and no position of the others was known since. It has started, or `has_skipped`."""

    has_skipped: bool = False  # rounds
    catch_up: CatchUp | None = None


class Steering:
    """Continues from the `saved` post. A moving script was `placed` before the daemon has stopped.

    Each `loop` must be a result of `LocalLoop.before_round`.
    """

    def __init__(self, saved: Course, placed: Position | None = None) -> None:
        self.course = saved
        self.placed = placed  # until the script has reported that position
        self._last: LocalLoop | None = None
        self._doubt: Doubt | None = None
        self._called_at: float | None = None  # while a call settles
        self._compares_until = -1  # a round
        self._is_repeat = _has_open_repeat(saved)  # the script goes back for the present call
        self._num_returns = 0  # before the present call; no script goes back twice for one
        self._newly_started: dict[PeerId, float] = {}  # other sites that may yet call, and until when
        self._stands_alone = False  # this site keeps its position, even if its call is not backed

    def situation(self, loops: Loops, loop: LocalLoop, now: float) -> Situation:
        """Update the decisions, and return their facts. Call this before each request, and after each new post."""
        self._note(loop, now)
        self._newly_started |= dict.fromkeys(loops.starting & loops.online, now + CALL_S)
        self._newly_started = {peer: until for peer, until in self._newly_started.items() if now < until}
        call = self._leading_call(self._with_own(loops), now)
        if self._doubt is not None and (self._doubt.has_skipped or not self._is_settling(call)):
            line = self._with_own(loops).line_of(call)
            is_in_old_round = line is not None and loop.round + NEAR_ROUNDS < line.round
            held, was_returning = self._held(loops, loop, line), self._is_returning
            own_call = None if held is None else self._own_call(loops, held, loop.round, line, self._doubt.catch_up)
            if own_call is not None:
                if is_in_old_round and not own_call.has_kept:
                    return Situation(Fact.IS_IN_OLD_ROUND | fact_if(Fact.HAS_GONE_BACK, was_returning), own=held)
                call, self._stands_alone, self._doubt = own_call, own_call.has_kept, None
                self._follow(call, held, loop, now)
                self._is_repeat = was_returning
            elif line is not None and not is_in_old_round:
                self._doubt = None
        if call != self.course.call and not (call and call.round == self.course.declined):
            self._answer(call, loops, loop, now)
        return self._situation(self._with_own(loops), call, loop, now)

    def _awaited(self, loops: Loops, round: int, now: float) -> set[PeerId]:
        """Return the sites that the next round must wait for."""
        call = self.course.call
        if call is None or self._called_at is None or self.course.is_moving or now > self._called_at + RESTART_S:
            return set()
        if not loops.is_backed(call):
            return set() if self._stands_alone else set(loops.online - {loops.own_id})
        if round <= call.round:
            return set()  # the others may have begun this round
        line, followers = loops.line_of(call), loops.followers(call)
        awaited = {peer for peer in followers if loops.course_of(peer).is_moving}
        if line is not None and now < self._called_at + ANSWER_S:
            silent = loops.online & loops.positions.keys() - followers
            awaited |= {peer for peer in silent if loops.can_go_back(peer, line, call.round)}
        return {peer for peer in awaited if loops.most_repeats and loops.stage_of(peer) is not LoopStage.FINISHED}

    def is_outdated(self, loop: LocalLoop) -> bool:
        """Return whether the script's reports are from a position that it is about to leave."""
        return self._restart(loop) is not Restart.NONE

    def _with_own(self, loops: Loops) -> Loops:
        positions = {**loops.positions, loops.own_id: self.placed} if self.placed else loops.positions
        return changed(loops, courses={**loops.courses, loops.own_id: self.course}, positions=positions)

    def _note(self, loop: LocalLoop, now: float) -> None:
        last, self._last = self._last, loop
        if last is None and self.course.is_moving:
            self._called_at = now
        if loop.catch_up is not None and (last is None or loop.catch_up is not last.catch_up):
            self._doubt, self._stands_alone = Doubt(True, loop.catch_up), False
        elif loop.is_awaited:
            pass
        elif last is not None and loop.round > last.round + 1:
            self._doubt = (self._doubt or Doubt())._replace(has_skipped=True)
        elif last is None or last.num_starts != loop.num_starts:
            self._doubt = self._doubt or Doubt()
        if loop.is_finished and not self.course.is_finished:
            self.course, self.placed = replace(self.course, is_finished=True, is_moving=False), None
        if self.course.is_moving and not (loop.is_starting or self.is_outdated(loop)):
            self.course = replace(self.course, is_moving=False)

    def _is_settling(self, call: Call | None) -> bool:
        return self._called_at is not None and call == self.course.call

    def _leading_call(self, loops: Loops, now: float) -> Call | None:
        """A call that lacks rows stays while other sites are starting, because they may be behind too."""
        own = self.course.call
        may_grow = self._newly_started and self._called_at is not None and now < self._called_at + RESTART_S
        for call in loops.calls:
            if own is not None and call.round == own.round:
                if self._stands_alone or may_grow or loops.is_backed(call):
                    return own
            elif loops.is_backed(call):
                return call
        return None

    def _held(self, loops: Loops, loop: LocalLoop, line: Position | None) -> Position | None:
        """Return the position of a loop that has steps left and skips none. A moving script is where it was placed."""
        own = loops.positions.get(loops.own_id)
        if self.course.is_finished or (line or own) is None:
            return None
        if self.course.is_moving and self.placed is not None:
            return _placed(self.placed, loops, loop.round, self.placed.steps, line)
        if loops.is_over(loops.own_id):
            return None
        return _placed(_own_position(loops, loop, line), loops, loop.round, loop.steps, line)

    def _own_call(
        self, loops: Loops, held: Position, round: int, line: Position | None, catch_up: CatchUp | None
    ) -> Call | None:
        """Return the call of a site that stays at `held` in `round`, and does not skip to `line`."""
        sites = {loops.own_id, *((catch_up and catch_up.mates) or ())}
        goal = None if line is None else line.at(max(round, line.round))
        lag = math.inf if goal is None else goal.steps - held.steps_for(goal.pass_steps)
        if catch_up is not None and catch_up.keeps_model and not self._is_returning:
            return _call(round, sites, has_kept=True) if goal is None or lag > goal.pace / 2 else None
        if goal is None or not is_far(lag, goal) or (catch_up is not None and catch_up.mates is None):
            return None
        waiting = (call for call in loops.calls if not (call.has_kept or loops.is_backed(call)))
        sites = sites.union(*(loops.followers(call) for call in waiting))
        may_join = sites | self._newly_started.keys()
        return _call(round, sites) if loops.would_go_back(may_join, held, round) else None

    def _answer(self, call: Call | None, loops: Loops, loop: LocalLoop, now: float) -> None:
        """Follow another call than before, or none."""
        line = loops.line_of(call, is_settling=True)
        self._compares_until, self._stands_alone = loop.round + 1, False
        was_returning = self._is_returning
        if call is None or line is None or not (loop.steps or was_returning):
            self._follow(call, None, loop, now)
            return
        own, round = _own_position(loops, loop, line), max(loop.round, line.round)
        goal = line.at(round).steps_for(own.pass_steps)
        placed = _placed(own, loops, round, goal, line)
        is_near = loop.steps - goal <= NEAR_ROUNDS * placed.pace
        if is_near and not was_returning:
            kept = None if loops.is_over(loops.own_id) else replace(placed, steps=max(goal, loop.steps))
            self._follow(call, kept, loop, now)
            return
        steps = _reachable(placed, loop)
        if is_near:
            steps = max(goal, loop.steps or steps or 0)  # a script has no steps while it restarts
        if steps is not None and (is_near or self._with_own(loops).can_go_back(loops.own_id, line, call.round)):
            last = self._withdraw_repeat().last if was_returning else loop.steps / own.epoch_steps
            self._follow(call, replace(placed, steps=steps), loop, now)
            self._is_repeat = True
            self._note_repeat(Repeat(steps / own.epoch_steps, last, call.sites))
        else:
            self.course = replace(self.course, declined=call.round)

    def _follow(self, call: Call | None, placed: Position | None, loop: LocalLoop, now: float) -> None:
        self._num_returns, self._is_repeat = loop.num_returns, False
        self.placed, self._called_at = placed, None if call is None else now
        self.course = replace(self.course, call=call, is_moving=True)
        self.course = replace(self.course, is_moving=call is not None and (loop.is_starting or self.is_outdated(loop)))

    @property
    def _is_returning(self) -> bool:
        """Whether the script goes back, and has not yet trained there. A newer call then only moves its goal."""
        return self.course.is_moving and self._is_repeat

    def _withdraw_repeat(self) -> Repeat:
        *earlier, repeat = self.course.repeats
        repeated_epochs = max(0.0, self.course.repeated_epochs - repeat.last + repeat.first)
        self.course = replace(self.course, repeated_epochs=repeated_epochs, repeats=tuple(earlier))
        return repeat

    def _note_repeat(self, repeat: Repeat) -> None:
        """The outages in these epochs no longer count."""
        course, first = self.course, repeat.first
        earlier = (one for one in course.outages if one.first < first)
        self.course = replace(
            course,
            repeated_epochs=min(course.repeated_epochs + repeat.last - first, MAX_STEPS),
            repeats=(*course.repeats, repeat)[-MAX_REPEATS:],
            outages=tuple(replace(one, last=one.last and min(one.last, first)) for one in earlier),
        )

    def _restart(self, loop: LocalLoop) -> Restart:
        if self.placed is None or not self.course.is_moving or loop.num_returns != self._num_returns:
            return Restart.NONE
        goal = self.placed.at(max(loop.round, self.placed.round))
        if loop.steps - goal.steps <= NEAR_ROUNDS * goal.pace:
            return Restart.NONE
        has_waypoint = loop.waypoint is not None and loop.waypoint <= goal.steps
        return Restart.FROM_WAYPOINT if has_waypoint else Restart.FROM_START

    def _situation(self, loops: Loops, call: Call | None, loop: LocalLoop, now: float) -> Situation:
        if call is not None and self._is_settling(call):
            self._compares_until, self._doubt = loop.round + 1, None
            if loop.round > call.round and not self.course.is_moving and not self._awaited(loops, loop.round, now):
                self._called_at = None
        restart = self._restart(loop)
        awaited = self._awaited(loops, loop.round, now) - loops.need.sites  # these may need the next round to restart
        facts = fact_if(Fact.CALL_IS_NEW, loop.round <= self._compares_until)
        facts |= fact_if(Fact.HAS_GONE_BACK, self._is_returning)
        facts |= fact_if(Fact.IS_AHEAD, restart is not Restart.NONE)
        return Situation(
            facts | fact_if(Fact.OTHERS_RESTART, awaited),
            swarm=loops.line_of(call),
            call=loops.line_of(call, is_settling=True),
            restart=restart,
            has_kept=call is not None and call.has_kept and loops.own_id in loops.callers(call),
            awaited=awaited,
        )


def _call(round: int, sites: set[PeerId], *, has_kept: bool = False) -> Call:
    return Call(max(1, round), frozenset(sorted(map(mark_of, sites))[:MAX_CALLERS]), has_kept)


def _has_open_repeat(saved: Course) -> bool:
    """Return whether the newest repeat is for the present call."""
    return saved.call is not None and [repeat.sites for repeat in saved.repeats[-1:]] == [saved.call.sites]


def _own_position(loops: Loops, loop: LocalLoop, line: Position | None) -> Position:
    """Return the local post. A script without one borrows the shape of `line`."""
    if (own := loops.positions.get(loops.own_id)) is not None:
        return own
    assert line is not None
    pass_steps = loop.pass_steps or line.pass_steps
    scale = pass_steps / line.pass_steps if line.follows_rows else 1.0
    epoch_steps = pass_steps if line.has_whole_passes else line.epoch_steps
    sized = replace(line, pass_steps=pass_steps, epoch_steps=epoch_steps, length=min(line.length * scale, MAX_STEPS))
    return replace(sized, pace=0.0, missed_epochs=0.0, has_ended=False, trained=None)


def _placed(own: Position, loops: Loops, round: int, steps: float, line: Position | None = None) -> Position:
    """Return `own` with these `steps` in `round`. An ended loop has no pace, so it takes that of a running one."""
    running = [one for one in (own, line, *loops.positions.values()) if one is not None and one.pace]
    paced = running[0] if running else own
    pace = paced.pace * own.pass_steps / paced.pass_steps if paced.follows_rows else paced.pace
    start = round - round % own.cycle
    return replace(own, round=start, steps=steps, pace=min(pace, MAX_STEPS), parts=paced.parts, has_ended=False)


def _reachable(goal: Position, loop: LocalLoop) -> float | None:
    """Return the steps closest to `goal` that a script can reach, or None if they are too far from it.

    It restarts at step 0 only for a goal near the start, because a skip leaves out lines such as `if epoch == 2`.
    """
    if loop.waypoint is not None and loop.waypoint <= goal.steps + slack(goal, loop.steps):
        return max(goal.steps, loop.waypoint)
    return goal.steps if goal.steps <= slack(goal, loop.steps) else None
