"""Measures the *gain*: how much better the mixed model is than the one that this device would have alone.

For a table, the trainer compares it with scikit-learn's models on local rows (`SiteGain`). For other tasks, it is
compared with the last model that a device trained before it first mixed:

    that device   keeps the model, and publishes its CID
    each member   downloads it, measures it on its held-out rows, and publishes the sum (`SoloBaselines`)
    that device   adds up these sums, and the same members' sums for the mixed model (`HeldOutMetric`)

That comparison needs the protocol `rounds`, a validation set, and whole models of up to 100 MB in full or half
precision. It is off with `[privacy]`, a secret merge, overlap, personal layers or a script.
"""

import math
from collections.abc import Awaitable, Callable
from functools import partial

import structlog
import trio

from peer.config.protocols import is_secret, traits_of
from peer.config.swarm_file import SwarmFile
from peer.core.membership.view import MembershipCore
from peer.errors import NetError, StoreError, TrainerError
from peer.evaluation.metrics import Sums
from peer.learning.held_out import HeldOutMetric
from peer.learning.shell import LearningLoop
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.content import SwarmContent
from peer.state.held_out import SoloModel
from peer.state.member_report import MAX_ALONE
from peer.status.device import GainStatus
from peer.status.failures import GAIN, OTHERS_GAIN
from peer.status.notices import Notices
from peer.store.content_objects import StoredObject
from peer.train.client.requests import TrainerOpened
from peer.train.client.version_requests import CompareWithAlone, Measure
from peer.train.task import task_traits

LOOK_S = 2.0
COMPARE_S = 10.0  # between two comparisons while the rounds go on
MAX_ALONE_BYTES = 100 * 1000**2  # larger models get no gain, because each member would download one more
MAX_TRIED = 4 * MAX_ALONE  # different models that a daemon downloads for the gain, because members can offer any
MEASURE_S = 900.0  # to download and measure one model
RETRY_S = 60.0  # after the first failure to measure a model; the time doubles

log = structlog.get_logger()


class SiteGain:
    """Keeps the gain of a table up to date, once this device has trained with others."""

    def __init__(self, swarm: SwarmFile, membership: MembershipCore, notices: Notices) -> None:
        self._notices = notices
        has_swarms_model = traits_of(swarm.protocol.name).all_members_train and not is_secret(
            swarm.protocol
        )  # in each trainer
        self._is_on = task_traits(swarm.task.name).has_gain and has_swarms_model
        self._membership = membership
        self.newest: GainStatus | None = None

    async def run(self, learning: LearningLoop) -> None:
        """Have the trainer compare each new model, until cancelled. It continues with the next learning loop."""
        compared, due_at, progress = None, -math.inf, learning.progress
        while self._is_on:
            await trio.sleep(LOOK_S / 4)
            model = progress.mixed, progress.own_accuracy, progress.opened
            is_due = progress.state == "done" or trio.current_time() >= due_at
            if model == compared or not (is_due and self._has_peers(learning)):
                continue
            try:
                gain = await learning.supervisor.call(CompareWithAlone(wait_s=0.0))
                due_at = trio.current_time() + COMPARE_S
                if not gain.is_pending:
                    self.newest, compared = gain.found, model
                self._notices.recover(GAIN)
            except (StoreError, TrainerError) as error:
                log.info("gain_not_measured", error=str(error))
                self._notices.fail(GAIN, error)
                await trio.sleep(MEASURE_S)  # the comparison may be what exhausts the trainer's memory

    def _has_peers(self, learning: LearningLoop) -> bool:
        mixed = learning.progress.mixed
        if self.newest is not None or (mixed is not None and mixed.num_mixed):
            return True
        return mixed is None and learning.round > 0 and len(self._membership.learners()) > 1


class SoloBaselines:
    """Keeps the model that this device trained alone, and measures those of all members on the local held-out rows."""

    def __init__(
        self,
        content: SwarmContent,
        common: HeldOutMetric,
        supervisor: Callable[[], TrainerSupervisor],
        notices: Notices,
    ) -> None:
        self._notices = notices
        self._content, self._common, self._supervisor = content, common, supervisor
        self.own: SoloModel | None = None
        self._sums: dict[SoloModel, Sums | None] = {}  # None: the trainer cannot measure it
        self._opened: TrainerOpened | None = None  # the trainer that measured them; the next one may have other rows
        self._retries: dict[SoloModel, tuple[float, float]] = {}  # the time of the next try, and the pause after it
        self._nursery: trio.Nursery | None = None

    @property
    def measured(self) -> dict[SoloModel, Sums]:
        """The sums of the models that members offer now."""
        return {model: sums for model in self._common.offered if (sums := self._sums.get(model)) is not None}

    def note_round(self) -> None:
        """Keep the snapshot of the round that has just ended, if that round had the first mix and was not the first."""
        progress = self._supervisor().progress
        trained, mixed, ready = progress.trained, progress.mixed, progress.ready
        if trained is None or mixed is None or ready is None or self._nursery is None:
            return
        is_usable = trained.own_accuracy is not None and trained.size_bytes <= MAX_ALONE_BYTES
        if trained.is_alone and mixed.num_mixed and ready.gossip_step > 0 and is_usable:
            self._nursery.start_soon(self._keep, partial(self._content.keep_solo_model, trained))

    async def run(self) -> None:
        """Measure each offered model once, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await self._keep(self._content.solo_model)
            while True:
                for model in self._common.offered:
                    await self._measure(model)
                await trio.sleep(LOOK_S)

    async def _keep(self, kept: Callable[[], Awaitable[StoredObject | None]]) -> None:
        try:
            if (stored := await kept()) is not None:
                self.own = SoloModel(stored.cid, stored.root.round + 1)
        except StoreError as error:
            log.info("alone_model_not_kept", error=str(error))

    async def _measure(self, model: SoloModel) -> None:
        """Measure a model, unless that is done or must wait."""
        supervisor, now = self._supervisor(), trio.current_time()
        opened = supervisor.progress.opened
        if opened is None or opened.own_accuracy is None or opened.model_bytes > MAX_ALONE_BYTES:
            return
        if opened is not self._opened:
            self._opened, self._sums = opened, {}
        due_at, pause = self._retries.get(model, (now if len(self._retries) < MAX_TRIED else math.inf, RETRY_S))
        if model in self._sums or now < due_at or not (opened.round or supervisor.progress.mixed):
            return
        self._retries[model] = now + pause, 2 * pause
        try:
            with trio.move_on_after(MEASURE_S):  # a supervisor that new settings have replaced never answers
                path = await self._content.model(model.cid, opened.model_bytes)
                self._sums[model] = (await supervisor.call(Measure(path))).sums
                self._retries[model] = now, pause
        except (NetError, StoreError, TrainerError) as error:
            log.info("alone_model_not_measured", cid=model.cid, error=str(error))
            self._notices.fail(OTHERS_GAIN, error)
        else:
            self._notices.recover(OTHERS_GAIN)
