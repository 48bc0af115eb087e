"""Finds out whether this device is reachable from the internet, and which addresses it should publish.

1. `ObservedAddresses` collects the addresses at which peers see the device, and detects the kind of NAT.
2. `candidates` lists the addresses that may be public, and `DialBacks` has peers test them (AutoNAT).
3. `plan_reachability` derives the addresses to publish, and whether to use relays or to serve as one.

A *network* here is a /24 (IPv4) or a /48 (IPv6).
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

import msgspec

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import Endpoint, Net, covering, endpoint_of, scope_of, subnet_of, websocket_of
from peer.core.routing.proxy import DialObstacle

MAX_OF_ONE_NETWORK = 2  # two votes can reveal a symmetric NAT, but cannot outvote other networks

NatKind = Literal["none", "endpoint_independent", "symmetric", "unknown"]


class Socket(NamedTuple):
    """A listening socket, as a NAT distinguishes it."""

    net: Net
    port: int
    is_v6: bool = False


@dataclass(frozen=True)
class MappedAddress:
    """An address at which peers saw a local socket."""

    endpoint: Endpoint
    socket: Socket
    num_networks: int  # that saw it
    is_confirmed: bool


@dataclass(frozen=True)
class _Vote:
    peer: PeerId
    network: str
    seen: Endpoint
    is_outbound: bool
    expires: float | None  # None: the connection is open


class ObservedAddresses:
    """The public addresses that peers report for the local sockets (libp2p specs, identify/README.md, `observedAddr`).

    Dials leave from the listening port, so an outbound connection shows how the NAT maps that port. An inbound
    connection shows an address that works for at least that peer.

    Peers may lie, so their reports are votes. Each socket keeps the newest vote per peer and per IP, and at most two
    per network. Only public observers and public addresses count. An address is *confirmed* when two networks saw it.
    If all votes are from one network and agree, the address is used unconfirmed.

    A vote outlives its connection by `ttl_s`. It is ignored sooner if open connections show only other IPs, as after a
    router's new lease. Beyond `max_votes` per socket or `max_sockets`, the oldest are dropped.
    """

    def __init__(self, *, ttl_s: float = 600.0, max_votes: int = 64, max_sockets: int = 16, enough: int = 2) -> None:
        self._ttl_s, self._max_votes, self._max_sockets, self._enough = ttl_s, max_votes, max_sockets, enough
        self._votes: OrderedDict[Socket, OrderedDict[str, _Vote]] = OrderedDict()  # socket -> IP of the remote -> vote

    def add(self, socket: Socket, seen: Endpoint, *, by: PeerId, observer_ip: str, is_outbound: bool) -> bool:
        """Record an observation, and return whether it counts. Never raises."""
        if scope_of(seen.ip) != "public" or scope_of(observer_ip) != "public" or not seen.port:
            return False
        if seen.net != socket.net or seen.is_v6 != socket.is_v6:
            return False
        votes = self._votes.setdefault(socket, OrderedDict())
        for ip in [ip for ip, vote in votes.items() if vote.peer == by or ip == observer_ip]:
            del votes[ip]
        network = subnet_of(observer_ip)
        same = [ip for ip, vote in votes.items() if vote.network == network]
        for ip in same[: len(same) + 1 - MAX_OF_ONE_NETWORK]:
            del votes[ip]
        votes[observer_ip] = _Vote(by, network, seen, is_outbound, None)
        while len(votes) > self._max_votes:
            votes.popitem(last=False)
        while len(self._votes) > self._max_sockets:
            self._votes.popitem(last=False)
        return True

    def disconnected(self, peer: PeerId, now: float) -> None:
        """Start the expiry of the peer's votes, after its last connection closed."""
        for votes in self._votes.values():
            for ip, vote in votes.items():
                if vote.peer == peer and vote.expires is None:
                    votes[ip] = replace(vote, expires=now + self._ttl_s)

    def clear(self) -> None:
        """Forget all votes, because the device has moved to another network."""
        self._votes.clear()

    def mapped(self, now: float) -> list[MappedAddress]:
        """Return the addresses that may be published, those seen by most networks first."""
        found = []
        current = self._current_ips()
        for socket, cast in self._votes.items():
            self._expire(cast, now)
            ips = current[socket.is_v6]
            votes = [vote for vote in cast.values() if vote.expires is None or not ips or vote.seen.ip in ips]
            seen_by: dict[Endpoint, set[str]] = {}
            for vote in votes:
                seen_by.setdefault(vote.seen, set()).add(vote.network)
            num_networks = len({vote.network for vote in votes})
            for endpoint, networks in seen_by.items():
                is_confirmed = len(networks) >= self._enough
                if is_confirmed or (num_networks == 1 and len(seen_by) == 1):
                    found.append(MappedAddress(endpoint, socket, len(networks), is_confirmed))
        return sorted(found, key=lambda mapped: (-mapped.num_networks, mapped.endpoint))

    def nat_kind(self, own_ips: Collection[str], now: float) -> NatKind:
        """Return the strictest kind of NAT that the open outbound connections show [RFC 4787 section 4.1].

        The NAT is `symmetric` if peers see one socket at different ports. There is `none` if they see one of `own_ips`,
        the IPs of the local interfaces.
        """
        kinds: set[NatKind] = set()
        for votes in self._votes.values():
            self._expire(votes, now)
            outbound = [vote for vote in votes.values() if vote.is_outbound and vote.expires is None]
            if any(vote.seen.ip in own_ips for vote in outbound):
                kinds.add("none")
            elif len(outbound) >= self._enough:
                ports = {vote.seen.port for vote in outbound}
                kinds.add("endpoint_independent" if len(ports) == 1 else "symmetric")
        worst: tuple[NatKind, ...] = ("symmetric", "endpoint_independent", "none")
        return next((kind for kind in worst if kind in kinds), "unknown")

    def _current_ips(self) -> dict[bool, set[str]]:
        """Return the IPs that open connections report, keyed by whether they are IPv6."""
        current: dict[bool, set[str]] = {False: set(), True: set()}
        for votes in self._votes.values():
            for vote in votes.values():
                if vote.expires is None:
                    current[vote.seen.is_v6].add(vote.seen.ip)
        return current

    def _expire(self, votes: OrderedDict[str, _Vote], now: float) -> None:
        for ip in [ip for ip, vote in votes.items() if vote.expires is not None and vote.expires <= now]:
            del votes[ip]


Verdict = Literal["public", "private", "unknown"]
Outcome = Literal["reached", "unreachable", "refused"]
"""A server's answer: it could dial back, it could not, or it did not try."""


@dataclass(frozen=True)
class ReachVerdict:
    """The verdict on one address or on the whole device, with its reason."""

    verdict: Verdict
    reason: str
    is_likely: bool = False  # the verdict rests on a single network


@dataclass(frozen=True)
class DialBackProbe:
    """A request that `server` dials back to `address`."""

    server: PeerId
    address: str


@dataclass(frozen=True)
class DialBackConfig:
    """Timing and limits of dial-backs."""

    enough: int = 2
    stagger_s: float = 0.25
    recheck_s: float = 60.0
    recheck_max_s: float = 1800.0
    refused_s: float = 5.0  # first pause after a server declines
    probe_s: float = 21.0  # an unanswered request counts as declined after this time; go-libp2p needs 15 s
    tcp_first_s: float = 2.0
    max_servers: int = 4
    max_addresses: int = 8


@dataclass
class _Answer:
    outcome: Outcome
    network: str
    num_equal: int  # consecutive equal answers
    due: float
    is_asked: bool = False  # a request is open


class DialBacks:
    """Schedules dial-backs and judges each address (libp2p specs, autonat/autonat-v1.md).

        public    servers in two networks reached it, and they outnumber those that did not
        private   servers in two networks did not reach it, and they outnumber those that did
        unknown   there are no answers, or they disagree

    While servers of only one network are known, one answer gives a verdict that `is_likely`. The verdict stays until
    new servers have answered. Two honest servers outvote a liar, which can at worst cause or delay the use of a relay.

    Requests are `stagger_s` apart, so that one brief outage does not spoil them all. Each is repeated after
    `recheck_s`, which doubles with every equal answer. A server that declines has not voted, and is asked again later.

    TCP is tested first, because QUIC handshakes are the most expensive part. UDP on the same IP waits `tcp_first_s`, or
    until the next recheck if TCP succeeds.
    """

    def __init__(self, config: DialBackConfig | None = None) -> None:
        self.config = config or DialBackConfig()
        self._answers: dict[str, dict[PeerId, _Answer]] = {}
        self._servers: dict[PeerId, str] = {}
        self._next_question = float("-inf")
        self._held: dict[str, Verdict] = {}  # the verdicts after the last change

    def set_addresses(self, addresses: Iterable[str]) -> None:
        """Replace the addresses to judge. Those that remain keep their answers."""
        wanted = list(dict.fromkeys(addresses))[: self.config.max_addresses]
        self._answers = {address: self._answers.get(address, {}) for address in wanted}
        self._hold()

    def set_servers(self, servers: Mapping[PeerId, str]) -> None:
        """Replace the connected AutoNAT servers outside the LAN, given with their IPs. Old answers stay valid."""
        self._servers = {peer: ip for peer, ip in sorted(servers.items()) if scope_of(ip) != "unusable"}
        self._hold()

    def note(self, probe: DialBackProbe, outcome: Outcome, now: float) -> None:
        answers = self._answers.get(probe.address)
        answer = answers.get(probe.server) if answers is not None else None
        if answers is None or answer is None:
            return  # the addresses have changed meanwhile
        answer.is_asked = False
        config = self.config
        if outcome == "refused":
            answer.num_equal += 1
            answer.due = now + min(config.refused_s * 2.0 ** min(answer.num_equal - 1, 16), config.recheck_max_s)
            return
        answer.num_equal = answer.num_equal + 1 if answer.outcome == outcome else 1
        answer.outcome = outcome
        answer.due = now + min(config.recheck_s * 2.0 ** min(answer.num_equal - 1, 16), config.recheck_max_s)
        self._hold()

    def ask_again(self) -> None:
        """Make all requests due now, after a port mapping or a network outage."""
        for answers in self._answers.values():
            for answer in answers.values():
                answer.due, answer.num_equal = float("-inf"), 0

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(self._answers)

    def next_probe(self, now: float) -> DialBackProbe | None:
        """Return the next request and record it as sent, or None if none is due."""
        due, probe = self._earliest()
        if probe is None or max(due, self._next_question) > now:
            return None
        self._next_question = now + self.config.stagger_s
        answers = self._answers[probe.address]
        answer = answers.get(probe.server)
        if answer is None:
            while len(answers) >= 2 * self.config.max_servers:  # answers of servers that are gone
                del answers[next(iter(answers))]
            answer = answers[probe.server] = _Answer("refused", subnet_of(self._servers[probe.server]), 0, due)
        answer.is_asked = True
        answer.due = now + self.config.probe_s
        return probe

    def get_timer(self) -> float | None:
        """Return when the next request is due, or None if there is no server to ask."""
        due, probe = self._earliest()
        return max(due, self._next_question) if probe is not None else None

    def classify(self, address: str) -> ReachVerdict:
        answers = [answer for answer in self._answers.get(address, {}).values() if answer.outcome != "refused"]
        reached = {answer.network for answer in answers if answer.outcome == "reached"}
        missed = {answer.network for answer in answers if answer.outcome == "unreachable"} - reached
        networks = {subnet_of(ip) for ip in self._suitable(address).values()} | reached | missed
        is_likely = len(networks) < self.config.enough
        held = self._held.get(address)
        sides: list[tuple[Verdict, set[str], set[str], str]] = [
            ("public", reached, missed, "reached"),
            ("private", missed, reached, "could not reach"),
        ]
        for verdict, votes, against, did in sides:
            enough = 1 if is_likely or (verdict == held and not against) else self.config.enough
            if len(votes) >= enough and len(votes) > len(against):
                is_lone = len(votes) < self.config.enough
                return ReachVerdict(verdict, f"{_peers(len(votes))} {did} {address}", is_lone)
        if reached and missed:
            return ReachVerdict("unknown", f"{len(reached)} reached {address}, {len(missed)} did not")
        if not networks:
            return ReachVerdict("unknown", "no connected peer can try to reach this device from outside")
        if reached or missed:
            return ReachVerdict("unknown", "only one peer has tried to reach this device so far")
        return ReachVerdict("unknown", "no peer has tried to reach this device yet")

    def overall(self) -> ReachVerdict:
        """Return the verdict on the device, which is public if any address is."""
        judged = [self.classify(address) for address in self._answers]
        for verdict in ("public", "private"):
            found = [judgement for judgement in judged if judgement.verdict == verdict]
            if found:
                return min(found, key=lambda judgement: judgement.is_likely)
        return (
            judged[0] if judged else ReachVerdict("unknown", "no outside peer has reported this device's address yet")
        )

    def _hold(self) -> None:
        """Remember the verdicts, so that they stay while new servers have not answered."""
        self._held = {address: self.classify(address).verdict for address in self._answers}

    def _suitable(self, address: str) -> dict[PeerId, str]:
        """Return the servers with the same IP version and scope as the address."""
        endpoint = endpoint_of(address)
        if endpoint is None:
            return {}
        scope = scope_of(endpoint.ip)
        return {p: ip for p, ip in self._servers.items() if scope_of(ip) == scope and (":" in ip) == endpoint.is_v6}

    def _earliest(self) -> tuple[float, DialBackProbe | None]:
        best: tuple[float, DialBackProbe | None] = (float("inf"), None)
        for address, answers in self._answers.items():
            not_before = self._tcp_is_over_at(address)
            for server in self._chosen(address, answers):
                answer = answers.get(server)
                due = answer.due if answer is not None else not_before
                if best[1] is None or due < best[0]:
                    best = (due, DialBackProbe(server, address))
        return best

    def _tcp_is_over_at(self, address: str) -> float:
        """Return the earliest time for the first request about an address."""
        endpoint = endpoint_of(address)
        if endpoint is None or endpoint.net == "tcp":
            return float("-inf")
        waits = [float("-inf")]
        for other, answers in self._answers.items():
            beside = endpoint_of(other)
            if beside is None or beside.net != "tcp" or beside.ip != endpoint.ip:
                continue
            if self.classify(other).verdict == "public":
                waits.append(min(answer.due for answer in answers.values()))
            else:
                waits += [
                    answer.due - self.config.probe_s + self.config.tcp_first_s
                    for answer in answers.values()
                    if answer.is_asked
                ]
        return max(waits)

    def _chosen(self, address: str, answers: Mapping[PeerId, _Answer]) -> Sequence[PeerId]:
        """Return the servers to ask: those asked before, then one per new network, then the rest."""
        suitable = self._suitable(address)
        seen: set[str] = {answers[peer].network for peer in suitable if peer in answers}
        first = [peer for peer in suitable if peer in answers]
        later: list[PeerId] = []
        for peer, ip in suitable.items():
            if peer in answers:
                continue
            (later if subnet_of(ip) in seen else first).append(peer)
            seen.add(subnet_of(ip))
        return (first + later)[: self.config.max_servers]


def _peers(num_networks: int) -> str:
    return "a peer outside" if num_networks == 1 else f"peers in {num_networks} networks"


MAX_CIRCUITS = 3
NOBODY_ASKED = ReachVerdict("unknown", "no peer has been asked to test it yet")
RelayMode = Literal["auto", "always", "never"]


@dataclass(frozen=True)
class ReachInputs:
    """The inputs of `plan_reachability`. Addresses other than circuits have no peer id at their end."""

    announced: tuple[str, ...] = ()
    listening: tuple[str, ...] = ()  # of the interfaces, including loopback
    bridges: frozenset[str] = frozenset()  # the IPs among them that only local containers reach
    forwarded: tuple[Endpoint, ...] = ()  # by the router
    seen: tuple[MappedAddress, ...] = ()
    nat: NatKind = "unknown"
    asked: ReachVerdict = NOBODY_ASKED  # over all addresses
    public: tuple[str, ...] = ()  # by dial-back
    private: tuple[str, ...] = ()
    circuits: tuple[str, ...] = ()  # with the local peer id
    uses_proxy: bool = False  # a member was reached only through the proxy


@dataclass(frozen=True)
class ReachPlan:
    """The conclusions from `ReachInputs`."""

    judgement: ReachVerdict
    direct: tuple[str, ...]  # to publish, without the peer id
    circuits: tuple[str, ...]
    for_punching: tuple[str, ...]  # mapped and local addresses, regardless of dial-backs
    is_behind_nat: bool
    wants_relays: bool
    serves: bool


def candidates(known: ReachInputs) -> list[str]:
    """Return the addresses to test by dial-back, most likely first."""
    found = list(known.announced)
    found += [endpoint.address for endpoint in known.forwarded if scope_of(endpoint.ip) == "public"]
    found += [address for address in known.listening if _scope(address) == "public"]
    found += [mapped.endpoint.address for mapped in _trusted(known)]
    return [address for address in dict.fromkeys(found) if endpoint_of(address) is not None]


def plan_reachability(known: ReachInputs, *, relay: RelayMode) -> ReachPlan:
    """Choose the addresses to publish and the use of relays. Dialers try addresses in order, so the order is:

    1. Addresses that the operator set (`reach.announce`).
    2. Addresses that dial-backs reached.
    3. Forwarded or observed addresses that are not known to be unreachable.
    4. LAN addresses.
    5. Public addresses of interfaces that dial-backs did not reach, because nearby peers may still use them.
    6. Bridges of containers.
    7. Loopback, if there is nothing else or the operator listens only there.
    8. Circuits, which always work but burden a relay. They keep their room if a record cannot hold all addresses.
    """
    judgement = _reach_verdict(known)
    by_scope = {
        scope: [a for a in known.listening if _scope(a) == scope] for scope in ("public", "private", "loopback")
    }
    outer = [endpoint.address for endpoint in known.forwarded if scope_of(endpoint.ip) == "public"]
    outer += [mapped.endpoint.address for mapped in _trusted(known)]
    not_unreachable = [address for address in (*outer, *by_scope["public"]) if address not in known.private]
    order = [*known.announced, *known.public, *not_unreachable, *by_scope["private"], *by_scope["public"]]
    is_local_only = not by_scope["public"] and not by_scope["private"]
    if not order or is_local_only:
        order += by_scope["loopback"]
    own_ips = {endpoint.ip for address in known.listening if (endpoint := endpoint_of(address)) is not None}
    is_behind_nat = any(mapped.endpoint.ip not in own_ips for mapped in known.seen) or known.nat == "symmetric"
    has_no_listener_outside = bool(known.listening) and is_local_only and not known.announced
    # A restricted cone admits any port of a host that the device has contacted, so it passes every dial-back.
    may_be_unreachable = judgement.verdict != "public" or is_behind_nat
    wants_relays = may_be_unreachable and (known.uses_proxy or not has_no_listener_outside)
    circuits = known.circuits[:MAX_CIRCUITS] if wants_relays else ()
    punchable = dict.fromkeys([*outer, *by_scope["public"], *by_scope["private"], *by_scope["loopback"]])
    has_websocket = any(websocket_of(address) for address in (*known.announced, *known.listening))
    room = MAX_ADDRESSES - len(circuits)
    announced = list(dict.fromkeys(known.announced))[:room]
    found = covering((address for address in order if address not in announced), room - len(announced), known.bridges)
    return ReachPlan(
        judgement=judgement,
        direct=(*announced, *found),
        circuits=circuits,
        for_punching=tuple(address for address in punchable if not websocket_of(address)),
        is_behind_nat=is_behind_nat,
        wants_relays=wants_relays,
        serves=_serves(judgement.verdict, bool(by_scope["public"]), has_websocket, relay),
    )


def _trusted(known: ReachInputs) -> list[MappedAddress]:
    """Return the observed addresses that other peers can use. Behind a symmetric NAT, they must be confirmed."""
    return [mapped for mapped in known.seen if mapped.is_confirmed or known.nat != "symmetric"]


def _reach_verdict(known: ReachInputs) -> ReachVerdict:
    """Return the verdict of the dial-backs, or infer one if they have none."""
    if known.asked.verdict != "unknown":
        return known.asked
    if known.uses_proxy:
        return ReachVerdict("private", "this device connects through a proxy", True)
    if known.nat == "symmetric" and not known.public:
        return ReachVerdict("private", "the router gives every connection a different port (symmetric NAT)", True)
    if not known.listening and not known.announced:
        return ReachVerdict("private", "this device does not listen on any address")
    if all(_scope(address) == "loopback" for address in known.listening) and not known.announced:
        return ReachVerdict("unknown", "this device listens on loopback only, so other devices cannot reach it")
    return known.asked


def _serves(verdict: Verdict, has_public_interface: bool, has_websocket: bool, relay: RelayMode) -> bool:
    """Return whether to act as a relay. A device with a public interface may start before any dial-back.

    Dial-backs do not test WebSockets. The operator opens one for members that need a relay, so that is enough.
    """
    if relay != "auto":
        return relay == "always"
    return has_websocket or verdict == "public" or (verdict == "unknown" and has_public_interface)


def addresses(now: ReachPlan, own_id: str) -> Sequence[str]:
    """Return the addresses to publish, with the peer id."""
    return [*(f"{address}/p2p/{own_id}" for address in now.direct), *now.circuits]


def _scope(address: str) -> str:
    if websocket := websocket_of(address):
        return scope_of(websocket.host)
    endpoint = endpoint_of(address)
    return "unusable" if endpoint is None else scope_of(endpoint.ip)


PublicState = Literal["off", "idle", "joining", "silent", "full", "ready"]
"""The use of the public network.

    idle     this device has a public address of its own, or a member relays for it
    silent   no public node answers
    full     no public relay has granted a reservation
    ready    members can reach this device through a public relay
"""


class ReachStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How others reach this peer."""

    verdict: Literal["public", "private", "unknown"] = "unknown"
    reason: str = ""
    is_likely: bool = False  # the verdict rests on few peers
    nat: Literal["none", "endpoint_independent", "symmetric", "unknown"] = "unknown"
    listening: tuple[str, ...] = ()  # with the addresses of the interfaces
    observed: tuple[str, ...] = ()  # where others see this peer
    unreachable: tuple[str, ...] = ()  # where others could not connect
    mapped: tuple[str, ...] = ()  # ports that the router forwards
    mapped_by: str = ""  # UPnP, NAT-PMP
    map_error: str = ""  # why the router forwards no port
    is_mapping: bool = False  # port mapping is requested from the router
    wants_relays: bool = False
    relays: tuple[str, ...] = ()  # relays with a reservation for this peer
    num_relays_known: int = 0
    is_relay: bool = False
    num_reserved_here: int = 0
    num_circuits_here: int = 0
    relayed_bytes: int = 0  # between other peers
    num_dial_backs: int = 0  # requested by other peers
    num_direct: int = 0  # connected peers, by path
    num_relayed: int = 0
    proxy: str = ""  # HOST:PORT, if one is set
    num_proxied: int = 0  # connected peers that were dialed through the proxy
    obstacle: DialObstacle | None = None  # why the latest WebSocket dials have failed
    public_network: PublicState = "off"
    connecting: tuple[str, ...] = ()  # names of members that are being dialed through the public network
    no_direct_path: tuple[str, ...] = ()  # names of members that only a limited relay leads to
