"""Yamux: many streams on one connection (hashicorp/yamux spec.md, version 0).

Replaces `Yamux` in `libp2p/stream_muxer/yamux/yamux.py`. Its read loop answers under the write lock, so two ends with
full buffers deadlock. A cancelled write leaves half a frame on the wire. A remote may open streams and ping without
limit, and a dead remote is never detected.

Two tasks run a connection. The reader only waits for the wire, and queues its answers (ACK, pong, reset) ahead of all
stream data. The writer collects one batch of bytes from the streams per system call (`SendQueue`). It takes whole
frames, so a cancelled sender leaves no partial frame. The swarm calls `tick` to detect silence.

A remote may open `max_streams_per_peer` streams, each with one window. All windows together grow by at most
`WINDOW_BUDGET`. The connection is dropped if the remote exceeds a window, leaves `MAX_CONTROL` bytes of answers unread,
or reads nothing for `write_stall_s`.
"""

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence

import trio
from libp2p.abc import ISecureConn
from libp2p.connection_types import ConnectionType
from libp2p.custom_types import TProtocol
from libp2p.io.exceptions import ConnectionClosedError, IOException
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable
from multiaddr import Multiaddr
from trio.lowlevel import checkpoint

from peer.net.stack.connection import MuxedConnection, UnreadBudget
from peer.net.stack.yamux_stream import (
    ACK,
    FAST_WINDOW,
    FIN,
    GO_AWAY,
    HEADER,
    PING,
    RST,
    SYN,
    WINDOW_UPDATE,
    SendQueue,
    YamuxStream,
)
from peer.net.transport import CLEANUP_S, Limits, Path

YAMUX = TProtocol("/yamux/1.0.0")

MAX_REFUSED = 256  # streams beyond the limit; an honest peer stops before this
WINDOW_BUDGET = 16 * 1024 * 1024


class ProtocolViolationError(Exception):
    """The remote has violated yamux or one of our limits, so the connection ends."""


class Secured(ISecureConn):
    """The encrypted connection below a muxer."""

    @property
    def is_limited(self) -> bool:
        """Whether it runs through a relay that is too small for models."""
        return False

    @property
    def is_proxied(self) -> bool:
        """Whether we have dialed it through a proxy."""
        return False

    @abstractmethod
    def seal(self, parts: Sequence[bytes | memoryview]) -> memoryview:
        """Encrypt `parts` in order. The result is valid until the next call."""

    @abstractmethod
    async def send(self, sealed: memoryview) -> None:
        """Send the result of `seal`. Raises `IOException`. A cancelled call leaves the connection unusable."""

    @abstractmethod
    async def receive(self) -> Sequence[bytes]:
        """Return all received records, at least one byte. Raises `ConnectionClosedError` at the end."""


class Yamux(MuxedConnection):
    """A multiplexed connection; `start` runs it until it ends."""

    def __init__(self, conn: Secured, peer_id: ID, limits: Limits, unread: UnreadBudget | None = None) -> None:
        super().__init__(limits, unread or UnreadBudget(limits.max_unread_bytes), WINDOW_BUDGET)
        self.secured_conn = conn
        self.peer_id = peer_id
        self._streams: dict[int, YamuxStream] = {}
        self._num_inbound = 0
        self._num_refused = 0
        self._next_id = 1 if conn.is_initiator else 2
        self._outgoing = SendQueue()
        self._last_received = trio.current_time()  # `tick` may come before `start`
        self._ping_sent: float | None = None
        self._rtt = 0.0
        self._scope = trio.CancelScope()

    async def start(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                with self._scope:
                    nursery.start_soon(self._run, self._read_frames, nursery.cancel_scope)
                    nursery.start_soon(self._run, self._write_frames, nursery.cancel_scope)
                    self.event_started.set()
                    self._send_ping()
                    await trio.sleep_forever()
                nursery.cancel_scope.cancel()
        finally:
            self._end("the connection was closed")
            with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                await self.secured_conn.close()

    async def _run(self, loop: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
        try:
            await loop()
        except ProtocolViolationError as error:
            self.on_violation(str(error))
            self._end(str(error))
        except IOException as error:
            if isinstance(error, ConnectionClosedError) and error.close_reason:
                self.on_violation(error.close_reason)
            self._end(str(error))
        scope.cancel()

    async def close(self) -> None:
        if self._failure is None and self.event_started.is_set():
            self._outgoing.put(HEADER.pack(0, GO_AWAY, 0, 0, 0))
            with trio.CancelScope(deadline=trio.current_time() + self._limits.close_s, shield=True):
                await self._outgoing.wait_until_sent()
        self.abort("closed by us")

    def abort(self, reason: str) -> None:
        self._end(reason)
        self._scope.cancel()

    def _end(self, reason: str) -> None:
        if self._failure is not None:
            return
        self._failure = reason
        for stream in list(self._streams.values()):
            stream.fail(reason)
        self._streams.clear()
        self._unread.forget(self)
        self._outgoing.end()
        self._acceptable.unpark_all()
        self.event_closed.set()

    def tick(self, now: float) -> None:
        silent_s = now - self._last_received
        if silent_s >= 2 * self._limits.keepalive_s:
            self.abort("the remote is silent")
        elif silent_s >= self._limits.keepalive_s:
            self._send_ping()
        for stream in list(self._streams.values()):
            since = stream.is_closing_since
            if since is not None and now - since >= self._limits.linger_s:
                stream.abort("never finished by the remote")

    @property
    def is_initiator(self) -> bool:
        return self.secured_conn.is_initiator

    @property
    def path(self) -> Path:
        if self.secured_conn.is_proxied:
            return "proxied"
        if self.get_connection_type() is not ConnectionType.RELAYED:
            return "direct"
        return "limited" if self.secured_conn.is_limited else "relayed"

    @property
    def num_streams(self) -> int:
        return len(self._streams)

    def rtt(self) -> float:
        return self._rtt

    def get_remote_address(self) -> tuple[str, int] | None:
        return self.secured_conn.get_remote_address()

    def get_local_address(self) -> tuple[str, int] | None:
        local: Callable[[], tuple[str, int] | None] | None = getattr(self.secured_conn, "get_local_address", None)
        return local() if local is not None else None

    def get_transport_addresses(self) -> list[Multiaddr]:
        return self.secured_conn.get_transport_addresses()

    def get_connection_type(self) -> ConnectionType:
        return self.secured_conn.get_connection_type()

    # Streams

    async def open_stream(self) -> YamuxStream:
        await checkpoint()
        if self._failure is not None:
            raise MuxedConnUnavailable(self._failure)
        stream = YamuxStream(self, self._next_id, is_initiator=True)
        self._next_id += 2
        self._streams[stream.stream_id] = stream
        self._outgoing.put(HEADER.pack(0, WINDOW_UPDATE, SYN, stream.stream_id, 0))
        return stream

    def forget_if_over(self, stream: YamuxStream) -> None:
        """Remove a finished stream from the table. Its received data stays readable."""
        if stream.is_over and self._streams.pop(stream.stream_id, None) is not None:
            self._num_inbound -= not stream.is_initiator
            self._window_budget += stream.growth
            if not self._streams:
                self.quiet_since = trio.current_time()

    def admit_fast(self, stream: YamuxStream) -> bool:
        """Return whether the window of `stream` may grow to `FAST_WINDOW`."""
        return self._unread.admit_fast(stream, FAST_WINDOW)

    # Writing

    def send_when_possible(self, stream: YamuxStream) -> None:
        """Let the writer collect the stream's unsent data."""
        self._outgoing.add(stream)

    def send_no_more(self, stream: YamuxStream) -> None:
        """Remove a stream whose write was cancelled from the writer's queue."""
        self._outgoing.remove(stream)

    def send_fin(self, stream_id: int) -> None:
        """Queue the end of our half of a stream, behind its data."""
        self._outgoing.put(HEADER.pack(0, WINDOW_UPDATE, FIN, stream_id, 0))

    def send_reset(self, stream_id: int) -> None:
        """Queue a reset, behind the stream's data."""
        self._outgoing.put(HEADER.pack(0, WINDOW_UPDATE, RST, stream_id, 0))

    def send_window_update(self, stream_id: int, increment: int) -> None:
        self._send_control(WINDOW_UPDATE, 0, stream_id, increment)

    def _send_control(self, kind: int, flags: int, stream_id: int, length: int) -> None:
        if not self._outgoing.put_first(HEADER.pack(0, kind, flags, stream_id, length)):
            self.drop("control_flood")

    def _send_ping(self) -> None:
        if self._ping_sent is None:
            self._ping_sent = trio.current_time()
            self._send_control(PING, SYN, 0, 0)

    async def _write_frames(self) -> None:
        while True:
            await self._outgoing.wait()
            sealed = self.secured_conn.seal(self._outgoing.take())
            began = trio.current_time()
            with trio.move_on_at(began + self._limits.write_stall_s) as scope:
                await self.secured_conn.send(sealed)
            if scope.cancelled_caught:
                raise ProtocolViolationError("stalled_write")
            self._outgoing.note_sent(len(sealed), trio.current_time() - began)

    # Reading

    async def _read_frames(self) -> None:
        """Parse received records. Bodies go to their stream piece by piece, and headers are collected to 12 bytes."""
        header = b""
        stream: YamuxStream | None = None
        body_left = flags_at_end = 0
        while True:
            records = await self.secured_conn.receive()
            self._last_received = trio.current_time()
            for record in records:
                chunk = memoryview(record)
                while chunk:
                    if body_left:
                        piece, chunk = chunk[:body_left], chunk[body_left:]
                        body_left -= len(piece)
                        if stream is not None:
                            stream.receive(piece)
                    else:
                        missing = HEADER.size - len(header)
                        header, chunk = header + bytes(chunk[:missing]), chunk[missing:]
                        if len(header) < HEADER.size:
                            break
                        stream, body_left, flags_at_end = self._receive_header(header)
                        header = b""
                    if not body_left and flags_at_end:
                        self._receive_end(stream, flags_at_end)
                        flags_at_end = 0

    def _receive_header(self, header: bytes) -> tuple[YamuxStream | None, int, int]:
        """Act on a header; returns its stream (None: unknown or none), bytes of body to come, and FIN/RST flags."""
        version, kind, flags, stream_id, length = HEADER.unpack(header)
        if version != 0 or kind > GO_AWAY:
            raise ProtocolViolationError("bad_muxer_frame")
        if kind == PING:
            self._receive_ping(flags, length)
            return None, 0, 0
        if kind == GO_AWAY:
            self.abort("the remote closed the connection")
            return None, 0, 0
        if flags & SYN:
            self._receive_syn(stream_id)
        stream = self._streams.get(stream_id)
        if kind == WINDOW_UPDATE:
            if stream is not None and length:
                stream.add_send_window(length)
            return stream, 0, flags & (FIN | RST)
        if stream is not None:
            stream.receive_window -= length
            if stream.receive_window < 0:
                raise ProtocolViolationError("window_exceeded")
        return stream, length, flags & (FIN | RST)

    def _receive_syn(self, stream_id: int) -> None:
        is_theirs = stream_id % 2 != (1 if self.is_initiator else 0)
        if not is_theirs or stream_id == 0 or stream_id in self._streams:
            raise ProtocolViolationError("bad_muxer_frame")
        if self._num_inbound >= self._limits.max_streams_per_peer:
            self._refuse(stream_id)
            return
        stream = YamuxStream(self, stream_id, is_initiator=False)
        self._streams[stream_id] = stream
        self._num_inbound += 1
        self._send_control(WINDOW_UPDATE, ACK, stream_id, 0)
        self._accepted.append(stream)
        self._acceptable.unpark()

    def _refuse(self, stream_id: int) -> None:
        self._num_refused += 1
        if self._num_refused == 1:
            self.on_violation("too_many_streams")
        if self._num_refused > MAX_REFUSED:
            self.abort("too_many_streams")
        self._send_control(WINDOW_UPDATE, RST, stream_id, 0)

    def _receive_end(self, stream: YamuxStream | None, flags: int) -> None:
        if stream is None:
            return
        if flags & RST:
            stream.fail("reset by the remote")
        else:
            stream.receive_fin()

    def _receive_ping(self, flags: int, value: int) -> None:
        if flags & SYN:
            self._send_control(PING, ACK, 0, value)
        elif self._ping_sent is not None:
            self._rtt = trio.current_time() - self._ping_sent
            self._ping_sent = None
