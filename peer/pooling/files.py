"""Keeps the pooled results in the state folder, and moves them and the sites' values through the content store."""

from collections.abc import Iterable
from functools import partial
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from peer.core.messages import PeerId
from peer.core.pooling.posts import PoolHead
from peer.core.pooling.results import MAX_TOTAL_BYTES, MAX_VALUE_BYTES, PoolResult
from peer.errors import NetError
from peer.node.node import Node
from peer.store.content_folder import as_store_errors
from peer.store.content_index import POOLED_VALUES
from peer.store.pooled import read_pooled
from peer.store.record import write_record
from peer.store.state_files import POOLED_FILE
from peer.system.atomic import atomic_write
from peer.versions.files import VersionFiles


class PoolFiles:
    """The files of one device. Methods raise `StoreError` if the disk fails, and `NetError` if a download does."""

    def __init__(self, node: Node, files: VersionFiles) -> None:
        self.record = read_pooled(files.state_folder)
        self._store = node.store
        self._offload = node.offload
        self._files = files
        self._writing = trio.Lock()
        self._head = PoolHead()

    @property
    def results(self) -> dict[str, PoolResult]:
        return {result.call.name: result for result in self.record.results}

    async def update(self, **changes: Any) -> None:
        """Change fields of the record, durably."""
        async with self._writing:
            record = replace(self.record, **changes)
            if record != self.record:
                with trio.CancelScope(shield=True):
                    await self._offload(write_record, self._files.state_folder / POOLED_FILE, record)
                self.record = record

    async def offer_results(self) -> PoolHead:
        """Put the results into the store, also if it has lost them. Their file has one name on all devices."""
        results = self.record.results
        if results and (len(results) != self._head.length or not await self.has(self._head.file)):
            self._head = PoolHead(len(results), await self.add(msgspec.msgpack.encode(results)))
        return self._head

    async def has(self, file: bytes) -> bool:
        return await self._offload(self._store.info, file) is not None

    async def add(self, content: bytes) -> bytes:
        """Pin a new file, and return its digest."""

        def add() -> bytes:
            path = self._files.state_folder / f"{POOLED_FILE}.part"
            atomic_write(path, content, durable=False)
            describe = partial(replace, name=POOLED_VALUES)
            stored = self._store.add_file(path, describe, in_place=False, pinned=POOLED_VALUES)
            with as_store_errors(path):
                path.unlink()
            return stored.digest

        digest: bytes = await self._offload(add)
        return digest

    async def keep_only(self, files: Iterable[bytes]) -> None:
        await self._files.release(POOLED_VALUES, keep=set(files))

    async def fetch(self, file: bytes, holders: Iterable[PeerId], max_bytes: int = MAX_VALUE_BYTES) -> bytes:
        stored = await self._files.fetch(file, holders, POOLED_VALUES, max_bytes)
        await self._files.sha256(file)
        with as_store_errors(stored.path):
            content: bytes = await self._offload(stored.path.read_bytes)
        return content

    async def fetch_results(self, head: PoolHead, holders: Iterable[PeerId]) -> tuple[PoolResult, ...]:
        content = await self.fetch(head.file, holders, MAX_TOTAL_BYTES + MAX_VALUE_BYTES)  # with names and sites
        try:
            return msgspec.msgpack.decode(content, type=tuple[PoolResult, ...])
        except (ValueError, RecursionError) as error:
            raise NetError(f"a member's pooled results are unreadable: {error}") from error
