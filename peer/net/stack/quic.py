"""QUIC endpoints, which accept and dial on one UDP socket (libp2p specs, quic/README.md; RFC 9000).

Replaces `libp2p/transport/quic/{transport,listener,connection_id_registry}.py`. The library dials from a separate port,
so the NAT mapping of the listening port is never used. Its listener also ends at the first ICMP message.

There is one endpoint per listening address, one per address family without a listener, and one per fresh dial.
"""

import errno
import ipaddress
import os
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

import trio
from aioquic.buffer import Buffer
from aioquic.quic.configuration import SMALLEST_MAX_DATAGRAM_SIZE, QuicConfiguration
from aioquic.quic.packet import (
    QuicHeader,
    QuicPacketType,
    QuicProtocolVersion,
    encode_quic_retry,
    encode_quic_version_negotiation,
    pull_quic_header,
)
from aioquic.quic.retry import QuicRetryTokenHandler
from libp2p.abc import IListener
from libp2p.crypto.keys import PrivateKey
from libp2p.peer.id import ID
from libp2p.transport.exceptions import OpenConnectionError, SecurityUpgradeFailure
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.net.stack.connection import UnreadBudget
from peer.net.stack.quic_connection import CONNECTION_WINDOW, QuicConnection
from peer.net.stack.quic_stream import INITIAL_WINDOW, Session
from peer.net.stack.quic_tls import Address, QuicIdentity, UdpSocket, quic_host_port, quic_multiaddr
from peer.net.transport import FaultLog, Limits

ID_BYTES = 8  # of our connection ids
BATCH = 16  # receive calls before the connections act: at most 1 MiB
NEAR_DATAGRAM = 1432  # fits Ethernet; used in private networks, where a smaller MTU only causes fragments
FAR_DATAGRAM = 1232  # fits every path that IPv6 may take (1280 bytes)
MAX_UNSENT = 4096  # datagrams queued while the socket is full; further ones are lost
PUNCH_BYTES = 32
UNKNOWN = "unproved address"  # the culprit if the sender's address may be forged

Accept = Callable[[QuicConnection], Awaitable[object]]


class QuicEndpoint(IListener):
    """A UDP socket with its connections and pending handshakes.

    One task delivers each datagram by its connection id (RFC 9000 §5.2). After a batch, each connection that received
    data processes it and answers. Other datagrams that start no handshake are dropped, with two exceptions:

    - Another QUIC version gets Version Negotiation (§6).
    - From `max_handshakes` / 4 pending handshakes on, a client must repeat with a token (Retry, §8.1). So a forged
      address cannot use up our CPU time. At `max_handshakes`, the oldest handshake is dropped.
    """

    def __init__(
        self, identity: QuicIdentity, limits: Limits, faults: FaultLog, unread: UnreadBudget, accept: Accept | None
    ) -> None:
        self._identity = identity
        self._unread = unread
        self._limits = limits
        self._faults = faults
        self._accept = accept  # None: only dials
        self._socket: UdpSocket | None = None
        self._nursery: trio.Nursery | None = None
        self._by_id: dict[bytes, QuicConnection] = {}
        self._connections: dict[QuicConnection, set[bytes]] = {}
        self._handshakes: dict[QuicConnection, None] = {}  # inbound, in order of arrival
        self._retry = QuicRetryTokenHandler()
        self._unsent: deque[tuple[bytes, Address]] = deque()
        self._full = trio.Event()
        self._is_temporary = False
        self._scope = trio.CancelScope()

    async def listen(self, maddr: Multiaddr) -> None:
        self.bind(*quic_host_port(maddr))
        await trio.lowlevel.checkpoint()

    def bind(self, host: str, port: int) -> None:
        """Bind to an IP address. Raises `OpenConnectionError`."""
        try:
            self._socket = UdpSocket(host, port)
        except OSError as error:
            reason = "the port is in use" if error.errno == errno.EADDRINUSE else error.strerror or str(error)
            raise OpenConnectionError(reason) from error

    async def serve(self, nursery: trio.Nursery) -> None:
        """Receive and send datagrams until cancelled or closed. The connections' tasks run in `nursery`."""
        self._nursery = nursery
        try:
            with self._scope:
                async with trio.open_nursery() as own:
                    own.start_soon(self._receive)
                    own.start_soon(self._send_unsent)
        except* trio.ClosedResourceError:
            pass
        finally:
            self.close_now()

    def serve_soon(self, nursery: trio.Nursery, *, is_temporary: bool = False) -> None:
        """Serve in `nursery`, and allow dials at once. A temporary endpoint closes with its last connection."""
        self._is_temporary = is_temporary
        self._nursery = nursery
        nursery.start_soon(self.serve, nursery)

    async def close(self) -> None:
        self.close_now()
        await trio.lowlevel.checkpoint()

    def close_now(self) -> None:
        """End every connection, notify the remotes, and close the socket."""
        for connection in list(self._connections):
            connection.abort("the endpoint was closed")
        if self._socket is not None:
            self._socket.close()
        self._scope.cancel()

    def get_addrs(self) -> tuple[Multiaddr, ...]:
        """Return the bound address, with the port that the system chose for port 0."""
        if self._socket is None or self._socket.is_closed:
            return ()
        return (quic_multiaddr(*self._socket.name),)

    # Dialing

    def reaches(self, address: Address) -> bool:
        """Return whether this socket can send to `address`: the same family, and loopback only to loopback."""
        if self._socket is None or self._socket.is_closed or self._nursery is None:
            return False
        own = ipaddress.ip_address(self._socket.name[0])
        other = ipaddress.ip_address(str(address[0]))
        return own.version == other.version and (own.is_unspecified or own.is_loopback == other.is_loopback)

    async def dial(
        self, address: Address, expected: ID | None, *, is_patient: bool = False, identity: QuicIdentity | None = None
    ) -> QuicConnection:
        """Return a connection to the peer `expected`, or to any peer if that is None. The caller sets the deadline.

        `is_patient` ignores ICMP errors such as "port unreachable". `identity` overrides our key. Raises
        `OpenConnectionError` and `SecurityUpgradeFailure` (`WrongPeerError`).
        """
        assert self._nursery is not None
        configuration = self._configuration(identity or self._identity, address, is_client=True)
        session = Session(configuration, self._limits.max_streams_per_peer)
        connection = QuicConnection(self, session, self._limits, self._unread, is_initiator=True, expected=expected)
        connection.is_patient = is_patient
        self._connections[connection] = set()
        self.add_id(session.host_cid, connection)
        session.connect(address, trio.current_time())
        connection.settle()
        self._nursery.start_soon(connection.run_timers)
        is_done = False
        try:
            await connection.handshaken()
            is_done = True
        finally:
            if not is_done:
                connection.abort("given up")
        return connection

    def _configuration(self, identity: QuicIdentity, address: Address, *, is_client: bool) -> QuicConfiguration:
        return identity.configuration(
            is_client=is_client,
            idle_s=2 * self._limits.keepalive_s,
            datagram_bytes=datagram_bytes(address),
            stream_window=INITIAL_WINDOW,
            connection_window=CONNECTION_WINDOW,
        )

    def punch(self, address: Address, count: int) -> None:
        """Send `count` random datagrams, which open our NAT for a dial from `address` (DCUtR.md, step 6).

        Their first byte is invalid in QUIC.
        """
        if self._socket is not None and not self._socket.is_closed:
            self._socket.send([(b"\0" + os.urandom(PUNCH_BYTES), address) for _ in range(count)])

    # Called by connections

    def send(self, connection: QuicConnection, datagrams: list[tuple[bytes, Address]]) -> None:
        if self._socket is None or self._socket.is_closed:
            return
        done = failure = 0
        if not self._unsent:
            done, failure = self._socket.send(datagrams)
        if done < len(datagrams):
            self._unsent.extend(datagrams[done : done + MAX_UNSENT - len(self._unsent)])
            self._full.set()
        if failure and connection.is_initiator:
            self._on_icmp_error(connection, failure)

    @property
    def is_blocked(self) -> bool:
        """Whether the socket is full. Each connection's `settle` is called when it has room again."""
        return bool(self._unsent)

    def add_id(self, connection_id: bytes, connection: QuicConnection) -> None:
        """Deliver datagrams for `connection_id` to `connection`."""
        if connection in self._connections:
            self._by_id[connection_id] = connection
            self._connections[connection].add(connection_id)

    def drop_id(self, connection_id: bytes) -> None:
        connection = self._by_id.pop(connection_id, None)
        if connection is not None:
            self._connections[connection].discard(connection_id)

    def forget(self, connection: QuicConnection) -> None:
        for connection_id in self._connections.pop(connection, ()):
            self._by_id.pop(connection_id, None)
        self._handshakes.pop(connection, None)
        if self._is_temporary and not self._connections:
            self._scope.cancel()

    # Receiving and sending

    async def _receive(self) -> None:
        assert self._socket is not None
        while True:
            await self._socket.wait_readable()
            touched: dict[QuicConnection, None] = {}
            now = trio.current_time()
            for _ in range(BATCH):
                received = self._socket.receive()
                if received is None:
                    break
                for datagram in received[0]:
                    self._deliver(datagram, received[1], now, touched)
            if not touched:
                for address, failure in self._socket.failures():
                    self._undelivered(address, failure)
            for connection in touched:
                self._guarded(connection, connection.settle)

    async def _send_unsent(self) -> None:
        assert self._socket is not None
        while True:
            await self._full.wait()
            self._full = trio.Event()
            while self._unsent:
                await self._socket.wait_writable()
                done, _ = self._socket.send(self._unsent)
                for _ in range(done):
                    self._unsent.popleft()
            for connection in list(self._connections):
                self._guarded(connection, connection.settle)

    def _guarded(self, connection: QuicConnection, act: Callable[[], None]) -> None:
        try:
            act()
        except Exception as error:  # boundary: a mistake in one connection must not end the others
            self._faults.note("connection_crash", self._culprit(connection), error=repr(error))
            connection.abort("crashed")

    def _deliver(self, datagram: bytes, address: Address, now: float, touched: dict[QuicConnection, None]) -> None:
        if datagram and not datagram[0] & 0x80:
            connection = self._by_id.get(datagram[1 : 1 + ID_BYTES])
        else:
            connection = self._connection_for(datagram, address)
        if connection is not None:
            touched[connection] = None
            self._guarded(connection, lambda: connection.receive(datagram, address, now))

    def _connection_for(self, datagram: bytes, address: Address) -> QuicConnection | None:
        """Return the connection for a handshake packet. A valid Initial packet creates one."""
        try:
            header = pull_quic_header(Buffer(data=datagram), host_cid_length=ID_BYTES)
        except ValueError:
            return None  # not QUIC, for example a punch
        connection = self._by_id.get(header.destination_cid)
        if connection is not None or len(datagram) < SMALLEST_MAX_DATAGRAM_SIZE or self._accept is None:
            return connection
        if header.version not in (QuicProtocolVersion.VERSION_1, QuicProtocolVersion.NEGOTIATION):
            versions: list[int] = [QuicProtocolVersion.VERSION_1]
            self._reply(encode_quic_version_negotiation(header.destination_cid, header.source_cid, versions), address)
            return None
        if header.packet_type != QuicPacketType.INITIAL or len(header.destination_cid) < ID_BYTES:
            return None
        return self._admit(header, address)

    def _admit(self, header: QuicHeader, address: Address) -> QuicConnection | None:
        original = header.destination_cid
        retried = None
        if header.token:
            try:
                original = self._retry.validate_token(
                    address=address, destination_cid=original, token=header.token, now=trio.current_time()
                )
            except ValueError:
                return None  # the token is expired or not ours, so the client gives up or starts again
            retried = header.destination_cid
        elif len(self._handshakes) >= self._limits.max_handshakes // 4:
            self._ask_for_token(header, address)
            return None
        while len(self._handshakes) >= self._limits.max_handshakes:
            oldest = next(iter(self._handshakes))
            self._faults.note("too_many_handshakes", self._culprit(oldest))
            oldest.refuse(SecurityUpgradeFailure("too many handshakes"))
        return self._begin(header, address, original, retried)

    def _begin(self, header: QuicHeader, address: Address, original: bytes, retried: bytes | None) -> QuicConnection:
        assert self._nursery is not None
        configuration = self._configuration(self._identity, address, is_client=False)
        session = Session(configuration, self._limits.max_streams_per_peer, original, retried)
        connection = QuicConnection(self, session, self._limits, self._unread, is_initiator=False, expected=None)
        self._connections[connection] = set()
        self._handshakes[connection] = None
        self.add_id(header.destination_cid, connection)
        self.add_id(session.host_cid, connection)
        self._nursery.start_soon(self._run_inbound, connection)
        return connection

    async def _run_inbound(self, connection: QuicConnection) -> None:
        """Run the handshake of an inbound connection, and pass it to `accept`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.run_timers)
            try:
                with trio.fail_after(self._limits.handshake_s):
                    await connection.handshaken()
            except trio.TooSlowError:
                self._faults.note("handshake", self._culprit(connection), error="stalled")
                connection.abort("stalled")
            except SecurityUpgradeFailure as error:
                self._faults.note("handshake", self._culprit(connection), error=str(error))
            except OpenConnectionError:
                pass  # the client left, or was displaced
            else:
                self._handshakes.pop(connection, None)
                assert self._accept is not None
                await self._accept(connection)

    def _ask_for_token(self, header: QuicHeader, address: Address) -> None:
        connection_id = os.urandom(ID_BYTES)
        token = self._retry.create_token(
            address=address,
            original_destination_connection_id=header.destination_cid,
            retry_source_connection_id=connection_id,
            now=trio.current_time(),
        )
        assert header.version is not None
        retry = encode_quic_retry(
            version=header.version,
            source_cid=connection_id,
            destination_cid=header.source_cid,
            original_destination_cid=header.destination_cid,
            retry_token=token,
        )
        self._reply(retry, address)

    def _reply(self, datagram: bytes, address: Address) -> None:
        if self._socket is not None and not self._unsent:
            self._socket.send([(datagram, address)])

    def _culprit(self, connection: QuicConnection) -> str:
        remote = connection.get_remote_address()
        return remote[0] if remote and connection.session.is_address_proved else UNKNOWN

    def _undelivered(self, address: Address, failure: int) -> None:
        for connection in [c for c in self._connections if c.session.get_peer_address() == address]:
            self._on_icmp_error(connection, failure)

    def _on_icmp_error(self, connection: QuicConnection, failure: int) -> None:
        """Fail a dial that has no answer yet. After an answer, an ICMP error may be forged or temporary."""
        if connection.is_initiator and not connection.is_patient and not connection.session.has_answered:
            connection.refuse(OpenConnectionError(os.strerror(failure)))


def datagram_bytes(address: Address) -> int:
    """Return the datagram size for `address`, without UDP and IP headers."""
    ip = ipaddress.ip_address(str(address[0]).partition("%")[0])
    return NEAR_DATAGRAM if ip.is_private or ip.is_link_local else FAR_DATAGRAM


MAX_RESOLVED = 4  # addresses of one name that are tried


class Quic:
    """All our endpoints. Set `nursery` before the first dial. Dials use a listening socket if one fits."""

    def __init__(
        self, key: PrivateKey, limits: Limits, faults: FaultLog, accept: Accept, unread: UnreadBudget | None = None
    ) -> None:
        self.nursery: trio.Nursery | None = None
        self._identity = QuicIdentity(key)
        self._unread = unread or UnreadBudget(limits.max_unread_bytes)
        self._limits = limits
        self._faults = faults
        self._accept = accept
        self._listening: list[QuicEndpoint] = []
        self._dialing: dict[int, QuicEndpoint] = {}  # for address families without a listener

    def create_listener(self) -> QuicEndpoint:
        """Return an endpoint that is not bound yet."""
        endpoint = QuicEndpoint(self._identity, self._limits, self._faults, self._unread, self._accept)
        self._listening.append(endpoint)
        return endpoint

    def close(self) -> None:
        """Close the endpoints that only dial. The creator of a listener closes it."""
        for endpoint in self._dialing.values():
            endpoint.close_now()

    async def dial(
        self,
        address: Multiaddr,
        expected: ID | None,
        *,
        fresh: bool = False,
        is_patient: bool = False,
        identity: QuicIdentity | None = None,
    ) -> QuicConnection:
        """Connect to a QUIC address. The caller sets the deadline.

        `fresh` uses a new port, which has no NAT mapping. Raises `OpenConnectionError` and `SecurityUpgradeFailure`.
        """
        failure = OpenConnectionError("the name has no address")
        for resolved in await self._resolve(address):
            try:
                endpoint = self._endpoint_for(resolved, fresh)
                return await endpoint.dial(resolved, expected, is_patient=is_patient, identity=identity)
            except OpenConnectionError as error:
                failure = error
        raise failure

    async def punch(self, address: Multiaddr, count: int = 3) -> None:
        """Send a few datagrams from the listening socket, so that a dial from `address` passes our NAT."""
        for resolved in await self._resolve(address):
            self._endpoint_for(resolved, False).punch(resolved, count)

    async def _resolve(self, address: Multiaddr) -> Sequence[Address]:
        try:
            host, port = quic_host_port(address)
            found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        except (OSError, ValueError, MultiaddrError) as error:
            raise OpenConnectionError(getattr(error, "strerror", None) or str(error)) from error
        return [(str(name[0]).partition("%")[0], *name[1:]) for *_, name in found][:MAX_RESOLVED]

    def _endpoint_for(self, address: Address, fresh: bool) -> QuicEndpoint:
        if self.nursery is None:
            raise OpenConnectionError("the transport does not run")
        if not fresh:
            for endpoint in [*self._listening, *self._dialing.values()]:
                if endpoint.reaches(address):
                    return endpoint
        endpoint = QuicEndpoint(self._identity, self._limits, self._faults, self._unread, None)
        endpoint.bind("::" if ":" in str(address[0]) else "0.0.0.0", 0)  # noqa: S104  # dials anywhere
        endpoint.serve_soon(self.nursery, is_temporary=fresh)
        if not fresh:
            self._dialing[len(address)] = endpoint
        return endpoint
