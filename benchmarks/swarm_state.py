"""The cost of the swarm's shared state, and how fast a change reaches all members.

    python -m benchmarks.swarm_state                    # a thousand members; half an hour of one core
    python -m benchmarks.swarm_state --peers 200 --hours 24 --sample 50 --spreading-s 60

Three experiments, each with what it is about as it is in the daemon:

*A change reaches all* (`state_world`): a thousand whole replicas in virtual time, that write as often as a swarm of
that size does, while some leave and come back. Signatures and documents are left out; what entries weigh is taken
from: *A week* (`state_week`): one replica with real signatures, documents and journal hears a sample of the members
for 168 hours; chains have nothing to do with each other, so figures are per member. *A newcomer* gets the state of a
thousand members, made the same way, from eight links, in frames with a latency of 25 ms; checking and applying is
timed on the way, and memory counted.
"""

import argparse
import gc
import hashlib
import json
import math
import random
import statistics
import tempfile
import time
import tracemalloc
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import msgspec
from rich.console import Console
from rich.table import Table

from benchmarks import state_week
from benchmarks.state_week import Size, Week
from netsim.virtual.event_queue import EventQueue
from peer.core.hybrid_clock import HybridClock
from peer.core.interface import Misbehaved
from peer.core.membership.live_members import LiveMembers
from peer.core.messages import Message, PeerId, PeerRecord
from peer.core.replication.chains import OVERHEAD_BYTES, START, Accepted, EntryHeader, Envelope, Forked, ReplicaConfig
from peer.core.replication.replica import ReplicaCore
from peer.core.wire import LinkMessage
from peer.identity import peer_id_of
from peer.state.documents import DocumentStore
from peer.state.member_report import pause_s
from topology.families import registry as families

# Changes spread in virtual time. Every replica is the daemon's core, with the links that daemons keep: a regular graph
# of degree 4, and extra links. Each message arrives after `LINK_LATENCY_S` or is lost. Signatures and documents are
# left out. Bytes are those of frames, without the overhead of TCP, Noise and yamux.

SWARM = b"s" * 32
DEGREE = 4
MAX_LINKS = 12
LINK_LATENCY_S = (0.02, 0.2)
FRAME_BYTES = 4

_encoder = msgspec.msgpack.Encoder()


def public_key(place: int) -> bytes:
    """Return a made-up key that looks like one."""
    return hashlib.sha256(b"author %d" % place).digest()


class NoDocuments:
    """Takes every entry and makes nothing of it."""

    def apply(self, envelope: Envelope) -> str:  # noqa: ARG002  the interface of documents
        """Take it."""
        return ""

    def forget(self, author: bytes) -> None:
        """Do nothing, because there are no documents."""


def links_of(names: Sequence[PeerId], seed: int) -> dict[PeerId, list[PeerId]]:
    """Return the links that daemons would have: neighbours in the graph, and company."""
    graph = families.build("regular", {"degree": DEGREE}).build(names, seed)
    members = {
        name: PeerRecord(public_key(i), SWARM, 1, 0, addresses=(f"/ip4/{20 + i // 250}.{i % 250}.1.1/tcp/4001",))
        for i, name in enumerate(names)
    }
    links: dict[PeerId, set[PeerId]] = {name: set(graph.neighbours(name)) for name in names}
    for name in names:
        live = LiveMembers(name)
        for peer, record in members.items():
            live.put(peer, record)
        for other in live.spares(graph.neighbours(name), MAX_LINKS - len(links[name])):
            if len(links[other]) < MAX_LINKS:
                links[name].add(other)
                links[other].add(name)
    return {name: sorted(near) for name, near in links.items()}


class World:
    """Replicas by name, linked. `arrivals`: for each entry that was written, when, and when the others had it."""

    def __init__(self, num_peers: int, config: ReplicaConfig, seed: int, *, loss: float = 0.0) -> None:
        self.queue = EventQueue()
        self.rng = random.Random(f"world {seed}")
        self.loss = loss
        self.num_bytes: Counter[str] = Counter()
        self.arrivals: dict[tuple[bytes, int], dict[PeerId, float]] = {}
        self.names = [PeerId(f"peer-{i:05}") for i in range(num_peers)]
        self.keys = [public_key(i) for i in range(num_peers)]
        self.links = links_of(self.names, seed)
        self.replicas = {
            name: Replica(self, name, key, config, seed) for name, key in zip(self.names, self.keys, strict=True)
        }

    def start(self, entries: Iterable[Envelope] = ()) -> None:
        """Have all replicas begin with these entries, and link up."""
        entries = list(entries)
        for replica in self.replicas.values():
            replica.core.load(entries)
        for replica in self.replicas.values():
            replica.come()

    def send(self, sender: PeerId, to: PeerId, message: Message) -> None:
        """Carry a message, or lose it."""
        self.num_bytes[type(message).__name__] += len(_encoder.encode(message)) + FRAME_BYTES
        if self.loss and self.rng.random() < self.loss:
            return
        self.queue.after(self.rng.uniform(*LINK_LATENCY_S), self.replicas[to].receive, sender, message)

    def spreading_s(self) -> list[float]:
        """Return for each entry how long it took to reach all who were there all the time; inf: it did not.

        Leaves out what an author took along: it had told nobody when it left.
        """
        steady = {name for name, replica in self.replicas.items() if replica.num_lives == 1 and replica.is_here}
        return [
            max(times.get(name, float("inf")) for name in steady) - min(times.values())
            for times in self.arrivals.values()
            if len(times) > 1
        ]


class Replica:
    """The least shell around a core."""

    def __init__(self, world: World, name: PeerId, key: bytes, config: ReplicaConfig, seed: int) -> None:
        self.world, self.name, self.key = world, name, key
        self.clock = HybridClock(lambda: int(world.queue.now * 1000) + 1)
        self.core = ReplicaCore(
            config,
            key,
            is_authentic=_holds,
            documents=NoDocuments(),
            is_member=_is_member,
            peer_id_of=peer_id_of,
            clock=self.clock,
            rng=random.Random(f"{seed}/{name}"),
            now=0.0,
        )
        self.num_lives = 0
        self.is_here = False
        self._armed_at = float("inf")

    def come(self) -> None:
        """Start or restart with the saved state, and link to the members that are online."""
        self.num_lives += 1
        self.is_here = True
        for other in self._near():
            self.core.link_up(other.name, self.world.queue.now)
            other.core.link_up(self.name, self.world.queue.now)
            other.flush()
        self.flush()

    def go(self) -> None:
        """Be away."""
        self.is_here = False
        for other in self._near():
            self.core.link_down(other.name)
            other.core.link_down(self.name)

    def _near(self) -> list[Replica]:
        near = [self.world.replicas[other] for other in self.world.links[self.name]]
        return [other for other in near if other.is_here]

    def write(self, body_bytes: int, checkpoint_bytes: int) -> None:
        """Make an entry of about that size."""
        now = self.world.queue.now
        seq, previous = self.core.head(self.key)
        is_checkpoint = self.core.is_checkpoint_due
        body = bytes(checkpoint_bytes if is_checkpoint else body_bytes)
        entry = Envelope(SWARM, self.key, seq + 1, previous, self.clock.timestamp(), is_checkpoint, body, bytes(64))
        self.world.arrivals[self.key, seq + 1] = {self.name: now}
        self.core.append_own(entry, now)
        self.flush()

    def receive(self, sender: PeerId, message: Message) -> None:
        """Take in a message, if there still is a link."""
        if not self.is_here:
            return
        self.core.receive_message(message, sender, self.world.queue.now)
        self.flush()

    def wake(self, planned: float) -> None:
        """Let the core do what is due."""
        if planned == self._armed_at:
            self._armed_at = float("inf")
            self.core.handle_timer(self.world.queue.now)
            self.flush()

    def flush(self) -> None:
        """Act on events, send messages, plan the next timer."""
        core, queue = self.core, self.world.queue
        while (event := core.next_event()) is not None:
            if isinstance(event, Accepted):
                seen = self.world.arrivals.get((event.envelope.author, event.envelope.seq))
                if seen is not None:
                    seen.setdefault(self.name, queue.now)
            elif isinstance(event, Misbehaved | Forked):
                raise AssertionError(f"nobody lies here: {event}")
        for to, message in core.messages_to_send(queue.now):
            self.world.send(self.name, to, message)
        due = core.get_timer()
        if due < self._armed_at:
            self._armed_at = due
            queue.at(due, self.wake, due)


def _holds(entry: Envelope | EntryHeader) -> bool:  # noqa: ARG001  signatures are measured apart
    return True


def _is_member(author: bytes) -> bool:  # noqa: ARG001  all are
    return True


CHURN_PER_HOUR = 0.3
WARM_UP_S = 10.0
SETTLING_S = 30.0
PRESENT_HOURS = 3  # after which chains are as long as they get
NUM_LINKS = 8  # of a newcomer
LATENCY_S = 0.025

_decoder: msgspec.msgpack.Decoder[LinkMessage] = msgspec.msgpack.Decoder(LinkMessage)


@dataclass(frozen=True)
class Spreading:
    """How changes travel; intervals are those of gossip."""

    peers: int
    changes: int
    median_intervals: float
    worst_intervals: float
    target_intervals: float
    bytes_per_change: float  # and peer: sent, all messages together
    bytes_per_hour: float  # and peer


def spreading(num_peers: int, seconds: float, entry_bytes: float, checkpoint_bytes: float, seed: int) -> Spreading:
    """Let a swarm of whole replicas write for so long, and wait until all is quiet."""
    config = ReplicaConfig(SWARM)
    world, rng = World(num_peers, config, seed), random.Random(seed)
    sizes = (round(entry_bytes) - OVERHEAD_BYTES, round(checkpoint_bytes) - OVERHEAD_BYTES)
    world.start(Envelope(SWARM, key, 1, START, 1, True, bytes(sizes[1]), bytes(64)) for key in world.keys)
    world.queue.run(WARM_UP_S)
    world.num_bytes.clear()
    until = WARM_UP_S + seconds
    for rate, act in ((num_peers / pause_s(num_peers), "write"), (num_peers * CHURN_PER_HOUR / 3600, "exchange")):
        at = WARM_UP_S + rng.expovariate(rate)
        while at < until:
            name = rng.choice(world.names)
            if act == "write":
                world.queue.at(at, _write, world, name, *sizes)
            else:
                world.queue.at(at, _exchange, world, name)
            at += rng.expovariate(rate)
    world.queue.run(until)
    sent = world.num_bytes.total()
    world.queue.run(until + SETTLING_S)
    intervals = [taken_s / config.gossip_s for taken_s in world.spreading_s()]
    return Spreading(
        num_peers,
        len(intervals),
        statistics.median(intervals),
        max(intervals),
        math.log2(num_peers) + 4,
        sent / num_peers / len(intervals),
        sent / num_peers / seconds * 3600,
    )


def _write(world: World, name: PeerId, entry_bytes: int, checkpoint_bytes: int) -> None:
    if world.replicas[name].is_here:
        world.replicas[name].write(entry_bytes, checkpoint_bytes)


def _exchange(world: World, name: PeerId) -> None:
    """Let one member leave, and the one that left before return."""
    away = [replica for replica in world.replicas.values() if not replica.is_here]
    if world.replicas[name].is_here:
        world.replicas[name].go()
    for replica in away:
        replica.come()


@dataclass(frozen=True)
class Newcomer:
    """The cost of fetching the whole state."""

    members: int
    entries: int
    received_bytes: int
    sent_bytes: int
    network_s: float  # round trips, and the rates of those who give
    cpu_s: float  # to read, check and apply


def newcomer(week: Week) -> Newcomer:
    """Have a new replica get what the one of `week` has, from `NUM_LINKS` peers that have the same."""
    now = began = week.now
    taker = ReplicaCore(
        ReplicaConfig(state_week.SWARM),
        bytes(32),
        is_authentic=state_week.is_authentic,
        documents=DocumentStore(),
        is_member=lambda author: True,  # noqa: ARG005  the membership has told
        peer_id_of=peer_id_of,
        clock=HybridClock(lambda: state_week.START_MS + int(now * 1000)),
        rng=random.Random(1),
        now=now,
    )
    giver, cpu_s, num_received, num_sent = week.core, 0.0, 0, 0
    names = {PeerId(f"giver {i}"): PeerId(f"taker {i}") for i in range(NUM_LINKS)}
    givers = {taking: giving for giving, taking in names.items()}
    for giving, taking in names.items():
        taker.link_up(giving, now)
        giver.link_up(taking, now)
    authors = list(week.documents.authors())
    while any(taker.head(author) != giver.head(author) for author in authors):
        began_cpu_s = time.process_time()
        questions = [(names[to], _encoder.encode(message)) for to, message in _turn(taker, now)]
        cpu_s += time.process_time() - began_cpu_s
        now += LATENCY_S
        for taking, data in questions:
            num_sent += len(data) + FRAME_BYTES
            giver.receive_message(_decoder.decode(data), taking, now)
        answers = [(givers[to], _encoder.encode(message)) for to, message in _turn(giver, now) if to in givers]
        now += LATENCY_S
        num_received += sum(len(data) + FRAME_BYTES for _, data in answers)
        began_cpu_s = time.process_time()
        for giving, data in answers:
            taker.receive_message(_decoder.decode(data), giving, now)
        cpu_s += time.process_time() - began_cpu_s
    return Newcomer(len(authors), taker.counters["entries_accepted"], num_received, num_sent, now - began, cpu_s)


def _turn(core: ReplicaCore, now: float) -> list[tuple[PeerId, Message]]:
    """Let a core do all that is due. Return the messages that it sends."""
    messages = core.messages_to_send(now)
    while core.get_timer() <= now:
        core.handle_timer(now)
        messages += core.messages_to_send(now)
    return messages


def memory_bytes(week: Week) -> int:
    """Return what a replica and its documents hold of the chains of `week`, read from a journal."""
    entries = [_encoder.encode(entry) for entry in week.entries()]
    tracemalloc.start()
    core = ReplicaCore(
        ReplicaConfig(state_week.SWARM),
        bytes(32),
        is_authentic=state_week.is_authentic,
        documents=DocumentStore(),
        is_member=lambda author: True,  # noqa: ARG005  the journal knows
        peer_id_of=peer_id_of,
        clock=HybridClock(lambda: state_week.START_MS + int(week.now * 1000)),
        rng=random.Random(1),
        now=0.0,
    )
    core.load(msgspec.msgpack.decode(entry, type=Envelope) for entry in entries)
    gc.collect()
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return held_bytes


def verified_per_s(week: Week) -> float:
    """Return how many signatures one core checks in a second."""
    entries = week.entries()[:2000]
    began = time.process_time()
    assert all(map(state_week.is_authentic, entries))
    return len(entries) / (time.process_time() - began)


def growth(sizes: list[Size]) -> tuple[Size, Size, float]:
    """Return a typical hour of the first day, one of the last, and by what share the second has more bytes."""
    first, last = (statistics.median_low([s.chain_bytes for s in part]) for part in (sizes[12:24], sizes[-12:]))
    pick = {size.chain_bytes: size for size in sizes}
    return pick[first], pick[last], last / first - 1


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=1000, help="whole replicas, and members that a newcomer hears of")
    parser.add_argument("--sample", type=int, default=100, help="members whose chains are followed for long")
    parser.add_argument("--hours", type=int, default=168, help="at least 24")
    parser.add_argument("--spreading-s", type=float, default=120.0, help="virtual seconds")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        week = Week(arguments.sample, Path(folder), arguments.seed, CHURN_PER_HOUR)
        week.run(arguments.hours)
    first, last, growth_share = growth(week.sizes)
    with tempfile.TemporaryDirectory() as folder:
        present = Week(arguments.peers, Path(folder), arguments.seed, CHURN_PER_HOUR)
        present.run(PRESENT_HOURS)
    joining = newcomer(present)
    spread = spreading(
        arguments.peers,
        arguments.spreading_s,
        statistics.mean(week.update_bytes),
        statistics.mean(week.checkpoint_bytes),
        arguments.seed,
    )
    figures = {
        "growth_percent": 100 * growth_share,
        "disk_bytes_per_member": week.disk_bytes / arguments.sample,
        "checked_and_applied_per_s": joining.entries / joining.cpu_s,
        "verified_per_s": verified_per_s(present),
        "memory_bytes_per_1000_members": 1000 * memory_bytes(present) / joining.members,
    }
    show(arguments.sample, first, last, spread, joining, figures)
    rows = {"first_day": asdict(first), "last_day": asdict(last), "spreading": asdict(spread)}
    print(json.dumps({"benchmark": "swarm_state", **rows, "newcomer": asdict(joining), **figures}))


def show(sample: int, first: Size, last: Size, spread: Spreading, joining: Newcomer, figures: dict[str, float]) -> None:
    """Print the table."""
    table = Table(title=f"The shared state of {spread.peers:,} members, {CHURN_PER_HOUR:.0%} of them others each hour")
    for heading in ("what", "measured", "remark"):
        table.add_column(heading)
    intervals = f"{spread.median_intervals:.1f}, worst {spread.worst_intervals:.1f} gossip intervals"
    rows = [
        ("a change reaches all", intervals, f"target {spread.target_intervals:.1f}; {spread.changes} changes"),
        ("sent for a change", f"{spread.bytes_per_change:,.0f} bytes per peer", "everything, comparisons as well"),
        ("sent by a member", f"{spread.bytes_per_hour / 1e6:.2f} MB per hour", "at the rate at which daemons write"),
        ("state on the wire", f"{last.chain_bytes / sample:,.0f} bytes per member", f"hour {last.hour}"),
        ("state on the disk", f"{figures['disk_bytes_per_member']:,.0f} bytes per member", "the journal"),
        ("documents alone", f"{last.document_bytes / sample:,.0f} bytes per member", "as texts"),
        ("growth", f"{figures['growth_percent']:+.1f} %", f"hour {first.hour} to {last.hour}; target: 10 % at most"),
        (
            "a newcomer",
            f"{joining.received_bytes / 1e6:.2f} MB",
            f"{joining.members} chains, {joining.entries} entries",
        ),
        ("  takes", f"{joining.cpu_s * 1000:,.0f} ms of a core", f"and {joining.network_s * 1000:,.0f} ms of waiting"),
        ("checked and applied", f"{figures['checked_and_applied_per_s']:,.0f} entries/s", "by a newcomer"),
        ("signatures alone", f"{figures['verified_per_s']:,.0f} /s", ""),
        ("memory", f"{figures['memory_bytes_per_1000_members'] / 1e6:.1f} MB per 1,000 members", "core and documents"),
    ]
    for row in rows:
        table.add_row(*row)
    Console().print(table)


if __name__ == "__main__":
    main()
