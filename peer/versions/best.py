"""Watches the rounds of one learning loop: reports their loss, keeps the best model, and adds models to the history."""

import math
from collections.abc import Mapping, Set

import trio

from peer.config.disclosure import Disclosure
from peer.config.protocols import is_secret
from peer.config.swarm_file import SwarmFile
from peer.core.messages import PeerId
from peer.core.run.roll import FIFTH, Column, last_return, relearning
from peer.core.sources import Source
from peer.core.versions.history import is_history_due
from peer.learning.shell import LearningLoop
from peer.status.site_figures import loss_of
from peer.store.content_index import BEST_MODEL
from peer.store.content_objects import StoredObject
from peer.store.tensor_file import snapshot_size
from peer.train.client.requests import OutgoingFile
from peer.train.client.version_requests import WriteModel
from peer.versions.evaluating import ModelEvaluator
from peer.versions.files import HISTORY, HISTORY_SHARE, VersionFiles

WRITTEN_BYTES_PER_S = 1e6  # a large model is written less often, to spare the disk and the trainer


class BestModel:
    """The best model of `learning` since `begin`, by its local held-out loss. Methods raise the trainer's errors."""

    def __init__(
        self, learning: LearningLoop, swarm: SwarmFile, files: VersionFiles, evaluator: ModelEvaluator
    ) -> None:
        self.stored: StoredObject | None = None  # None: the newest model is the best one known
        self.period = b""
        self._learning = learning
        self._swarm = swarm
        self._files = files
        self._evaluator = evaluator
        self._round = learning.round
        self._loss = math.inf  # of `stored`
        self._mixed: Set[PeerId] | None = None  # the sites in the mix of `stored`, if they are known
        self._relearning_until = -1  # the last round of `relearning`, whose models are not kept
        self._next_write_at = -math.inf
        self._history_round: int | None = None
        self._history_at = trio.current_time()

    async def begin(self, period: bytes) -> None:
        """Start again, unless `period` is unchanged. It is a stamp of members, data, settings and the last version."""
        if period == self.period:
            return
        self._round = self._round if self.period else self._learning.round
        self._loss, self._mixed = math.inf, None
        kept = [stored for stored in await self._files.pinned(BEST_MODEL) if stored.root.name == _name_of(period)]
        self.stored = kept[-1] if kept else None  # from before a restart
        if self.stored is not None:
            loss = await self._evaluator.loss(self.stored)
            self._loss = math.inf if loss is None else loss
        await self._files.release(BEST_MODEL, keep=[stored.digest for stored in kept[-1:]])
        self.period = period

    async def write_newest(self, name: str, pin: str | None) -> StoredObject:
        """Store the model of the last mix."""
        progress = self._learning.progress
        written: OutgoingFile = await self._learning.supervisor.call(WriteModel(progress.model_file))
        assert progress.opened is not None
        return await self._files.add_model(written, name, self._learning.round, progress.opened.space, pin)

    async def follow_roll(self, shares: Mapping[PeerId, float]) -> None:
        """Drop a model without a fifth of the rows, if those have returned. `shares` has the other sites.

        Such a model fits the local rows better than any later one. So do the next ones, until they have relearned
        those sites.
        """

        def share_of(sites: Set[PeerId]) -> float:
            return math.fsum(shares.get(site, 0.0) for site in sites)

        roll = self._learning.sites.roll
        rounds = relearning(last_return(roll.absences(shares, Column.MIXED), share_of))
        self._relearning_until = max(self._relearning_until, rounds.stop)
        if self._mixed is not None and share_of(roll.sites_in(Column.MIXED) - self._mixed) >= FIFTH:
            self.stored, self._loss, self._mixed = None, math.inf, None
            await self._files.release(BEST_MODEL)

    async def look(self) -> None:
        """Note the newest round, if one has ended since the last call. With pieces, a whole cycle must have ended."""
        learning = self._learning
        if self._cycle_of(learning.round) <= self._cycle_of(self._round) or is_secret(self._swarm.protocol):
            return
        num_rounds = learning.round - self._round
        self._round = learning.round
        mixed = learning.progress.mixed
        if mixed is not None and mixed.rounds_without_progress is not None:  # the trainer keeps the best model itself
            learning.monitor.note_loss(num_rounds, None, mixed.rounds_without_progress)
        else:
            learning.monitor.note_loss(num_rounds, await self._keep_if_better())
        await self._add_to_history()

    def _cycle_of(self, round: int) -> int:
        return round // self._learning.progress.num_pieces

    async def _keep_if_better(self) -> float | None:
        """Return the loss of the newest model, and keep the model if it is the best one."""
        if self._is_score_doubted():
            self.stored, self._loss = None, math.inf
            await self._files.release(BEST_MODEL)
            return None
        is_unmeasured = self._learning.progress.model_file is not None  # under `modest`, another member has made it
        loss = None if is_unmeasured else self._measured_loss()
        if not is_unmeasured and (loss is None or loss >= self._loss):
            if self.stored is not None and self.stored.volatile:  # it may stay the best one, so it must survive a crash
                self.stored = await self._files.fetch(self.stored.digest, (), BEST_MODEL, 0)
            return loss
        is_early = trio.current_time() < self._next_write_at or self._learning.round <= self._relearning_until
        if is_early and not is_unmeasured:
            return loss
        stored = await self.write_newest(_name_of(self.period), BEST_MODEL)
        self._next_write_at = trio.current_time() + stored.root.size_bytes / WRITTEN_BYTES_PER_S
        loss = await self._evaluator.loss(stored) if is_unmeasured else self._measured_loss()  # a round may have ended
        if loss is not None and loss < self._loss:
            self.stored, self._mixed = stored, self._learning.sites.roll.sites_in(Column.MIXED)
            self._loss = loss
        await self._files.release(BEST_MODEL, keep=[self.stored.digest] if self.stored else [])
        return loss

    def _is_score_doubted(self) -> bool:
        """Return whether a script's score may be a loss, which would rank the worst model first."""
        progress = self._learning.progress
        results = (progress.own_accuracy, None if progress.trained is None else progress.trained.own_accuracy)
        return any(result is not None and result.better == "unknown" for result in results)

    def _measured_loss(self) -> float | None:
        progress = self._learning.progress
        if progress.own_accuracy is not None and Disclosure.for_swarm(self._swarm).allows(Source.HELD_OUT):
            return loss_of(progress.own_accuracy)
        accuracy = progress.accuracy if progress.mixed is None else progress.mixed.accuracy
        has_common_test = progress.opened is not None and progress.opened.has_common_test
        return 1.0 - accuracy if has_common_test and accuracy is not None else None

    async def _add_to_history(self) -> None:
        opened = self._learning.progress.opened
        if opened is None or snapshot_size(opened.width) > HISTORY_SHARE * self._files.max_bytes:
            return
        if self._history_round is None:
            self._history_round = max((stored.root.round for stored in await self._files.history()), default=0)
        waited_s = trio.current_time() - self._history_at
        is_due = is_history_due(self._cycle_of(self._round), self._cycle_of(self._history_round), waited_s)
        if is_due and waited_s >= snapshot_size(opened.width) / WRITTEN_BYTES_PER_S:
            self._history_round = self._round
            self._history_at = trio.current_time()
            await self.write_newest(HISTORY, None)
            await self._files.thin_history()


def _name_of(period: bytes) -> str:
    return f"best so far ({period.hex()[:6]})"
