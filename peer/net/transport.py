"""The interface between Murmuration and a network: authenticated byte streams between peers.

Two implementations of `Transport` pass the same tests (`tests/system/contract/`):

- `peer.net.libp2p_host` is the real network: TCP, QUIC, WebSockets and relays, encrypted and multiplexed.
- `tests/doubles/memory_transport.py` connects peers inside one process, for tests and virtual time.

No remote can make `run()` raise. A transport frees all tasks, slots and buffers of a closed connection, and counts
every protocol violation in `faults`.

The file also has the helpers that all protocols share: the fault log, protobuf framing and multiaddr parsing.
"""

import ipaddress
import re
import socket
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol, get_args

import psutil
import structlog
import trio
from google.protobuf.message import DecodeError, Message

from peer.core.messages import HARMLESS_FAULTS, MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import covering, endpoint_of, scope_of
from peer.core.routing.kademlia import DialableAddresses, ip_of
from peer.errors import FramingError

CLEANUP_S = 5.0  # deadline for shielded cleanup, which normally does not block


@dataclass(frozen=True, slots=True)
class Limits:
    """Bounds on the memory and the time that remotes can use.

    The defaults suit a peer with a few dozen neighbours on ordinary Internet links.
    """

    max_connections: int = 128
    """Authenticated connections in total. An idle one takes about 60 kB."""

    max_inbound: int = 96
    """Inbound connections. The other slots are reserved for outbound ones, so that strangers cannot isolate us."""

    max_inbound_per_subnet: int = 24
    """Inbound connections from one /24 (IPv4), /48 (IPv6) or LAN address. The longest idle one is closed first.

    A small value protects against many keys on one rented machine. A large value admits large households.
    """

    max_connections_per_peer: int = 4
    """The oldest is closed if a peer opens more. Two are normal after both ends have dialed at the same time."""

    max_handshakes: int = 64
    """Inbound connections that have not proved a key yet. A new one displaces the oldest.

    To keep others out, a flood needs more than one connection every `handshake time / max_handshakes`.
    """

    handshake_s: float = 10.0
    """Deadline for the security and muxer handshakes of an inbound connection. Slow links need several seconds."""

    dial_s: float = 10.0
    """The same deadline for an outbound connection, including name resolution and TCP connect."""

    max_streams_per_peer: int = 32
    """Inbound streams open at once per connection; each may hold up to one receive window in memory."""

    max_negotiating_per_peer: int = 8
    """Inbound streams per connection that have not named their protocol yet."""

    negotiate_s: float = 10.0
    """From opening a stream to agreement on its protocol."""

    max_unread_bytes: int = 64 * 1024 * 1024
    """Received but unread bytes of all connections. Above this limit, the connection with the most is closed."""

    keepalive_s: float = 30.0
    """A connection is pinged after this much silence, and closed after twice as much.

    A small value detects dead peers sooner and keeps NAT mappings alive. A large value lets radios sleep.
    """

    write_stall_s: float = 60.0
    """A connection is closed if one write takes this long. A write has about 256 KiB, or 1 MiB after a fast one."""

    idle_s: float = 300.0
    """An inbound connection without streams is closed after this time."""

    outdone_s: float = 10.0
    """A connection without streams is closed after this time if it is relayed, or if another one has a better path.

    A large value keeps a fallback in case the better path fails. A small value frees the relay's circuits sooner.
    """

    linger_s: float = 30.0
    """A stream that only our end has closed is reset after this time."""

    close_s: float = 1.0
    """Time to send queued data when a connection is closed on purpose."""


Offload = Callable[..., Awaitable[Any]]
"""Runs blocking work (files, hashes): `trio.to_thread.run_sync`, or `inline` under a virtual clock."""


async def inline(function: Callable[..., Any], *args: Any) -> Any:
    """Run a blocking function in the calling task, because a virtual clock would not wait for a thread."""
    await trio.lowlevel.checkpoint()
    return function(*args)


Path = Literal["limited", "relayed", "quic", "proxied", "direct"]
"""The route to a peer, worst first. "direct" is TCP, also with a WebSocket. QUIC passes more routers, but is slow.

"proxied" is a WebSocket that we dialed through a proxy. The remote sees it as "direct", so both rank it above QUIC.

"limited" leads through a relay that carries too few bytes for models, as public relays do. It serves only for punching.
"""
RELAYED: Final[tuple[Path, ...]] = ("limited", "relayed")
OURS: Final = "/murmuration/"  # begins the names of our protocols, which never run on a limited path


def is_better(path: Path | None, than: Path) -> bool:
    """Return whether `path` exists and is better than `than`."""
    paths = get_args(Path)
    return path is not None and paths.index(path) > paths.index(than)


class Stream(Protocol):
    """A bidirectional byte stream to an authenticated peer.

    Methods raise `NetError` if the stream or its connection is broken. One task may send while another receives, but
    two tasks must not both send or both receive. A cancelled call leaves the stream unusable, so `reset` it.
    """

    @property
    def peer(self) -> PeerId:
        """The remote, as proved by the handshake."""

    @property
    def path(self) -> Path:
        """The path of this stream, which never changes."""

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`; waits while the remote's window is full."""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Receive 1..`max_bytes` bytes, or `b""` once the remote has finished sending."""

    async def receive_into(self, buffer: memoryview) -> int:
        """Receive 1..`len(buffer)` bytes into `buffer`, or 0 once the remote has finished sending.

        Use this for bulk data: many received pieces then cost one turn of the event loop and one copy.
        """

    async def send_eof(self) -> None:
        """Close the sending direction. Receiving continues."""

    async def aclose(self) -> None:
        """Close both directions. Data that was sent is still delivered. Never raises on a broken stream."""

    async def reset(self) -> None:
        """Drop the stream at once. Never raises."""


PathListener = Callable[[PeerId], None]
StreamHandler = Callable[[Stream], Awaitable[None]]
ProtocolFilter = Callable[[PeerId, str], bool]
"""Decides whether a peer may use a protocol."""


def allow_all(_peer: PeerId, _protocol: str) -> bool:
    """Allow every peer to use every protocol."""
    return True


@dataclass
class Traffic:
    """Bytes of stream payload, without the transport's framing and encryption."""

    bytes_in: int = 0
    bytes_out: int = 0


class Transport(Protocol):
    """Opens and accepts streams. It identifies peers by their key and dials them by address (multiaddr text)."""

    peer_id: PeerId
    traffic: Traffic
    faults: Counter[str]
    """Protocol violations of all remotes, by kind (`handshake`, `unknown_protocol`, `handler_crash`)."""
    protocol_filter: ProtocolFilter
    """Checks each inbound stream before its handler runs. A rejected stream is reset and counted as a fault."""

    def addresses(self) -> Sequence[str]:
        """Addresses to dial this peer by, `/p2p/<peer id>` included; never 0.0.0.0 or ::."""

    def set_handler(self, protocol: str, handler: StreamHandler) -> None:
        """Pass inbound streams of `protocol` to `handler`. A stream that the handler leaves open is reset.

        An exception in a handler resets only that stream. It counts as a fault unless it is a `NetError`.
        """

    def remove_handler(self, protocol: str) -> None:
        """Stop accepting streams of `protocol`. Open streams continue."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen and serve until cancelled; `started()` once listening.

        Raises `peer.errors.ConfigError` when an address cannot be listened on (port in use, no such interface).
        """

    async def dial(self, address: str, *, is_fresh: bool = False) -> PeerId:
        """Connect to `address`. If it ends in `/p2p/<id>`, the remote must prove that id. Raises `NetError`.

        An existing connection is reused, unless `address` offers a better path.

        TCP dials use the listening port as their source, so that remotes see its NAT mapping. `is_fresh` uses a new
        port instead. Set it for a peer that may need hole punching later: a failed dial leaves a half-open connection
        in our router, which breaks a punch between the same two ports.
        """

    def has_answered(self, peer: PeerId) -> bool:
        """Return whether a direct dial to `peer` has connected and is now in its handshakes."""

    async def open_stream(self, peer: PeerId, protocol: str) -> Stream:
        """Open a stream to a connected peer. Raises `NetError` if it is not connected or lacks the protocol.

        A limited path does not count as a connection for our own protocols (`OURS`).
        """

    async def disconnect(self, peer: PeerId) -> None:
        """Close every connection to `peer`. Never raises."""

    def connected_peers(self) -> Sequence[PeerId]:
        """Peers with at least one open connection, sorted."""

    def path(self, peer: PeerId) -> Path | None:
        """The best path to `peer`, which a new stream would take. None if the peer is not connected."""

    def set_path_listener(self, listener: PathListener) -> None:
        """Call `listener` when the path to a connected peer changes. It must not block. Open streams do not move."""


MAX_REMEMBERED = 1024  # (kind, culprit) pairs; a forgotten pair is merely logged again


class FaultLog:
    """Counts every protocol violation, and logs it once per kind and culprit.

    Metrics read `counts`. It has one number per kind and none per peer, so that strangers cannot make it grow.
    """

    def __init__(self, event: str) -> None:
        self.counts: Counter[str] = Counter()
        self._event = event
        self._seen: OrderedDict[tuple[str, str], None] = OrderedDict()
        self._log = structlog.get_logger()

    def note(self, kind: str, culprit: str, **detail: object) -> None:
        """Count one fault of `kind` (snake_case, from a fixed set) by `culprit` (peer id or IP address)."""
        self.counts[kind] += 1
        key = (kind, culprit)
        if key in self._seen:
            self._seen.move_to_end(key)
            return
        self._seen[key] = None
        if len(self._seen) > MAX_REMEMBERED:
            self._seen.popitem(last=False)
        log = self._log.info if kind in HARMLESS_FAULTS else self._log.warning
        log(self._event, kind=kind, peer=culprit, **detail)


# Protobuf messages after a varint length: the framing of the relay, hole punching, DHT and rendezvous protocols


def encode_protobuf(message: Message) -> bytes:
    """Return `message` with its length prefix."""
    body = message.SerializeToString()
    prefix, length = bytearray(), len(body)
    while length > 0x7F:
        prefix.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes((*prefix, length)) + body


async def read_protobuf[M: Message](stream: Stream, kind: type[M], *, max_bytes: int) -> M | None:
    """Read one message and no byte beyond it. Returns None if the stream ends before the message starts.

    Raises `FramingError` (`frame_too_long`, `cut_short`, `bad_message`), and `NetError` if the stream is broken.
    """
    length = await _read_length(stream, max_bytes)
    if length is None:
        return None
    body = bytearray()
    while len(body) < length:
        data = await stream.receive_some(length - len(body))
        if not data:
            raise FramingError("cut_short", "within a message")
        body += data
    try:
        return kind.FromString(bytes(body))
    except DecodeError as error:
        raise FramingError("bad_message", str(error)[:200]) from None


async def _read_length(stream: Stream, max_bytes: int) -> int | None:
    """Read a length prefix. It may have no more bytes than the varint of `max_bytes` has."""
    length = 0
    for shift in range(0, max_bytes.bit_length(), 7):
        byte = await stream.receive_some(1)
        if not byte:
            if shift:
                raise FramingError("cut_short", "within a length")
            return None
        length |= (byte[0] & 0x7F) << shift
        if byte[0] < 0x80:  # the last byte
            if length > max_bytes:
                break
            return length
    raise FramingError("frame_too_long", f"more than {max_bytes} bytes announced")


# Addresses as text (multiaddr)

UNSPECIFIED = {"0.0.0.0": socket.AF_INET, "::": socket.AF_INET6}  # noqa: S104  # to be replaced, not bound
BRIDGE_NAMES = re.compile(
    r"(docker|podman|nerdctl|cni|virbr|lx[cd]br|incusbr|mpqemubr|vmnet|vboxnet|flannel|cilium|kube-|weave).*"
    r"|br-[0-9a-f]+|bridge1\d\d|vxlan\.calico"
)
"""Interfaces that lead only to containers or virtual machines. The name decides, because VPNs use the same ranges.
`br0` and `br-lan` are usually the LAN, and a container calls its own interface `eth0`."""


def expand(addresses: Iterable[str]) -> list[str]:
    """Replace 0.0.0.0 and :: by the addresses of this device's interfaces; bridges and loopback come last.

    At most `MAX_ADDRESSES` are returned, as many as a record can carry.
    """
    expanded = []
    for address in addresses:
        _, kind, host, *rest = address.split("/")
        ips = interface_addresses(UNSPECIFIED[host]) if host in UNSPECIFIED else [host]
        expanded += ["/".join(("", kind, ip, *rest)) for ip in ips]
    return covering(expanded, MAX_ADDRESSES, bridge_ips())


def bridge_ips() -> frozenset[str]:
    """Return this device's addresses on the bridges of its containers and virtual machines."""
    named = [(name, one.address) for name, interface in psutil.net_if_addrs().items() for one in interface]
    others = {ip for name, ip in named if not BRIDGE_NAMES.fullmatch(name)}
    return frozenset(ip for _, ip in named) - others  # Kubernetes may repeat the LAN's address


def interface_addresses(family: socket.AddressFamily) -> list[str]:
    """Return the usable addresses of all interfaces, loopback included, without IPv6 link-local ones."""
    found = []
    for interface in psutil.net_if_addrs().values():
        for address in interface:
            text = address.address.partition("%")[0]
            if address.family == family and not ipaddress.ip_address(text).is_link_local:
                found.append(text)
    return found


def own_ips() -> tuple[str, ...]:
    """Return the addresses of this device's interfaces."""
    return (*interface_addresses(socket.AF_INET), *interface_addresses(socket.AF_INET6))


def leads_to(address: str, bound: Iterable[str]) -> bool:
    """Return whether `address` is the IP and port of one of our listening sockets, which `bound` lists.

    Another peer's private address can be ours too, because many homes number their devices alike.
    """
    target = endpoint_of(address)
    if target is None:
        return False
    same_port = [own for own in map(endpoint_of, bound) if own is not None and target._replace(ip=own.ip) == own]
    return any(
        own.ip == target.ip or (own.ip in UNSPECIFIED and target.ip in interface_addresses(UNSPECIFIED[own.ip]))
        for own in same_port
    )


def realm(own: Iterable[str], given: Iterable[str]) -> DialableAddresses:
    """Return the networks in which this device may dial addresses that it learns from strangers.

    `own` are our published addresses. All our interfaces count too, unless only loopback is published.
    """
    own = list(own)
    ips = [ip for ip in map(ip_of, own) if ip is not None]
    if any(scope_of(ip) != "loopback" for ip in ips) or not own:
        own += [f"/ip4/{ip}/" for ip in interface_addresses(socket.AF_INET) if not _is_loopback(ip)]
        own += [f"/ip6/{ip}/" for ip in interface_addresses(socket.AF_INET6) if not _is_loopback(ip)]
    return DialableAddresses(own, given)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
