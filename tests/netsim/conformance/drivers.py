"""One scenario under two drivers: the heap of virtual time, and trio with a virtual clock and the memory transport.

Under trio everything is the daemon's own: node, links, learning loop, membership, fetching and serving of snapshots,
and a real trainer per peer. Under the heap the shells are the simulator's. The exchange core and the trainers are the
same in both, and so must be what is mixed with what, when, and every bit of every model.

A peer's transcript has a line per mixing event:
    round -> next round at time: author@round(age) ..., met quorum or deadline
"""

import hashlib
import itertools
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import trio

from netsim.distributions import draw
from netsim.distributions import registry as distributions
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.model_interface import ReceivedSlot, Version
from netsim.virtual.world import World
from peer.config.components import codec_name
from peer.config.peer_file import DataSettings, TrainSettings
from peer.config.protocols import Rounds, mixes_in_step, protocols
from peer.core.membership.view import MembershipConfig
from peer.core.messages import Hello, Manifest, PeerId
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.snapshots import ExchangeConfig, ExchangeEvent, RoundReady
from peer.identity import Identity, is_authentic, peer_id_of, signed
from peer.learning.parts.endings import Freeze
from peer.learning.protocols.merge import GroupMergeShell
from peer.learning.protocols.round_partners import RoundPartners
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.link import LinkSettings
from peer.net.links import Links
from peer.node.node import Node, new_membership
from peer.planning.checks import overlap_of
from peer.store.content import ContentStore
from peer.store.dag import sign_root
from peer.train.client.event_requests import BeginSteps, ContinueSteps
from peer.train.client.requests import (
    AnyRequest,
    Mix,
    Slot,
    SnapshotWritten,
    Train,
    TrainerAck,
    TrainerOpened,
    WriteSnapshot,
)
from peer.train.client.settings import TrainConfig
from peer.train.trainer.kinds import new_trainer
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.node.in_memory import new_node
from tests.node.round_loops import round_loop
from topology.samplers import registry as samplers

START_S = 5.0
"""When learning begins under both drivers: links stand by then."""


@dataclass
class Outcome:
    """What one driver gave."""

    transcripts: dict[str, list[str]] = field(default_factory=dict)
    models: dict[str, str] = field(default_factory=dict)

    def digest(self) -> str:
        """Return a hash over everything."""
        return hashlib.sha256(
            repr((sorted(self.transcripts.items()), sorted(self.models.items()))).encode()
        ).hexdigest()


def line_of(ready: RoundReady, at_s: float, nick: Mapping[PeerId, str]) -> str:
    slots = sorted(f"{nick[s.peer]}@{s.manifest.round}({s.age_rounds})" for s in ready.slots)
    why = "quorum" if ready.met_quorum else "deadline"
    return f"{ready.gossip_step} -> {ready.next_gossip_step} at {at_s:.6f}: {' '.join(slots)}, {why}"


class Setting:
    """A scenario with its peers: identities, their speeds, and the configuration of each one's trainer."""

    def __init__(self, scenario: Scenario, swarm: bytes, speeds: Sequence[float], folder: Path) -> None:
        self.scenario = scenario
        self.swarm = swarm
        self.protocol: Rounds = protocols.build(scenario.protocol.name, scenario.protocol.params)
        self.folder = folder
        sampler = scenario.topology.sampler
        self.sampler = samplers.build(sampler.name, sampler.params)
        self.draws = self.sampler.changes
        identities = [Identity(f"peer {i}".encode().ljust(32, b".")) for i in range(scenario.peers.count)]
        self.identities = sorted(identities, key=lambda identity: identity.peer_id)
        self.nick = {identity.peer_id: f"p{i}" for i, identity in enumerate(self.identities)}
        self.train_s = [scenario.world.step_s.params["value"] * speed for speed in speeds]

    def latency_s(self, one: int, other: int) -> float:
        """Return the latency of a pair, as the heap draws it: no two are alike, so nothing depends on ties."""
        piece = self.scenario.links.latency_s
        latency = distributions.build(piece.name, piece.params)
        return draw(latency, self.scenario.seeds[0], "latency", min(one, other), max(one, other))

    def config(self, index: int, name: str) -> TrainConfig:
        method = self.scenario.method
        folder = self.folder / name / str(index)
        folder.mkdir(parents=True)
        return TrainConfig(
            swarm=self.swarm,
            seed=self.scenario.seeds[0],
            node=self.identities[index].peer_id,
            task=self.scenario.task,
            step=method.step,
            mixer=method.mixer,
            weights=method.weights,
            algorithm=method.algorithm,
            outer=method.outer,
            contribution=method.contribution,
            contribution_every=method.contribution_every,
            codec=method.codec,
            first_weights=method.first_weights,
            selector=method.selector,
            total_rounds=self.scenario.rounds.total,
            data=self._data(index),
            local_steps=method.local_steps,
            step_count=method.step_count,
            gossip_steps=method.gossip_steps,
            overlap=overlap_of(self.scenario.protocol),
            privacy=self.scenario.privacy,
            batch_size=method.batch_size,
            folder=folder,
            keep=8 if self.draws else 3,
            train=TrainSettings(precision="float32"),  # as in the simulation, also on a CPU with bfloat16
        )

    def clock(self, index: int) -> Callable[[], float]:
        """Return what a trainer times its local steps by: any round of them takes as long."""
        now_s = itertools.count(0.0, self.train_s[index])
        return lambda: next(now_s)

    def _data(self, index: int) -> DataSettings:
        split = DataSettings(how="iid", of=len(self.identities), index=index, seed=1)
        data = self.scenario.data
        return msgspec.structs.replace(split, path=Path(data.path), test=Path(data.test)) if data.path else split

    def exchange_config(self, opened: TrainerOpened) -> ExchangeConfig:
        rounds = self.scenario.rounds
        return ExchangeConfig(
            self.swarm,
            opened.space,
            max_model_bytes=10**9,
            codec=codec_name(self.scenario.method),
            total_rounds=rounds.total,
            gossip_steps=self.scenario.method.gossip_steps,
            exchanges=self.protocol.schedule.exchanges,
            merge_steps=self.protocol.config.merge,
            quorum=rounds.quorum,
            deadline_s=rounds.deadline_s,
            max_age_rounds=rounds.max_age_rounds,
            in_step=mixes_in_step(self.scenario.method),
            kept_snapshots=2 + (len(self.identities).bit_length() if self.draws else 0),
        )


# Trio ---------------------------------------------------------------------------------------------------------------


class TimedExecutor:
    """The daemon's trainer in the calling task, with local steps that take a modelled time."""

    def __init__(self, config: TrainConfig, train_s: float, clock: Callable[[], float]) -> None:
        self._inner = InlineExecutor(config)
        self._clock = clock
        self._train_s = train_s
        self._gossip_steps = config.gossip_steps
        self._merge_from = config.total_rounds * config.gossip_steps
        self._next = 0  # the exchange whose local steps are to come
        self._done_at: float | None = None  # when they are done, if they have begun already
        self._hurried = trio.Event()

    async def open(self) -> TrainerOpened:
        opened = await self._inner.open()
        self._inner._opened().learner.clock = self._clock
        return opened

    async def _take_time(self, round: int) -> None:
        if round < self._next:
            return
        is_next, self._next = round == self._next, round + 1
        done_at, self._done_at = self._done_at, None
        if done_at is not None and is_next:  # the trainer discards the steps of a round that was skipped
            await trio.sleep_until(done_at)
            return
        if round == 0:
            await trio.sleep_until(START_S)
        if round % self._gossip_steps == 0 and round < self._merge_from:
            await trio.sleep(self._train_s)

    def hurry(self) -> None:
        self._hurried.set()

    async def over(self) -> None:
        await self._inner.over()

    async def write_whole(self, snapshot: bytes) -> Any:
        return await self._inner.write_whole(snapshot)

    async def do(self, request: AnyRequest) -> Any:
        match request:
            case Train(round=round) | Mix(round=round):  # nothing but local steps takes time
                await self._take_time(round)
            case BeginSteps():
                self._done_at = trio.current_time() + self._train_s
            case ContinueSteps(budget_s=budget_s):
                assert self._done_at is not None
                self._hurried = trio.Event()
                with trio.move_on_at(min(self._done_at, trio.current_time() + budget_s)):
                    await self._hurried.wait()
                return TrainerAck(is_done=trio.current_time() >= self._done_at)
        return await self._inner.do(request)

    async def aclose(self) -> None:
        await self._inner.aclose()


async def play_under_trio(setting: Setting, slower: float = 1.0) -> Outcome:
    """Run the daemon's parts, latencies times `slower`; call it under a virtual clock that starts at 0."""
    outcome = Outcome()
    network = MemoryNetwork(lambda one, other: slower * setting.latency_s(int(one[1:]), int(other[1:])))
    learnings: list[RoundLearning] = []
    async with trio.open_nursery() as nursery:
        first_address = ""
        for index in range(len(setting.identities)):
            learning, address = await _start_peer(setting, index, network, nursery, outcome, first_address)
            learnings.append(learning)
            first_address = first_address or address
        while not all(learning.progress.state == "done" for learning in learnings):  # noqa: ASYNC110  # virtual time
            await trio.sleep(0.5)
        for learning, identity in zip(learnings, setting.identities, strict=True):
            final = await learning.supervisor.executor.do(WriteSnapshot())
            outcome.models[setting.nick[identity.peer_id]] = hashlib.sha256(final.path.read_bytes()).hexdigest()
        nursery.cancel_scope.cancel()
    return outcome


async def start_node(
    setting: Setting, index: int, network: MemoryNetwork, nursery: trio.Nursery, bootstrap: str
) -> tuple[Node, str]:
    """Return a node of the daemon's on the memory network, and where others reach it."""
    identity = setting.identities[index]
    nick = setting.nick[identity.peer_id]
    transport = network.transport(nick, identity.peer_id)
    links = Links(transport, Hello(setting.swarm), random.Random(nick), LinkSettings(keepalive_s=5.0))
    membership = new_membership(identity, MembershipConfig(setting.swarm), 1, random.Random(f"{nick}/membership"))
    family = setting.scenario.topology.family
    store = ContentStore(setting.folder / "content" / nick, max_bytes=1 << 30)
    node = new_node(transport, links, membership, store, family.name, family.params, setting.scenario.seeds[0])
    await nursery.start(transport.run)
    membership.update_own(addresses=tuple(transport.addresses()))
    await nursery.start(links.run)
    await nursery.start(node.run)
    if bootstrap:
        links.add_bootstrap([bootstrap])
    return node, transport.addresses()[0]


async def _start_peer(
    setting: Setting, index: int, network: MemoryNetwork, nursery: trio.Nursery, outcome: Outcome, bootstrap: str
) -> tuple[RoundLearning, str]:
    node, address = await start_node(setting, index, network, nursery, bootstrap)
    identity = setting.identities[index]
    nick = setting.nick[identity.peer_id]
    rng = random.Random(nick)
    transcript = outcome.transcripts.setdefault(nick, [])
    count = 0

    def sign_snapshot(trained: SnapshotWritten, round: int, degree: int) -> Manifest:
        nonlocal count
        count += 1
        unsigned = Manifest(
            setting.swarm,
            space.space,
            identity.public_key,
            count,
            round,
            trained.steps,
            space.samples,
            degree,
            trained.size_bytes,
            trained.sha256,
            codec=codec_name(setting.scenario.method),
        )
        return signed(identity, unsigned)

    space: TrainerOpened

    def make_exchange(opened: TrainerOpened) -> ExchangeCore:
        nonlocal space
        space = opened
        core = _Overheard(
            setting.exchange_config(opened),
            first_gossip_step=opened.round,
            is_authentic=lambda manifest, sender: peer_id_of(manifest.author) == sender and is_authentic(manifest),
            rng=rng,
        )
        core.note = lambda ready: transcript.append(line_of(ready, trio.current_time() - START_S, setting.nick))
        return core

    executor = TimedExecutor(setting.config(index, "trio"), setting.train_s[index], setting.clock(index))

    def make_merge(supervisor: TrainerSupervisor, opened: TrainerOpened, freeze: Freeze) -> GroupMergeShell:
        transfers = ModelTransfers(node, supervisor, size_bytes=opened.model_bytes, rng=rng, purpose="last exchange")
        record = setting.folder / f"{nick}.last-exchange"
        return GroupMergeShell(node, transfers, partial(freeze, transfers), record=record, rng=rng)

    learning = round_loop(
        node,
        executor,
        make_core=make_exchange,
        describe=lambda trained, round: (
            lambda outline: sign_root(identity, msgspec.structs.replace(outline, kind="snapshot", round=round))
        ),
        sign=sign_snapshot,
        make_merge=make_merge if setting.protocol.config.group else None,
        start_members=len(setting.identities),
        overlaps=setting.protocol.config.overlap > 0,
        rng=rng,
        partners=RoundPartners(node, setting.sampler, setting.scenario.seeds[0]) if setting.draws else None,
    )
    nursery.start_soon(learning.run)
    return learning, address


class _Overheard(ExchangeCore):
    """The core, with somebody who writes down which rounds it lets be mixed."""

    note: Callable[[RoundReady], None]

    def next_event(self) -> ExchangeEvent | None:
        event = super().next_event()
        if isinstance(event, RoundReady):
            self.note(event)
        return event


# Heap ---------------------------------------------------------------------------------------------------------------


class Trainers:
    """`Learning` of a virtual world by the daemon's trainers: one for each peer, at once and not in batches."""

    def __init__(self, setting: Setting, world: World) -> None:
        self._world = world
        self._trainers = [new_trainer(setting.config(i, "heap")) for i in range(len(setting.identities))]
        self._opened = [trainer.open() for trainer in self._trainers]
        for index, trainer in enumerate(self._trainers):
            trainer.learner.clock = setting.clock(index)
        self._keys = [identity.public_key for identity in setting.identities]
        self._folder = setting.folder / "versions"
        self._folder.mkdir()
        self._trained: list[SnapshotWritten | None] = [None] * len(self._trainers)
        self._manifests: dict[Version, Manifest] = {}
        self.model_bytes = self._opened[0].model_bytes
        self.difference_bytes = 1 if self._opened[0].initial else 0
        self.space_hash = self._opened[0].space

    def num_steps(self, peer: int, round: int = 0) -> int:
        return self._world.scenario.method.local_steps

    def samples(self, peer: int) -> int:
        return self._opened[peer].samples

    def train(self, peer: int, round: int) -> None:
        del round  # the trainer counts exchanges
        self._trained[peer] = self._trainers[peer].train(self._core(peer).gossip_step)

    def begin_training(self, peer: int) -> None:
        self._trainers[peer].do(BeginSteps(self._core(peer).gossip_step + 1, 0.0))

    def drop_training(self, peer: int) -> None:
        """Do nothing, because the trainer discards the steps of a skipped round by itself."""

    def publish(self, peer: int, round: int) -> Version:
        trained = self._trained[peer] or self._trainers[peer].snapshot()
        self._trained[peer] = None
        version = len(self._manifests) + 1
        self._path(version).write_bytes(trained.path.read_bytes())
        self._manifests[version] = Manifest(
            b"s" * 32, self.space_hash, self._keys[peer], version, round, trained.steps, self.samples(peer), 0,
            trained.size_bytes, trained.sha256,
        )  # fmt: skip
        return version

    def _path(self, version: Version) -> Path:
        return self._folder / f"{version}.safetensors"

    def size_of(self, version: Version) -> int:
        return self._manifests[version].size_bytes

    def hold(self, version: Version) -> None:
        pass

    def release(self, version: Version) -> None:
        pass

    def verdict(self, peer: int, version: Version) -> str:
        return self._trainers[peer].admit(self._path(version), self._manifests[version]).reason

    def mix(
        self, peer: int, round: int, degree: int, heard: Sequence[ReceivedSlot], *, last: bool, catching_up: bool
    ) -> None:
        slots = []
        for slot in heard:
            known = self._manifests[slot.version]
            manifest = Manifest(
                known.swarm, known.space, known.author, slot.seq, known.round, slot.steps, slot.samples, slot.degree,
                known.size_bytes, known.sha256,
            )  # fmt: skip
            slots.append(Slot(self._path(slot.version), manifest, slot.age_rounds))
        core = self._core(peer)
        self._trainers[peer].mix(core.gossip_step, core._next_gossip_step, degree, slots)

    def rows_in_mean(self, peer: int) -> int:
        return 0

    def average(self, author: int, versions: Sequence[Version], rows: Sequence[int] = ()) -> Version:
        trained = self._trainers[author].average([self._path(version) for version in versions])
        version = len(self._manifests) + 1
        self._path(version).write_bytes(trained.path.read_bytes())
        self._manifests[version] = self._manifests[versions[0]]
        return version

    def adopt(self, peer: int, version: Version) -> None:
        self._trainers[peer].adopt(self._path(version), self._core(peer).gossip_step)

    def _core(self, peer: int) -> ExchangeCore:
        core: ExchangeCore = self._world.protocol.peers[peer].core
        return core

    def forget_data(self, peer: int) -> None:
        raise NotImplementedError

    def accuracy(self, peers: Sequence[int]) -> np.ndarray:
        return np.full(len(peers), np.nan)

    def merged_accuracy(self, peers: Sequence[int]) -> float:
        return float("nan")

    def consensus(self, peers: Sequence[int]) -> float:
        return float("nan")

    def mean_loss(self, peers: Sequence[int]) -> float:
        return float("nan")

    def digest(self, peers: Sequence[int]) -> str:
        return hashlib.sha256(self._trainers[peers[0]].snapshot().path.read_bytes()).hexdigest()


def play_under_the_heap(setting: Setting) -> Outcome:
    """Run the simulator on the same setting; learning begins at 0."""
    outcome = Outcome()
    identities = {identity.peer_id: identity.public_key for identity in setting.identities}
    seed = setting.scenario.seeds[0]
    world = World(setting.scenario, seed, lambda world: Trainers(setting, world), identities=identities)
    world.training_time = lambda peer, round: setting.train_s[peer]  # type: ignore[method-assign]
    world.watch.mixed = _written(world, setting, outcome)  # type: ignore[method-assign]
    world.play()
    for index, name in enumerate(world.names):
        outcome.models[setting.nick[name]] = world.learning.digest([index])
    return outcome


def _written(
    world: World, setting: Setting, outcome: Outcome
) -> Callable[[int, RoundReady, Sequence[ReceivedSlot]], None]:
    look = world.watch.mixed

    def mixed(peer: int, ready: RoundReady, heard: Sequence[ReceivedSlot]) -> None:
        look(peer, ready, heard)
        lines = outcome.transcripts.setdefault(setting.nick[world.names[peer]], [])
        lines.append(line_of(ready, world.queue.now, setting.nick))

    return mixed
