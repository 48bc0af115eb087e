"""The learning loop that `pairs.py` and `pushes.py` share: each device trains at its own speed.

    open ─▶ wait for members ─▶ local steps ─▶ local steps ─▶ ...        local steps do not wait for each exchange

A round is a round of local steps. They run in slices, so that the trainer can serve exchanges in between.

An exchange must survive a crash (see `peer.core.pairs.protocol`). So the daemon first saves a record of it. Then it
sends its messages (`WriteAheadSender`), and has the trainer apply the change (`TrainerChanges`).
"""

import contextlib
import math
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Protocol, Self

import msgspec
import structlog
import trio

from peer.config.swarm_file import RoundSettings
from peer.core.lockstep import Lockstep
from peer.core.messages import Digest, LoopProgress, PeerId, decoded_in_threads
from peer.core.pairs.messages import PairJournal
from peer.core.progress import ProgressMonitor
from peer.core.push_sum import MassJournal
from peer.core.rounds.influence import MixShare, WeightLossCause
from peer.core.run.phases import Fact
from peer.core.timers import Backoff, UniformSource, UnitTime
from peer.errors import StoreError, TrainerError
from peer.learning.protocols.recent_rounds import RecentRounds, member_name
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.readiness import Readiness
from peer.learning.shell import next_look, wait_for_learners, wait_for_sites
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.recent_rounds import Role
from peer.status.waiting import Wait
from peer.store.content_folder import as_store_errors
from peer.store.record import read_record, write_record
from peer.train.client.event_requests import (
    Adapt,
    BeginSteps,
    ContinueSteps,
    Evaluate,
    ExchangeChange,
    FinishSteps,
    Handover,
    StepsFinished,
)
from peer.train.client.requests import Executor, SnapshotWritten, TrainerAck, TrainerOpened, TrainerRequest
from peer.train.client.script_executor import ScriptExecutor
from topology.registry import ComponentSpec

MIN_EXCHANGES = 160  # after which a neighbour's share of them is judged; fewer would differ too much by chance
LOOK_S = 0.02  # between two checks whether a script may continue
SLICE_S = 0.25  # of local steps; a waiting request ends a slice earlier (`Executor.hurry`)

log = structlog.get_logger()


@decoded_in_threads
class PairRecord(msgspec.Struct, frozen=True, array_like=True):
    """The saved state of `pairs`: the core's journal, and the changes that may be in no checkpoint yet.

    `num_changes` counts all committed changes. Their files are saved earlier, next to the trainer's checkpoints.
    """

    journal: PairJournal = PairJournal()
    changes: tuple[ExchangeChange, ...] = ()
    num_changes: int = 0

    @classmethod
    def after_loss(cls, number: int) -> Self:
        return cls(num_changes=number)


@decoded_in_threads
class PushRecord(msgspec.Struct, frozen=True, array_like=True):
    """The saved state of `pushes`, with fields as in `PairRecord`. The shares are saved earlier, in the content store.

    `taken` are received shares and `returned` are refunded shares that belong to no change yet. `credit` is the number
    of shares that the device may give, or None at the first start.
    """

    journal: MassJournal = MassJournal()
    changes: tuple[Handover, ...] = ()
    num_changes: int = 0
    taken: tuple[Digest, ...] = ()
    returned: tuple[Digest, ...] = ()
    credit: int | None = None

    @classmethod
    def after_loss(cls, number: int) -> Self:
        return cls(MassJournal(next_number=number), num_changes=number)

    def shares(self) -> set[Digest]:
        """Return the shares that must stay in the store."""
        return {
            *(one.share for one in self.journal.sent if not one.is_settled),
            *(share for change in self.changes for share in (*change.returned, *change.taken)),
            *self.taken,
            *self.returned,
        }


def load_record[L: (PairRecord, PushRecord)](path: Path, kind: type[L], *, is_first_life: bool) -> L:
    """Return the saved record. If there is none, write and return a new one. Raises as `read_record` does.

    If the record was lost, numbers continue from the milliseconds since 1970. No earlier number was that large, so no
    device mistakes a new exchange for a finished one.
    """
    record = read_record(path, kind)
    if record is None:
        record = kind() if is_first_life else kind.after_loss(time.time_ns() // 1_000_000)
        if not is_first_life:
            log.warning("exchanges_forgotten", path=str(path), detail="those that were open are lost")
        with contextlib.suppress(StoreError):  # the record is still empty
            write_record(path, record)
    return record


class TrainerChanges[ChangeT: (ExchangeChange, Handover)]:
    """The changes that exchanges make to the trainer's state. The trainer applies each once, in order.

    The trainer gets a change only after its record is saved, because it may write a checkpoint at once. A new or
    outdated trainer is updated before any other request.

    `pending` may be in no checkpoint yet, oldest first. `count` is the number of the last change, starting from 1.
    `apply(changes)` returns the request that applies them.
    """

    def __init__(
        self,
        supervisor: TrainerSupervisor,
        executor: Executor,
        pending: tuple[ChangeT, ...],
        count: int,
        *,
        apply: Callable[[tuple[ChangeT, ...]], TrainerRequest[TrainerAck]],
    ) -> None:
        self.pending: tuple[ChangeT, ...] = pending
        self.count = count
        self._supervisor = supervisor
        self._executor = executor
        self._apply: Callable[[tuple[ChangeT, ...]], TrainerRequest[TrainerAck]] = apply
        self._num_written = count
        self._algorithm: ComponentSpec | None = None  # if it differs from the one that trainers open with
        self._applied: tuple[int, int] | None = None  # (number of the trainer, changes that it has)

    @property
    def is_settled(self) -> bool:
        """Whether the trainer has all saved changes."""
        return self._applied == self._wanted

    @property
    def _wanted(self) -> tuple[int, int]:
        progress = self._supervisor.progress
        return progress.num_crashes + progress.num_breaks, self._num_written

    def commit(self, change: ChangeT) -> None:
        """Add the change with the number `count` + 1."""
        self.count = change.number
        self.pending += (change,)

    def written(self, count: int) -> None:
        """Note that the saved record covers `count` changes."""
        self._num_written = count

    async def ask[A](self, request: TrainerRequest[A]) -> A:
        """Update the trainer, then send it `request`. Raises as `TrainerSupervisor.call` does."""

        async def answer() -> A:
            await self._catch_up()
            return await self._do(request)

        return await self._supervisor.call(answer, makes_way=isinstance(request, ContinueSteps))

    async def set_algorithm(self, algorithm: ComponentSpec) -> None:
        """Set the algorithm's parameters for this trainer and all later ones."""
        self._algorithm = algorithm
        await self.ask(Adapt(algorithm))

    async def settle(self) -> None:
        """Update the trainer, retrying after crashes."""
        await self._supervisor.retry_until_done(self._catch_up)

    async def _catch_up(self) -> None:
        if not self.is_settled:
            wanted = self._wanted
            is_new_trainer = self._applied is None or self._applied[0] != wanted[0]
            if self._algorithm is not None and is_new_trainer:
                await self._executor.do(Adapt(self._algorithm))
            await self._do(self._apply(tuple(change for change in self.pending if change.number <= self._num_written)))
            self._applied = wanted

    async def _do[A](self, request: TrainerRequest[A]) -> A:
        answer = await self._executor.do(request)
        if (
            isinstance(answer, TrainerAck | StepsFinished)
            and self.pending
            and self.pending[0].number <= answer.num_safe
        ):
            self.pending = tuple(change for change in self.pending if change.number > answer.num_safe)
        return answer


@dataclass(frozen=True)
class EventSettings:
    """The settings of an `EventLearning`. `record` is the file of its `PairRecord` or `PushRecord`."""

    record: Path
    rounds: RoundSettings
    restart: Backoff
    rng: UniformSource
    sites: Sites | None = None  # None: sizes are ignored
    meets_evenly: bool = True  # each neighbour in the graph is due the same share of the exchanges
    patience: int = 0  # as in `ProgressMonitor`
    has_lockstep: bool = False  # for scripts that loop over epochs


class EventShell(Protocol):
    """The part of a shell that `EventLearning` uses."""

    lockstep: Lockstep
    last_met: dict[PeerId, float]
    senders: deque[PeerId]  # of the newest models that were mixed; the learning loop removes them

    @property
    def counters(self) -> Counter[str]:
        """Counts of events."""

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run until cancelled."""


class EventLearning[E: EventShell](ABC):
    """Runs rounds of local steps; implements `LearningLoop`. `time` measures the duration of a round."""

    role: ClassVar[Role] = Role.MIXED  # of the members whose models a round has mixed

    def __init__(
        self,
        node: Node,
        executor: Executor,
        terms: EventSettings,
        time: UnitTime,
        make_transfers: Callable[[TrainerSupervisor, TrainerOpened], ModelTransfers],
    ) -> None:
        self.supervisor = TrainerSupervisor(executor, restart=terms.restart, rng=terms.rng)
        self.progress = self.supervisor.progress
        self.sites = terms.sites or Sites(node)
        self.monitor = ProgressMonitor(terms.patience)
        self.recent = RecentRounds(partial(member_name, node))
        self._round_number = 0
        self.exchange: E | None = None  # None until the trainer is open
        self._node = node
        self._executor = executor
        self._readiness = Readiness(node, self.supervisor)
        self._terms = terms
        self._time = time
        self._make_transfers = make_transfers
        self._num_exchanges = 0  # at the end of the last round
        self._report: LoopProgress | None = None  # the newest one

    @property
    def counters(self) -> Counter[str]:
        return self.exchange.counters if self.exchange is not None else Counter()

    @property
    def round(self) -> int:
        return max(self._round_number, self.progress.first_round)

    @property
    def last_met(self) -> dict[PeerId, float]:
        """The time of the last exchange with each neighbour."""
        return self.exchange.last_met if self.exchange is not None else {}

    @property
    @abstractmethod
    def num_exchanges(self) -> int:
        """How often this device has mixed a received model."""

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                opened = await self.supervisor.open()
                self._round_number = opened.round
                changes, self.exchange = await self._make_exchange(opened)
                await nursery.start(self.exchange.run)
                self._run_background(nursery, changes)
                await self._learn(changes, resumed=opened.resumed)
                self._readiness.note_end()
                self.progress.enter("gathering")
                await self._agree(changes, self.exchange)
        finally:
            await self.supervisor.aclose()

    def stalled(self) -> list[PeerId]:
        """Return the neighbours that lag, and have long reported no progress. A cut looks so until its links end."""
        if self.exchange is None:
            return []
        return self.exchange.lockstep.stalled(self._node.ready_neighbours(), trio.current_time())

    async def forget_exchanges(self) -> None:
        with as_store_errors(self._terms.record):
            await self._node.offload(partial(self._terms.record.unlink, missing_ok=True))

    @abstractmethod
    async def _make_exchange(self, opened: TrainerOpened) -> tuple[TrainerChanges[Any], E]:
        """Restore the shell and its changes from the saved record."""

    def _run_background(self, nursery: trio.Nursery, changes: TrainerChanges[Any]) -> None:  # noqa: B027  an optional hook
        """Start the protocol's background tasks."""

    @abstractmethod
    async def _agree(self, changes: TrainerChanges[Any], exchange: E) -> None:
        """Keep exchanging after the last round, so that the models converge and late members get them."""

    async def _learn(self, changes: TrainerChanges[Any], *, resumed: bool) -> None:
        self.sites.publish(self.progress.samples)
        if not resumed:
            await wait_for_learners(self._node, self.sites, self._terms.rounds.start_members, self.supervisor)
        while not self._terms.rounds.total or self.round < self._terms.rounds.total:
            if self.supervisor.run.has_loop_ended:
                return
            self.supervisor.run.before_round()
            await wait_for_sites(self.supervisor, self._repeat_report)
            await self._round(changes)
            await self._keep_in_step()

    async def _keep_in_step(self) -> None:
        position = self._executor.position if isinstance(self._executor, ScriptExecutor) else None
        if not (self._terms.has_lockstep and position and position.follows_rows):
            return
        assert self.exchange is not None
        self._report = LoopProgress(position.steps / position.pass_steps)
        self.exchange.lockstep.note_round(self._report.epochs, self._time.unit_s, trio.current_time())
        self._send_report()
        while (reason := self._reason_to_wait(self.exchange.lockstep)) is not Wait.NOTHING:
            self.progress.wait_for(reason)
            await trio.sleep(LOOK_S)

    async def _repeat_report(self) -> None:
        """A cut loses the last reports, so each side would wait for the other one."""
        await next_look()
        self._send_report()

    def _send_report(self) -> None:
        if self._report is not None:
            for peer in self._node.linked_neighbours():
                self._node.links.send(peer, self._report)

    def _reason_to_wait(self, lockstep: Lockstep) -> Wait:
        linked, now = self._node.ready_neighbours(), trio.current_time()
        if lockstep.is_ahead(linked, now):
            return Wait.SLOWER_SCRIPTS
        return Wait.EXCHANGES if lockstep.lacks_exchanges(linked, now) else Wait.NOTHING

    async def _round(self, changes: TrainerChanges[Any]) -> None:
        progress, now = self.progress, trio.current_time()
        if (next_round_at := progress.round_began + self._terms.rounds.interval_s) > now:
            self.progress.wait_for(Wait.NEXT_ROUND)
            await trio.sleep_until(next_round_at)
        progress.round_began = trio.current_time()
        progress.enter("training")
        finished = None
        while finished is None:
            try:
                finished = await self._steps(changes)
            except TrainerError:
                continue  # already logged; the next try opens a new trainer
        now = trio.current_time()
        progress.round_s = now - progress.round_began
        self._time.measured(max(progress.round_s, self._terms.rounds.interval_s), now)
        assert self.exchange is not None
        self.recent.note(finished.round - 1, {self.role: self.exchange.senders})
        self._note_weights(now)
        self._note(finished)
        self.recent.log(finished.round - 1)

    def _note_weights(self, now: float) -> None:
        """Record each neighbour's share of the exchanges in this round."""
        assert self.exchange is not None
        node, influence, senders = self._node, self.sites.influence, self.exchange.senders
        own_id = node.membership.own_id
        neighbours = node.graph.neighbours(own_id) if own_id in node.graph else ()
        causes = {
            peer: WeightLossCause.LATE if node.links.is_linked(peer) else WeightLossCause.UNLINKED
            for peer in neighbours
        }
        causes |= dict.fromkeys(node.starting.intersection(neighbours), WeightLossCause.STARTING)
        for sender in senders if self._terms.meets_evenly else ():
            turns = {peer: MixShare(1 / len(causes), float(peer == sender), cause) for peer, cause in causes.items()}
            influence.note_mix(turns, now)
        influence.note_round(neighbours, now, has_mixed=bool(senders))
        senders.clear()

    async def _steps(self, changes: TrainerChanges[Any]) -> StepsFinished | None:
        """Run the local steps of the round. Return None if the trainer was replaced meanwhile."""
        await changes.ask(BeginSteps(self.round, self._at(), self.sites.weighting(self.progress.samples)))
        self._readiness.note_work(has_steps=False)
        await self.work(changes)
        answer = await changes.ask(FinishSteps(self._at()))
        self._readiness.note_work(has_steps=isinstance(answer, StepsFinished))
        return answer if isinstance(answer, StepsFinished) else None

    def _at(self) -> float:
        """Return the algorithm's time, in units of one round."""
        return self._time.at(trio.current_time())

    async def work(self, changes: TrainerChanges[Any]) -> None:
        while True:
            answer = await changes.ask(ContinueSteps(SLICE_S))
            if answer.is_done:
                return

    async def _evaluate(self, changes: TrainerChanges[Any]) -> None:
        """Measure the model. Errors are ignored, because the next measurement follows soon."""
        with contextlib.suppress(TrainerError, StoreError):
            self.progress.accuracy = (await changes.ask(Evaluate())).accuracy

    def _done(self) -> None:
        if self.progress.state == "done":
            return
        _, waiting = self.supervisor.run.look()
        if waiting.reason is Wait.MISSING_SITES:
            self.progress.wait_for(waiting.reason, waiting.detail)
        else:
            self.progress.enter("done")
            self.supervisor.run.note(Fact.ROUNDS_ARE_OVER, True)
            log.info("learning_done", round=self.round, accuracy=self.progress.accuracy, metric=self.progress.metric)

    def _note(self, finished: StepsFinished) -> None:
        progress, num_exchanges = self.progress, self.num_exchanges
        self._round_number = finished.round
        progress.trained = SnapshotWritten(
            Path(),
            b"",
            0,
            finished.steps,
            finished.loss,
            finished.accuracy,
            learning_rate=finished.learning_rate,
            gradients=finished.gradients,
        )
        progress.accuracy = finished.accuracy
        progress.has_contributed = True
        self.supervisor.reset_backoff()
        progress.own_accuracy = finished.own_accuracy
        log.info(
            "round",
            round=finished.round - 1,
            loss=round(finished.loss, 4) if math.isfinite(finished.loss) else None,
            accuracy_local=round(finished.accuracy, 4),
            accuracy_mixed=round(finished.accuracy, 4),  # exchanges and local steps change the same model
            metric=progress.metric,
            **progress.auc_field,
            num_mixed=num_exchanges - self._num_exchanges,
            duration_s=round(progress.round_s, 3),
            saved=self.supervisor.note_saved(finished.saved),
        )
        self._num_exchanges = num_exchanges
