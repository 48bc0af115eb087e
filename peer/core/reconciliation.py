"""Set reconciliation: two replicas find the keys whose versions differ, with few bytes.

It is used for member records and for chains of entries. A larger version is newer. Keys are spread over 64 buckets, and
each bucket has a digest.

    RootDigest ->                  the digest of all buckets together
             <-  Buckets           the digest of each bucket, or nothing if all are equal
    Heads    ->                    keys and versions in the buckets that differ
             <-  Heads             keys for which the answering replica has a newer version

The caller then fetches or sends the items. An unrequested `Heads` announces new versions.

The protocol is stateless, so messages may be lost, duplicated or reordered. It takes about 150 bytes if nothing
differs, and otherwise about 600 bytes plus 28 per key in a differing bucket. A digest hashes the sorted contents,
because an attacker could choose versions that cancel out in a sum.

A message has at most `MAX_HEADS` heads. If an attacker fills a bucket with more, a random sample is sent, and nothing
is concluded from absent keys.
"""

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated

import msgspec

from peer.core.messages import Count, Message

if TYPE_CHECKING:
    from random import Random

KEY_BYTES = 12
VERSION_BYTES = 16
NUMBER_BYTES = 6
HEAD_BYTES = KEY_BYTES + VERSION_BYTES
NUM_BUCKETS = 64
DIGEST_BYTES = 8
MAX_HEADS = 2048  # 56 kB: fits a frame

CHAINS = 1
RECORDS = 2

EMPTY = bytes(DIGEST_BYTES)


class RootDigest(Message, frozen=True, tag="Compare"):
    """Starts a comparison with the sender's root digest. It also carries a `hybrid_clock.ClockReport`."""

    topic: Count
    root: Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
    wall_ms: Count = 0  # Unix milliseconds, or 0 if no clock is reported
    is_set: bool = False
    time_ms: Count = 0
    num_clocks: Count = 0
    num_hops: Count = 0


class Buckets(Message, frozen=True):
    """The concatenated digests of all buckets. Empty if the root digests are equal."""

    topic: Count
    digests: Annotated[bytes, msgspec.Meta(max_length=NUM_BUCKETS * DIGEST_BYTES)] = b""


class Heads(Message, frozen=True):
    """Concatenated pairs of key and version that the sender has.

    `whole` is a bit set of the buckets that are listed completely, with bucket 0 lowest. It also requests an answer.
    """

    topic: Count
    heads: Annotated[bytes, msgspec.Meta(max_length=MAX_HEADS * HEAD_BYTES)]
    whole: Annotated[bytes, msgspec.Meta(max_length=NUM_BUCKETS // 8)] = b""
    is_answer: bool = False


ReconciliationMessage = RootDigest | Buckets | Heads


@dataclass(slots=True)
class VersionDiff:
    """The findings from one message, and the reply to it. Only keys that the message compared appear here."""

    reply: ReconciliationMessage | None = None
    newer_there: dict[bytes, bytes] = field(default_factory=dict)  # key -> the remote version
    newer_here: list[bytes] = field(default_factory=list)  # missing or older on the remote
    equal: list[bytes] = field(default_factory=list)
    same: int = 0  # bit set of the buckets that are equal


def key_of(name: bytes) -> bytes:
    """Shorten a public key to the key that messages use."""
    return name[:KEY_BYTES]


def version_of(number: int, digest: bytes) -> bytes:
    """Return a 16-byte version. The larger `number` wins, then the larger digest.

    `number` is capped below 2**48. `digest` is a hash of the item, cut to ten bytes.
    """
    limit = (1 << 8 * NUMBER_BYTES) - 1
    return min(number, limit).to_bytes(NUMBER_BYTES, "big") + digest[: VERSION_BYTES - NUMBER_BYTES].ljust(10, b"\0")


def number_of(version: bytes) -> int:
    """Return the number in a version."""
    return int.from_bytes(version[:NUMBER_BYTES], "big")


def heads_in(heads: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the packed pairs of key and version, ignoring an incomplete last one."""
    for start in range(0, len(heads) - HEAD_BYTES + 1, HEAD_BYTES):
        yield heads[start : start + KEY_BYTES], heads[start + KEY_BYTES : start + HEAD_BYTES]


class VersionSet:
    """One replica's versions for one `topic`, and its side of the protocol."""

    def __init__(self, topic: int, rng: Random) -> None:
        self.topic = topic
        self._rng = rng
        self._buckets: list[dict[bytes, bytes]] = [{} for _ in range(NUM_BUCKETS)]
        self._digests: list[bytes | None] = [EMPTY] * NUM_BUCKETS  # None: must be recomputed
        self._root: bytes | None = None

    def __len__(self) -> int:
        return sum(map(len, self._buckets))

    def get(self, key: bytes) -> bytes:
        """Return the version of a key, or b"", which is older than any."""
        return self._buckets[bucket_of(key)].get(key, b"")

    def put(self, key: bytes, version: bytes) -> None:
        index = bucket_of(key)
        self._buckets[index][key] = version
        self._digests[index] = self._root = None

    def drop(self, key: bytes) -> None:
        index = bucket_of(key)
        if self._buckets[index].pop(key, None) is not None:
            self._digests[index] = self._root = None

    def compare(self) -> RootDigest:
        if self._root is None:
            self._root = _hash(b"".join(self._all_digests()))
        return RootDigest(self.topic, self._root)

    def announce(self, keys: Iterable[bytes]) -> Heads:
        """Return an announcement of at most `MAX_HEADS` of these keys."""
        held = [(key, version) for key in keys if (version := self.get(key))]
        return Heads(self.topic, b"".join(key + version for key, version in held[:MAX_HEADS]))

    def receive(self, message: ReconciliationMessage) -> VersionDiff:
        """Evaluate a message from another replica. No content makes this raise."""
        if message.topic != self.topic:
            return VersionDiff()
        match message:
            case RootDigest():
                is_same = message.root == self.compare().root
                return VersionDiff(Buckets(self.topic, b"" if is_same else b"".join(self._all_digests())))
            case Buckets():
                return self._receive_buckets(message.digests)
            case Heads():
                return self._receive_heads(message)

    def _receive_buckets(self, theirs: bytes) -> VersionDiff:
        if len(theirs) != NUM_BUCKETS * DIGEST_BYTES:
            return VersionDiff(same=2**NUM_BUCKETS - 1 if not theirs else 0)
        ours = self._all_digests()
        differing = [i for i in range(NUM_BUCKETS) if ours[i] != theirs[i * DIGEST_BYTES : (i + 1) * DIGEST_BYTES]]
        same = 2**NUM_BUCKETS - 1 - sum(1 << index for index in differing)
        return VersionDiff(self._list_buckets(differing) if differing else None, same=same)

    def _list_buckets(self, indices: list[int]) -> Heads:
        """Return the heads of the buckets that fit into one message, starting at a random bucket."""
        start = self._rng.randrange(len(indices))
        whole, heads, room = 0, bytearray(), MAX_HEADS
        for index in indices[start:] + indices[:start]:
            bucket = self._buckets[index]
            if len(bucket) <= room:
                whole |= 1 << index
                heads += b"".join(key + version for key, version in bucket.items())
                room -= len(bucket)
            elif not whole:
                some = self._rng.sample(sorted(bucket), room)
                heads += b"".join(key + bucket[key] for key in some)
                break
        return Heads(self.topic, bytes(heads), whole.to_bytes(NUM_BUCKETS // 8, "little"))

    def _receive_heads(self, message: Heads) -> VersionDiff:
        found = VersionDiff()
        for key, version in heads_in(message.heads):
            ours = self.get(key)
            if version > ours:
                found.newer_there[key] = version
            elif version < ours:
                found.newer_here.append(key)
            else:
                found.equal.append(key)
        if message.whole:
            self._find_unnamed(message, found)
            if not message.is_answer:
                found.reply = msgspec.structs.replace(self.announce(found.newer_here), is_answer=True)
        return found

    def _find_unnamed(self, message: Heads, found: VersionDiff) -> None:
        """Add the local keys that are absent from completely listed buckets."""
        named = {key for key, _ in heads_in(message.heads)}
        whole = int.from_bytes(message.whole, "little")
        for index in range(NUM_BUCKETS):
            if whole >> index & 1:
                found.newer_here += [key for key in self._buckets[index] if key not in named]

    def _all_digests(self) -> list[bytes]:
        for index, digest in enumerate(self._digests):
            if digest is None:
                bucket = self._buckets[index]
                self._digests[index] = _hash(b"".join(key + bucket[key] for key in sorted(bucket))) if bucket else EMPTY
        return self._digests  # type: ignore[return-value]  # all are computed now


def bucket_of(key: bytes) -> int:
    """Return the index of a key's bucket."""
    return key[0] % NUM_BUCKETS if key else 0


def _hash(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).digest()
