"""The bounded table of all connections.

Replaces the connection handling in `libp2p/network/swarm.py`, which has these problems:

- An inbound connection keeps its slot and its task until the swarm ends.
- A dial waits 250 ms for a second address even if there is none. It is retried silently, then blocked for 60 s.
- Loopback and IPv6 addresses are skipped, even if the caller asks for them.
- The resource manager's rate limits count honest reconnects.
- An auto-connector dials peers that we did not choose, and the peer store keeps every stranger.

The library's interface stays (`connections`, `peerstore`, notifees, tags), because its other classes use it.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

import trio
from libp2p.abc import IMuxedConn, INetConn, INetStream, IRawConnection
from libp2p.io.exceptions import ConnectionClosedError, IncompleteReadError
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.exceptions import SwarmException
from libp2p.network.stream.net_stream import NetStream
from libp2p.network.swarm import Swarm
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore, PeerStoreError
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable
from libp2p.transport.exceptions import MuxerUpgradeFailure, OpenConnectionError, SecurityUpgradeFailure
from multiaddr import Multiaddr

from peer.core.messages import PeerId
from peer.core.routing.addresses import is_circuit, oldest_in_largest_group, split_circuit, split_peer, websocket_of
from peer.core.routing.kademlia import ip_of
from peer.core.routing.rate_limits import DialQuota
from peer.core.routing.relaying import LimitedCircuits
from peer.net.stack.connection import Connection, MuxedConnection
from peer.net.stack.quic import Quic, QuicEndpoint
from peer.net.stack.quic_tls import is_quic
from peer.net.stack.tcp import Tcp, TcpConnection, TcpListener
from peer.net.stack.upgrader import HungUpError, Upgrader
from peer.net.transport import CLEANUP_S, FaultLog, Limits, Path, is_better, leads_to

if TYPE_CHECKING:
    from peer.net.stack.circuits import Circuits

JANITOR_S = 5.0  # resolution of keepalive, idle and linger times
BYPASS_S = 2.0  # for a direct WebSocket to a peer that is already connected through the proxy
DIAL_FAILURES = (SwarmException, OpenConnectionError, SecurityUpgradeFailure, MuxerUpgradeFailure, trio.TooSlowError)


class Dial:
    """A running dial."""

    def __init__(self, peer_id: ID | None, *, is_fresh: bool) -> None:
        self.peer_id = peer_id
        self.is_fresh = is_fresh  # it does not use the port that punches need
        self.connecting = trio.CancelScope()  # covers the time before the handshakes
        self.has_answered = False  # a direct TCP connection exists
        self.done = trio.Event()


class WebSockets(Protocol):
    """The part of `peer.net.websocket.transport` that a swarm uses."""

    def create_listener(self, address: Multiaddr) -> TcpListener: ...

    async def dial(self, address: str, *, may_use_proxy: bool = True) -> IRawConnection: ...


class BoundedSwarm(Swarm):
    """Connections to peers over TCP, QUIC and WebSockets. `listen`, then `run` until cancelled."""

    listeners: dict[str, TcpListener | QuicEndpoint]  # type: ignore[assignment]  # as below
    connections: dict[ID, list[Connection]]  # type: ignore[assignment]  # the library's type is the interface

    def __init__(self, peer_id: ID, peerstore: PeerStore, upgrader: Upgrader, limits: Limits, faults: FaultLog) -> None:
        super().__init__(
            peer_id,
            peerstore,
            upgrader,
            transports=[tcp := Tcp()],
            retry_config=RetryConfig(max_retries=0),
            connection_config=ConnectionConfig(
                max_connections=limits.max_connections,
                min_connections=0,
                low_watermark=0,
                high_watermark=limits.max_connections,
                max_connections_per_peer=limits.max_connections_per_peer,
            ),
        )
        self.limits = limits
        self.faults = faults
        self._tcp = tcp
        self.quic = Quic(peerstore.privkey(peer_id), limits, faults, self._accept_quic, upgrader.unread)
        self.on_path: Callable[[ID], object] = str  # the best path to a connected peer has changed
        self.on_connected: list[Callable[[], object]] = []  # any connection is ready
        self.on_slow_path: list[Callable[[ID, Connection], object]] = []  # an inbound connection is relayed or QUIC
        self.crossings: dict[tuple[str, int], Callable[[TcpConnection], Awaitable[None]]] = {}
        """The endpoints that we are punching, each with the handler that takes over its inbound connections."""
        self.circuits: Circuits | None = None
        self.websockets: WebSockets | None = None
        self.limited = LimitedCircuits()
        self._kept: set[tuple[ID, str]] = set()  # peers whose idle connections stay open, with the reason
        self._paths: dict[ID, Path] = {}  # as last reported
        self._handshakes: dict[trio.CancelScope, str] = {}  # their source addresses, oldest first
        self._dial_quota = DialQuota()
        self._dialing: dict[str, Dial] = {}

    async def run(self) -> None:
        """Serve until cancelled, then close all connections and sockets."""
        async with trio.open_nursery() as nursery:
            self.background_nursery = nursery
            self.quic.nursery = nursery
            self.event_background_nursery_created.set()
            for listener in self.listeners.values():
                nursery.start_soon(listener.serve, nursery)
            nursery.start_soon(self._janitor)
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                    await self.close()

    async def close(self) -> None:
        """Close listeners and connections; returns within `close_s`."""
        for listener in self.listeners.values():
            await listener.close()
        self.listeners.clear()
        self.quic.close()
        async with trio.open_nursery() as nursery:
            for connection in self.all_connections():
                nursery.start_soon(connection.close)

    async def listen(self, *multiaddrs: Multiaddr) -> bool:
        """Bind all addresses. Call this before `run`. Raises `OpenConnectionError` for the first failure."""
        listeners: dict[str, TcpListener | QuicEndpoint] = {}
        try:
            for address in multiaddrs:
                listeners[str(address)] = self._create_listener(address)
                await listeners[str(address)].listen(address)
            self.listeners.update(listeners)
        except OpenConnectionError as error:
            raise OpenConnectionError(f"{list(listeners)[-1]}: {error}") from error
        finally:
            for listener in listeners.values():
                if listener not in self.listeners.values():
                    listener.close_now()
        return True

    def _create_listener(self, address: Multiaddr) -> TcpListener | QuicEndpoint:
        if is_quic(address):
            return self.quic.create_listener()
        if self.websockets is not None and websocket_of(str(address)):
            return self.websockets.create_listener(address)
        return self._tcp.create_listener(self._accept)

    async def _janitor(self) -> None:
        while True:
            await trio.sleep(JANITOR_S)
            self.prune_connections(trio.current_time())

    def prune_connections(self, now: float) -> None:
        """Close dead and idle connections."""
        for connection in self.all_connections():
            connection.muxed_conn.tick(now)
            if connection.quiet_s(now) > self._allowed_quiet_s(connection):
                connection.abort("idle")

    def _allowed_quiet_s(self, connection: Connection) -> float:
        peer_id = connection.muxed_conn.peer_id
        if connection.path == "relayed" or is_better(self.path(peer_id), connection.path):
            return self.limits.outdone_s
        if not connection.is_inbound or self._is_kept(peer_id):
            return float("inf")
        return self.limits.linger_s if len(self.connections.get(peer_id, [])) > 1 else self.limits.idle_s

    # Inbound

    async def _accept(self, raw: TcpConnection) -> None:
        remote = raw.get_remote_address()
        if remote is not None and (take := self.crossings.get(remote)) is not None:
            await take(raw)
        else:
            await self.accept(raw, remote[0] if remote else "unknown")

    async def accept(
        self, raw: IRawConnection, culprit: str, first_handshake: Callable[[], Awaitable[None]] | None = None
    ) -> Connection | None:
        """Run the handshakes of an inbound connection, after its own `first_handshake`. Returns None if they fail.

        If too many handshakes are pending, the oldest one of the most frequent source is dropped. Faults are logged for
        `culprit`, which is the remote's IP or the relay.
        """
        while len(self._handshakes) >= self.limits.max_handshakes:
            oldest = oldest_in_largest_group(self._handshakes)
            self.faults.note("too_many_handshakes", self._handshakes.pop(oldest))
            oldest.cancel()
        scope = trio.CancelScope()
        self._handshakes[scope] = culprit
        try:
            with scope, trio.fail_after(self.limits.handshake_s):
                if first_handshake is not None:
                    await first_handshake()
                connection = await self._upgrade(raw, None)
                if connection.is_relayed:
                    self._report_slow_path(connection)
                return connection
        except trio.TooSlowError:
            self.faults.note("handshake", culprit, error="stalled")
        except (SecurityUpgradeFailure, MuxerUpgradeFailure, ConnectionClosedError) as error:
            if isinstance(error.__cause__ or error, HungUpError | ConnectionClosedError | IncompleteReadError):
                self.faults.counts["handshake"] += 1  # not logged, because a dialer drops all but its fastest path
            else:
                self.faults.note("handshake", culprit, error=str(error))
        except SwarmException:
            pass  # refused and counted by `_admit`
        finally:
            self._handshakes.pop(scope, None)
        return None

    async def _accept_quic(self, muxed: MuxedConnection) -> None:
        """Add an inbound QUIC connection, whose handshake is complete."""
        try:
            self._report_slow_path(await self.add_conn(muxed, "inbound"))
        except SwarmException as error:  # counted by `_admit`
            muxed.abort(str(error))

    def _report_slow_path(self, connection: Connection) -> None:
        for listener in self.on_slow_path:
            listener(connection.muxed_conn.peer_id, connection)

    async def upgrade_inbound_raw_conn(
        self,
        raw_conn: IRawConnection,
        maddr: Multiaddr,  # noqa: ARG002  # the library's signature
    ) -> IMuxedConn:
        """Secure and multiplex a connection that a remote opened; closes it on failure."""
        return (await self._upgrade(raw_conn, None)).muxed_conn

    async def upgrade_outbound_raw_conn(
        self,
        raw_conn: IRawConnection,
        peer_id: ID | None,
        pre_scope: object = None,  # noqa: ARG002  # the library's signature
    ) -> Connection:
        """Secure and multiplex an outbound connection. A `peer_id` of None accepts any peer."""
        return await self._upgrade(raw_conn, peer_id)

    async def _upgrade(self, raw: IRawConnection, expected: ID | None) -> Connection:
        connection = None
        try:
            secured = await self.upgrader.upgrade_security(raw, raw.is_initiator, expected)
            muxed = await self.upgrader.upgrade_connection(secured, secured.get_remote_peer())
            connection = await self.add_conn(muxed, "outbound" if raw.is_initiator else "inbound")
            return connection
        finally:
            if connection is None:
                with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                    await raw.close()

    # The table

    def all_connections(self) -> list[Connection]:
        return [connection for connections in self.connections.values() for connection in connections]

    async def add_conn(self, muxed_conn: IMuxedConn, direction: str = "unknown") -> Connection:
        """Admit and start a connection. Raises `SwarmException` if there is no slot for it."""
        assert isinstance(muxed_conn, MuxedConnection)
        assert self.background_nursery is not None
        connection = Connection(muxed_conn, self, direction)
        self._admit(connection)
        self.connections.setdefault(muxed_conn.peer_id, []).append(connection)
        self.background_nursery.start_soon(self._serve, connection)
        self._cancel_blocking_dials(muxed_conn.peer_id)
        if self.path(muxed_conn.peer_id) == "limited":
            self.limited.opened(PeerId(str(muxed_conn.peer_id)), trio.current_time())
        else:
            self.limited.improved(PeerId(str(muxed_conn.peer_id)))
        await connection.event_started.wait()
        self._report_path(muxed_conn.peer_id)
        return connection

    def _admit(self, connection: Connection) -> None:
        peer_id = connection.muxed_conn.peer_id
        if peer_id == self.self_id:
            raise SwarmException("this is our own address")
        own = self.connections.get(peer_id, [])
        if len(own) >= self.limits.max_connections_per_peer:
            oldest = next((other for other in own if other.is_relayed), own[0])
            oldest.abort("replaced by a newer connection of the same peer")
            self.remove_conn(oldest)
        connections = self.all_connections()
        inbound = [other for other in connections if other.is_inbound]
        place = connection.place
        crowd = [other for other in inbound if place is not None and other.place == place]
        if connection.is_inbound and len(crowd) >= self.limits.max_inbound_per_subnet:
            self._free_slot(crowd, "too_many_from_subnet", str(peer_id))
        elif connection.is_inbound and len(inbound) >= self.limits.max_inbound:
            self._free_slot(inbound, "too_many_connections", str(peer_id))
        elif len(connections) >= self.limits.max_connections:
            raise SwarmException("the table of connections is full")

    def _free_slot(self, inbound: list[Connection], fault: str, culprit: str) -> None:
        """Close the inbound connection that has been without a stream for longest. Raises `SwarmException`."""
        now = trio.current_time()
        spare = [connection for connection in inbound if not self._is_kept(connection.muxed_conn.peer_id)]
        quietest = max(spare, key=lambda connection: connection.quiet_s(now), default=None)
        self.faults.note(fault, culprit)
        if quietest is None or quietest.quiet_s(now) == 0.0:
            raise SwarmException("there is no room for another inbound connection")
        quietest.abort("idle, and its place is needed")
        self.remove_conn(quietest)

    async def _serve(self, connection: Connection) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._announce, connection)
                await connection.start()
        except Exception as error:  # boundary: a mistake of ours in one connection must not end the others
            connection.abort("crashed")
            self.faults.note("connection_crash", str(connection.muxed_conn.peer_id), error=repr(error))
        finally:
            self.remove_conn(connection)
            with trio.CancelScope(shield=True):  # the notifees only edit tables
                await self._notify("disconnected", connection)

    async def _announce(self, connection: Connection) -> None:
        await connection.event_started.wait()
        await self._notify("connected", connection)
        for listener in self.on_connected:
            listener()

    def remove_conn(self, swarm_conn: Any) -> None:
        """Take a connection out of the table, and a peer without one out of the peer store."""
        peer_id = swarm_conn.muxed_conn.peer_id
        left = [connection for connection in self.connections.get(peer_id, []) if connection is not swarm_conn]
        if left:
            self.connections[peer_id] = left
            self._report_path(peer_id)
            return
        self.connections.pop(peer_id, None)
        self._report_path(peer_id)
        self.tag_store.clear_peer(peer_id)
        with suppress(PeerStoreError):  # it was never identified
            self.peerstore.clear_peerdata(peer_id)

    def keep(self, peer_id: ID, why: str, is_kept: bool) -> None:
        """Protect a peer's connections from being closed as idle, or remove the protection with the reason `why`.

        The caller must bound the number of protected peers.
        """
        if is_kept:
            self._kept.add((peer_id, why))
        else:
            self._kept.discard((peer_id, why))

    def _is_kept(self, peer_id: ID) -> bool:
        return any(kept == peer_id for kept, _ in self._kept)

    # Paths

    def path(self, peer_id: ID) -> Path | None:
        """Return the path of new streams to a peer, or None if it is not connected."""
        connection = self.newest(peer_id)
        return None if connection is None else connection.path

    def _report_path(self, peer_id: ID) -> None:
        before, now = self._paths.pop(peer_id, None), self.path(peer_id)
        if now is None:
            return
        self._paths[peer_id] = now
        if before not in (None, now):
            self.on_path(peer_id)

    async def _notify(self, method: str, *args: Any) -> None:
        for notifee in self.notifees:
            await getattr(notifee, method)(self, *args)

    async def notify_closed_stream(self, stream: INetStream) -> None:
        """Do nothing. No notifee needs stream events, and the library would start a task for each."""

    # Outbound

    async def dial_address(self, address: Multiaddr, peer_id: ID | None, *, is_fresh: bool = False) -> Connection:
        """Return a connection to `peer_id`, or to any peer at `address` if that is None.

        An open connection is reused, unless `address` offers a better path. Raises `SwarmException`,
        `OpenConnectionError`, `SecurityUpgradeFailure`, `MuxerUpgradeFailure`, and `TooSlowError` after `dial_s`.
        """
        key = f"{address} {peer_id}"
        through_relay = is_circuit(str(address))
        while True:
            path = self._path_of(address)  # another task may have learned the relay's limit meanwhile
            existing = None if peer_id is None else self.newest(peer_id)
            if existing is not None and not is_better(path, existing.path):
                return existing
            if key not in self._dialing:
                break
            await self._dialing[key].done.wait()  # another task is dialing the same address
        if self._is_own(address):
            raise OpenConnectionError("this is our own address")
        if path == "limited" and self.limited.wait_s(PeerId(str(peer_id)), trio.current_time()):
            raise OpenConnectionError("the relay is too small for models, and hole punching has failed lately")
        is_fresh = is_fresh or existing is not None  # keep the listening port free for the punch that may follow
        dial = self._dialing[key] = Dial(peer_id, is_fresh=is_fresh or through_relay)
        try:
            with trio.fail_after(self.limits.dial_s):
                if not through_relay:
                    await self._wait_for_turn(address)
                if is_quic(address) and not through_relay:
                    return await self.dial_quic(address, peer_id, fresh=is_fresh)
                with dial.connecting:
                    raw = await self._connect(address, is_fresh, existing)
                if not dial.connecting.cancelled_caught and raw is not None:
                    dial.has_answered = not through_relay
                    return await self.upgrade_outbound_raw_conn(raw, peer_id)
                if peer_id is None or (existing := self.newest(peer_id)) is None:
                    raise OpenConnectionError("the connection that came instead is gone")
                return existing
        finally:
            del self._dialing[key]
            dial.done.set()

    def _path_of(self, address: Multiaddr) -> Path:
        """Return the path that a dial would give. An unknown relay is assumed to carry models."""
        if not is_circuit(str(address)):
            return "quic" if is_quic(address) else "direct"
        relay = split_peer(split_circuit(str(address))[0])[1]
        return "limited" if self.limited.is_limited(PeerId(str(relay))) else "relayed"

    def has_answered(self, peer_id: ID) -> bool:
        """Return whether a direct TCP dial to a peer is in its handshakes."""
        return any(dial.has_answered and dial.peer_id == peer_id for dial in self._dialing.values())

    def _cancel_blocking_dials(self, peer_id: ID) -> None:
        """Cancel TCP dials from the listening port to a peer that has connected in another way.

        They have not been answered, and their half-open connections would block a punch between the listening ports.
        """
        for dial in self._dialing.values():
            if dial.peer_id == peer_id and not dial.is_fresh:
                dial.connecting.cancel()

    def _is_own(self, address: Multiaddr) -> bool:
        bound = [str(bound) for listener in self.listeners.values() for bound in listener.get_addrs()]
        return leads_to(str(address), bound)

    async def _wait_for_turn(self, address: Multiaddr) -> None:
        """Keep dials below what `DialQuota` allows. Raises `OpenConnectionError`."""
        wait_s = self._dial_quota.take(ip_of(str(address)), trio.current_time())
        if wait_s is None:
            raise OpenConnectionError("too many dials there lately")
        if wait_s:
            await trio.sleep(wait_s)

    async def dial_quic(
        self, address: Multiaddr, peer_id: ID | None, *, fresh: bool = False, is_patient: bool = False
    ) -> Connection:
        """Dial a QUIC address, even if a connection exists. Raises like `dial_address`. The caller sets the deadline.

        `fresh` uses a new port instead of the listening one. `is_patient` ignores ICMP errors.
        """
        muxed = await self.quic.dial(address, peer_id, fresh=fresh, is_patient=is_patient)
        try:
            return await self.add_conn(muxed, "outbound")
        except SwarmException as error:
            muxed.abort(str(error))
            raise

    async def dial_fresh(self, address: Multiaddr, peer_id: ID | None) -> Connection:
        """Dial TCP or QUIC from a new port, which has no NAT mapping. Otherwise like `dial_quic`."""
        if is_quic(address):
            return await self.dial_quic(address, peer_id, fresh=True)
        return await self.upgrade_outbound_raw_conn(await self._tcp.dial(address, is_fresh=True), peer_id)

    async def _connect(self, address: Multiaddr, is_fresh: bool, existing: Connection | None) -> IRawConnection | None:
        """Return a new raw connection, or None if the `existing` one is as good."""
        if self.websockets is not None and websocket_of(str(address)):
            if existing is None or existing.is_relayed:
                return await self.websockets.dial(str(address))
            with trio.move_on_after(BYPASS_S), suppress(OpenConnectionError):
                return await self.websockets.dial(str(address), may_use_proxy=False)
            return None
        if not is_circuit(str(address)):
            return await self._tcp.dial(address, is_fresh=is_fresh)
        if self.circuits is None:
            raise OpenConnectionError("circuits are not dialed here")
        return await self.circuits.dial(str(address))

    def source_of(self, family: int, remote_ip: str) -> tuple[str, int] | None:
        """Return the source endpoint of TCP dials to `remote_ip`, or None for a fresh port."""
        return self._tcp.source_of(family, remote_ip)

    def newest(self, peer_id: ID) -> Connection | None:
        """Return the newest open connection on the best path to a peer. An older one may be dead without notice."""
        newest = None
        for connection in self.connections.get(peer_id, []):
            if not connection.is_closed and (newest is None or not is_better(newest.path, connection.path)):
                newest = connection
        return newest

    async def dial_peer(self, peer_id: ID) -> list[INetConn]:
        """Dial the addresses that the peer store has, one after the other (for the library's own protocols)."""
        last: Exception | None = None
        try:
            addresses = self.peerstore.addrs(peer_id)
        except PeerStoreError as error:
            raise SwarmException(f"no address of {peer_id} is known") from error
        for address in addresses:
            try:
                return [await self.dial_address(address, peer_id)]
            except DIAL_FAILURES as error:
                last = error
        raise SwarmException(f"no address of {peer_id} answers") from last

    async def new_stream(self, peer_id: ID) -> NetStream:
        """Open a stream to a connected peer. Raises `SwarmException`."""
        connection = self.newest(peer_id)
        if connection is None:
            raise SwarmException(f"not connected to {peer_id}")
        try:
            return await connection.new_stream()
        except MuxedConnUnavailable as error:
            raise SwarmException(str(error)) from error

    async def close_peer(self, peer_id: ID) -> None:
        """Close every connection to a peer; returns within `close_s`."""
        async with trio.open_nursery() as nursery:
            for connection in list(self.connections.get(peer_id, [])):
                nursery.start_soon(connection.close)
