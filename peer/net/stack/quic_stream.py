"""QUIC streams with bounded buffers, and the aioquic `Session` that carries them.

`QuicStream` replaces `libp2p/transport/quic/stream.py`, which has read timeouts of 30 s and polls its locks. Its states
are those of RFC 9000 §3, with both directions in one object. As in go-libp2p, `close` also stops the remote's sending,
and a reset ends both directions.

`Session` extends the sans-I/O `QuicConnection` in `aioquic/quic/connection.py`, which has these problems:

- It doubles a window whenever half of it has *arrived*, so a stalled reader fills the memory. Our windows move only by
  `grant_stream` and `grant_connection` (RFC 9000 §4.2).
- It lets the remote open 128 streams of each kind. We set the number, and allow no unidirectional streams.
- It ends a handshake after 10 s. The endpoint has its own deadline, and counts such handshakes as faults.
- It sends an ACK in a separate packet after 1 ms, even if data is sent earlier. See `send_ack_along`.
- Its send buffer is unbounded. `unacknowledged` lets the writer wait.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import (
    CONNECTION_LIMIT_FRAME_CAPACITY,
    MAX_STREAM_DATA_FRAME_CAPACITY,
    Limit,
    QuicConnectionState,
)
from aioquic.quic.connection import QuicConnection as AioquicConnection
from aioquic.quic.packet import QuicErrorCode, QuicFrameType
from aioquic.quic.packet_builder import QuicPacketBuilder
from aioquic.quic.recovery import QuicPacketSpace
from aioquic.quic.stream import QuicStream as AioquicStream
from aioquic.tls import Epoch, SignatureAlgorithm
from libp2p.stream_muxer.exceptions import MuxedStreamClosed, MuxedStreamEOF, MuxedStreamReset
from trio.lowlevel import checkpoint

from peer.net.stack.connection import MuxedStream

if TYPE_CHECKING:
    from peer.net.stack.quic_connection import QuicConnection

SIGNATURES = [  # tls.md: no RSA with PKCS#1 v1.5, no SHA-1
    SignatureAlgorithm.ECDSA_SECP256R1_SHA256,
    SignatureAlgorithm.ED25519,
    SignatureAlgorithm.ECDSA_SECP384R1_SHA384,
    SignatureAlgorithm.RSA_PSS_RSAE_SHA256,
    SignatureAlgorithm.RSA_PSS_RSAE_SHA384,
]
VIOLATIONS: dict[int, str] = {
    QuicErrorCode.FLOW_CONTROL_ERROR: "window_exceeded",
    QuicErrorCode.STREAM_LIMIT_ERROR: "too_many_streams",
}
HARMLESS = (QuicErrorCode.NO_ERROR, QuicErrorCode.INTERNAL_ERROR, QuicErrorCode.NO_VIABLE_PATH)


@dataclass(frozen=True, slots=True)
class ConnectionEnd:
    """How a connection ended."""

    reason: str
    violation: str | None  # the remote's protocol violation, if any
    is_refusal: bool  # an error other than a timeout or a network failure


class Session(AioquicConnection):
    """The state of one connection. aioquic provides the methods for datagrams and timers."""

    def __init__(
        self,
        configuration: QuicConfiguration,
        max_streams: int,
        original_destination_connection_id: bytes | None = None,
        retry_source_connection_id: bytes | None = None,
    ) -> None:
        super().__init__(
            configuration=configuration,
            original_destination_connection_id=original_destination_connection_id,
            retry_source_connection_id=retry_source_connection_id,
        )
        self._local_max_streams_bidi = Limit(QuicFrameType.MAX_STREAMS_BIDI, "max_streams_bidi", max_streams)
        self._local_max_streams_uni = Limit(QuicFrameType.MAX_STREAMS_UNI, "max_streams_uni", 0)

    def _initialize(self, peer_cid: bytes) -> None:
        super()._initialize(peer_cid)
        self.tls._signature_algorithms = list(SIGNATURES)  # noqa: SLF001  aioquic has no such option
        self._handshake_deadline = None

    # Private state of aioquic

    @property
    def has_answered(self) -> bool:
        """The remote has sent at least one valid packet."""
        return self._state != QuicConnectionState.FIRSTFLIGHT

    @property
    def is_address_proved(self) -> bool:
        """Whether the remote has proved that its address is not forged."""
        return bool(self._network_paths) and self._network_paths[0].is_validated

    @property
    def end(self) -> ConnectionEnd | None:
        """How the connection has ended or is ending. None while it is open."""
        event = self.closing_event
        if event is None:
            return None
        is_ours = self._close_pending or self._state == QuicConnectionState.CLOSING
        violation = None
        if is_ours and event.frame_type is not None and event.error_code not in HARMLESS:
            violation = VIOLATIONS.get(event.error_code, "bad_muxer_frame")
        is_refusal = event.error_code not in HARMLESS
        return ConnectionEnd(event.reason_phrase[:100] or f"error {event.error_code:#x}", violation, is_refusal)

    # Streams

    @property
    def num_allowed_streams(self) -> int:
        """Streams that the remote lets us open beyond those opened so far."""
        return int(self._remote_max_streams_bidi) - self._local_next_stream_id_bidi // 4

    @property
    def num_kept_streams(self) -> int:
        """The number of streams, of either end, whose state is still kept."""
        return len(self._streams)

    def open_stream(self) -> int:
        """Return the id of a new stream. The remote learns of it with the first bytes."""
        stream_id = self.get_next_available_stream_id()
        self.send_stream_data(stream_id, b"")
        return stream_id

    def write(self, stream_id: int, data: memoryview) -> None:
        """Take a copy of `data`, to be sent on a stream."""
        self.send_stream_data(stream_id, data)  # type: ignore[arg-type]  # it is only appended to a bytearray

    def is_remote_stream(self, stream_id: int) -> bool:
        return bool(stream_id & 1) == self._is_client

    def unacknowledged(self, stream_id: int) -> int:
        stream = self._streams.get(stream_id)
        # aioquic has no getter for the size of its send buffer.
        return stream.sender._buffer_stop - stream.sender._buffer_start if stream is not None else 0  # noqa: SLF001

    def drop_stream(self, stream_id: int, *, is_reset: bool) -> None:
        """Request that the remote stops sending. With `is_reset`, also discard our unsent data."""
        stream = self._streams.get(stream_id)
        if stream is None:
            return
        if not stream.receiver.is_finished and stream.receiver.stop_error_code is None:
            self.stop_stream(stream_id, QuicErrorCode.NO_ERROR)
        if is_reset:
            self.reset_stream(stream_id, QuicErrorCode.NO_ERROR)

    def send_ack_along(self, now: float) -> None:
        """Add a pending ACK to the packet that is sent now (RFC 9000 §13.2.1)."""
        space = self._spaces.get(Epoch.ONE_RTT)
        if space is not None and space.ack_at is not None:
            space.ack_at = min(space.ack_at, now)

    # Windows

    def grant_stream(self, stream_id: int, up_to: int) -> None:
        """Let the remote send on a stream up to the offset `up_to`."""
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.max_stream_data_local = max(stream.max_stream_data_local, up_to)
            self._queue_stream(stream)

    def grant_connection(self, up_to: int) -> None:
        """Let the remote send `up_to` bytes over all streams together."""
        self._local_max_data.value = max(self._local_max_data.value, up_to)

    def _write_connection_limits(self, builder: QuicPacketBuilder, space: QuicPacketSpace) -> None:  # noqa: ARG002
        streams, data = self._local_max_streams_bidi, self._local_max_data
        if data.value != data.sent:
            self._write_limit(builder, data)
        if streams.sent - streams.used < streams.value - streams.sent:  # fewer left than can be granted
            self._write_limit(builder, streams)

    def _write_limit(self, builder: QuicPacketBuilder, limit: Limit) -> None:
        buffer = builder.start_frame(
            limit.frame_type,
            capacity=CONNECTION_LIMIT_FRAME_CAPACITY,
            handler=self._on_connection_limit_delivery,
            handler_args=(limit,),
        )
        buffer.push_uint_var(limit.value)
        limit.sent = limit.value

    def _write_stream_limits(
        self,
        builder: QuicPacketBuilder,
        space: QuicPacketSpace,  # noqa: ARG002  # aioquic's signature
        stream: AioquicStream,
    ) -> None:
        if stream.max_stream_data_local_sent == stream.max_stream_data_local or stream.receiver.is_finished:
            return
        handler: Callable[..., None] = self._on_max_stream_data_delivery
        buffer = builder.start_frame(
            QuicFrameType.MAX_STREAM_DATA,
            capacity=MAX_STREAM_DATA_FRAME_CAPACITY,
            handler=handler,
            handler_args=(stream,),
        )
        assert stream.stream_id is not None
        buffer.push_uint_var(stream.stream_id)
        buffer.push_uint_var(stream.max_stream_data_local)
        stream.max_stream_data_local_sent = stream.max_stream_data_local


INITIAL_WINDOW = 256 * 1024
MAX_WINDOW = 1024 * 1024  # 13 MB/s at 80 ms, more than one core manages; also the memory limit of a stream


class QuicStream(MuxedStream):
    """A QUIC stream. Its window bounds the unread bytes, and the connection's send buffer the unsent ones."""

    def __init__(self, conn: QuicConnection, stream_id: int, is_initiator: bool) -> None:
        super().__init__(conn, stream_id, is_initiator)
        self._conn = conn
        self._is_refused = False  # the remote has sent STOP_SENDING
        self._was_over = False
        self._is_forgotten = False  # removed from the connection, so reads no longer count there
        self.num_taken = 0  # bytes that were read or discarded, and returned to the connection's window
        self._num_granted = INITIAL_WINDOW
        self.window = INITIAL_WINDOW
        self._num_unconfirmed = 0  # bytes, at the last tick after the close

    # Called by the application

    async def read(self, n: int | None = None) -> bytes:
        await checkpoint()
        while not self._buffer:
            if self.failure is not None:
                raise MuxedStreamReset(self.failure)
            if self._has_received_end or self.is_closing_since is not None:
                raise MuxedStreamEOF("the remote has finished")
            await self._readable.park()
        data = self._buffer.take(n)
        if not self._is_forgotten:
            self._conn.note_unread(-len(data))
            self._took(len(data))
            self._grant()
        return data

    async def write(self, data: bytes | memoryview) -> None:
        await checkpoint()
        view = memoryview(data)
        while view:
            self._check_writable()
            room = self._conn.room_for(self)
            if room <= 0:
                await self._writable.park()
                continue
            self._conn.send(self, view[:room])
            view = view[room:]

    async def close(self) -> None:
        """Finish writing, and request that the remote stops. Later data is discarded. Never blocks."""
        if self.is_closing_since is None and not self.is_over:
            self.is_closing_since = trio.current_time()
            self._send_fin()
            if not self._has_received_end:
                self._conn.stop_receiving(self)
            self._drop_received()
            self._wake()
        await checkpoint()

    def abort(self, reason: str) -> None:
        """Reset the stream. After `close` no reset is sent, so the remote still receives the written data."""
        if not self.is_over and self.is_closing_since is None:
            self._conn.send_reset(self)
        self.fail(reason)
        self._drop_received()

    def tick(self, now: float, linger_s: float) -> None:
        """Reset a closed stream that has made no progress for `linger_s`."""
        if self.is_closing_since is None:
            return
        unconfirmed = self._conn.unconfirmed(self)
        if unconfirmed != self._num_unconfirmed:
            self._num_unconfirmed = unconfirmed
            self.is_closing_since = now
        elif now - self.is_closing_since >= linger_s:
            self._conn.send_reset(self)
            self.fail("never finished by the remote")

    # Called by the connection

    def receive(self, data: bytes, is_end: bool) -> None:
        """Accept bytes that arrived in order and within the window."""
        if is_end:
            self._has_received_end = True
        if self.is_closing_since is None and self.failure is None:
            self._buffer.put(memoryview(data))
            self._conn.note_unread(len(data))
        else:
            self._took(len(data))
        self._readable.unpark_all()
        self._end_if_over()

    def receive_reset(self, final_size: int) -> None:
        """Handle the remote's reset after `final_size` bytes. After our close, it is only the answer to that."""
        self._has_received_end = True
        self._took(final_size - self.num_taken - len(self._buffer))  # the rest will never come
        if self.is_closing_since is None and self.failure is None:
            self._conn.send_reset(self)
            self.failure = "reset by the remote"
        self._wake()
        self._end_if_over()

    def receive_stop(self) -> None:
        """Handle STOP_SENDING. The remote's data can still be read."""
        self._is_refused = self._has_sent_fin = True
        self._writable.unpark_all()
        self._end_if_over()

    def fail(self, reason: str) -> None:
        """End the stream after a reset by either end, or with its connection."""
        if self.failure is None and not self.is_over:
            self.failure = reason
        self._wake()
        self._end_if_over()

    @property
    def has_waiting_writer(self) -> bool:
        return bool(self._writable)

    def wake_writer(self) -> None:
        self._writable.unpark_all()

    def _drop_received(self) -> None:
        if not self._is_forgotten:
            self._conn.note_unread(-len(self._buffer))
            self._took(len(self._buffer))
        self._buffer.clear()

    def _took(self, size: int) -> None:
        self.num_taken += size
        self._conn.took(size)

    def _end_if_over(self) -> None:
        """Leave the connection's count when the stream is over, and its table when nothing more can arrive."""
        if self.is_over and not self._was_over:
            self._was_over = True
            self._conn.stream_is_over(self)
        if self._was_over and self._has_received_end and not self._is_forgotten:
            self._conn.note_unread(-len(self._buffer))
            self._took(len(self._buffer))  # unread bytes must not block other streams
            self._is_forgotten = True
            self._conn.forget(self)

    def _check_writable(self) -> None:
        if self.failure is not None:
            raise MuxedStreamReset(self.failure)
        if self._is_refused:
            raise MuxedStreamReset("the remote takes no more")
        if self._has_sent_fin:
            raise MuxedStreamClosed("closed for writing")

    def _send_fin(self) -> None:
        if not self._has_sent_fin and self.failure is None:
            self._has_sent_fin = True
            self._conn.send_fin(self)
            self._writable.unpark_all()
            self._end_if_over()

    def _grant(self) -> None:
        """Advance the window when half of it is read. Double it if that took less than 4 round trips."""
        is_due = self._num_granted - self.num_taken <= self.window // 2
        if not is_due or self._has_received_end or self.failure is not None:
            return
        now = trio.current_time()
        if now - self._last_grant < 4 * self._conn.rtt():
            self.window += self._conn.grow_window(min(self.window, MAX_WINDOW - self.window))
        self._last_grant = now
        self._num_granted = self.num_taken + self.window
        self._conn.grant(self, self._num_granted)
