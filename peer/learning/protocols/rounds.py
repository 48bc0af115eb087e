"""The learning loop of the protocol `rounds`: wait, train, gather, mix, report, and repeat.

    open ─▶ wait for members ─▶ ┌ train + checkpoint ─▶ publish ─▶ (quorum or deadline) ─▶ mix ┐ ─▶ ending
      ▲                         └───────────────────────────◀──────────────────────────────────┘
      └── backoff ◀── the trainer crashed, hung or exited; the daemon keeps serving its neighbours

A *round* has local steps and `gossip_steps` exchanges with the neighbours. The loop runs one such *gossip step* at a
time, and only the first one of a round has local steps. In the graph `hops`, a gossip step gathers and mixes once for
each *hop*.

The loop sends requests to the trainer through `TrainerSupervisor`, and reaches the neighbours through `RoundExchange`.
The trainer checks received snapshots between two requests of the loop. Features join as `RoundParts`.

After a crash, a new trainer loads the newest checkpoint and repeats the interrupted request. If a check crashes the
trainer twice, the snapshot is rejected. If mixing crashes it twice, the neighbours' models are left out.

A device that is alone skips the deadline while its model improves. Then it waits again, because more rounds would
overfit the model that later members start from.
"""

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from statistics import median_low

import msgspec
import structlog
import trio

from peer.core.messages import PeerId
from peer.core.progress import ProgressMonitor
from peer.core.rounds.attendance import Attendance
from peer.core.rounds.early_stopping import IsolationDetector
from peer.core.rounds.exchange import Phase
from peer.core.rounds.influence import MixShare, WeightLossCause
from peer.core.rounds.round_time import RoundTime
from peer.core.rounds.snapshots import RoundReady
from peer.learning.protocols.recent_rounds import RecentRounds, member_name
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import RoundParts, RoundResult
from peer.learning.protocols.snapshot_files import SnapshotWriter
from peer.learning.readiness import Readiness
from peer.learning.shell import wait_for_learners
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.recent_rounds import Role
from peer.status.waiting import Wait
from peer.train.client import requests
from peer.train.client.requests import Mixed, Slot, SnapshotWritten, TrainerOpened

SLEEP_S = 3.0  # a process that wakes this much too late has been stopped

log = structlog.get_logger()


@dataclass(frozen=True, kw_only=True)
class RoundOptions:
    """The settings that the loop of rounds follows."""

    start_members: int = 1  # the first round waits for so many members
    is_private: bool = False  # each round costs privacy, so a device that is alone does not hurry
    expects_others: bool = True  # this device has addresses of members, so it is not alone at its start


class RoundLearning:
    """Runs the rounds of one device; implements `LearningLoop`.

    `ExchangeCore` decides when a gossip step is complete, but it cannot wait for a trainer or a network. This loop does
    that. `make_exchange` builds the core and its shell, once the trainer has reported the shape of the model.
    """

    def __init__(
        self,
        node: Node,
        supervisor: TrainerSupervisor,
        writer: SnapshotWriter,
        make_exchange: Callable[[TrainerOpened], Awaitable[RoundExchange]],
        parts: RoundParts,
        options: RoundOptions,
        *,
        monitor: ProgressMonitor,
        sites: Sites,
    ) -> None:
        self.supervisor = supervisor
        self.progress = supervisor.progress
        self.monitor = monitor
        self.sites = sites
        self.recent = RecentRounds(partial(member_name, node))
        self.exchange: RoundExchange | None = None  # None until the trainer is open
        self.rejoin: Callable[[RoundExchange], Awaitable[None]] | None = None  # gives a new trainer the last mix
        self._training = trio.CancelScope()  # around the local steps
        self._node = node
        self._writer = writer
        self._make_exchange = make_exchange
        self._parts = parts
        self._options = options
        self._readiness = Readiness(node, supervisor, self._note_restart)
        self._time = RoundTime()  # of the current gossip step
        self._is_saved = False  # the current gossip step has written a checkpoint

    @property
    def round(self) -> int:
        return self.exchange.core.round if self.exchange is not None else self.progress.first_round

    @property
    def others_round(self) -> int:
        """The round in which most linked members report to work, or 0."""
        if self.exchange is None:
            return 0
        core = self.exchange.core
        steps = core.stragglers.reported_steps(trio.current_time()).values()
        return core.schedule.round_of(median_low(steps or [0]))

    @property
    def attendance(self) -> Attendance | None:
        return self.exchange.core.attendance if self.exchange is not None else None

    @property
    def counters(self) -> Counter[str]:
        return self.exchange.counters if self.exchange is not None else Counter()

    async def run(self) -> None:
        """Run all rounds and the ending. Only cancellation ends this, after a checkpoint."""
        started_at = trio.current_time()
        isolation = IsolationDetector(started_at, expects_others=self._options.expects_others)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_members, isolation)
                opened = await self.supervisor.open()
                if self._parts.beginning is not None:
                    opened = await self._parts.beginning.begin(opened)
                exchange = await self._join_exchange(opened, nursery)
                while exchange.core.phase is not Phase.DONE:
                    await self._gossip_step(exchange, isolation)
                self._readiness.note_end()
                await self._parts.ending.run(exchange, opened, started_at)
        finally:
            await self.supervisor.aclose()

    async def forget_exchanges(self) -> None:
        """Do nothing, because rounds save no exchange."""

    def note_new_data(self) -> None:
        """Tell the parts that the local data has changed."""
        if self.exchange is not None:
            self.exchange.note_new_data()
        for observer in self._parts.observers:
            observer.note_new_data()

    def _note_restart(self) -> None:
        if self.exchange is not None:
            self.exchange.core.note_restart()
        if self.rejoin is not None:
            self._training.cancel()

    async def _join_exchange(self, opened: TrainerOpened, nursery: trio.Nursery) -> RoundExchange:
        """Start to answer the neighbours, and return when the first round may begin."""
        exchange = self.exchange = await self._make_exchange(opened)
        nursery.start_soon(exchange.check_snapshots)
        nursery.start_soon(self._notice_sleep, exchange)
        if exchange.core.config.max_wait_s:
            nursery.start_soon(self._report_work, exchange)
        await exchange.prepare()
        self.sites.publish_veto(opened.vetoes_momentum)
        self.sites.weighting(self.progress.samples, exchange.core.offered_rows())  # also if no round is left
        if not opened.resumed:
            await wait_for_learners(self._node, self.sites, self._options.start_members, self.supervisor)
        self.sites.roll.note_start(self.sites.others())
        return exchange

    async def _gossip_step(self, exchange: RoundExchange, isolation: IsolationDetector) -> None:
        """Wait, train, gather, mix, report."""
        await self._wait(exchange)
        if exchange.core.skips_exchange:
            await self._round_without_exchange(exchange)
            return
        began = trio.current_time()
        before = self.progress.trained or self.progress.opened
        with trio.CancelScope() as self._training:
            written = await self._train(exchange)
        if self._training.cancelled_caught:  # the next trainer does this gossip step, after `rejoin`
            return
        degree = self._publish(exchange, written, isolation)
        ready = hop = await self._gather(exchange)
        mixed = await self._mix(exchange, hop, degree)
        while hop.has_more_hops:
            await self._publish_sum(exchange, degree)
            hop = await self._gather(exchange)
            ready = ready.followed_by(hop)
            mixed = _followed_by(mixed, await self._mix(exchange, hop, degree))
        if before is None or written.steps != before.steps:  # a closing round would hide the time of the training
            self.progress.round_time = self._time.with_saving(mixed.saving_s).completed(trio.current_time() - began)
        self._report(exchange, ready, mixed, written)

    async def _wait(self, exchange: RoundExchange) -> None:
        """Return when this gossip step is due, and tell the neighbours that it has begun."""
        self.supervisor.run.before_round()
        if self.rejoin is not None:
            await self.rejoin(exchange)
        if exchange.core.has_local_steps:
            await self._parts.gate.until_due(exchange)
            self.progress.round_began = trio.current_time()
        self.progress.enter("training")
        self._is_saved = False
        await exchange.prepare()
        exchange.begin_step()
        exchange.report_work()

    async def _train(self, exchange: RoundExchange) -> SnapshotWritten:
        """Have the trainer do the local steps, if this gossip step has any, and write the snapshot."""
        progress = self.progress
        before = progress.trained or progress.opened
        began = trio.current_time()
        request = requests.Train(exchange.core.gossip_step, exchange.weighting(progress.samples))
        written = await self._writer.write(request, exchange.core.gossip_step, exchange.files)
        took_s = trio.current_time() - began
        steps_s = took_s if written.steps_s is None else written.steps_s
        has_pieces = progress.num_pieces > 1  # most steps have then run during the last exchange
        self._time = RoundTime(max(0.0, steps_s - progress.ahead_s * has_pieces), saving_s=written.saving_s)
        progress.ahead_s = 0.0
        exchange.note_steps(0 if before is None else written.steps - before.steps, steps_s if has_pieces else took_s)
        self._readiness.note_work(has_steps=progress.opened is not None and written.steps > progress.opened.steps)
        if written.samples is not None:
            self.sites.in_round(written.samples, {})
        progress.note_trained(written)
        self._is_saved = self.supervisor.note_saved(written.saved)
        return written

    def _publish(self, exchange: RoundExchange, written: SnapshotWritten, isolation: IsolationDetector) -> int:
        """Offer the snapshot to the neighbours. Return the degree that its manifest announces."""
        core = exchange.core
        manifest = self._writer.sign(written, core.gossip_step, self.sites.degree(core.neighbours))
        self.progress.enter("gathering")
        is_alone = isolation.is_alone(trio.current_time()) or self.sites.others_only_measure
        exchange.publish(manifest, is_alone=is_alone and self.monitor.hurries_alone and not self._options.is_private)
        if is_alone and core.phase is Phase.GATHERING:
            self.progress.wait_for(Wait.FIRST_NEIGHBOUR)
        return manifest.degree

    async def _publish_sum(self, exchange: RoundExchange, degree: int) -> None:
        """End a hop, and offer its result for the next one."""
        gossip_step = exchange.core.gossip_step
        exchange.mixed()
        written = await self._writer.write(requests.Train(gossip_step, self.sites.newest), gossip_step, exchange.files)
        self.progress.enter("gathering")
        exchange.publish(self._writer.sign(written, gossip_step, degree))

    async def _gather(self, exchange: RoundExchange) -> RoundReady:
        """Wait for the quorum or the deadline."""
        began, ahead_s = trio.current_time(), self.progress.ahead_s
        ready = await self._parts.gather(exchange)
        self._time = self._time.with_gathering(ready, trio.current_time() - began, self.progress.ahead_s - ahead_s)
        return ready

    async def _mix(self, exchange: RoundExchange, ready: RoundReady, degree: int) -> Mixed:
        """Have the trainer mix the gathered snapshots into its model."""
        self.progress.enter("mixing")
        slots = tuple(Slot(exchange.files.path(s.manifest), s.manifest, s.age_rounds, s.summand) for s in ready.slots)
        if self.progress.trained is not None:  # a script may make its optimizers after `join`
            self.sites.publish_veto(self.progress.trained.vetoes_momentum)
        site = exchange.weighting(self.progress.samples)
        trained = self.progress.trained
        if trained is not None and trained.samples is not None:  # the sizes change from round to round
            site = self.sites.in_round(trained.samples, {slot.peer: slot.manifest.samples for slot in ready.slots})
        rounds_apart = 0 if ready.has_more_hops else self.sites.rounds_apart()
        site = msgspec.structs.replace(site, has_return=self.sites.has_return(self.round), rounds_apart=rounds_apart)
        mix = requests.Mix(
            ready.gossip_step, ready.next_gossip_step, degree, slots, site, ready.has_more_hops, ready.keeps_model
        )
        mixed = await self.supervisor.attempt(mix)
        if mixed is not None:
            return mixed
        log.warning("mixing_without_neighbours", round=ready.gossip_step, num_slots=len(slots))
        return await self.supervisor.retry_until_done(msgspec.structs.replace(mix, slots=()))

    async def _round_without_exchange(self, exchange: RoundExchange) -> None:
        """Run a round that publishes nothing. A `Mix` request without slots does its local steps."""
        core = exchange.core
        site = self.sites.weighting(self.progress.samples, core.offered_rows())
        mix = requests.Mix(core.gossip_step, core.gossip_step + 1, self.sites.degree(core.neighbours), site=site)
        mixed = await self.supervisor.retry_until_done(mix)
        self._readiness.note_work(has_steps=True)
        exchange.rest()
        self._report(exchange, await exchange.gathered(), mixed, None)

    def _report(
        self, exchange: RoundExchange, ready: RoundReady, mixed: Mixed, written: SnapshotWritten | None
    ) -> None:
        """End the gossip step, and pass its result to the observers."""
        neighbours = sorted({*exchange.core.neighbours, *(slot.peer for slot in ready.slots)})
        has_shares = bool(neighbours) and written is not None
        shares = exchange.shares(ready, mixed, neighbours, self.progress.samples) if has_shares else {}
        exchange.mixed()  # only now, because the core then forgets whose models were missing
        self.progress.note_exchange(ready, mixed)
        self.supervisor.reset_backoff()
        self._is_saved |= self.supervisor.note_saved(mixed.saved)
        result = RoundResult(ready, mixed, written, shares, neighbours, self._is_saved)
        for observer in self._parts.observers:
            observer.step_ended(exchange, result)
        if written is not None:
            self._note_roles(exchange.core.schedule.round_of(ready.gossip_step), shares)

    def _note_roles(self, round: int, shares: Mapping[PeerId, MixShare]) -> None:
        others = shares.keys() - {self._node.membership.own_id}
        mixed = {peer for peer in others if shares[peer].got}
        dropped = {peer for peer in others - mixed if shares[peer].cause is WeightLossCause.REJECTED}
        self.recent.note(round, {Role.MIXED: mixed, Role.DROPPED: dropped, Role.NOT_MIXED: others - mixed - dropped})
        self.recent.log(round)

    async def _report_work(self, exchange: RoundExchange) -> None:
        """Keep the neighbours waiting while the trainer makes progress, or while this device waits for others."""
        core = exchange.core
        since = trio.current_time()
        while core.phase is not Phase.DONE:
            await trio.sleep_until(since + core.config.report_every_s)
            if exchange.reported_at > since:  # the start of a gossip step was a report too
                since = exchange.reported_at
                continue
            if self.supervisor.has_worked() or (core.phase is Phase.GATHERING and self.supervisor.can_answer):
                exchange.report_work()
            since = trio.current_time()

    async def _notice_sleep(self, exchange: RoundExchange) -> None:
        """A device that has slept has not trained apart from the others. Only the wall clock runs during a sleep."""
        while exchange.core.phase is not Phase.DONE:
            before_s = time.time()
            await trio.sleep(SLEEP_S)
            if time.time() - before_s > 2 * SLEEP_S:
                exchange.core.note_restart()

    async def _follow_members(self, isolation: IsolationDetector) -> None:
        membership = self._node.membership
        while True:
            others_train = any(peer != membership.own_id for peer in self._node.learners())
            isolation.note(trio.current_time(), others_train=others_train)
            await self._node.view_changed.wait()


def _followed_by(earlier: Mixed, last: Mixed) -> Mixed:
    """Return the summary of the earlier hops and the last one."""
    return msgspec.structs.replace(
        last,
        num_mixed=earlier.num_mixed + last.num_mixed,
        disagreement=max(earlier.disagreement, last.disagreement),
        weights=earlier.weights | last.weights,
        outliers=earlier.outliers | last.outliers,
    )
