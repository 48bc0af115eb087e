"""The tables `[net]`, `[reach]` and `[discovery]` of `peer.toml`."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Literal

import base58
import msgspec

from peer.config.addresses import parse_address
from peer.config.declarations import Section, setting
from peer.core.routing.addresses import is_websocket
from peer.core.routing.proxy import ProxyConfig, parse_proxy, without_password
from peer.errors import ConfigError

_LENGTHS = (34, 38)  # bytes of a peer id: the hash of a long key, or an Ed25519 key itself


def check_addresses(key: str, addresses: Iterable[str]) -> None:
    """Raise `ConfigError` for the setting `key` if an address has a malformed peer id, as after a typing error."""
    for address in addresses:
        for peer in address.split("/p2p/")[1:]:
            if not _is_peer_id(peer.partition("/")[0]):
                raise ConfigError(f"{key}: {address} does not end in a valid peer id; copy the whole address again")


def _check_websockets(setting: str, addresses: Iterable[str]) -> None:
    """Raise `ValueError` for an address that is meant as a WebSocket, but that no member could dial."""
    for address in addresses:
        if {"ws", "wss", "tls"} & set(address.split("/")[3:]) and not is_websocket(address):
            raise ValueError(f"{setting}: {address} is not a WebSocket address, such as /dns4/NAME/tcp/443/tls/ws")


def _is_peer_id(text: str) -> bool:
    if text.startswith("b"):  # libp2p also accepts an id in the form of a CID
        return text.isalnum()
    try:
        return len(text) <= 64 and len(base58.b58decode(text)) in _LENGTHS
    except ValueError:
        return False


ProfileName = Literal["local", "lan", "wan"]


class NetTimeouts(msgspec.Struct, frozen=True, kw_only=True):
    """Time limits in seconds for three kinds of network, as in memberlist's Local, LAN and WAN configurations.

    A profile sets all time limits at once, and `[net]` can override single ones. The profiles are made for round-trip
    times below 1 ms (local), below 20 ms (lan) and below 1 s (wan: satellite, mobile, relayed).
    """

    dial_backoff_s: float
    dial_backoff_max_s: float
    keepalive_s: float
    request_timeout_s: float
    stall_s: float
    handshake_s: float


PROFILES: dict[ProfileName, NetTimeouts] = {
    "local": NetTimeouts(
        dial_backoff_s=0.1, dial_backoff_max_s=2.0, keepalive_s=5.0, request_timeout_s=5.0, stall_s=5.0, handshake_s=5.0
    ),
    "lan": NetTimeouts(
        dial_backoff_s=0.5,
        dial_backoff_max_s=30.0,
        keepalive_s=10.0,
        request_timeout_s=10.0,
        stall_s=10.0,
        handshake_s=10.0,
    ),
    "wan": NetTimeouts(
        dial_backoff_s=2.0,
        dial_backoff_max_s=300.0,
        keepalive_s=30.0,
        request_timeout_s=30.0,
        stall_s=30.0,
        handshake_s=30.0,
    ),
}


Multiaddr = Annotated[str, setting("An address in libp2p's notation.", max_length=256, pattern="^/")]
_Seconds = Annotated[float, setting("", ge=0.01, le=86_400)]

GIB = 1024**3
PUBLIC_DHT = "/ipfs/kad/1.0.0"


class NetSettings(Section, frozen=True, kw_only=True):
    """Listening, links and time limits."""

    listen: Annotated[
        tuple[Multiaddr, ...],
        setting(
            "Addresses to listen on, such as /ip4/0.0.0.0/tcp/4001 and /ip4/0.0.0.0/udp/4001/quic-v1. Port 0 takes a "
            "free one. Other machines cannot reach 127.0.0.1. Members behind a proxy need a WebSocket: "
            "/ip4/0.0.0.0/tcp/443/tls/ws, or /ip4/127.0.0.1/tcp/8080/ws behind a web server.",
            max_length=8,
        ),
    ] = ("/ip4/127.0.0.1/tcp/0",)
    announce: Annotated[
        tuple[Multiaddr, ...],
        setting(
            "Public addresses of the listeners, such as /dns4/swarm.example.org/tcp/443/tls/ws. Members and tickets "
            "get them, together with those in reach.announce.",
            max_length=4,
        ),
    ] = ()
    proxy: Annotated[
        str,
        setting(
            "HTTP proxy for WebSocket addresses that cannot be reached directly: http://HOST:PORT, with USER:PASSWORD@ "
            "before HOST if it needs them. Empty: the variable HTTPS_PROXY, or else ALL_PROXY."
        ),
    ] = ""
    no_proxy: Annotated[
        str,
        setting(
            "Names, domains, IPs and networks that are never dialed through the proxy, separated by commas. *: all. "
            "Empty: the variable NO_PROXY."
        ),
    ] = ""
    tls_certificate: Annotated[
        Path | None,
        setting(
            "Certificate chain of a /tls/ws listener, in PEM format. A renewed file is used without a restart. Not "
            "set: the device makes its own.",
            example="fullchain.pem",
        ),
    ] = None
    tls_key: Annotated[
        Path | None,
        setting(
            "Key of that certificate, without a passphrase. Not set: it is in the same file.", example="privkey.pem"
        ),
    ] = None
    profile: Annotated[
        ProfileName,
        setting("The kind of network between the devices. It sets the defaults of the time limits below."),
    ] = "lan"
    metrics: Annotated[
        str,
        setting(
            'Address that serves only `/metrics` and `/readyz`, such as "0.0.0.0:9465". Anyone who can reach it can '
            "read them. Empty: off.",
            max_length=64,
        ),
    ] = ""
    max_links: Annotated[
        int,
        setting(
            "Maximum number of links to other members. Neighbours have priority.",
            ge=1,
            le=4096,
            larger="more memory (about 100 kB a link)",
            smaller="the swarm's graph may need more neighbours than are allowed",
        ),
    ] = 32
    wiring: Annotated[
        Path | None,
        setting(
            "A file by which `murmuration emulate` decides this daemon's graph and paths. Not set: a real swarm.",
            example="wiring.json",
            since="0.6.0",
        ),
    ] = None
    dial_backoff_s: Annotated[
        _Seconds | None,
        setting(
            "First wait before a failed address is dialed again. It doubles with each failure; half of it is random.",
            unit="s",
            larger="a member that was briefly offline is found later",
            smaller="more dials to members that are offline",
            example=0.5,
        ),
    ] = None
    dial_backoff_max_s: Annotated[
        _Seconds | None,
        setting(
            "Longest wait between two dials of one address.",
            unit="s",
            larger="a member that reconnects after days is found later",
            smaller="more dials to members that are offline",
            example=30.0,
        ),
    ] = None
    keepalive_s: Annotated[
        _Seconds | None,
        setting(
            "Idle time before a link sends a ping. A link that receives nothing for three times as long is closed.",
            unit="s",
            larger="a lost neighbour is noticed later",
            smaller="more pings, and a short stall closes the link",
            example=10.0,
        ),
    ] = None
    request_timeout_s: Annotated[
        _Seconds | None,
        setting(
            "Time limit for a dial, and for the first answer to a request.",
            unit="s",
            larger="an unresponsive peer blocks a slot for longer",
            smaller="slow honest peers fail",
            example=10.0,
        ),
    ] = None
    stall_s: Annotated[
        _Seconds | None,
        setting(
            "A transfer is aborted after this time without progress.",
            unit="s",
            larger="a peer that stalls on purpose blocks a slot for longer",
            smaller="transfers fail on a congested line",
            example=10.0,
        ),
    ] = None
    handshake_s: Annotated[
        _Seconds | None,
        setting(
            "Time limit for an incoming connection to prove its identity, choose a protocol and greet.",
            unit="s",
            larger="idle connections block slots for longer",
            smaller="slow honest devices cannot connect",
            example=10.0,
        ),
    ] = None

    upload_bytes_per_s: Annotated[
        int,
        setting(
            "Upload limit for models and files. All receivers share it equally. 0: no limit.",
            unit="bytes/s",
            ge=0,
            le=10**12,
            larger="neighbours get this device's models earlier",
            smaller="other programs get more of the line, but rounds may hit their deadline",
        ),
    ] = 0
    upload_bytes_per_s_per_peer: Annotated[
        int,
        setting(
            "Upload limit for each receiver. 0: no limit.",
            unit="bytes/s",
            ge=0,
            le=10**12,
            larger="a single receiver may use the whole line",
            smaller="each model takes longer, even on an idle line",
        ),
    ] = 0

    @property
    def timing(self) -> NetTimeouts:
        """The time limits of the profile, with the overrides from this table."""
        chosen = {
            name: getattr(self, name) for name in NetTimeouts.__struct_fields__ if getattr(self, name) is not None
        }
        return msgspec.structs.replace(PROFILES[self.profile], **chosen)

    @property
    def has_proxy_password(self) -> bool:
        return without_password(self.proxy) != self.proxy

    @property
    def proxy_config(self) -> ProxyConfig:
        """The proxy of this table, or else that of the environment."""
        inherited = ProxyConfig.from_environment(os.environ)
        return ProxyConfig(self.proxy or inherited.url, self.no_proxy or inherited.no_proxy)

    def __post_init__(self) -> None:
        _check_websockets("announce", self.announce)
        if self.proxy:
            try:
                parse_proxy(self.proxy)
            except ValueError as error:
                raise ValueError(f"proxy: {error}") from None
        if self.tls_key is not None and self.tls_certificate is None:
            raise ValueError("tls_key: set tls_certificate too")
        if self.metrics:
            try:
                parse_address(self.metrics)
            except ValueError as error:
                raise ValueError(f"metrics: {error}") from None
        if self.timing.dial_backoff_s > self.timing.dial_backoff_max_s:
            raise ValueError(
                f"dial_backoff_s: {self.timing.dial_backoff_s:g} is larger than "
                f"dial_backoff_max_s ({self.timing.dial_backoff_max_s:g})"
            )


class ReachSettings(Section, frozen=True, kw_only=True):
    """How this device is reached through routers and firewalls, and how it helps others to be reached."""

    relay: Annotated[
        Literal["auto", "always", "never"],
        setting(
            "Whether this device relays for members that cannot be reached directly. auto: while it is reachable, or "
            "if it has a WebSocket address. always: also in an isolated LAN."
        ),
    ] = "auto"
    relays: Annotated[
        tuple[Multiaddr, ...],
        setting(
            "Relays to use in preference to the swarm's. Each address ends in /p2p/<id>.",
            example=["/ip4/192.0.2.1/tcp/4001/p2p/12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq"],
            max_length=16,
        ),
    ] = ()
    announce: Annotated[
        tuple[Multiaddr, ...],
        setting(
            "Additional addresses to announce, e.g. a port that the router forwards to this device.",
            example=["/ip4/192.0.2.1/tcp/4001"],
            max_length=4,
        ),
    ] = ()
    portmap: Annotated[bool, setting("Ask the router by UPnP and NAT-PMP to forward the listening ports.")] = True
    punch: Annotated[
        bool, setting("Open direct connections through routers on both sides (hole punching). false: use relays.")
    ] = True
    autonat: Annotated[
        bool,
        setting("Test whether this device is reachable by asking other peers to dial it, and do the same for them."),
    ] = True
    relay_reservations: Annotated[
        int,
        setting(
            "Maximum number of peers that use this device as their relay. Each takes one of 96 inbound connections.",
            ge=1,
            le=80,
            larger="more open connections, about 60 kB each",
            smaller="members find no relay",
        ),
    ] = 64
    relay_circuit_bytes: Annotated[
        int,
        setting(
            "Bytes that a relayed connection may carry in each direction before it must be reopened. 0: no limit.",
            unit="bytes",
            ge=0,
            le=2**53,
            larger="one peer may use the relay for longer",
            smaller="models that are larger than this cannot pass",
        ),
    ] = GIB
    relay_circuit_s: Annotated[
        float,
        setting(
            "Lifetime of a relayed connection. 0: no limit.",
            unit="s",
            ge=0.0,
            le=30 * 86_400,
            larger="slots are freed later",
            smaller="links are reopened more often",
        ),
    ] = 3600.0
    relay_bytes_per_s: Annotated[
        float,
        setting(
            "Limit for relayed traffic, over all connections and both directions. 0: no limit.",
            unit="bytes/s",
            ge=0.0,
            le=1e12,
            larger="more of this device's line is given to others",
            smaller="members behind strict routers learn more slowly",
        ),
    ] = 4e6

    def __post_init__(self) -> None:
        for address in self.relays:
            if "/p2p/" not in address or "/p2p-circuit" in address:
                raise ValueError(f"relays: {address} must end in /p2p/<id> of the relay")


class DiscoverySettings(Section, frozen=True, kw_only=True):
    """How this device finds members and the swarm's newest model, in addition to `swarm.bootstrap`."""

    mdns: Annotated[
        Literal["swarm", "any", "off"],
        setting(
            "Find members in the LAN by multicast DNS, if net.listen has an address there. swarm: use a service name "
            "that only this swarm knows. any: use libp2p's common name, so other libp2p programs see this device too."
        ),
    ] = "swarm"
    rendezvous: Annotated[
        bool,
        setting(
            "Register and look for members at rendezvous points: the peers in `swarm.bootstrap`, and relays. While "
            "this device relays, it is a rendezvous point for any swarm."
        ),
    ] = True
    dht: Annotated[
        bool,
        setting("Join a Kademlia DHT through the peers in `swarm.bootstrap`, to find members and the newest model."),
    ] = True
    dht_serve: Annotated[
        Literal["auto", "always", "never"],
        setting(
            "Whether this device answers DHT queries and stores a few megabytes of records. auto: while it is "
            "reachable. always: also in an isolated LAN. The DHT of IPFS is never served."
        ),
    ] = "auto"
    dht_protocol: Annotated[
        str,
        setting("Protocol name of the DHT. Only peers with the same name meet.", max_length=64, pattern=r"^/[!-~]+$"),
    ] = "/murmuration/kad/1.0.0"
    public_network: Annotated[
        bool,
        setting(
            "Connect to members through the public libp2p network (IPFS) while no member has a public address. Its "
            "nodes see this device's IP address, but neither the swarm nor its models."
        ),
    ] = False
    public_nodes: Annotated[
        tuple[Multiaddr, ...],
        setting(
            "Nodes through which this device joins the public network. Each address ends in /p2p/<id>. Empty: the "
            "nodes of the last run, or else the well-known nodes of IPFS.",
            example=["/ip4/192.0.2.1/tcp/4001/p2p/12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq"],
            max_length=16,
        ),
    ] = ()

    def __post_init__(self) -> None:
        for address in self.public_nodes:
            if "/p2p-circuit" in address or "/p2p/" not in address or not _is_peer_id(address.rpartition("/p2p/")[2]):
                raise ValueError(f"public_nodes: {address} must end in /p2p/<id> of the node")

    def serves_dht(self, *, is_reachable: bool) -> bool:
        """Return whether to be a DHT server. IPFS's DHT is never served, because we reject the records of IPFS."""
        is_wanted = self.dht_serve == "always" or (self.dht_serve == "auto" and is_reachable)
        return self.dht and is_wanted and self.dht_protocol != PUBLIC_DHT
