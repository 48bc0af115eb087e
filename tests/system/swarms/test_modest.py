"""MoDeST in whole peers over a memory network: a model is a number, training adds one to it."""

import math
import random
import struct
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from peer.config.swarm_file import RoundSettings
from peer.core.modest.messages import AggregateModels, ModelHeader, ModelRef, ModestConfig
from peer.core.modest.protocol import ModestCore
from peer.core.timers import Backoff
from peer.errors import StoreError
from peer.identity import Identity
from peer.learning.protocols.modest import MAX_FETCHES_EACH, ModestLearning
from peer.learning.protocols.transfers import KEPT_RELEASED, ModelTransfers
from peer.learning.shell import LearningLoop
from peer.node.node import Node
from tests.node.harness import InProcessPeer, MemorySwarm, ScriptedExecutor, describer

QUICK = {"ping_timeout_s": 1.0, "aggregation_timeout_s": 8.0, "watchdog_s": 10.0}


class ModestSwarm(MemorySwarm):
    """Peers under MoDeST; the keywords are those of `ModestConfig`."""

    def __init__(self, folder: Path, nursery: trio.Nursery, **config: object) -> None:
        super().__init__(folder, nursery)
        self.config = ModestConfig(**{**QUICK, **config})  # type: ignore[arg-type]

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
        return ModestLearning(
            node,
            executor,
            make_core=lambda: ModestCore(
                self.config,
                identity.peer_id,
                rng=rng,
                now=trio.current_time(),
                first_idx=1000 * incarnation,
                admits=node.membership.is_alive,
            ),
            make_transfers=lambda supervisor, opened: ModelTransfers(
                node, supervisor, size_bytes=opened.model_bytes, rng=rng
            ),
            describe=describer(identity),
            rounds=RoundSettings(start_members=start_members, interval_s=interval_s),
            restart=Backoff(1.0, 8.0),
            rng=rng,
        )

    def new(self, name: str, number: int, *, incarnation: int = 1, **script: object) -> InProcessPeer:
        folder = self._folder / name
        folder.mkdir(exist_ok=True)
        executor = ScriptedExecutor(folder, **script)  # type: ignore[arg-type]
        return self.make(name, start_members=number, incarnation=incarnation, executor=executor)

    async def start_many(self, names: str) -> list[InProcessPeer]:
        return [await self.start(self.new(name, len(names))) for name in names]


def newest(peers: list[InProcessPeer]) -> int:
    return max(peer.learning.round for peer in peers)


def value_of(peer: InProcessPeer) -> float:
    """Return the newest averaged model that a peer holds."""
    exchange = peer.learning.exchange
    value: float = struct.unpack("<f", exchange.transfers.path(exchange.core.newest.digest).read_bytes())[0]
    return value


async def test_a_sample_trains_in_each_round_and_the_others_rest(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=3, success_fraction=1.0, total_rounds=6)
        peers = await swarm.start_many("abcdefghij")
        await swarm.until(lambda: any(peer.learning.progress.state == "done" for peer in peers))
        await trio.sleep(1.0)
        done = [peer for peer in peers if peer.learning.progress.state == "done"]
        assert len(done) >= 3, "the sample after the last round gets the result"
        assert {value_of(peer) for peer in done} == {6.0}
        assert sum(peer.executor.calls.count("train") for peer in peers) == 6 * 3
        fetched = sum(peer.executor.calls.count("admit") for peer in peers)
        assert fetched <= 6 * (3 + 3) + 3, "each model travels to whoever has use for it, once"
        await swarm.until(lambda: all(peer.learning.progress.state == "done" for peer in peers))
        assert {value_of(peer) for peer in peers} == {6.0}, "in the end all have it"
        nursery.cancel_scope.cancel()


async def test_training_may_take_many_times_as_long_as_the_watchdog(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=3, total_rounds=2)
        peers = [await swarm.start(swarm.new(name, 5, train_s=60.0 + 10 * place)) for place, name in enumerate("abcde")]
        await swarm.until(lambda: any(peer.learning.progress.state == "done" for peer in peers))
        assert max(value_of(peer) for peer in peers) == 2.0, "two rounds of work are in the model"
        assert sum(peer.learning.counters["rounds_restarted"] for peer in peers) == 0
        nursery.cancel_scope.cancel()


async def test_nobody_waits_for_an_aggregator_whose_disk_is_full(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=3)
        peers = await swarm.start_many("abcde")
        full = peers[2]
        full.executor.fail["average"] = [StoreError("no space left")] * 10_000
        await swarm.until(lambda: "average" in full.executor.calls)
        began_at, before = trio.current_time(), newest(peers)
        await swarm.until(lambda: newest(peers) >= before + 2)
        assert trio.current_time() - began_at < 30.0
        nursery.cancel_scope.cancel()


async def test_two_of_ten_go_on_when_the_others_are_gone_at_once(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=4)
        peers = await swarm.start_many("abcdefghij")
        await swarm.until(lambda: newest(peers) >= 5)
        for peer in peers[2:]:
            peer.scope.cancel()
        before = newest(peers[:2])
        await swarm.until(lambda: newest(peers[:2]) >= before + 10)
        nursery.cancel_scope.cancel()


async def test_two_of_ten_go_on_when_the_others_go_one_by_one(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=4)
        peers = await swarm.start_many("abcdefghij")
        await swarm.until(lambda: newest(peers) >= 3)
        for peer in reversed(peers[2:]):
            peer.scope.cancel()
            await trio.sleep(2.0)
        before = newest(peers[:2])
        await swarm.until(lambda: newest(peers[:2]) >= before + 10)
        nursery.cancel_scope.cancel()


async def test_a_swarm_that_was_stopped_whole_goes_on_from_its_newest_model(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=3, success_fraction=1.0)
        peers = await swarm.start_many("abcd")
        await swarm.until(lambda: newest(peers) >= 5)
        for peer in peers:
            peer.scope.cancel()
        await trio.sleep(5.0)
        before = max(value_of(peer) for peer in peers)
        assert before >= 5.0
        for peer in peers:
            peer.store.close()
        again = [await swarm.start(swarm.new(name, 4, incarnation=2)) for name in "abcd"]
        await swarm.until(lambda: all(peer.learning.exchange is not None for peer in again))
        await swarm.until(lambda: newest(again) >= before + 3)
        assert max(value_of(peer) for peer in again) > before
        assert sum("snapshot" in peer.executor.calls for peer in again) == 0, "nobody began anew"
        nursery.cancel_scope.cancel()


async def test_a_newcomer_is_sampled_without_anybody_being_told(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=2)
        peers = await swarm.start_many("abcd")
        await swarm.until(lambda: newest(peers) >= 5)
        newcomer = await swarm.start(swarm.new("e", 1))
        await swarm.until(lambda: newcomer.learning.round >= 6)
        assert "train" in newcomer.executor.calls
        nursery.cancel_scope.cancel()


async def test_who_sends_a_model_that_is_none_loses_its_connection_and_the_swarm_a_round_at_most(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=3, success_fraction=0.7)
        peers = [await swarm.start(swarm.new(name, 5)) for name in "abcd"]
        liar = await swarm.start(swarm.new("e", 5))
        liar.executor.train_from = lambda path, round, site: _infinite(liar.executor)  # type: ignore[method-assign]
        await swarm.until(lambda: any(peer.node.faults.counts["not_finite"] for peer in peers))
        before = newest(peers)
        await swarm.until(lambda: newest(peers) >= before + 10)
        assert all(math.isfinite(value_of(peer)) for peer in peers)
        nursery.cancel_scope.cancel()


async def _infinite(executor: ScriptedExecutor):
    executor.value = math.inf
    return await executor.write_snapshot()


async def test_members_without_a_link_are_reached_when_it_is_their_turn(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=3, success_fraction=1.0, total_rounds=8)
        swarm.family = ("ring", {})
        peers = [swarm.new(name, 12) for name in "abcdefghijkl"]
        for peer in peers:
            peer.links.settings = replace(peer.links.settings, max_links=6)
            await swarm.start(peer)
        await swarm.until(lambda: any(peer.learning.progress.state == "done" for peer in peers))
        assert min(len(peer.links.peers()) for peer in peers) < 11
        assert sum(peer.executor.calls.count("train") for peer in peers) >= 8 * 3
        nursery.cancel_scope.cancel()


async def test_headers_of_models_that_nobody_has_cost_little(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=3)
        peers = await swarm.start_many("abcde")
        await swarm.until(lambda: newest(peers) >= 2)
        victim, liar = peers[0].learning.exchange, peers[4].identity.peer_id
        wants = len([call for call in peers[0].executor.calls if call == "admit"])
        for number in range(1000):
            model = ModelRef(10**6 + number, "aggregated", liar, number.to_bytes(32))
            victim.receive_message(ModelHeader(model), liar, trio.current_time())
        assert victim._fetching == {liar: MAX_FETCHES_EACH}
        before = newest(peers)
        await swarm.until(lambda: newest(peers) >= before + 10)
        assert victim._fetching[liar] == 0
        assert peers[0].executor.calls.count("admit") > wants, "it goes on with the others"
        nursery.cancel_scope.cancel()


async def test_a_device_stays_done_when_it_averages_after_the_result(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=2, total_rounds=1)
        peers = await swarm.start_many("abc")
        await swarm.until(lambda: all(peer.learning.progress.state == "done" for peer in peers))
        learning = peers[0].learning
        await learning._average(AggregateModels(2, (learning.exchange.core.newest,)))
        assert (learning.progress.state, learning.progress.waiting_for) == ("done", "")
        nursery.cancel_scope.cancel()


async def test_old_models_are_removed_and_scripts_learn_of_the_end(tmp_path, autojump_clock, monkeypatch):
    ended = []

    async def over(executor):
        ended.append(executor)

    monkeypatch.setattr(ScriptedExecutor, "over", over)
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=2, total_rounds=15)
        peers = await swarm.start_many("ab")
        await swarm.until(lambda: all(peer.learning.progress.state == "done" for peer in peers))
        await trio.sleep(1.0)
        assert len(ended) == 2
        assert all(len(peer.store.objects()) <= KEPT_RELEASED + 3 for peer in peers), "each has made 15 or more"
        nursery.cancel_scope.cancel()


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("sample_size", [3, 10])
@pytest.mark.parametrize("victim", range(5))
async def test_rounds_continue_at_once_when_a_member_dies(tmp_path, autojump_clock, victim, sample_size) -> None:
    async with trio.open_nursery() as nursery:
        timeouts = {"ping_timeout_s": 5.0, "aggregation_timeout_s": 20.0, "watchdog_s": 30.0}
        swarm = ModestSwarm(tmp_path, nursery, sample_size=sample_size, success_fraction=1.0, **timeouts)
        peers = [await swarm.start(swarm.new(name, 5, train_s=1.0)) for name in "abcde"]
        await swarm.until(lambda: newest(peers) >= 3)
        await trio.sleep(0.5)
        dead = peers.pop(victim)
        dead.learning.exchange.core.is_member = False  # a killed process sends no goodbye
        dead.scope.cancel()
        began_at, before = trio.current_time(), newest(peers)
        await swarm.until(lambda: newest(peers) >= before + 3)
        assert trio.current_time() - began_at < 5.0
        nursery.cancel_scope.cancel()


async def test_rounds_keep_an_interval_that_is_longer_than_the_watchdog(tmp_path, autojump_clock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = ModestSwarm(tmp_path, nursery, sample_size=2)
        peers = [await swarm.start(swarm.make(name, start_members=4, interval_s=40.0)) for name in "abcd"]
        await trio.sleep(140.0)
        assert newest(peers) == 3
        nursery.cancel_scope.cancel()
