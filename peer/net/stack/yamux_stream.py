"""A yamux stream, and the send queue that the streams of one connection share.

Replaces `YamuxStream` in `libp2p/stream_muxer/yamux/yamux.py`. Its sender polls for window every 10 ms and gives up
after 5 s. A remote that ignores the window fills the memory. Every read sends a window update, and a closed stream
stays until the remote finishes it.
"""

import struct
from collections import deque
from typing import TYPE_CHECKING

import trio
from libp2p.stream_muxer.exceptions import MuxedStreamClosed, MuxedStreamEOF, MuxedStreamReset
from trio.lowlevel import ParkingLot, checkpoint, checkpoint_if_cancelled

from peer.net.stack.connection import MuxedStream

if TYPE_CHECKING:
    from peer.net.stack.yamux import Yamux

HEADER = struct.Struct("!BBHII")  # version, type, flags, stream, length (hashicorp/yamux spec.md, version 0)
DATA, WINDOW_UPDATE, PING, GO_AWAY = range(4)
SYN, ACK, FIN, RST = 1, 2, 4, 8

BATCH = 256 * 1024  # bytes per write of the connection below
FRAME = 65519  # bytes of a frame's body; it fills one Noise record
FAST_BATCH, FAST_FRAME = 1024 * 1024, 512 * 1024  # the same on a fast connection
FAST_BYTES_PER_S = 25e6  # the lowest rate of a fast connection; `FAST_BATCH` then takes 42 ms
MAX_CONTROL = 64 * 1024  # bytes of answers that a remote may leave unread
SMALL = 4 * 1024

Part = bytes | memoryview


class SendQueue:
    """The send queue of a connection. One task takes batches. Adding never blocks, so the reader can add answers.

    The order is: the reader's answers, small writes (pings, offers, requests), then large writes round robin, one frame
    each. Small writes take at most half a batch, so they cannot starve large ones. A fast connection has larger batches
    and frames, because each one costs processor time. A slow one keeps them small, because small writes wait for them.

    A stream does not copy its data into the queue, because a model is a mapped file. The writer encrypts straight from
    the stream's buffer, and `write` returns when the last byte is taken. So an urgent message never waits behind
    megabytes of queued data.
    """

    def __init__(self) -> None:
        self._control: list[bytes] = []
        self._num_control_bytes = 0
        self._frames: list[bytes] = []  # headers without a body, which open and close streams
        self._small: deque[YamuxStream] = deque()
        self._large: deque[YamuxStream] = deque()
        self._is_sending = False
        self._is_ended = False
        self._batch_bytes, self._frame_bytes = BATCH, FRAME
        self._filled = ParkingLot()
        self._emptied = ParkingLot()

    def put(self, frame: bytes) -> None:
        """Queue a frame without a body. It never overtakes data that its stream has written."""
        if not self._is_ended:
            self._frames.append(frame)
            self._filled.unpark()

    def put_first(self, frame: bytes) -> bool:
        """Queue an answer ahead of all frames. Returns False if the remote has left too many unread."""
        if self._is_ended:
            return True
        if self._num_control_bytes + len(frame) > MAX_CONTROL:
            return False
        self._control.append(frame)
        self._num_control_bytes += len(frame)
        self._filled.unpark()
        return True

    def add(self, stream: YamuxStream) -> None:
        """Queue a stream that has data and window. It stays queued until it lacks either."""
        if not self._is_ended and not stream.is_queued:
            stream.is_queued = True
            (self._small if stream.num_sendable() <= SMALL else self._large).append(stream)
            self._filled.unpark()

    def remove(self, stream: YamuxStream) -> None:
        """Remove a stream whose write was cancelled."""
        if stream.is_queued:
            stream.is_queued = False
            for queue in (self._small, self._large):
                if stream in queue:
                    queue.remove(stream)

    async def wait(self) -> None:
        """Wait for data to send. The previous batch then counts as sent."""
        while not (self._control or self._frames or self._small or self._large):
            self._is_sending = False
            self._emptied.unpark_all()
            await self._filled.park()

    def note_sent(self, num_bytes: int, time_s: float) -> None:
        """Adapt the batches to the time that the last one took. A short batch does not show the connection's speed."""
        if num_bytes >= BATCH:
            is_fast = num_bytes >= FAST_BYTES_PER_S * time_s
            self._batch_bytes, self._frame_bytes = (FAST_BATCH, FAST_FRAME) if is_fast else (BATCH, FRAME)

    def take(self) -> list[Part]:
        """Remove and return about one batch. Use it before any await, because the streams own the bodies."""
        self._is_sending = True
        parts: list[Part] = [b"".join(self._control + self._frames)] if self._control or self._frames else []
        self._control, self._frames, self._num_control_bytes = [], [], 0
        small = self._take_frames(self._small, BATCH // 2)
        joined = b"".join(small)  # so that they share one encrypted record
        if joined:
            parts.append(joined)
        return parts + self._take_frames(self._large, self._batch_bytes - len(joined))

    def _take_frames(self, queue: deque[YamuxStream], num_bytes: int) -> list[Part]:
        """Take one frame from each stream in turn, until they add up to `num_bytes`."""
        parts: list[Part] = []
        while queue and num_bytes > 0:
            stream = queue.popleft()
            stream.is_queued = False
            if stream.num_sendable():
                header, body = stream.take_frame(self._frame_bytes)
                parts += (header, body)
                num_bytes -= len(header) + len(body)
                if stream.num_sendable():
                    self.add(stream)
        return parts

    async def wait_until_sent(self) -> None:
        """Wait until everything is sent, or the connection has ended."""
        while (self._is_sending or self._control or self._frames or self._small or self._large) and not self._is_ended:
            await self._emptied.park()

    def end(self) -> None:
        """Discard everything, and wake the waiting tasks."""
        self._is_ended = True
        for queue in (self._control, self._frames, self._small, self._large):
            queue.clear()
        self._emptied.unpark_all()


INITIAL_WINDOW = 256 * 1024  # fixed by the specification
MAX_WINDOW = 8 * 1024 * 1024  # 100 MB/s at 80 ms; also the memory limit of a stream
FAST_WINDOW = 4 * FAST_BATCH  # updates come every two batches, so the remote encrypts while we decrypt
NOTHING = memoryview(b"")


class YamuxStream(MuxedStream):
    """A yamux stream. Its receive buffer never exceeds its window."""

    def __init__(self, conn: Yamux, stream_id: int, is_initiator: bool) -> None:
        super().__init__(conn, stream_id, is_initiator)
        self._conn = conn
        self.is_queued = False  # in `SendQueue`, which maintains this flag
        self._unsent = NOTHING
        self.send_window = INITIAL_WINDOW
        self.receive_window = INITIAL_WINDOW  # bytes that the remote may still send
        self.growth = 0  # of the window, beyond the initial one
        self._ungranted = 0  # bytes read since the last grant

    # Called by the application

    async def read(self, n: int | None = None) -> bytes:
        await self._wait_for_bytes()
        data = self._buffer.take(n)
        self._have_read(len(data))
        return data

    async def read_into(self, buffer: memoryview) -> int:
        await self._wait_for_bytes()
        num_bytes = self._buffer.take_into(buffer)
        self._have_read(num_bytes)
        return num_bytes

    async def _wait_for_bytes(self) -> None:
        if self._buffer or self._has_received_end or self.is_closing_since is not None or self.failure is not None:
            await checkpoint()  # otherwise the wait below is one, which saves a turn of the event loop
        while not self._buffer:
            if self._has_received_end or self.is_closing_since is not None:
                raise MuxedStreamEOF("the remote has finished")
            if self.failure is not None:
                raise MuxedStreamReset(self.failure)
            await self._readable.park()

    def _have_read(self, num_bytes: int) -> None:
        self._conn.note_unread(-num_bytes)
        self._grant(num_bytes)

    async def write(self, data: bytes | memoryview) -> None:
        """Send `data` as the window allows. It is not copied, so it must not change before this returns."""
        if len(data) and self.failure is None and not self._has_sent_fin:
            await checkpoint_if_cancelled()  # the wait below yields, which saves a turn of the event loop
        else:
            await checkpoint()
        self._check_writable()
        self._unsent = memoryview(data)
        if not self._unsent:
            return
        try:
            self._conn.send_when_possible(self)
            while self._unsent:
                await self._writable.park()
                self._check_writable()
        finally:
            if self._unsent:
                self._unsent = NOTHING
                self._conn.send_no_more(self)

    def num_sendable(self) -> int:
        """Return the number of unsent bytes that the remote's window allows."""
        return min(len(self._unsent), self.send_window)

    def take_frame(self, max_bytes: int) -> tuple[bytes, memoryview]:
        """Return the next data frame, for the writer. Use the body at once, because `write` may now return.

        The frames of one write have equal sizes, because a small remainder would cost as much as a full frame.
        """
        sendable = self.num_sendable()
        size = -(-sendable // -(-sendable // max_bytes))
        body, self._unsent = self._unsent[:size], self._unsent[size:]
        self.send_window -= size
        if not self._unsent:
            self._writable.unpark_all()
        return HEADER.pack(0, DATA, 0, self.stream_id, size), body

    async def close(self) -> None:
        if self.is_closing_since is None:
            self.is_closing_since = trio.current_time()
            self._drop_unread()
            self._send_fin()
            self._wake()
            self._conn.forget_if_over(self)
        await checkpoint()

    def abort(self, reason: str) -> None:
        if not self.is_over:
            self._conn.send_reset(self.stream_id)
        self.fail(reason)
        self._drop_unread()

    # Called by the connection's reader

    def receive(self, piece: memoryview) -> None:
        """Accept received bytes. The window was checked at their frame's header."""
        if self.is_closing_since is None and self.failure is None:
            self._buffer.put(piece)
            self._conn.note_unread(len(piece))
            self._readable.unpark_all()

    def receive_fin(self) -> None:
        self._has_received_end = True
        self._readable.unpark_all()
        self._conn.forget_if_over(self)

    def add_send_window(self, increment: int) -> None:
        self.send_window += increment
        if self._unsent:
            self._conn.send_when_possible(self)

    def fail(self, reason: str) -> None:
        """End the stream after the remote's reset, or with its connection."""
        if self.failure is None and not self.is_over:
            self.failure = reason
        self._wake()
        self._conn.forget_if_over(self)

    def _drop_unread(self) -> None:
        if self._buffer:
            self._conn.note_unread(-len(self._buffer))
            self._buffer.clear()

    def _check_writable(self) -> None:
        if self.failure is not None:
            raise MuxedStreamReset(self.failure)
        if self._has_sent_fin:
            raise MuxedStreamClosed("closed for writing")

    def _send_fin(self) -> None:
        if not self._has_sent_fin and self.failure is None:
            self._has_sent_fin = True
            self._conn.send_fin(self.stream_id)
            self._writable.unpark_all()
            self._conn.forget_if_over(self)

    def _grant(self, size: int) -> None:
        """Grant more window when half of it is read. Double it if that took less than 4 round trips.

        This is the rule of go-yamux. It needs few updates and adapts to the bandwidth-delay product. In a LAN, the ends
        need longer for a batch than the wire does. So a fast stream gets `FAST_WINDOW` at any round trip.

        Invariant: receive_window + buffered + ungranted = INITIAL_WINDOW + growth.
        """
        self._ungranted += size
        window = INITIAL_WINDOW + self.growth
        if self._ungranted < window // 2 or self._has_received_end or self.failure is not None:
            return
        now = trio.current_time()
        time_s = now - self._last_grant
        is_fast = self._ungranted >= FAST_BYTES_PER_S * time_s
        if time_s < 4 * self._conn.rtt() or (is_fast and window < FAST_WINDOW and self._conn.admit_fast(self)):
            growth = self._conn.grow_window(min(window, MAX_WINDOW - window))
            self.growth += growth
            self._ungranted += growth
        self._last_grant = now
        self.receive_window += self._ungranted
        self._conn.send_window_update(self.stream_id, self._ungranted)
        self._ungranted = 0
