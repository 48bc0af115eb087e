"""Decisions of hole punching, which replaces a relayed connection by a direct one (libp2p specs, relay/DCUtR.md)."""

import ipaddress
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from enum import Enum
from ipaddress import IPv4Network, IPv6Network
from typing import Literal, NamedTuple

from peer.core.messages import PeerId
from peer.core.routing.addresses import Endpoint, endpoint_of, scope_of
from peer.core.timers import Backoff, UniformSource

Network = IPv4Network | IPv6Network
Way = Literal["cross", "dial", "quic", "noise"]
"""TCP simultaneous open, a normal TCP dial from a new port, a QUIC handshake, or datagrams that open the router."""

MAX_READ = 16  # addresses that are read from one CONNECT
MAX_HOSTS = 4  # distinct IPs per punch
MAX_TARGETS = 8  # endpoints per punch
MAX_DIALS = 48  # TCP connects that one CONNECT may cause
MAX_DATAGRAMS = 48  # bursts of datagrams that one CONNECT may cause
QUOTA_S = 60.0
MAX_ANSWERS_PER_PEER = 2 * 3  # CONNECTs: two punches of three attempts
MAX_ANSWERS = 60
MAX_REMEMBERED = 256  # peers whose failures are kept

WINDOW_S = 3.2  # length of one attempt, enough for TCP and then QUIC on a long path
HEAD_START_S = 1.5  # for TCP, which carries models faster: a lost SYN is repeated after 1 s, then handshakes follow
SERVER_QUIC_S = 2.1  # the server dials QUIC only after the client's dial has had its time
NUM_ATTEMPTS = 3  # DCUtR.md "The Protocol" 6


class PunchRole(Enum):
    """The role in a punch. A simultaneous open has no natural client, so the roles are fixed.

    This follows DCUtR.md, "The Protocol" 5, as go-libp2p and rust-libp2p apply it to TCP.
    """

    CLIENT = "client"  # `A` in the specification: opened the relayed connection, and answers the protocol
    SERVER = "server"  # `B`: accepted the relayed connection, and starts the protocol


class PunchTarget(NamedTuple):
    """An endpoint to punch towards."""

    endpoint: Endpoint
    is_near: bool  # in a local network, with no router in between


class PunchMethod(NamedTuple):
    """One way to try one target."""

    way: Way
    target: PunchTarget
    after_s: float  # from the common start


def punch_methods(part: PunchRole, aims: Sequence[PunchTarget]) -> list[PunchMethod]:
    """Return the concurrent attempts of one side.

        client  TCP   cross from the listening port        QUIC  dial, after TCP had a head start
        server  TCP   cross, and dial from a fresh port    QUIC  noise, and dial after the client's turn

    The server's dials help if it is behind a symmetric NAT, which makes its source port unpredictable, and the client's
    router lets any sender in. Such a dial reaches a listener, so the dialer is the client of the handshake. It uses a
    fresh port, because one pair of endpoints cannot both cross and dial.

    Only the client dials near targets. No router needs opening there, and an early SYN would reach a listener.
    """
    head_start_s = HEAD_START_S if any(aim.endpoint.net == "tcp" for aim in aims) else 0.0
    found = []
    for aim in aims:
        if part is PunchRole.CLIENT:
            is_tcp = aim.endpoint.net == "tcp"
            found += [PunchMethod("cross", aim, 0.0) if is_tcp else PunchMethod("quic", aim, head_start_s)]
        elif not aim.is_near and aim.endpoint.net == "tcp":
            found += [PunchMethod("cross", aim, 0.0), PunchMethod("dial", aim, 0.0)]
        elif not aim.is_near:
            found += [PunchMethod("noise", aim, 0.0), PunchMethod("quic", aim, SERVER_QUIC_S)]
    return found


def targets(theirs: Iterable[str], own: Iterable[str], networks: Sequence[Network]) -> list[PunchTarget]:
    """Choose the remote's addresses that may be punched, near ones first.

    The remote controls this list, and must not be able to make this device scan or flood a third party. So only unicast
    addresses of a few hosts are used, and private ones only within the local `networks`. The addresses in `own` are
    excluded.
    """
    ours = set(map(endpoint_of, own))
    found: dict[PunchTarget, None] = {}
    for endpoint in map(endpoint_of, list(theirs)[:MAX_READ]):
        if endpoint is None or endpoint.port == 0 or endpoint in ours:
            continue
        ip = ipaddress.ip_address(endpoint.ip)
        is_near = any(ip in network for network in networks if network.version == ip.version)
        scope = scope_of(endpoint.ip)
        is_reachable = scope == "public" or (is_near and scope in ("private", "loopback"))
        if is_reachable and not _is_edge(ip, networks):
            found[PunchTarget(endpoint, is_near)] = None
    chosen = sorted(found, key=lambda target: not target.is_near)
    hosts = list(dict.fromkeys(target.endpoint.ip for target in chosen))[:MAX_HOSTS]
    return [target for target in chosen if target.endpoint.ip in hosts][:MAX_TARGETS]


def _is_edge(ip: ipaddress.IPv4Address | ipaddress.IPv6Address, networks: Sequence[Network]) -> bool:
    """Return whether `ip` is the broadcast or network address of a local network."""
    return any(
        ip in (network.network_address, network.broadcast_address)
        for network in networks
        if network.version == ip.version == 4 and network.prefixlen < 31
    )


class PacketBudget:
    """Limits the packets that one CONNECT can cause."""

    def __init__(self) -> None:
        self._left = {"dials": MAX_DIALS, "datagrams": MAX_DATAGRAMS}

    def take(self, what: Literal["dials", "datagrams"]) -> bool:
        """Use one unit, or return False if none is left."""
        if self._left[what] == 0:
            return False
        self._left[what] -= 1
        return True


class ConnectQuota:
    """Limits the CONNECTs that are answered per `QUOTA_S`, for each peer and in total."""

    def __init__(self) -> None:
        self._answered: deque[tuple[float, PeerId]] = deque()

    def take(self, peer: PeerId, now: float) -> bool:
        """Count an answer, or return False if a limit is reached."""
        while self._answered and self._answered[0][0] <= now - QUOTA_S:
            self._answered.popleft()
        num_of_peer = sum(asker == peer for _, asker in self._answered)
        if num_of_peer >= MAX_ANSWERS_PER_PEER or len(self._answered) >= MAX_ANSWERS:
            return False
        self._answered.append((now, peer))
        return True


class PunchBackoff:
    """The backoff after failed punches, for the `MAX_REMEMBERED` most recent peers."""

    def __init__(self, backoff: Backoff) -> None:
        self._backoff = backoff
        self._failures: OrderedDict[PeerId, tuple[int, float]] = OrderedDict()  # (consecutive failures, next try)

    def wait_s(self, peer: PeerId, now: float) -> float:
        """Return the seconds until `peer` may be punched again."""
        return max(0.0, self._failures.get(peer, (0, now))[1] - now)

    def failed(self, peer: PeerId, now: float, rng: UniformSource) -> None:
        attempt = self._failures.pop(peer, (0, 0.0))[0]
        self._failures[peer] = attempt + 1, now + self._backoff.delay(attempt, rng)
        if len(self._failures) > MAX_REMEMBERED:
            self._failures.popitem(last=False)

    def succeeded(self, peer: PeerId) -> None:
        self._failures.pop(peer, None)

    def addresses_changed(self) -> None:
        """Clear all backoffs, because punches may work from the new addresses."""
        self._failures.clear()
