"""Decides how long the snapshots of recent rounds stay in the content store.

A snapshot is the model file that a device sends in one round.

    local     add_own ─▶ registered where the trainer wrote it ─▶ removed when `kept_own` newer ones exist
    deferred  add_name ─▶ perhaps add_own with that name ─▶ removed in the same way
    received  hold ─▶ put ─▶ release ─▶ kept for other members ─▶ removed when up to `KEPT_RECEIVED` newer ones exist

Between `hold` and `release` the file is open, so the store cannot evict it while the exchange needs it.
Received snapshots are keyed by manifest, not by digest, because two neighbours may send the same bytes.
"""

from collections import deque
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from peer.core.messages import Manifest
from peer.errors import StoreError
from peer.net.transport import Offload
from peer.store.chunks import Reader
from peer.store.content import ContentStore, Describe
from peer.store.content_objects import StoredObject

KEPT_OWN = 4  # by default, the exchange serves the newest two
KEPT_DIFFERENCES = 10  # an offer lists the newest eight
KEPT_RECEIVED = 8
KEPT_BYTES = 256_000_000  # limit for files that are kept only for other members

log = structlog.get_logger()


def num_kept(most: int, size_bytes: int) -> int:
    """Return how many files of this size to keep for others: `most` if they fit into `KEPT_BYTES`, but at least 2."""
    return max(2, min(most, KEPT_BYTES // max(1, size_bytes)))


class HeldSnapshot(NamedTuple):
    """A received snapshot. The store does not evict it while `reader` is open."""

    digest: bytes
    reader: Reader
    path: Path


class SnapshotCache:
    """The local and received snapshots in `store`. `offload` runs the store's blocking calls in a thread."""

    def __init__(self, store: ContentStore, offload: Offload) -> None:
        self._store = store
        self._offload = offload
        self.kept_own = KEPT_OWN  # how many local snapshots neighbours can still fetch
        self._own: dict[bytes, bytes] = {}  # the digest of each name, or b"" without a file; oldest first
        self._differences: deque[bytes] = deque()  # oldest first
        self._received: dict[Manifest, HeldSnapshot] = {}
        self._released: deque[bytes] = deque()  # received, and now kept only for other members; oldest first

    def is_own(self, digest: bytes) -> bool:
        return digest in self._own

    def name_of(self, digest: bytes) -> bytes | None:
        """Return the name that the manifest of a local snapshot has. Unless it was deferred, that is its digest."""
        return next((name for name, stored in self._own.items() if stored == digest), None)

    def add_name(self, name: bytes, nursery: trio.Nursery) -> None:
        """Count a local snapshot. Old files are removed in `nursery`, because a script waits for this call."""
        self._own.setdefault(name, b"")
        while len(self._own) > self.kept_own:
            if oldest := self._own.pop(next(iter(self._own))):
                nursery.start_soon(self.forget, oldest)

    async def add_own(
        self, path: Path, describe: Describe, chunks: bytes, nursery: trio.Nursery, name: bytes = b""
    ) -> bytes:
        """Register a snapshot that the trainer wrote, without copying it, and return its digest.

        `describe` and `chunks` are explained at `ContentStore.add_file`. Raises `StoreError` if the disk fails.
        `name` is that of a deferred snapshot.
        """
        add = partial(self._store.add_file, path, describe, in_place=True, durable=False, chunks=chunks)
        stored: StoredObject = await self._offload(add)
        self._own[name or stored.digest] = stored.digest
        self.add_name(name or stored.digest, nursery)
        return stored.digest

    async def add_difference(
        self, path: Path, nursery: trio.Nursery, num_kept: int = KEPT_DIFFERENCES, chunks: bytes = b""
    ) -> bytes:
        """Copy a change or a public copy's update into the store, and return its digest. Raises `StoreError`.

        A file that comes with the hashes of its `chunks` must never change, because it is only linked.
        """
        add = partial(self._store.add_file, path, in_place=False, durable=False, chunks=chunks, is_final=bool(chunks))
        stored: StoredObject = await self._offload(add)
        self._differences.append(stored.digest)
        while len(self._differences) > num_kept:
            nursery.start_soon(self.forget, self._differences.popleft())
        return stored.digest

    async def hold(self, stored: StoredObject) -> HeldSnapshot:
        """Open a received snapshot. Raises `StoreError` if it was already removed."""
        return HeldSnapshot(stored.digest, await self._offload(self._store.reader, stored.digest), stored.path)

    def put(self, manifest: Manifest, held: HeldSnapshot) -> None:
        """Keep a snapshot open until `release` is called with the same manifest."""
        self._received[manifest] = held

    def path(self, manifest: Manifest) -> Path:
        """Return the file of a snapshot. Valid between `put` and `release`."""
        return self._received[manifest].path

    def release(self, manifest: Manifest, *, is_of_use: bool, nursery: trio.Nursery) -> None:
        """Close a snapshot after the exchange. It is removed, unless it `is_of_use` to other members."""
        held = self._received.pop(manifest, None)
        if held is None:
            return
        if is_of_use:
            self.drop(held, nursery)
        else:
            held.reader.close()
            nursery.start_soon(self.forget, held.digest)

    def drop(self, held: HeldSnapshot, nursery: trio.Nursery) -> None:
        """Close a snapshot that this device no longer needs. The newest few stay for other members."""
        held.reader.close()
        self._released.append(held.digest)
        while len(self._released) > num_kept(KEPT_RECEIVED, held.reader.root.size_bytes):
            nursery.start_soon(self.forget, self._released.popleft())

    def close(self) -> None:
        for held in self._received.values():
            held.reader.close()
        self._received.clear()

    async def forget(self, digest: bytes) -> None:
        """Remove a file from the store, unless it is pinned or in use again."""
        if digest in self._own.values() or digest in self._differences:
            return
        if any(digest == held.digest for held in self._received.values()):
            return
        try:
            await self._offload(self._remove_unpinned, digest)
        except StoreError as error:
            log.info("snapshot_not_removed", error=str(error))

    def _remove_unpinned(self, digest: bytes) -> None:
        stored = self._store.info(digest)
        if stored is not None and not stored.pins:
            self._store.remove(digest)
