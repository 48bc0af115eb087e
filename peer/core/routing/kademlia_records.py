"""The records of the DHT: providers of files, signed values, and pointers to the members' newest snapshots.

The key of a value is `/<namespace>/...`. Each namespace has a `Validator` [libp2p specs, kad-dht/README.md, "Entry
validation"]. Unknown namespaces are rejected, so strangers cannot use this device as storage.

A full store evicts the record farthest from the local position, because other peers are better placed to keep it. To
displace a record, an attacker must find nearer keys for every peer that has it.

Times are Unix seconds, because expiry times are signed on other devices.
"""

import hashlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Protocol

import msgspec

from peer.core.admission.grants import Verify
from peer.core.messages import Count, Digest, PeerId, PublicKey, Signature
from peer.core.routing.kademlia import Contact, position_of, position_of_peer
from peer.core.timers import Backoff, UniformSource

PROVIDER_TTL_S = 48 * 3600.0
REPROVIDE_S = 22 * 3600.0


@dataclass(frozen=True, slots=True)
class _Announcement:
    contact: Contact
    at: float


class ProviderStore:
    """The provider records kept for other peers, by the multihash of the file.

    The shell ensures that a provider announces only itself. Records last 48 hours and are renewed every 22, as in
    go-libp2p and js-libp2p [libp2p specs, kad-dht/README.md, "Content provider advertisement and discovery"]. A key
    keeps its newest `max_per_key` providers.
    """

    def __init__(
        self,
        own: PeerId,
        *,
        max_per_key: int = 64,
        max_per_provider: int = 512,
        max_records: int = 8192,
        ttl_s: float = PROVIDER_TTL_S,
    ) -> None:
        self._own_position = position_of_peer(own)
        self._max_per_key, self._max_per_provider, self._max_records = max_per_key, max_per_provider, max_records
        self._ttl_s = ttl_s
        self._by_key: dict[bytes, OrderedDict[PeerId, _Announcement]] = {}
        self._per_provider: Counter[PeerId] = Counter()

    def __len__(self) -> int:
        return self._per_provider.total()

    def add(self, key: bytes, contact: Contact, now: float) -> bool:
        """Store an announcement. Return False if the provider has reached its limit."""
        announced: OrderedDict[PeerId, _Announcement] = self._by_key.setdefault(key, OrderedDict())
        if contact.peer not in announced:
            if self._per_provider[contact.peer] >= self._max_per_provider:
                if not announced:
                    del self._by_key[key]
                return False
            self._per_provider[contact.peer] += 1
        announced[contact.peer] = _Announcement(contact, now)
        announced.move_to_end(contact.peer)
        if len(announced) > self._max_per_key:
            self._forget(key, next(iter(announced)))
        while len(self) > self._max_records:
            farthest = max(self._by_key, key=lambda key: position_of(key) ^ self._own_position)
            self._forget(farthest, next(iter(self._by_key[farthest])))
        return True

    def get(self, key: bytes, now: float) -> list[Contact]:
        """Return the providers of `key`, newest announcement first."""
        announced = self._by_key.get(key, OrderedDict())
        for peer in [peer for peer, one in announced.items() if now - one.at >= self._ttl_s]:
            self._forget(key, peer)
        return [one.contact for one in reversed(self._by_key.get(key, OrderedDict()).values())]

    def expire(self, now: float) -> None:
        for key in list(self._by_key):
            self.get(key, now)

    def _forget(self, key: bytes, peer: PeerId) -> None:
        del self._by_key[key][peer]
        if not self._by_key[key]:
            del self._by_key[key]
        self._per_provider[peer] -= 1
        if not self._per_provider[peer]:
            del self._per_provider[peer]


RETRY = Backoff(30.0, 900.0)


@dataclass(slots=True)
class _Due:
    at: float
    num_failures: int = 0


class RepublishSchedule:
    """Schedules the republication of at most `max_keys` local records.

    A record disappears with the peers that keep it, and nearer peers that join later do not have it. If half of all
    peers leave per day, twenty replicas last a few days. Intervals vary by a tenth and failures back off, which avoids
    bursts.
    """

    def __init__(self, interval_s: float, rng: UniformSource, max_keys: int = 1024) -> None:
        self._interval_s = interval_s
        self._rng = rng
        self._max_keys = max_keys
        self._due: dict[bytes, _Due] = {}

    def __contains__(self, key: bytes) -> bool:
        return key in self._due

    def __len__(self) -> int:
        return len(self._due)

    def add(self, key: bytes, now: float) -> bool:
        """Publish `key` now and then every `interval_s`. Return False if there are too many keys."""
        if key not in self._due and len(self._due) >= self._max_keys:
            return False
        self._due[key] = _Due(now)
        return True

    def remove(self, key: bytes) -> None:
        """Stop publishing `key`. Its remote copies expire."""
        self._due.pop(key, None)

    def hurry(self, now: float) -> None:
        """Make all keys due now, after an address change or a network outage."""
        for due in self._due.values():
            due.at = min(due.at, now)

    def next_due(self, now: float) -> bytes | None:
        """Return the most overdue key, or None if no key is due."""
        key = min(self._due, key=lambda key: self._due[key].at, default=None)
        return key if key is not None and self._due[key].at <= now else None

    def done(self, key: bytes, now: float, *, is_published: bool) -> None:
        due = self._due.get(key)
        if due is None:
            return
        if is_published:
            due.num_failures = 0
            due.at = now + self._interval_s * self._rng.uniform(0.9, 1.0)
        else:
            due.at = now + RETRY.delay(due.num_failures, self._rng)
            due.num_failures += 1

    def get_timer(self) -> float | None:
        return min((due.at for due in self._due.values()), default=None)


MAX_KEY_BYTES = 256
MAX_VALUE_BYTES = 4096


class RecordError(Exception):
    """A value is invalid for its key. `kind` is a snake_case label for the metric."""

    def __init__(self, kind: str, detail: str = "") -> None:
        super().__init__(f"{kind}: {detail}" if detail else kind)
        self.kind = kind


class Validator(Protocol):
    """The rules of one namespace."""

    def validate(self, key: bytes, value: bytes, now: float) -> None:
        """Raise `RecordError` unless `value` may be stored under `key` now."""

    def is_better(self, key: bytes, value: bytes, other: bytes) -> bool:
        """Return whether the valid `value` should replace the valid `other`. Never true in both directions."""


class Validators:
    """Dispatches to the validator of a key's namespace, after checking the size of the record."""

    def __init__(self, by_namespace: Mapping[str, Validator]) -> None:
        self._by_namespace = dict(by_namespace)

    def validate(self, key: bytes, value: bytes, now: float) -> None:
        if len(key) > MAX_KEY_BYTES or len(value) > MAX_VALUE_BYTES:
            raise RecordError("record_too_large", f"key of {len(key)}, value of {len(value)} bytes")
        self._of(key).validate(key, value, now)

    def is_better(self, key: bytes, value: bytes, other: bytes) -> bool:
        return value != other and self._of(key).is_better(key, value, other)

    def _of(self, key: bytes) -> Validator:
        parts = key.split(b"/", 2)
        validator = None
        if len(parts) == 3 and not parts[0] and parts[1].isascii():
            validator = self._by_namespace.get(parts[1].decode("ascii"))
        if validator is None:
            raise RecordError("unknown_namespace")
        return validator


@dataclass(frozen=True, slots=True)
class _StoredRecord:
    value: bytes
    received_at: float


class RecordStore:
    """The values kept for other peers, bounded in number and bytes."""

    def __init__(
        self,
        own: PeerId,
        validators: Validators,
        *,
        max_records: int = 2048,
        max_bytes: int = 4 * 1024 * 1024,
        max_age_s: float = 48 * 3600.0,
    ) -> None:
        self._own_position = position_of_peer(own)
        self._validators = validators
        self._max_records, self._max_bytes, self._max_age_s = max_records, max_bytes, max_age_s
        self._kept: dict[bytes, _StoredRecord] = {}
        self.num_bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def put(self, key: bytes, value: bytes, now: float) -> bool:
        """Store `value` unless a better one exists. Return whether it is stored. Raises `RecordError`."""
        self._validators.validate(key, value, now)
        stored = self.get(key, now)
        if stored is not None and stored != value and not self._validators.is_better(key, value, stored):
            return False
        self._forget(key)
        self._kept[key] = _StoredRecord(value, now)
        self.num_bytes += len(key) + len(value)
        while len(self._kept) > self._max_records or self.num_bytes > self._max_bytes:
            self._forget(max(self._kept, key=lambda kept: position_of(kept) ^ self._own_position))
        return key in self._kept

    def get(self, key: bytes, now: float) -> bytes | None:
        """Return the value of `key` if it is still valid."""
        kept = self._kept.get(key)
        if kept is None:
            return None
        if not self._is_valid(key, kept, now):
            self._forget(key)
            return None
        return kept.value

    def expire(self, now: float) -> None:
        for key in [key for key, kept in self._kept.items() if not self._is_valid(key, kept, now)]:
            self._forget(key)

    def _is_valid(self, key: bytes, kept: _StoredRecord, now: float) -> bool:
        if now - kept.received_at >= self._max_age_s:
            return False
        try:
            self._validators.validate(key, kept.value, now)
        except RecordError:
            return False
        return True

    def _forget(self, key: bytes) -> None:
        kept = self._kept.pop(key, None)
        if kept is not None:
            self.num_bytes -= len(key) + len(kept.value)


class ValueSearch:
    """Collects the answers of a lookup for one key, and picks the best value."""

    def __init__(self, key: bytes, validators: Validators, quorum: int = 4) -> None:
        self._key = key
        self._validators = validators
        self._quorum = quorum
        self._values: dict[PeerId, bytes | None] = {}
        self.best: bytes | None = None

    def receive(self, peer: PeerId, value: bytes | None, now: float) -> None:
        """Record a peer's answer, which is None if it has no value. Raises `RecordError` for an invalid value."""
        self._values.setdefault(peer, None)
        if value is None:
            return
        self._validators.validate(self._key, value, now)
        self._values[peer] = value
        if self.best is None or self._validators.is_better(self._key, value, self.best):
            self.best = value

    @property
    def is_enough(self) -> bool:
        """Whether a quorum of peers has returned the best value."""
        return self.best is not None and sum(value == self.best for value in self._values.values()) >= self._quorum

    def to_repair(self) -> list[PeerId]:
        """Return the peers that answered with a worse value or none."""
        if self.best is None:
            return []
        return sorted(peer for peer, value in self._values.items() if value != self.best)


NAMESPACE = "murmuration"
MAX_VALIDITY_S = 7 * 24 * 3600
CLOCK_SKEW_S = 600


class SwarmPointer(msgspec.Struct, frozen=True, array_like=True):
    """A member's signed pointer to its newest snapshot, stored at `/murmuration/swarm/<swarm id, hex>/<peer id>`.

    The key names the author, so any peer can validate the value without knowing the swarm. Readers find authors through
    the providers of `swarm_topic`, and decide themselves which are members.
    """

    swarm: Digest
    root: Digest
    author: PublicKey
    round: Count
    sequence: Count  # increases over the author's whole life
    not_after: Count  # Unix seconds
    size_bytes: Count = 0
    name: Annotated[str, msgspec.Meta(max_length=64)] = ""
    signature: Signature = b""

    def signed_part(self) -> bytes:
        return b"murmuration/pointer/1\0" + msgspec.msgpack.encode(msgspec.structs.replace(self, signature=b""))


_decoder = msgspec.msgpack.Decoder(SwarmPointer)


def encode_pointer(pointer: SwarmPointer) -> bytes:
    """Encode a pointer as a DHT value."""
    return msgspec.msgpack.encode(pointer)


def decode_pointer(value: bytes) -> SwarmPointer:
    """Decode a DHT value without checking its signature. Raises `RecordError`."""
    try:
        return _decoder.decode(value)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RecordError("bad_record", str(error)[:200]) from None


def pointer_key(swarm: bytes, author: PeerId) -> bytes:
    """Return the key of an author's pointer."""
    return f"/{NAMESPACE}/swarm/{swarm.hex()}/{author}".encode("ascii")


def swarm_topic(swarm: bytes) -> bytes:
    """Return the SHA-256 under which members of a swarm announce themselves as providers."""
    return hashlib.sha256(b"murmuration/swarm/1\0" + swarm).digest()


class PointerValidator:
    """Validates the namespace `murmuration`. The caller supplies the cryptography, as for every core."""

    def __init__(self, peer_id_of: Callable[[bytes], PeerId], verify: Verify) -> None:
        self._peer_id_of = peer_id_of
        self._verify = verify

    def validate(self, key: bytes, value: bytes, now: float) -> None:
        """Raise `RecordError` unless the value is signed by the key's author and is current."""
        pointer = decode_pointer(value)
        if encode_pointer(pointer) != value:
            raise RecordError("bad_record", "not in canonical encoding")
        if key != pointer_key(pointer.swarm, self._peer_id_of(pointer.author)):
            raise RecordError("wrong_key", "of another swarm or author")
        if pointer.not_after <= now:
            raise RecordError("record_expired")
        if pointer.not_after > now + MAX_VALIDITY_S + CLOCK_SKEW_S:
            raise RecordError("bad_record", "expires too far in the future")
        if not self._verify(pointer.author, pointer.signed_part(), pointer.signature):
            raise RecordError("not_authentic")

    def is_better(self, key: bytes, value: bytes, other: bytes) -> bool:  # noqa: ARG002  # the protocol's signature
        """The higher sequence wins. If two devices share a key, the greater bytes break the tie."""
        return (decode_pointer(value).sequence, value) > (decode_pointer(other).sequence, other)


def ranked_pointers(pointers: Iterable[SwarmPointer]) -> list[SwarmPointer]:
    """Return the newest pointer of each author, in the order in which to try them.

    The newest round comes first, but the top f = ⌊(n - 1) / 3⌋ of n pointers move to the end. So if at most f authors
    lie, an honest one has reached the first pointer's round. Within a round, the most common root comes first.
    """
    newest: dict[bytes, SwarmPointer] = {}
    for pointer in pointers:
        if pointer.author not in newest or pointer.sequence > newest[pointer.author].sequence:
            newest[pointer.author] = pointer
    found = list(newest.values())
    votes = {root: sum(pointer.root == root for pointer in found) for root in {pointer.root for pointer in found}}
    found.sort(key=lambda pointer: (-pointer.round, -votes[pointer.root], pointer.author))
    num_doubted = (len(found) - 1) // 3 if found else 0
    return found[num_doubted:] + found[:num_doubted]
