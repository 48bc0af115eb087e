"""Random worlds of whole devices in virtual time. A seed draws the swarm file, the devices and their faults.

    python -m tests.node.worlds 1000          play the seeds 0 .. 999
    python -m tests.node.worlds --seed 17     play one

Each device runs the real `Daemon` and trainer. Network and clock are virtual. `FAULTS` lists the faults.
Devices differ in size and speed. One world in `LONG_EVERY` has enough rounds to leave a member out.

Invariants:
- every surviving device finishes;
- every online member counts in its neighbours' models, or is named in their warnings;
- after a merge or under MoDeST, all surviving devices have the same model;
- a checkpoint that a device reported as saved survives each crash;
- no crash damages a checkpoint, a record or a file of the content store.
"""

import contextlib
import dataclasses
import errno
import math
import os
import random
import shutil
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import structlog
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from peer.config.net_settings import DiscoverySettings
from peer.config.peer_file import (
    AttackerSettings,
    ControlSettings,
    DataSettings,
    IdentitySettings,
    PeerFile,
    StoreSettings,
    SwarmSettings,
    TrainSettings,
)
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.core.merge.group import GroupConfig
from peer.core.rounds.influence import RECENT_ROUNDS
from peer.daemon import Daemon
from peer.errors import StoreError, TrainerError
from peer.identity import Identity
from peer.learning.shell import LearningLoop
from peer.learning.trainer_setup import train_config
from peer.net.transport import inline
from peer.state.shared_state import WallClock
from peer.store import content_objects
from peer.store.content import ContentStore
from peer.store.content_index import EXCHANGE, newest_for
from peer.store.snapshots import SnapshotStore
from peer.system.atomic import Disk
from peer.train.client.event_requests import ContinueSteps
from peer.train.client.requests import AnyRequest, Mix, Train, TrainFrom, WriteSnapshot
from peer.train.trainer import checkpoint
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport
from tests.scheduler import seeded_scheduler
from topology.registry import ComponentSpec

PROTOCOLS = {  # protocol, algorithm, sampler
    "rounds": (ComponentSpec("rounds"), "gossip", "static"),
    "merge": (ComponentSpec("rounds", {"group": True}), "gossip", "static"),
    "secret merge": (ComponentSpec("rounds", {"group": True, "secret": True}), "gossip", "static"),
    "modest": (ComponentSpec("modest", {"sample": 2}), "gossip", "static"),
    "pairs": (ComponentSpec("pairs"), "ad-psgd", "static"),
    "pushes": (ComponentSpec("pushes"), "push-sum", "static"),
    "public copies": (ComponentSpec("rounds"), "choco", "static"),
    "overlap": (ComponentSpec("rounds", {"overlap": 0.5}), "gossip", "static"),
    "changing partners, merge": (ComponentSpec("rounds", {"group": True}), "gossip", "graph-matching"),
}
FAULTS = {
    "kill": "the daemon is killed, and starts again",
    "kill in a write": "the same, between two system calls of a write",
    "power cut": "the same, and all files that were not forced to the disk lose half of their bytes",
    "gone": "the device is killed for good; one at most",
    "trainer dies": "the trainer dies in its next request, before or after the work",
    "disk full": "all writes fail for a while",
    "disk error": "all calls of fsync fail for a while",
    "clock jumps": "the wall clock jumps by up to a year, forward or back",
    "cut": "two devices cannot reach each other for a while",
    "offline": "the device reaches no other for a while",
}
PATIENCE_S = 900.0
"""Seconds that a world has to finish."""
LONG_EVERY, LONG_ROUNDS = 8, 30
YEAR_S = 365 * 86_400.0

running: ContextVar[Device] = ContextVar("running")
"""The device that the current task belongs to."""


@dataclass(frozen=True)
class Fault:
    """At this time something happens to a device, or to the link between two."""

    at_s: float
    kind: str
    device: int
    other: int = 0
    for_s: float = 0.0
    number: int = 0
    """Chooses among the variants of the fault: the system call, the size of the jump."""


@dataclass(frozen=True)
class Plan:
    """What a seed draws."""

    seed: int
    swarm: SwarmFile
    speeds: Sequence[float]
    """Seconds that each device takes for a round of local steps."""
    latency_s: float
    faults: Sequence[Fault]
    data: Sequence[DataSettings]


def drawn(seed: int) -> Plan:
    """Return the world of a seed."""
    rng = random.Random(seed)
    protocol, algorithm, sampler = list(PROTOCOLS.values())[seed % len(PROTOCOLS)]
    count, total = rng.randint(3, 5), rng.randint(1, 4)
    speeds = [rng.uniform(0.5, 3.0) for _ in range(count)]
    faults: list[Fault] = []
    for _ in range(rng.randint(1, 4)):
        device, other = rng.sample(range(count), 2)
        kind = rng.choice([kind for kind in FAULTS if kind != "gone" or all(one.kind != kind for one in faults)])
        at_s = rng.uniform(0.0, total * max(speeds) + 5.0)  # most faults hit the rounds or the merge
        faults.append(Fault(at_s, kind, device, other, rng.uniform(0.0, 20.0), rng.randrange(24)))
    if protocol.params.get("secret") and count == 3:  # two survivors rightly never merge
        faults = [dataclasses.replace(fault, kind="kill") if fault.kind == "gone" else fault for fault in faults]
    survivors = count - any(fault.kind == "gone" for fault in faults)
    swarm = SwarmFile(
        name="world",
        seed=seed,
        task=ComponentSpec("digits-mlp", {"hidden": 4}),
        topology=ComponentSpec(rng.choice(("complete", "ring"))),
        protocol=protocol,
        sampler=ComponentSpec(sampler),
        method=MethodSettings(algorithm=ComponentSpec(algorithm), batch_size=256),
        rounds=RoundSettings(total=total, deadline_s=5.0, quorum=rng.choice((0.5, 1.0)), start_members=survivors),
    )
    latency_s = rng.choice((0.0, 0.05, 0.5))
    data = [DataSettings(how="iid", of=rng.choice((6, 8, 60, 200)), index=index) for index in range(count)]
    if rng.random() < 0.5:
        swarm = _changed(swarm, method={"site_weights": "rows"}, rounds={"max_wait_s": rng.choice((0.0, 60.0))})
    plan = Plan(seed, swarm, speeds, latency_s, sorted(faults, key=lambda fault: fault.at_s), data)
    return _long(plan, rng) if seed % LONG_EVERY == LONG_EVERY - 1 else plan


def _long(plan: Plan, rng: random.Random) -> Plan:
    """Return the plan with many rounds of plain gossip, perhaps with a robust rule, and with one slow device."""
    mixer = rng.choice((ComponentSpec("linear"), ComponentSpec("linear"), ComponentSpec("nna", {"f": 1})))
    swarm = _changed(
        plan.swarm, method={"algorithm": ComponentSpec("gossip"), "mixer": mixer}, rounds={"total": LONG_ROUNDS}
    )
    swarm = replace(swarm, protocol=ComponentSpec("rounds"), sampler=ComponentSpec("static"))
    speeds = [rng.choice((8.0, 20.0, 40.0)), *(3.0 + speed for speed in plan.speeds[1:])]
    return dataclasses.replace(plan, swarm=swarm, speeds=speeds)


def _changed(swarm: SwarmFile, **tables: dict[str, Any]) -> SwarmFile:
    return replace(swarm, **{name: replace(getattr(swarm, name), **values) for name, values in tables.items()})


class Worker(InlineExecutor):
    """The daemon's trainer, whose local steps take time."""

    steps_s = 0.0
    has_more_hops = False
    dies: str = ""  # "before" or "after" its next request

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self.mixes: list[dict[str, float]] = []  # the weight of each author

    async def do(self, request: AnyRequest) -> Any:
        if isinstance(request, Train | TrainFrom | ContinueSteps) and not self.has_more_hops:
            await trio.sleep(self.steps_s)
        dies, self.dies = self.dies, ""
        answer = await super().do(request) if dies != "before" else None
        if dies:
            self._trainer = None
            raise TrainerError("killed by signal 9")
        if isinstance(request, Mix):
            self.has_more_hops = request.has_more_hops
            self.mixes.append({peer: weighed.got for peer, weighed in answer.weights.items()})
        return answer


class InlineThread:
    """Writes a checkpoint at once, and sends no signs of life, because time is virtual."""

    def __init__(self, target: Any, name: str, daemon: bool = False) -> None:
        self.start = self.join if daemon else target

    def is_alive(self) -> bool:
        return False

    def join(self) -> None:
        pass


def peer_file(name: str, folder: Path, known: Sequence[str]) -> PeerFile:
    """Return the settings of a device that finds others only at the `known` addresses."""
    return PeerFile(
        identity=IdentitySettings(name=name, key=folder / "identity.key"),
        swarm=SwarmSettings(file=folder / "swarm.toml", card=folder / "membership.json", bootstrap=known),
        discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
        control=ControlSettings(socket=folder.with_suffix(".sock")),
        store=StoreSettings(folder=folder / "state"),
    )


@dataclass
class Device:
    """One device over all its lives; its folder is what stays."""

    index: int
    folder: Path
    plan: Plan
    network: MemoryNetwork
    identity: Identity
    daemon: Daemon | None = None
    """None while the device does not run."""
    transport: MemoryTransport | None = None
    worker: Worker | None = None
    away_s: float = 0.0
    is_gone: bool = False
    wall_offset_s: float = 0.0
    failing: list[Fault] = field(default_factory=list)
    """Faults of the disk that last now."""
    doom: Fault | None = None
    """A kill that waits for its system call."""
    num_calls: int = 0
    not_forced: set[int] = field(default_factory=set)
    """Inodes of files that a power cut would damage."""
    num_boots: int = 0
    saved_round: int = 0
    """What the device reported as saved before it was killed."""
    num_lives: int = 0
    attack: AttackerSettings = field(default_factory=AttackerSettings)
    train: TrainSettings = field(default_factory=lambda: TrainSettings(checkpoint_every_s=0.0))
    store_limits: StoreSettings = field(default_factory=StoreSettings)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    @property
    def name(self) -> str:
        return f"device-{self.index}"

    @property
    def state(self) -> Path:
        return self.folder / "state"

    @property
    def learning(self) -> LearningLoop | None:
        return self.daemon and self.daemon.current.learning

    @property
    def peer(self) -> PeerFile:
        others = [f"/memory/device-{index}" for index in range(len(self.plan.speeds)) if index != self.index]
        return replace(
            peer_file(self.name, self.folder, others),
            store=replace(self.store_limits, folder=self.state),
            data=self.plan.data[self.index],
            train=self.train,
            attack=self.attack,
        )

    @property
    def is_done(self) -> bool:
        return self.learning is not None and self.learning.progress.state == "done"

    async def run(self) -> None:
        """Live, again after each kill."""
        running.set(self)
        while not self.is_gone:
            self.num_lives += 1
            try:
                with trio.CancelScope() as self.scope:
                    await self._live()
            except StoreError:  # the daemon cannot start, and its service tries again
                assert self.failing
                self.away_s = 5.0
            if self._left.exists():
                shutil.rmtree(self.folder)
                self._left.rename(self.folder)
            await trio.sleep(self.away_s)

    @property
    def _left(self) -> Path:
        return self.folder.with_suffix(".left")

    def on_disk_call(self, name: str) -> None:
        """Kill the device or raise `OSError`, if a fault is due before this call of `Disk`."""
        self.num_calls += 1
        if self.doom is not None and self.num_calls > self.doom.number:
            doom, self.doom = self.doom, None
            self.kill(doom.for_s, power_cut=doom.kind == "power cut")
        for fault in self.failing:
            if fault.kind == "disk full" and name in ("write", "write_at", "allocate"):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            if fault.kind == "disk error" and name in ("fsync", "fsync_folder"):
                raise OSError(errno.EIO, os.strerror(errno.EIO))

    def kill(self, away_s: float, *, power_cut: bool = False) -> None:
        """End the process as SIGKILL does: nothing is written or sent after this."""
        if self.learning is None or self.transport is None:
            return
        self.away_s, self.saved_round = away_s, self.learning.progress.saved_round or 0
        shutil.copytree(self.folder, self._left, ignore=shutil.ignore_patterns("script-sockets"))
        if power_cut:
            self.num_boots += 1
            for path in self.folder.rglob("*"):
                if path.is_file() and path.stat().st_ino in self.not_forced:
                    os.truncate(self._left / path.relative_to(self.folder), path.stat().st_size // 2)
        self.transport.vanish("the process was killed")
        self.daemon = self.transport = None
        self.scope.cancel()

    async def _live(self) -> None:
        peer, swarm = self.peer, self.plan.swarm
        self.not_forced.clear()
        self.worker = Worker(train_config(peer, swarm, self.identity))
        self.worker.steps_s = self.plan.speeds[self.index]
        transport = self.network.transport(self.name, self.identity.peer_id)
        clock = WallClock(is_synced=lambda: False)
        daemon = Daemon(peer, swarm, self.identity, transport, self.worker, offload=inline, wall_clock=clock)
        self._check_files(daemon.store)
        async with trio.open_nursery() as nursery:
            await nursery.start(daemon.run)
            self.daemon, self.transport = daemon, transport

    def _check_files(self, store: ContentStore) -> None:
        assert not (damaged := store.verify().damaged), f"{self.name}: {damaged}"
        snapshots = SnapshotStore(self.state / "snapshots", max_bytes=1 << 30)
        newest = snapshots.newest_intact("checkpoint")
        assert snapshots.num_damaged == 0, f"{self.name}: a checkpoint is damaged"
        saved = newest.header.round if newest is not None else 0
        if self.plan.swarm.protocol.name == "modest":  # it saves the model that the next round begins with
            saved = max([0, *(one.root.round - 1 for one in store.objects() if newest_for(EXCHANGE) in one.pins)])
        assert saved >= self.saved_round, f"{self.name}: saved round {self.saved_round}, found {saved}"

    async def result(self) -> bytes:
        """Return the model that the device ended with."""
        assert self.learning is not None
        if self.plan.swarm.protocol.name == "modest":
            return self.learning.exchange.core.newest.digest
        return (await self.learning.supervisor.retry_until_done(WriteSnapshot())).path.read_bytes()


async def play(plan: Plan, folder: Path) -> list[Device]:
    """Play a world by a virtual clock, and return its survivors. A broken invariant raises `AssertionError`."""
    network = MemoryNetwork(lambda one, other: plan.latency_s)
    devices = [
        Device(index, folder / str(index), plan, network, Identity(f"{plan.seed}/{index}".encode().ljust(32, b".")))
        for index in range(len(plan.speeds))
    ]
    async with trio.open_nursery() as nursery:
        for device in devices:
            nursery.start_soon(device.run)
        async with trio.open_nursery() as faults:
            for fault in plan.faults:
                faults.start_soon(happen, fault, devices, network)
        survivors = [device for device in devices if not device.is_gone]
        while True:
            problem = await _problem(plan, survivors)
            if not problem or trio.current_time() >= PATIENCE_S + plan.swarm.rounds.total * max(plan.speeds):
                break
            await trio.sleep(max(1.0, trio.current_time() / 10))
        assert not problem, problem
        unnamed = {device.name: _left_out_unnamed(device, survivors) for device in survivors}
        assert not any(unnamed.values()), f"left out without a warning: {unnamed}"
        set_aside = [path for device in devices for path in device.state.rglob("*.damaged*")]
        assert not set_aside, f"a crash has damaged {set_aside}"
        nursery.cancel_scope.cancel()
    return survivors


async def _problem(plan: Plan, devices: list[Device]) -> str:
    """Return why the world is not over yet; empty if it is."""
    waiting = {
        device.name: device.learning and (device.learning.progress.state, device.learning.progress.waiting_for)
        for device in devices
        if not device.is_done
    }
    if waiting:
        return f"not finished: {waiting}"
    for device in devices:
        device.doom = None
    results: dict[bytes, list[str]] = {}
    if plan.swarm.protocol.params.get("group") or plan.swarm.protocol.name == "modest":
        for device in devices:
            results.setdefault(await device.result(), []).append(device.name)
    return f"different results: {list(results.values())}" if len(results) > 1 else ""


def _left_out_unnamed(device: Device, online: list[Device]) -> list[str]:
    """Return the neighbours that have less than half of their share in the trainer's last mixes, and no warning."""
    mixes, swarm = device.worker.mixes[-RECENT_ROUNDS:], device.plan.swarm
    if len(mixes) < RECENT_ROUNDS or swarm.topology.name == "hops":  # there, most models arrive within sums
        return []
    warnings = " ".join(notice.says for notice in device.daemon.notices.all())
    neighbours = [one for one in online if one.identity.peer_id in device.learning.exchange.core.neighbours]
    by_rows = swarm.method.site_weights == "rows" and swarm.method.mixer.name == "linear"
    is_complete = len(neighbours) == len(online) - 1
    sizes = {one.name: one.learning.progress.samples if by_rows and is_complete else 1 for one in (device, *neighbours)}
    got = {one.name: sum(mix.get(one.identity.peer_id, 0.0) for mix in mixes) / len(mixes) for one in neighbours}
    return [name for name in got if got[name] < 0.45 * sizes[name] / sum(sizes.values()) and name not in warnings]


async def happen(fault: Fault, devices: Sequence[Device], network: MemoryNetwork) -> None:
    """Wait for the time of a fault, and cause it."""
    device = devices[fault.device]
    await trio.sleep_until(fault.at_s)
    match fault.kind:
        case "kill":
            device.kill(fault.for_s)
        case "gone":
            device.is_gone = True
            device.kill(math.inf)
        case "kill in a write" | "power cut":
            device.doom, device.num_calls = fault, 0
        case "trainer dies" if device.worker is not None:
            device.worker.dies = ("before", "after")[fault.number % 2]
        case "clock jumps":
            device.wall_offset_s = (-1) ** fault.number * YEAR_S / 2 ** (fault.number // 2)
        case "disk full" | "disk error":
            device.failing.append(fault)
            await trio.sleep(fault.for_s)
            device.failing.remove(fault)
        case "cut" | "offline":
            others = [devices[fault.other]] if fault.kind == "cut" else [one for one in devices if one is not device]
            for other in others:
                network.cut(device.name, other.name)
            await trio.sleep(fault.for_s)
            for other in others:
                network.mend(device.name, other.name)


def _faulty(name: str) -> Any:
    """Return the method `name` of `Disk`, with the faults of the device that calls it."""
    call = getattr(Disk, name)

    def faulty(disk: Disk, first: Any, *others: Any) -> Any:
        if (device := running.get(None)) is not None:
            device.on_disk_call(name)
            if name in ("write", "write_at"):
                device.not_forced.add(os.fstat(first).st_ino)
            elif name == "fsync":
                device.not_forced.discard(os.fstat(first).st_ino)
        return call(disk, first, *others)

    return faulty


@contextlib.contextmanager
def _virtual_machines(seed: int) -> Iterator[None]:
    """Give each device its disk, wall clock and boot id. Make the order of trio's tasks follow from the seed."""
    began_s = time.time()

    def wall_s() -> float:
        device = running.get(None)
        return began_s + (trio.current_time() + device.wall_offset_s if device is not None else 0.0)

    calls = ("create", "write", "allocate", "write_at", "fsync", "replace", "fsync_folder")
    with (
        patch.multiple(Disk, **{name: _faulty(name) for name in calls}),
        patch.multiple(time, time=wall_s, time_ns=lambda: int(wall_s() * 1e9)),
        patch.object(content_objects, "_BOOT_ID", SimpleNamespace(read_text=lambda: f"boot {running.get().num_boots}")),
        patch.object(checkpoint, "threading", SimpleNamespace(Thread=InlineThread, Event=threading.Event)),
        patch("peer.learning.factory.GroupConfig", partial(GroupConfig, forget_s=120.0)),  # an hour takes too long
        seeded_scheduler(seed),
    ):
        yield


class Family(NamedTuple):
    """A kind of worlds. `module` plays its seeds."""

    module: str
    drawn: Callable[[int], Plan]
    play: Callable[[Plan, Path], Awaitable[list[Any]]]


PLAIN = Family("tests.node.worlds", lambda seed: drawn(seed), play)  # tests replace `drawn`


def played(plan: Plan, family: Family = PLAIN) -> list[Device]:
    """Play a world in a folder of its own, and return its survivors."""
    with tempfile.TemporaryDirectory() as folder, _virtual_machines(plan.seed):
        return trio.run(partial(family.play, plan, Path(folder)), clock=MockClock(autojump_threshold=0.0))


def play_seed(seed: int, family: Family = PLAIN) -> None:
    """Play the world of a seed; a failure names the command that repeats it."""
    try:
        played(family.drawn(seed), family)
    except BaseException as error:
        error.add_note(f"to play it again: python -m {family.module} --seed {seed}")
        raise


def main(arguments: list[str], family: Family = PLAIN) -> int:
    """Play seeds; return how many failed."""
    if arguments[:1] == ["--seed"]:
        print(family.drawn(int(arguments[1])))
        play_seed(int(arguments[1]), family)
        return 0
    return count_failures(range(int(arguments[0])), partial(play_seed, family=family))


def count_failures(seeds: Sequence[int], play: Callable[[int], None]) -> int:
    """Play the seeds without a log, print each failure, and return their number."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    began, failed = time.perf_counter(), 0
    for seed in seeds:
        try:
            play(seed)
        except Exception:
            failed += 1
            traceback.print_exc()
    print(f"{len(seeds) - failed} passed, {failed} failed in {time.perf_counter() - began:.0f} s")
    return failed


if __name__ == "__main__":
    sys.exit(min(1, main(sys.argv[1:])))
