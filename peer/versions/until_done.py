"""Waits for the end of a run with `--until-done`: the shell of `peer.versions.completion`."""

import contextlib
from collections.abc import Callable

import structlog
import trio

from peer.advice import OTHER_MODEL
from peer.config.components import SCRIPT_TASK
from peer.core.messages import PeerId
from peer.errors import NO_CAUSE, Cause, StateError, StoreError
from peer.state.shared_state import SharedState
from peer.status.device import Status
from peer.status.notices import Notices
from peer.status.versions import VersionRow
from peer.status.waiting import Wait
from peer.versions.completion import MAX_FAILURES, EndRule, LocalRun, Outlook, RunEnd, duration, names_of
from peer.versions.ledger import SavedVersions
from peer.versions.posts import LOOK_S, PostBoard
from peer.versions.run_state import RunReporter

TOPIC = "until done"
HAND_OVER_S = 10.0  # for the last post to reach a member
QUIET_S = 5.0  # a shorter wait needs no notice
IDLE_WAITS = (Wait.OTHER_SCRIPTS, Wait.MERGE, Wait.APP_NODES, Wait.VERSION_MODEL, Wait.EXCHANGES, Wait.TURN)

log = structlog.get_logger()


def judgement(version: VersionRow, *, is_default: bool) -> RunEnd:
    """Return whether a version is a success. With `is_default`, `export` writes it."""
    if not version.number:
        return RunEnd("failure", f"The version is only provisional, because it has no majority: {version.facts}.")
    if version.is_partial or not is_default:
        return RunEnd("failure", f"{version.title} is partial: {version.facts}.")
    says = f"{version.outcome}: {version.facts}.{version.unlearned_note}{version.advice}"
    return RunEnd("failure" if version.flaw else "success", says)


class UntilDone:
    """Watches the running daemon whose status is `status()`."""

    def __init__(
        self,
        board: PostBoard,
        run: RunReporter,
        state: SharedState,
        notices: Notices,
        status: Callable[[], Status],
        saved: Callable[[], SavedVersions],
        missing_sites: Callable[[], set[PeerId]],
    ) -> None:
        self._board = board
        self._run = run
        self._state = state
        self._notices = notices
        self._status = status
        self._saved = saved
        self._missing_sites = missing_sites
        self._is_script = board.settings.genesis.task.name == SCRIPT_TASK
        self._quiet_until = 0.0

    async def wait(self, rule: EndRule) -> RunEnd:
        """Return when the daemon may stop."""
        while (end := rule.end(self._board.survey(), self._local(), trio.current_time())) is None:
            self._show_wait(rule.outlook)
            await self._board.changed()
        self._notices.end(TOPIC)
        log.info("run_done", result=end.result, detail=end.says)
        await self._hand_over()
        return end

    def _local(self) -> LocalRun:
        status, run = self._status(), self._run
        if status.version is None:
            return LocalRun(has_versions=False)
        has_stopped = run.has_stopped_training and not status.held_back
        version = status.version.resting if has_stopped else None
        script = run.supervisor.script_outcome if run.supervisor and self._is_script else None
        missing = self._missing_sites() if status.wait_reason == Wait.MISSING_SITES else set()
        return LocalRun(
            obstacle=self._obstacle(status),
            awaits_start=status.wait_reason in (Wait.MEMBERS, Wait.POOL),
            missing_sites=names_of(self._board.survey(), missing),
            is_idle=has_stopped or status.wait_reason in IDLE_WAITS,
            version=self._judge(version, is_default=status.version.default is None) if version else None,
            is_script_running=script is not None and not (script.has_finished or script.failure),
            script_failure=run.script_failure,
            script_cause=script.cause if script else NO_CAUSE,
        )

    def _judge(self, version: VersionRow, *, is_default: bool) -> RunEnd:
        """A version of another model is no result of this device's script."""
        saved, supervisor = self._saved(), self._run.supervisor
        opened = supervisor.progress.opened if supervisor and self._is_script else None
        if opened is not None and saved.space_of(saved.newest) not in (b"", opened.space):
            says = f"{version.title} has another model than this device's script."
            return RunEnd("unfit", f"{says} To use it, start the script that has trained it. {OTHER_MODEL}")
        return judgement(version, is_default=is_default)

    def _obstacle(self, status: Status) -> RunEnd | None:
        if status.wait_reason in (Wait.CONSENT, Wait.CORRECTION):
            cause = Cause("data that do not fit" if status.wait_reason == Wait.CORRECTION else "")
            return RunEnd("unfit", f"This device cannot train without {status.waiting_for}", cause)
        if self._run.failures.number >= MAX_FAILURES:
            return RunEnd("failure", self._run.repeated_failure, self._run.last_cause)
        if status.wait_reason == Wait.MEMORY:  # the third try would come after an hour
            return RunEnd(
                "failure", f"Training has run out of memory twice: {status.wait_detail}", status.trainer.last_cause
            )
        if status.shared.is_banned or self._board.own_id in self._board.survey().gone:
            return RunEnd("failure", "This device is banned from the swarm.")
        return next((RunEnd("failure", f"{one.says} {one.do}") for one in status.notices if one.is_blocking), None)

    def _show_wait(self, outlook: Outlook | None) -> None:
        if outlook is not None and outlook.awaited:
            says = f"This command waits up to {duration(outlook.wait_s)} for {outlook.awaited}."
        elif self._is_endless():
            says = (
                "This training has no last round and no measured progress, so only `murmuration swarm finish` ends it."
            )
        else:
            self._notices.end(TOPIC)
            self._quiet_until = trio.current_time() + QUIET_S
            return
        if trio.current_time() >= self._quiet_until:
            self._notices.say(TOPIC, says)

    def _is_endless(self) -> bool:
        survey = self._board.survey()
        stages = {site.stage for site in survey.sites.values() if site.trained}
        return stages == {"unmeasured"} and not (self._is_script or survey.has_last_round or survey.is_resting)

    async def _hand_over(self) -> None:
        """Pass the last post to another member, so that none waits for this device."""
        with trio.move_on_after(HAND_OVER_S), contextlib.suppress(StateError, StoreError):
            await self._run.publish()
            while len(self._board.survey().online) > 1:  # the others may leave at the same time
                with trio.move_on_after(LOOK_S):
                    await self._state.handed_over()
                    return
