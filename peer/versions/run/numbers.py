"""Gives a changed script its run, and answers the other members: the shell of `peer.core.versions.runs`."""

from collections.abc import Awaitable, Callable
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from peer.advice import change_setting, train_again
from peer.config.swarm_file import SwarmFile
from peer.core.versions import runs
from peer.core.versions.posts import ScriptRun
from peer.learning.shell import LearningLoop
from peer.status.notices import Notices
from peer.status.versions import INDEPENDENT_RUN, continuation
from peer.status.waiting import Wait
from peer.versions.completion import names_of
from peer.versions.posts import SCRIPT_RUN, PostBoard

MAX_WAIT_S = 300.0  # a site that comes later joins the run, and misses its first steps
LEFT_BEHIND, EARLIER_MODEL, NO_ROUNDS = "earlier run", "earlier model", "new run"  # topics of notices
CONTINUED = "continued run"
AT_ALL_SITES = train_again(
    "To train together, stop all sites. Then start each with its usual command and the option --new-run."
)

log = structlog.get_logger()


class RunMember:
    """The run of the script behind `learning`, whose trainer is open. Methods raise `StateError` or `StoreError`."""

    def __init__(self, board: PostBoard, notices: Notices, learning: LearningLoop, swarm: SwarmFile) -> None:
        self.attempt = learning.supervisor.script_attempt
        self._board = board
        self._notices = notices
        self._learning = learning
        self._rounds = swarm.rounds
        self._writing = trio.Lock()

    @property
    def _own(self) -> ScriptRun:
        return runs.run_of(self._board.survey(), self._board.own_id)

    @property
    def _needs_run(self) -> bool:
        return runs.needs_run(self._board.survey(), self._board.own_id, self.attempt)

    @property
    def _is_over(self) -> bool:
        return 0 < self._rounds.total <= self._learning.round

    async def enter(self, restart: Callable[[int], Awaitable[None]]) -> None:
        """Return when the script has a run. `restart(round)` makes the trainer forget the earlier one."""
        if not self._needs_run or self._is_over:
            return
        board, before = self._board, self._own
        number = await self._wait()
        if number != before.number:
            num_pieces = self._learning.progress.num_pieces
            await restart(runs.first_round(board.survey(), board.own_id, self._rounds.max_age_rounds, num_pieces))
        first_version = before.first_version if number == before.number else board.log.next_number
        entered = partial(replace, attempt=self.attempt, number=number, first_version=first_version)
        await self._update(partial(entered, is_waiting=False, is_in_loop=True))
        if number == before.number:
            log.info("run_rejoined", run=number + 1)
        else:
            log.info("run_begun", run=number + 1, continues_version=self._earlier_version or None)
        self._show_continuation()

    @property
    def _earlier_version(self) -> int:
        current = self._board.survey().current
        return current.number if current else 0

    def _show_continuation(self) -> None:
        """The notice ends with the run's first version, which has the same warning."""
        if not self._needs_run and self._own.first_version >= self._board.log.next_number:
            self._notices.say(CONTINUED, continuation("This run", self._earlier_version), INDEPENDENT_RUN)
        else:
            self._notices.end(CONTINUED)

    async def _wait(self) -> int:
        board, progress = self._board, self._learning.progress
        asking = partial(replace, asked_at=board.timestamp(), round=self._learning.round)
        await self._update(partial(asking, is_waiting=True, is_in_loop=False))
        due_at = trio.current_time() + MAX_WAIT_S
        while True:
            survey = board.survey()
            number = runs.chosen_number(survey, board.own_id, is_overdue=trio.current_time() >= due_at)
            if number is not None:
                progress.enter("starting")
                return number
            if self._learning.supervisor.is_free:  # otherwise it shows a pause or a failure
                names = names_of(survey, runs.awaited_sites(survey, board.own_id))
                progress.wait_for(Wait.NEW_RUN, f"{names} (up to {MAX_WAIT_S / 60:.0f} minutes)")
            await board.changed()

    async def answer(self) -> None:
        """Answer the waiting members, and update the notices. Call it after each change of the posts."""
        self._show_notices()
        self._show_continuation()
        await self._update(self._answered)

    def _answered(self, own: ScriptRun) -> ScriptRun:
        survey, supervisor = self._board.survey(), self._learning.supervisor
        progress = supervisor.progress
        is_in_loop = supervisor.is_script_in_loop and not (self._needs_run or self._is_over)
        if is_in_loop and not self.attempt and progress.opened is not None and not progress.opened.steps:
            own = replace(own, number=runs.newest_number(survey))  # a new member
        questions = [run.asked_at for run in runs.all_runs(survey).values() if run.is_waiting]
        if questions and supervisor.is_open:
            own = replace(own, answered_at=max(questions), is_in_loop=is_in_loop and not progress.num_failures)
        return own

    async def _update(self, changed: Callable[[ScriptRun], ScriptRun]) -> None:
        async with self._writing:
            if changed(self._own) != self._own:
                await self._board.confirmed()
                await self._board.publish({SCRIPT_RUN: changed(self._own)})

    def _show_notices(self) -> None:
        survey, notices = self._board.survey(), self._notices
        has_begun = not any(runs.run_of(survey, peer).is_waiting for peer in survey.learners)
        if has_begun and (behind := runs.left_behind(survey)):
            notices.say(LEFT_BEHIND, f"The newest run has begun without {names_of(survey, behind)}.", AT_ALL_SITES)
        else:
            notices.end(LEFT_BEHIND)
        if (winner := runs.earlier_winner(survey)) is not None:
            says = f"The newest run has scored worse than {winner.title}, so its version has that earlier model."
            notices.say(EARLIER_MODEL, says, AT_ALL_SITES)
        else:
            notices.end(EARLIER_MODEL)
        if self._needs_run and self._is_over:
            do = f"A founder adds rounds: {change_setting('rounds.total', 'NUMBER')}"
            notices.say(NO_ROUNDS, "The script cannot begin a new run, because the last round is over.", do)
        else:
            notices.end(NO_ROUNDS)
