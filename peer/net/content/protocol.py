"""The content protocol, `/murmuration/content/1`, and its server. One stream transfers one file of the content store.

    client                                 server
    FileRequest(request_id, sha256)  ──▶
                                     ◀──   Queued(request_id, place), repeated while the client waits for a slot
                                     ◀──   FileRefused(request_id, reason), or
                                     ◀──   FileHeader(request_id, sha256, size_bytes, root_bytes) and the root block;
                                           a small file of one chunk follows at once
    ChunkRequest(first, count)       ──▶   pipelined
                                     ◀──   Chunks(first, count) and their bytes: one answer for each request, in order
    end of stream                    ──▶

The client (`peer.net.content.download`) checks the root block against the requested digest, and each chunk against the
root block. So it need not trust the server. It requests only the chunks that it lacks.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import trio
from trio.lowlevel import ParkingLot

from peer.core.messages import ChunkRequest, Chunks, FileHeader, FileRefused, FileRequest, PeerId, Queued
from peer.core.uploads import UplinkCore, Upload, UploadLimits, UploadSlots
from peer.errors import FetchError, FramingError, NetError, StoreError
from peer.net.link import MessageReader, encode_frame, send_message
from peer.net.transport import FaultLog, Offload, Stream, Transport
from peer.store.chunks import Reader
from peer.store.content import ContentStore
from peer.store.dag import MIB, Root

CONTENT_PROTOCOL: Final = "/murmuration/content/1"
INLINE_BYTES = MIB  # the largest file that follows its root block without a `ChunkRequest`
MAX_GET_CHUNKS = 64  # in one request
REASONS = ("busy", "unknown", "not_a_member", "banned")  # in a `FileRefused`; all other reasons are counted as "other"
BLOCK_BYTES = 64 * 1024  # the unit in which `TransferDeadlines` measures progress
PIECE_BYTES = MIB  # per write without a rate limit; each write costs several turns of the event loop
LIMITED_PIECE_BYTES = 256 * 1024  # under a rate limit, uploads take turns with pieces of at most this size
MIN_PIECE_BYTES = 4 * 1024
PIECE_S = 0.25  # under a rate limit, one write has this many seconds' worth of bytes
QUEUED_EVERY_S = 1.0  # between two `Queued` messages; shorter than any client's `stall_s`
MAX_QUEUED_S = 300.0  # waiting for a slot; a client that still wants the file requests it again
IDLE_STALLS = 3  # a client may keep a stream without requests for this many times `stall_s`
SPARE_CHUNKS = 64  # a client may request the whole file twice, plus this many chunks
DEFAULT_BOUNDS = UploadLimits()

Permit = Callable[[PeerId, FileRequest], str]
"""Decides without blocking whether a peer gets a file. Returns the reason to refuse, or ""."""
Piece = bytes | memoryview


@dataclass(frozen=True, slots=True)
class TransferDeadlines:
    """The minimum progress of a transfer.

    At least one byte must arrive every `stall_s`, which detects silence. Every `BLOCK_BYTES` add a limited time to the
    overall deadline, which detects a remote that sends one byte at a time.
    """

    stall_s: float = 10.0
    min_bytes_per_s: float = 4096.0

    def piece_s(self, size_bytes: int) -> float:
        """Return the deadline for one write: one stall, plus the time at the slowest allowed rate."""
        return self.stall_s + size_bytes / self.min_bytes_per_s

    def blocks_s(self, size_bytes: int) -> float:
        """Return the deadline for receiving this many bytes, if every block may stall once."""
        return self.piece_s(BLOCK_BYTES) * -(-size_bytes // BLOCK_BYTES)


def follows_at_once(root: Root) -> bool:
    """Return whether the file's bytes follow its root block without a `ChunkRequest`."""
    return root.size_bytes <= INLINE_BYTES and len(root.chunks) == 1


async def receive_exactly(reader: MessageReader[Any], buffer: memoryview, pace: TransferDeadlines) -> None:
    """Fill `buffer` with the next raw bytes.

    Raises `FetchError` if the stream ends early, `NetError`, and `trio.TooSlowError`.
    """
    latest = trio.current_time() + pace.blocks_s(len(buffer))
    have = 0
    with trio.CancelScope() as scope:
        while have < len(buffer):
            scope.deadline = min(latest, trio.current_time() + pace.stall_s)
            num_bytes = await reader.receive_into(buffer[have:])
            if not num_bytes:
                missing = f"{len(buffer) - have} bytes of {len(buffer)} are missing"
                raise FetchError("cut_short", missing, misbehaved=True)
            have += num_bytes
    if have < len(buffer):
        raise trio.TooSlowError


class Uplink:
    """Sends the bytes of all uploads, within a total and a per-peer rate limit. 0 means no limit.

    Under a limit, the uploads take turns (`peer.core.uploads`). Without one, only the stream windows slow them down.
    """

    def __init__(self, bytes_per_s: int = 0, bytes_per_s_per_peer: int = 0) -> None:
        limits = [limit for limit in (bytes_per_s, bytes_per_s_per_peer) if limit]
        slowest = min(limits, default=0)
        limited_bytes = max(MIN_PIECE_BYTES, min(LIMITED_PIECE_BYTES, int(slowest * PIECE_S)))
        self._piece_bytes = limited_bytes if slowest else PIECE_BYTES
        self._core = UplinkCore(bytes_per_s, bytes_per_s_per_peer, 0.0)
        self._granted = ParkingLot()
        self.num_bytes = 0

    async def send(self, stream: Stream, data: bytes | memoryview, pace: TransferDeadlines) -> None:
        """Send all of `data`. Raises `NetError`, and `trio.TooSlowError` if the receiver is too slow."""
        view = memoryview(data)
        for start in range(0, len(view), self._piece_bytes):
            piece = view[start : start + self._piece_bytes]
            if self._core.is_limited:
                await self._turn(stream.peer, len(piece))
            with trio.fail_after(pace.piece_s(len(piece))):
                await stream.send_all(piece)
            self.num_bytes += len(piece)

    async def _turn(self, peer: PeerId, size: int) -> None:
        """Wait until a piece may be sent. There is no scheduler task, so the waiting tasks grant the turns."""
        turn = self._core.join(peer, size, trio.current_time())
        try:
            while True:
                now = trio.current_time()
                if self._core.grant(now):
                    self._granted.unpark_all()
                if turn.is_granted:
                    return
                with trio.move_on_at(now + self._core.wait_s(now)):
                    await self._granted.park()
        finally:
            self._core.leave(turn)


class ContentServer:
    """Serves files from `store` to the peers that `permit` accepts. `faults` counts protocol violations by kind.

    `bounds` limits the uploads in total and per peer. Further clients wait in a queue, and are refused as `busy` if the
    queue is full. Guests (`is_guest`) never get so many slots that other peers have to wait. A client that stops
    reading or requesting loses its stream.
    """

    def __init__(
        self,
        store: ContentStore,
        permit: Permit,
        *,
        is_guest: Callable[[PeerId], bool] = lambda peer: False,  # noqa: ARG005
        pace: TransferDeadlines | None = None,
        uplink: Uplink | None = None,
        bounds: UploadLimits = DEFAULT_BOUNDS,
        offload: Offload = trio.to_thread.run_sync,
    ) -> None:
        self.uplink = uplink or Uplink()
        self.has_sent = False  # any part of a file
        self.num_served = 0  # completed uploads
        self._store = store
        self._permit = permit
        self._is_guest = is_guest
        self.pace = pace or TransferDeadlines()
        self.offload = offload
        self._places = UploadSlots(bounds)
        self._freed = ParkingLot()
        self._fault_log = FaultLog("content_fault")
        self.faults: Counter[str] = self._fault_log.counts

    def register(self, transport: Transport) -> None:
        """Serve the protocol on `transport`. Uploads run in the transport's tasks."""
        transport.set_handler(CONTENT_PROTOCOL, self.handle)

    async def handle(self, stream: Stream) -> None:
        try:
            reader = MessageReader[FileRequest | ChunkRequest](stream, FileRequest | ChunkRequest)
            with trio.fail_after(self.pace.stall_s):
                want = await reader.receive()
            if isinstance(want, ChunkRequest):
                raise FramingError("unexpected_message", "a request for chunks before one for a file")
            if want is not None:
                await self._answer(stream, reader, want)
        except FramingError as error:
            self._fault_log.note(error.kind, stream.peer, detail=str(error))
        except trio.TooSlowError:
            self._fault_log.note("stalled", stream.peer)
        except NetError:
            pass  # the client disconnected, or needs no more

    async def _answer(
        self, stream: Stream, reader: MessageReader[FileRequest | ChunkRequest], want: FileRequest
    ) -> None:
        if reason := self._permit(stream.peer, want):
            await self._refuse(stream, want, reason)
            return
        upload = self._places.join(stream.peer, is_guest=self._is_guest(stream.peer))
        if upload is None:
            await self._refuse(stream, want, "busy")
            return
        try:
            if await self._wait_for_slot(stream, want, upload):
                await self._upload(stream, reader, want)
            else:
                await self._refuse(stream, want, "busy")
        finally:
            self._places.leave(upload)
            self._freed.unpark_all()

    async def _wait_for_slot(self, stream: Stream, want: FileRequest, upload: Upload) -> bool:
        """Wait in the queue and send the client its position. Returns False after `MAX_QUEUED_S`."""
        latest = trio.current_time() + MAX_QUEUED_S
        while (place := self._places.num_before(upload)) and trio.current_time() < latest:
            with trio.fail_after(self.pace.stall_s):
                await send_message(stream, Queued(want.request_id, place))
            with trio.move_on_after(QUEUED_EVERY_S):
                while self._places.num_before(upload):
                    await self._freed.park()
        return not place

    async def _refuse(self, stream: Stream, want: FileRequest, reason: str) -> None:
        with trio.fail_after(self.pace.stall_s):
            await send_message(stream, FileRefused(want.request_id, reason))
        await stream.aclose()

    async def _upload(
        self, stream: Stream, reader: MessageReader[FileRequest | ChunkRequest], want: FileRequest
    ) -> None:
        try:
            block, held = await self.offload(self._open, want.sha256)
        except StoreError:  # missing, evicted since the call of `permit`, or damaged
            await self._refuse(stream, want, "unknown")
            return
        self.has_sent = True
        try:
            await _Upload(stream, reader, held, self).run(want, block)
            self.num_served += 1
        except StoreError as error:  # the file became unreadable during the upload
            raise NetError(str(error)) from error
        finally:
            held.close()

    def _open(self, digest: bytes) -> tuple[bytes, Reader]:
        block = self._store.root(digest)
        if block is None:
            raise StoreError("not in the store")
        return block, self._store.reader(digest)


class _Upload:
    """One upload of a file to a peer.

        stream ──ChunkRequest──▶ _read_ahead ──(Chunks, bytes)──▶ _send ──Uplink──▶ stream

    A thread reads and verifies the next chunk while the current one is sent. A verified chunk in the page cache is read
    without a thread, because the switch costs more than the copy.
    """

    def __init__(
        self, stream: Stream, reader: MessageReader[FileRequest | ChunkRequest], held: Reader, server: ContentServer
    ) -> None:
        self._stream = stream
        self._reader = reader
        self._held = held
        self._pace = server.pace
        self._offload = server.offload
        self._uplink = server.uplink
        self._num_allowed = 2 * len(held.root.chunks) + SPARE_CHUNKS

    async def run(self, want: FileRequest, block: bytes) -> None:
        root = self._held.root
        head = encode_frame(FileHeader(want.request_id, want.sha256, root.size_bytes, root_bytes=len(block))) + block
        await self._send(head)
        if follows_at_once(root):
            await self._send(self._held.read_cached(0) or await self._offload(self._held.read, 0))
        await self._serve_requests()
        await self._stream.aclose()

    async def _serve_requests(self) -> None:
        send_ahead, ahead = trio.open_memory_channel[Piece](0)
        failures: list[Exception] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_ahead, send_ahead, failures)
            try:
                async with ahead:
                    async for piece in ahead:
                        await self._send(piece)
            except (NetError, trio.TooSlowError) as error:
                failures.append(error)
            nursery.cancel_scope.cancel()
        if failures:
            raise failures[0]

    async def _read_ahead(self, ahead: trio.MemorySendChannel[Piece], failures: list[Exception]) -> None:
        """Receive the requests and read their chunks, one chunk ahead of the sender."""
        async with ahead:
            try:
                while (get := await self._next_get()) is not None:
                    await ahead.send(encode_frame(Chunks(get.first, get.count)))
                    for index in range(get.first, get.first + get.count):
                        await ahead.send(self._held.read_cached(index) or await self._offload(self._held.read, index))
            except (NetError, StoreError, trio.TooSlowError) as error:
                failures.append(error)

    async def _next_get(self) -> ChunkRequest | None:
        """Return the next request, or None if the client has finished or was idle for too long.

        Raises `FramingError` for a request that no honest client makes.
        """
        with trio.move_on_after(IDLE_STALLS * self._pace.stall_s):
            get = await self._reader.receive()
            if get is None:
                return None
            if isinstance(get, FileRequest):
                raise FramingError("unexpected_message", "a second request for a file")
            if not 1 <= get.count <= MAX_GET_CHUNKS or get.first + get.count > len(self._held.root.chunks):
                raise FramingError("bad_request", f"{get.count} chunks from {get.first} on")
            self._num_allowed -= get.count
            if self._num_allowed < 0:
                raise FramingError("too_many_requests", "the object twice over")
            return get
        return None

    async def _send(self, data: Piece) -> None:
        await self._uplink.send(self._stream, data, self._pace)
