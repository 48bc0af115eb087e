"""Runs the learning loop under the swarm's current settings, and restarts it when a founder changes them.

    new settings take effect ─▶ the loop is cancelled ─▶ graph, membership and trainer are updated ─▶ a new loop starts

The model is kept, and usually the trainer process too.
"""

import itertools
from collections.abc import Callable

import structlog
import trio
from msgspec.structs import replace

from peer.admission.settings import LiveSettings, RoundPace, median_round
from peer.config.changes import differing
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.core.layouts import ModelLayout
from peer.core.rounds.early_stopping import LONE_DEADLINE_S
from peer.errors import StoreError
from peer.learning.factory import LearningFactory
from peer.learning.gain import SiteGain
from peer.learning.held_out import HeldOutMetric
from peer.learning.new_data import DataWatcher
from peer.learning.pauses import TrainingPauses
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.learning.trainer_setup import SWARM_FIELDS, newest_checkpoint, saved_round, train_config
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.monitoring.notice_texts import note_graph
from peer.node.device_parts import DeviceParts
from peer.node.net_options import membership_config
from peer.planning.unused import warnings_of_swarm
from peer.state.shared_state import SharedState
from peer.status.waiting import Wait
from peer.train.client.requests import Executor
from peer.versions.service import VersionService
from topology.errors import ComponentError
from topology.families import registry as families
from topology.registry import ComponentSpec

STUCK_LOOK_S = 15.0
STUCK_WAITS = (Wait.APP_NODES, Wait.MISSING_SITES)

log = structlog.get_logger()


async def end_loop(learning: LearningLoop | None, parts: DeviceParts) -> None:
    """Detach a loop that has stopped, and start a new incarnation, as after a restart. That waits for a full disk."""
    if learning is None:
        return
    parts.node.detach()
    for failures in itertools.count():
        try:
            number = parts.incarnation.renew()
        except StoreError as error:
            await learning.supervisor.wait_for_disk(error, failures)
        else:
            parts.node.membership.update_own(incarnation=number)
            return


class CurrentLearning:
    """The daemon's current learning loop. `learning` is None if there is no trainer (`executor`).

    `on_round()` is called after each round. `on_change()` is called after `swarm` and `learning` were replaced.
    """

    def __init__(
        self,
        parts: DeviceParts,
        swarm: SwarmFile,
        executor: Executor | None,
        *,
        settings: LiveSettings,
        versions: VersionService,
        state: SharedState,
        pauses: TrainingPauses | None,
        on_round: Callable[[], None],
        on_change: Callable[[], None],
    ) -> None:
        peer, node, notices = parts.peer, parts.node, parts.notices
        self.swarm = swarm
        self._swarm_id = swarm_id(swarm)
        self._parts = parts
        self._node = node
        self._executor = executor
        self._settings = settings
        self._state = state
        self._pauses = pauses
        self._on_round = on_round
        self._on_change = on_change
        self._scope = trio.CancelScope()  # around the current loop
        self._versions = versions
        self.common = HeldOutMetric(swarm, state, node.membership)
        self.gain = SiteGain(swarm, node.membership, notices)
        self._round_s, self._round_ended_at = 0.0, trio.current_time()  # the last round's duration includes its pause
        self._new_data = DataWatcher(peer.data, peer.store.folder, notices, node.offload, self._note_new_data)
        self._saved_round = saved_round(peer, swarm) if executor is not None else 0
        self.learning = self._new_learning(executor) if executor is not None else None
        if self.learning is not None:  # a paused device starts no trainer, which would otherwise report this
            self.learning.supervisor.note_saved(newest_checkpoint(peer))

    def _new_learning(self, executor: Executor, *, has_more_rounds: bool = False) -> LearningLoop:
        for warning in warnings_of_swarm(self.swarm):
            log.warning("setting_unused", reason=warning)
        swarm = self.swarm
        if self._parts.is_alone:  # the only member of a job waits for nobody
            swarm = replace(swarm, rounds=replace(swarm.rounds, interval_s=0.0, deadline_s=LONE_DEADLINE_S))
        factory = LearningFactory(
            self._parts,
            swarm,
            executor,
            founded_rounds=self._settings.genesis.rounds.total,
            common=self.common.progress,
            on_round=self._note_round,
        )
        return factory.learning(has_more_rounds=has_more_rounds)

    def supervisor(self) -> TrainerSupervisor:
        assert self.learning is not None
        return self.learning.supervisor

    def layout(self) -> ModelLayout | None:
        """Return the layout of the local model, or None until a trainer has reported it."""
        opened = None if self.learning is None else self.learning.progress.opened
        return None if opened is None else opened.layout

    async def save(self) -> None:
        """Write a checkpoint now, if there is a trainer. Raises `TrainerError` or `StoreError`."""
        if self.learning is not None:
            await self.learning.supervisor.save()

    async def run(self) -> None:
        """Learn until cancelled."""
        self.look()
        try:
            while True:
                if self._settings.present is not self.swarm:
                    await end_loop(self.learning, self._parts)
                    self._apply(self._settings.present)
                with trio.CancelScope() as self._scope:
                    if self.learning is not None:
                        if self._pauses is not None:
                            await self._pauses.settle(self.learning.supervisor)
                        async with trio.open_nursery() as nursery:
                            nursery.start_soon(self._new_data.run, self.learning.supervisor)
                            nursery.start_soon(self.gain.run, self.learning)
                            await self._versions.train(self.learning, self.swarm)
                            nursery.cancel_scope.cancel()
                        await end_loop(self.learning, self._parts)  # a version has stopped it
                        self._replace_loop(has_more_rounds=False)
                    else:
                        await trio.sleep_forever()
        finally:
            if self._executor is not None:
                with trio.CancelScope(shield=True):
                    await self._executor.aclose()  # between two loops, nothing else would close it

    def look(self) -> None:
        """Cancel the current loop if new settings have taken effect."""
        if self._settings.look(self.pace().round, is_stuck=self._is_stuck or self._versions.is_resting):
            if self.learning is not None:
                self.learning.supervisor.hands_over = True
            self._scope.cancel()

    async def poll_while_stuck(self) -> None:
        """Check for new settings while the trainer fails. No round ends then, and a fix may already be waiting."""
        while True:
            await trio.sleep(STUCK_LOOK_S)
            if self._is_stuck or self._versions.is_resting:
                self.look()

    @property
    def _is_stuck(self) -> bool:
        if self.learning is None:
            return False
        return self.learning.progress.num_failures > 0 or self.learning.progress.wait.reason in STUCK_WAITS

    def _note_new_data(self) -> None:
        self._parts.notices.end_columns()
        self.common.progress.restart()
        if isinstance(self.learning, RoundLearning):
            self.learning.note_new_data()

    def _note_round(self) -> None:
        now = trio.current_time()
        self._round_s, self._round_ended_at = now - self._round_ended_at, now
        if self.learning is not None and (mixed := self.learning.progress.mixed) is not None:
            self._parts.outliers.note(mixed.outliers)
        self._on_round()
        self.look()

    def pace(self) -> RoundPace:
        """Return this device's estimate of the swarm's round and speed."""
        learning, learners = self.learning, self._node.membership.learners()
        round = learning.round if learning is not None else 0
        busy_s = learning.progress.round_s if learning is not None else 0.0
        rest_s = learning.progress.rest_s if learning is not None else 0.0
        measured_s = max(busy_s, self._round_s, rest_s)  # 0: this device has not seen a round
        round_s = max(measured_s, self.swarm.rounds.interval_s)
        newest = round or self._saved_round
        is_paused = self._pauses is not None and bool(self._pauses.reason)
        if not newest or is_paused:  # the others may be ahead
            newest = max(newest, median_round(self._state.entries_by_author()))
        others_learn = learners not in ([], [self._parts.identity.peer_id])
        return RoundPace(
            newest,
            round_s,
            pause_s=round_s - busy_s,
            counts_rounds=traits_of(self.swarm.protocol.name).mixes_in_rounds
            and others_learn
            and measured_s > 0
            and not self._versions.is_resting,
        )

    def _apply(self, swarm: SwarmFile) -> None:
        """Switch to new settings, after `end_loop`."""
        changes = differing(self.swarm, swarm)
        log.info("settings_changed", **{path: value for path, (_, value) in changes.items()})
        were_over = self.learning is not None and 0 < self.swarm.rounds.total <= self.learning.round
        self.swarm = swarm
        self.common.follow(swarm)
        self._follow_graph(swarm.topology)
        self._node.membership.set_timing(membership_config(self._swarm_id, swarm))
        self._replace_loop(has_more_rounds=were_over)

    def _replace_loop(self, *, has_more_rounds: bool) -> None:
        if self._executor is not None:
            config = train_config(self._parts.peer, self.swarm, self._parts.identity)
            self._executor.configure({name: getattr(config, name) for name in SWARM_FIELDS})
            if self.learning is not None:
                self.learning.supervisor.retire()
            self.learning = self._new_learning(self._executor, has_more_rounds=has_more_rounds)
        self._on_change()
        self._node.flush()

    def _follow_graph(self, spec: ComponentSpec) -> None:
        try:
            family = families.build(spec.name, spec.params)
        except ComponentError as error:  # its package is missing here, or has another version
            note_graph(self._parts.notices, error)
        else:
            note_graph(self._parts.notices, None)
            self._node.follow_graph(family)
