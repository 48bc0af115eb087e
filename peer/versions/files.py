"""Keeps the version log and its models on disk, and fetches them from other members.

pin "version log"       every entry, so that members can fetch it
pin "version N"         the current version, and the newest ones in `VERSIONS_SHARE` of the store
pin "proposed version"  the entry and the model that this device has accepted
pin "provisional version"  the entries and models of the newest one, and of the default
pin "next version"      models that are offered, merged or evaluated
pin "last model of all sites", "awaits a lost site"  see `peer.core.versions.joint`
pin "set aside"         the versions of the last branch that this device has given up
no pin                  older versions and the history; the store evicts them when it needs room
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from peer.core.messages import PeerId
from peer.core.versions.history import least_needed
from peer.core.versions.log import LogEntry, Version, VersionLog
from peer.errors import FetchError, NetError
from peer.identity import Identity
from peer.net.content.download import FetchProgress, FetchSpec
from peer.node.node import Node
from peer.store.content_folder import as_store_errors
from peer.store.content_index import PROVISIONAL_VERSION, VERSION_LOG
from peer.store.content_objects import StoredObject
from peer.store.dag import Root, root_cid, sign_root
from peer.store.record import write_record
from peer.system.atomic import atomic_write
from peer.train.client.requests import OutgoingFile
from peer.versions.ledger import LEDGER_FILE, read_ledger

VERSIONS_SHARE, HISTORY_SHARE = 1 / 4, 1 / 8  # of `store.content_bytes`
MAX_HISTORY = 12
MAX_PROVIDERS = 6  # that one fetch tries
MAX_ENTRY_BYTES = 2 * 1024**2
SET_ASIDE = "set aside"
HISTORY = "history"  # the name of its models

OnProgress = Callable[[FetchProgress], None]


class VersionFiles:
    """The ledger in `state_folder`, and the files in the node's store. Methods raise `StoreError` if the disk fails."""

    def __init__(self, node: Node, identity: Identity, state_folder: Path) -> None:
        self.state_folder = state_folder
        self.ledger = read_ledger(state_folder)
        self._node = node
        self._store = node.store
        self._offload = node.offload
        self._identity = identity
        self._writing = trio.Lock()

    @property
    def max_bytes(self) -> int:
        return self._store.max_bytes

    async def update_ledger(self, **changes: Any) -> None:
        """Change fields of the ledger, durably."""
        async with self._writing:
            ledger = msgspec.structs.replace(self.ledger, **changes)
            if ledger != self.ledger:
                with trio.CancelScope(shield=True):
                    await self._offload(write_record, self.state_folder / LEDGER_FILE, ledger)
                self.ledger = ledger

    async def fetch(
        self,
        digest: bytes,
        holders: Iterable[PeerId],
        pin: str,
        max_bytes: int,
        on_progress: OnProgress = lambda _: None,
    ) -> StoredObject:
        """Pin a file durably. If it is missing, download it from `holders` or a linked member. Raises `NetError`."""
        if await self._offload(self._store.info, digest) is None:
            await self._download(FetchSpec(digest, max_bytes=max_bytes), holders, on_progress)
        await self._offload(self._store.pin, digest, pin)
        stored: StoredObject = await self._offload(self._store.get, digest)
        return stored

    async def _download(self, wanted: FetchSpec, holders: Iterable[PeerId], on_progress: OnProgress) -> None:
        links = self._node.links
        membership = self._node.membership
        nearest = sorted(holders, key=lambda peer: not links.is_linked(peer))[:MAX_PROVIDERS]
        cause = "no member is connected"
        for peer in dict.fromkeys([*nearest, *links.peers()[:MAX_PROVIDERS]]):
            if peer != membership.own_id and await links.reach(peer, membership.addresses_of(peer)):
                try:
                    await self._node.fetcher.fetch(wanted, [peer], on_progress=on_progress)
                except FetchError as error:
                    cause = str(error)
                else:
                    return
        raise NetError(f"{root_cid(wanted.digest)} could not be fetched: {cause}")

    async def pinned(self, pin: str) -> list[StoredObject]:
        objects: list[StoredObject] = await self._offload(self._store.objects, pin)
        return objects

    async def release(self, pin: str, *, keep: Collection[bytes] = ()) -> None:
        """Remove a pin from all files except `keep`. Delete those that have no other pin."""
        for stored in await self.pinned(pin):
            if stored.digest not in keep:
                await self._offload(self._store.unpin, stored.digest, pin)
                await self._node.snapshot_cache.forget(stored.digest)

    # Entries ----------------------------------------------------------------------------------------------------------

    async def add_entry(self, content: bytes, pin: str) -> bytes:
        """Store an encoded entry, and return its digest. The digest is the same on all devices."""

        def add() -> StoredObject:
            path = self.state_folder / "version-entry"
            atomic_write(path, content, durable=False)
            describe = partial(msgspec.structs.replace, name=VERSION_LOG)
            stored = self._store.add_file(path, describe, in_place=False, pinned=pin)
            with as_store_errors(path):
                path.unlink()
            return stored

        stored: StoredObject = await self._offload(add)
        return stored.digest

    async def fetch_entry(self, digest: bytes, holders: Iterable[PeerId], pin: str) -> tuple[LogEntry, bytes]:
        """Return an entry and its bytes. Raises `NetError`, also if it is unreadable."""
        stored = await self.fetch(digest, holders, pin, MAX_ENTRY_BYTES)
        await self.sha256(digest)
        with as_store_errors(stored.path):
            content: bytes = await self._offload(stored.path.read_bytes)
        try:
            return msgspec.msgpack.decode(content, type=LogEntry), content
        except (ValueError, RecursionError) as error:
            raise NetError(f"{stored.cid} is not an entry of the version log: {error}") from error

    async def offer_entries(self) -> None:
        """Add the ledger's entries that the store has lost."""
        present = {stored.digest for stored in await self.pinned(VERSION_LOG)}
        for digest, content in self.ledger.entries:
            if digest not in present:
                await self.add_entry(content, VERSION_LOG)

    # Models -----------------------------------------------------------------------------------------------------------

    async def add_model(
        self, written: OutgoingFile, name: str, round: int, space: bytes, pin: str | None
    ) -> StoredObject:
        """Move a model from the trainer into the store. A pinned one becomes durable only with the next `fetch`."""

        def describe(outline: Root) -> Root:
            swarm = self._node.membership.config.swarm
            root = msgspec.structs.replace(outline, kind="snapshot", name=name, swarm=swarm, space=space, round=round)
            return sign_root(self._identity, root)

        def move() -> StoredObject:
            add = partial(self._store.add_file, written.path, describe, in_place=False, is_final=True)
            try:
                return add(chunks=written.chunks, pinned=pin, durable=pin is None)
            finally:
                with as_store_errors(written.path):
                    written.path.unlink(missing_ok=True)

        stored: StoredObject = await self._offload(move)
        return stored

    async def sha256(self, digest: bytes) -> bytes:
        """Verify a stored file, and return its hash."""
        found: bytes = await self._offload(self._store.check, digest)
        return found

    async def keep_version(self, version: Version, holders: Iterable[PeerId]) -> StoredObject:
        return await self.fetch(version.model, holders, pin_of(version), version.size_bytes)

    async def keep_versions(self, log: VersionLog, current: Version, holders: Collection[PeerId]) -> None:
        """Pin the current version, the default and the newest ones that fit. Unpin the others. Raises `NetError`."""
        needed = dict.fromkeys([current, log.default or current])
        room = max(len(needed), int(VERSIONS_SHARE * self.max_bytes) // max(1, current.size_bytes))
        wanted = list(dict.fromkeys([*needed, *reversed(log.versions.values())]))
        for version in wanted[room:]:
            await self._offload(self._store.unpin, version.model, pin_of(version))
        for version in wanted[:room]:
            await self.keep_version(version, holders)

    async def set_aside(self, versions: Collection[Version]) -> None:
        """Keep the stored models of these versions apart from those of the log. Earlier such models lose their pin."""
        models = {version.model for version in versions}
        for stored in await self.pinned(SET_ASIDE):
            if stored.digest not in models:
                await self._offload(self._store.unpin, stored.digest, SET_ASIDE)
        for version in versions:
            stored = await self._offload(self._store.info, version.model)
            if stored is not None and pin_of(version) in stored.pins:
                await self._offload(self._store.pin, version.model, SET_ASIDE)
                await self._offload(self._store.unpin, version.model, pin_of(version))

    async def history(self) -> list[StoredObject]:
        """Return this device's earlier models, oldest first."""
        objects: list[StoredObject] = await self._offload(self._store.objects)
        own = self._identity.public_key
        found = [stored for stored in objects if (stored.root.name, stored.root.author) == (HISTORY, own)]
        return sorted(found, key=lambda stored: stored.root.round)

    def _has_room_for(self, history: Iterable[StoredObject]) -> bool:
        return sum(stored.root.size_bytes for stored in history) <= HISTORY_SHARE * self.max_bytes

    async def thin_history(self) -> None:
        """Remove models from the history until it fits. Those that a user has pinned stay."""
        history = [stored for stored in await self.history() if not stored.pins]
        while len(history) > MAX_HISTORY or not self._has_room_for(history):
            dropped = history.pop(least_needed([stored.root.round for stored in history]))
            await self._node.snapshot_cache.forget(dropped.digest)


def pin_of(version: Version) -> str:
    """Return the pin that keeps a version in the store."""
    return f"version {version.number}" if version.number else PROVISIONAL_VERSION
