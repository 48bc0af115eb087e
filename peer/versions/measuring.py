"""Runs a site that only measures. It takes no part in a round, a vote or a merge.

    wait for a version ─▶ load it into the trainer ─▶ measure ─▶ let the script run its last lines ─▶ wait for the next

A script starts again for each later version, so that its last lines get that model too.
"""

from typing import NoReturn

import structlog

from peer.advice import OTHER_MODEL
from peer.core.sources import Source
from peer.core.versions.log import Version
from peer.core.versions.roles import Role, role_without_samples
from peer.errors import ConfigError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.status.waiting import Wait
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.version_requests import MeasuredVersion, RestoreModel
from peer.versions.merging import MemberParts
from peer.versions.metrics import MetricsKeeper
from peer.versions.posts import CURVE, POSITION, SITE, START
from peer.versions.retries import Retries

UNKNOWN_ROLE = "this script has samples=0, so it trains only if no other site has samples"

log = structlog.get_logger()


class MeasuringSite:
    """Uses the open trainer of `supervisor`."""

    def __init__(
        self, parts: MemberParts, supervisor: TrainerSupervisor, metrics: MetricsKeeper, retries: Retries
    ) -> None:
        self._board = parts.board
        self._files = parts.files
        self._node = parts.node
        self._supervisor = supervisor
        self._metrics = metrics
        self._retries = retries

    async def give_role(self) -> None:
        """Decide whether the script only measures, if it joins with `samples=0`."""
        script, board = self._supervisor.executor, self._board
        if not isinstance(script, ScriptExecutor):
            return
        await script.lacks_samples.wait()
        board.note_change()
        while script.role is None:
            survey, needed = board.survey(), board.settings.present.rounds.start_members
            role = role_without_samples(survey, board.own_id, needed, has_rows=board.policy.allows(Source.SIZE))
            if role is Role.UNKNOWN:
                self._supervisor.progress.wait_for(Wait.MEMBERS, UNKNOWN_ROLE)
                await board.changed()
            else:
                script.give_role(only_measures=role is Role.MEASURES)

    async def run(self) -> NoReturn:
        """Measure until cancelled. Raises `ConfigError` if a version has another model than this site."""
        self._node.begin_measuring()
        log.info("only_measuring")
        await self._retries.until_done(self._withdraw)
        changed = self._board.watcher()
        while True:
            await self._retries.until_done(self._step)
            await changed()

    async def _withdraw(self) -> None:
        """Remove the posts of an earlier training, because versions would otherwise lack this site."""
        await self._board.confirmed()
        await self._board.publish(dict.fromkeys([SITE, CURVE, POSITION, START]))

    async def _step(self) -> None:
        progress = self._supervisor.progress
        if (version := self._metrics.due) is not None and self._is_final(version):
            progress.wait_for(Wait.VERSION_MODEL, f"{'the ' * (not version.number)}{version.title}")
            await self._load(version)
            await self._metrics.measure(self._supervisor, version)
            await self._supervisor.run.note_judged()
        if self._supervisor.is_free:
            progress.wait_for(Wait.VERSION_TO_MEASURE)

    def _is_final(self, version: Version) -> bool:
        """The sites replace a provisional version if they still train."""
        survey = self._board.survey()
        return not survey.is_behind and (version.number > 0 or survey.is_resting or not survey.has_news)

    async def _load(self, version: Version) -> None:
        supervisor = self._supervisor
        stored = await self._files.keep_version(version, self._board.survey().online)
        await self._files.sha256(stored.digest)
        opened = await supervisor.open_again()
        if stored.root.space != opened.space:
            await self._metrics.report(version, MeasuredVersion(failure="model"))
            raise ConfigError(
                f"this site has another model than {version.title}, so it cannot measure it. Build the model as the "
                f"training sites do, with the same frozen layers and the same `unfreezes`. {OTHER_MODEL}"
            )
        supervisor.progress.note_mixed(await supervisor.call(RestoreModel(stored.path, version.round)))
        supervisor.reset_backoff()
