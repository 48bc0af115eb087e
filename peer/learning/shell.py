"""The parts that all exchange protocols of the daemon share.

A *core* (`peer/core/`) makes the decisions of a protocol and does no I/O. A *shell* does the I/O and decides nothing.

    node ── link, message, timer ──▶ core ── events ───▶ shell.do ───▶ trainer, content store
                                          ── messages ─▶ shell.send ─▶ links

`CoreShell` is the base class of the shells; the simulator has the same in `netsim/virtual/exchanges/shell.py`.
`Learning` is the interface of the learning loops. `ModelTransfers` stores and fetches models. `WriteAheadSender` saves
a protocol's state before its messages leave.
"""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar

import msgspec
import structlog
import trio

from peer.admission.settings import ROUND
from peer.core.messages import Core, Linked, Message, PeerId, Want
from peer.core.timing import Backoff, Uniform
from peer.errors import FetchError, StoreError
from peer.identity import public_key_of
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import DISK_RETRY, Progress, TrainerSupervisor
from peer.net.content.download import Wanted
from peer.node.node import Node, num_kept
from peer.state.schema import read
from peer.store.content import Describe
from peer.store.content_index import EXCHANGE, newest_for
from peer.store.content_objects import Stored
from peer.store.dag import Root
from peer.store.record import write_record
from peer.train.requests import Admit

LOOK_S = 2.0  # between two checks whether other members have started to train
MEETING_S = 60.0  # a daemon has met all online members this long after its start
MAX_TRIES = 4  # of one fetch, because a provider may be busy
RETRY = Backoff(base_s=0.2, cap_s=5.0)
KEPT_RELEASED = 8  # released models that stay in the store

C = TypeVar("C", bound=Core)
R = TypeVar("R", bound=msgspec.Struct)

log = structlog.get_logger()


class Learning(Protocol):
    """The learning loop of one protocol, as the daemon sees it."""

    supervisor: TrainerSupervisor
    progress: Progress
    sites: Sites

    @property
    def round(self) -> int:
        """The current round of the method: of this device, or of the swarm as far as it is known."""

    @property
    def counters(self) -> Counter[str]:
        """Counts of events, for the status and the metrics."""

    async def run(self) -> None:
        """Learn, then keep serving. Only cancellation ends this, after the state is saved."""


async def enough_learners(node: Node, sites: Sites, number: int, progress: Progress) -> None:
    """Wait until `number` members are ready to train, this one included, or until another member has started.

    The second condition keeps a new device from waiting for members that have left permanently.
    """
    sites.publish(progress.samples)
    while (ready := sites.num_ready()) < number and not _has_begun(node):
        progress.state, progress.waiting_for = "waiting", f"members: {ready} of {number}"
        await sites.changed(LOOK_S)


async def others_met(node: Node, number: int, started_at: float, progress: Progress) -> None:
    """Wait until `node` knows `number` members with a trainer, itself included, but at most `MEETING_S` from the start.

    A daemon that has just started knows no members yet, and would otherwise merge alone.
    """
    with trio.move_on_at(started_at + MEETING_S):
        while (known := len(node.membership.learners())) < number:
            progress.state, progress.waiting_for = "waiting", f"members: {known} of {number}"
            await node.view_changed.wait()


def _has_begun(node: Node) -> bool:
    """Return whether another online member reports a round above 0 in the shared state."""
    membership, state = node.membership, node.state
    if state is None:
        return False
    others = [public_key_of(peer) for peer in membership.learners() if peer != membership.own_id]
    rounds = [state.documents.entries(author).get(ROUND) for author in others]
    return any(read(*ROUND, round) > 0 for round in rounds if round is not None)


class CoreShell(ABC, Generic[C]):
    """Connects `core` to a running `node`. Implements `peer.node.node.Shell`, which describes the node's calls."""

    def __init__(self, node: Node, core: C) -> None:
        self.core = core
        self._node = node

    @property
    def counters(self) -> Counter[str]:
        return self.core.counters

    @abstractmethod
    def do(self, event: Any, now: float) -> None:
        """Handle one event of the core."""

    def send(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        for peer, message in messages:
            self._node.tell(peer, message)

    def more_timers(self) -> Sequence[float | None]:
        """Return the times at which the shell itself needs `handle_timer`."""
        return ()

    # Calls from the node --------------------------------------------------------------------------------------------

    def link_up(self, peer: PeerId, now: float) -> None:
        core: object = self.core
        if isinstance(core, Linked):
            core.link_up(peer, now)

    def link_down(self, peer: PeerId, now: float) -> None:
        core: object = self.core
        if isinstance(core, Linked):
            core.link_down(peer, now)

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        """Do nothing, because not every core has neighbours."""

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        self.core.receive_message(message, sender, now)

    def get_timer(self) -> float | None:
        timers = (self.core.get_timer(), *self.more_timers())
        return min((timer for timer in timers if timer is not None), default=None)

    def handle_timer(self, now: float) -> None:
        self.core.handle_timer(now)

    def act(self, now: float) -> None:
        while (event := self.core.next_event()) is not None:
            self.do(event, now)
        self.send(self.core.messages_to_send(now))

    def gives(self, peer: PeerId, want: Want) -> bool | None:  # noqa: ARG002  the digest is enough to fetch a file
        return None


def unchanged(outline: Root) -> Root:
    """Leave a root block as it is: the `Describe` of files that need no description."""
    return outline


class ModelTransfers:
    """Stores local models for other members, and fetches and checks their models. Each has `size_bytes`.

    A message names a model by its digest. The receiver fetches the file, and its trainer checks it. Only then does the
    core see the message. A provider that sends wrong bytes or a rejected model is disconnected.

        trainer's file ──keep──▶ content store ──digest──▶ message ──▶ fetch ──▶ content store ──▶ check ──▶ core
                                       └─────────────── Want · chunks ─────────────────┘

    A model is pinned as `purpose` until it is released; no other code may use that purpose. The last few released
    models stay in the store for slow members. One model can be marked, and the daemon resumes from it after a restart.
    """

    def __init__(
        self,
        node: Node,
        supervisor: TrainerSupervisor,
        *,
        size_bytes: int,
        rng: Uniform,
        purpose: str = EXCHANGE,
    ) -> None:
        self._node, self._store, self._offload = node, node.store, node.offload
        self._supervisor = supervisor
        self._size_bytes = size_bytes
        self._rng = rng
        self._purpose = purpose
        self._mark = newest_for(purpose)
        self._marked: bytes | None = None
        self._held: dict[bytes, Path] = {}
        self._released: deque[bytes] = deque()  # oldest first; still in the store
        self._fetching: Counter[bytes] = Counter()  # two peers may send the same bytes at once
        self._removing = trio.Lock()

    def holds(self, digest: bytes) -> bool:
        """Return whether this model is stored and admitted."""
        return digest in self._held

    def path(self, digest: bytes) -> Path:
        return self._held[digest]

    async def keep(self, path: Path, describe: Describe, chunks: bytes = b"", *, durable: bool = False) -> bytes:
        """Add a finished file of the trainer to the store, and return its digest. Raises `StoreError`.

        The caller may remove the file afterwards, but must not change it. For `chunks`, see `ContentStore.add_file`.
        """
        add = partial(self._store.add_file, path, describe, in_place=False, is_final=True, chunks=chunks)
        stored: Stored = await self._offload(partial(add, pinned=self._purpose, durable=durable))
        self._held[stored.digest] = stored.path
        return stored.digest

    async def fetch(
        self, digest: bytes, provider: PeerId, *, durable: bool = False, is_wanted: Callable[[], bool] = lambda: True
    ) -> bool:
        """Fetch a model from a connected peer, have the trainer check it, and return whether it may be used.

        The check is skipped if `is_wanted()` is false after the download, because the trainer's time is scarce.
        """
        if digest in self._held:
            return True
        if self._node.layouts is not None and await self._node.layouts.differs(provider):
            return False
        async with self._removing:
            self._fetching[digest] += 1
        try:
            stored = await self._download(digest, provider, durable=durable)
            is_here = stored is not None and is_wanted() and await self._is_admitted(stored, provider)
        finally:
            self._fetching[digest] -= 1
            self._fetching = +self._fetching
        if stored is not None and not is_here:
            await self._remove(digest)
        return is_here

    async def _is_admitted(self, stored: Stored, provider: PeerId) -> bool:
        verdict = await self._supervisor.attempt(Admit(stored.path))
        reason = "crashes_trainer" if verdict is None else verdict.reason
        if reason:
            self._node.punish(provider, reason)
            return False
        self._held[stored.digest] = stored.path
        return True

    async def _download(self, digest: bytes, provider: PeerId, *, durable: bool) -> Stored | None:
        wanted = Wanted(digest, size_bytes=self._size_bytes, pinned=self._purpose, durable=durable)
        for attempt in range(MAX_TRIES):
            if attempt:
                await trio.sleep(RETRY.delay(attempt - 1, self._rng))
            try:
                return await self._node.fetcher.fetch(wanted, [provider])
            except (FetchError, StoreError) as error:
                log.info("fetch_failed", peer=provider, detail=str(error))
                if isinstance(error, FetchError) and error.misbehaved:
                    break
        return None

    def release(self, digest: bytes) -> None:
        if self._held.pop(digest, None) is None:
            return
        self._released.append(digest)
        if len(self._released) > num_kept(KEPT_RELEASED, self._size_bytes):
            self._node.nursery.start_soon(self._remove, self._released.popleft())

    async def mark(self, digest: bytes) -> None:
        """Mark the model to resume from after a restart, in place of the previous one. Raises `StoreError`."""
        await self._offload(self._store.pin, digest, self._mark)
        before, self._marked = self._marked, digest
        if before is not None and before != digest:
            await self._offload(self._store.unpin, before, self._mark)

    async def resume(self) -> Stored | None:
        """After a restart, hold and return the marked model, if there is one. Remove all other models."""
        objects = await self._offload(self._store.objects)
        marked = next((stored for stored in reversed(objects) if self._mark in stored.pins), None)
        for stored in objects:
            if stored is not marked and self._mark in stored.pins:  # a crash has interrupted `mark`
                with contextlib.suppress(StoreError):  # the next start tries again
                    await self._offload(self._store.unpin, stored.digest, self._mark)
            if stored is not marked and self._purpose in stored.pins:
                await self._remove(stored.digest)
        if marked is not None:
            self._marked = marked.digest
            self._held[marked.digest] = marked.path
        return marked

    async def regain(self, digests: Collection[bytes]) -> None:
        """After a restart, hold the stored models among `digests`. Remove all other models."""
        for stored in await self._offload(self._store.objects):
            if self._purpose in stored.pins:
                if stored.digest in digests:
                    self._held[stored.digest] = stored.path
                else:
                    await self._remove(stored.digest)

    async def _remove(self, digest: bytes) -> None:
        """Remove a model, unless it is still in use or pinned for another purpose."""
        async with self._removing:
            if digest not in self._held and digest not in self._released and not self._fetching[digest]:
                await self._offload(self._unpin_and_remove, digest)

    def _unpin_and_remove(self, digest: bytes) -> None:
        try:
            self._store.unpin(digest, self._purpose)
            stored = self._store.info(digest)
            if stored is not None and not stored.pins:
                self._store.remove(digest)
        except StoreError as error:
            log.info("snapshot_not_removed", error=str(error))  # a later cleanup removes it


class WriteAheadSender(Generic[R]):
    """Sends each message only after the state that it depends on is saved in the file `path`.

    `record()` returns the current state, and `written` is the state in the file. `on_written` is called after each
    write. Messages that are queued during a write share the next one. `stalled` is the log event of a failed write.
    """

    def __init__(
        self,
        node: Node,
        path: Path,
        written: R,
        *,
        record: Callable[[], R],
        send: Callable[[PeerId, Message], object],
        rng: Uniform,
        on_written: Callable[[R], None] = lambda _: None,
        stalled: str = "exchanges_wait_for_the_disk",
    ) -> None:
        self.unsent: deque[tuple[PeerId, Message]] = deque()
        self._node = node
        self._path = path
        self._written = written
        self._record = record
        self._send = send
        self._rng = rng
        self._on_written = on_written
        self._stalled = stalled
        self._queued = trio.Event()
        self._writing = trio.Lock()

    def queue(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        if messages:
            self.unsent += messages
            self._queued.set()

    async def run(self) -> None:
        """Write and send until cancelled."""
        while True:
            await self._queued.wait()
            self._queued = trio.Event()
            await self.write()

    async def write(self) -> None:
        """Save the current state, retrying until the disk accepts it. Then send the messages that it covers."""
        failures = 0
        async with self._writing:
            while True:
                num_messages, record = len(self.unsent), self._record()
                if record == self._written:
                    break
                try:
                    await self._node.offload(partial(write_record, self._path, record))
                except StoreError as error:
                    log.warning(self._stalled, error=str(error))
                    await trio.sleep(DISK_RETRY.delay(failures, self._rng))
                    failures += 1
                    continue
                self._written = record
                self._on_written(record)
                break
            for _ in range(num_messages):
                self._send(*self.unsent.popleft())
