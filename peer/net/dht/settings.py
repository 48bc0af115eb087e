"""Settings of the DHT."""

from dataclasses import dataclass, field

from peer.core.routing.kademlia import RoutingTableConfig
from peer.core.routing.kademlia_lookup import LookupConfig
from peer.core.routing.kademlia_records import PROVIDER_TTL_S, REPROVIDE_S

PROTOCOL = "/murmuration/kad/1.0.0"


@dataclass(frozen=True, slots=True)
class DhtSettings:
    """Settings of one DHT. `protocol` names the network: peers with another protocol are in another DHT."""

    protocol: str = PROTOCOL
    is_public: bool = False  # peers may have any kind of key, and only their TCP addresses are used
    table: RoutingTableConfig = field(default_factory=RoutingTableConfig)
    lookup: LookupConfig = field(default_factory=LookupConfig)
    query_s: float = 5.0  # one request, including the dial
    lookup_s: float = 20.0  # one search, which then returns its partial result
    quorum: int = 4  # a search for a value stops early when this many peers have the best one
    provider_ttl_s: float = PROVIDER_TTL_S
    reprovide_s: float = REPROVIDE_S
    republish_s: float = 3600.0  # values are few and small, and newcomers need them [Maymounkov & Mazières 2002, §2.5]
    bootstrap_retry_s: float = 2.0
    bootstrap_retry_max_s: float = 60.0
    max_lookups: int = 8  # at once; further lookups wait
    max_connections: int = 32  # kept open only for the DHT; the least recently used is closed first
    max_requests_per_s: float = 50.0  # from one peer, after a burst of `max_burst`; a lookup queries a peer once
    max_burst: int = 200
    idle_s: float = 10.0  # a stream without requests is closed after this time
    max_requests_per_stream: int = 256
