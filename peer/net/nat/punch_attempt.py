"""One hole punching attempt: the packets that one end sends after the SYNC of `peer.net.nat.punch`.

All targets are tried at once, with the methods and head starts of `peer.core.routing.hole_punching.punch_methods`.
Every connection passes the usual handshakes, and counts only if the expected peer answers. The first such connection
ends the attempt.

TCP uses a simultaneous open from the listening port (RFC 9293 §3.5, figure 7). Each end's SYN opens its router for the
other's. An early SYN may be refused, or its pair of endpoints may still be in use. The next SYN then follows after a
short random time, so that the ends do not miss each other repeatedly [Ford, Srisuresh, Kegel 2005, §4.2-4.4]. py-libp2p
(`libp2p/relay/circuit_v2/dcutr.py`) tries only once per round.

An earlier dial may have opened our router already. The remote's SYN then reaches our listener. The agreed roles still
apply, because two servers would both wait for the other to start the handshake.
"""

import fcntl
import ipaddress
import socket
import struct
import termios
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

import psutil
import trio
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from peer.core.routing.addresses import Endpoint, endpoint_of, scope_of
from peer.core.routing.hole_punching import (
    WINDOW_S,
    Network,
    PacketBudget,
    PunchMethod,
    PunchRole,
    PunchTarget,
    punch_methods,
)
from peer.core.timers import UniformSource
from peer.net.stack.connection import Connection
from peer.net.stack.swarm import DIAL_FAILURES, BoundedSwarm
from peer.net.stack.tcp import SourceOf, TcpConnection, close_by_reset, drop, open_socket

FAMILIES = (socket.AF_INET, socket.AF_INET6)


def interface_networks() -> list[Network]:
    """Return the networks of all interfaces, without link-local ones and loopback."""
    found: dict[Network, None] = {}
    for interface in psutil.net_if_addrs().values():
        for address in interface:
            if address.family in FAMILIES and address.netmask:
                ip = address.address.partition("%")[0]
                network = ipaddress.ip_network(f"{ip}/{_prefix(address.netmask)}", strict=False)
                if not network.is_link_local and not network.is_loopback:
                    found[network] = None
    return list(found)


def _prefix(netmask: str) -> int:
    """Return the prefix length of a netmask. `ipaddress` cannot parse IPv6 masks."""
    return int(ipaddress.ip_address(netmask)).bit_count()


def near_networks(own: Iterable[str]) -> list[Network]:
    """Return the networks in which private addresses may be dialed. Loopback counts only if we have nothing else."""
    ips = [endpoint.ip for endpoint in map(endpoint_of, own) if endpoint is not None]
    loopback = [ipaddress.ip_network("127.0.0.0/8"), ipaddress.ip_network("::1/128")]
    is_only_local = bool(ips) and all(scope_of(ip) == "loopback" for ip in ips)
    return interface_networks() + (loopback if is_only_local else [])


class DirectWatch:
    """Waits for a direct connection to one peer, opened by either end. If QUIC exists already, it waits for TCP."""

    def __init__(self, swarm: BoundedSwarm, peer_id: ID) -> None:
        self._swarm = swarm
        self._peer_id = peer_id
        self._needs_tcp = swarm.path(peer_id) == "quic"
        self._connected = trio.Event()
        self.check()

    def check(self) -> None:
        if self.connection() is not None:
            self._connected.set()

    def connection(self) -> Connection | None:
        newest = self._swarm.newest(self._peer_id)
        is_enough = newest is not None and (newest.path == "direct" or (newest.path == "quic" and not self._needs_tcp))
        return newest if is_enough else None

    async def wait(self) -> None:
        await self._connected.wait()


@contextmanager
def direct_watch(swarm: BoundedSwarm, peer_id: ID) -> Iterator[DirectWatch]:
    """Watch for a connection to `peer_id` that is better than the current one."""
    watch = DirectWatch(swarm, peer_id)
    swarm.on_connected.append(watch.check)
    try:
        yield watch
    finally:
        swarm.on_connected.remove(watch.check)


RETRY_S = (0.03, 0.12)
DRAIN_S = 0.5  # for sent data to arrive before a connection is reset
DRAIN_STEP_S = 0.01


class PunchedConnection(TcpConnection):
    """A connection that closes by RST, also when the process dies, so that it leaves no TIME_WAIT.

    Two peers have only one pair of endpoints for punching. TIME_WAIT would block their next punch for a minute.
    """

    def __init__(self, stream: trio.SocketStream, is_initiator: bool) -> None:
        super().__init__(stream, is_initiator)
        close_by_reset(stream.socket)

    @classmethod
    def accepted(cls, raw: TcpConnection, part: PunchRole) -> PunchedConnection:
        """Wrap a connection that our listener accepted before we sent our SYN."""
        return cls(raw._stream, is_initiator=part is PunchRole.CLIENT)  # noqa: SLF001  a field of the base class

    async def close(self) -> None:
        """Close when the remote has acknowledged all data, or after `DRAIN_S`."""
        sock = self._stream.socket
        with trio.move_on_after(DRAIN_S):
            while sock.fileno() != -1 and _unsent_bytes(sock):  # noqa: ASYNC110  # the kernel has no event for this
                await trio.sleep(DRAIN_STEP_S)
        sock.close()


def _unsent_bytes(sock: trio.socket.SocketType) -> int:
    """Return how many bytes the remote has not acknowledged (SIOCOUTQ)."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))[0])
    except OSError:
        return 0  # the connection is gone


class Opener:
    """Opens one connection after the other towards one target, as long as the budget lasts."""

    def __init__(self, source_of: SourceOf, budget: PacketBudget, rng: UniformSource) -> None:
        self._source_of = source_of
        self._budget = budget
        self._rng = rng

    async def open(self, target: Endpoint, part: PunchRole) -> PunchedConnection | None:
        """Dial until connected. Returns None if the budget is used up or no listening port fits the target."""
        family = socket.AF_INET6 if target.is_v6 else socket.AF_INET
        source = self._source_of(family, target.ip)
        while source is not None and self._budget.take("dials"):
            stream = await _connect(family, (target.ip, target.port), source)
            if stream is not None:
                return PunchedConnection(stream, is_initiator=part is PunchRole.CLIENT)
            await self.pause()
        return None

    async def pause(self) -> None:
        await trio.sleep(self._rng.uniform(*RETRY_S))


async def _connect(family: int, address: tuple[str, int], source: tuple[str, int]) -> trio.SocketStream | None:
    """Connect once, exactly from `source`; None when that failed."""
    sock = open_socket(family, is_shared=True)
    stream: trio.SocketStream | None = None
    try:
        await sock.bind(source)
        await sock.connect(address)
        if sock.getsockname() != sock.getpeername():
            stream = trio.SocketStream(sock)
    except OSError:
        pass  # refused, in use or unreachable; the next attempt may succeed
    finally:
        if stream is None:
            drop(sock)
    return stream


HANDSHAKE_S = 1.5  # for TCP; a longer handshake means that both ends act as the server
SPRAY_S = (0.01, 0.2)  # DCUtR.md: "random intervals between 10 and 200 ms"


class PunchAttempt:
    """Sends the packets of punch attempts, for any peer."""

    def __init__(self, swarm: BoundedSwarm, rng: UniformSource) -> None:
        self._swarm = swarm
        self._rng = rng

    @contextmanager
    def accepting(self, peer: ID, aims: Sequence[PunchTarget]) -> Iterator[None]:
        """Take the client's role on connections that our listener accepts from `aims`.

        Enter this before the SYNC, because the remote's first packet may overtake it. The server's role needs nothing.
        """

        async def take(raw: TcpConnection) -> None:
            await self._prove(PunchedConnection.accepted(raw, PunchRole.CLIENT), peer)

        places = {(aim.endpoint.ip, aim.endpoint.port) for aim in aims if aim.endpoint.net == "tcp"}
        crossings = self._swarm.crossings
        crossings.update(dict.fromkeys(places, take))
        try:
            yield
        finally:
            for place in places:
                if crossings.get(place) is take:
                    del crossings[place]

    async def fire(self, peer: ID, aims: Sequence[PunchTarget], part: PunchRole) -> Connection | None:
        """Punch towards `aims`; returns the direct connection, or None after `WINDOW_S`."""
        budget = PacketBudget()
        opener = Opener(self._swarm.source_of, budget, self._rng)
        with direct_watch(self._swarm, peer) as watch:
            with trio.move_on_after(WINDOW_S):
                async with trio.open_nursery() as nursery:
                    for shot in punch_methods(part, aims):
                        nursery.start_soon(self._try_method, shot, peer, part, budget, opener)
                    await watch.wait()
                    nursery.cancel_scope.cancel()
            return watch.connection()

    async def _try_method(
        self, shot: PunchMethod, peer: ID, part: PunchRole, budget: PacketBudget, opener: Opener
    ) -> None:
        await trio.sleep(shot.after_s)
        endpoint = shot.target.endpoint
        match shot.way:
            case "cross":
                await self._cross(opener, peer, endpoint, part)
            case "dial":
                await self._dial(peer, endpoint, budget)
            case "quic":
                await self._dial_quic(peer, endpoint, budget)
            case "noise":
                await self._open_nat(endpoint, budget)

    async def _cross(self, opener: Opener, peer: ID, target: Endpoint, part: PunchRole) -> None:
        while (raw := await opener.open(target, part)) is not None:
            if await self._prove(raw, peer):
                return
            await opener.pause()

    async def _prove(self, raw: PunchedConnection, peer: ID) -> bool:
        """Run the handshakes. Returns False if they fail or another peer answers."""
        try:
            with trio.fail_after(HANDSHAKE_S):
                connection = await self._swarm.upgrade_outbound_raw_conn(raw, peer)
        except DIAL_FAILURES:
            return False  # we may have reached the remote's listener instead of its punch
        if connection.muxed_conn.peer_id != peer:
            connection.abort("another peer answered a punch")
            return False
        return True

    async def _dial(self, peer: ID, target: Endpoint, budget: PacketBudget) -> None:
        if budget.take("dials"):
            with suppress(*DIAL_FAILURES):
                await self._swarm.dial_fresh(Multiaddr(target.address), peer)

    async def _dial_quic(self, peer: ID, target: Endpoint, budget: PacketBudget) -> None:
        while budget.take("dials"):
            try:
                await self._swarm.dial_quic(Multiaddr(target.address), peer, is_patient=True)
            except DIAL_FAILURES:
                await trio.sleep(self._rng.uniform(*SPRAY_S))
            else:
                return

    async def _open_nat(self, target: Endpoint, budget: PacketBudget) -> None:
        """Send random datagrams from the QUIC socket, so that our router accepts packets from `target`."""
        while budget.take("datagrams"):
            await self._swarm.quic.punch(Multiaddr(target.address), count=1)
            await trio.sleep(self._rng.uniform(*SPRAY_S))
