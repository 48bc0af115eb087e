"""The merge of all members after the last round: `MergeShell` for both kinds, and the plain `GroupMergeShell`.

    last round ─▶ frozen copy ─▶ GroupCore ──digests of models──▶ all members
                                   │ ▲
                   FetchParts ─────┤ │ fetched and admitted
                                   ▼ │
                  GroupDecided ─▶ the trainer writes the mean of exactly these models

Messages reach all members, with or without a link. They leave only after the core's journal is saved. Each member's
model is a *part*. Parts are fetched from their owner or another member, and stay in the content store across restarts.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, Protocol

import msgspec
import structlog
import trio

from peer.core.interface import Core
from peer.core.merge.group import (
    FetchParts,
    FreezePart,
    GroupConfig,
    GroupCore,
    GroupDecided,
    GroupEvent,
    GroupMisbehaved,
)
from peer.core.merge.journal import GroupJournal
from peer.core.merge.messages import MAX_GROUP, MergePart
from peer.core.messages import Message, PeerId
from peer.core.timers import UniformSource
from peer.learning.protocols.transfers import MAX_TRIES, ModelTransfers
from peer.learning.protocols.write_ahead import WriteAheadSender
from peer.learning.trainer_supervisor import DISK_RETRY
from peer.node.node import Node
from peer.store.record import read_record

MAX_FETCHES = 8  # at once

log = structlog.get_logger()


class AgreedModels(NamedTuple):
    """The models to average, in the agreed order, and the `MergePart.rows` of each."""

    paths: tuple[Path, ...] = ()
    rows: tuple[int, ...] = ()
    authors: tuple[PeerId, ...] = ()  # only of a secret merge, before which no model has learned from another


class JournaledCore(Core, Protocol):
    """A core with a journal."""

    def journal(self) -> msgspec.Struct:
        """Return the state that must survive a crash."""


class MergeShell[C: JournaledCore](ABC):
    """One member's side of a merge. `record` is the file of the journal; `on_read` is called after it was read."""

    journal_type: ClassVar[type[msgspec.Struct]]

    def __init__(
        self, node: Node, transfers: ModelTransfers, *, record: Path, rng: UniformSource, on_read: Callable[[], None]
    ) -> None:
        self._node = node
        self._transfers = transfers
        self._record = record
        self._rng = rng
        self._on_read = on_read
        self._core: C | None = None
        self._sender: WriteAheadSender[msgspec.Struct]  # set by `run`
        self._fetched: set[bytes] = set()
        self._places = trio.CapacityLimiter(MAX_FETCHES)

    @property
    def counters(self) -> Counter[str]:
        return self._core.counters if self._core is not None else Counter()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Take part, and keep answering afterwards. Calls `started()` once messages can be received."""
        written = await self._node.offload(read_record, self._record, self.journal_type) or self.journal_type()
        self._sender = WriteAheadSender(
            self._node,
            self._record,
            written,
            record=lambda: written if self._core is None else self._core.journal(),
            send=self.send,
            rng=self._rng,
            stalled="last_exchange_waits_for_the_disk",
        )
        self._on_read()
        await self.begin(written)
        task_status.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sender.run)
            while True:
                if self._core is not None:
                    self.meet(self._core)
                self._node.flush()
                await self._node.view_changed.wait()

    @abstractmethod
    def meet(self, core: C) -> None:
        """Pass the current members to the core."""

    @abstractmethod
    async def begin(self, written: Any) -> None:
        """Create and start `_core` from the saved journal, which may be empty."""

    @abstractmethod
    async def parts(self) -> AgreedModels:
        """Wait for the next result. It has no models if the merge has failed, and the device then keeps its model."""

    @abstractmethod
    def do(self, core: C, event: Any) -> None:
        """Handle one event of the core."""

    # Calls of `SideShell`, which `RoundExchange` forwards -------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Drop messages until the core exists. The sender repeats them."""
        if self._core is not None:
            self._core.receive_message(message, sender, now)

    def get_timer(self) -> float | None:
        return self._core.get_timer() if self._core is not None else None

    def handle_timer(self, now: float) -> None:
        if self._core is not None:
            self._core.handle_timer(now)

    def act(self, now: float) -> None:
        core = self._core
        if core is None:
            return
        while (event := core.next_event()) is not None:
            self.do(core, event)
        self._sender.queue(core.messages_to_send(now))

    def send(self, peer: PeerId, message: Message) -> None:
        """Send a message whose journal is saved."""
        self._node.send_to_member(peer, message)

    # Parts ------------------------------------------------------------------------------------------------------------

    def release_except(self, wanted: Iterable[bytes]) -> None:
        """Release the fetched parts that are not `wanted`, so that many ballots need no more disk space than one."""
        useless = self._fetched - {*wanted}
        for digest in sorted(useless):
            self._transfers.release(digest)
        self._fetched -= useless

    async def fetch(self, parts: Sequence[MergePart], members: Collection[PeerId]) -> list[PeerId]:
        """Fetch the missing parts, and return the owners of those that failed."""
        lacking: list[PeerId] = []

        async def get(part: MergePart) -> None:
            async with self._places:
                is_here = await self._fetch_part(part, members)
            if is_here:
                self._fetched.add(part.vectors)
            else:
                lacking.append(part.peer)

        async with trio.open_nursery() as nursery:
            for part in parts:
                nursery.start_soon(get, part)
        return sorted(lacking)

    async def fetch_all(self, parts: Sequence[MergePart], members: Collection[PeerId]) -> None:
        """Fetch parts that a majority has, retrying until all have arrived."""
        failures = 0
        while await self.fetch(parts, members):
            await trio.sleep(DISK_RETRY.delay(failures, self._rng))
            failures += 1

    async def _fetch_part(self, part: MergePart, members: Collection[PeerId]) -> bool:
        membership = self._node.membership
        others = [peer for peer in members if peer not in (part.peer, membership.own_id)]
        for provider in (part.peer, *others)[:MAX_TRIES]:
            if self._transfers.holds(part.vectors):
                return True
            if provider == membership.own_id:
                continue
            if await self._node.links.reach(provider, membership.addresses_of(provider)):
                await self._transfers.fetch(part.vectors, provider, durable=True)
        return self._transfers.holds(part.vectors)


class GroupMergeShell(MergeShell[GroupCore]):
    """The plain merge. `freeze()` adds the final model to `transfers` and returns its digest.

    `epoch` distinguishes this merge from an earlier one, after which rounds were added. `rows` is as in `MergePart`.
    """

    journal_type = GroupJournal

    def __init__(
        self,
        node: Node,
        transfers: ModelTransfers,
        freeze: Callable[[], Awaitable[bytes]],
        *,
        record: Path,
        rng: UniformSource,
        epoch: int = 0,
        rows: int = 0,
        config: GroupConfig | None = None,
        on_read: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(node, transfers, record=record, rng=rng, on_read=on_read)
        self._freeze = freeze
        self._epoch = epoch
        self._rows = rows
        self._config = config or GroupConfig()
        self._settled = trio.Event()
        self._result = GroupJournal()
        self._fetching_ballot = trio.CancelScope()
        self._fetching_result = trio.CancelScope()

    async def begin(self, written: GroupJournal) -> None:
        own, now = self._node.membership.own_id, trio.current_time()
        if written.epoch != self._epoch:
            written = GroupJournal()
        self._core = core = GroupCore(self._config, own, rng=self._rng, now=now, journal=written, rows=self._rows)
        await self._transfers.regain({written.vectors, *(part.vectors for part in written.parts)})
        if core.journal().is_settled:
            self._has_settled(core)
        elif core.journal().epoch != self._epoch:
            members = sorted({own, *self._node.membership.learners()})
            if len(members) > MAX_GROUP:
                log.warning("too_many_for_a_group", num_members=len(members), most=MAX_GROUP)
                self._settled.set()
            else:
                core.begin(self._epoch, members, now)

    async def parts(self) -> AgreedModels:
        """A newer result replaces the one that is being fetched."""
        while True:
            await self._settled.wait()
            self._settled, result = trio.Event(), self._result
            with trio.CancelScope() as self._fetching_result:
                await self.fetch_all(result.parts, result.members)
                paths = tuple(self._transfers.path(part.vectors) for part in result.parts)
                return AgreedModels(paths, tuple(part.rows for part in result.parts))

    def meet(self, core: GroupCore) -> None:
        membership = self._node.membership
        core.meet({membership.own_id, *membership.learners()}, trio.current_time())

    def _has_settled(self, core: GroupCore) -> None:
        self._fetching_result.cancel()
        self._result = core.journal()
        self._settled.set()
        self.meet(core)

    def do(self, core: GroupCore, event: GroupEvent) -> None:
        match event:
            case FreezePart():
                self._node.nursery.start_soon(self._give, core)
            case FetchParts(ballot=ballot, parts=parts):
                self._fetch_ballot(core, ballot, parts)
            case GroupDecided(parts=parts):
                log.info("last_exchange_settled", num_models=len(parts))
                self._has_settled(core)
            case GroupMisbehaved(peer=peer, kind=kind):
                self._node.punish(peer, kind)

    async def _give(self, core: GroupCore) -> None:
        core.frozen(await self._freeze(), trio.current_time())
        self._node.flush()

    def _fetch_ballot(self, core: GroupCore, ballot: int, parts: tuple[MergePart, ...]) -> None:
        journal = core.journal()
        self.release_except({journal.vectors, *(part.vectors for part in (*journal.parts, *parts))})
        self._fetching_ballot.cancel()  # no peer can make this device fetch for two ballots at once
        self._fetching_ballot = scope = trio.CancelScope()

        async def fetch() -> None:
            with scope:
                lacking = await self.fetch(parts, journal.members)
                if not scope.cancel_called:
                    core.fetched(ballot, lacking, trio.current_time())
                    self._node.flush()

        self._node.nursery.start_soon(fetch)
