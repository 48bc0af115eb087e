"""The protocol `pairs`: continuous local steps, with exchanges between two neighbours at random times.

Each exchange runs between two slices of the local steps (`events.py`). With DADAO, the steps wait if the exchanges fall
too far behind, because it would diverge (`peer.core.rounds.partners`). After its last round a device keeps exchanging,
so that the models converge.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from aggregation.algorithms.pairwise import Fitted, asks_for_graph, fit_to_graph
from peer.config.swarm_file import MethodSettings
from peer.config.traits import traits_in
from peer.core.lockstep import Lockstep
from peer.core.messages import LoopProgress, Message, PeerId
from peer.core.pairs.churn import Churn
from peer.core.pairs.messages import (
    Aborted,
    Accept,
    Committed,
    ExchangeId,
    FreezeVectors,
    PairEvent,
    PairMisbehaved,
    Propose,
)
from peer.core.pairs.protocol import PairCore
from peer.core.rounds.partners import EdgeClocks
from peer.core.step_throttle import StepThrottle
from peer.core.timers import AGREE_UNITS, UniformSource
from peer.errors import StoreError, TrainerError
from peer.learning.protocols.events import (
    MIN_EXCHANGES,
    EventLearning,
    EventSettings,
    PairRecord,
    TrainerChanges,
    load_record,
)
from peer.learning.protocols.transfers import ModelTransfers, unchanged
from peer.learning.protocols.write_ahead import WriteAheadSender
from peer.learning.shell import CoreShell
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.failures import EXCHANGES
from peer.status.recent_rounds import Role
from peer.status.waiting import Wait
from peer.system.atomic import sync_file
from peer.train.client.event_requests import (
    ApplyChanges,
    ComputeChange,
    ExchangeChange,
    FreezeState,
    KeepExchanges,
    NoteChurn,
)
from peer.train.client.requests import Executor, TrainerOpened
from topology.errors import TopologyError
from topology.graph import Graph

PAUSE_S = 1.0  # between two fits, because the graph changes often while a swarm starts
MAX_OPTIMAL = 24  # members; optimal rates take half a minute for these, and larger graphs get uniform rates
TIDY_AFTER = 8  # finished exchanges between two cleanups of their files

log = structlog.get_logger()


class GraphFit:
    """Fits the edge rates, χ₁ and χ₂ to the graph of online members. `rate` and `has_optimal_rates` are from `Pairs`.

    All members compute the same graph shortly after each change, so they agree without messages.
    """

    def __init__(
        self,
        node: Node,
        meetings: EdgeClocks,
        pace: StepThrottle,
        method: MethodSettings,
        *,
        rate: float,
        has_optimal_rates: bool,
    ) -> None:
        self._node = node
        self._edge_clocks = meetings
        self._pace = pace
        self._algorithm = method.algorithm
        self._traits = traits_in(method, "algorithm")
        self._rate = rate
        self._has_optimal_rates = has_optimal_rates

    async def run(self, changes: TrainerChanges[ExchangeChange]) -> None:
        """Follow the graph until cancelled. Return at once if neither the rates nor the algorithm depend on it."""
        seen: Graph[PeerId] = Graph({})
        while self._has_optimal_rates or asks_for_graph(self._algorithm, self._traits):
            changed, graph = self._node.view_changed, self._node.graph
            if graph == seen or not graph.edges:
                if not graph.edges:  # no neighbour is left
                    self._pace.set_least(0.0)
                await changed.wait()
                continue
            try:
                await self._fit(graph, changes)
                seen = graph
                self._node.notices.recover(EXCHANGES, Graph)
            except (TrainerError, StoreError) as error:  # the next trainer gets the parameters
                log.info("graph_not_fitted", detail=str(error))
                self._node.notices.fail(EXCHANGES, error, Graph)
            except TopologyError as error:  # the graph is disconnected for now
                seen = graph
                log.info("graph_not_fitted", detail=str(error))
            await trio.sleep(PAUSE_S)

    async def _fit(self, graph: Graph[PeerId], changes: TrainerChanges[ExchangeChange]) -> None:
        fit = await self._node.offload(self._fitted, graph)
        if graph == self._node.graph:  # the graph may have changed meanwhile
            self._edge_clocks.set_graph(graph, trio.current_time())
            self._edge_clocks.set_rates(fit.rates, trio.current_time())
            self._pace.set_least(fit.least_of(self._edge_clocks.own_id))
            self._node.flush()
        if fit.algorithm != self._algorithm:
            await changes.set_algorithm(fit.algorithm)
        meetings = round(sum(fit.rates.values()), 4)
        log.info("graph_fitted", members=len(graph), meetings=meetings, **fit.algorithm.params)

    def _fitted(self, graph: Graph[PeerId]) -> Fitted[PeerId]:
        is_optimal = self._has_optimal_rates and len(graph) <= MAX_OPTIMAL
        return fit_to_graph(self._algorithm, self._traits, graph, self._rate, is_optimal=is_optimal)


def name_of(key: ExchangeId) -> str:
    """Return the name that the trainer uses for an exchange."""
    return f"{key.initiator}-{key.nonce}"


class PairExchange(CoreShell[PairCore]):
    """The shell of `PairCore`. `record` is the file of its `PairRecord`, and `written` is its content.

    clocks of the edges ──▶ PairCore ──Propose, Accept: digests of vectors──▶ links
                              │ ▲              ModelTransfers ◀── bytes ──▶ neighbour
            freeze, compare,  │ │ copy is frozen,
            apply             ▼ │ vectors are admitted
                             trainer
    """

    def __init__(
        self,
        node: Node,
        core: PairCore,
        meetings: EdgeClocks,
        pace: StepThrottle,
        transfers: ModelTransfers,
        changes: TrainerChanges[ExchangeChange],
        *,
        record: Path,
        written: PairRecord,
        rng: UniformSource,
    ) -> None:
        super().__init__(node, core)
        self.meetings = meetings
        self.lockstep = Lockstep(meetings.rate)
        self.last_met: dict[PeerId, float] = {}
        self.senders: deque[PeerId] = deque(maxlen=MIN_EXCHANGES)
        self._pace = pace
        self._transfers = transfers
        self._changes = changes
        self._written = written
        self._sender = WriteAheadSender(
            node, record, written, record=self._record, send=node.links.send, rng=rng, on_written=self._note_written
        )
        self._open: dict[ExchangeId, list[bytes]] = {  # with the vectors that each one holds
            ExchangeId(one.initiator, one.nonce): [] for one in written.journal.prepared
        }
        self._num_over = TIDY_AFTER  # files may remain from before a restart
        self._fetching: set[tuple[PeerId, type[Message]]] = set()
        self._delivering: list[bytes] = []  # fetched vectors whose message the core is handling
        self._num_logged = 0
        self._news = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Save, send, and update the trainer until cancelled."""
        async with trio.open_nursery() as nursery:
            self._note_written(self._written)
            self.node.attach(self)
            nursery.start_soon(self._sender.run)
            nursery.start_soon(self._keep_up)
            task_status.started()

    # Calls from the node and events of the core ---------------------------------------------------------------------

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:  # noqa: ARG002  the graph has them
        self.meetings.set_graph(self.node.graph, now)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Pass `Propose` and `Accept` to the core only after their vectors are fetched and admitted."""
        if isinstance(message, LoopProgress):
            self.lockstep.note_report(sender, message.epochs, now)
        elif not isinstance(message, Propose | Accept) or not self.core.wants(message, sender):
            self.core.receive_message(message, sender, now)
        elif (sender, type(message)) not in self._fetching:
            self._fetching.add((sender, type(message)))
            if isinstance(message, Accept):
                self.core.answered(message, sender, now)
            self.node.nursery.start_soon(self._fetch, message, sender)

    def more_timers(self) -> tuple[float | None]:
        return (self.meetings.get_timer(),)

    def handle_timer(self, now: float) -> None:
        super().handle_timer(now)
        for peer in self.meetings.due(now):
            if self.node.is_ready(peer):
                self.core.meet(peer, now)

    def do(self, event: PairEvent, now: float) -> None:
        match event:
            case FreezeVectors():
                self._open[event.id] = [event.theirs] if event.theirs else []
                self.node.nursery.start_soon(self._freeze, event)
            case Committed():
                self._changes.commit(ExchangeChange(self._changes.count + 1, name_of(event.id), self._pace.at(now)))
                if event.is_fresh:
                    self._pace.exchanged()
                self.lockstep.note_exchange()
                self.last_met[event.peer] = now
                self.senders.append(event.peer)
                self._close(event.id)
            case Aborted():
                self._close(event.id)
            case PairMisbehaved(peer=peer, kind=kind):
                self.node.punish(peer, kind)

    def send(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        self._sender.queue(messages)

    def begin_extra(self) -> None:
        """Start extra exchanges to catch up, in addition to those of the clocks."""
        for peer in self._pace.extra_partners(self.node.ready_neighbours()):
            self.core.meet(peer, trio.current_time())
        self.node.flush()

    async def wait_for_exchange(self) -> None:
        """Wait until an exchange has ended and its result is saved."""
        await self._news.wait()
        await self._sender.write()

    # Vectors --------------------------------------------------------------------------------------------------------

    async def _freeze(self, event: FreezeVectors) -> None:
        """Freeze a copy for the core. A responder already has the other copy, so it also writes the change."""
        name = name_of(event.id)
        await self._sender.write()  # the copy must include the last change, or it would be made twice
        try:
            frozen = await self._changes.ask(FreezeState(name, self._at()))
            own = await self._transfers.keep(frozen.path, unchanged, frozen.chunks)
            self._hold(event.id, own)
            await self.node.offload(frozen.path.unlink)
            is_ready = not event.theirs or await self._compare(event.id, event.theirs)
        except (TrainerError, StoreError) as error:
            is_ready = False
            log.info("exchange_abandoned", peer=event.peer, detail=str(error))
            self.node.notices.fail(EXCHANGES, error)
        else:
            self.node.notices.recover(EXCHANGES)
        if is_ready:
            self.core.frozen(event.id, own, trio.current_time())
        else:
            self.core.abandon(event.id, trio.current_time())
        self.node.flush()

    async def _compare(self, key: ExchangeId, theirs: bytes) -> bool:
        """Have the trainer write the exchange's change, and return whether it did.

        Raises as `TrainerChanges.ask` does.
        """
        if key not in self._open:
            return False
        answer = await self._changes.ask(ComputeChange(name_of(key), self._transfers.path(theirs)))
        if answer.path is None:
            return False
        await self.node.offload(sync_file, answer.path)
        return True

    async def _fetch(self, message: Propose | Accept, sender: PeerId) -> None:
        """Fetch the vectors of a message, then pass it to the core or decline it."""
        is_here = await self._transfers.fetch(
            message.vectors, sender, is_wanted=lambda: self.core.wants(message, sender)
        )
        self._fetching.discard((sender, type(message)))
        self._delivering.append(message.vectors)  # a Propose may end an older exchange that has the same vectors
        if isinstance(message, Accept):
            await self._take_accept(message, sender, is_here=is_here)
        elif is_here:
            self.core.receive_message(message, sender, trio.current_time())
        else:
            self.core.decline(message, sender)
        self.node.flush()
        self._delivering.remove(message.vectors)
        self._release([message.vectors])

    async def _take_accept(self, accept: Accept, sender: PeerId, *, is_here: bool) -> None:
        key = ExchangeId(self.core.own_id, accept.nonce)
        is_ready = False
        if is_here:
            self._hold(key, accept.vectors)
            try:
                is_ready = await self._compare(key, accept.vectors)
            except (TrainerError, StoreError) as error:
                log.info("exchange_abandoned", peer=sender, detail=str(error))
                self.node.notices.fail(EXCHANGES, error, Accept)
            else:
                self.node.notices.recover(EXCHANGES, Accept)
        if is_ready:
            self.core.receive_message(accept, sender, trio.current_time())
        else:
            self.core.abandon(key, trio.current_time())

    def _hold(self, key: ExchangeId, vectors: bytes) -> None:
        """Hold the vectors while the exchange is open."""
        if key in self._open:
            self._open[key].append(vectors)
        else:
            self._release([vectors])

    def _close(self, key: ExchangeId) -> None:
        self._num_over += 1
        self._release(self._open.pop(key, []))
        self._wake()

    def _release(self, vectors: Sequence[bytes]) -> None:
        in_use = set(self._delivering).union(*self._open.values())
        for digest in set(vectors) - in_use:  # equal models have the same digest
            self._transfers.release(digest)

    # Durability -----------------------------------------------------------------------------------------------------

    def _at(self) -> float:
        return self._pace.at(trio.current_time())

    def _wake(self) -> None:
        self._news.set()
        self._news = trio.Event()

    def _record(self) -> PairRecord:
        return PairRecord(self.core.journal(), self._changes.pending, self._changes.count)

    def _note_written(self, record: PairRecord) -> None:
        for change in record.changes:
            if change.number > self._num_logged:
                log.debug("exchange_committed", exchange=change.name, number=change.number)
                self._num_logged = change.number
        self._changes.written(record.num_changes)
        self._wake()

    async def _keep_up(self) -> None:
        """Have the trainer apply the committed changes and remove unused files."""
        while True:
            if not self._changes.is_settled:
                await self._changes.settle()
            elif self._num_over >= TIDY_AFTER:
                self._num_over = 0
                await self._tidy()
            else:
                await self._news.wait()

    async def _tidy(self) -> None:
        """Have the trainer forget all exchanges that are neither open nor pending."""
        names = [name_of(key) for key in self._open] + [change.name for change in self._changes.pending]
        try:
            await self._changes.ask(KeepExchanges(tuple(names)))
        except (TrainerError, StoreError) as error:
            log.info("exchanges_not_tidied", detail=str(error))


class PairLearning(EventLearning[PairExchange]):
    """The learning loop of `pairs`. `make_core(record)` restores the core from the saved record."""

    role = Role.PARTNERS

    def __init__(
        self,
        node: Node,
        executor: Executor,
        terms: EventSettings,
        *,
        make_core: Callable[[PairRecord], PairCore],
        make_transfers: Callable[[TrainerSupervisor, TrainerOpened], ModelTransfers],
        meetings: EdgeClocks,
        pace: StepThrottle,
        fit: GraphFit,
    ) -> None:
        super().__init__(node, executor, terms, meetings.time, make_transfers)
        self._make_core = make_core
        self._edge_clocks = meetings
        self._pace = pace
        self._fit = fit
        self._churn = Churn()

    @property
    def num_exchanges(self) -> int:
        return self.counters["pairs_committed"] + self.counters["pairs_answered"]

    def _run_background(self, nursery: trio.Nursery, changes: TrainerChanges[ExchangeChange]) -> None:
        nursery.start_soon(self._fit.run, changes)

    async def _report_churn(self, changes: TrainerChanges[ExchangeChange]) -> None:
        membership = self._node.membership
        known = membership.known()
        lives = {peer: known[peer].record.incarnation for peer in membership.learners() if peer in known}
        with contextlib.suppress(TrainerError, StoreError):  # the next round tries again
            if self._churn.is_due(lives, has_version=self.progress.has_version):
                await changes.ask(NoteChurn())
            self._churn.note(lives)

    async def _make_exchange(self, opened: TrainerOpened) -> tuple[TrainerChanges[ExchangeChange], PairExchange]:
        read = partial(load_record, self._terms.record, PairRecord, is_first_life=not opened.resumed)
        written = await self._node.offload(read)
        pending = tuple(msgspec.structs.replace(change, at=0.0) for change in written.changes)  # the time restarts at 0
        changes = TrainerChanges(self.supervisor, self._executor, pending, written.num_changes, apply=ApplyChanges)
        transfers = self._make_transfers(self.supervisor, opened)
        await transfers.resume()
        exchange = PairExchange(
            self._node,
            self._make_core(written),
            self._edge_clocks,
            self._pace,
            transfers,
            changes,
            record=self._terms.record,
            written=written,
            rng=self._terms.rng,
        )
        return changes, exchange

    async def _round(self, changes: TrainerChanges[ExchangeChange]) -> None:
        exchange = self.exchange
        assert exchange is not None
        may_begin = self._pace.may_begin(exchange.core.exchanges_since)
        if self._pace.is_behind:
            exchange.begin_extra()
        while not may_begin:
            self.progress.wait_for(Wait.EXCHANGES)
            with trio.move_on_after(self._edge_clocks.time.unit_s):  # the graph may have changed
                await exchange.wait_for_exchange()
            may_begin = self._pace.may_begin(exchange.core.exchanges_since)
        if self._terms.rounds.versions:  # a version must learn from the members that are online
            await self._report_churn(changes)
        began = trio.current_time()
        self._pace.begins(began)
        await super()._round(changes)
        # A gradient counts as a whole interval, also if the wait for exchanges has used up the pause before it.
        self._pace.trained(max(trio.current_time(), began + self._terms.rounds.interval_s))

    def _at(self) -> float:
        return self._pace.at(trio.current_time())

    async def _agree(self, changes: TrainerChanges[ExchangeChange], exchange: PairExchange) -> None:  # noqa: ARG002  overrides
        while True:
            before = sum(self.counters.values())
            await trio.sleep(AGREE_UNITS * self._edge_clocks.time.unit_s)
            if sum(self.counters.values()) > before:
                await self._evaluate(changes)
            self._done()
