"""Measures each version once at this site, and keeps the metrics of all members in the ledger."""

from pathlib import Path

import structlog
import trio

from peer.config.components import SCRIPT_TASK
from peer.core.versions.log import Version
from peer.core.versions.metrics import SiteMetrics
from peer.errors import TrainerError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.site_metrics import rows_in, values_in
from peer.train.client.version_requests import EvaluateModel, MeasuredVersion, MeasureVersion
from peer.versions.files import VersionFiles
from peer.versions.ledger import SavedMetrics
from peer.versions.posts import METRICS, PostBoard

log = structlog.get_logger()


class MetricsKeeper:
    """The metrics on one device, over all learning loops. Methods raise `NetError`, `StateError` or `StoreError`."""

    def __init__(self, board: PostBoard, files: VersionFiles, node: Node) -> None:
        self.newest: SiteMetrics | None = None  # of this site, with the figures that the swarm's policy withholds
        self._board = board
        self._files = files
        self._node = node
        self._has_metrics = False  # beyond those of its signed evaluations
        self._tried: Version | None = None  # since this daemon's start, so the next start repeats a failure
        self._measuring, self._saving = trio.Lock(), trio.Lock()

    def follow(self, supervisor: TrainerSupervisor) -> None:
        """Note the functions of an open trainer. They stay known while the next loop starts."""
        if (opened := supervisor.progress.opened) is not None:
            self._has_metrics = opened.has_metrics

    @property
    def due(self) -> Version | None:
        """The current version, if this site must still measure it. One that only measures does so at each start."""
        version = self._board.survey().current
        if version is None or version == self._tried:
            return None
        own = self._own(version)
        is_missing = self._has_metrics and (own is None or bool(own.failure))
        return version if is_missing or self._node.only_measures else None

    async def measure_due(self, supervisor: TrainerSupervisor) -> None:
        """Measure the current version with the open trainer, unless this site has done that."""
        async with self._measuring:
            self.follow(supervisor)
            if (version := self.due) is not None:
                await self.measure(supervisor, version)

    async def measure(self, supervisor: TrainerSupervisor, version: Version) -> None:
        """Measure a version, and publish the result."""
        stored = await self._files.keep_version(version, self._board.survey().online)
        await self.report(version, await self.measured(supervisor, stored.path))

    async def measured(self, supervisor: TrainerSupervisor, path: Path) -> MeasuredVersion:
        """Return this site's metrics of the model in `path`."""
        try:
            if self._board.settings.genesis.task.name == SCRIPT_TASK:
                return await supervisor.call(MeasureVersion(path))
            figures = (await supervisor.call(EvaluateModel(path))).figures
        except TrainerError:  # it is in the log already
            return MeasuredVersion(failure="crash")
        if figures is None:
            return MeasuredVersion(failure="model")
        return MeasuredVersion(values_in(figures), rows=rows_in(figures))

    async def report(self, version: Version, found: MeasuredVersion) -> None:
        """Save and publish this site's metrics, as far as the swarm allows."""
        log.info("version_measured", version=version.number, validation=dict(found.validation), test=dict(found.test))
        own_id = self._board.own_id
        is_external = self._node.only_measures and own_id not in version.learned_from
        metrics = SiteMetrics(
            version.number, version.model, found.validation, found.test, found.failure, is_external, found.rows
        )
        self.newest = metrics
        await self._save(
            [SavedMetrics(own_id, self._board.survey().name_of(own_id), self._board.policy.redact(metrics))]
        )
        await self.exchange()
        self._tried = version
        self._board.note_change()

    async def exchange(self) -> None:
        """Save the members' posts, and publish the local one. A full document may have lost it."""
        await self.collect()
        current = self._board.survey().current
        own = current and self._own(current)
        if own and own != self._board.own.metrics and self._board.has_room_for({METRICS: own}):
            await self._board.confirmed()
            await self._board.publish({METRICS: own})

    async def collect(self) -> None:
        """Save the other members' posts."""
        survey = self._board.survey()
        others = {peer: one for peer, one in survey.posts.items() if peer not in (self._board.own_id, *survey.banned)}
        await self._save([SavedMetrics(peer, one.name, one.metrics) for peer, one in others.items() if one.metrics])

    def _own(self, version: Version) -> SiteMetrics | None:
        saved = self._files.ledger.metrics_of(version).get(self._board.own_id)
        return saved.metrics if saved else None

    async def _save(self, posted: list[SavedMetrics]) -> None:
        """Keep one entry for each member and known version, so that no member can fill the disk."""
        log = self._board.log
        versions = [*log.versions.values(), *(one.version for one in log.provisionals)]
        known = {(version.number, version.model) for version in versions}
        async with self._saving:
            entries = (*self._files.ledger.metrics, *posted)
            newest = {(one.peer, one.metrics.number, one.metrics.model): one for one in entries}
            await self._files.update_ledger(metrics=tuple(one for key, one in newest.items() if key[1:] in known))
