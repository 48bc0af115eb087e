"""Runs one learning loop in a swarm with versions.

    open the trainer ─▶ load the current version ─▶ rest until news ─▶ the protocol's loop ─▶ version or rollback

No protocol runs during the rest. After a version, the caller builds a new loop, as after a change of settings. So no
model from before a rollback is left in an exchange.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import structlog
import trio

from peer.config.components import SCRIPT_TASK, why_metrics_hidden
from peer.config.protocols import is_secret
from peer.config.swarm_file import SwarmFile
from peer.core.timers import Backoff, UniformSource
from peer.core.versions.log import Version, stamp_of
from peer.core.versions.planning import SiteStage, SiteState
from peer.errors import NetError, StateError, StoreError, TrainerError
from peer.learning.shell import LearningLoop
from peer.learning.trainer_setup import round_of_secret_mean
from peer.status.versions import RESTING
from peer.train.client.requests import RestoreModel
from peer.versions.best import BestModel
from peer.versions.ledger import CATCH_UP_ROUNDS
from peer.versions.merging import MemberParts, VersionMerge
from peer.versions.posts import SITE, settings_stamp

ROUND_LOOK_S = 0.1
CATCH_UP_S = 30.0  # the longest wait for missed entries before the first round
RETRY = Backoff(base_s=0.5, cap_s=60.0)

log = structlog.get_logger()


async def repeat(
    step: Callable[[], Awaitable[object]], pause: Callable[[], Awaitable[None]], rng: UniformSource
) -> None:
    """Call `step` until cancelled. It is followed by `pause` unless it returns true, and by a backoff if it fails."""
    failures = 0
    while True:
        try:
            has_more = await step()
        except (NetError, StateError, StoreError, TrainerError) as error:
            if failures & (failures - 1) == 0:  # ever more rarely
                log.info("version_step_failed", error=str(error))
            await trio.sleep(RETRY.delay(failures, rng))
            failures += 1
            continue
        failures = 0
        if has_more:
            await trio.lowlevel.checkpoint()
        else:
            await pause()


def patience_of(swarm: SwarmFile) -> int:
    """Return the rounds without progress that lead to a version, or 0 if the last round or a script decides."""
    if swarm.rounds.total or swarm.task.name == SCRIPT_TASK:
        return 0
    return swarm.rounds.version_patience


class VersionedTraining:
    """The loop `learning` with the settings `swarm`."""

    def __init__(self, parts: MemberParts, learning: LearningLoop, swarm: SwarmFile, rng: UniformSource) -> None:
        self.best = BestModel(learning, swarm, parts.files)
        self.merge = VersionMerge(parts, learning, swarm, self.best)
        self._secret = parts.identity.secret_for("data stamp")
        self._board = parts.board
        self._files = parts.files
        self._learning = learning
        self._swarm = swarm
        self._rng = rng
        self._is_training = False
        self._data_since_round = 0  # the round in which the present data was loaded

    @property
    def knows_round(self) -> bool:
        """Whether the loop has had time to catch up with the swarm's round."""
        progress = self._learning.progress
        has_ended = progress.state == "done" or progress.waiting_for == RESTING
        return has_ended or self._learning.round >= progress.first_round + CATCH_UP_ROUNDS

    async def run(self) -> None:
        """Return when a version or a rollback has ended the loop. The next loop then gets the trainer."""
        supervisor = self._learning.supervisor
        async with trio.open_nursery() as nursery:
            try:
                await self._prepare(nursery)
            except BaseException:
                nursery.cancel_scope.cancel()
                await supervisor.aclose()  # otherwise the loop does that
                raise
            self._is_training = True
            nursery.start_soon(repeat, self._watch_rounds, partial(trio.sleep, ROUND_LOOK_S), self._rng)
            nursery.start_soon(self._end_at_version, nursery.cancel_scope)
            await self._learning.run()  # in this task, which outlives the loop and so can keep the trainer's lock

    async def _end_at_version(self, scope: trio.CancelScope) -> None:
        while not (self._version_to_restore() or self._board.survey().is_resting):
            await self._board.changed()
        self._learning.supervisor.hands_over = True
        scope.cancel()

    async def _prepare(self, nursery: trio.Nursery) -> None:
        """Return when the trainer has the current version, and there is something to learn."""
        opened = await self._learning.supervisor.open()
        self._note_round(opened.round)
        nursery.start_soon(repeat, self._take_part, self._board.changed, self._rng)
        await self._catch_up()
        async with trio.open_nursery() as resting:
            resting.start_soon(repeat, self._restore, self._board.changed, self._rng)
            ends_script = self._swarm.task.name == SCRIPT_TASK
            while (version := self._version_to_restore()) or self._board.survey().is_resting:
                self._show_waiting(version)
                if ends_script and version is None:
                    ends_script = False
                    resting.start_soon(self._learning.supervisor.end_script)
                await self._board.changed()
                await self._catch_up()  # news may arrive before a missed rollback, and the old model must not spread
            resting.cancel_scope.cancel()
        self._learning.progress.state = "starting"
        self._learning.progress.waiting_for = ""

    async def _catch_up(self) -> None:
        with trio.move_on_after(CATCH_UP_S):
            while self._board.survey().is_behind or not self._is_site_published():
                await self._board.changed()

    def _show_waiting(self, missing: Version | None) -> None:
        supervisor = self._learning.supervisor
        if not supervisor.is_free:  # it may wait for something that the user must see
            return
        if missing is not None:
            supervisor.wait_state(f"the model of version {missing.number}")
        elif 0 < self._swarm.rounds.total <= self._learning.round:
            supervisor.progress.state = "done"
            supervisor.progress.waiting_for = ""
        else:
            supervisor.wait_state(RESTING)

    def _note_round(self, exchanges: int) -> None:
        self._learning.progress.first_round = exchanges // self._swarm.method.gossip_steps
        self._data_since_round = self._learning.round

    def _version_to_restore(self) -> Version | None:
        survey = self._board.survey()
        if survey.restart_point in ((), self._files.ledger.restored):
            return None
        return survey.current

    async def _restore(self) -> None:
        """Replace the trainer's model with the current version, if that is due."""
        survey = self._board.survey()
        version = self._version_to_restore()
        if version is None:
            return
        progress = self._learning.progress
        stored = await self._files.keep_version(version, survey.online)
        await self._files.sha256(stored.digest)
        assert progress.opened is not None
        if stored.root.space == progress.opened.space:  # otherwise the members' models differ, which has its own notice
            mixed = await self._learning.supervisor.call(RestoreModel(stored.path, version.round))
            self._learning.supervisor.note_saved(mixed.saved)
            self._learning.supervisor.reset_backoff()
            progress.opened = msgspec.structs.replace(progress.opened, round=mixed.round, resumed=True)
            progress.mixed = mixed
            progress.accuracy = mixed.accuracy
            progress.own_accuracy = mixed.own_accuracy
            self._note_round(mixed.round)
            await self._learning.forget_exchanges()
        await self._files.update_ledger(restored=survey.restart_point)
        log.info("version_loaded", version=version.number, round=self._learning.round)

    async def _watch_rounds(self) -> None:
        await self.best.begin(self._period())
        await self.best.look()

    async def _take_part(self) -> None:
        await self._board.confirmed()
        site = self._site()
        await self._board.publish({SITE: site})
        may_offer = self._is_training and (site.stage == "done" or not is_secret(self._swarm.protocol))
        await self.merge.step(self._period(), may_offer=may_offer)

    def _period(self) -> bytes:
        survey = self._board.survey()
        data = {peer: site.data for peer, site in survey.sites.items()}
        return stamp_of(msgspec.msgpack.encode([survey.log.epoch, settings_stamp(self._swarm), data]))

    def _is_site_published(self) -> bool:
        published = self._board.own.site
        return published is not None and published.data == self._data_stamp()

    def _data_stamp(self) -> bytes:
        """Return a stamp of the local data that reveals nothing about it. Data after the last round does not count."""
        progress = self._learning.progress
        published = self._board.own.site
        if published is not None and 0 < self._swarm.rounds.total <= self._learning.round:
            return published.data
        files = progress.opened.data.version if progress.opened and progress.opened.data else ""
        return stamp_of(hmac.digest(self._secret, f"{files}/{progress.samples}".encode(), "sha256"))

    def _site(self) -> SiteState:
        published = self._board.own.site
        data = self._data_stamp()
        trained = published.trained if published else b""
        if published is not None and published.data != data:
            self._data_since_round = self._learning.round
        stage = self._stage()
        if self._learning.round > self._data_since_round or stage == "done":
            trained = data
        rows = self._learning.progress.samples
        if published is not None and published.data == data:
            rows = published.rows
        if why_metrics_hidden(self._swarm):
            rows = 0
        return SiteState(data, trained, rows, self._board.log.epoch, settings_stamp(self._swarm), stage)

    def _stage(self) -> SiteStage:
        learning = self._learning
        if self._is_training and learning.progress.state == "done":
            return "improving" if self._awaits_secret_mean() else "done"
        if not self.best.is_measured:
            return "unmeasured"
        patience = patience_of(self._swarm)
        is_flat = patience and self.best.plateau.is_flat(patience, trio.current_time())
        return "flat" if is_flat and self.best.period == self._period() else "improving"

    def _awaits_secret_mean(self) -> bool:
        """Return whether the model is still the local one, which no other member may see."""
        if not is_secret(self._swarm.protocol):
            return False
        return round_of_secret_mean(self._files.state_folder, self._swarm) != self._learning.round
