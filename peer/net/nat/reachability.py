"""Keeps a peer reachable. It learns how others see the peer, requests dial-backs, maps ports and manages relays.

    interfaces (polled) ──┐
    identify ── observed ─┼─▶ candidates ─▶ dial-backs ─┐
    router ──── mapped ───┘                             ├─▶ situation ─▶ addresses, relays wanted, relay served
    relays ──── reserved ───────────────────────────────┘

`peer.core.routing.reachability` makes the decisions. This file collects its inputs and applies its results. Any new
input wakes one task, which recomputes the whole situation and calls `listener` if the published facts have changed.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import structlog
import trio
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.peer.id import ID

from peer.core.messages import PeerId
from peer.core.routing.addresses import Endpoint, Net, endpoint_of, scope_of, split_peer, websocket_of
from peer.core.routing.reachability import (
    DialBackConfig,
    DialBackProbe,
    DialBacks,
    ObservedAddresses,
    ReachInputs,
    ReachPlan,
    ReachStatus,
    ReachVerdict,
    RelayMode,
    Socket,
    addresses,
    candidates,
    plan_reachability,
)
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat import autonat
from peer.net.nat.autonat import FreshDialer, UdpProbing
from peer.net.nat.port_mapping import PortMapper, watch_router
from peer.net.nat.punch import HolePuncher
from peer.net.stack.circuits import WANT
from peer.net.stack.connection import Connection
from peer.net.stack.host import Host, endpoint_in
from peer.net.transport import UNSPECIFIED, bridge_ips, expand, own_ips


class Listening:
    """The listening sockets of a host. `ips` has the interface addresses of the last `look`."""

    def __init__(self, host: Host, interfaces: Callable[[], Sequence[str]]) -> None:
        self.ips: tuple[str, ...] = ()
        self.bridges: frozenset[str] = frozenset()
        self._host = host
        self._interfaces = interfaces

    def look(self) -> set[str] | None:
        """Read the interfaces. Returns the IPs that have disappeared, or None if nothing has changed."""
        before, self.ips = self.ips, tuple(self._interfaces())
        if self.ips == before:
            return None
        self.bridges = bridge_ips()
        return set(before) - set(self.ips)

    def endpoints(self) -> list[Endpoint]:
        """Return the listening endpoints, with 0.0.0.0 and :: replaced by the interface addresses."""
        found: list[Endpoint] = []
        for bound in self._host.get_transport_addrs():
            endpoint = endpoint_of(str(bound))
            if endpoint is None:
                continue
            is_any = endpoint.ip in UNSPECIFIED
            ips = [ip for ip in self.ips if (":" in ip) == endpoint.is_v6] if is_any else [endpoint.ip]
            found += [endpoint._replace(ip=ip) for ip in ips]
        return sorted(dict.fromkeys(found), key=lambda endpoint: endpoint.ip in self.bridges)

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses of `endpoints`, and those of the WebSocket listeners."""
        bound = map(str, self._host.get_transport_addrs())
        websockets = expand(address for address in bound if websocket_of(address))
        return (*(endpoint.address for endpoint in self.endpoints()), *websockets)

    def has_quic(self) -> bool:
        """Return whether a QUIC socket listens on more than loopback."""
        return any(endpoint.net == "udp" and scope_of(endpoint.ip) != "loopback" for endpoint in self.endpoints())

    def port_seen_at(self, seen: Endpoint) -> int | None:
        """Return the port of the listening socket with the same protocol and IP version as `seen`."""
        return next((e.port for e in self.endpoints() if e.net == seen.net and e.is_v6 == seen.is_v6), None)

    def ports_to_map(self) -> Sequence[tuple[Net, int]]:
        """Return the ports that a router should forward: those on private IPv4 addresses, if none is public."""
        v4 = [endpoint for endpoint in self.endpoints() if not endpoint.is_v6]
        if any(scope_of(endpoint.ip) == "public" for endpoint in v4):
            return []
        return list(dict.fromkeys((e.net, e.port) for e in v4 if scope_of(e.ip) == "private"))


POLL_S = 2.0  # a new DHCP lease is noticed within this time
LOOK_S = 30.0
SETTLE_S = 0.05  # inputs arrive in bursts, which are handled together
GRACE_S = 1.0  # a peer that seems public waits this long for its first dial-back before it reserves at relays
MAX_CANDIDATES = 24  # relay addresses
ADDRESSES_PER_RELAY = 2  # relays publish their most reliable address first

log = structlog.get_logger()


@dataclass(frozen=True)
class ReachConfig:
    """The operator's settings."""

    relay: RelayMode = "auto"
    relays: tuple[str, ...] = ()
    announce: tuple[str, ...] = ()
    maps_ports: bool = True
    asks_others: bool = True
    punches: bool = True
    dial_backs: DialBackConfig = field(default_factory=DialBackConfig)


class Reachability:
    """Supervises the reachability of one transport. Start `run` once the transport listens."""

    def __init__(
        self,
        transport: Libp2pTransport,
        config: ReachConfig,
        rng: random.Random,
        *,
        interfaces: Callable[[], Sequence[str]] | None = None,
    ) -> None:
        self.config = config
        self.listener: Callable[[], None] = lambda: None  # called when addresses, `is_relay` or the verdict change
        self.listening = Listening(transport.host, interfaces or own_ips)
        self.observed = ObservedAddresses()
        self.dial_backs = DialBacks(config.dial_backs)
        self.mapper = PortMapper(self.listening.ports_to_map, self._mapped, watcher=watch_router, rng=rng)
        self.punching = HolePuncher(transport, transport.host, self.punch_addresses, rng, transport.swarm.faults)
        self.transport = transport
        transport.reservations.set_listener(self._wake)
        self.candidates: tuple[str, ...] = ()  # relays to reserve at
        self._autonat_servers: dict[PeerId, str] = {}  # the IPs of connected AutoNAT servers
        self._udp_probing = UdpProbing(transport.swarm, self._seen_by_quic, self.listening.has_quic)
        self._known_relays: tuple[str, ...] = ()
        self._wakeup = trio.Event()
        self._probe_wakeup = trio.Event()
        self._since = trio.current_time()  # when we joined the current network
        self.now: ReachPlan = plan_reachability(ReachInputs(), relay=config.relay)
        host = transport.host
        host.on_identified.append(self._identified)
        host.on_gone.append(self._gone)
        host.published = self.addresses
        self.autonat = autonat.AutonatServer(FreshDialer(transport.swarm).dial_back, transport.swarm.faults)
        if config.asks_others:
            host.set_stream_handler(autonat.AUTONAT, self.autonat.handle)

    def addresses(self) -> Sequence[str]:
        """Return the addresses to publish, best first, with our peer id."""
        return addresses(self.now, self.transport.peer_id)

    def punch_addresses(self) -> Sequence[str]:
        """Return the addresses at which a hole may be punched: mapped and local ones, with our peer id."""
        return [f"{address}/p2p/{self.transport.peer_id}" for address in self.now.for_punching]

    @property
    def judgement(self) -> ReachVerdict:
        """Whether other peers can reach us, with the reason."""
        return self.now.judgement

    @property
    def is_relay(self) -> bool:
        return self.now.serves

    @property
    def may_relay_for(self) -> Callable[[PeerId], bool]:
        """Decides which peers may use our relay."""
        return self.transport.hop.may_use

    @may_relay_for.setter
    def may_relay_for(self, may_use: Callable[[PeerId], bool]) -> None:
        self.transport.hop.may_use = may_use

    def set_known_relays(self, relays: Mapping[PeerId, Sequence[str]]) -> None:
        """Replace the members that relay, and their addresses."""
        known = tuple(
            address
            for peer, published in sorted(relays.items())
            if peer != self.transport.peer_id
            for address in _relay_addresses(published)
        )
        if known != self._known_relays:
            self._known_relays = known
            self._wake()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Supervise until cancelled; `started` once the first addresses are known."""
        self.listening.look()
        self._look()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll)
            nursery.start_soon(self._udp_probing.run)
            if self.config.maps_ports:
                nursery.start_soon(self.mapper.run)
            if self.config.punches:
                nursery.start_soon(self.punching.run)
            if self.config.asks_others:
                nursery.start_soon(self._ask_others)
            task_status.started()
            while True:
                with trio.move_on_at(self._next_look()):
                    await self._wakeup.wait()
                await trio.sleep(SETTLE_S)
                self._wakeup = trio.Event()
                self._look()

    def _next_look(self) -> float:
        """Return the next time to recompute without new input: the grace period ends, or observations expire."""
        grace_ends = self._since + GRACE_S
        return grace_ends if trio.current_time() < grace_ends else trio.current_time() + LOOK_S

    async def _poll(self) -> None:
        while True:
            await trio.sleep(POLL_S)
            gone = self.listening.look()
            if gone is not None:
                self._moved(gone)

    def _moved(self, gone: set[str]) -> None:
        """React to changed interfaces: forget the observed addresses, and close connections from removed IPs."""
        log.info("interfaces_changed", gone=sorted(gone), now=list(self.listening.ips))
        self._since = trio.current_time()
        self.observed.clear()
        self._udp_probing.ask_again()
        self.mapper.refresh()
        for connection in self.transport.swarm.all_connections():
            local = connection.muxed_conn.get_local_address()
            if local is not None and local[0] in gone:
                connection.abort("its address is gone")
        self._wake()

    def _mapped(self) -> None:
        """Repeat the dial-backs, because a new port mapping may have made an address reachable."""
        self.dial_backs.ask_again()
        self._wake()

    def _wake(self) -> None:
        self._wakeup.set()

    def _identified(self, connection: Connection, message: Identify) -> None:
        remote = connection.muxed_conn.get_remote_address()
        if connection.is_websocket:  # a proxy or a web server may be in between, so it shows nothing about our ports
            self._wake()
            return
        if connection.is_relayed or remote is None:
            return
        peer, ip = PeerId(connection.muxed_conn.peer_id.to_base58()), remote[0]
        self._note_observed(connection, message, peer, ip)
        if autonat.AUTONAT in message.protocols:
            self._autonat_servers[peer] = ip
        if (quic := _quic_of(message, ip)) is not None:
            self._udp_probing.add(peer, quic)
        self._wake()

    def _note_observed(self, connection: Connection, message: Identify, peer: PeerId, ip: str) -> None:
        seen = endpoint_in(message.observed_addr) if message.observed_addr else None
        if seen is None:
            return
        port = self.listening.port_seen_at(seen)
        local = connection.muxed_conn.get_local_address()
        if port is None or (local is not None and local[1] != port):
            return  # the connection does not use a listening port
        at = Socket(seen.net, port, seen.is_v6)
        self.observed.add(at, seen, by=peer, observer_ip=ip, is_outbound=not connection.is_inbound)

    def _seen_by_quic(self, peer: PeerId, at: Endpoint, seen: Endpoint) -> None:
        port = self.listening.port_seen_at(seen)
        if port is not None and seen.net == "udp":
            self.observed.add(Socket("udp", port, seen.is_v6), seen, by=peer, observer_ip=at.ip, is_outbound=True)
            self._wake()

    def _gone(self, peer_id: ID) -> None:
        peer = PeerId(peer_id.to_base58())
        self.observed.disconnected(peer, trio.current_time())
        self._autonat_servers.pop(peer, None)
        self._udp_probing.remove(peer)
        self._wake()

    def known(self) -> ReachInputs:
        """Return the current inputs of the decision."""
        now = trio.current_time()
        judged = {address: self.dial_backs.classify(address).verdict for address in self.dial_backs.addresses}
        return ReachInputs(
            announced=tuple(split_peer(address)[0] for address in self.config.announce),
            listening=self.listening.addresses(),
            bridges=self.listening.bridges,
            forwarded=tuple(mapping.endpoint for mapping in self.mapper.mappings),
            seen=tuple(self.observed.mapped(now)),
            nat=self.observed.nat_kind(self.listening.ips, now),
            asked=self.dial_backs.overall(),
            public=tuple(address for address, verdict in judged.items() if verdict == "public"),
            private=tuple(address for address, verdict in judged.items() if verdict == "private"),
            circuits=tuple(self.transport.reservations.addresses()),
            uses_proxy=self.transport.websockets.uses_proxy,
        )

    def _look(self) -> None:
        """Recompute the situation and apply it."""
        before = self.now
        known = self.known()
        self.dial_backs.set_addresses(candidates(known))
        self.dial_backs.set_servers(
            {peer: ip for peer, ip in self._autonat_servers.items() if ip not in self.listening.ips}
        )
        self._probe_wakeup.set()
        self.now = plan_reachability(self.known(), relay=self.config.relay)
        if self.now.judgement.verdict != before.judgement.verdict:
            log.info("reachability", verdict=self.now.judgement.verdict, reason=self.now.judgement.reason)
        self.transport.hop.set_serving(self.now.serves)
        self._want_relays()
        if self.now.for_punching != before.for_punching:
            self.punching.addresses_changed()
        if _ips(self.now.for_punching) - _ips(before.for_punching):
            self.transport.swarm.limited.addresses_changed()
        if (self.now.direct, self.now.circuits) != (before.direct, before.circuits):
            log.info("addresses_changed", addresses=list(self.addresses()))
        if _published(self.now) != _published(before):
            self.listener()

    def _want_relays(self) -> None:
        in_grace = not self.now.is_behind_nat and trio.current_time() < self._since + GRACE_S
        self.candidates = tuple(dict.fromkeys([*self.config.relays, *self._known_relays]))[:MAX_CANDIDATES]
        self.transport.reservations.set_candidates(self.candidates)
        num_wanted = 1 if self.judgement.verdict == "public" else WANT  # only in case the verdict is wrong
        self.transport.reservations.set_want(num_wanted if self.now.wants_relays and not in_grace else 0)

    async def _ask_others(self) -> None:
        async with trio.open_nursery() as asking:
            while True:
                self._probe_wakeup = trio.Event()
                while (probe := self.dial_backs.next_probe(trio.current_time())) is not None:
                    asking.start_soon(self._ask, probe)
                due = self.dial_backs.get_timer()
                with trio.move_on_at(due if due is not None else float("inf")):
                    await self._probe_wakeup.wait()

    async def _ask(self, probe: DialBackProbe) -> None:
        outcome = await autonat.ask(self.transport.host, probe.server, probe.address)
        self.dial_backs.note(probe, outcome, trio.current_time())
        self._wake()


def _relay_addresses(published: Sequence[str]) -> list[str]:
    """Return the addresses at which a relay is dialed: its best ones, and its best WebSocket."""
    plain = [address for address in published if endpoint_of(address)]
    websockets = [address for address in published if websocket_of(address)]
    return plain[:ADDRESSES_PER_RELAY] + websockets[:1]


def _ips(addresses: Sequence[str]) -> set[str]:
    return {endpoint.ip for endpoint in map(endpoint_of, addresses) if endpoint is not None}


def _published(now: ReachPlan) -> tuple[object, ...]:
    """Return the published part of a situation. The order of the direct addresses does not matter."""
    return frozenset(now.direct), now.circuits, now.serves, now.judgement.verdict


def _quic_of(message: Identify, ip: str) -> Endpoint | None:
    """Return the QUIC endpoint that a peer at `ip` publishes for that IP, when it is a public one."""
    for endpoint in map(endpoint_in, message.listen_addrs):
        if endpoint is not None and endpoint.net == "udp" and endpoint.ip == ip and scope_of(ip) == "public":
            return endpoint
    return None


def reach_status(reach: Reachability) -> ReachStatus:
    """Return the current state."""
    transport = reach.transport
    known, now = reach.known(), reach.now
    paths = [path for peer in transport.connected_peers() if (path := transport.path(peer)) != "limited"]
    return ReachStatus(
        verdict=now.judgement.verdict,
        reason=now.judgement.reason,
        is_likely=now.judgement.is_likely,
        nat=known.nat,
        listening=known.listening,
        observed=tuple(mapped.endpoint.address for mapped in known.seen),
        unreachable=known.private,
        mapped=tuple(endpoint.address for endpoint in known.forwarded),
        mapped_by=reach.mapper.router,
        map_error=reach.mapper.last_error,
        is_mapping=bool(reach.config.maps_ports and reach.listening.ports_to_map()),
        wants_relays=now.wants_relays,
        relays=tuple(transport.reservations.relays()),
        num_relays_known=len(reach.candidates),
        is_relay=transport.hop.is_serving,
        num_reserved_here=transport.hop.num_reservations,
        num_circuits_here=transport.hop.num_circuits,
        relayed_bytes=transport.hop.relayed_bytes,
        num_dial_backs=reach.autonat.num_served,
        num_direct=len(paths) - paths.count("relayed"),
        num_relayed=paths.count("relayed"),
        proxy=transport.websockets.proxy.name,
        num_proxied=paths.count("proxied"),
        obstacle=transport.websockets.latest_obstacle(),
    )
