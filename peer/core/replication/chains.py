"""The data of the replicated state: signed entries, their chains, and the messages and events of `replica.py`.

The shared state has one Yjs document per author. The author's entries, applied in order, produce its document. A
*checkpoint* contains the whole document without tombstones, so replicas can delete the entries before it.

    seq      1         2         3             4         5
    entry    update ◀─ update ◀─ checkpoint ◀─ update ◀─ update      ◀─  `previous`, the SHA-256 of the entry before
                                 └──── kept by replicas ────┘

Two signed entries of one author that cannot belong to one chain prove a *fork* (equivocation). The signature covers the
hash of the body, so the two headers suffice as proof. They take 400 bytes.

    announced:  Heads ->     <- Pull     Entries (is_answer) ->
    pushed:     Entries ->
    proof:      Fork ->
"""

import hashlib
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Annotated, Protocol

import msgspec

from peer.core.interface import Misbehaved
from peer.core.messages import Count, Digest, Message, PublicKey, Signature, decoded_in_threads
from peer.core.reconciliation import (
    HEAD_BYTES,
    NUMBER_BYTES,
    VERSION_BYTES,
    Buckets,
    Heads,
    RootDigest,
    VersionSet,
    heads_in,
    key_of,
    number_of,
    version_of,
)

MAX_BODY_BYTES = 32 * 1024  # half a frame, so that an entry always fits
OVERHEAD_BYTES = 192  # size of an entry without its body, rounded up
START = bytes(32)  # `previous` of an author's first entry
MAX_ENTRIES = 256  # per message
MAX_PULLED = 128  # chains requested per message
MAX_BATCH_BYTES = 48 * 1024  # of entries per message, because a frame has 64 kB

# Replicas reject a longer tail after a checkpoint, so the author must write another checkpoint.
MAX_TAIL_ENTRIES = 256
MAX_TAIL_BYTES = 64 * 1024
DUE_ENTRIES = MAX_TAIL_ENTRIES // 2
DUE_BYTES = MAX_TAIL_BYTES // 2
DUE_FACTOR = 6
"""A checkpoint is due when the tail is this many times its size. Checkpoints are then a seventh of the traffic, and a
replica stores four times the document on average."""

MAX_SEQ = 1 << 8 * NUMBER_BYTES  # the limit of versions: one entry per millisecond for nine thousand years
FORKED = b"\xff" * VERSION_BYTES  # the version of a forked chain: the newest possible, and equal for all proofs


@decoded_in_threads
class EntryHeader(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry without its body. The signature and the digest cover this."""

    swarm: Digest
    author: PublicKey
    seq: Count
    previous: Digest
    at: Count
    is_checkpoint: bool
    body_sha256: Digest
    signature: Signature = b""

    def signed_part(self) -> bytes:
        return b"murmuration/state/1\0" + msgspec.msgpack.encode(msgspec.structs.replace(self, signature=b""))

    def digest(self) -> bytes:
        """Return the SHA-256 that the next entry has as `previous`. It includes the signature."""
        return hashlib.sha256(msgspec.msgpack.encode(self)).digest()


@decoded_in_threads
class Envelope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One signed entry of an author's chain.

    `at` is the author's hybrid logical clock (`peer.core.timers`), which increases between checkpoints. It is shown to
    people, and decides between two authors that set the same key. Only `seq` orders the entries of a chain.
    """

    swarm: Digest
    author: PublicKey
    seq: Count
    previous: Digest
    at: Count
    is_checkpoint: bool
    body: Annotated[bytes, msgspec.Meta(max_length=MAX_BODY_BYTES)]  # a Yjs update, version 1
    signature: Signature = b""

    def header(self) -> EntryHeader:
        body_sha256 = hashlib.sha256(self.body).digest()
        return EntryHeader(
            self.swarm,
            self.author,
            self.seq,
            self.previous,
            self.at,
            self.is_checkpoint,
            body_sha256,
            self.signature,
        )

    def signed_part(self) -> bytes:
        return self.header().signed_part()

    def digest(self) -> bytes:
        return self.header().digest()


class Entries(Message, frozen=True):
    """Entries in order per author, either pushed when written or sent in answer to `Pull`.

    The first `num_served` requested chains are complete. The next may be partial, and is requested again.
    """

    entries: Annotated[tuple[Envelope, ...], msgspec.Meta(max_length=MAX_ENTRIES)]
    is_answer: bool = False
    num_served: Count = 0


class Pull(Message, frozen=True):
    """Requests newer entries. `heads` has concatenated pairs of a chain's key and the sender's version of it."""

    heads: Annotated[bytes, msgspec.Meta(max_length=MAX_PULLED * HEAD_BYTES)]


class Fork(Message, frozen=True):
    """Proves a fork with the headers of two entries that cannot belong to one chain."""

    first: EntryHeader
    second: EntryHeader


ReplicationMessage = RootDigest | Buckets | Heads | Entries | Pull | Fork
"""The messages of `ReplicaCore`."""


class ChainPosition(Enum):
    """The position of an entry relative to a chain."""

    NEXT = auto()  # follows the newest entry, or is a later checkpoint
    KNOWN = auto()
    OLD = auto()  # precedes the last checkpoint, so it cannot be compared
    AFTER_GAP = auto()
    FORK = auto()  # contradicts the chain, which proves a fork if the entry is authentic


class Chain:
    """One author's entries since its last checkpoint.

    Only these entries decide whether the next one is accepted, so all replicas decide alike, even those that joined
    later. A checkpoint is judged alone, and may follow missing or rejected entries. This lets a stuck author continue.
    """

    __slots__ = ("digest", "entries", "refused", "tail_bytes")

    def __init__(self) -> None:
        self.entries: list[Envelope] = []
        self.digest = START  # of the newest entry
        self.tail_bytes = 0
        self.refused = b""  # signature of the last rejected entry, to avoid checking it again

    @property
    def seq(self) -> int:
        """The number of the newest entry, or 0 if there is none."""
        return self.entries[-1].seq if self.entries else 0

    @property
    def version(self) -> bytes:
        """The version that `peer.core.reconciliation` compares."""
        return version_of(self.seq, self.digest)

    @property
    def is_checkpoint_due(self) -> bool:
        num_tail = len(self.entries) - 1
        if num_tail < 1:
            return False
        checkpoint_bytes = len(self.entries[0].body) + OVERHEAD_BYTES
        tail_bytes = self.tail_bytes + num_tail * OVERHEAD_BYTES
        return num_tail >= DUE_ENTRIES or tail_bytes >= min(DUE_FACTOR * checkpoint_bytes, DUE_BYTES)

    def place(self, entry: Envelope) -> ChainPosition:
        if not self.entries:
            is_start = entry.seq == 1 and entry.previous == START
            return ChainPosition.NEXT if entry.is_checkpoint or is_start else ChainPosition.AFTER_GAP
        offset = entry.seq - self.entries[0].seq
        if offset < 0:
            return ChainPosition.OLD
        if offset < len(self.entries):
            return ChainPosition.KNOWN if self.entries[offset] == entry else ChainPosition.FORK
        if offset == len(self.entries):
            return ChainPosition.NEXT if entry.previous == self.digest else ChainPosition.FORK
        return ChainPosition.NEXT if entry.is_checkpoint else ChainPosition.AFTER_GAP

    def beside(self, fork: Envelope) -> Envelope:
        """Return the entry of this chain that `fork` contradicts."""
        return self.entries[min(fork.seq - self.entries[0].seq, len(self.entries) - 1)]

    def refuses(self, entry: Envelope) -> str:
        """Return why a `NEXT` entry must be rejected, or ""."""
        if not 0 < entry.seq < MAX_SEQ:
            return "impossible_number"
        if entry.is_checkpoint or not self.entries:
            return ""
        if entry.at <= self.entries[-1].at:
            return "clock_stands"
        if len(self.entries) > MAX_TAIL_ENTRIES or self.tail_bytes + len(entry.body) > MAX_TAIL_BYTES:
            return "checkpoint_missing"
        return ""

    def append(self, entry: Envelope) -> None:
        """Add the next entry. A checkpoint replaces all earlier entries."""
        if entry.is_checkpoint or not self.entries:
            self.entries, self.tail_bytes = [entry], 0
        else:
            self.entries.append(entry)
            self.tail_bytes += len(entry.body)
        self.digest = entry.digest()

    def after(self, version: bytes) -> list[Envelope]:
        """Return the entries that a replica at `version` lacks. An empty or zero version lacks all.

        If that replica has a different chain, the result includes the entry that reveals the fork.
        """
        number = number_of(version)
        offset = number - self.entries[0].seq
        if offset < 0 or offset >= len(self.entries):
            return self.entries if offset < 0 else []
        digest = self.digest if offset == len(self.entries) - 1 else self.entries[offset + 1].previous
        return self.entries[offset + (version_of(number, digest) == version) :]


def wire_bytes(entries: Sequence[Envelope]) -> int:
    """Return the size of the entries for rate limits."""
    return sum(len(entry.body) + OVERHEAD_BYTES for entry in entries)


def proves_fork(first: EntryHeader, second: EntryHeader) -> bool:
    """Return whether two authentic headers prove a fork: one `seq` twice, or a wrong `previous`."""
    if first.author != second.author or first.swarm != second.swarm:
        return False
    if first.seq == second.seq:
        return first != second
    return second.seq == first.seq + 1 and second.previous != first.digest()


@dataclass(frozen=True)
class ReplicaConfig:
    """Settings of a replica. Members of one swarm may use different values."""

    swarm: Digest
    gossip_s: float = 1.0  # batching interval for announcements, which propagation time is proportional to
    fanout: int = 3  # links that get new local entries pushed, while the others get an announcement
    reconcile_s: float = 10.0  # interval of comparisons with a random link, which repair gaps in gossip
    answer_s: float = 5.0  # timeout before another peer is asked
    max_checks: int = 16  # entries checked per call, about 0.4 ms each, so that the event loop stays responsive
    serve_bytes_per_s: float = 1_000_000.0  # limit on answers per link
    max_forks: int = 4096  # proofs kept


class DocumentSink(Protocol):
    """The documents built from the entries. Verdicts may depend only on the author's entries since its checkpoint."""

    def apply(self, envelope: Envelope) -> str:
        """Apply the next entry or a checkpoint and return "". Or change nothing and return the reason."""

    def forget(self, author: PublicKey) -> None:
        """Delete the document of `author`, if there is one."""


class Accepted(msgspec.Struct, frozen=True):
    """Event: persist this entry. It may be a lost local entry that another replica returned."""

    envelope: Envelope


class Superseded(msgspec.Struct, frozen=True):
    """Event: a checkpoint arrived, so the author's entries below `below_seq` can be deleted."""

    author: PublicKey
    below_seq: int


class Forked(msgspec.Struct, frozen=True):
    """Event: persist this proof and ban its author. The author's chain and document are already deleted."""

    first: EntryHeader
    second: EntryHeader


class OwnChainStale(msgspec.Struct, frozen=True):
    """Event: another replica has the unknown local entry `seq`, so the local state is an old copy.

    The missing entries arrive as `Accepted`. Write nothing until `num_confirmed` shows that no peer has more.
    """

    seq: int


ReplicaEvent = Accepted | Superseded | Forked | Misbehaved | OwnChainStale


class ChainStore:
    """A replica's chains and its newest `max_forks` proofs. It keeps `versions` and `documents` consistent with them.

    Chains are indexed by the first 12 bytes of the public key. If two keys collide, each replica keeps the first it
    saw, and replicas never converge. A collision costs 2**48 tries, or centuries of one core. With 8 bytes it would
    cost a day.
    """

    def __init__(self, versions: VersionSet, documents: DocumentSink, max_forks: int) -> None:
        self.chains: dict[bytes, Chain] = {}
        self.forks: OrderedDict[bytes, Fork] = OrderedDict()
        self._versions = versions
        self._documents = documents
        self._max_forks = max_forks

    def chain_of(self, author: PublicKey) -> Chain | None:
        """Return the author's chain, an empty chain if it has none, or None if its key collides."""
        chain = self.chains.get(key_of(author))
        if chain is None:
            return Chain()
        return chain if chain.entries[0].author == author else None

    def append(self, chain: Chain, entry: Envelope, *, is_public: bool = True) -> None:
        """Add the next entry to a new or existing chain. Unless `is_public`, other replicas do not see it yet."""
        key = key_of(entry.author)
        chain.append(entry)
        self.chains[key] = chain
        if is_public:
            self._versions.put(key, chain.version)

    def forget(self, author: PublicKey) -> None:
        """Delete the author's chain and document. A proof is kept but no longer announced."""
        key = key_of(author)
        self._versions.drop(key)
        if self.chains.pop(key, None) is not None:
            self._documents.forget(author)

    def ban(self, proof: Fork) -> None:
        """Replace a chain with the proof of its fork."""
        author = proof.first.author
        self.forget(author)
        self.forks[key_of(author)] = proof
        self.show_proof(key_of(author))
        if len(self.forks) > self._max_forks:
            self._versions.drop(self.forks.popitem(last=False)[0])

    def show_proof(self, key: bytes) -> None:
        self._versions.put(key, FORKED)

    def answer(self, pull: Pull) -> Sequence[Message]:
        """Return the requested proofs, and the requested entries that fit into one message."""
        proofs: list[Message] = []
        entries: list[Envelope] = []
        num_served = 0
        for key, version in heads_in(pull.heads):
            if key in self.forks:
                proofs.append(self.forks[key])
            elif key in self.chains:
                wanted = entries + self.chains[key].after(version)
                entries = within_batch(wanted)
                if len(entries) < len(wanted):
                    break
            num_served += 1
        return [*proofs, Entries(tuple(entries), is_answer=True, num_served=num_served)]


def within_batch(entries: list[Envelope]) -> list[Envelope]:
    """Return the longest prefix that fits into one message, but at least one entry."""
    size = 0
    for place, entry in enumerate(entries):
        size += len(entry.body) + OVERHEAD_BYTES
        if place == MAX_ENTRIES or (place and size > MAX_BATCH_BYTES):
            return entries[:place]
    return entries
