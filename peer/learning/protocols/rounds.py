"""The learning loop of the protocol `rounds`: train, publish, gather, mix, and repeat.

    open ─▶ wait for members ─▶ ┌ train + checkpoint ─▶ publish ─▶ (quorum or deadline) ─▶ mix ┐ ─▶ merge? ─▶ done
      ▲                         └───────────────────────────◀──────────────────────────────────┘
      └── backoff ◀── the trainer crashed, hung or exited; the daemon keeps serving its neighbours

The loop sends requests to the trainer through `TrainerSupervisor`, and reaches the neighbours through `RoundExchange`.
The trainer checks received snapshots between two requests of the loop.

After a crash, a new trainer loads the newest checkpoint and repeats the interrupted request. If a check crashes the
trainer twice, the snapshot is rejected. If mixing crashes it twice, the round ends without the neighbours' models.

A device that is alone skips the deadline while its model improves. Then it waits again, because more rounds would
overfit the model that later members start from.

A round of the method has `gossip_steps` exchanges. The core, the manifests and the trainer call each exchange a round.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from aggregation.sites import Weighting
from peer.config.swarm_file import RoundSettings
from peer.core.messages import Manifest
from peer.core.progress import ProgressMonitor
from peer.core.rounds.early_stopping import IsolationDetector
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.hops import HopCore
from peer.core.rounds.influence import MixShare, WeightLossCause, hop_shares, mix_shares
from peer.core.rounds.round_time import RoundTime
from peer.core.rounds.snapshots import CheckModel, RoundReady
from peer.core.timers import Backoff, UniformSource
from peer.errors import StoreError, TrainerError
from peer.learning.pacer import Pacer
from peer.learning.protocols.events import SLICE_S
from peer.learning.protocols.flower_app import AppServer
from peer.learning.protocols.hop_exchange import HopExchange, PlanHops
from peer.learning.protocols.merge import AgreedModels, MergeShell
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_partners import RoundPartners
from peer.learning.protocols.script_end import ScriptEnd
from peer.learning.protocols.stream_exchange import StreamExchange
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.shell import wait_before_merge, wait_for_learners
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.content import IsAdmitted, StartingSnapshot
from peer.node.node import Node
from peer.status.waiting import Wait
from peer.store.content import Describe
from peer.store.pause import clock_time
from peer.train.client import data_requests, event_requests, requests
from peer.train.client.requests import Executor, Mixed, Slot, SnapshotWritten, TrainerOpened, TrainerRequest

MAX_SEEN = 10_000  # members that `RoundPause` remembers
MAX_CHECKS = 1024  # snapshots that wait for the trainer: one for each current or former neighbour

Freeze = Callable[[ModelTransfers], Awaitable[bytes]]
"""Adds the final model to the given transfers, and returns its digest."""

log = structlog.get_logger()


class RoundPause:
    """The pause between two rounds. Rounds start at least `interval_s` apart.

    `monitor` lengthens the pause while the model does not improve.
    A longer pause ends early when a neighbour publishes a snapshot of this round, when a new member joins, or at
    `reset`. A member that only reconnects does not end it.
    """

    def __init__(self, node: Node, supervisor: TrainerSupervisor, interval_s: float, monitor: ProgressMonitor) -> None:
        self._node = node
        self._supervisor = supervisor
        self._interval_s = interval_s
        self._monitor = monitor
        self._plateau = monitor.backoff
        self._seen: frozenset[str] = frozenset()  # members that have trained with this device
        self._pause_scope = trio.CancelScope()

    async def wait(self, exchange: RoundExchange) -> None:
        """Return when the next round is due."""
        began = self._supervisor.progress.round_began
        if (next_round_at := began + self._interval_s) > trio.current_time():
            self._supervisor.progress.wait_for(Wait.NEXT_ROUND)
            await trio.sleep_until(next_round_at)
        if self._plateau is None:
            return
        self._notice_new_members()
        if (rest_until := began + self._monitor.rest_s) > trio.current_time():
            at = clock_time(time.time() + rest_until - trio.current_time())
            self._supervisor.progress.wait_for(Wait.PLATEAU, at)
            with trio.move_on_at(rest_until) as self._pause_scope:
                await self._until_woken(exchange)

    def reset(self) -> None:
        """Return to the normal rate of rounds at once."""
        self._monitor.note_new_data()
        self._supervisor.progress.rest_s = 0.0
        self._pause_scope.cancel()

    def round_ended(self, rounds_without: int | None = None) -> None:
        """Update the length of the pause from the figures of the last round. See `PlateauBackoff.round_ended`."""
        progress = self._supervisor.progress
        if self._plateau is None:
            return
        accuracy = progress.main_metric
        loss = progress.trained.loss if progress.trained is not None else None
        if self._plateau.is_private:
            has_common_test = progress.opened is not None and progress.opened.has_common_test
            accuracy = accuracy if has_common_test else None
            loss = None
        self._monitor.round_ended(accuracy, loss, rounds_without)
        progress.rest_s = self._monitor.rest_s

    async def _until_woken(self, exchange: RoundExchange) -> None:
        async with trio.open_nursery() as nursery:

            async def ends(wait: Callable[[], Awaitable[None]]) -> None:
                await wait()
                nursery.cancel_scope.cancel()

            async def neighbour_begins() -> None:
                while not exchange.core.is_awaited():
                    await exchange.admitted.wait()

            async def members_change() -> None:
                while not self._notice_new_members():
                    await self._node.view_changed.wait()

            nursery.start_soon(ends, neighbour_begins)
            nursery.start_soon(ends, members_change)

    def _notice_new_members(self) -> bool:
        """Reset the search for progress if a member trains here for the first time. Return whether one does."""
        assert self._plateau is not None
        learners = frozenset(self._node.membership.learners())
        if learners <= self._seen:
            return False
        self._seen = learners | self._seen if len(self._seen) < MAX_SEEN else learners
        self._plateau.reset()
        return True


@dataclass(frozen=True, kw_only=True)
class RoundOptions:
    """The settings that the loop of rounds follows."""

    rounds: RoundSettings
    gossip_steps: int = 1
    overlaps: bool = False  # the next local steps start while models are still being transferred
    is_secret: bool = False  # this device never publishes its local model
    is_private: bool = False  # each round costs privacy, so a device that is alone does not hurry
    expects_others: bool = True  # this device has addresses of members, so it is not alone at its start


@dataclass(frozen=True, kw_only=True)
class RoundHooks:
    """What the loop of rounds asks of the rest of the daemon."""

    make_exchange: Callable[[TrainerOpened], ExchangeCore]
    """Builds the core, once the trainer has reported the shape of the model."""
    describe: Callable[[SnapshotWritten, int], Describe]
    """Returns the function that fills in the root block of a snapshot, for (trained, round)."""
    sign_snapshot: Callable[[SnapshotWritten, int, int], Manifest]
    """Returns the signed manifest of a snapshot, for (trained, round, degree)."""
    on_round: Callable[[], None] = lambda: None
    """Is called after each exchange."""
    plan_hops: PlanHops | None = None
    """Is set if the core is a `HopCore`."""
    pacer: Pacer | None = None
    """Is set if hops follow the members' speeds."""
    newest: Callable[[TrainerOpened, IsAdmitted], Awaitable[StartingSnapshot | None]] | None = None
    """Finds the swarm's newest model, for a device without a checkpoint."""
    make_merge: Callable[[TrainerSupervisor, TrainerOpened, Freeze], MergeShell[Any]] | None = None
    """Builds the merge of all members, if the rounds end with one."""
    on_adopted: Callable[[int], None] | None = None
    """Is called in a thread with the round of a saved model that has replaced the local one."""
    make_app: Callable[[TrainerSupervisor], AppServer] | None = None
    """Is set if the members train with an app of Flower."""


class RoundLearning:
    """Runs the rounds of one device; implements `LearningLoop`.

    `ExchangeCore` decides when a round is complete, but it cannot wait for a trainer or a network. This loop does that:

        learning = RoundLearning(node, executor, hooks, options, restart=Backoff(1, 60), rng=rng)
        nursery.start_soon(learning.run)

    `restart` spaces the starts of a trainer that crashes. `monitor` slows the rounds while the model does not improve.
    `partners` draws the neighbours of each round, if they change. Without `sites`, the sizes of sites are ignored.
    """

    def __init__(
        self,
        node: Node,
        executor: Executor,
        hooks: RoundHooks,
        options: RoundOptions,
        *,
        restart: Backoff,
        rng: UniformSource,
        monitor: ProgressMonitor | None = None,
        partners: RoundPartners | None = None,
        sites: Sites | None = None,
    ) -> None:
        self.sites = sites or Sites(node)
        self.monitor = monitor or ProgressMonitor()
        self.supervisor = TrainerSupervisor(executor, restart=restart, rng=rng)
        self.progress = self.supervisor.progress
        self.exchange: RoundExchange | None = None  # None until the trainer is open
        self._node = node
        self._executor = executor
        self._hooks = hooks
        self._options = options
        self._partners = partners
        self._time = RoundTime()  # of the current round
        self._pause = RoundPause(node, self.supervisor, options.rounds.interval_s, self.monitor)
        self._app = None if hooks.make_app is None else hooks.make_app(self.supervisor)
        self._script_end = ScriptEnd(
            self.supervisor, needs_last_round=hooks.make_merge is not None, has_partners=partners is not None
        )

    @property
    def round(self) -> int:
        return self.exchange.core.round if self.exchange is not None else self.progress.first_round

    @property
    def counters(self) -> Counter[str]:
        if self.exchange is None:
            return Counter()
        merge = self.exchange.merge
        return self.exchange.counters + (merge.counters if merge is not None else Counter())

    async def run(self) -> None:
        """Run all rounds and the merge, then keep serving. Only cancellation ends this, after a checkpoint."""
        started_at = trio.current_time()
        isolation = IsolationDetector(started_at, expects_others=self._options.expects_others)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_members, isolation)
                opened = await self._open_trainer()
                core = self._hooks.make_exchange(opened)
                exchange = await self._make_shell(core, opened)
                self.exchange = exchange
                nursery.start_soon(self._check_snapshots, exchange)
                if core.config.max_wait_s:
                    nursery.start_soon(self._report_work, exchange)
                await self._publish_profile()
                self._weighting(core)  # publishes the size, also if no round is left
                if not opened.resumed:
                    await wait_for_learners(self._node, self.sites, self._options.rounds.start_members, self.progress)
                while core.phase is not Phase.DONE:
                    await self._round(exchange, isolation)
                await self._finish(exchange, opened, started_at, nursery)
                while True:
                    agreed = await self._idle_until_next_merge(exchange)
                    await self._take_mean(exchange, agreed)
        finally:
            await self.supervisor.aclose()

    async def _open_trainer(self) -> TrainerOpened:
        """Start the trainer. Without a checkpoint it may begin with the swarm's newest model."""
        opened = await self.supervisor.open()
        if opened.resumed or not opened.is_whole or self._hooks.newest is None:
            return opened
        return await self._begin_with_newest(opened, self._hooks.newest)

    async def _finish(
        self, exchange: RoundExchange, opened: TrainerOpened, started_at: float, nursery: trio.Nursery
    ) -> None:
        """Publish the final model, and merge it with those of all members if the protocol says so."""
        core = exchange.core
        is_secret = self._options.is_secret
        last_round = core.config.total_rounds * core.config.gossip_steps
        has_mean = is_secret and core.gossip_step > last_round  # it joined after the merge
        if has_mean:
            self.progress.has_contributed = False
        if not is_secret or has_mean:
            final = await self._write_snapshot(requests.WriteSnapshot(), core.gossip_step)
            exchange.publish_final(self._hooks.sign_snapshot(final, core.gossip_step, len(core.neighbours)))
        if self._hooks.make_merge is None and self._app is not None:
            await self._app.advance(core)
        if self._hooks.make_merge is None or has_mean:
            return
        await wait_before_merge(self._node, self._options.rounds.start_members, started_at, self.progress)
        exchange.merge = self._hooks.make_merge(self.supervisor, opened, partial(self._freeze, round=core.gossip_step))
        await nursery.start(exchange.merge.run)
        self.progress.wait_for(Wait.MERGE)
        agreed = await exchange.merge.parts()
        await self._take_mean(exchange, agreed)

    async def forget_exchanges(self) -> None:
        """Do nothing, because rounds save no exchange."""

    def note_new_data(self) -> None:
        """Return to the normal rate of rounds. The neighbours follow, because each round wakes them."""
        if self._partners is not None:
            self._partners.note_new_data()
        self._pause.reset()

    async def _publish_profile(self) -> None:
        """Publish the main classes of new local data, if the sampler needs them."""
        if self._partners is not None and self._partners.needs_labels:
            answer = await self.supervisor.attempt(data_requests.CountLabels())
            self._partners.publish_profile({} if answer is None else answer.counts)

    def _weighting(self, core: ExchangeCore) -> Weighting:
        return self.sites.weighting(self.progress.samples, core.offered_rows())

    async def _report_work(self, exchange: RoundExchange) -> None:
        """Keep the neighbours waiting while the trainer makes progress, or while this device waits for others."""
        core, since = exchange.core, trio.current_time()
        while core.phase is not Phase.DONE:
            await trio.sleep_until(since + core.config.report_every_s)
            if exchange.reported_at > since:  # the start of a round was a report too
                since = exchange.reported_at
                continue
            if self.supervisor.has_worked() or (core.phase is Phase.GATHERING and self.supervisor.is_free):
                exchange.report_work()
            since = trio.current_time()

    async def _follow_members(self, isolation: IsolationDetector) -> None:
        membership = self._node.membership
        while True:
            others_train = any(peer != membership.own_id for peer in membership.learners())
            isolation.note(trio.current_time(), others_train=others_train)
            await self._node.view_changed.wait()

    async def _idle_until_next_merge(self, exchange: RoundExchange) -> AgreedModels:
        """Report that learning is done. Return only if the merge gets another result, which is rare."""
        self.progress.enter("done")
        log.info(
            "learning_done",
            round=exchange.core.round,
            accuracy=self.progress.accuracy,
            metric=self.progress.metric,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._executor.over)
            if exchange.merge is None:
                await trio.sleep_forever()
            agreed = await exchange.merge.parts()
            nursery.cancel_scope.cancel()
        return agreed

    async def _make_shell(self, core: ExchangeCore, opened: TrainerOpened) -> RoundExchange:
        if self._hooks.plan_hops is not None:
            assert isinstance(core, HopCore)
            return HopExchange(self._node, core, self.sites, self._hooks.plan_hops, self._hooks.pacer)
        if not opened.initial:
            return RoundExchange(self._node, core, self.sites, self._partners)
        await self.supervisor.retry_until_done(
            event_requests.KeepExchanges(())
        )  # removes the copies from before a restart
        return StreamExchange(self._node, core, self.sites, opened.initial)

    async def _round(self, exchange: RoundExchange, isolation: IsolationDetector) -> None:
        """Run one exchange: wait, train, publish, gather, mix."""
        progress = self.progress
        core = exchange.core
        if core.has_local_steps:
            if self._app is not None:
                await self._app.advance(core)
            is_final = self._app is not None and self._app.needs_no_more_mixing
            if not await self._script_end.wait(exchange, is_final=is_final):
                await self._pause.wait(exchange)
            progress.round_began = trio.current_time()
        progress.enter("training")
        await self._publish_profile()
        exchange.begin_round()
        exchange.report_work()
        if core.skips_exchange:
            await self._round_without_exchange(exchange)
            return
        trained = await self._train(exchange)
        progress.trained = trained
        progress.accuracy = trained.accuracy
        is_saved = self.supervisor.note_saved(trained.saved)
        manifest = self._hooks.sign_snapshot(trained, core.gossip_step, len(core.neighbours))
        progress.enter("gathering")
        is_alone = isolation.is_alone(trio.current_time())
        exchange.publish(manifest, is_alone=is_alone and self.monitor.hurries_alone and not self._options.is_private)
        if is_alone and core.phase is Phase.GATHERING:
            self.progress.wait_for(Wait.FIRST_NEIGHBOUR)
        ready, mixed = await self._gather_and_mix(exchange, manifest.degree)
        progress.round_time = self._time
        self._note_weights(core, ready, mixed)
        exchange.mixed()
        self._note_mixed(ready, mixed)
        is_saved |= self.supervisor.note_saved(mixed.saved)
        method_round, step = divmod(ready.gossip_step, self._options.gossip_steps)
        senders = [slot.peer for slot in ready.slots]
        progress.absences.note_round(method_round, core.neighbours, core.linked(), senders)
        if ready.next_gossip_step // self._options.gossip_steps > method_round:
            has_end = bool(core.config.total_rounds)  # the founder then wants all rounds soon
            self._pause.round_ended(None if has_end else mixed.rounds_without_progress)
            self.monitor.alone.round_ended(progress.main_metric, mixed.rounds_without_progress)
        if not mixed.heard_enough:
            log.warning(
                "too_few_to_mix", round=method_round, num_heard=len(ready.slots), num_expected=ready.num_expected
            )
        log.info(
            "round",
            round=method_round,
            **({"gossip_step": step} if self._options.gossip_steps > 1 else {}),
            next_round=ready.next_gossip_step // self._options.gossip_steps,
            loss=round(trained.loss, 4) if math.isfinite(trained.loss) else None,  # NaN if training diverged
            accuracy_local=round(trained.accuracy, 4),
            accuracy_mixed=round(mixed.accuracy, 4),
            metric=progress.metric,
            **progress.auc_field,
            disagreement=round(mixed.disagreement, 4),
            num_heard=len(ready.slots),
            num_mixed=mixed.num_mixed,
            num_expected=ready.num_expected,
            met_quorum=ready.met_quorum,
            duration_s=round(progress.round_s, 3),
            saved=is_saved,
        )
        self._hooks.on_round()

    async def _train(self, exchange: RoundExchange) -> SnapshotWritten:
        """Run the local steps of this round, and time them."""
        core, before = exchange.core, self.progress.trained or self.progress.opened
        began = trio.current_time()
        site = exchange.paced(self._weighting(core))
        trained = await self._write_snapshot(requests.Train(core.gossip_step, site), core.gossip_step)
        self._time = RoundTime(training_s=trio.current_time() - began)
        exchange.note_steps(0 if before is None else trained.steps - before.steps, self._time.training_s)
        if trained.samples is not None:
            self.sites.in_round(trained.samples, {})
        if trained.samples and self.progress.opened is not None and not self.progress.samples:  # it had failed so far
            self.progress.opened = msgspec.structs.replace(self.progress.opened, samples=trained.samples)
        return trained

    async def _gather_and_mix(self, exchange: RoundExchange, degree: int) -> tuple[RoundReady, Mixed]:
        """Gather and mix, once for each hop. The result describes all hops together."""
        began = trio.current_time()
        ready = await self._gather(exchange)
        self._time = self._time.with_gathering(ready, trio.current_time() - began)
        self.progress.enter("mixing")
        mixed = await self._mix(exchange, ready, degree)
        if not ready.has_more_hops:
            return ready, mixed
        exchange.mixed()
        written = await self._write_snapshot(requests.Train(ready.gossip_step, self.sites.newest), ready.gossip_step)
        self.progress.enter("gathering")
        exchange.publish(self._hooks.sign_snapshot(written, ready.gossip_step, degree))
        later, last = await self._gather_and_mix(exchange, degree)
        return ready.followed_by(later), msgspec.structs.replace(
            last,
            num_mixed=mixed.num_mixed + last.num_mixed,
            disagreement=max(mixed.disagreement, last.disagreement),
            weights=mixed.weights | last.weights,
        )

    async def _gather(self, exchange: RoundExchange) -> RoundReady:
        """Wait for the quorum or the deadline. With `overlaps`, the next local steps run meanwhile."""
        if not (self._options.overlaps and exchange.core.has_local_steps_next):
            return await exchange.rounds_ready.receive()
        async with trio.open_nursery() as nursery:
            gathered = trio.Event()
            nursery.start_soon(self._begin_steps, exchange.core.gossip_step + 1, gathered)
            ready = await exchange.rounds_ready.receive()
            gathered.set()
            self._executor.hurry()
        return ready

    async def _begin_steps(self, round: int, gathered: trio.Event) -> None:
        """Run local steps of `round` until `gathered` is set. The remaining steps run after mixing."""
        with contextlib.suppress(TrainerError):  # already logged; the next trainer repeats the steps
            await self.supervisor.call(event_requests.BeginSteps(round, 0.0, self.sites.newest))
            while not gathered.is_set():
                answer = await self.supervisor.call(event_requests.ContinueSteps(SLICE_S), makes_way=True)
                if answer.is_done:
                    return

    def _note_weights(self, core: ExchangeCore, ready: RoundReady, mixed: Mixed) -> None:
        """Record which weight was due to each neighbour in this exchange, and which it got."""
        influence = self.sites.influence
        own_id = self._node.membership.own_id
        now = trio.current_time()
        neighbours = sorted({*core.neighbours, *(slot.peer for slot in ready.slots)})
        if neighbours:
            if isinstance(core, HopCore) and core.has_hops:
                due = self.sites.due_weights(core.plan.members, self.progress.samples)
                unlinked = set(neighbours) - core.linked()
                turns = hop_shares(ready, core.missing, own_id=own_id, due=due, unlinked=unlinked)
            else:
                due = self.sites.due_weights((own_id, *neighbours), self.progress.samples)
                turns = mix_shares(ready, mixed.weights, own_id=own_id, due=due, linked=core.linked())
            if self._script_end.has_ended_early:
                turns[own_id] = MixShare(due[own_id], 0.0, WeightLossCause.ENDED)
            influence.note_mix(turns, now)
        if ready.next_gossip_step // self._options.gossip_steps > ready.gossip_step // self._options.gossip_steps:
            influence.note_round(neighbours, now, has_mixed=any(one.got for one in mixed.weights.values()))

    def _note_mixed(self, ready: RoundReady, mixed: Mixed) -> None:
        progress = self.progress
        if self._app is not None:
            self._app.note_round(ready)
        has_failed = progress.trained is not None and progress.trained.samples == 0
        if (
            ready.next_gossip_step == ready.gossip_step + 1 and not has_failed
        ):  # a device that catches up discards its local steps
            progress.has_contributed = True
        progress.ready = ready
        progress.note_mixed(mixed)
        progress.round_s = trio.current_time() - progress.round_began
        self.supervisor.reset_backoff()

    async def _freeze(self, transfers: ModelTransfers, round: int) -> bytes:
        """Add the final model to `transfers`, and return its digest."""

        async def write_and_keep() -> bytes:
            trained = await self._executor.do(requests.WriteSnapshot())
            return await transfers.keep(
                trained.path, self._hooks.describe(trained, round), trained.chunks, durable=True
            )

        return await self.supervisor.retry_until_done(write_and_keep)

    async def _take_mean(self, exchange: RoundExchange, agreed: AgreedModels) -> None:
        """Replace the local model with the mean of the agreed final models, as all members do."""
        if not agreed.paths:
            return
        if agreed.authors:
            self.progress.has_contributed = self._node.membership.own_id in agreed.authors
        round = exchange.core.gossip_step
        weights = self.sites.mean_weights(agreed.rows)
        result = await self._write_snapshot(requests.AverageModels(agreed.paths, weights), round)
        exchange.publish_final(self._hooks.sign_snapshot(result, round, len(exchange.core.neighbours)))
        await self._note_adopted(await self.supervisor.retry_until_done(requests.Adopt(result.path, round)))

    async def _note_adopted(self, mixed: Mixed) -> None:
        if self.supervisor.note_saved(mixed.saved) and self._hooks.on_adopted is not None:
            try:
                await self._node.offload(self._hooks.on_adopted, mixed.round // self._options.gossip_steps)
            except StoreError as error:
                log.warning("mean_not_noted", error=str(error))
        self.progress.note_mixed(mixed)

    async def _round_without_exchange(self, exchange: RoundExchange) -> None:
        """Run a round that publishes nothing. A `Mix` request without slots does its local steps."""
        progress = self.progress
        number = exchange.core.gossip_step
        degree = len(exchange.core.neighbours)
        mix = requests.Mix(number, number + 1, degree, site=self._weighting(exchange.core))
        mixed = await self.supervisor.retry_until_done(mix)
        exchange.rest()
        ready = await exchange.rounds_ready.receive()
        exchange.mixed()
        self._note_mixed(ready, mixed)
        log.info(
            "round_without_exchange",
            round=ready.gossip_step // self._options.gossip_steps,
            accuracy=round(mixed.accuracy, 4),
            metric=progress.metric,
            duration_s=round(progress.round_s, 3),
            saved=self.supervisor.note_saved(mixed.saved),
        )
        self._hooks.on_round()

    async def _begin_with_newest(
        self, opened: TrainerOpened, newest: Callable[[TrainerOpened, IsAdmitted], Awaitable[StartingSnapshot | None]]
    ) -> TrainerOpened:
        """Replace the initial model with the swarm's newest model, if `newest` finds one."""
        self.progress.wait_for(Wait.NEWEST_MODEL)
        beginning = await newest(opened, self._is_admitted)
        self.progress.enter("starting")
        if beginning is None:
            log.info("begins_with_initial_model")
            return opened
        try:
            next_round = (beginning.round + 1) * self._options.gossip_steps
            mixed = await self.supervisor.call(requests.Adopt(beginning.path, next_round))
        except TrainerError:  # already logged; the next request opens a new trainer
            return opened
        await self._note_adopted(mixed)
        log.info("begins_with_newest_model", round=mixed.round, accuracy=mixed.accuracy)
        return msgspec.structs.replace(opened, round=mixed.round, resumed=True, accuracy=mixed.accuracy)

    async def _is_admitted(self, path: Path, manifest: Manifest) -> bool:
        try:
            return not (await self.supervisor.call(requests.CheckSnapshot(path, manifest))).reason
        except TrainerError:
            return False

    async def _write_snapshot(self, request: TrainerRequest[SnapshotWritten], round: int) -> SnapshotWritten:
        """Have the trainer write a snapshot, and add it to the content store. `sha256` becomes its digest there."""

        async def write_and_add() -> SnapshotWritten:  # one turn of the trainer, so that no check runs in between
            trained = await self._executor.do(request)
            describe = self._hooks.describe(trained, round)
            digest = await self._node.snapshot_cache.add_own(trained.path, describe, trained.chunks)
            if trained.difference is not None and isinstance(self.exchange, StreamExchange):
                await self.exchange.keep_difference(trained.difference)
            return msgspec.structs.replace(trained, sha256=digest)

        return await self.supervisor.retry_until_done(write_and_add)

    async def _mix(self, exchange: RoundExchange, ready: RoundReady, degree: int) -> Mixed:
        slots = tuple(
            Slot(exchange.received_file(s.manifest), s.manifest, s.age_rounds, s.summand) for s in ready.slots
        )
        site = exchange.paced(self._weighting(exchange.core))
        if (trained := self.progress.trained) is not None and trained.samples is not None:
            site = self.sites.in_round(trained.samples, {slot.peer: slot.manifest.samples for slot in ready.slots})
        mix = requests.Mix(ready.gossip_step, ready.next_gossip_step, degree, slots, site, ready.has_more_hops)
        mixed = await self.supervisor.attempt(mix)
        if mixed is not None:
            return mixed
        log.warning("mixing_without_neighbours", round=ready.gossip_step, num_slots=len(slots))
        return await self.supervisor.retry_until_done(msgspec.structs.replace(mix, slots=()))

    async def _check_snapshots(self, exchange: RoundExchange) -> None:
        """Queue each received snapshot for the trainer at once, so that no check waits for later local steps."""
        places = trio.Semaphore(MAX_CHECKS)
        async with trio.open_nursery() as nursery:
            async for check in exchange.checks:
                await places.acquire()
                nursery.start_soon(self._check, exchange, check, places)

    async def _check(self, exchange: RoundExchange, check: CheckModel, places: trio.Semaphore) -> None:
        exchange.checked(check, await exchange.verdict(check, self.supervisor))
        places.release()
