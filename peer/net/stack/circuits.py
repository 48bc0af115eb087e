"""The client of circuit relay v2 (libp2p specs, relay/circuit-v2.md). `peer.net.stack.relay` is the server.

- `Reservations` reserves slots at a few relays, so that other peers can reach us. It replaces the client half of
  `libp2p/relay/circuit_v2/`, which never reserves again after a relay has restarted.
- `Circuits` opens and accepts connections through relays. It replaces `libp2p/relay/circuit_v2/transport.py`, whose
  dials make a new reservation each time and bypass the swarm.
"""

import random
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

import structlog
import trio
from libp2p.abc import IRawConnection
from libp2p.connection_types import ConnectionType
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Limit, Status, StopMessage
from libp2p.relay.circuit_v2.pb.circuit_pb2 import PeerId as NamedPeer
from libp2p.transport.exceptions import OpenConnectionError
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.core.messages import PeerId
from peer.core.routing.addresses import (
    endpoint_of,
    is_circuit,
    is_name,
    scope_of,
    split_circuit,
    split_peer,
    websocket_of,
)
from peer.core.routing.kademlia import ip_of
from peer.core.routing.relaying import RENEW_S, RelaySelector, is_limited
from peer.errors import FramingError, NetError
from peer.net.dialing import DialRace
from peer.net.stack.swarm import BoundedSwarm
from peer.net.transport import FaultLog, Path, Stream, StreamHandler, encode_protobuf, read_protobuf

HOP: Final = "/libp2p/circuit/relay/0.2.0/hop"
STOP: Final = "/libp2p/circuit/relay/0.2.0/stop"
MAX_BYTES = 4096  # of a message
MAX_ID_BYTES = 64
READ_BYTES = 64 * 1024
ANSWER_S = 5.0  # for the relay's request that opens an inbound circuit


class RelayTransport(Protocol):
    """The part of `Transport` that relays and their clients use. Its streams do not count as payload traffic."""

    peer_id: PeerId

    def addresses(self) -> Sequence[str]: ...
    def set_handler(self, protocol: str, handler: StreamHandler) -> None: ...
    def remove_handler(self, protocol: str) -> None: ...
    async def dial(self, address: str) -> PeerId: ...
    async def open_stream(self, peer: PeerId, protocol: str) -> Stream: ...
    def path(self, peer: PeerId) -> Path | None: ...


async def send(stream: Stream, message: HopMessage | StopMessage) -> None:
    """Send one message. Raises `NetError`."""
    await stream.send_all(encode_protobuf(message))


async def receive[M: (HopMessage, StopMessage)](stream: Stream, kind: type[M]) -> M:
    """Receive one message. Later bytes belong to the circuit. Raises `FramingError` and `NetError`."""
    message = await read_protobuf(stream, kind, max_bytes=MAX_BYTES)
    if message is None:
        raise FramingError("cut_short")
    if not message.HasField("type"):
        raise FramingError("bad_message", "without type")
    return message


def peer_named(message: HopMessage | StopMessage) -> ID:
    """Return the peer that a CONNECT is about. Raises `FramingError` when it names none."""
    if not message.HasField("peer") or not 2 <= len(message.peer.id) <= MAX_ID_BYTES:
        raise FramingError("bad_message", "no peer is named")
    return ID(message.peer.id)


def stop_status(status: Status.ValueType) -> StopMessage:
    """Return a target's answer."""
    return StopMessage(type=StopMessage.STATUS, status=status)


class _Allowance:
    """The remaining bytes of the relay's limit for one direction. A limit of 0 means no limit."""

    def __init__(self, num_bytes: int) -> None:
        self._left: float = num_bytes or float("inf")

    def take(self, size: int) -> None:
        """Count transferred bytes. Raises `ConnectionClosedError` if they exceed the relay's limit."""
        self._left -= size
        if self._left < 0:
            raise ConnectionClosedError("the relay's limit of bytes is reached", transport="circuit")


class CircuitConnection(IRawConnection):
    """A relayed stream as a raw connection. One task reads, one writes."""

    def __init__(self, stream: Stream, is_initiator: bool, via: Multiaddr, limit: Limit) -> None:
        self.is_initiator = is_initiator
        self.is_limited = is_limited(limit.data)
        self._stream = stream
        self._via = via
        self._out, self._in = _Allowance(limit.data), _Allowance(limit.data)
        self._ends_at = trio.current_time() + (limit.duration or float("inf"))
        self._buffer = b""

    async def read(self, n: int | None = None) -> bytes:
        """Read 1..`n` bytes, `b""` at the end. Raises `ConnectionClosedError` when the circuit broke or is used up."""
        if not self._buffer:
            self._buffer = await self._receive()
            self._in.take(len(self._buffer))
        data, self._buffer = (self._buffer, b"") if n is None else (self._buffer[:n], self._buffer[n:])
        return data

    async def _receive(self) -> bytes:
        try:
            with trio.fail_at(self._ends_at):
                return await self._stream.receive_some(READ_BYTES)
        except NetError as error:
            raise ConnectionClosedError(str(error), transport="circuit") from error
        except trio.TooSlowError:
            raise ConnectionClosedError("the relay's limit of time is reached", transport="circuit") from None

    async def write(self, data: bytes) -> None:
        self._out.take(len(data))
        try:
            await self._stream.send_all(data)
        except NetError as error:
            raise ConnectionClosedError(str(error), transport="circuit") from error

    async def close(self) -> None:
        await self._stream.aclose()

    def get_remote_address(self) -> tuple[str, int] | None:
        return None  # only the relay sees it

    def get_transport_addresses(self) -> list[Multiaddr]:
        return [self._via]

    def get_connection_type(self) -> ConnectionType:
        return ConnectionType.RELAYED


class Circuits:
    """Opens and accepts circuits for a swarm. `may_relay` decides which relays may open inbound circuits.

    To dial, we send CONNECT on a hop stream to the relay. To accept, we answer OK on the relay's stop stream. Either
    stream is then secured and multiplexed like a socket. The remote proves its id end to end by Noise, so the relay
    carries only ciphertext. The source id that the relay reports is not trusted.
    """

    def __init__(self, host: RelayTransport, swarm: BoundedSwarm, faults: FaultLog) -> None:
        self.may_relay: Callable[[PeerId], bool] = lambda relay: True  # noqa: ARG005
        self._host = host
        self._swarm = swarm
        self._faults = faults
        swarm.circuits = self
        host.set_handler(STOP, self._stopped)

    async def dial(self, address: str) -> CircuitConnection:
        """Open a circuit to the peer at the end of `address`. The caller sets the deadline.

        Raises `OpenConnectionError` if the relay or the target refuses, and `ValueError` for an invalid address.
        """
        relay_address, target = split_circuit(address)
        if target is None:
            raise OpenConnectionError(f"{address}: the address names a relay, but no target peer")
        try:
            relay = PeerId(str(split_peer(relay_address)[1]))
            if self._host.path(relay) != "proxied":  # behind a proxy, the relay's other addresses would fail
                relay = await self._host.dial(relay_address)
            if relay == self._swarm.self_id.to_base58():
                raise OpenConnectionError(f"{address}: we are this relay")
            stream = await self._host.open_stream(relay, HOP)
        except NetError as error:
            raise OpenConnectionError(f"the relay: {error}") from error
        connection = None
        try:
            connection = await self._connect(stream, relay_address, ID.from_string(target))
            return connection
        except NetError as error:
            raise OpenConnectionError(f"the relay: {error}") from error
        finally:
            if connection is None:
                with trio.CancelScope(shield=True):  # does not block
                    await stream.reset()

    async def _connect(self, stream: Stream, relay_address: str, target: ID) -> CircuitConnection:
        await send(stream, HopMessage(type=HopMessage.CONNECT, peer=NamedPeer(id=target.to_bytes())))
        answer = await receive(stream, HopMessage)
        if answer.type != HopMessage.STATUS or answer.status != Status.OK:
            raise OpenConnectionError(f"the relay answers {_name(answer.status)}")
        if is_limited(answer.limit.data):
            self._swarm.limited.note_relay(stream.peer)
        return CircuitConnection(stream, True, Multiaddr(f"{relay_address}/p2p-circuit"), answer.limit)

    async def _stopped(self, stream: Stream) -> None:
        """Accept an inbound circuit from a relay, and wait until its connection ends."""
        relay = stream.peer
        if not self.may_relay(relay):
            self._faults.note("unsolicited_circuit", relay)
            await _refuse(stream, Status.PERMISSION_DENIED)
            return
        try:
            with trio.fail_after(ANSWER_S):
                message = await receive(stream, StopMessage)
                if message.type != StopMessage.CONNECT:
                    await _refuse(stream, Status.UNEXPECTED_MESSAGE)
                    return
                peer_named(message)
                await send(stream, stop_status(Status.OK))
        except (FramingError, trio.TooSlowError) as error:
            self._faults.note("relay_message", relay, error=str(error) or "stalled")
            await _refuse(stream, Status.MALFORMED_MESSAGE)
            return
        raw = CircuitConnection(stream, False, Multiaddr(f"/p2p/{relay}/p2p-circuit"), message.limit)
        connection = await self._swarm.accept(raw, relay)
        if connection is None:
            await stream.reset()  # an orderly close would wait for the remote to finish
        else:
            await connection.muxed_conn.event_closed.wait()


async def _refuse(stream: Stream, status: Status.ValueType) -> None:
    with trio.move_on_after(ANSWER_S):
        await send(stream, stop_status(status))
    await stream.aclose()


def _name(status: int) -> str:
    return Status.Name(status) if status in Status.values() else str(status)  # type: ignore[arg-type]  # checked


WANT = 2  # reservations; one relay may fail while the other still works
ASK_S = 15.0  # for dialing a relay and its answer
CHECK_S = 1.0  # between checks of the connections to the relays
MAX_DIALS = 8
ADDRESSES_PER_RELAY = 2  # to publish; a peer record has room for eight
MAX_REPORTED = 16  # addresses read from a relay's answer


class Reservations:
    """Keeps `want` reservations while `run` is running. `peer.core.routing.relaying` chooses the relays and the times.

    A reservation ends with its connection ("Reservation" in the specification), so the connections are watched.
    `connection_of(peer)` returns an object that changes after a reconnect. `keep(peer, bool)` protects a connection
    from being closed as idle.

    `is_public` is for relays of strangers. Their reservations are renewed as late as possible. Only relays with limited
    circuits are used, because both ends of such a circuit know that it must carry no model.
    """

    def __init__(
        self,
        host: RelayTransport,
        rng: random.Random,
        faults: FaultLog,
        *,
        connection_of: Callable[[PeerId], object | None],
        keep: Callable[[PeerId, bool], object],
        want: int = WANT,
        is_public: bool = False,
        unix_time: Callable[[], float] = time.time,
    ) -> None:
        self._host = host
        self._faults = faults
        self._connection_of = connection_of
        self._keep = keep
        self._unix_time = unix_time
        self._is_public = is_public
        self._choice = RelaySelector(want, rng, float("inf") if is_public else RENEW_S)
        self._limiter = trio.CapacityLimiter(MAX_DIALS)
        self._connections: dict[PeerId, object] = {}  # to the relays that granted a reservation
        self._ways: dict[PeerId, list[str]] = {}  # the addresses of these relays
        self._published: list[str] = []
        self._on_change: Callable[[], object] = list
        self._wakeup = trio.Event()
        self._log = structlog.get_logger()

    def set_candidates(self, addresses: Iterable[str]) -> None:
        """Replace the candidate relays, best first, as `<address>/p2p/<relay>`. A relay may have several addresses.

        Circuit addresses, addresses without an id and our own addresses are ignored.
        """
        candidates: dict[PeerId, list[str]] = {}
        for address in addresses:
            name = split_peer(address)[1]
            if name is not None and name != self._host.peer_id and not is_circuit(address):
                candidates.setdefault(PeerId(name), []).append(address)
        self._choice.set_candidates(candidates)
        self._wakeup.set()

    def set_want(self, want: int) -> None:
        """Set the number of reservations to keep. With 0, the existing ones expire."""
        if want != self._choice.want:
            self._choice.set_want(want)
            self._wakeup.set()

    def set_listener(self, listener: Callable[[], object]) -> None:
        """Call `listener` whenever `addresses()` has changed; it must return at once."""
        self._on_change = listener

    def relays(self) -> Sequence[PeerId]:
        """Relays that we can be reached through, best first."""
        return self._choice.held(trio.current_time())

    def addresses(self) -> Sequence[str]:
        """Addresses through these relays, our peer id included."""
        return list(self._published)

    def expects(self, relay: PeerId) -> bool:
        """Return whether this relay may open inbound circuits."""
        return self._choice.expects(relay, trio.current_time())

    async def run(self) -> None:
        """Request, renew and replace reservations until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._wakeup = trio.Event()
                self._check_connections()
                now = trio.current_time()
                for relay in self._choice.relays_to_ask(now):
                    nursery.start_soon(self._ask, relay)
                self._publish()
                with trio.move_on_at(self._next_look(now)):
                    await self._wakeup.wait()

    def _next_look(self, now: float) -> float:
        timer = self._choice.get_timer(now)
        watch = now + CHECK_S if self._connections else float("inf")
        return min(watch, float("inf") if timer is None else max(timer, now + 1e-3))

    def _check_connections(self) -> None:
        now = trio.current_time()
        held = set(self._choice.held(now))
        for relay, connection in list(self._connections.items()):
            if relay in held and self._connection_of(relay) is not connection:
                self._choice.lost(relay, now)
                self._log.info("relay_lost", peer=relay)
            elif relay in held:
                continue
            del self._connections[relay]
            self._keep(relay, False)

    def _publish(self) -> None:
        addresses = [
            f"{way}/p2p/{relay}/p2p-circuit/p2p/{self._host.peer_id}"
            for relay in self.relays()
            for way in self._ways.get(relay, [])
        ]
        self._ways = {relay: ways for relay, ways in self._ways.items() if relay in self._connections}
        if addresses != self._published:
            self._published = addresses
            self._on_change()

    async def _ask(self, relay: PeerId) -> None:
        """Request a reservation from one relay, and record the result."""
        is_refused = is_granted = False
        try:
            with trio.fail_after(ASK_S):
                way = await self._reach(relay)
                connection = self._connection_of(relay)
                answer = await self._request(relay)
            is_granted = answer.type == HopMessage.STATUS and answer.status == Status.OK
            is_granted = is_granted and (not self._is_public or is_limited(answer.limit.data))
            is_refused = not is_granted
        except FramingError as error:
            self._faults.note("relay_message", relay, error=str(error))
            is_refused = True
        except NetError, trio.TooSlowError:
            pass  # offline, busy, or not a relay
        now = trio.current_time()
        if not is_granted:
            self._choice.failed(relay, now, refused=is_refused)
            self._log.info("relay_refused" if is_refused else "relay_unreachable", peer=relay)
        else:
            self._choice.granted(relay, answer.reservation.expire - self._unix_time(), now)
            self._connections[relay] = connection
            self._ways[relay] = [split_peer(way)[0]] if self._is_public else _ways(way, answer, relay)
            self._keep(relay, True)
        self._wakeup.set()

    async def _reach(self, relay: PeerId) -> str:
        """Connect to a relay; returns the address that answered. Raises `NetError`."""
        answered: list[str] = []

        async def attempt(address: str) -> bool:
            try:
                await self._host.dial(address)
            except NetError:
                return False
            answered.append(address)
            return True

        if not await DialRace(attempt, self._limiter).run(self._choice.addresses(relay)):
            raise NetError(f"the relay {relay} does not answer")
        return answered[0]

    async def _request(self, relay: PeerId) -> HopMessage:
        stream = await self._host.open_stream(relay, HOP)
        try:
            await send(stream, HopMessage(type=HopMessage.RESERVE))
            return await receive(stream, HopMessage)
        finally:
            with trio.CancelScope(shield=True):  # does not block
                await stream.aclose()


def _ways(dialed: str, answer: HopMessage, relay: PeerId) -> list[str]:
    """Return the relay addresses to publish: the public ones in its answer, then the one that we dialed.

    The second one is a WebSocket if the relay has any, because members behind a proxy can dial nothing else.
    """
    reported = [
        text for data in list(answer.reservation.addrs)[:MAX_REPORTED] if (text := _public(data, relay)) is not None
    ]
    ways = list(dict.fromkeys([*reported, split_peer(dialed)[0]]))
    plain = [way for way in ways if not websocket_of(way)]
    websockets = [way for way in ways if websocket_of(way)][:1]
    return plain[: ADDRESSES_PER_RELAY - len(websockets)] + websockets


def _public(data: bytes, relay: PeerId) -> str | None:
    """Return an address from a relay's answer without the id, or None if it is not a public address of that relay."""
    try:
        place, name = split_peer(str(Multiaddr(data)))
    except MultiaddrError, ValueError:
        return None
    endpoint = endpoint_of(place)
    is_public = endpoint is not None and scope_of(endpoint.ip) == "public"
    if websocket_of(place):
        is_public = is_name(place) or scope_of(ip_of(place) or "") == "public"
    return place if is_public and name in (None, ID.from_string(relay).to_base58()) else None
