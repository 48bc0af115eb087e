"""MoDeST under two drivers: the heap of virtual time, and trio with a virtual clock and the daemon's own shells.

A transcript has a line for each training and each average, with its time and the hash of what came of it:
    1.234567: p3 trains round 4: 0f3a...      1.734567: p1 averages 4 models: 77c0...
"""

import dataclasses
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import trio

from netsim.virtual.model_interface import Version
from netsim.virtual.world import World
from peer.config.protocols import Modest, protocols
from peer.config.swarm_file import RoundSettings
from peer.core.modest.messages import ModestConfig
from peer.core.modest.protocol import ModestCore
from peer.core.timers import Backoff
from peer.learning.protocols.modest import ModestLearning
from peer.learning.protocols.transfers import ModelTransfers
from peer.store.dag import sign_root
from peer.train.client.requests import AnyRequest, AverageModels, SnapshotWritten, TrainFrom
from tests.doubles.memory_transport import MemoryNetwork
from tests.netsim.conformance.drivers import START_S, Setting, TimedExecutor, Trainers, start_node


def modest_config(setting: Setting) -> ModestConfig:
    piece = setting.scenario.protocol
    protocol = protocols.build(piece.name, piece.params)
    assert isinstance(protocol, Modest)
    return dataclasses.replace(protocol.core, total_rounds=setting.scenario.rounds.total)


def _time(line: str) -> float:
    return float(line.partition(":")[0])


def trains(at_s: float, nick: str, round: int, trained: SnapshotWritten) -> str:
    return f"{at_s:.6f}: {nick} trains round {round}: {trained.sha256.hex()[:16]}"


def averages(at_s: float, nick: str, number: int, mean: SnapshotWritten) -> str:
    return f"{at_s:.6f}: {nick} averages {number} models: {mean.sha256.hex()[:16]}"


class NotingExecutor(TimedExecutor):
    """A trainer that writes down what it did."""

    def __init__(self, setting: Setting, index: int, transcript: list[str]) -> None:
        super().__init__(setting.config(index, "trio"), setting.train_s[index], setting.clock(index))
        self._nick, self._transcript = f"p{index}", transcript

    async def do(self, request: AnyRequest) -> Any:
        if isinstance(request, TrainFrom):
            await trio.sleep(self._train_s)
        answer = await super().do(request)
        match request:
            case TrainFrom(round=round):
                self._transcript.append(trains(trio.current_time() - START_S, self._nick, round, answer))
            case AverageModels(paths=paths) if len(paths) > 1:  # one alone is the result, written at the end
                self._transcript.append(averages(trio.current_time() - START_S, self._nick, len(paths), answer))
        return answer


async def play_under_trio(setting: Setting) -> list[str]:
    """Run the daemon's parts until somebody has the result; call it under a virtual clock that starts at 0."""
    transcript: list[str] = []
    network = MemoryNetwork(lambda one, other: setting.latency_s(int(one[1:]), int(other[1:])))
    learnings = []
    async with trio.open_nursery() as nursery:
        first_address = ""
        for index in range(len(setting.identities)):
            node, address = await start_node(setting, index, network, nursery, first_address)
            first_address = first_address or address
            learnings.append(_learning(setting, index, node, transcript))
        await trio.sleep_until(START_S)
        for learning in learnings:
            nursery.start_soon(learning.run)
        while not any(learning.progress.state == "done" for learning in learnings):  # noqa: ASYNC110  # virtual time
            await trio.sleep(0.5)
        nursery.cancel_scope.cancel()
    return sorted(transcript, key=_time)


def _learning(setting: Setting, index: int, node, transcript: list[str]) -> ModestLearning:
    identity = setting.identities[index]
    executor = NotingExecutor(setting, index, transcript)
    rng = random.Random(index)
    return ModestLearning(
        node,
        executor,
        make_core=lambda: ModestCore(modest_config(setting), identity.peer_id, rng=rng, now=trio.current_time()),
        make_transfers=lambda supervisor, opened: ModelTransfers(
            node, supervisor, size_bytes=opened.model_bytes, rng=rng
        ),
        describe=lambda trained, round: (
            lambda outline: sign_root(identity, msgspec.structs.replace(outline, kind="snapshot", round=round))
        ),
        rounds=RoundSettings(start_members=len(setting.identities)),
        restart=Backoff(1.0, 8.0),
        rng=rng,
    )


class ModestTrainers(Trainers):
    """The same trainers under the heap."""

    def __init__(self, setting: Setting, world: World, transcript: list[str]) -> None:
        super().__init__(setting, world)
        self._transcript = transcript
        self._start: dict[int, Path] = {}

    def adopt(self, peer: int, version: Version) -> None:
        self._start[peer] = self._path(version)

    def train(self, peer: int, round: int) -> None:
        self._trained[peer] = trained = self._trainers[peer].train_from(self._start[peer], round)
        self._transcript.append(trains(self._world.queue.now, f"p{peer}", round, trained))

    def rows_in_mean(self, peer: int) -> int:
        return 0

    def average(self, author: int, versions: Sequence[Version], rows: Sequence[int] = ()) -> Version:
        self._trained[author] = mean = self._trainers[author].average([self._path(version) for version in versions])
        self._transcript.append(averages(self._world.queue.now, f"p{author}", len(versions), mean))
        return self.publish(author, 0)


def play_under_the_heap(setting: Setting) -> list[str]:
    """Run the simulator on the same setting."""
    transcript: list[str] = []
    identities = {identity.peer_id: identity.public_key for identity in setting.identities}
    seed = setting.scenario.seeds[0]
    world = World(
        setting.scenario, seed, lambda world: ModestTrainers(setting, world, transcript), identities=identities
    )
    world.training_time = lambda peer, round: setting.train_s[peer]  # type: ignore[method-assign]
    world.play()
    return sorted(transcript, key=_time)
