"""Finding out who is alive: how fast, how often wrong, at what cost: `python -m benchmarks.membership`.

Members with the swarm's default settings on a random 8-regular graph of links, in virtual time. A message takes 50 ms
and gets lost with the probability `--loss`, over links too (real links repeat what was lost: this is worse).

    quiet       nobody dies: messages and bytes that a member sends in a second, dials for pings to peers without a link
                in an hour, suspicions that were refuted, and live members that somebody took for dead
    detection   from a death until a live member leaves the dead one out of its graph, over all pairs of the two: half
                of them are killed (their kernel says so), half lose their power (nobody says anything)
    memory      what one member allocates to know all others, records with two addresses included
    join        processor time of a whole daemon without a trainer for one more member, among 1,000 and 10,000:
                signature, table, graph, links and address book; and a whole new graph

`python -m benchmarks.membership join` measures only the last part.

Prints a table and one JSON line. Never fails on a slow machine: it only measures.
"""

import argparse
import json
import random
import statistics
import tempfile
import time
import tracemalloc
from pathlib import Path

import msgspec
import structlog
import trio
import trio.testing
from rich.console import Console
from rich.table import Table

from peer.config.net_settings import DiscoverySettings
from peer.config.peer_file import ControlSettings, PeerFile, StoreSettings, SwarmSettings
from peer.config.swarm_file import LimitSettings, MembershipSettings, SwarmFile, swarm_id
from peer.core.membership.view import MembershipConfig, MembershipCore
from peer.core.messages import PeerId, PeerRecord, Records
from peer.daemon import Daemon
from peer.identity import Identity, peer_id_of, signed
from peer.node.addresses import ADDRESS_BOOK_PAUSE_S
from tests.core.membership.liveness import Liveness
from tests.doubles.memory_transport import MemoryNetwork
from topology.families import registry as families
from topology.registry import ComponentSpec

DEGREE = 8  # four neighbours in the graph, four others, as daemons have them
LATENCY_S = 0.05
WARM_UP_S = 10.0
DEATH_EVERY_S = 5.0
NUM_JOINS = 15
MOMENT_S = 0.001


def links(count: int, seed: int) -> list[list[int]]:
    """Return the links of each member."""
    names = [PeerId(f"{one:08}") for one in range(count)]
    graph = families.build("regular", {"degree": DEGREE}).build(names, seed)
    return [[int(other) for other in graph.neighbours(name)] for name in names]


def quiet(swarm: Liveness, for_s: float) -> dict[str, float]:
    """Measure while all members stay alive."""
    swarm.run(WARM_UP_S)
    swarm.sent.clear()
    swarm.num_bytes = swarm.num_dials = 0
    swarm.run(WARM_UP_S + for_s)
    member_s = len(swarm.cores) * for_s
    refuted = sum(core.counters["suspicions_refuted"] for core in swarm.cores)
    return {
        "messages_per_member_s": swarm.sent.total() / member_s,
        "bytes_per_member_s": swarm.num_bytes / member_s,
        "dials_per_member_hour": 3600 * swarm.num_dials / member_s,
        "refuted_per_member_hour": 3600 * refuted / member_s,
        "false_deaths_per_member_hour": 3600 * len(swarm.false_deaths) / member_s,
    }


def detection(swarm: Liveness, num_deaths: int) -> dict[str, float]:
    """Let members die one after the other."""
    began = swarm.queue.now
    died_at = {}
    for victim in range(num_deaths):
        died_at[victim] = swarm.queue.now
        (swarm.cut_power if victim % 2 else swarm.kill)(victim)
        swarm.run(swarm.queue.now + DEATH_EVERY_S)
    swarm.run(swarm.queue.now + 200)
    found = {victim: list(swarm.detected_s(victim, at).values()) for victim, at in died_at.items()}
    survivors = len(swarm.cores) - num_deaths
    figures: dict[str, float] = {"unnoticed": sum(survivors - len(times) for times in found.values())}
    for kind, rest in (("killed", 0), ("power", 1)):
        times = [time for victim, group in found.items() if victim % 2 == rest for time in group]
        figures |= {f"{kind}_median_s": statistics.median(times), f"{kind}_worst_s": max(times)}
    return figures | {"deaths_per_minute": 60 * num_deaths / (swarm.queue.now - began)}


def memory_bytes(count: int) -> int:
    """Return what one member allocates for `count` others."""
    places = ("/ip4/198.51.100.1/tcp/4001/p2p/", "/ip4/192.168.0.1/tcp/4001/p2p/")
    records = [
        PeerRecord(
            random.Random(one).randbytes(32),
            bytes(32),
            1,
            0,
            tuple(f"{place}{one:052}" for place in places),
            signature=bytes(64),
        )
        for one in range(count)
    ]
    frames = [msgspec.msgpack.encode(Records((record,))) for record in records]
    core = MembershipCore(
        MembershipConfig(bytes(32), max_members=count + 1),
        PeerRecord(b"o" * 32, bytes(32), 1, 0),
        own_id=PeerId("own"),
        sign=lambda message: bytes(64),  # noqa: ARG005
        verify=lambda author, message, signature: True,  # noqa: ARG005
        author_of=lambda record: PeerId(record.author.hex()),
        peer_id_of=lambda author: PeerId(author.hex()),
        rng=random.Random(1),
        now=0.0,
    )
    tracemalloc.start()
    for frame in frames:
        core.receive_message(msgspec.msgpack.decode(frame, type=Records), PeerId("x"), 0.0)
    core.messages_to_send(0.0)
    core.members()
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return allocated


def joins() -> dict[str, float]:
    """Measure a join in a small and in a large swarm, and a whole new graph of the large one."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    figures = {}
    for count in (1_000, 10_000):
        with tempfile.TemporaryDirectory() as folder:
            clock = trio.testing.MockClock(autojump_threshold=0)
            figures[f"join_among_{count}_ms"] = trio.run(join_ms, count, Path(folder), clock=clock)
    names = [PeerId(random.Random(one).randbytes(26).hex()) for one in range(10_000)]
    began = time.process_time()
    families.build("regular", {"degree": 4}).build(names, 1)
    return figures | {"new_graph_ms": 1000 * (time.process_time() - began)}


async def join_ms(count: int, folder: Path) -> float:
    """Return the processor time of a daemon that knows `count` members, for the record of one more."""
    rarely = MembershipSettings(probe_interval_s=3600)  # the others do not answer pings
    swarm = SwarmFile(
        name="join", task=ComponentSpec("digits-mlp"), membership=rarely, limits=LimitSettings(max_members=2 * count)
    )
    digest = swarm_id(swarm)
    own, *others = (Identity(number.to_bytes(32)) for number in range(count + NUM_JOINS))
    records = [signed(one, PeerRecord(one.public_key, digest, 1, 0, (f"/memory/{one.peer_id}",))) for one in others]
    peer = PeerFile(
        swarm=SwarmSettings(file=folder / "swarm.toml", card=folder / "membership.json"),
        discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
        store=StoreSettings(folder=folder / "state"),
        control=ControlSettings(socket=folder / "control.sock"),
    )
    daemon = Daemon(peer, swarm, own, MemoryNetwork().transport("own", own.peer_id), None)
    membership = daemon.node.membership

    async def receive(news: list[PeerRecord]) -> float:
        """Return the time for the news. The daemon reacts at once, and again after the pause of its address book."""
        at, began = trio.current_time(), time.process_time()
        for record in news:
            membership.receive_message(Records((record,)), peer_id_of(record.author), at)
        daemon.node.flush()
        await trio.sleep(MOMENT_S)
        at_once_s = time.process_time() - began
        await trio.sleep_until(at + ADDRESS_BOOK_PAUSE_S - MOMENT_S)
        began = time.process_time()
        await trio.sleep(2 * MOMENT_S)
        later_s = time.process_time() - began
        time.sleep(0.05)  # noqa: ASYNC251  a thread may be writing the address book, in real time
        await trio.sleep(MOMENT_S)
        return 1000 * (at_once_s + later_s)

    async with trio.open_nursery() as nursery:
        await nursery.start(daemon.run)
        membership.update_own(trains=True)  # only such a device computes the graph
        await receive(records[:-NUM_JOINS])
        times = [await receive([record]) for record in records[-NUM_JOINS:]]
        assert len(daemon.node.graph) == count + NUM_JOINS
        nursery.cancel_scope.cancel()
    return statistics.median(times)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", nargs="?", choices=["join"], help="default: all")
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--loss", type=float, default=0.05)
    parser.add_argument("--quiet-s", type=float, default=600.0, help="virtual seconds without a death")
    parser.add_argument("--deaths", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    figures = joins()
    if arguments.part is None:
        swarm = Liveness(
            links(arguments.members, arguments.seed), seed=arguments.seed, latency_s=LATENCY_S, loss=arguments.loss
        )
        figures |= quiet(swarm, arguments.quiet_s) | detection(swarm, arguments.deaths)
        figures |= {"memory_bytes": memory_bytes(arguments.members)}
    table = Table(title=f"Membership of {arguments.members:,}, {arguments.loss:.0%} of all messages lost")
    for heading in ("figure", "value"):
        table.add_column(heading, justify="right")
    for name, value in figures.items():
        table.add_row(name, f"{value:,.4g}" if value < 1000 else f"{value:,.0f}")
    Console().print(table)
    rounded = {name: float(f"{value:.4g}") for name, value in figures.items()}
    print(json.dumps({"benchmark": "membership", "members": arguments.members, "loss": arguments.loss, **rounded}))


if __name__ == "__main__":
    main()
