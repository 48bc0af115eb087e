"""A connection that contains the errors of its stream handlers, and the base classes of both multiplexers.

`Connection` replaces the tasks of `SwarmConn` in `libp2p/network/connection/swarm_connection.py`. In the library, an
exception in a stream handler ends the whole swarm, closing sleeps 100 ms twice, and handlers outlive their connection.

`MuxedConnection` and `MuxedStream` extend `IMuxedConn` and `IMuxedStream` in `libp2p/abc.py`, which can neither abort
nor report why they ended. Yamux and QUIC implement them, and `tests/system/contract` checks their common behaviour.
"""

from abc import abstractmethod
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

import trio
from libp2p.abc import IMuxedConn, IMuxedStream, INetStream
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream, StreamState
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable
from trio.lowlevel import ParkingLot, checkpoint

from peer.core.messages import PeerId
from peer.core.routing.addresses import address_group, websocket_of
from peer.core.routing.rate_limits import PeerTokenBuckets
from peer.net.transport import OURS, RELAYED, Limits, Path

if TYPE_CHECKING:
    from peer.net.stack.swarm import BoundedSwarm

TOO_MUCH_UNREAD = "too_much_unread"


class UnreadBudget:
    """Counts the received but unread bytes of all connections, and enforces `limit_bytes`.

    Each stream buffers at most its window, but many connections with many streams add up to gigabytes. Above the limit,
    the connection with the most unread bytes is dropped. That is an attacker's, because honest data is being read.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._by_holder: dict[MuxedConnection, int] = {}
        self._fast: set[MuxedStream] = set()
        self.total_bytes = 0

    def note(self, holder: MuxedConnection, num_bytes: int) -> None:
        """Add `num_bytes` to a connection's count. The number is negative for bytes that were read."""
        self.total_bytes += num_bytes
        self._by_holder[holder] = self._by_holder.get(holder, 0) + num_bytes
        if not self._by_holder[holder]:
            del self._by_holder[holder]
        if num_bytes > 0 and self.total_bytes > self._limit_bytes:
            largest = max(self._by_holder, key=self._by_holder.__getitem__)
            self.forget(largest)
            largest.drop(TOO_MUCH_UNREAD)

    def forget(self, holder: MuxedConnection) -> None:
        self.total_bytes -= self._by_holder.pop(holder, 0)

    def admit_fast(self, stream: MuxedStream, window_bytes: int) -> bool:
        """Return whether `stream` may have a large window that only saves processor time.

        Such windows share a quarter of the limit, so that a stalled disk does not end honest connections.
        """
        self._fast = {other for other in self._fast if not other.is_over}
        if (len(self._fast) + 1) * window_bytes <= self._limit_bytes // 4:
            self._fast.add(stream)
        return stream in self._fast


KEPT = 32 * 1024  # at least half of the largest record
TAIL = 64 * 1024  # small pieces are merged up to this size


class ReceiveBuffer:
    """The received but unread bytes of a stream.

    A piece is a view into a decrypted record. Keeping the view saves a copy, but keeps the whole record alive, so one
    byte could cost 64 kB. Pieces below `KEPT` are therefore copied and merged. Memory use is then at most twice the
    received bytes, which the window bounds.
    """

    def __init__(self) -> None:
        self._pieces: deque[bytes | memoryview | bytearray] = deque()
        self._num_bytes = 0

    def __len__(self) -> int:
        return self._num_bytes

    def put(self, piece: memoryview) -> None:
        """Append `piece`. Its bytes must not change afterwards."""
        self._num_bytes += len(piece)
        if len(piece) >= KEPT:
            self._pieces.append(piece)
            return
        tail = self._pieces[-1] if self._pieces else None
        if isinstance(tail, bytearray) and len(tail) < TAIL:
            tail += piece
        else:
            self._pieces.append(bytearray(piece))

    def take(self, size: int | None) -> bytes:
        """Remove and return at most `size` bytes of the first piece (None: all that there is)."""
        if size is None:
            data = b"".join(self._pieces)
            self.clear()
            return data
        first = self._pieces.popleft()
        if len(first) > size:
            first = memoryview(first)
            self._pieces.appendleft(first[size:])
            first = first[:size]
        self._num_bytes -= len(first)
        return bytes(first)

    def take_into(self, buffer: memoryview) -> int:
        """Move as many bytes as fit into `buffer`, and return their number."""
        end = 0
        while self._pieces and end < len(buffer):
            first = self._pieces.popleft()
            room = len(buffer) - end
            if len(first) > room:
                first = memoryview(first)
                self._pieces.appendleft(first[room:])
                first = first[:room]
            buffer[end : end + len(first)] = first
            end += len(first)
        self._num_bytes -= end
        return end

    def clear(self) -> None:
        self._pieces.clear()
        self._num_bytes = 0


class MuxedStream(IMuxedStream):
    """A bidirectional stream. One task may write while another reads."""

    def __init__(self, conn: MuxedConnection, stream_id: int, is_initiator: bool) -> None:
        self.muxed_conn = conn
        self.stream_id = stream_id
        self.is_initiator = is_initiator
        self.failure: str | None = None  # None while the stream is open, and after an orderly end
        self.is_closing_since: float | None = None  # set by `close`; earlier writes are still delivered
        self._buffer = ReceiveBuffer()
        self._readable = ParkingLot()
        self._writable = ParkingLot()
        self._has_sent_fin = False
        self._has_received_end = False  # nothing more will arrive
        self._last_grant = 0.0  # when the remote last got more window

    @property
    def is_over(self) -> bool:
        """Whether both directions have ended."""
        return self.failure is not None or (self._has_sent_fin and self._has_received_end)

    @abstractmethod
    async def read(self, n: int | None = None) -> bytes:
        """Return 1..`n` received bytes, or all of them if `n` is None.

        Raises `MuxedStreamEOF` once the remote has finished, and `MuxedStreamReset` if the stream is broken.
        """

    async def read_into(self, buffer: memoryview) -> int:
        """Read at most `len(buffer)` bytes into `buffer`. Raises like `read`."""
        data = await self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    @abstractmethod
    async def write(self, data: bytes | memoryview) -> None:
        """Hand `data` to the connection as the remote's window allows.

        Raises `MuxedStreamReset` when stream or connection broke, `MuxedStreamClosed` after our own close.
        """

    async def close_write(self) -> None:
        """Close the sending direction. Reading continues."""
        self._send_fin()
        await checkpoint()

    @abstractmethod
    def _send_fin(self) -> None: ...

    @abstractmethod
    async def close(self) -> None:
        """Finish writing, and discard further data from the remote. Never blocks."""

    @abstractmethod
    def abort(self, reason: str) -> None:
        """Reset the stream on both ends."""

    async def reset(self) -> None:
        self.abort("reset by us")
        await checkpoint()

    def _wake(self) -> None:
        self._readable.unpark_all()
        self._writable.unpark_all()

    def get_remote_address(self) -> tuple[str, int] | None:
        assert isinstance(self.muxed_conn, MuxedConnection)
        return self.muxed_conn.get_remote_address()

    def set_deadline(self, ttl: int) -> None:
        raise NotImplementedError("use trio.fail_after")

    async def __aenter__(self) -> MuxedStream:
        return self


class MuxedConnection(IMuxedConn):
    """An authenticated connection with streams. `start` runs it until it ends."""

    peer_id: ID  # the remote's, proved by its key

    def __init__(self, limits: Limits, unread: UnreadBudget, window_budget: int) -> None:
        self.event_started = trio.Event()
        self.event_closed = trio.Event()
        self.on_violation: Callable[[str], object] = str  # receives the kind of each protocol violation
        self.quiet_since = trio.current_time()  # when the last stream ended; meaningless while there is one
        self._limits = limits
        self._unread = unread
        self._window_budget = window_budget  # bytes by which the windows of all streams may still grow
        self._accepted: deque[MuxedStream] = deque()
        self._acceptable = ParkingLot()
        self._failure: str | None = None  # why the connection has ended

    @property
    @abstractmethod
    def path(self) -> Path:
        """The path to the remote."""

    @property
    @abstractmethod
    def num_streams(self) -> int:
        """Streams that either side still uses."""

    @property
    def is_established(self) -> bool:
        return self.event_started.is_set() and self._failure is None

    @property
    def is_closed(self) -> bool:
        return self._failure is not None

    @abstractmethod
    async def open_stream(self) -> MuxedStream:
        """Open a stream. Raises `MuxedConnUnavailable`."""

    async def accept_stream(self) -> MuxedStream:
        """Return the next stream that the remote opened. Raises `MuxedConnUnavailable` after the end."""
        await checkpoint()
        while not self._accepted:
            if self._failure is not None:
                raise MuxedConnUnavailable(self._failure)
            await self._acceptable.park()
        return self._accepted.popleft()

    def grow_window(self, size: int) -> int:
        """Take up to `size` bytes from the budget for window growth, and return how many were granted."""
        granted = min(size, self._window_budget)
        self._window_budget -= granted
        return granted

    def note_unread(self, num_bytes: int) -> None:
        """Count bytes that a stream has received. The number is negative for bytes that were read or discarded."""
        if self._failure is None and num_bytes:
            self._unread.note(self, num_bytes)

    def drop(self, kind: str) -> None:
        """End the connection because of a protocol violation."""
        self.on_violation(kind)
        self.abort(kind)

    @abstractmethod
    async def close(self) -> None:
        """Send the queued data within `Limits.close_s`, notify the remote, and close."""

    @abstractmethod
    def abort(self, reason: str) -> None:
        """End the connection at once."""

    @abstractmethod
    def tick(self, now: float) -> None:
        """Check for a silent remote and for streams that it never finishes. Called every few seconds."""

    @abstractmethod
    def rtt(self) -> float:
        """Return the last measured round trip in seconds, 0 before the first."""

    @abstractmethod
    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the remote's IP and port, or None behind a relay or a proxy."""

    def get_local_address(self) -> tuple[str, int] | None:
        """Return the IP and port of our end, or None if it has no TCP socket."""
        return None


WELL_KNOWN = frozenset(
    {
        "/ipfs/id/push/1.0.0",
        "/ipfs/kad/1.0.0",
        "/libp2p/autonat/1.0.0",
        "/libp2p/autonat/2/dial-request",
        "/libp2p/circuit/relay/0.2.0/hop",
        "/libp2p/circuit/relay/0.2.0/stop",
        "/libp2p/dcutr",
        "/rendezvous/1.0.0",
    }
)
"""Protocols that a peer may try before it knows whether we serve them."""
ASK_AGAIN_S = 30.0  # an honest peer waits this long before it tries the same protocol again
OWN_ASKS, OWN_ASKS_PER_S = 64, 1.0  # attempts at protocols of Murmuration: at once, and in the long run
MAX_STRIKES = 256  # an honest peer may try protocols that we lack, but not endlessly
HANDLER_GRACE_S = 5.0  # for handlers to notice that their connection is gone


class Connection(SwarmConn):
    """One authenticated connection and the handlers of the streams that the remote opens on it."""

    muxed_conn: MuxedConnection
    swarm: BoundedSwarm

    def __init__(self, muxed_conn: MuxedConnection, swarm: BoundedSwarm, direction: str) -> None:
        super().__init__(muxed_conn, swarm, direction=direction)
        self.set_transport_info(muxed_conn.get_transport_addresses(), muxed_conn.get_connection_type())
        muxed_conn.on_violation = self.strike
        self._num_negotiating = 0
        self._num_strikes = 0
        self._asked_for: dict[str, float] = {}  # the last attempt at each `WELL_KNOWN` protocol
        self._own_asks = PeerTokenBuckets(OWN_ASKS, OWN_ASKS_PER_S, max_peers=1)

    def strike(self, kind: str, **detail: object) -> None:
        """Count a protocol violation. The connection is closed after `MAX_STRIKES`."""
        self.swarm.faults.note(kind, str(self.muxed_conn.peer_id), **detail)
        self._num_strikes += 1
        if self._num_strikes > MAX_STRIKES:
            self.abort("too many broken rules")

    def may_ask_for(self, protocol: str) -> bool:
        """Record an attempt at a protocol that we do not serve, and return whether it is harmless.

        Multistream-select exists to find out which protocols a peer serves, and that changes with its reachability.
        A member retries our DHT and a job's protocols within seconds, because we may begin to serve them at any time.
        """
        now = trio.current_time()
        if protocol.startswith(OURS):
            return self._own_asks.take(PeerId(str(self.muxed_conn.peer_id)), now)
        last = self._asked_for.get(protocol, float("-inf"))
        if protocol in WELL_KNOWN:
            self._asked_for[protocol] = now
        return protocol in WELL_KNOWN and now - last >= ASK_AGAIN_S

    @property
    def is_inbound(self) -> bool:
        return not self.muxed_conn.is_initiator

    @property
    def place(self) -> str | None:
        """The subnet (`peer.core.routing.addresses`) or the relay in which it is counted. None if it is not counted."""
        remote = self.muxed_conn.get_remote_address()
        if remote is not None:
            return address_group(remote[0])
        return str(next(iter(self.muxed_conn.get_transport_addresses()), "unknown"))

    @property
    def path(self) -> Path:
        return self.muxed_conn.path

    @property
    def is_relayed(self) -> bool:
        return self.path in RELAYED

    @property
    def is_websocket(self) -> bool:
        """Whether it is a WebSocket. One of its ends may then be unable to dial any other port."""
        addresses = self.muxed_conn.get_transport_addresses()
        return self.path == "proxied" or any(websocket_of(str(address)) for address in addresses)

    @property
    def is_closed(self) -> bool:
        return self.muxed_conn.is_closed

    def quiet_s(self, now: float) -> float:
        """Return the time since the last stream ended, or 0 while there is one."""
        return 0.0 if self.muxed_conn.num_streams else now - self.muxed_conn.quiet_since

    async def start(self) -> None:
        """Run the connection and its handlers until it ends. Raises only `Cancelled`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.muxed_conn.start)
            await self.muxed_conn.event_started.wait()
            self.event_started.set()
            try:
                while True:
                    nursery.start_soon(self._handle_muxed_stream, await self.muxed_conn.accept_stream())
            except MuxedConnUnavailable:
                self.event_closed.set()
                nursery.cancel_scope.deadline = trio.current_time() + HANDLER_GRACE_S

    async def close(self) -> None:
        """Close in an orderly way, within `close_s`."""
        await self.muxed_conn.close()

    def abort(self, reason: str) -> None:
        self.muxed_conn.abort(reason)

    async def new_stream(self) -> NetStream:
        return self._wrap(await self.muxed_conn.open_stream())

    def _wrap(self, muxed_stream: IMuxedStream) -> NetStream:
        stream = NetStream(muxed_stream, self, None)
        stream._state = StreamState.OPEN  # noqa: SLF001  the setter is async, only for a lock that is still free
        self.streams.add(stream)
        return stream

    def remove_stream(self, stream: INetStream) -> None:
        self.streams.discard(stream)

    async def _handle_muxed_stream(self, muxed_stream: IMuxedStream) -> None:
        assert isinstance(muxed_stream, MuxedStream)
        if self._num_negotiating >= self.swarm.limits.max_negotiating_per_peer:
            self.strike("too_many_negotiating")
            await muxed_stream.reset()
            return
        stream = self._wrap(muxed_stream)
        self._num_negotiating += 1
        try:
            await self.swarm.common_stream_handler(stream)
        except Exception as error:  # boundary: a handler's error must end nothing but its stream
            self.strike("handler_crash", error=repr(error))
        finally:
            self.remove_stream(stream)
            # A reset right after an orderly close makes js-libp2p discard its unread data.
            if not muxed_stream.is_over and muxed_stream.is_closing_since is None:
                muxed_stream.abort("its handler has ended")

    def negotiated(self) -> None:
        """Record that one stream has finished its protocol negotiation, successfully or not."""
        self._num_negotiating -= 1
