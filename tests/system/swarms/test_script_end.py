"""The rounds of devices whose scripts end by themselves, in virtual time."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
import trio

from peer.core.rounds.influence import WeightLossCause
from peer.train.client.outcome import ScriptEndRecord
from peer.train.client.requests import Mixed, Slot, SnapshotWritten
from tests.node.harness import InProcessPeer, MemorySwarm, ScriptedExecutor, memory_swarm
from topology.families.hops import Hops


@dataclass
class FiniteScript(ScriptedExecutor):
    """A script with one step in each round, and `length` steps in all."""

    length: int = 0
    steps: int = 0
    has_loop_ended: bool = False
    final: float | None = None  # the model that its last lines get
    num_skipped: int = 0  # rounds that it has lost by catching up
    has_personal_model: bool = False
    has_more_hops: bool = False

    @property
    def end(self) -> ScriptEndRecord:
        return ScriptEndRecord(self.has_loop_ended)

    async def train(self, round: int, site=None) -> SnapshotWritten:
        if not (self.has_loop_ended or self.has_more_hops):
            await super().train(round)
            self.steps += 1
            self.has_loop_ended = self.steps == self.length
        return msgspec.structs.replace(self._written(), steps=self.steps)

    async def mix(
        self, round: int, next_round: int, degree: int, slots: Sequence[Slot], site=None, has_more_hops=False, *_
    ) -> Mixed:
        before = self.value
        self.has_more_hops = has_more_hops
        self.num_skipped += max(0, next_round - round - 1)
        mixed = await super().mix(round, next_round, degree, slots)
        return msgspec.structs.replace(mixed, disagreement=self.has_personal_model + abs(self.value - before))

    async def over(self) -> None:
        self.final = self.value if self.final is None else self.final


async def start(swarm: MemorySwarm, folder: Path, name: str, members: int, **settings: float) -> InProcessPeer:
    return await swarm.start(swarm.make(name, start_members=members, executor=FiniteScript(folder / name, **settings)))


async def until_done(swarm: MemorySwarm) -> list[FiniteScript]:
    peers = swarm.peers.values()
    await swarm.until(lambda: all(peer.learning.progress.state == "done" for peer in peers), within_s=2000.0)
    await trio.sleep(1.0)
    return [peer.executor for peer in peers]


@pytest.mark.parametrize("lengths", [(3,), (3, 3), (2, 9), (2, 5, 9)])
async def test_all_scripts_end_with_one_model(tmp_path: Path, autojump_clock: object, lengths: tuple[int, ...]) -> None:
    async with memory_swarm(tmp_path) as swarm:
        for name, length in zip("abc", lengths, strict=False):
            await start(swarm, tmp_path, name, len(lengths), length=length)
        scripts = await until_done(swarm)
        rounds = [peer.exchange.gossip_step for peer in swarm.peers.values()]
        await trio.sleep(60.0)
        assert [peer.exchange.gossip_step for peer in swarm.peers.values()] == rounds
    assert [script.final for script in scripts] == pytest.approx([sum(lengths) / len(lengths)] * len(lengths))


async def test_a_script_that_ends_much_earlier_than_the_others_is_left_out(tmp_path: Path, autojump_clock) -> None:
    async with memory_swarm(tmp_path) as swarm:
        peers = [
            await start(swarm, tmp_path, name, 3, length=length)
            for name, length in zip("abc", (2, 14, 15), strict=True)
        ]
        await until_done(swarm)
        short, *long = (peer.learning.sites.influence.of(peer.identity.peer_id) for peer in peers)
        assert (short.is_left_out, short.cause) == (True, WeightLossCause.ENDED)
        assert not any(own.is_left_out for own in long)


async def test_a_device_without_steps_does_not_run_ahead_of_a_slow_one(tmp_path: Path, autojump_clock: object) -> None:
    async with memory_swarm(tmp_path) as swarm:
        await start(swarm, tmp_path, "a", 2, length=1)
        await start(swarm, tmp_path, "b", 2, length=4, train_s=100.0)  # five deadlines
        short, slow = await until_done(swarm)
    assert (slow.steps, slow.num_skipped) == (4, 0)
    assert short.final == pytest.approx(slow.final)


async def test_a_device_that_is_done_does_not_keep_a_newcomer_waiting(tmp_path: Path, autojump_clock: object) -> None:
    async with memory_swarm(tmp_path) as swarm:
        first = await start(swarm, tmp_path, "a", 1, length=2)
        await until_done(swarm)
        began = trio.current_time()
        await start(swarm, tmp_path, "b", 2, length=10, first_round=first.exchange.gossip_step)
        await until_done(swarm)
        assert trio.current_time() - began < 40.0  # two deadlines


async def test_models_that_never_agree_end_too(tmp_path: Path, autojump_clock: object) -> None:
    async with memory_swarm(tmp_path) as swarm:
        for name in "ab":
            await start(swarm, tmp_path, name, 2, length=2, has_personal_model=True)
        assert all(script.final is not None for script in await until_done(swarm))


async def test_scripts_that_add_up_in_hops_end_with_one_model(tmp_path: Path, autojump_clock: object) -> None:
    lengths = (2, 3, 9, 4, 2, 6)
    async with memory_swarm(tmp_path) as swarm:
        swarm.hops = Hops(Hops.Config(complete_up_to=4))
        for name, length in zip("abcdef", lengths, strict=True):
            await start(swarm, tmp_path, name, len(lengths), length=length)
        scripts = await until_done(swarm)
        rounds = [peer.exchange.gossip_step for peer in swarm.peers.values()]
        await trio.sleep(60.0)
        assert [peer.exchange.gossip_step for peer in swarm.peers.values()] == rounds
    assert [script.final for script in scripts] == pytest.approx([sum(lengths) / len(lengths)] * len(lengths))
