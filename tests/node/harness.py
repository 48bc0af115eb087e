"""Whole peers without libp2p, torch and processes: real cores, node, links and files over a memory network.

The 'model' of a peer is one number in a file of four bytes; training adds one to it, mixing takes the mean. Time is
virtual (`autojump_clock`), so files are read in the calling task.
"""

import hashlib
import math
import random
import re
import statistics
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from aggregation.sites import UNWEIGHTED, Weighting
from peer.core.membership.view import MembershipConfig
from peer.core.messages import Hello, Manifest
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.hops import HopCore
from peer.core.rounds.influence import ModelWeight
from peer.core.rounds.snapshots import ExchangeConfig
from peer.errors import StoreError, TrainerError
from peer.identity import Identity, is_authentic, peer_id_of, signed
from peer.learning.shell import LearningLoop
from peer.net.link import LinkSettings
from peer.net.links import Links
from peer.node.node import Node, new_membership
from peer.store.content import ContentStore, Describe
from peer.store.dag import sign_root
from peer.train.client.requests import (
    Mixed,
    SavedCheckpoint,
    Slot,
    SnapshotVerdict,
    SnapshotWritten,
    TrainerOpened,
    TrainerRequest,
)
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport
from tests.node.in_memory import new_node
from tests.node.round_loops import round_loop
from tests.waiting import until
from topology.families.hops import Hops

SWARM = b"s" * 32
SPACE = b"p" * 32


@dataclass
class ScriptedExecutor:
    """An executor whose failures a test writes down: `fail["train"] = [error, None, error]`, one entry a call."""

    folder: Path
    value: float = 0.0
    first_round: int = 0
    open_s: float = 0.0
    train_s: float = 1.0
    fail: dict[str, list[Exception | None]] = field(default_factory=dict)
    refuse: dict[bytes, str] = field(default_factory=dict)  # author -> reason
    calls: list[str] = field(default_factory=list)
    mixed_values: list[float] = field(default_factory=list)
    is_busy: bool = False
    accuracy_at: Callable[[int], float] = lambda _round: 0.5

    async def open(self) -> TrainerOpened:
        self._enter("open")
        if self.open_s:
            await trio.sleep(self.open_s)
        return TrainerOpened(SPACE, 1, 4, 10, self.first_round, 0, "none", self.first_round > 0, 0.0)

    async def do[A](self, request: TrainerRequest[A]) -> A:
        """Have it answered by the method of its name, `train_from` for `TrainFrom`."""
        method = re.sub(r"(?<=.)(?=[A-Z])", "_", type(request).__name__).lower()
        answer: A = await getattr(self, method)(*msgspec.structs.astuple(request))
        return answer

    async def train(self, round: int, site: Weighting = UNWEIGHTED) -> SnapshotWritten:
        self._enter("train")
        self.is_busy = True
        try:
            await trio.sleep(self.train_s)
        finally:
            self.is_busy = False
        self.value += 1.0
        return self._written()

    async def write_snapshot(self) -> SnapshotWritten:
        self._enter("snapshot")
        return self._written()

    def _written(self, value: float | None = None) -> SnapshotWritten:
        data = struct.pack("<f", self.value if value is None else value)
        path = self.folder / f"own-{len(self.calls)}"
        path.write_bytes(data)
        return SnapshotWritten(path, hashlib.sha256(data).digest(), 4, 1, loss=0.0, accuracy=0.5)

    async def check_snapshot(self, path: Path, manifest: Manifest | None = None) -> SnapshotVerdict:
        assert not self.is_busy, "executor calls come one at a time"
        self._enter("admit")
        if manifest is None:
            return SnapshotVerdict("" if struct.unpack("<f", path.read_bytes())[0] < math.inf else "not_finite")
        assert path.stat().st_size == manifest.size_bytes
        return SnapshotVerdict(self.refuse.get(manifest.author, ""))

    async def mix(
        self,
        round: int,
        next_round: int,
        degree: int,
        slots: Sequence[Slot],
        site: Weighting = UNWEIGHTED,
        has_more_hops: bool = False,
        keeps_model: bool = False,
    ) -> Mixed:
        self._enter("mix")
        values = [struct.unpack("<f", slot.path.read_bytes())[0] for slot in slots]
        self.value = (self.value + sum(values)) / (1 + len(values))
        self.mixed_values.append(self.value)
        weights = {peer_id_of(slot.manifest.author): ModelWeight(*[1 / (1 + len(slots))] * 2) for slot in slots}
        return Mixed(
            next_round, len(slots), self.accuracy_at(round), 0.0, saved=SavedCheckpoint(next_round), weights=weights
        )

    async def adopt(self, path: Path, round: int) -> Mixed:
        self._enter("adopt")
        self.value = struct.unpack("<f", path.read_bytes())[0]
        return Mixed(round, 1, 0.5, 0.0, saved=SavedCheckpoint(round))

    async def train_from(self, path: Path, round: int, site: Weighting) -> SnapshotWritten:
        self.value = struct.unpack("<f", path.read_bytes())[0]
        return await self.train(round)

    async def average_models(self, paths: Sequence[Path], weights: Sequence[float] = ()) -> SnapshotWritten:
        self._enter("average")
        values = [struct.unpack("<f", path.read_bytes())[0] for path in paths]
        return self._written(statistics.fmean(values, weights or None))

    def hurry(self) -> None:
        """Nothing here makes way."""

    async def over(self) -> None:
        """No script is here."""

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()
        self.calls.append("aclose")

    def _enter(self, call: str) -> None:
        self.calls.append(call)
        planned = self.fail.get(call, [])
        if planned and (error := planned.pop(0)) is not None:
            raise error


@dataclass
class InProcessPeer:
    """One peer of the memory swarm."""

    name: str
    identity: Identity
    transport: MemoryTransport
    links: Links
    node: Node
    learning: Any  # a `peer.learning.shell.LearningLoop`
    executor: ScriptedExecutor
    store: ContentStore
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    @property
    def exchange(self) -> ExchangeCore:
        assert self.learning.exchange is not None
        return self.learning.exchange.core

    def change_loop(self, **settings) -> None:
        """Before the start, build the loop again with other arguments of `round_loop`."""
        self.learning = self.learning.changed(**settings)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.transport.run)
                self.node.membership.update_own(addresses=tuple(self.transport.addresses()))
                await nursery.start(self.links.run)
                await nursery.start(self.node.run)
                task_status.started()
                nursery.start_soon(self.learning.supervisor.run.run)
                await self.learning.run()


class MemorySwarm:
    """Makes peers; the first one's address is what all others are told."""

    family: tuple[str, dict[str, object]] = ("complete", {})
    hops: Hops | None = None

    def __init__(self, folder: Path, nursery: trio.Nursery, **exchange: object) -> None:
        self.network = MemoryNetwork()
        self.peers: dict[str, InProcessPeer] = {}
        self._folder, self._nursery = folder, nursery
        self._exchange = {"deadline_s": 20.0, "max_model_bytes": 1000, **exchange}

    def make(
        self,
        name: str,
        *,
        start_members: int = 1,
        incarnation: int = 1,
        interval_s: float = 0.0,
        executor: ScriptedExecutor | None = None,
    ) -> InProcessPeer:
        identity = Identity(name.encode().ljust(32, b"."))
        folder = self._folder / name
        folder.mkdir(exist_ok=True)
        executor = executor or ScriptedExecutor(folder, value=float(len(self.peers)))
        transport = self.network.transport(name, identity.peer_id)
        rng = random.Random(name)
        links = Links(transport, Hello(SWARM), rng, LinkSettings(keepalive_s=5.0))
        membership = new_membership(
            identity,
            MembershipConfig(SWARM, probe_interval_s=1.0, probe_timeout_s=0.5),
            incarnation,
            random.Random(f"{name}/membership"),
        )
        store = ContentStore(folder / "content", max_bytes=1 << 30)
        node = new_node(transport, links, membership, store, *self.family)
        node.announce_starting()
        learning = self._learning(node, executor, identity, incarnation, start_members, interval_s)
        peer = InProcessPeer(name, identity, transport, links, node, learning, executor, store)
        self.peers[name] = peer
        return peer

    def _learning(
        self,
        node: Node,
        executor: ScriptedExecutor,
        identity: Identity,
        incarnation: int,
        start_members: int,
        interval_s: float,
    ) -> LearningLoop:
        rng = random.Random(identity.peer_id)
        hops = self.hops
        new_core = ExchangeCore if hops is None else partial(HopCore, site=Weighting)
        return round_loop(
            node,
            executor,
            make_core=lambda opened: new_core(
                ExchangeConfig(SWARM, opened.space, **self._exchange),  # type: ignore[arg-type]
                first_gossip_step=opened.round,
                is_authentic=lambda manifest, sender: peer_id_of(manifest.author) == sender and is_authentic(manifest),
                rng=rng,
            ),
            describe=describer(identity),
            sign=_signer(identity, incarnation),
            plan=hops and (lambda: hops.plan(node.membership.learners(), 0, identity.peer_id)),
            start_members=start_members,
            interval_s=interval_s,
            expects_others=bool(self.peers),
            rng=rng,
        )

    async def start(self, peer: InProcessPeer) -> InProcessPeer:
        await self._nursery.start(peer.run)
        others = [other for other in self.peers.values() if other is not peer]
        if others:
            peer.links.add_bootstrap(others[0].transport.addresses()[:1])
        return peer

    async def start_all(self, names: str, **options: int) -> list[InProcessPeer]:
        return [await self.start(self.make(name, start_members=len(names), **options)) for name in names]

    async def until(self, condition: Callable[[], bool], *, within_s: float = 300.0) -> None:
        """Let virtual time pass until the condition holds."""
        await until(condition, within_s=within_s, every_s=0.05)

    async def until_round(self, round: int, *peers: InProcessPeer) -> None:
        waited_for = peers or tuple(self.peers.values())
        await self.until(
            lambda: all(p.learning.exchange is not None and p.exchange.gossip_step >= round for p in waited_for)
        )


def describer(identity: Identity) -> Callable[[SnapshotWritten, int], Describe]:
    return lambda trained, round: (
        lambda outline: sign_root(identity, msgspec.structs.replace(outline, kind="snapshot", round=round))
    )


def _signer(identity: Identity, incarnation: int) -> Callable[[SnapshotWritten, int, int], Manifest]:
    count = 0

    def sign(trained: SnapshotWritten, round: int, degree: int) -> Manifest:
        nonlocal count
        count += 1
        return signed(
            identity,
            Manifest(
                SWARM,
                SPACE,
                identity.public_key,
                seq=incarnation * 1000 + count,
                round=round,
                steps=trained.steps,
                samples=10,
                degree=degree,
                size_bytes=trained.size_bytes,
                sha256=trained.sha256,
            ),
        )

    return sign


@asynccontextmanager
async def memory_swarm(folder: Path, **exchange: object) -> AsyncIterator[MemorySwarm]:
    """Yield a swarm whose peers all end with the block."""
    async with trio.open_nursery() as nursery:
        yield MemorySwarm(folder, nursery, **exchange)
        nursery.cancel_scope.cancel()


__all__ = ["InProcessPeer", "MemorySwarm", "ScriptedExecutor", "StoreError", "TrainerError", "memory_swarm"]
