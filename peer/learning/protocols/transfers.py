"""Offers this device's models, and fetches those of others, for the protocols without rounds."""

import contextlib
from collections import Counter, deque
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

import structlog
import trio

from peer.core.messages import PeerId
from peer.core.timers import Backoff, UniformSource
from peer.errors import FetchError, StoreError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.content.download import FetchSpec
from peer.node.node import Node
from peer.node.snapshot_cache import num_kept
from peer.status.failures import DOWNLOADS
from peer.store.content import Describe
from peer.store.content_index import EXCHANGE, newest_for
from peer.store.content_objects import StoredObject
from peer.store.dag import Root
from peer.train.client.requests import CheckSnapshot

MAX_TRIES = 4  # of one fetch, because a provider may be busy
RETRY = Backoff(base_s=0.2, cap_s=5.0)
KEPT_RELEASED = 8  # released models that stay in the store

log = structlog.get_logger()


def unchanged(outline: Root) -> Root:
    """Leave a root block as it is: the `Describe` of files that need no description."""
    return outline


class ModelTransfers:
    """Stores local models for other members, and fetches and checks their models. Each has `size_bytes`.

    A message names a model by its digest. The receiver fetches the file, and its trainer checks it. Only then does the
    core see the message. A provider that sends wrong bytes or a rejected model is disconnected.

        trainer's file ──keep──▶ content store ──digest──▶ message ──▶ fetch ──▶ content store ──▶ check ──▶ core
                                       └─────────── FileRequest · chunks ──────────────┘

    A model is pinned as `purpose` until it is released; no other code may use that purpose. The last few released
    models stay in the store for slow members. One model can be marked, and the daemon resumes from it after a restart.
    """

    def __init__(
        self,
        node: Node,
        supervisor: TrainerSupervisor,
        *,
        size_bytes: int,
        rng: UniformSource,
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
        stored: StoredObject = await self._offload(partial(add, pinned=self._purpose, durable=durable))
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

    async def _is_admitted(self, stored: StoredObject, provider: PeerId) -> bool:
        verdict = await self._supervisor.attempt(CheckSnapshot(stored.path))
        reason = "crashes_trainer" if verdict is None else verdict.reason
        if reason:
            self._node.punish(provider, reason)
            return False
        self._held[stored.digest] = stored.path
        return True

    async def _download(self, digest: bytes, provider: PeerId, *, durable: bool) -> StoredObject | None:
        wanted = FetchSpec(digest, size_bytes=self._size_bytes, pinned=self._purpose, durable=durable)
        for attempt in range(MAX_TRIES):
            if attempt:
                await trio.sleep(RETRY.delay(attempt - 1, self._rng))
            try:
                stored = await self._node.fetcher.fetch(wanted, [provider])
            except (FetchError, StoreError) as error:
                log.info("fetch_failed", peer=provider, detail=str(error))
                self._node.notices.fail(DOWNLOADS, error)
                if isinstance(error, FetchError) and error.misbehaved:
                    break
            else:
                self._node.notices.recover(DOWNLOADS)
                return stored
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

    async def resume(self) -> StoredObject | None:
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
