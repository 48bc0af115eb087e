"""A week of one replica of the shared state, entry by entry. `benchmarks.swarm_state` measures its size and growth.

Real: signatures, Yjs documents, the replica's core, the journal in sqlite, and what is kept of whom. Members write as
daemons do (`peer.state.member_report`): figures of the last round and at times another model, at the pause that a swarm
of `SWARM_SIZE` has; a user's key now and then. They leave and come at `churn` per hour: half of those who come are new.

Chains are independent of each other, so a sample of members represents all of them.
"""

import heapq
import random
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from peer.core.hybrid_clock import LOGICAL_BITS, HybridClock
from peer.core.messages import PeerId
from peer.core.replication.chains import Accepted, Chain, Entries, EntryHeader, Envelope, ReplicaConfig, Superseded
from peer.core.replication.replica import ReplicaCore
from peer.identity import Identity, peer_id_of, verify
from peer.state.documents import Changes, DocumentStore
from peer.state.journal import ChainDeleted, Change, Journal
from peer.state.key_values import KeyValues
from peer.state.member_report import pause_s
from peer.state.retention import Retention
from peer.state.schema import SCHEMA, MetricValue, OfferedModel, TimestampCorrection, UserValue, as_text, read

SWARM = b"s" * 32
SWARM_SIZE = 1000
FORGET_S = 3600.0  # the membership's default: a member that left is remembered this long
TIDY_S = 600.0
KEYS_PER_MEMBER = 0.2  # that users write, all members the same ones
WRITES_PER_DAY = 2.0  # of a member's users
MODEL_EVERY = 10  # entries with figures
START_MS = 1_700_000_000_000
SOURCE = PeerId("the others")


def is_authentic(entry: Envelope | EntryHeader) -> bool:
    """Check the signature, as daemons do."""
    return verify(entry.author, entry.signed_part(), entry.signature)


@dataclass
class Member:
    """A member with a key and a chain."""

    identity: Identity
    chain: Chain = field(default_factory=Chain)
    round: int = 0
    is_here: bool = True
    left_at: float = 0.0


@dataclass(frozen=True)
class Size:
    """The size of the replica at one time."""

    hour: int
    num_chains: int
    num_entries: int
    chain_bytes: int  # on the wire, as a newcomer receives them
    document_bytes: int  # as texts, without any history


class Week:
    """The replica, and the members that write to it."""

    def __init__(self, num_members: int, folder: Path, seed: int, churn_per_hour: float) -> None:
        self.now = 0.0
        self.update_bytes: list[int] = []  # of each entry that was written, as it travels
        self.checkpoint_bytes: list[int] = []
        self.sizes: list[Size] = []
        self.disk_bytes = 0  # of the journal, at the end
        self._rng = random.Random(seed)
        self._num_keys = max(1, round(KEYS_PER_MEMBER * num_members))
        self._churn_per_s = num_members * churn_per_hour / 3600
        self._members: dict[bytes, Member] = {}
        self._gone: list[Member] = []
        self._due: list[tuple[float, bytes]] = []
        self._path = folder / "journal.sqlite"
        self._journal = Journal(self._path)
        self._unsaved: list[Change] = []
        self.values = KeyValues()
        self.documents = DocumentStore(self._note)
        own = Identity(self._rng.randbytes(32)).public_key
        self._keeping = Retention(own, self.documents, self.values, self._is_member)
        self.core = ReplicaCore(
            ReplicaConfig(SWARM),
            own,
            is_authentic=is_authentic,
            documents=self.documents,
            is_member=self._keeping.takes,
            peer_id_of=peer_id_of,
            clock=HybridClock(self._wall_ms),
            rng=self._rng,
            now=0.0,
        )
        self.core.link_up(SOURCE, 0.0)
        for _ in range(num_members):
            self._come(Member(Identity(self._rng.randbytes(32))))

    def run(self, hours: int) -> None:
        """Advance by this number of hours."""
        change_at, tidy_at = self._rng.expovariate(self._churn_per_s), TIDY_S
        for hour in range(1, hours + 1):
            while self.now < hour * 3600.0:
                self.now = min(self._due[0][0], change_at, tidy_at, hour * 3600.0)
                if self.now == change_at:
                    change_at += self._rng.expovariate(self._churn_per_s)
                    self._exchange_one()
                elif self.now == tidy_at:
                    tidy_at += TIDY_S
                    self._tidy()
                elif self.now == self._due[0][0]:
                    self._write(self._members[heapq.heappop(self._due)[1]])
            self._measure(hour)
        self._journal.close()
        self.disk_bytes = self._path.stat().st_size

    def entries(self) -> list[Envelope]:
        """Return all that the replica holds, each author's in order."""
        return [entry for author in self.documents.authors() for entry in self._members[author].chain.entries]

    # Members -------------------------------------------------------------------------------------------------------

    def _come(self, member: Member) -> None:
        member.is_here = True
        key = member.identity.public_key
        self._members[key] = member
        if member.chain.entries:
            self._hear(member.chain.entries)
        else:
            joined = {
                ("meta", "schema"): as_text(SCHEMA),
                ("member", "joined"): as_text(self._wall_ms() << LOGICAL_BITS),
            }
            self._append(member, {**joined, ("member", "name"): as_text(f"device-{key.hex()[:6]}")})
        heapq.heappush(self._due, (self.now + self._pause_s(), key))

    def _exchange_one(self) -> None:
        """Let one member leave and another join."""
        here = [member for member in self._members.values() if member.is_here]
        leaving = self._rng.choice(here)
        leaving.is_here, leaving.left_at = False, self.now
        self._gone.append(leaving)
        if self._rng.random() < 0.5:
            self._come(self._gone.pop(self._rng.randrange(len(self._gone))))
        else:
            self._come(Member(Identity(self._rng.randbytes(32))))

    def _is_member(self, author: bytes) -> bool:
        member = self._members.get(author)
        return member is not None and (member.is_here or self.now < member.left_at + FORGET_S)

    def _write(self, member: Member) -> None:
        if not member.is_here:
            return
        key, rng = member.identity.public_key, self._rng
        member.round += rng.randrange(1, 30)
        changes: dict[tuple[str, str], str | None] = {
            ("member", "active_round"): as_text(member.round),
            ("member", "capabilities"): as_text(["cpu"]),
            ("bench", "accuracy"): as_text(MetricValue(member.round, round(rng.random(), 4))),
            ("bench", "loss"): as_text(MetricValue(member.round, round(rng.random(), 4))),
        }
        if rng.random() < 1 / MODEL_EVERY:
            old = [entry for entry in self.documents.entries(key) if entry[0] == "snapshots"]
            changes.update(dict.fromkeys(old))
            changes["snapshots", f"bafyrei{rng.randbytes(26).hex()}"] = as_text(OfferedModel(member.round, 10_000_000))
        if rng.random() < WRITES_PER_DAY * pause_s(SWARM_SIZE) / 86400:
            value = UserValue({"text": "x" * rng.randrange(5, 100)}, self._wall_ms() << LOGICAL_BITS)
            changes["kv", f"team/key-{rng.randrange(self._num_keys)}"] = as_text(value)
        changes.update({("kv", name): None for name in self.values.obsolete(key, self._wall_ms() << LOGICAL_BITS)})
        self._append(member, changes)
        heapq.heappush(self._due, (self.now + self._pause_s(), key))

    def _append(self, member: Member, changes: Changes) -> None:
        """Have a member make its next entry, as its daemon does."""
        chain, key = member.chain, member.identity.public_key
        at = self._wall_ms() << LOGICAL_BITS
        is_checkpoint = chain.is_checkpoint_due
        if is_checkpoint:
            body = self.documents.draft_checkpoint(key, changes, TimestampCorrection(at))
        else:
            body = self.documents.draft(key, changes)
        entry = Envelope(SWARM, key, chain.seq + 1, chain.digest, at, is_checkpoint, body)
        entry = msgspec.structs.replace(entry, signature=member.identity.sign(entry.signed_part()))
        chain.append(entry)
        sizes = self.checkpoint_bytes if is_checkpoint else self.update_bytes
        sizes.append(len(msgspec.msgpack.encode(entry)))
        self._hear([entry])

    def _pause_s(self) -> float:
        return pause_s(SWARM_SIZE) * self._rng.uniform(0.5, 1.5)

    # The replica ---------------------------------------------------------------------------------------------------

    def _hear(self, entries: list[Envelope]) -> None:
        self.core.receive_message(Entries(tuple(entries)), SOURCE, self.now)
        while self.core.get_timer() <= self.now:
            self.core.handle_timer(self.now)
            self.core.messages_to_send(self.now)
        self.core.messages_to_send(self.now)
        while (event := self.core.next_event()) is not None:
            assert isinstance(event, Accepted | Superseded), event
            self._unsaved.append(event)
        assert self.core.head(entries[-1].author)[0] == entries[-1].seq

    def _tidy(self) -> None:
        for author in self._keeping.forget():
            self.core.forget(author)
            self._unsaved.append(ChainDeleted(author))
        self._journal.note(self._unsaved)
        self._unsaved.clear()

    def _measure(self, hour: int) -> None:
        entries = self.entries()
        texts = [self.documents.entries(author) for author in self.documents.authors()]
        self.sizes.append(
            Size(
                hour,
                len(texts),
                len(entries),
                sum(len(msgspec.msgpack.encode(entry)) for entry in entries),
                sum(len(name) + len(text) for document in texts for (_, name), text in document.items()),
            )
        )

    def _note(self, author: bytes, changes: Changes) -> None:
        for (root, key), text in changes.items():
            if root == "kv":
                self.values.write(author, key, None if text is None else read(root, key, text))

    def _wall_ms(self) -> int:
        return START_MS + int(self.now * 1000)
