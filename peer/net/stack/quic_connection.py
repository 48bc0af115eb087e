"""A QUIC connection as a multiplexer: streams and timers around a sans-I/O session.

Replaces `libp2p/transport/quic/connection.py`, which polls, has no keep-alive and no back-pressure, and dials from a
separate port.

The endpoint (`quic.py`) owns the socket. It calls `receive` for each datagram, and `settle` once per batch. Every other
change of the session ends in `_transmit`. The only task, `run_timers`, fires the session's timers and never waits for
the remote.

A remote may open `max_streams_per_peer` streams, each with one window that grows from a common budget. It may leave
`CONNECTION_WINDOW` bytes unread. Unacknowledged bytes are limited to `SEND_BUFFER` per stream and `SEND_BUFFER_ALL` in
total, but each stream may use `SEND_BUFFER_LEAST`. Silence for twice `keepalive_s` ends the connection.
"""

import logging
import math
from typing import TYPE_CHECKING

import trio
from aioquic.quic import events
from aioquic.quic.packet import QuicErrorCode, QuicFrameType
from libp2p.connection_types import ConnectionType
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable
from libp2p.transport.exceptions import OpenConnectionError, SecurityUpgradeFailure
from multiaddr import Multiaddr
from trio.lowlevel import ParkingLot, checkpoint

from peer.net.stack.connection import MuxedConnection, UnreadBudget
from peer.net.stack.quic_stream import INITIAL_WINDOW, QuicStream, Session
from peer.net.stack.quic_tls import Address, proved_peer, quic_multiaddr
from peer.net.stack.upgrader import WrongPeerError
from peer.net.transport import Limits, Path

if TYPE_CHECKING:
    from peer.net.stack.quic import QuicEndpoint

logging.getLogger("quic").setLevel(logging.CRITICAL)  # aioquic logs every stranger's mistake

CONNECTION_WINDOW = 16 * 1024 * 1024
WINDOW_BUDGET = 8 * 1024 * 1024  # growth of all streams together
SEND_BUFFER = 1024 * 1024
SEND_BUFFER_ALL = 4 * 1024 * 1024
SEND_BUFFER_LEAST = 64 * 1024  # so that streams that the remote does not read cannot block the others
ROOM_WORTH_WAKING_FOR = 16 * 1024
STREAM_CREDIT_S = 1.0  # the wait for permission to open a stream, which the remote grants in batches
MAX_KEPT_STREAMS = 512  # our streams that the remote never finishes, despite our request
PING_AFTER_S = 15.0  # at most 20 s with the tick's delay; NATs forget UDP after 30 s (RFC 4787 REQ-5: 2 min)
TIMER_SLACK_S = 1e-6  # so that rounding cannot fire a timer before aioquic considers it due
CRYPTO_ERROR = 0x100  # plus the TLS alert (RFC 9001 §4.8)
BAD_CERTIFICATE = 42


class QuicConnection(MuxedConnection):
    """One connection, which its endpoint drives. `start` waits until it ends."""

    def __init__(
        self,
        endpoint: QuicEndpoint,
        session: Session,
        limits: Limits,
        unread: UnreadBudget,
        *,
        is_initiator: bool,
        expected: ID | None,
    ) -> None:
        super().__init__(limits, unread, WINDOW_BUDGET)
        self.session = session
        self.is_patient = False  # ignore ICMP errors, because a hole is being punched
        self._endpoint = endpoint
        self._is_initiator = is_initiator
        self._expected = expected
        self._streams: dict[int, QuicStream] = {}
        self._num_open = 0
        self._progress = ParkingLot()  # woken after every received batch
        self._is_settling = False
        self._num_taken = 0  # bytes read or dropped, over all streams
        self._num_granted = CONNECTION_WINDOW
        self._last_received = trio.current_time()
        self._handshake = trio.Event()
        self._handshake_error: OpenConnectionError | SecurityUpgradeFailure | None = None
        self._alarm = trio.CancelScope()

    async def run_timers(self) -> None:
        """Fire the session's timers until the connection ends. The endpoint starts this task."""
        try:
            while self._failure is None:
                with trio.CancelScope(deadline=self._due()) as self._alarm:
                    await trio.sleep_forever()
                now = trio.current_time()
                due = self.session.get_timer() if self._failure is None else None
                if due is not None and due <= now:
                    self.session.handle_timer(now)
                    self.settle()
        finally:
            self.abort("the connection was closed")

    def _due(self) -> float:
        due = None if self._endpoint.is_blocked else self.session.get_timer()  # nothing could be sent: see `settle`
        return math.inf if due is None else due + TIMER_SLACK_S

    async def handshaken(self) -> None:
        """Wait until the remote has proved its id.

        Raises `OpenConnectionError`, `SecurityUpgradeFailure`, and `WrongPeerError` when it is not the one expected.
        """
        await self._handshake.wait()
        if self._handshake_error is not None:
            raise self._handshake_error

    async def start(self) -> None:
        self.event_started.set()
        try:
            await self.event_closed.wait()
        finally:
            self.abort("the connection was closed")

    async def close(self) -> None:
        with trio.CancelScope(deadline=trio.current_time() + self._limits.close_s, shield=True):
            while self._failure is None and any(self.session.unacknowledged(number) for number in self._streams):
                await self._progress.park()
        self.abort("closed by us")
        await checkpoint()

    def abort(self, reason: str) -> None:
        """End the connection at once, with one unacknowledged close packet."""
        if self._failure is None:
            if self.session.end is None:
                self.session.close(error_code=QuicErrorCode.NO_ERROR)
            self._endpoint.send(self, self.session.datagrams_to_send(trio.current_time()))
            self._end(reason)

    def _end(self, reason: str) -> None:
        self._failure = reason
        self._unread.forget(self)
        if not self._handshake.is_set():
            self._finish_handshake(OpenConnectionError(reason))
        for stream in list(self._streams.values()):
            stream.fail(reason)
        self._streams.clear()
        self._acceptable.unpark_all()
        self._progress.unpark_all()
        self.event_closed.set()
        self._alarm.cancel()
        self._endpoint.forget(self)

    def refuse(self, error: OpenConnectionError | SecurityUpgradeFailure) -> None:
        """Fail the handshake with `error`."""
        if not self._handshake.is_set():
            self._finish_handshake(error)
        self.abort(str(error))

    def tick(self, now: float) -> None:
        if self._failure is not None:
            return
        if now - self._last_received >= min(PING_AFTER_S, self._limits.keepalive_s):
            self.session.send_ping(0)
            self._transmit()
        for stream in list(self._streams.values()):
            stream.tick(now, self._limits.linger_s)
        if self.session.num_kept_streams > MAX_KEPT_STREAMS:
            self.drop("unfinished_streams")

    @property
    def is_initiator(self) -> bool:
        return self._is_initiator

    @property
    def num_streams(self) -> int:
        return self._num_open

    def rtt(self) -> float:
        """Return the smoothed round trip in seconds, 0 before the first measurement."""
        return self.session.get_statistics().smoothed_rtt or 0.0

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the remote's current IP and port. QUIC lets them change."""
        address = self.session.get_peer_address()
        return None if address is None else (str(address[0]), int(address[1]))

    def get_transport_addresses(self) -> list[Multiaddr]:
        remote = self.get_remote_address()
        return [] if remote is None else [quic_multiaddr(*remote)]

    @property
    def path(self) -> Path:
        return "quic"

    def get_connection_type(self) -> ConnectionType:
        return ConnectionType.DIRECT

    # Streams

    async def open_stream(self) -> QuicStream:
        """Open a stream. The remote learns of it with the first bytes. Raises `MuxedConnUnavailable`."""
        await checkpoint()
        with trio.move_on_after(STREAM_CREDIT_S):
            while self._failure is None and self.session.num_allowed_streams <= 0:
                await self._progress.park()
        if self._failure is not None:
            raise MuxedConnUnavailable(self._failure)
        if self.session.num_allowed_streams <= 0:
            raise MuxedConnUnavailable("the remote takes no more streams")
        return self._add_stream(self.session.open_stream(), is_initiator=True)

    def _add_stream(self, stream_id: int, is_initiator: bool) -> QuicStream:
        stream = self._streams[stream_id] = QuicStream(self, stream_id, is_initiator)
        self._num_open += 1
        return stream

    def stream_is_over(self, stream: QuicStream) -> None:
        """Count a stream as finished. Called once per stream."""
        self._num_open -= 1
        self._window_budget += stream.window - INITIAL_WINDOW
        if not self._num_open:
            self.quiet_since = trio.current_time()

    def forget(self, stream: QuicStream) -> None:
        """Remove a stream on which nothing more will arrive."""
        self._streams.pop(stream.stream_id, None)

    def grant(self, stream: QuicStream, up_to: int) -> None:
        """Let the remote send on `stream` up to the offset `up_to`."""
        self.session.grant_stream(stream.stream_id, up_to)
        self._transmit()

    def took(self, size: int) -> None:
        """Return `size` bytes, which were read or discarded, to the connection's window."""
        self._num_taken += size
        if self._num_taken + CONNECTION_WINDOW - self._num_granted >= CONNECTION_WINDOW // 4:
            self._num_granted = self._num_taken + CONNECTION_WINDOW
            self.session.grant_connection(self._num_granted)
            self._transmit()

    # Receiving

    def receive(self, datagram: bytes, address: Address, now: float) -> None:
        """Process one datagram. The endpoint calls `settle` after the batch."""
        self._last_received = now
        self.session.receive_datagram(datagram, address, now)

    def settle(self) -> None:
        """Handle the session's events, and send its pending packets."""
        if self._failure is not None:
            return
        self._is_settling = True
        while not self.is_closed and (event := self.session.next_event()) is not None:
            self._act_on(event)
        self._is_settling = False
        if self.is_closed:
            return
        for stream in self._streams.values():
            if stream.has_waiting_writer and self.room_for(stream) >= ROOM_WORTH_WAKING_FOR:
                stream.wake_writer()
        self._progress.unpark_all()
        self._transmit()

    def _act_on(self, event: events.QuicEvent) -> None:
        if isinstance(event, events.StreamDataReceived):
            if (stream := self._stream_of(event.stream_id)) is not None:
                stream.receive(event.data, event.end_stream)
        elif isinstance(event, events.StreamReset):
            if (stream := self._streams.get(event.stream_id)) is not None:
                stream.receive_reset(event.final_size)
            else:
                self.took(event.final_size)  # opened and dropped at once
        elif isinstance(event, events.StopSendingReceived):
            if (stream := self._streams.get(event.stream_id)) is not None:
                stream.receive_stop()
        elif isinstance(event, events.ConnectionIdIssued):
            self._endpoint.add_id(event.connection_id, self)
        elif isinstance(event, events.ConnectionIdRetired):
            self._endpoint.drop_id(event.connection_id)
        elif isinstance(event, events.HandshakeCompleted):
            self._check_remote(event)

    def _stream_of(self, stream_id: int) -> QuicStream | None:
        """Return the stream for received data. An unknown stream is created, unless it is one that we have dropped."""
        stream = self._streams.get(stream_id)
        if stream is None and self.session.is_remote_stream(stream_id):
            stream = self._add_stream(stream_id, is_initiator=False)
            self._accepted.append(stream)
            self._acceptable.unpark()
        return stream

    def _check_remote(self, handshake: events.HandshakeCompleted) -> None:
        """Check the remote's id. This runs before we send anything else, so a rejected remote gets only the close."""
        try:
            self.peer_id = proved_peer(handshake.peer_certificates)
            if self._expected is not None and self.peer_id != self._expected:
                raise WrongPeerError("another peer answered")
        except SecurityUpgradeFailure as error:
            self.session.close(error_code=CRYPTO_ERROR + BAD_CERTIFICATE, frame_type=QuicFrameType.CRYPTO)
            self._finish_handshake(error)
        else:
            self._finish_handshake(None)

    def _finish_handshake(self, error: OpenConnectionError | SecurityUpgradeFailure | None) -> None:
        self._handshake_error = error
        self._handshake.set()

    # Sending

    def room_for(self, stream: QuicStream) -> int:
        """Return how many bytes may be written to the stream now."""
        unconfirmed = sum(self.session.unacknowledged(number) for number in self._streams)
        bound = SEND_BUFFER if unconfirmed < SEND_BUFFER_ALL else SEND_BUFFER_LEAST
        return bound - self.unconfirmed(stream)

    def unconfirmed(self, stream: QuicStream) -> int:
        """Return how many bytes of the stream the remote has not acknowledged."""
        return self.session.unacknowledged(stream.stream_id)

    def send(self, stream: QuicStream, data: memoryview) -> None:
        """Send a copy of `data`."""
        self.session.write(stream.stream_id, data)
        self.session.send_ack_along(trio.current_time())
        self._transmit()

    def send_fin(self, stream: QuicStream) -> None:
        self.session.send_stream_data(stream.stream_id, b"", end_stream=True)
        self._transmit()

    def stop_receiving(self, stream: QuicStream) -> None:
        """Request that the remote stops sending on a stream."""
        self.session.drop_stream(stream.stream_id, is_reset=False)
        self._transmit()

    def send_reset(self, stream: QuicStream) -> None:
        self.session.drop_stream(stream.stream_id, is_reset=True)
        self._transmit()

    def _transmit(self) -> None:
        if self._failure is not None or self._is_settling or self._endpoint.is_blocked:
            return  # `settle` will transmit
        datagrams = self.session.datagrams_to_send(trio.current_time())
        if datagrams:
            self._endpoint.send(self, datagrams)
        end = self.session.end
        if end is None:
            self._alarm.deadline = self._due()
            return
        if end.violation is not None and self.event_started.is_set():
            self.on_violation(end.violation)
        if not self._handshake.is_set():
            kind = SecurityUpgradeFailure if end.is_refusal else OpenConnectionError
            self._finish_handshake(kind(end.reason))
        self._end(end.reason)
