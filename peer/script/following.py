"""Decides when a script has missed rounds, and describes its position to the other members. Imports torch.

A site compares itself with the swarm only after a start or a gap. So an outdated post never moves an undisturbed site.
A loop that cannot skip its whole lag takes longer rounds, or restarts if the lag is large. A loop that must skip
nothing takes longer rounds too. So does a loop that has fallen behind before it knew the lengths of the sites' epochs.
"""

import math
from collections.abc import Callable

from msgspec.structs import replace

from peer.config.protocols import traits_of
from peer.core.lockstep import longest_pause_s
from peer.core.run.position import MAX_SCHEDULERS, MAX_STEPS, Directions, Position
from peer.script.position.place import Guidance, Moves
from peer.script.position.schedules import IDLE, Mark
from peer.script.process import ScriptProcess
from peer.script.round_length import RoundLength
from peer.script.trained import TrainedWatch
from peer.train.client.notices import BEHIND, SCHEDULE_BEHIND
from peer.train.trainer.learner import Learner

POST_WAIT_S = 10.0  # after a start or a gap, a post of another member has arrived by then
STALE_ROUNDS = 2  # no member mixes a model that is older
MAX_IDLE_ROUNDS = 4  # so that a wrong post cannot stop a site
FAR_BEHIND = 0.1  # of the swarm's steps; so a site that is always too slow restarts ever more rarely


class Following:
    """Guides the loop in `process`. The caller keeps `directions` current, and `on_post` gets this site's position."""

    def __init__(self, learner: Learner, process: ScriptProcess, length: RoundLength, trained: TrainedWatch) -> None:
        self.directions = Directions()
        self.on_post: Callable[[Position], None] = lambda _: None
        self._learner, self._process, self._length = learner, process, length
        self._cursor, self._trained = process.state.cursor, trained
        self._has_common_rounds = traits_of(learner.config.protocol).mixes_in_rounds
        self._may_jump = not learner.config.task.params.get("flower")  # an app runs each of its rounds
        self._round: int | None = None  # of the current steps
        self._began_at = self._round_s = math.inf
        self._gap_at: float | None = None  # None: this site is not behind
        self._goal: Position | None = None
        self._chased: Position | None = None  # the swarm's position, while longer rounds make up for the lag
        self._idle_rounds: set[int] = set()
        self._has_named_schedule = False
        self._missed_before: int | None = None  # if this round skips only steps that the script has taken before

    def sits_out(self) -> bool:
        """Return whether the loop must not begin yet, because the device will drop its model to catch up."""
        if self._round is not None or not (self._may_jump and self._has_common_rounds):
            return False
        swarm, round = self.directions.position, self._learner.round
        is_stale = swarm and not swarm.has_ended and swarm.round > round + STALE_ROUNDS
        if is_stale and len(self._idle_rounds) < MAX_IDLE_ROUNDS:
            self._idle_rounds.add(round)
        return round in self._idle_rounds

    def begin(self, round: int) -> None:
        """Prepare the steps of `round`."""
        cursor, place, swarm = self._cursor, self._cursor.place, self.directions.position
        place.has_company |= round == 0 if swarm is None else not self._is_too_late_for(swarm, round)
        self._missed_before = place.missed if self.directions.retraces else None
        if self._is_after_gap(round) or self.directions.compares:
            self._gap_at = self._began_at
            self._chased = swarm if self.directions.makes_up else None
        self._round, self._goal, swarm = round, None, self._chased or swarm
        if self._gap_at is not None and swarm is not None and place.has_company:
            self._goal = swarm.at(round)
        elif self._gap_at is not None and self._began_at > self._gap_at + POST_WAIT_S:
            self._gap_at = None
        target = replace(self._goal, steps=0.0) if self._goal and self._chased else self._goal
        guidance = Guidance(target if self._may_jump else None, place.pass_steps or self._length.known_epoch)
        shown = self._length.shown_epoch(place)
        if self._goal is not None and self._goal.has_own_epochs:
            steps = shown or place.mean_epoch or self._goal.pass_steps
            guidance = guidance._replace(pass_steps=steps, is_guess=not shown)
        elif self._goal is not None and not guidance.pass_steps:
            guess = math.ceil(self._learner.oracle.num_samples / (self._length.batch_size or self._goal.batch_size))
            guidance = guidance._replace(pass_steps=guess, is_guess=True)
        elif self._goal is not None:
            guidance = guidance._replace(is_guess=not shown)
        guidance = guidance._replace(wants_encores=self._process.state.wants_encores)
        may_be_goal = not place.steps or bool(self.directions.keeps_waypoint)
        guidance = guidance._replace(keeps_phase_start=self.directions.may_repeat and may_be_goal)
        if guidance != cursor.guidance:
            self._process.guide(guidance)

    @property
    def needs_restart(self) -> bool:
        """Whether the loop is far behind, and can move only at its start."""
        cursor = self._cursor
        if self._goal is None or cursor.moves is not Moves.AT_START or not cursor.has_stepped:
            return False
        lag = cursor.goal_steps - cursor.place.steps
        return lag > max(cursor.stride, self._length.steps, FAR_BEHIND * cursor.goal_steps)

    def is_goal_in_phase(self, round: int) -> bool:
        """Return whether the swarm's position in `round` is not before the loop's present phase."""
        swarm, cursor = self.directions.position, self._cursor
        return swarm is not None and swarm.at(round).steps_for(cursor.place.pass_steps) >= cursor.schedules.start.steps

    def note_return(self) -> None:
        """Note that the loop has gone back. It compares itself with the swarm as after a start."""
        self._round, self._length.turn = None, -1

    @property
    def missed_epochs(self) -> float:
        place = self._cursor.place
        return round(max(0, place.missed - place.retraced) / self._cursor.epoch_steps, 2)

    def note_step(self, *, is_first: bool) -> None:
        """Call this after a step, which `is_first` of its round or not. The loop has then made its move."""
        cursor, length = self._cursor, self._length
        cursor.place.follows = self._may_jump and cursor.moves is not Moves.NEVER
        if self._missed_before is not None:
            cursor.place.retraced += cursor.place.missed - self._missed_before
            self._missed_before = cursor.place.missed
        length.counts_epochs = self._may_jump and cursor.counts_epochs
        length.shares_epochs = self._may_jump and cursor.moves is Moves.IN_EPOCHS
        length.counts_steps = cursor.moves is Moves.IN_STEPS
        length.note_epochs(cursor.place, self.directions.typical_epoch)
        cursor.place.pass_steps = length.known_epoch or length.own_epoch
        if cursor.moves is not Moves.NEVER:
            length.move_to(cursor.place.steps)
        if is_first and self._goal is not None:
            self._compare(self._goal)
        elif is_first and length.has_own_epochs:
            self._keep_up()
        if is_first and cursor.place.missed and not self._has_named_schedule:
            self._check_schedules()
        if cursor.new_rates.undone:
            self._report_undone()
        is_in_place = self._goal is None or self._gap_at is None
        if is_first and not length.turn and (is_in_place or length.has_own_epochs):  # the others keep up with that post
            self.on_post(self._position(cursor.place.steps - 1))

    def note_end(self) -> None:
        self.on_post(replace(self._position(self._cursor.place.steps), pace=0.0, parts=0, has_ended=True))

    def _is_too_late_for(self, swarm: Position, round: int) -> bool:
        """Return whether a script that has never trained takes all its steps, because a skip would leave too few."""
        swarm = swarm.at(max(round, swarm.round))
        is_over = swarm.has_ended or 0 < swarm.length <= swarm.steps
        return is_over or (swarm.is_nearly_over and not self.directions.may_repeat)

    def _is_after_gap(self, round: int) -> bool:
        now, usual_s = self._learner.clock(), self._round_s
        self._round_s, self._began_at = abs(now - self._began_at), now
        if self._round is None:
            return bool(self._cursor.place.steps or self.directions.position or (round and self._has_common_rounds))
        if self._has_common_rounds:
            return round > self._round + 1
        return self._round_s > longest_pause_s(usual_s)

    def _compare(self, goal: Position) -> None:
        cursor, length = self._cursor, self._length
        goal_steps = goal.steps_for(cursor.place.pass_steps)
        lag = goal_steps - (cursor.place.steps - 1)
        if not self._may_jump or cursor.moves is Moves.NEVER:
            self._gap_at = None
            self._report_lag(lag)
            return
        if goal.pace and lag > -length.steps:
            length.catch_up(goal_steps, turn=(self._round or 0) - goal.round)
        if not goal.pace or (lag <= 0 and not length.turn):
            self._gap_at = None

    def _keep_up(self) -> None:
        """Sites learn the lengths of the epochs in different rounds, so even an undisturbed one may be behind."""
        swarm, place, round = self.directions.position, self._cursor.place, self._round or 0
        if swarm and swarm.has_own_epochs and swarm.pace and place.has_company and place.follows:
            swarm = swarm.at(round)
            self._length.keep_up(swarm.steps_for(place.pass_steps), turn=round - swarm.round)

    def _check_schedules(self) -> None:
        schedules = self._cursor.schedules
        if schedules.is_one_left_out or None in schedules.seen(self._cursor.point, schedules.start):
            self._has_named_schedule = True
            self._learner.on_notice(SCHEDULE_BEHIND, "The script has skipped steps, but a scheduler could not follow.")

    def _report_undone(self) -> None:
        new_rates = self._cursor.new_rates
        settings = ", ".join(sorted({f"{name} = {value:g}" for (_, _, name), value in new_rates.undone.items()}))
        new_rates.undone = {}
        says = f"the lines before the loop had set {settings}, by the same factor as at the last start"
        self._learner.on_notice("script_rates_restored", says)

    def _report_lag(self, lag: int) -> None:
        cursor = self._cursor
        ends_with_all = self._learner.config.total_rounds or self._process.state.counts_rounds
        if self._may_jump and lag > self._length.steps and (cursor.schedules.cadences or not ends_with_all):
            says = (
                f"The script is {lag / cursor.epoch_steps:,.1f} epochs behind the other sites, so the final model may"
                " forget their data."
            )
            self._learner.on_notice(BEHIND, says)

    def _position(self, steps: int) -> Position:
        cursor, length = self._cursor, self._length
        schedules, point = cursor.schedules, cursor.point
        return Position(
            round=self._round or 0,
            steps=steps,
            pace=length.pace if self._has_common_rounds else 0.0,
            cycle=self._learner.turns.count,
            pass_steps=cursor.place.pass_steps or cursor.epoch_steps,
            epoch_steps=cursor.epoch_steps,
            parts=length.parts,
            follows_rows=bool(length.follows_rows),
            batch_size=length.batch_size or self._learner.config.batch_size,
            accumulated=cursor.place.accumulated or 1,
            cadences=tuple(one or IDLE for one in schedules.seen(point, Mark())[:MAX_SCHEDULERS]),
            missed_epochs=self.missed_epochs,
            phase=cursor.num_phases,
            phase_cadences=tuple(schedules.seen(point, schedules.start)[:MAX_SCHEDULERS]),
            trained=self._trained.summary,
            length=min(cursor.length, MAX_STEPS),
            follows=cursor.place.follows,
            has_own_epochs=length.has_own_epochs,
        )
