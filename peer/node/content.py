"""File transfers outside of rounds: `murmuration fetch` and `provide`, and the first model of a new member.

    fetch     Downloads a file from linked members and from the providers that the DHT lists, then pins it.
              If the file is already here, only its damaged chunks are downloaded.
    provide   Adds a file, pins it, makes it public and announces it in the DHT.
    point_to  Copies the newest local snapshot into the store, where the trainer cannot prune it, and sets the swarm's
              pointer in the DHT to it. This happens at most once a minute.
    newest    Reads the pointers, downloads the most credible snapshot and checks it like any received model.

Files that a user pinned are hashed once a day. Damaged or lost ones are downloaded again.
"""

import contextlib
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog
import trio

from peer.core.messages import Manifest, PeerId
from peer.core.routing.kademlia_records import SwarmPointer
from peer.errors import FetchError, IntegrityError, NetError, StoreError
from peer.identity import Identity
from peer.net.content.download import FetchProgress, FetchSpec
from peer.net.transport import Offload, Transport
from peer.node.discovery import Discovery
from peer.node.node import Node
from peer.status.content import (
    CallProgress,
    CidRequest,
    FetchResult,
    ModelList,
    ModelRow,
    OnProgress,
    model_list,
    row_of,
    unpin,
)
from peer.status.failures import PUBLIC_MODEL
from peer.store.content import ContentStore, Describe, add_provided
from peer.store.content_index import FETCHED, POINTED, PROVIDED, is_user_pin, newest_for
from peer.store.content_objects import StoredObject
from peer.store.dag import Root, parse_root_cid, root_cid, sign_root
from peer.train.client.requests import OutgoingFile, SnapshotWritten, TrainerOpened

KEPT_POINTED = 2  # a device that read the previous pointer may still be downloading
POINT_PAUSE_S = 60.0
MAX_DIALS = 8  # of providers, at once
MAX_ADDRESSES_TRIED = 4
DIAL_S = 10.0
LOOKUP_S = 30.0
JOIN_S = 10.0  # time to join the DHT, which may have no server at all
DOCUMENTS_S = 5.0  # time to wait for the members' documents
MAX_POINTERS_TRIED = 8
HOUR_S = 3600.0
CHECK_HOURS = 24
TRAINED_ALONE = newest_for("alone")  # the pin of this device's last model before it first mixed
FETCH_TRIES = 3  # a download is retried only if the last try made progress

log = structlog.get_logger()


class SwarmContent:
    """Implements `peer.status.content.ContentService` and maintains the swarm's pointer.

    `discovery` is None without a DHT. `member_pointers()` returns the pointers in the members' documents.
    `on_whole(cid)` is called when a file is complete and verified, so that a notice about its damage can end.
    """

    def __init__(
        self,
        node: Node,
        transport: Transport,
        store: ContentStore,
        identity: Identity,
        swarm: bytes,
        discovery: Discovery | None,
        *,
        member_pointers: Callable[[], Awaitable[list[SwarmPointer]]] | None = None,
        on_whole: Callable[[str], object] = lambda _cid: None,
        offload: Offload = trio.to_thread.run_sync,
    ) -> None:
        self._node = node
        self._transport = transport
        self._store = store
        self._identity = identity
        self._swarm = swarm
        self._discovery = discovery
        self._member_pointers = member_pointers
        self._on_whole = on_whole
        self._offload = offload
        self._request_ids = itertools.count(1)
        self._nursery: trio.Nursery | None = None
        self._newest: tuple[GetFile, Describe, int] | None = None
        self._news = trio.Event()
        self._pointed: list[bytes] = []  # oldest first
        self.newest_public: StoredObject | None = None  # the newest local snapshot that non-members may fetch

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Announce provided files, repair pinned ones and update the pointer, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await self._resume_offers()
            task_status.started()
            self._nursery.start_soon(self._keep_pinned)
            await self._follow_snapshots()

    # Commands --------------------------------------------------------------------------------------------------------

    async def fetch(self, digest: bytes, on_progress: OnProgress) -> FetchResult:
        """Download the file with this root digest, and pin it.

        Raises `NetError` if no peer has it, and `StoreError` if there is no room.
        """
        senders: set[PeerId] = set()

        def show(progress: FetchProgress) -> None:
            if progress.sender is not None:
                senders.add(progress.sender)
            done, total = progress.have_bytes, progress.size_bytes
            on_progress(CallProgress(done_bytes=done, total_bytes=total, providers=progress.num_providers))

        sha256, damage = await self._checked(digest, on_progress)
        if not sha256:
            on_progress(CallProgress(what="looking for providers"))
            try:
                await self._get(digest, show)
            except NetError as error:
                raise NetError(f"{error}; the copy here is damaged ({damage})" if damage else str(error)) from error
            sha256, worse = await self._checked(digest, on_progress)
            if not sha256:
                raise StoreError(
                    f"{root_cid(digest)} was fetched, and is damaged already ({worse}); is the disk failing?"
                )
        await self._offload(self._store.pin, digest, FETCHED)
        stored: StoredObject = await self._offload(self._store.get, digest)
        self._on_whole(stored.cid)
        return FetchResult(
            cid=stored.cid,
            path=str(stored.path),
            size_bytes=stored.root.size_bytes,
            name=stored.root.name,
            sha256=sha256,
            was_damaged=bool(damage),
            senders=tuple(sorted(senders)),
        )

    async def provide(self, path: Path, name: str) -> ModelRow:
        """Add a local file, pin it and make it public. The DHT announcement runs in the background."""
        stored: StoredObject = await self._offload(add_provided, self._store, path, name, self._identity)
        self._offer_to_all(stored.digest)
        return row_of(stored)

    async def unpin(self, wish: CidRequest) -> ModelRow:
        """Remove one pin or all pins. The file stays public only while it is provided or pointed to."""
        await self._offload(self._store.unpin, wish.digest, wish.reason)  # also for a lost file, which has no row
        row: ModelRow = await self._offload(unpin, self._store, wish)
        if not {PROVIDED, POINTED} & set(row.pins):
            self._node.public.pop(wish.digest, None)
            if self._discovery is not None:
                self._discovery.stop_providing(wish.digest)
        return row

    async def models(self) -> ModelList:
        found: ModelList = await self._offload(model_list, self._store)
        return found

    # Fetching --------------------------------------------------------------------------------------------------------

    async def _checked(self, digest: bytes, on_progress: OnProgress) -> tuple[str, str]:
        """Hash a stored file. Return (SHA-256 in hex, "") if it is intact, ("", reason) if damaged, else ("", "")."""

        def check() -> tuple[str, str]:
            stored = self._store.info(digest)
            if stored is None:
                return "", ""
            total_bytes = stored.root.size_bytes

            def note(done_bytes: int) -> None:
                on_progress(CallProgress(done_bytes=done_bytes, total_bytes=total_bytes, what="checking"))
                _end_if_cancelled()

            try:
                return self._store.check(digest, note).hex(), ""
            except IntegrityError as error:
                return "", str(error)

        found: tuple[str, str] = await self._offload(check)
        return found

    async def _get(
        self, digest: bytes, on_progress: Callable[[FetchProgress], None], size_bytes: int | None = None
    ) -> StoredObject:
        """Return a file, and download it first if it is missing or damaged."""
        if (await self._checked(digest, _ignore))[0]:
            known: StoredObject = await self._offload(self._store.get, digest)
            return known
        have_bytes = 0

        def note(progress: FetchProgress) -> None:
            nonlocal have_bytes
            have_bytes = max(have_bytes, progress.have_bytes)
            on_progress(progress)

        for tries in itertools.count(1):
            before = have_bytes
            wanted = FetchSpec(digest, next(self._request_ids), size_bytes, self._store.max_bytes, durable=True)
            try:
                return await self._node.fetcher.fetch(wanted, find=partial(self._find, digest), on_progress=note)
            except FetchError as error:
                if error.kind == "disk":
                    raise StoreError(error.detail) from error
                if tries == FETCH_TRIES or have_bytes == before:
                    raise NetError(f"{root_cid(digest)} could not be fetched: {_describe_failure(error)}") from error
        raise AssertionError("the loop above does not end")

    async def _find(self, digest: bytes, add: Callable[[PeerId], None]) -> None:
        """Call `add` for each linked member, then for each provider in the DHT as soon as it is connected."""
        for peer in self._node.links.peers():
            add(peer)
        if self._discovery is None:
            return
        found: list[tuple[PeerId, tuple[str, ...]]] = []
        with trio.move_on_after(LOOKUP_S):
            found = await self._discovery.providers(digest)
        dials = trio.CapacityLimiter(MAX_DIALS)
        async with trio.open_nursery() as nursery:
            for peer, addresses in found:
                if peer != self._transport.peer_id and not self._node.links.is_banned(peer):
                    nursery.start_soon(self._connect, peer, addresses, dials, add)

    async def _connect(
        self, peer: PeerId, addresses: tuple[str, ...], dials: trio.CapacityLimiter, add: Callable[[PeerId], None]
    ) -> None:
        async with dials:
            if peer in self._transport.connected_peers():
                add(peer)
                return
            for address in addresses[:MAX_ADDRESSES_TRIED]:
                try:
                    with trio.fail_after(DIAL_S):
                        add(await self._transport.dial(address))
                except NetError, trio.TooSlowError:
                    continue
                return

    # Repair ----------------------------------------------------------------------------------------------------------

    async def _keep_pinned(self) -> None:
        """Detect damage in pinned files and download them again, while other members still have them."""
        for hours in itertools.count(1):
            await trio.sleep(HOUR_S)
            if hours % CHECK_HOURS == 0:
                for stored in await self._offload(self._store.objects):
                    if any(map(is_user_pin, stored.pins)):
                        await self._try(self._checked, stored.digest)
            for digest in await self._offload(self._store.lost):
                if await self._try(self._get, digest):
                    log.info("lost_file_fetched_again", cid=root_cid(digest))
                    self._on_whole(root_cid(digest))
                    if PROVIDED in self._store.get(digest).pins:
                        self._offer_to_all(digest)

    async def _try(self, work: Callable[..., Awaitable[object]], digest: bytes) -> bool:
        """Run `work` on a file and return whether it succeeded. An error is only logged."""
        try:
            await work(digest, _ignore)
        except (NetError, StoreError) as error:
            log.info("pinned_file_not_kept", cid=root_cid(digest), error=str(error))
            return False
        return True

    # Offering --------------------------------------------------------------------------------------------------------

    async def _resume_offers(self) -> None:
        """Make the files public again that were public before the restart."""
        pointed: list[StoredObject] = []
        for stored in await self._offload(self._store.objects):
            if PROVIDED in stored.pins:
                self._offer_to_all(stored.digest)
            if POINTED in stored.pins:
                pointed.append(stored)
        for stored in pointed[:-KEPT_POINTED]:
            await self._end_pointing(stored.digest)
        for stored in pointed[-KEPT_POINTED:]:
            self._pointed.append(stored.digest)
            self._node.make_public(stored.digest)

    def _offer_to_all(self, digest: bytes) -> None:
        self._node.make_public(digest)
        if self._discovery is not None and self._nursery is not None:
            self._nursery.start_soon(self._discovery.provide, digest)

    def point_to(self, file: GetFile, describe: Describe, round: int) -> None:
        """Schedule the pointer to move to this snapshot."""
        self._newest = (file, describe, round)
        self._news.set()
        self._news = trio.Event()

    async def _follow_snapshots(self) -> None:
        while True:
            news = self._news
            if self._newest is not None:
                (get_file, describe, round), self._newest = self._newest, None
                with contextlib.suppress(StoreError):  # the trainer has stopped, so a later snapshot takes its place
                    await self._point(await get_file(), describe, round)
                    await trio.sleep(POINT_PAUSE_S)
            else:
                await news.wait()

    async def _point(self, file: OutgoingFile, describe: Describe, round: int) -> None:
        add = partial(self._store.add_file, file.path, describe, in_place=False, is_final=True, chunks=file.chunks)
        try:
            stored: StoredObject = await self._offload(partial(add, pinned=POINTED, durable=False))
            self._pointed = [digest for digest in self._pointed if digest != stored.digest]
            self._pointed.append(stored.digest)
            self._node.make_public(stored.digest)
            self.newest_public = stored
            if self._discovery is not None:
                self._discovery.announce(stored.digest, round, stored.root.size_bytes)
            while len(self._pointed) > KEPT_POINTED:
                await self._end_pointing(self._pointed.pop(0))
        except StoreError as error:  # pruned in the meantime, or no room; the previous pointer stays
            log.warning("pointer_not_set", error=str(error))
            self._node.notices.fail(PUBLIC_MODEL, error)
        else:
            self._node.notices.recover(PUBLIC_MODEL)

    async def _end_pointing(self, digest: bytes) -> None:
        """Remove a snapshot that is no longer pointed to, unless it is still in use."""
        self._node.public.pop(digest, None)
        await self._offload(self._store.unpin, digest, POINTED)
        await self._node.snapshot_cache.forget(digest)

    # Models that were trained alone ----------------------------------------------------------------------------------

    async def keep_solo_model(self, trained: SnapshotWritten) -> StoredObject:
        """Keep a local snapshot permanently, so that members can measure it. Raises `StoreError`."""
        root: Root = (await self._offload(self._store.get, trained.sha256)).root
        named = sign_root(self._identity, msgspec.structs.replace(root, name=f"trained alone, round {root.round}"))
        before = await self.solo_model()
        add = partial(self._store.add_file, trained.path, lambda _: named, in_place=False, pinned=TRAINED_ALONE)
        stored: StoredObject = await self._offload(add)
        if before is not None and before.digest != stored.digest:  # a crash has undone the first mix
            await self._offload(self._store.unpin, before.digest, TRAINED_ALONE)
        return stored

    async def solo_model(self) -> StoredObject | None:
        """Return the snapshot from `keep_solo_model`, also after a restart. Raises `StoreError`."""
        objects: list[StoredObject] = await self._offload(self._store.objects, TRAINED_ALONE)
        return next(iter(objects), None)

    async def model(self, cid: str, size_bytes: int) -> Path:
        """Return the file of a member's model, and download it if necessary. Raises `NetError` or `StoreError`."""
        try:
            digest = parse_root_cid(cid)
        except ValueError as error:  # a member may publish any text
            raise NetError(str(error)) from error
        return (await self._get(digest, _ignore, size_bytes)).path

    # The first model of a new member ---------------------------------------------------------------------------------

    async def newest(self, opened: TrainerOpened, admit: IsAdmitted) -> StartingSnapshot | None:
        """Return the newest snapshot of the swarm that can be downloaded and that `admit` accepts."""
        pointers = await self._newest_models()
        for pointer in pointers[:MAX_POINTERS_TRIED]:
            if pointer.author == self._identity.public_key or pointer.size_bytes not in (0, opened.model_bytes):
                continue
            try:
                stored = await self._get(pointer.root, _ignore, size_bytes=opened.model_bytes)
            except (NetError, StoreError) as error:
                log.info("newest_model_not_fetched", cid=root_cid(pointer.root), error=str(error))
                continue
            root = stored.root
            is_ours = root.swarm == self._swarm and root.space == opened.space and root.author == pointer.author
            if is_ours and await admit(stored.path, _manifest_of(stored.digest, root)):
                return StartingSnapshot(stored.path, root.round)
            log.warning("newest_model_refused", cid=stored.cid)
            await self._offload(self._store.remove, stored.digest)
        return None

    async def _newest_models(self) -> list[SwarmPointer]:
        """Return pointers to the swarm's newest models, from the members' documents or else from the DHT."""
        if self._member_pointers is not None:
            with trio.move_on_after(DOCUMENTS_S):
                return await self._member_pointers()
        if self._discovery is None:
            log.warning("no_dht_to_begin_from")
            return []
        with trio.move_on_after(JOIN_S) as joining:
            await self._discovery.dht.wait_joined()
        with trio.move_on_after(0 if joining.cancelled_caught else LOOKUP_S):
            return await self._discovery.newest_models(self._node.membership.members())
        return []


def _ignore(_progress: object) -> None:
    pass


def _end_if_cancelled() -> None:
    """Stop the current worker thread if its task was cancelled."""
    with contextlib.suppress(RuntimeError):  # `offload` may run the work without a thread
        trio.from_thread.check_cancelled()


def _manifest_of(digest: bytes, root: Root) -> Manifest:
    """Build a manifest from a snapshot's root block. The check of a received model needs no other fields."""
    return Manifest(
        swarm=root.swarm,
        space=root.space,
        author=root.author,
        seq=0,
        round=root.round,
        steps=root.steps,
        samples=0,
        degree=0,
        size_bytes=root.size_bytes,
        sha256=digest,
    )


def _describe_failure(error: FetchError) -> str:
    """Return why a download failed, and what to do. The kinds of failure follow in brackets."""
    start = "check the CID, and start a device that has the file"
    if error.kind == "no_provider":
        asked = error.detail  # the kinds of failure, if several devices were asked
        return f"no device delivered it ({asked}); {start}" if asked else f"no connected device offers it; {start}"
    if error.kind == "refused:unknown":
        return f"the only connected device does not have it; {start}"
    if error.kind == "too_large":
        return f"it is larger than this device's store allows ({error}); raise store.content_bytes in peer.toml"
    if error.kind in ("refused:not_a_member", "refused:banned"):
        return f"the other device does not offer it to this one ({error}); `murmuration doctor` checks the membership"
    if error.misbehaved or error.kind == "bad_root":
        return f"the other device sent invalid data ({error}); try again when more members are online"
    return f"the other device stopped sending it ({error}); try again to continue the download"


GetFile = Callable[[], Awaitable[OutgoingFile]]
IsAdmitted = Callable[[Path, Manifest], Awaitable[bool]]
"""Checks a received snapshot, and returns whether it may be used."""


class StartingSnapshot(NamedTuple):
    """An admitted snapshot that a new device starts from, and its round of the method."""

    path: Path
    round: int
