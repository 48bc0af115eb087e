"""The protocol `modest`: a device idles until it is sampled to train or to average.

    open ─▶ saved or initial model ─▶ wait for members ─▶ idle ◀──────────────┐
                                                          │ TrainModel        │
                                                          ├▶ local steps ─────┤
                                                          │ AggregateModels   │
                                                          └▶ mean of models ──┘─▶ send to others

`peer.core.modest.protocol` decides which devices train and which models are averaged. Every swarm member with a trainer
takes part. The newest averaged model is saved, so the swarm can resume after all daemons were stopped.

The trainer does one thing at a time. It interrupts local steps to check models that would end their round, and restarts
the steps if it rejects them. A dishonest peer can cause this once, and is then disconnected.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Sequence, Set
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from peer.config.swarm_file import RoundSettings
from peer.core.messages import Message, PeerId
from peer.core.modest.messages import (
    AggregateModels,
    CancelTraining,
    HeaderAck,
    ModelHeader,
    ModelKind,
    ModelRef,
    ModestEvent,
    ModestPing,
    RoundProgress,
    SampleServed,
    SendModel,
    TrainModel,
    ViewDelta,
)
from peer.core.modest.protocol import ModestCore
from peer.core.modest.work import Deliveries
from peer.core.progress import ProgressMonitor
from peer.core.rounds.influence import MixShare, WeightLossCause
from peer.core.run.phases import Fact
from peer.core.timers import Backoff, UniformSource
from peer.errors import StoreError
from peer.learning.protocols.recent_rounds import RecentRounds, member_name
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.shell import LOOK_S, CoreShell, wait_for_learners, wait_for_sites
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.recent_rounds import Role
from peer.status.waiting import Wait, Waiting
from peer.store.content import Describe
from peer.store.record import read_record, write_record
from peer.train.client.requests import (
    AverageModels,
    Executor,
    SnapshotWritten,
    TrainerOpened,
    TrainerRequest,
    TrainFrom,
    WriteSnapshot,
)

MAX_FETCHES_EACH = 2  # from one sender at once: a trained and an averaged model
MAX_SPARE_FETCHES = 8  # from all senders together, in addition to a whole sample

log = structlog.get_logger()


class ModestExchange(CoreShell[ModestCore]):
    """The shell of `ModestCore`. After a `ModelHeader`, it fetches the model if the core wants it.

    `ask` receives the core's events. `make_way()` interrupts the local steps. It is called when an
    averaged model, or enough trained models for an average, wait for their check.
    """

    def __init__(
        self,
        node: Node,
        core: ModestCore,
        transfers: ModelTransfers,
        ask: Callable[[ModestEvent], None],
        make_way: Callable[[], None],
    ) -> None:
        super().__init__(node, core)
        self.transfers = transfers
        self._ask, self._make_way = ask, make_way
        self._here: Counter[int] = Counter()  # trained models by round, checked or not
        self._deliveries = Deliveries(core.timeouts.delivery_s)
        self._members: frozenset[PeerId] = frozenset()
        self._linked: set[PeerId] = set()
        self._fetching: Counter[PeerId] = Counter()
        self._known: set[bytes] = set()  # digests that the core may still need
        self._skipped: set[PeerId] = set()  # members that count as lost, because they are starting
        node.attach(self)

    def begin(self, enter: Callable[[Iterable[PeerId], ModelRef, float], None], model: ModelRef) -> None:
        """Start the core through its method `enter`, with the initial or the saved model."""
        enter(sorted(self._members), model, trio.current_time())
        self._known.add(model.digest)
        self.node.flush()

    def trained(self, round: int, model: ModelRef) -> None:
        """Report the result of `TrainModel`, which is already in `transfers`."""
        self._known.add(model.digest)
        self.core.trained(round, model, trio.current_time())
        self.node.flush()

    def aggregated(self, round: int, model: ModelRef) -> None:
        """Report the result of `AggregateModels`, which is already in `transfers`."""
        self._known.add(model.digest)
        self.core.aggregated(round, model, trio.current_time())
        self.node.flush()

    def offer_result(self) -> None:
        """Offer the final model on all links."""
        self.core.offer_result(sorted(self._linked))
        self.node.flush()

    def leave(self) -> None:
        """Leave, so that members that wait for this device choose another one."""
        self.core.leave(trio.current_time())
        self._known.clear()  # releases nothing, because the daemon resumes from these models
        self.node.flush()

    # Calls from the node --------------------------------------------------------------------------------------------

    def link_up(self, peer: PeerId, now: float) -> None:  # noqa: ARG002  the interface
        self._linked.add(peer)
        self.core.offer_result([peer])

    def link_down(self, peer: PeerId, now: float) -> None:
        """Links also close when the graph changes, so only a failed dial shows that a member is lost."""
        if peer in self._linked:
            self._linked.remove(peer)
            self.core.check_member(peer)
        else:
            self.core.lose_member(peer, now)
        for model in self._deliveries.lost(peer):
            self.core.send_failed(peer, model, now)

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:  # noqa: ARG002  samples are drawn from all
        """Pass changes of the swarm's members to the core."""
        before, self._members = self._members, frozenset(self.node.membership.learners())
        if self.core.is_member:
            self.core.add_members(sorted(self._members - before))
            self.core.suspect_members(sorted(before - self._members), now)
            if before != self._members:
                self.core.check_progress(now)

    def set_starting(self, peers: Set[PeerId], now: float) -> None:  # noqa: ARG002  the interface
        """Ping the members that have become ready, because their answer ends the suspicion."""
        for peer in sorted(self._skipped - peers):
            self.core.check_member(peer)
        self._skipped &= peers

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        match message:
            case ModelHeader(ref=model, view=view):
                self.node.send_to_member(sender, HeaderAck(model.digest))
                self.core.receive_message(ViewDelta(view), sender, now)
                self.core.correct_result(model, sender)
                if self._has_room_for(sender) and self.core.wants(model, sender):
                    self._fetching[sender] += 1
                    self.core.fetch_begins(model, sender, now)
                    self.node.nursery.start_soon(self._fetch, model, sender)
            case HeaderAck():
                self._deliveries.seen(message, sender)
            case _:
                self.core.receive_message(message, sender, now)

    def more_timers(self) -> tuple[float | None]:
        return (self._deliveries.get_timer(),)

    def handle_timer(self, now: float) -> None:
        for peer, model in self._deliveries.late(now):
            self.core.send_failed(peer, model, now)
        super().handle_timer(now)

    def act(self, now: float) -> None:
        super().act(now)
        if len(self._known) > 1:
            self._release_unused()

    def send(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        """A starting member answers no ping. Once this device has trained, it does not wait for that answer."""
        super().send(messages)
        for peer, message in messages:
            if isinstance(message, ModestPing) and peer in self.node.starting and self.core.has_contributed:
                self._skipped.add(peer)
                self.node.nursery.start_soon(self._lose, peer)

    async def _lose(self, peer: PeerId) -> None:
        if peer in self._skipped:
            self.core.lose_member(peer, trio.current_time())
            self.node.flush()

    def do(self, event: ModestEvent, now: float) -> None:
        if isinstance(event, SendModel):
            self.node.send_to_member(event.to, self._deliveries.begin(event, now))
        self._ask(event)

    # Models ----------------------------------------------------------------------------------------------------------

    def _has_room_for(self, sender: PeerId) -> bool:
        most = self.core.config.sample_size + MAX_SPARE_FETCHES
        return self._fetching[sender] < MAX_FETCHES_EACH and self._fetching.total() < most

    async def _fetch(self, model: ModelRef, sender: PeerId) -> None:
        is_here = await self.transfers.fetch(
            model.digest,
            sender,
            durable=model.kind == "aggregated",
            is_wanted=partial(self._is_worth_checking, model, sender),
        )
        self._fetching[sender] -= 1
        if not self._fetching[sender]:
            del self._fetching[sender]
        now = trio.current_time()
        if is_here:
            self._known.add(model.digest)
            self.core.receive_model(model, (), sender, now)
        else:
            self.core.fetch_failed(model, sender, now)
        self.node.flush()

    def _is_worth_checking(self, model: ModelRef, sender: PeerId) -> bool:
        if not self.core.wants(model, sender):
            return False
        if model.kind == "trained":
            self._here = Counter({round: number for round, number in self._here.items() if round >= model.round})
            self._here[model.round] += 1
            if self._here[model.round] < self.core.config.num_needed:
                return True
        self._make_way()
        return True

    def _release_unused(self) -> None:
        """Release the models that the core no longer needs."""
        unused = self._known - {model.digest for model in self.core.models_in_use()}
        self._known -= unused
        for digest in sorted(unused):
            self.transfers.release(digest)


class ModestLearning:
    """Trains and averages as the core requests; implements `LearningLoop`.

    `describe(trained, round)` fills in the root block of a local model. A new swarm starts with `start_members`
    trainers. `has_more_rounds`: rounds were added after the last one. Without `sites`, sizes are ignored.
    A participant sends its model `interval_s` after its round began, at the earliest.
    """

    def __init__(
        self,
        node: Node,
        executor: Executor,
        *,
        make_core: Callable[[], ModestCore],
        make_transfers: Callable[[TrainerSupervisor, TrainerOpened], ModelTransfers],
        describe: Callable[[SnapshotWritten, int], Describe],
        rounds: RoundSettings,
        has_more_rounds: bool = False,
        result_record: Path | None = None,
        monitor: ProgressMonitor | None = None,
        sites: Sites | None = None,
        restart: Backoff,
        rng: UniformSource,
    ) -> None:
        self.supervisor = TrainerSupervisor(executor, restart=restart, rng=rng, has_checkpoints=False)
        self.progress = self.supervisor.progress
        self.sites = sites or Sites(node)
        self.monitor = monitor or ProgressMonitor()
        self.recent = RecentRounds(partial(member_name, node))
        self.measured_round: int | None = None  # of `progress.accuracy`, which only a mean of this device changes
        self.exchange: ModestExchange | None = None  # None until the trainer is open
        self._node = node
        self._executor = executor
        self._make_core, self._make_transfers = make_core, make_transfers
        self._describe = describe
        self._rounds = rounds
        self._has_more_rounds = has_more_rounds
        self._result_record = result_record  # keeps the rank of the final model, if results are ranked
        self._nursery: trio.Nursery | None = None
        self._news = trio.Event()
        self._is_done = False
        self._trained_round = 0  # the round of the latest local steps
        self._training = trio.CancelScope()  # cancels them
        self._steps = trio.CancelScope()  # interrupts them, and they restart

    @property
    def round(self) -> int:
        """The number of rounds that the newest known model has completed."""
        newest = self.exchange.core.newest if self.exchange is not None else None
        return newest.round - 1 if newest is not None else self.progress.first_round

    @property
    def counters(self) -> Counter[str]:
        return self.exchange.core.counters if self.exchange is not None else Counter()

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as self._nursery:
                opened = await self.supervisor.open()
                transfers = self._make_transfers(self.supervisor, opened)
                old = await self._saved_model(transfers)
                first = old or await self._write_model(transfers, WriteSnapshot(), 0, "aggregated")
                core = self._make_core()
                self.exchange = ModestExchange(self._node, core, transfers, self._do, lambda: self._steps.cancel())
                self.sites.publish(opened.samples)
                if old is None:
                    await wait_for_learners(self._node, self.sites, self._rounds.start_members, self.supervisor)
                self.supervisor.run.before_round()
                self._idle()
                enter = core.start if old is None else core.continue_rounds if self._has_more_rounds else core.join
                if old is not None:
                    core.check_progress(trio.current_time())
                self.exchange.begin(enter, first)
                self._node.announce_ready()
                if self._rounds.needs != "none":
                    self._nursery.start_soon(self._follow_needed, self.exchange)
                    self._nursery.start_soon(self._report_restarts)
                if not core.config.total_rounds:
                    self._nursery.start_soon(self._leave_after_script, self.exchange)
                await self._keep_newest(core, transfers)
                await self._finish(self.exchange)
                self.supervisor.run.note(Fact.ROUNDS_ARE_OVER, True)
                while True:  # another part of the swarm may have a better result
                    await self._news.wait()
                    await self._finish(self.exchange)
        finally:
            if self.exchange is not None:
                self.exchange.leave()
            await self.supervisor.aclose()

    def unanswered(self, sites: Set[PeerId]) -> list[PeerId]:
        """Return those of these sites that no sample would have now, because they have not answered a ping."""
        return [peer for peer in self.exchange.core.suspects() if peer in sites] if self.exchange else []

    async def _follow_needed(self, exchange: ModestExchange) -> None:
        """Show the wait for needed sites also outside a sample, and ping the suspected ones until they answer."""
        while not self._is_done:
            await trio.sleep(LOOK_S)
            for peer in self.unanswered(self._node.needed):
                exchange.core.check_member(peer)
                self._node.flush()
            waiting = self.supervisor.run.look()[1] if self._node.needed else Waiting()
            if waiting.reason is Wait.MISSING_SITES and self.progress.wait.reason in (Wait.TURN, waiting.reason):
                self.progress.wait_for(waiting.reason, waiting.detail)
            elif self.progress.wait.reason is Wait.MISSING_SITES:
                self._idle()

    async def _report_restarts(self) -> None:
        """Open a lost trainer without a request, because no sample trains until this site is ready again."""
        while True:
            lost = trio.Event()
            self.supervisor.on_loss = lost.set
            await lost.wait()
            if self._node.needed and not self.supervisor.run.has_loop_ended:
                self._node.announce_starting()
                await self.supervisor.open()
                self._node.announce_ready()

    async def forget_exchanges(self) -> None:
        """Save the trainer's model as the newest one, from which all members continue."""
        assert self.progress.opened is not None
        transfers = self._make_transfers(self.supervisor, self.progress.opened)
        saved = await self._saved_model(transfers)
        self.progress.first_round = max(self.round, saved.round - 1 if saved else 0)
        model = await self._write_model(transfers, WriteSnapshot(), self.round + 1, "aggregated")
        await transfers.mark(model.digest)
        self._has_more_rounds = True

    async def _leave_after_script(self, exchange: ModestExchange) -> None:
        """Leave the samples when a script has its final model, because further rounds would have no local steps."""
        await self.supervisor.run.released.wait()
        self._is_done = True
        self._training.cancel()
        exchange.leave()
        self._idle()

    async def _saved_model(self, transfers: ModelTransfers) -> ModelRef | None:
        stored = await transfers.resume()
        if stored is None:
            return None
        log.info("goes_on_with_newest_model", round=stored.root.round)
        reach = await self._saved_reach(stored.digest)
        return ModelRef(stored.root.round, "aggregated", self._node.membership.own_id, stored.digest, reach=reach)

    async def _saved_reach(self, digest: bytes) -> int:
        """Return the reach of a saved model. Without its record, the model yields to that of a majority."""
        if self._result_record is not None:
            result: ModelRef | None = await self._node.offload(read_record, self._result_record, ModelRef)
            if result is not None and result.digest == digest:
                return result.reach
        return self._rounds.start_members // 2

    async def _write_model(
        self, transfers: ModelTransfers, request: TrainerRequest[SnapshotWritten], round: int, kind: ModelKind
    ) -> ModelRef:
        """Have the trainer write a model, and store it. After a crash, the core stops others from waiting for it."""
        tries = itertools.count()

        async def write_and_keep() -> tuple[SnapshotWritten, bytes]:
            if next(tries) and self.exchange is not None:
                self.exchange.core.trainer_failed()
            trained = await self._executor.do(request)
            describe = self._describe(trained, round)
            return trained, await transfers.keep(trained.path, describe, trained.chunks, durable=kind == "aggregated")

        trained, digest = await self.supervisor.retry_until_done(write_and_keep)
        self.supervisor.reset_backoff()
        if kind == "trained":
            self.progress.trained = trained
        else:
            self.progress.accuracy, self.progress.own_accuracy = trained.accuracy, trained.own_accuracy
            self.measured_round = max(0, round - 1)
        return ModelRef(round, kind, self._node.membership.own_id, digest)

    # Events of the core ---------------------------------------------------------------------------------------------

    def _do(self, event: ModestEvent) -> None:
        assert self._nursery is not None
        if self.exchange is not None and self.exchange.core.has_contributed:
            self.progress.has_contributed = True
        self._note_roles(event)
        match event:
            case TrainModel():
                self._trained_round, self._training = event.round, trio.CancelScope()
                self._nursery.start_soon(self._train, event, self._training)
            case CancelTraining():
                self._training.cancel()
            case AggregateModels():
                if self._trained_round < event.round:  # that round is over
                    self._training.cancel()
                self._nursery.start_soon(self._average, event)
            case RoundProgress():
                self._news.set()

    def _note_roles(self, event: ModestEvent) -> None:
        """Record what an event shows of a round. The core counts from 1, and labels a trained model one higher."""
        recent, own_id = self.recent, self._node.membership.own_id
        match event:
            case SampleServed() if not 0 < self._rounds.total < event.round:  # the result's receivers do not train
                recent.note(event.round - 1, {Role.SAMPLE: event.sample, Role.EXPECTED_SAMPLE: ()})
            case TrainModel() if not recent.members(event.round - 1, Role.SAMPLE):
                recent.note(event.round - 1, {Role.EXPECTED_SAMPLE: self._sample(event.round, [own_id])})
            case SendModel(ref=ModelRef(kind="trained")):
                self._note_aggregator(event.ref.round - 2, event.to)
            case AggregateModels():
                authors = [model.author for model in event.refs]
                recent.note(event.round - 2, {Role.SAMPLE: authors, Role.EXPECTED_SAMPLE: ()})
                self._note_aggregator(event.round - 2, own_id)

    def _note_aggregator(self, round: int, peer: PeerId) -> None:
        self.recent.note(round, {Role.AGGREGATOR: {peer, *self.recent.members(round, Role.AGGREGATOR)}})
        self.recent.log(round)

    def _sample(self, round: int, known: Sequence[PeerId]) -> list[PeerId]:
        """Return the sample of the core's `round` by the local view. The `known` members are certainly in it."""
        assert self.exchange is not None
        core, learners = self.exchange.core, set(self._node.membership.learners())
        online = [peer for peer in core.view.ordered(round) if peer in learners]
        return list(dict.fromkeys([*known, *online]))[: max(len(known), core.config.sample_size)]

    async def _train(self, event: TrainModel, scope: trio.CancelScope) -> None:
        assert self.exchange is not None
        transfers, round = self.exchange.transfers, event.round
        start = transfers.path(event.start_from.digest)
        with scope:
            if self._node.needed:
                await wait_for_sites(self.supervisor)
            began_at = trio.current_time()
            self.progress.enter("training")
            core = self.exchange.core
            site = self.sites.in_sample(self.progress.samples, core.view.ordered(round), core.config.sample_size)
            model = None
            while model is None:
                with trio.CancelScope() as self._steps:
                    model = await self._write_model(transfers, TrainFrom(start, round, site), round, "trained")
            self.progress.round_s = trio.current_time() - began_at
            self._log_training(round)
            if self.progress.round_s < self._rounds.interval_s:
                self.progress.wait_for(Wait.NEXT_ROUND)
                await trio.sleep_until(began_at + self._rounds.interval_s)
            trained_s = int(self.progress.round_s + 0.5)
            self.exchange.trained(round, msgspec.structs.replace(model, trained_s=trained_s, rows=site.rows))
        if scope is self._training:
            self._idle()

    async def _average(self, event: AggregateModels) -> None:
        assert self.exchange is not None
        transfers = self.exchange.transfers
        paths = tuple(transfers.path(model.digest) for model in event.refs)
        self.progress.enter("mixing")
        weights = self.sites.mean_weights(model.rows for model in event.refs)
        self._note_weights(event, weights)
        model = await self._write_model(transfers, AverageModels(paths, weights), event.round, "aggregated")
        log.info(
            "averaged",
            round=event.round - 1,
            num_models=len(paths),
            accuracy=self.progress.accuracy,
            metric=self.progress.metric,
            **self.progress.auc_field,
        )
        self._idle()
        reachable = set(self._node.membership.learners()).difference(self.exchange.core.suspects())
        self.exchange.aggregated(event.round, msgspec.structs.replace(model, reach=len(reachable)))

    def _note_weights(self, event: AggregateModels, weights: Sequence[float]) -> None:
        """Record which weight was due to each member of the sample in this mean, and which it gets."""
        shares = weights or [1 / len(event.refs)] * len(event.refs)
        got = {model.author: share for model, share in zip(event.refs, shares, strict=True)}
        sample = self._sample(event.round - 1, list(got))
        due = self.sites.due_weights(sample, self.progress.samples)
        turns = {peer: MixShare(due[peer], got.get(peer, 0.0), WeightLossCause.LATE) for peer in sample}
        self.sites.influence.note_mix(turns, trio.current_time())

    def _idle(self) -> None:
        if self._is_done:  # this mean finished after another device's result arrived
            self.progress.enter("done")
        else:
            self.progress.wait_for(Wait.TURN)

    def _log_training(self, round: int) -> None:
        trained = self.progress.trained
        assert trained is not None
        log.info(
            "trained",
            round=round - 1,
            loss=trained.loss,
            accuracy=trained.accuracy,
            metric=self.progress.metric,
            duration_s=self.progress.round_s,
        )

    # The result ------------------------------------------------------------------------------------------------------

    async def _keep_newest(self, core: ModestCore, transfers: ModelTransfers) -> None:
        """Save each new averaged model for a restart. Return after the last round."""
        total = core.config.total_rounds
        while core.newest is None or not total or core.newest.round <= total:
            self._news = trio.Event()
            if core.newest is not None:
                await self._save(transfers, core.newest)
            await self._news.wait()

    async def _save(self, transfers: ModelTransfers, newest: ModelRef) -> None:
        self.progress.model_file = transfers.path(newest.digest)
        try:
            await transfers.mark(newest.digest)
            if self._result_record is not None and 0 < self._rounds.total < newest.round:
                await self._node.offload(write_record, self._result_record, newest)
            stored = await self._node.offload(self._node.store.get, newest.digest)  # a watchdog may have relabelled it
        except StoreError as error:
            self.progress.save_error = str(error)
            log.warning("newest_model_not_kept", round=newest.round - 1, error=str(error))
        else:
            self.progress.saved_round = max(0, stored.root.round - 1)
            self.progress.saved_at = trio.current_time()
            self.progress.save_error = ""

    async def _finish(self, exchange: ModestExchange) -> None:
        """Write the final model as a local snapshot."""
        core, transfers = exchange.core, exchange.transfers
        assert core.newest is not None
        self._news = trio.Event()
        exchange.offer_result()
        await self._save(transfers, core.newest)
        path = transfers.path(core.newest.digest)
        result = await self.supervisor.retry_until_done(AverageModels((path,)))
        self._is_done, self.progress.accuracy = True, result.accuracy
        self.measured_round = self.round
        self._idle()
        log.info("learning_done", round=core.newest.round - 1, accuracy=result.accuracy, metric=self.progress.metric)
