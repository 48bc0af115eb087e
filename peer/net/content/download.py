"""The client of the content protocol: downloads a file from several providers at once into the content store.

    Fetcher ─▶ Download ─┬─▶ Provider ─┐                        ┌─▶ IncomingFile.write, in a thread: verify and store
                         ├─▶ Provider ─┼─▶ chunks ─▶ _write ────┤
                         └─▶ Provider ─┘                        └─▶ TransferCore: mark as stored or corrupt

`TransferCore` decides which provider gets which request. One task per provider pipelines the requests and receives the
chunks. `NUM_WRITERS` tasks verify and store them in threads.

Memory is bounded: one chunk per provider and writer, plus `MAX_WAITING` chunks that wait for the disk. If the disk is
slower than the network, the tasks stop reading, and the stream windows slow the providers down.

Stored chunks survive a failed or cancelled download. The next download, even by a later process, fetches the rest.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

import structlog
import trio
from trio.lowlevel import ParkingLot

from peer.core.downloads import TransferCore
from peer.core.messages import Chunks, FileHeader, FileRefused, FileRequest, PeerId, Queued
from peer.errors import FetchError, FramingError, IntegrityError, NetError, RootError, StoreError
from peer.net.content.protocol import CONTENT_PROTOCOL, REASONS, TransferDeadlines, follows_at_once, receive_exactly
from peer.net.link import MessageReader, send_message
from peer.net.transport import CLEANUP_S, Offload, Stream, Transport, inline, is_better
from peer.store.chunks import IncomingFile
from peer.store.content import ContentStore
from peer.store.content_objects import StoredObject
from peer.store.dag import MAX_ROOT_BYTES, Root, decode_root, root_digest

MAX_PROVIDERS = 8  # used at once
MAX_SPARE_PROVIDERS = 32  # kept to replace providers that fail
MAX_WAITING = 2  # chunks
SMALL_ROOT_BYTES = 4096  # are hashed and decoded in less time than a thread needs to start
NUM_WRITERS = 2  # hashing is the slowest step of a download on processors without SHA instructions
MAX_ATTEMPTS = 3  # per provider; a broken stream is retried only if it delivered a chunk
MAX_QUEUED_S = 600.0  # in a provider's queue, as long as it keeps sending `Queued`

Answer = FileHeader | FileRefused | Queued | Chunks
Find = Callable[[Callable[[PeerId], None]], Awaitable[None]]
"""Searches for providers and passes each connected one to its callback. Returns when the search is over."""
Misbehaviour = Callable[[PeerId, str], None]
"""Receives a provider that violated the protocol, and the kind of violation."""

log = structlog.get_logger()


class FetchSpec(NamedTuple):
    """The file to fetch, and how to store it."""

    digest: bytes
    request_id: int = 0
    size_bytes: int | None = None  # the size that its author announced; None accepts any size up to `max_bytes`
    max_bytes: int | None = None
    pinned: str | None = None  # if set, the file is pinned under this reason from the start
    durable: bool = True  # must survive a power loss; a neighbour's model of one round need not


class FetchProgress(NamedTuple):
    """The progress of a download."""

    have_bytes: int
    size_bytes: int
    num_providers: int
    sender: PeerId | None = None  # of the chunk that has just been verified and stored


class Provider:
    """Receives chunks for `download` from one peer.

    If a better path to the peer opens, the stream gets no more requests, and a new stream fetches the rest.
    """

    def __init__(
        self, peer: PeerId, transport: Transport, wanted: FetchSpec, pace: TransferDeadlines, download: Download
    ) -> None:
        self.peer = peer
        self.has_delivered = False  # a chunk has arrived in this attempt
        self._transport = transport
        self._want = FileRequest(wanted.request_id, wanted.digest)
        self._size_bytes = wanted.size_bytes
        self._pace = pace
        self._download = download
        self._scope = trio.CancelScope()
        self._fault: FetchError | None = None

    def end(self, fault: FetchError) -> None:
        """Stop using this provider, because it has sent a corrupt chunk."""
        self._fault = fault
        self._scope.cancel()

    async def take(self) -> None:
        """Receive chunks until the download is over.

        Raises `FetchError`, `FramingError`, `NetError`, `StoreError` and `trio.TooSlowError`.
        """
        with trio.CancelScope() as self._scope:
            while not self._download.is_over:
                await self._take_on_one_stream()
        if self._fault is not None:
            raise self._fault

    async def _take_on_one_stream(self) -> None:
        stream = None
        try:
            with trio.fail_after(self._pace.stall_s):
                stream = await self._transport.open_stream(self.peer, CONTENT_PROTOCOL)
            reader = MessageReader[Answer](stream, Answer)
            root = await self._request_root(stream, reader)
            self._download.core.provider_up(self.peer, trio.current_time())
            if follows_at_once(root):
                self._download.core.take_unasked(self.peer, trio.current_time())
                await self._receive_chunk(reader, root, 0)
            await self._pipeline(stream, reader, root)
            await stream.aclose()
        finally:
            self._download.core.provider_down(self.peer)
            if stream is not None:
                with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                    await stream.reset()

    async def _request_root(self, stream: Stream, reader: MessageReader[Answer]) -> Root:
        """Request the file and return its verified root block. The store is then ready for chunks."""
        with trio.fail_after(self._pace.stall_s):
            await send_message(stream, self._want)
        model = _checked(await self._wait_for_answer(reader), self._want)
        if self._size_bytes not in (None, model.size_bytes):
            raise FetchError("wrong_size", f"{model.size_bytes} bytes", misbehaved=True)
        if model.root_bytes > MAX_ROOT_BYTES:
            raise FetchError("too_long", f"a root block of {model.root_bytes} bytes", misbehaved=True)
        block = bytearray(model.root_bytes)
        await receive_exactly(reader, memoryview(block), self._pace)
        root = await self._download.begin(bytes(block))
        if model.size_bytes != root.size_bytes:
            raise FetchError("wrong_size", f"{model.size_bytes} bytes", misbehaved=True)
        return root

    async def _wait_for_answer(self, reader: MessageReader[Answer]) -> Answer | None:
        """Return the first answer that is not `Queued`."""
        is_logged = False
        with trio.fail_after(MAX_QUEUED_S):
            while True:
                with trio.fail_after(self._pace.stall_s):
                    answer = await reader.receive()
                if not isinstance(answer, Queued) or answer.request_id != self._want.request_id:
                    return answer
                if not is_logged:
                    log.info("provider_busy", peer=self.peer, place=answer.place)
                    is_logged = True

    async def _pipeline(self, stream: Stream, reader: MessageReader[Answer], root: Root) -> None:
        """Request and receive chunks until the download is over or a better path exists."""
        while not self._download.is_over:
            await self._send_requests(stream)
            if self._download.core.num_owed(self.peer):
                await self._receive_answer(stream, reader, root)
            elif self._has_better_path(stream):
                return
            else:
                with trio.move_on_at(self._download.core.next_request_at(self.peer, trio.current_time())):
                    await self._download.changed.park()

    def _has_better_path(self, stream: Stream) -> bool:
        return stream.path != "direct" and is_better(self._transport.path(self.peer), stream.path)  # saves the lookup

    async def _send_requests(self, stream: Stream) -> None:
        if self._has_better_path(stream):
            return
        for get in self._download.core.requests(self.peer, trio.current_time()):
            with trio.fail_after(self._pace.stall_s):
                await send_message(stream, get)

    async def _receive_answer(self, stream: Stream, reader: MessageReader[Answer], root: Root) -> None:
        with trio.fail_after(self._pace.stall_s):
            answer = await reader.receive()
        if answer is None:
            raise FetchError("cut_short", "the end instead of chunks", misbehaved=True)
        if not isinstance(answer, Chunks) or not self._download.core.announced(self.peer, answer):
            raise FetchError("unsolicited", repr(answer)[:100], misbehaved=True)
        if not answer.count:
            raise FetchError("gone", f"chunk {answer.first}")
        for number in range(answer.first, answer.first + answer.count):
            await self._receive_chunk(reader, root, number)
            await self._send_requests(stream)

    async def _receive_chunk(self, reader: MessageReader[Answer], root: Root, number: int) -> None:
        chunk = self._download.buffer(root.chunk_size(number))
        await receive_exactly(reader, chunk, self._pace)
        self.has_delivered = True
        if self._download.core.arrived(self.peer, number, trio.current_time()):
            await self._download.keep(self, number, chunk)
        else:
            self._download.release(chunk)


def _checked(answer: Answer | None, want: FileRequest) -> FileHeader:
    """Return the `FileHeader` header that answers `want`. Raises `FetchError` for any other answer."""
    if answer is None:
        raise FetchError("cut_short", "no answer", misbehaved=True)
    if isinstance(answer, Chunks):
        raise FetchError("unsolicited", "chunks without a request", misbehaved=True)
    if answer.request_id != want.request_id:
        raise FetchError("wrong_request_id", f"{answer.request_id} instead of {want.request_id}", misbehaved=True)
    if isinstance(answer, Queued):
        raise AssertionError("waited for in `_wait_for_answer`")
    if isinstance(answer, FileRefused):
        raise FetchError(f"refused:{answer.reason if answer.reason in REASONS else 'other'}")
    if answer.sha256 != want.sha256:
        raise FetchError("wrong_hash", "in the header", misbehaved=True)
    return answer


def _ignore(*_: object) -> None:
    pass


class _Chunk(NamedTuple):
    provider: Provider
    number: int
    data: memoryview


class Download:
    """One running download. It tracks the providers, owns the chunk buffers and writes to the store."""

    def __init__(
        self,
        transport: Transport,
        store: ContentStore,
        wanted: FetchSpec,
        pace: TransferDeadlines,
        offload: Offload,
        on_misbehaviour: Misbehaviour,
    ) -> None:
        self.stored: StoredObject | None = None
        self.failure: FetchError | None = None
        self.is_gone = trio.Event()
        self._transport = transport
        self._store = store
        self._wanted = wanted
        self._pace = pace
        self._offload = offload
        self._on_misbehaviour = on_misbehaviour
        self._on_progress: Callable[[FetchProgress], None] = _ignore
        self._root: Root | None = None
        self._incoming: IncomingFile | None = None
        self.core = TransferCore((), 1)  # replaced when the root block arrives
        self._beginning = trio.Lock()
        self.changed = ParkingLot()  # wakes idle providers when there may be new work
        self._over = trio.Event()
        self._known: set[PeerId] = set()  # active, spare and failed providers
        self._spare: list[PeerId] = []
        self._active: set[PeerId] = set()
        self._errors: list[FetchError] = []
        self._is_finding = False
        self._have_bytes = 0
        self._nursery: trio.Nursery | None = None
        self._buffers: list[bytearray] = []  # free chunk buffers
        self._arrive, self._arrivals = trio.open_memory_channel[_Chunk](MAX_WAITING)

    async def run(
        self, providers: Iterable[PeerId], find: Find | None, on_progress: Callable[[FetchProgress], None]
    ) -> StoredObject:
        self._on_progress = on_progress
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for _ in range(NUM_WRITERS):
                    nursery.start_soon(self._write)
                for provider in providers:
                    self.add_provider(provider)
                if find is not None:
                    self._is_finding = True
                    nursery.start_soon(self._find, find)
                self._fail_without_providers()
                await self._over.wait()
                nursery.cancel_scope.cancel()
            if self.failure is None:
                await self._commit()
        finally:
            self._nursery = None
            if self._incoming is not None and self.stored is None:
                with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                    await self._offload(self._incoming.close)
        if self.failure is not None:
            raise self.failure
        assert self.stored is not None
        return self.stored

    def add_provider(self, peer: PeerId) -> None:
        """Use `peer` too, unless it is already known, there are enough providers, or the download is over."""
        if peer in self._known or self._nursery is None or self._over.is_set():
            return
        if len(self._active) < MAX_PROVIDERS:
            self._known.add(peer)
            self._active.add(peer)
            self._nursery.start_soon(self._fetch_from, peer)
        elif len(self._spare) < MAX_SPARE_PROVIDERS:
            self._known.add(peer)
            self._spare.append(peer)

    async def _find(self, find: Find) -> None:
        try:
            await find(self.add_provider)
        finally:
            self._is_finding = False
            self._fail_without_providers()

    # Ending

    def _fail_without_providers(self) -> None:
        has_hope = self._active or self._is_finding or self.core.num_arrived
        if not has_hope and not self._over.is_set():
            only = self._errors[0] if len(self._errors) == 1 else None
            kinds = ", ".join(error.kind for error in self._errors[:MAX_PROVIDERS])
            self._fail(only or FetchError("no_provider", kinds))

    def _fail(self, error: FetchError) -> None:
        if self.failure is None:
            self.failure = error
        self._over.set()

    def _end_if_done(self) -> None:
        if self._incoming is not None and self.core.is_done:
            self._over.set()

    async def _commit(self) -> None:
        assert self._incoming is not None
        try:
            with trio.CancelScope(shield=True):
                self.stored = await self._offload(self._incoming.commit)
        except StoreError as error:
            self.failure = FetchError("disk", str(error))

    # One task per provider

    async def _fetch_from(self, peer: PeerId) -> None:
        provider = Provider(peer, self._transport, self._wanted, self._pace, self)
        try:
            for _ in range(MAX_ATTEMPTS):
                provider.has_delivered = False
                error = await self._attempt(provider)
                if error is None or error.kind != "broken" or not provider.has_delivered:
                    break
            if error is not None:
                self._errors.append(error)
                log.info("provider_failed", peer=peer, kind=error.kind, detail=str(error))
                if error.misbehaved:
                    self._on_misbehaviour(peer, error.kind)
        finally:
            self._active.discard(peer)
            self.changed.unpark_all()
        if self._spare:
            self._active.add(spare := self._spare.pop(0))
            assert self._nursery is not None
            self._nursery.start_soon(self._fetch_from, spare)
        self._fail_without_providers()

    async def _attempt(self, provider: Provider) -> FetchError | None:
        """Receive from a provider until the download is over (None) or the provider fails."""
        try:
            await provider.take()
        except FetchError as error:
            return error
        except trio.TooSlowError:
            return FetchError("stalled", f"{self.core.num_missing} chunks are missing")
        except FramingError as error:
            return FetchError(error.kind, str(error), misbehaved=True)
        except NetError as error:
            return FetchError("broken", str(error))
        except StoreError as error:
            self._fail(FetchError("disk", str(error)))
        return None

    # Called by providers

    @property
    def is_over(self) -> bool:
        """Whether the download is complete or has failed."""
        return self._over.is_set()

    async def begin(self, block: bytes) -> Root:
        """Accept a provider's root block. The first valid one opens the file. Raises `FetchError`, `StoreError`."""
        async with self._beginning:
            if self._root is None:
                await self._begin(block)
            elif root_digest(block) != self._wanted.digest:
                raise FetchError("wrong_hash", "of the root block", misbehaved=True)
        assert self._root is not None
        return self._root

    async def _begin(self, block: bytes) -> None:
        offload = inline if len(block) <= SMALL_ROOT_BYTES else self._offload
        if await offload(root_digest, block) != self._wanted.digest:
            raise FetchError("wrong_hash", "of the root block", misbehaved=True)
        try:
            root: Root = await offload(decode_root, block)
        except RootError as error:
            raise FetchError("bad_root", str(error), misbehaved=self._wanted.size_bytes is not None) from error
        if self._wanted.max_bytes is not None and root.size_bytes > self._wanted.max_bytes:
            raise FetchError("too_large", f"{root.size_bytes} bytes")
        begin = partial(self._store.begin, block, pinned=self._wanted.pinned, durable=self._wanted.durable)
        incoming: IncomingFile = await self._offload(begin)
        missing = incoming.missing()
        self._have_bytes = incoming.have_bytes
        self.core = TransferCore(missing, root.chunk_bytes)
        self._root = root
        self._incoming = incoming
        self._report_progress()
        self._end_if_done()

    def buffer(self, size_bytes: int) -> memoryview:
        """Return a buffer for one chunk, which the caller passes to `keep` or `release`.

        Buffers are reused, because allocating one costs more than receiving into it.
        """
        assert self._root is not None
        free = self._buffers.pop() if self._buffers else bytearray(min(self._root.chunk_bytes, self._root.size_bytes))
        return memoryview(free)[:size_bytes]

    def release(self, chunk: memoryview) -> None:
        assert isinstance(chunk.obj, bytearray)
        self._buffers.append(chunk.obj)

    async def keep(self, provider: Provider, number: int, chunk: memoryview) -> None:
        """Queue a chunk for the writers. Waits while `MAX_WAITING` chunks are queued."""
        await self._arrive.send(_Chunk(provider, number, chunk))

    # The writer tasks

    async def _write(self) -> None:
        async for chunk in self._arrivals:
            assert self._incoming is not None
            assert self._root is not None
            try:
                await self._offload(self._incoming.write, chunk.number, chunk.data)
            except IntegrityError as error:
                self.core.corrupted(chunk.number)
                chunk.provider.end(FetchError("wrong_hash", str(error), misbehaved=True))
            except StoreError as error:
                self._fail(FetchError("disk", str(error)))
            else:
                self.core.stored(chunk.number)
                self._have_bytes += self._root.chunk_size(chunk.number)
                self._report_progress(chunk.provider.peer)
                self._end_if_done()
            self.release(chunk.data)
            self.changed.unpark_all()
            self._fail_without_providers()

    def _report_progress(self, sender: PeerId | None = None) -> None:
        assert self._root is not None
        self._on_progress(FetchProgress(self._have_bytes, self._root.size_bytes, len(self.core.providers()), sender))


class Fetcher:
    """Downloads files into `store`. A second request for a running download adds its providers and waits for it."""

    def __init__(
        self,
        transport: Transport,
        store: ContentStore,
        *,
        pace: TransferDeadlines | None = None,
        offload: Offload = trio.to_thread.run_sync,
        on_misbehaviour: Misbehaviour = _ignore,
    ) -> None:
        self._transport = transport
        self._store = store
        self._pace = pace or TransferDeadlines()
        self._offload = offload
        self._on_misbehaviour = on_misbehaviour
        self._in_flight: dict[bytes, Download] = {}

    async def fetch(
        self,
        wanted: FetchSpec,
        providers: Iterable[PeerId] = (),
        *,
        find: Find | None = None,
        on_progress: Callable[[FetchProgress], None] = _ignore,
    ) -> StoredObject:
        """Download a file from connected peers: `providers`, and any that `find` adds meanwhile.

        Raises `FetchError` if all providers fail. Its kind is `no_provider`, unless there was exactly one provider:

        - `refused:<reason>`, `gone`, `broken`, `stalled`;
        - with `misbehaved` set: `wrong_request_id`, `wrong_size`, `wrong_hash`, `bad_root`, `cut_short`, `unsolicited`,
          `too_long`, `frame_too_long`, `bad_message`.

        `too_large` means that the file exceeds `max_bytes`. `disk` means that the store failed, and ends the download
        at once.
        """
        download = self._in_flight.get(wanted.digest)
        if download is not None:
            for provider in providers:
                download.add_provider(provider)
            return await self._join(download, wanted)
        download = Download(self._transport, self._store, wanted, self._pace, self._offload, self._on_misbehaviour)
        self._in_flight[wanted.digest] = download
        try:
            return await download.run(providers, find, on_progress)
        finally:
            del self._in_flight[wanted.digest]
            download.is_gone.set()

    async def _join(self, download: Download, wanted: FetchSpec) -> StoredObject:
        await download.is_gone.wait()
        if download.stored is None:
            raise download.failure or FetchError("broken", "the running download was cancelled")
        if wanted.pinned is not None:
            await self._offload(partial(self._store.pin, wanted.digest, wanted.pinned, durable=wanted.durable))
        return download.stored
