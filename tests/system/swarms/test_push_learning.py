"""Push-sum in whole peers over a memory network that loses and repeats messages, while peers are killed: mass is kept.

A model is a number, and training leaves it alone; what a trainer has not saved is gone when it dies.
"""

import random
import struct
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import trio
from trio.testing import MockClock

from peer.config.swarm_file import RoundSettings
from peer.core.messages import Digest, Message, PeerId
from peer.core.push_sum import Cancel, MassConfig, Parcel, ParcelTaken, ParcelVoided, PushSumCore, ShareBudget
from peer.core.timers import Backoff, UnitTime
from peer.errors import TrainerError
from peer.identity import Identity
from peer.learning.protocols.events import EventSettings
from peer.learning.protocols.pushes import PushLearning
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.shell import LearningLoop
from peer.node.node import Node
from peer.train.client.event_requests import (
    ApplyHandovers,
    Evaluate,
    Evaluated,
    FinishSteps,
    Handover,
    SplitShares,
    StepsFinished,
)
from peer.train.client.requests import (
    AnyRequest,
    CheckSnapshot,
    OutgoingFile,
    SnapshotVerdict,
    TrainerAck,
    TrainerOpened,
)
from tests.node.harness import SPACE, InProcessPeer, MemorySwarm, ScriptedExecutor

CONFIG = MassConfig(cancel_after_s=5.0, window=2)
NAMES = "abcd"
ROUNDS = 20


@dataclass(frozen=True)
class Purse:
    """What a trainer knows: a mass and its weight, the newest change, the round."""

    mass: float
    weight: float = 1.0
    num_changes: int = 0
    round: int = 0

    def plus(self, mass: float, weight: float) -> Purse:
        return replace(self, mass=self.mass + mass, weight=self.weight + weight)


@dataclass
class Holder(ScriptedExecutor):
    """Holds a purse; saves it after some rounds, and dies before or after some calls."""

    rng: random.Random = field(default_factory=random.Random)
    dies: float = 0.0
    num_deaths: int = 0

    def __post_init__(self) -> None:
        self.saved = [Purse(self.value), Purse(self.value)]  # the checkpoint before the newest, and that one
        self.purse = self.saved[-1]

    async def open(self) -> TrainerOpened:
        self.purse = self.saved[-1]
        return TrainerOpened(SPACE, 1, 16, 10, self.purse.round, 0, "none", self.purse.round > 0, 0.0)

    async def do(self, request: AnyRequest) -> Any:
        if isinstance(request, CheckSnapshot):
            return SnapshotVerdict()
        await trio.lowlevel.checkpoint()
        dies, does = self.rng.random() < self.dies, self.rng.random() < 0.5
        answer = self._answer(request) if does or not dies else None
        if answer is None or dies:
            self.num_deaths += 1
            raise TrainerError("killed by signal 9")
        return answer

    def _answer(self, request: AnyRequest) -> msgspec.Struct:
        match request:
            case SplitShares(count=count):
                path = self.folder / f"split-{self.rng.random()}"
                path.write_bytes(struct.pack("<dd", self.purse.mass / (count + 1), self.purse.weight / (count + 1)))
                return OutgoingFile(path, 16)
            case ApplyHandovers(changes=changes, files=files):
                for change in changes:
                    if change.number > self.purse.num_changes:
                        self._hand_over(change, files)
            case FinishSteps():
                self.purse = replace(self.purse, round=self.purse.round + 1)
                if self.rng.random() < 0.5:
                    self._save()
                return StepsFinished(self.purse.round, 0, 0.0, 0.0, num_safe=self.saved[0].num_changes)
            case Evaluate():
                return Evaluated(0.0)
        return TrainerAck(num_safe=self.saved[0].num_changes)

    def _hand_over(self, change: Handover, files: dict[Digest, Path]) -> None:
        for share in (*change.returned, *change.taken):
            self.purse = self.purse.plus(*struct.unpack("<dd", files[share].read_bytes()))
        kept = 1 / (change.num_given + 1)
        self.purse = replace(
            self.purse, mass=kept * self.purse.mass, weight=kept * self.purse.weight, num_changes=change.number
        )

    def _save(self) -> None:
        self.saved = [self.saved[-1], self.purse]

    async def aclose(self) -> None:
        """It is killed."""


class PushSwarm(MemorySwarm):
    """Peers that give shares away, over links that lose a tenth of what is said of them, and repeat another."""

    is_calm = False

    def _learning(
        self,
        node: Node,
        executor: ScriptedExecutor,
        identity: Identity,
        incarnation: int,
        start_members: int,
        interval_s: float,
    ) -> LearningLoop:
        rng = random.Random(f"{identity.peer_id} {incarnation}")
        own_id = identity.peer_id
        send = node.links.send

        def send_badly(peer: PeerId, message: Message) -> bool:
            times = 1
            if isinstance(message, Parcel | ParcelTaken | ParcelVoided | Cancel) and not self.is_calm:
                times = rng.choice([0, 2, *[1] * 8])
            return all(send(peer, message) for _ in range(times))

        node.links.send = send_badly  # type: ignore[method-assign]
        return PushLearning(
            node,
            executor,  # type: ignore[arg-type]  # it answers requests
            EventSettings(
                executor.folder / "shares",
                rounds=RoundSettings(total=ROUNDS, start_members=start_members, interval_s=interval_s),
                restart=Backoff(0.5, 2.0),
                rng=rng,
            ),
            make_core=lambda written: PushSumCore(CONFIG, rng=rng, now=trio.current_time(), journal=written.journal),
            make_budget=lambda written: ShareBudget(own_id, seed=1, count=1, is_paced=True, credit=written.credit),
            make_transfers=lambda supervisor, opened: ModelTransfers(
                node, supervisor, size_bytes=opened.model_bytes, rng=rng
            ),
            time=UnitTime(trio.current_time(), 1.0),
        )


async def test_all_mass_is_there_when_peers_and_trainers_are_killed(tmp_path: Path, autojump_clock: MockClock) -> None:
    rng = random.Random(3)
    async with trio.open_nursery() as nursery:
        swarm = PushSwarm(tmp_path, nursery)
        peers: dict[str, InProcessPeer] = {}
        holders = {}
        for place, name in enumerate(NAMES):
            (tmp_path / name).mkdir()
            holders[name] = Holder(tmp_path / name, value=10.0**place, rng=random.Random(place), dies=0.05)
            peers[name] = await swarm.start(
                swarm.make(name, start_members=len(NAMES), interval_s=1.0, executor=holders[name])
            )
        for life in range(2, 9):
            await trio.sleep(rng.uniform(1.0, 4.0))
            victim = rng.choice(NAMES)
            peers[victim].scope.cancel()
            await trio.sleep(rng.uniform(0.0, 3.0))
            again = swarm.make(victim, start_members=1, incarnation=life, interval_s=1.0, executor=holders[victim])
            peers[victim] = await swarm.start(again)
        swarm.is_calm = True
        for holder in holders.values():
            holder.dies = 0.0
        await swarm.until(lambda: all(peer.learning.progress.state == "done" for peer in peers.values()))
        exchanges = [peer.learning.exchange for peer in peers.values()]
        for exchange in exchanges:
            exchange._budget.credit = -(10**6)  # nobody gives any more
        await swarm.until(lambda: all(exchange.core.num_open == 0 for exchange in exchanges))
        await trio.sleep(5.0)
        purses = [holder.purse for holder in holders.values()]
        assert abs(sum(purse.weight for purse in purses) - 4.0) < 1e-12
        assert abs(sum(purse.mass for purse in purses) - 1111.0) < 1e-9
        assert sum(holder.num_deaths for holder in holders.values()) > 5
        assert all(abs(purse.mass / purse.weight - 1111 / 4) < 100 for purse in purses)
        nursery.cancel_scope.cancel()
