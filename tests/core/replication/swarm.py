"""Replicas with a disk and a document that is a list, over a network that a test controls message by message."""

import hashlib

import msgspec

from peer.core.hybrid_clock import HybridClock
from peer.core.messages import PeerId
from peer.core.replication.chains import (
    START,
    Accepted,
    EntryHeader,
    Envelope,
    Forked,
    Misbehaved,
    OwnChainStale,
    ReplicaConfig,
    Superseded,
)
from peer.core.replication.replica import ReplicaCore
from tests.core.lossy_world import LossyWorld, Shell

SWARM = b"s" * 32


def key(name: str) -> bytes:
    """Return the public key of a peer with a short name."""
    return hashlib.sha256(name.encode()).digest()


def signed(entry: Envelope) -> Envelope:
    """Return an 'authentic' entry: in these tests signatures are hashes."""
    return msgspec.structs.replace(entry, signature=hashlib.sha512(entry.signed_part()).digest())


def is_authentic(entry: Envelope | EntryHeader) -> bool:
    return entry.signature == hashlib.sha512(entry.signed_part()).digest()


def entry(
    name: str,
    seq: int = 1,
    previous: bytes = START,
    *,
    at: int | None = None,
    is_checkpoint: bool = False,
    body: bytes = b"x",
    swarm: bytes = SWARM,
) -> Envelope:
    return signed(Envelope(swarm, key(name), seq, previous, seq if at is None else at, is_checkpoint, body))


def chain(name: str, length: int, body: bytes = b"x") -> list[Envelope]:
    """Return an author's first entries."""
    found: list[Envelope] = []
    for seq in range(1, length + 1):
        found.append(entry(name, seq, found[-1].digest() if found else START, body=body + b"%d" % seq))
    return found


class Lists:
    """Documents: what was written, in order; a checkpoint holds it all, separated by commas. Refuses the word `bad`."""

    def __init__(self) -> None:
        self.of: dict[bytes, list[bytes]] = {}
        self.num_applied = 0

    def apply(self, envelope: Envelope) -> str:
        self.num_applied += 1
        if envelope.body.startswith(b"bad"):
            return "bad_word"
        if envelope.is_checkpoint:
            self.of[envelope.author] = envelope.body.split(b",")
        else:
            self.of.setdefault(envelope.author, []).append(envelope.body)
        return ""

    def forget(self, author: bytes) -> None:
        self.of.pop(author, None)


class Replica(Shell):
    """A core with the least shell around it: journal, document, and a list of who is a member."""

    def __init__(self, world: Swarm, name: str, config: ReplicaConfig) -> None:
        self.world: Swarm = world
        self.name = PeerId(name)
        self.config = config
        self.journal: dict[bytes, list[Envelope]] = {}
        self.forks: list[tuple[EntryHeader, EntryHeader]] = []
        self.disk: tuple[dict[bytes, list[Envelope]], list[tuple[EntryHeader, EntryHeader]]] = ({}, [])
        self.misbehaved: list[Misbehaved] = []
        self.behind: list[int] = []
        self.members = set(world.members)  # as this peer sees it
        self.wall_ms = lambda: 1_000_000 + int(world.now * 1000)
        self.start()

    def start(self) -> None:
        saved, forks = self.disk
        self.journal, self.forks = {author: list(entries) for author, entries in saved.items()}, list(forks)
        self.documents = Lists()
        self.clock = HybridClock(lambda: self.wall_ms())
        self.core = ReplicaCore(
            self.config,
            key(self.name),
            is_authentic=is_authentic,
            documents=self.documents,
            is_member=lambda author: author in self.members,
            peer_id_of=lambda author: {key(name): PeerId(name) for name in "abcdez"}.get(author, PeerId("nobody")),
            clock=self.clock,
            rng=self.world.rng,
            now=self.world.now,
        )
        self.core.load([entry for entries in self.journal.values() for entry in entries], self.forks)
        for peer in self.world.linked(self.name):
            self.core.link_up(peer, self.world.now)

    def act(self) -> None:
        while (event := self.core.next_event()) is not None:
            match event:
                case Accepted(envelope):
                    self.journal.setdefault(envelope.author, []).append(envelope)
                case Superseded(author, below_seq):
                    self.journal[author] = [old for old in self.journal[author] if old.seq >= below_seq]
                case Forked(first, second):
                    self.journal.pop(first.author, None)
                    self.forks.append((first, second))
                case Misbehaved():
                    self.misbehaved.append(event)
                case OwnChainStale(seq):
                    self.behind.append(seq)

    def save(self) -> None:
        self.disk = ({author: list(entries) for author, entries in self.journal.items()}, list(self.forks))

    def write(self, body: bytes, *, is_checkpoint: bool | None = None) -> Envelope:
        """Make the next own entry, durable and then told to others."""
        own = key(self.name)
        seq, previous = self.core.head(own)
        if is_checkpoint is None:
            is_checkpoint = self.core.is_checkpoint_due
        if is_checkpoint:
            body = b",".join([*self.documents.of.get(own, []), body])
        made = entry(self.name, seq + 1, previous, at=self.clock.timestamp(), is_checkpoint=is_checkpoint, body=body)
        assert not self.documents.apply(made)
        self.journal[own] = [made] if is_checkpoint else [*self.journal.get(own, []), made]
        self.save()
        self.handle(lambda: self.core.append_own(made, self.world.now))
        return made

    def expel(self, name: str) -> None:
        """Take a peer for no member any more."""
        self.members.discard(key(name))
        self.core.forget(key(name))
        self.journal.pop(key(name), None)
        self.save()

    @property
    def state(self) -> tuple[object, ...]:
        """Return all that should be the same everywhere: chains, documents, and who has forked."""
        chains = {key(name): self.core.head(key(name)) for name in self.world.shells}
        return chains, self.documents.of, {first.author for first, _ in self.forks}

    @property
    def heads(self) -> dict[str, int]:
        """Return the newest entry's number for each author that there is something of."""
        heads = {name: self.core.head(key(name))[0] for name in sorted(self.world.shells)}
        return {name: seq for name, seq in heads.items() if seq}


class Swarm(LossyWorld):
    """Replicas by name; everybody is a member, and linked with everybody, until a test says otherwise."""

    shells: dict[PeerId, Replica]

    def __init__(self, names: str = "ab", seed: int = 0, **knobs: object) -> None:
        super().__init__(seed)
        self.members = {key(name) for name in names}
        self.links = {frozenset((a, b)) for a in names for b in names if a != b}
        config = ReplicaConfig(**{"swarm": SWARM, **knobs})  # type: ignore[arg-type]
        for name in names:
            self.shells[PeerId(name)] = Replica(self, name, config)
        for shell in self.shells.values():
            shell.handle(lambda: None)

    def __getitem__(self, name: str) -> Replica:
        return self.shells[PeerId(name)]

    def linked(self, name: str) -> list[PeerId]:
        return sorted(PeerId(other) for link in self.links if name in link for other in link - {name})

    def link(self, a: str, b: str, *, is_up: bool) -> None:
        """Make or break a link; what flew on it is lost with it."""
        pair = frozenset((a, b))
        if is_up == (pair in self.links):
            return
        self.links ^= {pair}
        self.flying = [flight for flight in self.flying if {flight[0], flight[1]} != pair]
        for one, other in ((a, b), (b, a)):
            if is_up:
                self[one].handle(lambda one=one, other=other: self[one].core.link_up(PeerId(other), self.now))
            else:
                self[one].core.link_down(PeerId(other))

    def restart(self, name: str) -> None:
        """Kill a peer and start it again from its disk; its links are new ones."""
        near = self.linked(name)
        for other in near:
            self.link(name, other, is_up=False)
        self[name].start()
        for other in near:
            self.link(name, other, is_up=True)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        for shell in self.shells.values():
            for _ in range(1000):
                if shell.core.get_timer() > self.now:
                    break
                shell.handle(lambda shell=shell: shell.core.handle_timer(self.now))
            else:
                raise AssertionError("a timer that stays due spins the shell")

    def settle(self, rounds: int = 6) -> None:
        """Let all messages through, for some comparisons of everybody."""
        self.calm(seconds=20.0, times=rounds)

    def agrees(self) -> bool:
        """Tell whether all replicas hold the same."""
        first, *others = self.shells.values()
        return all(other.state == first.state for other in others)

    def converge(self) -> None:
        """Let all messages through until all replicas agree."""
        for _ in range(40):
            self.settle(1)
            if self.agrees():
                return
        raise AssertionError("\n".join(f"{name}: {shell.state}" for name, shell in self.shells.items()))
