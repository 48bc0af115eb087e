"""Kademlia's routing table, its key space, and the filter for addresses that the DHT supplies.

The *position* of a key is its SHA-256, read as a 256-bit number. A peer's key is the bytes of its id. Distance is XOR
[Maymounkov & Mazières 2002; libp2p specs, kad-dht/README.md, "Distance"].
"""

import hashlib
import ipaddress
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice

import base58

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import PRIVATE_V4, SHARED, UNIQUE_LOCAL, scope_of, subnet_of

POSITION_BITS = 256
MAX_PEER_ID_CHARS = 64  # base58 takes time quadratic in the length
PEER_ID_BYTES = 38
PEER_ID_PREFIX = bytes.fromhex("002408011220")  # an inline Ed25519 key, the only kind of id that members have
HASHED_ID_BYTES = 34
HASHED_ID_PREFIX = bytes.fromhex("1220")  # the SHA-256 of a long key; old nodes of the public network have RSA keys


@dataclass(frozen=True, slots=True)
class Contact:
    """A peer and its multiaddrs, without the final `/p2p/<id>`."""

    peer: PeerId
    addresses: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if len(self.addresses) > MAX_ADDRESSES:
            raise ValueError(f"{len(self.addresses)} addresses, {MAX_ADDRESSES} allowed")

    @property
    def position(self) -> int:
        return position_of_peer(self.peer)


def position_of(key: bytes) -> int:
    """Return the position of a key."""
    return int.from_bytes(hashlib.sha256(key).digest(), "big")


@lru_cache(maxsize=4096)
def position_of_peer(peer: PeerId) -> int:
    """Return the position of a peer. Raises `ValueError` for an invalid id."""
    return position_of(peer_id_bytes(peer))


@lru_cache(maxsize=4096)
def peer_id_bytes(peer: PeerId) -> bytes:
    """Decode a peer id. Raises `ValueError` unless it is an Ed25519 key or the hash of a key."""
    if len(peer) > MAX_PEER_ID_CHARS:
        raise ValueError("too long for a peer id")
    raw: bytes = base58.b58decode(peer)
    _check_peer_id(raw)
    return raw


def is_ed25519(raw: bytes) -> bool:
    """Return whether these bytes are the peer id of an Ed25519 key."""
    return len(raw) == PEER_ID_BYTES and raw.startswith(PEER_ID_PREFIX)


def _check_peer_id(raw: bytes) -> None:
    if not is_ed25519(raw) and not (len(raw) == HASHED_ID_BYTES and raw.startswith(HASHED_ID_PREFIX)):
        raise ValueError("not the id of an Ed25519 key, nor the hash of a key")


@lru_cache(maxsize=4096)
def peer_id_text(raw: bytes) -> PeerId:
    """Encode a peer id. Raises `ValueError` unless it is an Ed25519 key or the hash of a key."""
    _check_peer_id(raw)
    return PeerId(base58.b58encode(raw).decode("ascii"))


def common_prefix_bits(one: int, other: int) -> int:
    """Return the number of leading bits that two positions share, from 0 to 256."""
    return POSITION_BITS - (one ^ other).bit_length()


MAX_ADDRESS_CHARS = 256
_BLOCKS = (*PRIVATE_V4, SHARED, UNIQUE_LOCAL)


class DialableAddresses:
    """Decides which addresses from the DHT are worth dialing. `own` are local addresses, `given` the operator's.

    Peers also publish their loopback and LAN addresses. Dialing those would slow every lookup, and would let strangers
    direct connections at the local LAN. So only these are dialed:

        public      always
        private     in the subnet of a local address, or in the private block of a given address (a site or laboratory)
        loopback    if the device has only loopback addresses, or one was given
        memory      if the device itself uses the memory transport (tests)

    DNS names are never dialed. A circuit counts as the address of its relay.
    """

    def __init__(self, own: Iterable[str], given: Iterable[str] = ()) -> None:
        own, given = list(own), list(given)
        own_ips, given_ips = _ips(own), _ips(given)
        self._has_memory = any(address.startswith("/memory/") for address in (*own, *given))
        self._has_loopback = (bool(own_ips) and all(scope_of(ip) == "loopback" for ip in own_ips)) or any(
            scope_of(ip) == "loopback" for ip in given_ips
        )
        self._subnets = {subnet_of(ip) for ip in own_ips if scope_of(ip) == "private"}
        self._blocks = {block for ip in given_ips if (block := _block_of(ip)) is not None}

    def is_worth_dialing(self, address: str) -> bool:
        if len(address) > MAX_ADDRESS_CHARS:
            return False
        if address.startswith("/memory/"):
            return self._has_memory
        ip = ip_of(address)
        if ip is None:
            return False
        scope = scope_of(ip)
        if scope == "private":
            return subnet_of(ip) in self._subnets or _block_of(ip) in self._blocks
        return scope == "public" or (scope == "loopback" and self._has_loopback)

    def worth_dialing(self, addresses: Iterable[str]) -> tuple[str, ...]:
        """Return at most `MAX_ADDRESSES` addresses that are worth dialing, in their order."""
        useful = dict.fromkeys(address for address in addresses if self.is_worth_dialing(address))
        return tuple(useful)[:MAX_ADDRESSES]


@lru_cache(maxsize=4096)  # the same few hundred contacts recur in every answer
def subnets_of(addresses: tuple[str, ...]) -> frozenset[str]:
    """Return the subnets (/24, /48) of the public addresses."""
    ips = _ips(addresses)
    return frozenset(subnet_of(ip) for ip in ips if scope_of(ip) == "public")


class SubnetLimit:
    """Admits a limited number of peers per subnet. Peers without a public address are always admitted."""

    def __init__(self, max_per_subnet: int) -> None:
        self._max_per_subnet = max_per_subnet
        self._counts: Counter[str] = Counter()

    def admits(self, addresses: tuple[str, ...]) -> bool:
        """Count a peer and return True, or return False if one of its subnets is full."""
        subnets = subnets_of(addresses)
        if any(self._counts[subnet] >= self._max_per_subnet for subnet in subnets):
            return False
        self._counts.update(subnets)
        return True


def ip_of(address: str) -> str | None:
    """Return the IP at the start of a multiaddr, or None if there is none."""
    parts = address.split("/", 3)
    if len(parts) < 3 or parts[0] or parts[1] not in ("ip4", "ip6"):
        return None
    try:
        parsed = ipaddress.ip_address(parts[2])
    except ValueError:
        return None
    return str(parsed) if parts[1] == f"ip{parsed.version}" else None


def _ips(addresses: Iterable[str]) -> list[str]:
    return [ip for address in addresses if (ip := ip_of(address)) is not None]


def _block_of(ip: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    parsed = ipaddress.ip_address(ip)
    return next((block for block in _BLOCKS if parsed.version == block.version and parsed in block), None)


class AddressCache:
    """Recent addresses of peers that are not in the routing table. The least recent peer is evicted first.

    A peer that cannot be dialed is in no table, but must still be found. It looks itself up every few minutes, so the
    nearest peers cache its relay addresses.
    """

    def __init__(self, max_peers: int = 1024, ttl_s: float = 1800.0) -> None:
        self._max_peers = max_peers
        self._ttl_s = ttl_s
        self._known: OrderedDict[PeerId, tuple[Contact, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._known)

    def note(self, contact: Contact, now: float) -> None:
        """Store the addresses that a peer reported for itself. An empty list removes it."""
        self._known.pop(contact.peer, None)
        if contact.addresses:
            self._known[contact.peer] = (contact, now)
            if len(self._known) > self._max_peers:
                self._known.popitem(last=False)

    def of(self, peer: PeerId, now: float) -> Contact | None:
        """Return the peer's contact unless it has expired."""
        known = self._known.get(peer)
        if known is None:
            return None
        contact, at = known
        if now - at >= self._ttl_s:
            del self._known[peer]
            return None
        return contact

    def of_bytes(self, raw: bytes, now: float) -> Contact | None:
        """Like `of`, for the bytes of an id, which may be invalid."""
        try:
            return self.of(peer_id_text(raw), now)
        except ValueError:
            return None


MAX_REFRESHED_BUCKET = 9
"""Finding a key in bucket b takes 2^(b+1) hashes, so nearer buckets are refreshed by a lookup of the local id."""


@dataclass(frozen=True, slots=True)
class RoutingTableConfig:
    """Limits of the table. `k` and `refresh_s` follow the specification. go-libp2p allows 2 and 3 per subnet."""

    k: int = 20
    max_waiting: int = 5  # newcomers queued at a full bucket, keeping the latest
    max_per_subnet_in_bucket: int = 2
    max_per_subnet: int = 6
    max_failures: int = 2  # consecutive failures that drop a contact (one is enough if a newcomer waits)
    doubt_after_s: float = 600.0  # a contact that was silent this long is probed
    refresh_s: float = 600.0  # a bucket without a lookup for this long is refreshed


@dataclass(slots=True)
class _BucketEntry:
    contact: Contact
    subnets: frozenset[str]
    heard_at: float
    num_failures: int = 0


@dataclass(slots=True)
class _Bucket:
    entries: OrderedDict[PeerId, _BucketEntry] = field(default_factory=OrderedDict)  # least recently seen first
    waiting: OrderedDict[PeerId, _BucketEntry] = field(default_factory=OrderedDict)
    used_at: float = 0.0


class RoutingTable:
    """The known DHT servers: many near the local position, and a few at every distance.

    Bucket b has at most `k` contacts that share exactly b leading bits with the local position [Maymounkov & Mazières
    2002, §2.2, 2.4]. With n peers, about log2(n/k) buckets are full. A newcomer to a full bucket waits until the least
    recently seen contact fails a probe. Old peers tend to stay online, and new ids cannot flush the table.

    Limits per public subnet, for each bucket and for the table, make eclipse attacks expensive.
    """

    def __init__(self, own: PeerId, config: RoutingTableConfig | None = None) -> None:
        self.own = own
        self.config = config or RoutingTableConfig()
        self._position = position_of_peer(own)
        self._buckets: dict[int, _Bucket] = {}
        self._per_subnet: Counter[str] = Counter()

    def __len__(self) -> int:
        return sum(len(bucket.entries) for bucket in self._buckets.values())

    def __contains__(self, peer: PeerId) -> bool:
        return self.get(peer) is not None

    def __iter__(self) -> Iterator[Contact]:
        for _, bucket in sorted(self._buckets.items()):
            for entry in bucket.entries.values():
                yield entry.contact

    def get(self, peer: PeerId) -> Contact | None:
        bucket = self._buckets.get(self.bucket_of(position_of_peer(peer)))
        entry = bucket.entries.get(peer) if bucket is not None else None
        return entry.contact if entry is not None else None

    def bucket_of(self, position: int) -> int:
        return common_prefix_bits(self._position, position)

    def sizes(self) -> dict[int, int]:
        """Return the size of each bucket that is not empty."""
        return {number: len(bucket.entries) for number, bucket in sorted(self._buckets.items()) if bucket.entries}

    def heard(self, contact: Contact, now: float, seen_at: str | None = None) -> Contact | None:
        """Record that `contact` answered a query. Peers that only sent a query or were only named must not be added.

        `seen_at` is the IP at which it was reached, if known. It overrides the subnets that the peer claims. If the
        bucket is full, this may return a contact to probe. Report the result with `heard` or `failed`.
        """
        if contact.peer == self.own or not contact.addresses:
            return None
        number = self.bucket_of(contact.position)
        bucket = self._buckets.setdefault(number, _Bucket(used_at=now))
        place = (f"/ip{6 if ':' in seen_at else 4}/{seen_at}/",) if seen_at else contact.addresses
        entry = _BucketEntry(contact, subnets_of(place), now)
        if contact.peer in bucket.entries:
            self._drop(bucket, contact.peer)
            if self._is_diverse(bucket, entry):
                self._keep(bucket, entry)
            return None
        if not self._is_diverse(bucket, entry):
            return None
        if len(bucket.entries) < self.config.k:
            bucket.waiting.pop(contact.peer, None)
            self._keep(bucket, entry)
            return None
        return self._wait_for_place(bucket, entry, now)

    def _wait_for_place(self, bucket: _Bucket, entry: _BucketEntry, now: float) -> Contact | None:
        bucket.waiting[entry.contact.peer] = entry
        bucket.waiting.move_to_end(entry.contact.peer)
        if len(bucket.waiting) > self.config.max_waiting:
            bucket.waiting.popitem(last=False)
        oldest = next(iter(bucket.entries.values()))
        is_doubtful = oldest.num_failures or now - oldest.heard_at >= self.config.doubt_after_s
        return oldest.contact if is_doubtful else None

    def failed(self, peer: PeerId) -> None:
        bucket = self._buckets.get(self.bucket_of(position_of_peer(peer)))
        if bucket is None:
            return
        bucket.waiting.pop(peer, None)
        entry = bucket.entries.get(peer)
        if entry is None:
            return
        entry.num_failures += 1
        bucket.entries.move_to_end(peer, last=False)  # probe it first
        if bucket.waiting or entry.num_failures >= self.config.max_failures:
            self._drop(bucket, peer)
            self._promote(bucket)

    def remove(self, peer: PeerId) -> None:
        """Forget a peer that is not a DHT server."""
        bucket = self._buckets.get(self.bucket_of(position_of_peer(peer)))
        if bucket is not None:
            bucket.waiting.pop(peer, None)
            if peer in bucket.entries:
                self._drop(bucket, peer)
                self._promote(bucket)

    def _promote(self, bucket: _Bucket) -> None:
        for entry in reversed(list(bucket.waiting.values())):
            if self._is_diverse(bucket, entry):
                del bucket.waiting[entry.contact.peer]
                self._keep(bucket, entry)
                return

    def _keep(self, bucket: _Bucket, entry: _BucketEntry) -> None:
        bucket.entries[entry.contact.peer] = entry
        self._per_subnet.update(entry.subnets)

    def _drop(self, bucket: _Bucket, peer: PeerId) -> None:
        entry = bucket.entries.pop(peer)
        for subnet in entry.subnets:
            self._per_subnet[subnet] -= 1
            if not self._per_subnet[subnet]:
                del self._per_subnet[subnet]

    def _is_diverse(self, bucket: _Bucket, entry: _BucketEntry) -> bool:
        for subnet in entry.subnets:
            in_bucket = sum(subnet in other.subnets for other in bucket.entries.values())
            if in_bucket >= self.config.max_per_subnet_in_bucket:
                return False
            if self._per_subnet[subnet] >= self.config.max_per_subnet:
                return False
        return True

    def closest(self, position: int, count: int, without: Collection[PeerId] = ()) -> list[Contact]:
        """Return the `count` contacts nearest to a position, nearest first, without those that failed last time.

        Only the nearest `max_per_subnet_in_bucket` of a subnet are included. Otherwise an attacker's peers from several
        buckets could fill every answer.
        """
        diverse = SubnetLimit(self.config.max_per_subnet_in_bucket)
        near_first = sorted(
            (
                entry.contact
                for bucket in self._buckets.values()
                for entry in bucket.entries.values()
                if not entry.num_failures and entry.contact.peer not in without
            ),
            key=lambda contact: contact.position ^ position,
        )
        return list(islice((contact for contact in near_first if diverse.admits(contact.addresses)), count))

    def to_probe(self, now: float) -> list[Contact]:
        """Return the contacts to probe, because they failed or were silent for long."""
        return [
            entry.contact
            for _, bucket in sorted(self._buckets.items())
            for entry in bucket.entries.values()
            if entry.num_failures or now - entry.heard_at >= self.config.doubt_after_s
        ]

    def looked_up(self, position: int, now: float) -> None:
        """Record a lookup of this position, so that its bucket needs no refresh."""
        number = self.bucket_of(position)
        if number in self._buckets:
            self._buckets[number].used_at = now

    def buckets_to_refresh(self, now: float) -> list[int]:
        """Return the stale buckets, from the farthest to the nearest one in use."""
        nearest = max((number for number, bucket in self._buckets.items() if bucket.entries), default=-1)
        return [
            number
            for number in range(min(nearest, MAX_REFRESHED_BUCKET) + 1)
            if number not in self._buckets or now - self._buckets[number].used_at >= self.config.refresh_s
        ]

    def key_in_bucket(self, number: int, draw: Callable[[], bytes]) -> bytes:
        """Return a key in this bucket, by trying random bytes from `draw`."""
        if not 0 <= number <= MAX_REFRESHED_BUCKET < POSITION_BITS:
            raise ValueError(f"bucket {number} is too near to find a key for it")
        while True:
            key = draw()
            if self.bucket_of(position_of(key)) == number:
                return key
