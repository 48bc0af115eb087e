"""IP addresses of peers: parsing, scope, grouping by subnet, and rate limits.

Keys are free but addresses are not, so limits apply per *place* (`address_group`). New keys cannot evade such a limit.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping
from functools import lru_cache
from typing import Literal, NamedTuple
from urllib.parse import quote, unquote

Net = Literal["tcp", "udp"]
Scope = Literal["loopback", "link_local", "private", "public", "unusable"]
"""The network in which an IP is reachable.

    loopback    this device
    link_local  this cable (needs a zone, so it is never published)
    private     this LAN, site or carrier (RFC 1918, RFC 6598, unique local IPv6)
    public      the internet
    unusable    none: unspecified, multicast or reserved
"""

SHARED = ipaddress.ip_network("100.64.0.0/10")  # carrier-grade NAT, RFC 6598
UNIQUE_LOCAL = ipaddress.ip_network("fc00::/7")
PRIVATE_V4 = tuple(ipaddress.ip_network(text) for text in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"))
SUBNET_BITS = {4: 24, 6: 48}  # a household, company or rented machine gets this range cheaply
MAX_REMEMBERED = 4096  # cache size per function, because the same few addresses recur


class Endpoint(NamedTuple):
    """The transport, IP and port of a multiaddr."""

    net: Net  # udp: QUIC
    ip: str
    port: int

    @property
    def address(self) -> str:
        """The endpoint as a multiaddr, without a peer id."""
        version = 6 if ":" in self.ip else 4
        return f"/ip{version}/{self.ip}/{self.net}/{self.port}" + ("/quic-v1" if self.net == "udp" else "")

    @property
    def is_v6(self) -> bool:
        return ":" in self.ip


@lru_cache(maxsize=MAX_REMEMBERED)
def endpoint_of(address: str) -> Endpoint | None:
    """Parse `/ip4|ip6/<ip>/tcp/<port>` or `/ip4|ip6/<ip>/udp/<port>/quic-v1`, with an optional `/p2p/<id>`.

    Return None for anything else, such as DNS names, WebSockets and circuits.
    """
    parts = address.split("/")[1:]
    if len(parts) >= 2 and parts[-2] == "p2p":
        del parts[-2:]
    match parts:
        case ["ip4" | "ip6" as kind, ip, "tcp", port] | ["ip4" | "ip6" as kind, ip, "udp", port, "quic-v1"]:
            pass
        case _:
            return None
    try:
        parsed = ipaddress.ip_address(ip)
    except ValueError:
        return None
    is_port = port.isascii() and port.isdecimal() and len(port) <= 5 and int(port) <= 65_535
    if not is_port or kind != f"ip{parsed.version}":
        return None
    return Endpoint("tcp" if parts[2] == "tcp" else "udp", str(parsed), int(port))


class WebSocketAddress(NamedTuple):
    """The parts of a WebSocket's multiaddr. `server_name` is the host's name in TLS and HTTP."""

    host: str  # a name or an IP
    port: int
    is_secure: bool
    server_name: str
    path: str


_NAME = r"[\w-]{1,63}(?:\.[\w-]{1,63})*\.?"
_WEBSOCKET = re.compile(
    rf"/(?:(?:ip4|dns[46]?)/(?P<name>{_NAME})|ip6/(?P<ip6>[0-9A-Fa-f:.]+))/tcp/(?P<port>\d{{1,5}})"
    rf"/(?:ws|(?P<secure>wss|tls/ws|tls/sni/(?P<sni>{_NAME})/ws))"
    r"(?:/http-path/(?P<path>[\w.~%-]+))?(?:/p2p/\w+)?",
    re.ASCII,
)


@lru_cache(maxsize=MAX_REMEMBERED)
def websocket_of(address: str) -> WebSocketAddress | None:
    """Parse `/ip4|ip6|dns*/<host>/tcp/<port>[/tls[/sni/<name>]]/ws[/http-path/<path>]`, with an optional `/p2p/<id>`.

    `/wss` is the older form of `/tls/ws`. Return None for anything else. The result is safe to use in HTTP headers.
    """
    found = _WEBSOCKET.fullmatch(address)
    if found is None or int(found["port"]) > 65_535:
        return None
    host = found["name"] or found["ip6"]
    path = "/" + quote(unquote(found["path"] or "").lstrip("/"))
    return WebSocketAddress(host, int(found["port"]), bool(found["secure"]), found["sni"] or host, path)


@lru_cache(maxsize=MAX_REMEMBERED)
def scope_of(ip: str) -> Scope:
    """Return the scope of `ip`. Addresses reserved for documentation count as public."""
    try:
        parsed = plain_ip(ip)
    except ValueError:
        return "unusable"
    if parsed.is_loopback:
        return "loopback"
    if parsed.is_link_local:
        return "link_local"
    if parsed.is_unspecified or parsed.is_multicast or (parsed.version == 4 and int(parsed) >> 28 == 0xF):
        return "unusable"
    if isinstance(parsed, ipaddress.IPv4Address):
        return "private" if parsed in SHARED or any(parsed in network for network in PRIVATE_V4) else "public"
    return "private" if parsed in UNIQUE_LOCAL else "public"


@lru_cache(maxsize=MAX_REMEMBERED)
def subnet_of(ip: str) -> str:
    """Return the /24 (IPv4) or /48 (IPv6) of `ip` as text. Raises `ValueError`."""
    parsed = plain_ip(ip)
    return str(ipaddress.ip_network(f"{parsed}/{SUBNET_BITS[parsed.version]}", strict=False))


def plain_ip(ip: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP without its zone. An IPv4-mapped IPv6 address becomes IPv4."""
    parsed = ipaddress.ip_address(ip.partition("%")[0])
    return (parsed.ipv4_mapped or parsed) if isinstance(parsed, ipaddress.IPv6Address) else parsed


def address_group(origin: str) -> str | None:
    """Return the group under which an IP or a relay's id is rate limited.

    That is the subnet of a public IP, None for loopback (no limit), and otherwise the origin itself.
    """
    match scope_of(origin):
        case "loopback":
            return None
        case "public":
            return subnet_of(origin)
        case _:
            return origin


def oldest_in_largest_group[Waiting: Hashable](origins: Mapping[Waiting, str]) -> Waiting:
    """Return the oldest entry from the most common place. `origins` is in order of arrival."""
    places = {one: address_group(origin) for one, origin in origins.items()}
    crowds = Counter(places.values())
    largest = max(crowds.values())
    return next(one for one, place in places.items() if crowds[place] == largest)


CIRCUIT = "/p2p-circuit/"


def split_peer(address: str) -> tuple[str, str | None]:
    """Split `<address>/p2p/<id>` into the address and the peer id, which is None if there is none.

    In a circuit address, the last id counts: `/ip4/../p2p/<relay>/p2p-circuit/p2p/<id>`.
    """
    transport, separator, peer = address.rpartition("/p2p/")
    return (transport, peer) if separator and "/" not in peer else (address, None)


def is_quic(address: str) -> bool:
    """Return whether the address is dialed over QUIC."""
    return "/quic-v1" in address


def is_websocket(address: str) -> bool:
    """Return whether the address, or the relay in it, is dialed by WebSocket."""
    return websocket_of(first_hop(address)) is not None


def first_hop(address: str) -> str:
    """Return the part of an address that is dialed directly: all before the first peer id."""
    return address.partition("/p2p/")[0]


def is_name(address: str) -> bool:
    """Return whether the address starts with a DNS name."""
    return address.startswith("/dns")


def is_circuit(address: str) -> bool:
    """Return whether the address leads through a relay."""
    return CIRCUIT in f"{address}/"


def split_circuit(address: str) -> tuple[str, str | None]:
    """Split a circuit address into the relay's address and the target's id, which is None if there is none.

    Raises `ValueError` unless the form is `<relay's address>/p2p/<relay>/p2p-circuit[/p2p/<id>]`. Relays cannot be
    chained.
    """
    relay, separator, rest = f"{address}/".partition(CIRCUIT)
    if not separator or is_circuit(rest) or split_peer(relay)[1] is None:
        raise ValueError(f"{address}: not the address of a circuit through one named relay")
    target = split_peer(f"/{rest.rstrip('/')}")
    if rest and (target[0] or target[1] is None):
        raise ValueError(f"{address}: only /p2p/<id> can follow /p2p-circuit")
    return relay, target[1]


def host_of(address: str) -> str:
    """Return the IP or the name with which an address starts."""
    return "".join(address.split("/")[2:3])


def network_of(address: str, ipv4_bits: int = 24) -> str:
    """Return the likely network of an address, or else its host name. An address does not show its netmask."""
    host = host_of(address)
    try:
        return str(ipaddress.ip_network((host, 64 if ":" in host else ipv4_bits), strict=False))
    except ValueError:
        return host


def covering(addresses: Iterable[str], count: int, bridges: Collection[str] = ()) -> list[str]:
    """Choose at most `count` addresses. Each network gets one, then one of each other transport, and then the rest.

    They keep their order. But the IPs in `bridges`, and then loopback, come last and get only the room that is left.
    """
    ranks: dict[str, tuple[bool, bool, int, bool]] = {}
    networks: set[str] = set()
    repeats: Counter[tuple[str, bool, bool]] = Counter()
    for address in dict.fromkeys(addresses):
        host, network = host_of(address), network_of(address)
        way = (network, is_quic(address), is_websocket(address))
        is_loopback = host == "localhost" or scope_of(host) == "loopback"
        ranks[address] = (is_loopback, host in bridges, repeats[way], network in networks)
        networks.add(network)
        repeats[way] += 1
    chosen = sorted(ranks, key=ranks.__getitem__)[:count]
    return sorted((address for address in ranks if address in chosen), key=lambda address: ranks[address][:2])
