"""A `Transport` inside one process, without sockets or keys, for tests and virtual time.

Peers find each other by name in a `MemoryNetwork`. Its owner can cut links, drop connections and set delays. Stream
windows are bounded as in the real transport, so back-pressure works here too.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence

import trio
from trio.lowlevel import ParkingLot, checkpoint

from peer.core.messages import NOT_A_MEMBER, PeerId
from peer.core.routing.addresses import is_circuit, split_circuit, split_peer
from peer.errors import ConfigError, NetError, UnsupportedProtocolError
from peer.net.transport import (
    FaultLog,
    Limits,
    Path,
    PathListener,
    ProtocolFilter,
    Stream,
    StreamHandler,
    Traffic,
    allow_all,
    is_better,
)

WINDOW = 256 * 1024  # bytes in flight in one direction of a stream, as in yamux
PREFIX = "/memory/"


class _Pipe:
    """One direction of a stream. Sent bytes can be read `delay_s` later, or when its connection stalls no more."""

    def __init__(self, delay_s: float, connection: _Connection) -> None:
        self.delay_s = delay_s
        self.connection = connection
        self.buffer = bytearray()
        self.in_flight: deque[tuple[float, bytes]] = deque()  # (arrival time, bytes); b"" marks the end
        self.num_in_flight = 0  # bytes
        self.is_ended = False  # the sender has finished, and all its bytes have arrived
        self.is_closed = False  # the sender has finished
        self.is_ignored = False  # the receiver has closed, so new bytes are dropped
        self.broken = ""
        self.changed = ParkingLot()

    def wake(self) -> None:
        self.changed.unpark_all()

    def put(self, data: bytes) -> None:
        """Send bytes. b"" ends the stream."""
        self.in_flight.append((max(trio.current_time() + self.delay_s, self.connection.stalls_until), data))
        self.num_in_flight += len(data)
        self.arrive()

    def arrive(self) -> None:
        """Move the bytes that are due into the buffer."""
        now = trio.current_time()
        while self.in_flight and self.in_flight[0][0] <= now:
            _, data = self.in_flight.popleft()
            self.buffer += data
            self.num_in_flight -= len(data)
            self.is_ended = self.is_ended or not data
        self.wake()

    def drop(self) -> None:
        """Discard all unread bytes."""
        self.buffer.clear()
        self.in_flight = deque(entry for entry in self.in_flight if not entry[1])
        self.num_in_flight = 0

    async def wait(self) -> None:
        with trio.move_on_at(self.in_flight[0][0] if self.in_flight else float("inf")):
            await self.changed.park()
        if self.in_flight:
            self.arrive()


class MemoryStream:
    """One end of a stream between two peers of a `MemoryNetwork`."""

    def __init__(
        self, connection: _Connection, peer: PeerId, incoming: _Pipe, outgoing: _Pipe, traffic: Traffic
    ) -> None:
        self._connection = connection
        self.peer = peer
        self.path: Path = connection.path
        self._in = incoming
        self._out = outgoing
        self._traffic = traffic

    @property
    def is_over(self) -> bool:
        return bool(self._in.broken) or ((self._in.is_closed or self._in.is_ignored) and self._out.is_closed)

    async def send_all(self, data: bytes | memoryview) -> None:
        await checkpoint()
        view = memoryview(data)
        while view:
            if self._out.broken:
                raise NetError(self._out.broken)
            if self._out.is_closed:
                raise NetError("closed for writing")
            room = len(view) if self._out.is_ignored else WINDOW - len(self._out.buffer) - self._out.num_in_flight
            if room <= 0:
                await self._out.changed.park()
                continue
            if not self._out.is_ignored:
                self._out.put(bytes(view[:room]))
            view = view[room:]
        self._traffic.bytes_out += len(data)

    async def receive_some(self, max_bytes: int) -> bytes:
        if max_bytes < 1:
            raise ValueError("max_bytes must be at least 1")
        await checkpoint()
        while not self._in.buffer:
            if self._in.is_ended or self._in.is_ignored:
                return b""
            if self._in.broken:
                raise NetError(self._in.broken)
            await self._in.wait()
        data = bytes(self._in.buffer[:max_bytes])
        del self._in.buffer[:max_bytes]
        self._in.wake()
        self._traffic.bytes_in += len(data)
        return data

    async def receive_into(self, buffer: memoryview) -> int:
        data = await self.receive_some(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    async def send_eof(self) -> None:
        await checkpoint()
        if self._out.broken:
            raise NetError(self._out.broken)
        self._end()

    def _end(self) -> None:
        if not self._out.is_closed:
            self._out.is_closed = True
            self._out.put(b"")
        self._connection.forget_finished()

    async def aclose(self) -> None:
        self._in.is_ignored = True
        self._in.drop()
        self._in.wake()
        if not self._out.broken:
            self._end()
        await checkpoint()

    async def reset(self) -> None:
        self.break_off("reset")
        self._in.drop()
        await checkpoint()

    def break_off(self, reason: str) -> None:
        """Break both directions. The remote can still read the bytes that have arrived."""
        for pipe in (self._in, self._out):
            pipe.broken = pipe.broken or reason
            pipe.wake()
        self._connection.forget_finished()


class _Connection:
    """Two peers that can open streams to each other."""

    def __init__(self, one: MemoryTransport, other: MemoryTransport, path: Path) -> None:
        self.ends = (one, other)
        self.path: Path = path
        self.streams: list[MemoryStream] = []
        self.is_closed = False
        self.stalls_until = float("-inf")

    def remote_of(self, end: MemoryTransport) -> MemoryTransport:
        return self.ends[1] if end is self.ends[0] else self.ends[0]

    def forget_finished(self) -> None:
        self.streams = [stream for stream in self.streams if not stream.is_over]

    def close(self, reason: str) -> None:
        self.is_closed = True
        for end in self.ends:
            end.forget(self)
        for stream in list(self.streams):
            stream.break_off(reason)


class MemoryTransport:
    """A `Transport` in a `MemoryNetwork`; make one with `MemoryNetwork.transport`."""

    def __init__(self, network: MemoryNetwork, name: str, peer_id: PeerId, limits: Limits) -> None:
        self.peer_id = peer_id
        self.traffic = Traffic()
        self.connections: dict[PeerId, _Connection] = {}  # the best one to each peer
        self.spare: dict[PeerId, list[_Connection]] = {}  # those on worse paths beside the best one, worst first
        self.handlers: dict[str, StreamHandler] = {}
        self.limits = limits
        self.nursery: trio.Nursery | None = None
        self.protocol_filter: ProtocolFilter = allow_all
        self.fault_log = FaultLog("network_fault")
        self.faults: Counter[str] = self.fault_log.counts
        self._network = network
        self._on_path: PathListener = lambda peer: None
        self.name = name

    def addresses(self) -> Sequence[str]:
        return [f"{PREFIX}{self.name}/p2p/{self.peer_id}"] if self.nursery is not None else []

    def set_handler(self, protocol: str, handler: StreamHandler) -> None:
        self.handlers[protocol] = handler

    def remove_handler(self, protocol: str) -> None:
        self.handlers.pop(protocol, None)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Be reachable until cancelled. Raises `ConfigError` when the name is taken."""
        self._network.enter(self.name, self)
        async with trio.open_nursery() as nursery:
            self.nursery = nursery
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self.vanish("the remote has stopped")

    def vanish(self, reason: str) -> None:
        """Leave the network at once, as a killed process does."""
        if self.nursery is not None:
            self.nursery = None
            self._network.leave(self.name)
        for peer in list(self.connections):
            self._close(peer, reason)

    async def dial(self, address: str, *, is_fresh: bool = False) -> PeerId:  # there are no ports
        await checkpoint()
        _, expected = split_peer(address)
        remote = self._network.find(self.name, address)
        if remote is None or self.nursery is None:
            raise NetError(f"{address}: nobody answers")
        if expected is not None and expected != remote.peer_id:
            raise NetError(f"{address}: another peer answered")
        if remote is self:
            raise NetError(f"{address}: this is our own address")
        path: Path = "relayed" if is_circuit(address) else self._network.path(self.name, remote.name)
        existing = self.connections.get(remote.peer_id)
        if existing is None or is_better(path, existing.path):
            self._network.connect(self, remote, path)
        return remote.peer_id

    def has_answered(self, peer: PeerId) -> bool:  # there are no handshakes
        return False

    def take(self, connection: _Connection) -> None:
        """Add a connection with a better path. The previous connection becomes a spare."""
        peer = connection.remote_of(self).peer_id
        before = self.connections.get(peer)
        self.connections[peer] = connection
        if before is not None:
            self.spare.setdefault(peer, []).append(before)
            self._on_path(peer)

    def forget(self, connection: _Connection) -> None:
        """Remove a connection. The best spare replaces it."""
        peer = connection.remote_of(self).peer_id
        spare = self.spare.get(peer, [])
        if connection in spare:
            spare.remove(connection)
        elif self.connections.get(peer) is connection:
            del self.connections[peer]
            if spare:
                self.connections[peer] = spare.pop()
                self._on_path(peer)
        if not spare:
            self.spare.pop(peer, None)

    async def open_stream(self, peer: PeerId, protocol: str) -> Stream:
        await checkpoint()
        connection = self.connections.get(peer)
        if connection is None:
            raise NetError(f"not connected to {peer}")
        remote = connection.remote_of(self)
        if protocol not in remote.handlers:
            remote.fault_log.note("unknown_protocol", self.peer_id, protocol=protocol)
            raise UnsupportedProtocolError(f"the remote does not speak {protocol}")
        if sum(stream.peer == self.peer_id for stream in connection.streams) >= remote.limits.max_streams_per_peer:
            remote.fault_log.note("too_many_streams", self.peer_id)
            raise NetError("too many streams")
        delay_s = self._network.delay_s(self.name, remote.name)
        there, back = _Pipe(delay_s, connection), _Pipe(delay_s, connection)
        ours = MemoryStream(connection, peer, back, there, self.traffic)
        theirs = MemoryStream(connection, self.peer_id, there, back, remote.traffic)
        connection.streams.append(theirs)  # both ends finish together, so one represents the stream
        assert remote.nursery is not None
        remote.nursery.start_soon(remote.serve, theirs, protocol, remote.handlers[protocol], delay_s)
        return ours

    async def serve(self, stream: MemoryStream, protocol: str, handler: StreamHandler, delay_s: float) -> None:
        """Run a handler on an inbound stream after the network's delay. Its errors end only the stream."""
        try:
            if delay_s:
                await trio.sleep(delay_s)
            if self.protocol_filter(stream.peer, protocol):
                await handler(stream)
            else:
                self.fault_log.note(NOT_A_MEMBER, stream.peer, protocol=protocol)
        except NetError:
            pass  # the remote has disconnected
        except Exception as error:  # boundary: a handler's bug
            self.fault_log.note("handler_crash", stream.peer, error=repr(error))
        finally:
            if not stream.is_over:
                stream.break_off("its handler has ended")

    async def disconnect(self, peer: PeerId) -> None:
        await checkpoint()
        self._close(peer, "the connection was closed")

    def _close(self, peer: PeerId, reason: str) -> None:
        while (connection := self.connections.get(peer)) is not None:
            connection.close(reason)

    def connected_peers(self) -> Sequence[PeerId]:
        return sorted(self.connections)

    def path(self, peer: PeerId) -> Path | None:
        connection = self.connections.get(peer)
        return None if connection is None else connection.path

    def set_path_listener(self, listener: PathListener) -> None:
        self._on_path = listener


class MemoryNetwork:
    """The running transports by name, and the pairs of them that are cut off or can only connect through a relay.

    `delay_s(one, other)` returns the one-way delay between two names, which is the same in both directions.
    """

    def __init__(self, delay_s: Callable[[str, str], float] = lambda one, other: 0.0) -> None:
        self.delay_s = delay_s
        self._running: dict[str, MemoryTransport] = {}
        self._cut: set[frozenset[str]] = set()
        self._relayed: set[frozenset[str]] = set()

    def transport(self, name: str, peer_id: PeerId, limits: Limits | None = None) -> MemoryTransport:
        """Make a transport that will be reachable at `/memory/<name>`."""
        return MemoryTransport(self, name, peer_id, limits or Limits())

    def enter(self, name: str, transport: MemoryTransport) -> None:
        if name in self._running:
            raise ConfigError(f"cannot listen on {PREFIX}{name}: the name is in use")
        self._running[name] = transport

    def leave(self, name: str) -> None:
        del self._running[name]

    def find(self, asker: str, address: str) -> MemoryTransport | None:
        """Return the transport that `asker` reaches at `address`, directly or through a running relay."""
        place, _ = split_peer(address)
        if not place.startswith(PREFIX):
            return None
        if not is_circuit(address):
            return self._reached(asker, place.removeprefix(PREFIX))
        relay_address, target = split_circuit(address)
        relay = self.find(asker, relay_address)
        found = [other for other in self._running.values() if other.peer_id == target]
        return self._reached(relay.name, found[0].name) if relay is not None and found else None

    def _reached(self, asker: str, name: str) -> MemoryTransport | None:
        return None if frozenset((asker, name)) in self._cut else self._running.get(name)

    def path(self, one: str, other: str) -> Path:
        """Return the path of a connection that is made now."""
        return "relayed" if frozenset((one, other)) in self._relayed else "direct"

    def relay(self, one: str, other: str) -> None:
        """Let the connections between two peers that are made from now on be relayed, until `open_direct`."""
        self._relayed.add(frozenset((one, other)))

    def open_direct(self, one: str, other: str, path: Path = "direct") -> None:
        """Connect two running peers directly, as after a punch. Their existing connection stays open."""
        self._relayed.discard(frozenset((one, other)))
        self.connect(self._running[one], self._running[other], path)

    def connect(self, one: MemoryTransport, other: MemoryTransport, path: Path) -> None:
        connection = _Connection(one, other, path)
        for end in connection.ends:
            end.take(connection)

    def drop(self, one: str, other: str) -> None:
        """Break the best connection between two running peers; they may dial again."""
        transport = self._running[one]
        connection = transport.connections.get(self._running[other].peer_id)
        if connection is not None:
            connection.close("the connection broke")

    def cut(self, one: str, other: str) -> None:
        """Break the connection between two peers and let no new one be made, until `mend`."""
        self._cut.add(frozenset((one, other)))
        if one in self._running and other in self._running:
            self._running[one]._close(self._running[other].peer_id, "the connection broke")

    def stall(self, one: str, other: str, until: float) -> None:
        """Cut without a notice: the connection stays, but delivers nothing before `until`. `mend` allows new ones."""
        self._cut.add(frozenset((one, other)))
        if one in self._running and other in self._running:
            connection = self._running[one].connections.get(self._running[other].peer_id)
            if connection is not None:
                connection.stalls_until = until

    def mend(self, one: str, other: str) -> None:
        """Allow connections between two peers again."""
        self._cut.discard(frozenset((one, other)))
