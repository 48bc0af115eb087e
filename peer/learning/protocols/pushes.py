"""The protocol `pushes`: after each round of local steps, a device sends shares of its model and does not wait.

    mix received shares ─▶ local steps ─▶ give shares ─▶ mix received shares ─▶ ...          see `events.py`

After its last round a device continues without local steps, so that the models converge.
"""

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from peer.core.lockstep import Lockstep
from peer.core.messages import Digest, LoopProgress, Message, PeerId
from peer.core.push_sum import (
    MassEvent,
    MassMisbehaved,
    Parcel,
    PushSumCore,
    ShareArrived,
    ShareBudget,
    ShareDelivered,
    ShareRefunded,
)
from peer.core.timers import AGREE_UNITS, UniformSource, UnitTime
from peer.errors import StoreError, TrainerError
from peer.learning.protocols.events import (
    MIN_EXCHANGES,
    EventLearning,
    EventSettings,
    PushRecord,
    TrainerChanges,
    load_record,
)
from peer.learning.protocols.round_partners import RoundPartners
from peer.learning.protocols.transfers import ModelTransfers, unchanged
from peer.learning.protocols.write_ahead import WriteAheadSender
from peer.learning.shell import CoreShell
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.failures import EXCHANGES
from peer.train.client.event_requests import ApplyHandovers, Handover, SplitShares, StepsFinished
from peer.train.client.requests import Executor, TrainerOpened

log = structlog.get_logger()


class PushExchange(CoreShell[PushSumCore]):
    """The shell of `PushSumCore`. `record` is the file of its `PushRecord`, and `written` is its content.

        ShareBudget ──receivers──▶ PushSumCore ──Parcel: digest of a share──▶ links
                                     │ ▲        ModelTransfers ◀── bytes ──▶ receiver
        ShareArrived, ShareRefunded  ▼ │ share is admitted
                                   next `gather` ──▶ trainer

    `partners` draws the receivers of each round. Without it, `budget` draws them among the neighbours.
    """

    def __init__(
        self,
        node: Node,
        core: PushSumCore,
        budget: ShareBudget,
        time: UnitTime,
        transfers: ModelTransfers,
        changes: TrainerChanges[Handover],
        *,
        record: Path,
        written: PushRecord,
        rng: UniformSource,
        partners: RoundPartners | None = None,
    ) -> None:
        super().__init__(node, core)
        self.lockstep = Lockstep(rate=0.0)  # shares leave only after a round, so waiting brings none
        self.last_met: dict[PeerId, float] = {}
        self.senders: deque[PeerId] = deque(maxlen=MIN_EXCHANGES)
        self._budget = budget
        self._partners = partners
        self._time = time
        self._transfers = transfers
        self._changes = changes
        self._sender = WriteAheadSender(
            node,
            record,
            written,
            record=self._record,
            send=node.links.send,
            on_written=lambda record: changes.written(record.num_changes),
            rng=rng,
        )
        self._taken = list(written.taken)
        self._returned = list(written.returned)
        self._known = written.shares()  # the shares that `transfers` holds

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self.node.attach(self)
        task_status.started()
        await self._sender.run()

    # Calls from the node and events of the core ---------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Pass a `Parcel` to the core only after its share is fetched and admitted."""
        if isinstance(message, LoopProgress):
            self.lockstep.note_report(sender, message.epochs, now)
        elif not isinstance(message, Parcel):
            self.core.receive_message(message, sender, now)
        elif self.core.announce(message, sender):
            self.node.nursery.start_soon(self._fetch, message, sender)

    def do(self, event: MassEvent, now: float) -> None:
        match event:
            case ShareArrived(sender=peer, share=share):
                self._taken.append(share)
                self._budget.got()
                self.last_met[peer] = now
                self.senders.append(peer)
            case ShareRefunded(share=share):
                self._returned.append(share)
                self._budget.got()
            case ShareDelivered(receiver=peer):
                self.last_met[peer] = now
            case MassMisbehaved(peer=peer, kind=kind):
                self.node.punish(peer, kind)

    def send(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        self._sender.queue(messages)

    # Calls from the learning loop -----------------------------------------------------------------------------------

    async def gather(self) -> None:
        """Have the trainer mix the shares that have arrived or were refunded."""
        if self._taken or self._returned:
            returned, taken = tuple(self._returned), tuple(self._taken)
            self._returned, self._taken = [], []
            await self._change(Handover(self._changes.count + 1, self._at(), returned, taken))

    def drawn(self, turn: int) -> Sequence[PeerId]:
        """Return the receivers after round `turn`, and open links to the receivers of the next rounds."""
        if self._partners is None:
            return self._budget.drawn(self.node.ready_neighbours(), turn)
        return [peer for peer in self._partners.of(turn).receivers if self.node.is_ready(peer)]

    async def give(self, turn: int) -> None:
        """Give shares of the current model, if the budget allows it. Raises as `TrainerChanges.ask` does."""
        receivers = self._budget.receivers(self.drawn(turn), self.core)
        if not receivers:
            return
        split = await self._changes.ask(SplitShares(len(receivers), self._at()))
        share = await self._transfers.keep(split.path, unchanged, split.chunks, durable=True)
        self._known.add(share)
        now = trio.current_time()
        for peer in receivers:
            number = self.core.give(peer, share, now)
            assert number is not None, "only this method gives parcels, so there is still room"
            if not self.node.links.is_linked(peer):  # the link broke meanwhile
                self.core.cancel(peer, number, now)
        self._budget.given(len(receivers))
        await self._change(Handover(self._changes.count + 1, self._at(), num_given=len(receivers)))
        await self.node.offload(split.path.unlink)

    async def _change(self, change: Handover) -> None:
        """Save a change, and have the trainer apply it."""
        self._changes.commit(change)
        self.node.flush()
        await self._sender.write()
        await self._changes.settle()
        self._release_unused()

    def _at(self) -> float:
        return self._time.at(trio.current_time())

    # Shares ---------------------------------------------------------------------------------------------------------

    async def _fetch(self, parcel: Parcel, sender: PeerId) -> None:
        """Fetch the share of a parcel, then pass the parcel to the core or refuse it."""
        if await self._transfers.fetch(parcel.share, sender, durable=True):
            self._known.add(parcel.share)
            self.core.receive_message(parcel, sender, trio.current_time())
        else:
            self.core.refuse(sender, parcel)
        self.node.flush()

    def _release_unused(self) -> None:
        """Release the shares that the record no longer lists."""
        unused = self._known - self._record().shares()
        self._known -= unused
        for share in sorted(unused):
            self._transfers.release(share)

    def _record(self) -> PushRecord:
        return PushRecord(
            self.core.journal(),
            self._changes.pending,
            self._changes.count,
            tuple(self._taken),
            tuple(self._returned),
            self._budget.credit,
        )


def files_of(changes: Sequence[Handover], transfers: ModelTransfers) -> dict[Digest, Path]:
    """Return the paths of the shares in `changes`."""
    named = {share for change in changes for share in (*change.returned, *change.taken)}
    return {share: transfers.path(share) for share in sorted(named) if transfers.holds(share)}


class PushLearning(EventLearning[PushExchange]):
    """The learning loop of `pushes`. `make_core` and `make_budget` restore core and budget from the saved record."""

    def __init__(
        self,
        node: Node,
        executor: Executor,
        terms: EventSettings,
        *,
        make_core: Callable[[PushRecord], PushSumCore],
        make_budget: Callable[[PushRecord], ShareBudget],
        make_transfers: Callable[[TrainerSupervisor, TrainerOpened], ModelTransfers],
        time: UnitTime,
        partners: RoundPartners | None = None,
    ) -> None:
        super().__init__(node, executor, terms, time, make_transfers)
        self._make_core, self._make_budget = make_core, make_budget
        self._partners = partners

    @property
    def num_exchanges(self) -> int:
        return self.counters["parcels_taken"]

    async def _make_exchange(self, opened: TrainerOpened) -> tuple[TrainerChanges[Handover], PushExchange]:
        read = partial(load_record, self._terms.record, PushRecord, is_first_life=not opened.resumed)
        written = await self._node.offload(read)
        transfers = self._make_transfers(self.supervisor, opened)
        await transfers.regain(written.shares())
        pending = tuple(msgspec.structs.replace(change, at=0.0) for change in written.changes)  # the time restarts at 0
        changes = TrainerChanges(
            self.supervisor,
            self._executor,
            pending,
            written.num_changes,
            apply=lambda changes: ApplyHandovers(changes, files_of(changes, transfers)),
        )
        exchange = PushExchange(
            self._node,
            self._make_core(written),
            self._make_budget(written),
            self._time,
            transfers,
            changes,
            record=self._terms.record,
            written=written,
            rng=self._terms.rng,
            partners=self._partners,
        )
        return changes, exchange

    async def _steps(self, changes: TrainerChanges[Any]) -> StepsFinished | None:
        assert self.exchange is not None
        self.exchange.drawn(self.round)  # opens the links during the local steps
        await self.exchange.gather()
        return await super()._steps(changes)

    async def _round(self, changes: TrainerChanges[Any]) -> None:
        assert self.exchange is not None
        turn = self.round
        await super()._round(changes)
        await self._give(self.exchange, turn)

    async def _agree(self, changes: TrainerChanges[Any], exchange: PushExchange) -> None:
        for turn in itertools.count(self.round):
            await exchange.gather()
            await trio.sleep(max(self._time.unit_s, self._terms.rounds.interval_s))
            await self._give(exchange, turn)
            if (turn + 1 - self.round) % AGREE_UNITS == 0:
                await self._evaluate(changes)
                self._done()

    async def _give(self, exchange: PushExchange, turn: int) -> None:
        try:
            await exchange.give(turn)
        except (TrainerError, StoreError) as error:  # the next round tries again
            log.info("nothing_given", turn=turn, detail=str(error))
            self._node.notices.fail(EXCHANGES, error)
        else:
            self._node.notices.recover(EXCHANGES)
