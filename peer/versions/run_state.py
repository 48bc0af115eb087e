"""Publishes how this device's run has ended, withdraws a failing script, and shows the failures of all members."""

import math
from collections.abc import Callable, Collection

import trio
from msgspec.structs import replace

from peer.config.components import SCRIPT_TASK
from peer.core.messages import PeerId
from peer.core.versions.failures import MENDING_S, REPEATED, FailedStarts, FailureCount, Withdrawal
from peer.core.versions.posts import RunState
from peer.errors import NO_CAUSE
from peer.learning.shell import LearningLoop
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.notices import Notices
from peer.status.versions import VersionRow, VersionStatus
from peer.status.waiting import Wait
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.completion import failing_members, names_of
from peer.versions.posts import RUN, PostBoard

OWN_FAILURE, FAILING_SITES, FAILED_SCRIPTS = "failure", "failing sites", "failed scripts"  # topics of notices


class RunReporter:
    """Reports on one device, over all its learning loops. `status()` is None while versions are off."""

    def __init__(
        self,
        board: PostBoard,
        node: Node,
        notices: Notices,
        status: Callable[[], VersionStatus | None],
        *,
        awaits_failing: bool = False,
    ) -> None:
        self.supervisor: TrainerSupervisor | None = None
        self.failures = FailureCount()
        self._board = board
        self._node = node
        self._sites: Sites | None = None
        self._withdrawal = Withdrawal()
        self._failed_starts = FailedStarts(math.inf if awaits_failing else MENDING_S)
        self._notices = notices
        self._status = status
        self._num_counted = 0  # of the crashes under `supervisor`
        self._last_error = ""
        self.last_cause = NO_CAUSE
        self._attempt = b""
        self._outdated = trio.Event()

    def follow(self, learning: LearningLoop) -> None:
        """Switch to the trainer of a new learning loop."""
        self.supervisor = learning.supervisor
        self._sites = learning.sites
        self._num_counted = 0

    @property
    def has_stopped_training(self) -> bool:
        """Whether this device trains again only after news, or has no running trainer."""
        survey = self._board.survey()
        if self._board.own_id not in survey.learners and not self._withdrawal.is_withdrawn:
            return True
        if self.supervisor is None:
            return False
        progress = self.supervisor.progress
        has_recovered = survey.is_resting and self.supervisor.is_open and progress.num_failures > 0
        return progress.state == "done" or progress.wait.reason is Wait.NEWS or has_recovered

    @property
    def _keeps_failing(self) -> bool:
        return self.failures.number >= REPEATED and not (self.has_stopped_training and self._final_version)

    @property
    def _final_version(self) -> VersionRow | None:
        """The version at which the swarm rests, once this device has it and needs no further rounds."""
        status = self._status() if self.has_stopped_training or self.failures.number >= REPEATED else None
        return status.resting if status else None

    @property
    def _lacks_samples(self) -> bool:
        """The earlier post stays until the script has joined."""
        script = self.supervisor and self.supervisor.executor
        if isinstance(script, ScriptExecutor) and script.lacks_samples.is_set():
            return True
        is_open = self.supervisor is not None and self.supervisor.progress.opened is not None
        return not is_open and self._board.own_id in self._board.survey().lacking_samples

    @property
    def script_failure(self) -> str:
        """A sentence if the script's last lines have failed, or else ""."""
        failure = self.supervisor.script_outcome.failure if self.supervisor else ""
        return failure and f"The script has failed after its training: {failure.removesuffix('.')}."

    @property
    def repeated_failure(self) -> str:
        """A sentence about `failures`."""
        return f"Training has failed {self.failures.number} times without progress: {self._last_error}."

    async def publish(self) -> None:
        """Update this device's post. It has no error's text, because that may contain data."""
        if self._post() != self._board.own.run:
            await self._board.confirmed()
            await self._board.publish({RUN: self._post()})

    def _post(self) -> RunState | None:
        survey = self._board.survey()
        post = replace(
            self._board.own.run or RunState(),
            keeps_failing=self._keeps_failing and not self._node.only_measures,  # no member must wait or give up
            has_script_failed=bool(self.script_failure),
            only_measures=self._node.only_measures,
            lacks_samples=self._lacks_samples,
        )
        if (current := survey.current) is not None:
            final = replace(post, generation=survey.log.generation, model=current.model)
            return final if final != post and self._final_version else post
        return post if self._board.settings.present.rounds.versions or post != RunState() else None

    async def outdated(self) -> None:
        """Return when `publish` has work."""
        self._outdated = trio.Event()
        await self._outdated.wait()

    async def watch_failures(self) -> None:
        """Count failures and update the notices, until cancelled. This continues while `publish` waits for members."""
        while True:
            self._show_failures()
            self._note_measuring()
            if self._board.settings.genesis.task.name == SCRIPT_TASK:
                self._leave_out_failing()
            if self._post() != self._board.own.run:
                self._outdated.set()
            await self._board.changed()

    def _note_measuring(self) -> None:
        survey = self._board.survey()
        others = survey.online.union(survey.posts) - survey.gone - {self._board.own_id}
        if self._sites is not None:
            self._sites.others_only_measure = bool(others) and others <= survey.measuring

    def _leave_out_failing(self) -> None:
        if self.supervisor is None or self._sites is None:
            return
        survey, now = self._board.survey(), trio.current_time()
        others = failing_members(survey) - survey.learners - {self._board.own_id}
        self._sites.num_given_up = self._failed_starts.count(others, now)
        self._sites.num_without_samples = len(survey.without_samples)
        was_withdrawn = self._withdrawal.is_withdrawn
        self._withdrawal.note(self.failures.number, now, is_up=self.supervisor.is_open)
        if was_withdrawn or self._withdrawal.is_withdrawn:  # repeated, because the end of a pause also sets it
            self._node.announce_training(not self._withdrawal.is_withdrawn)

    def _show_failures(self) -> None:
        if self.supervisor is not None:
            self._count(self.supervisor)
            self._show_own(self.supervisor)
        survey = self._board.survey()
        failed = {peer for peer, posts in survey.posts.items() if posts.run and posts.run.has_script_failed}
        self._show_others(FAILED_SCRIPTS, failed - survey.gone, "The script at {} has failed after its training.")
        self._show_others(FAILING_SITES, failing_members(survey), "Training has failed repeatedly at {}.")

    def _count(self, supervisor: TrainerSupervisor) -> None:
        progress = supervisor.progress
        steps = max((one.steps for one in (progress.opened, progress.trained) if one is not None), default=0)
        if supervisor.script_attempt not in (b"", self._attempt):  # a changed script
            self._attempt, self.failures = supervisor.script_attempt, FailureCount()
        self.failures.note(steps, progress.num_crashes - self._num_counted)
        self._num_counted = progress.num_crashes
        if progress.last_error:
            self._last_error, self.last_cause = progress.last_error.removesuffix("."), progress.last_cause

    def _show_own(self, supervisor: TrainerSupervisor) -> None:
        if self.script_failure:
            self._notices.say(OWN_FAILURE, self.script_failure, "Remove the cause, and start this device again.")
        elif self._keeps_failing and supervisor.progress.num_failures < REPEATED:  # `doctor` names failures in a row
            self._notices.say(OWN_FAILURE, self.repeated_failure, "The daemon's log has the trainer's output.")
        else:
            self._notices.end(OWN_FAILURE)

    def _show_others(self, topic: str, peers: Collection[PeerId], says: str) -> None:
        if others := [peer for peer in peers if peer != self._board.own_id]:
            self._notices.say(
                topic, says.format(names_of(self._board.survey(), others)), "The log there has the error."
            )
        else:
            self._notices.end(topic)
