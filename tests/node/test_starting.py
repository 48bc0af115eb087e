"""A member that is still starting stops no member that trains already. Members that start together wait as usual."""

from contextlib import asynccontextmanager

import msgspec
import pytest
import trio

from peer.core.messages import Records
from peer.core.rounds.influence import WeightLossCause
from peer.errors import TrainerError
from peer.train.client.outcome import ScriptStage
from tests.node.harness import ScriptedExecutor, memory_swarm
from topology.families import registry as families

DEADLINE_S = 20.0
LOADING_S = 8  # a round takes one second
HOPS = ("hops", {"complete_up_to": 3, "group": 2})
SWARMS = {  # the members, the graph and the settings
    "gossip": ("abc", None, {"max_wait_s": 60.0}),
    "without reports": ("abc", None, {}),
    "hops": ("abcd", HOPS, {"max_wait_s": 60.0}),
}
each_swarm = pytest.mark.parametrize("kind", SWARMS)


@asynccontextmanager
async def swarm_of(kind, folder):
    names, hops, settings = SWARMS[kind]
    async with memory_swarm(folder, deadline_s=DEADLINE_S, **settings) as swarm:
        if hops:
            swarm.family, swarm.hops = hops, families.build(*hops)
        yield swarm, names


async def training(swarm, names):
    """Start members, and return them after some rounds."""
    peers = await swarm.start_all(names)
    await swarm.until_round(4)
    return peers


async def rounds_in(duration_s, peer):
    before = peer.exchange.gossip_step
    await trio.sleep(duration_s)
    return peer.exchange.gossip_step - before


def crash(peer, loading_s):
    peer.executor.open_s = loading_s
    peer.executor.fail["train"] = [TrainerError("killed")]


def one_round_s(swarm):
    """The fake trainer also needs a second to publish the sum of a hop."""
    return (
        1
        if swarm.hops is None
        else max(len(peer.exchange.plan.hops) for peer in swarm.peers.values() if peer.learning.exchange)
    )


async def is_waited_for(swarm, member, other):
    """Return whether a member that has caught up and then slows down sets the pace."""
    await swarm.until(lambda: member.learning.round >= other.learning.round, within_s=2 * LOADING_S)
    await trio.sleep(one_round_s(swarm))
    member.executor.train_s = 100.0
    await trio.sleep(2 * one_round_s(swarm))
    return await rounds_in(2 * one_round_s(swarm), other) == 0


@pytest.mark.quick_cases(1)
@each_swarm
async def test_newcomers_stop_nobody_while_they_load(kind, tmp_path, autojump_clock):
    async with swarm_of(kind, tmp_path) as (swarm, names):
        first, *_ = await training(swarm, names)
        for name, loading_s in (("x", 1), ("y", 2 * LOADING_S)):
            newcomer = swarm.make(name)
            newcomer.executor.open_s = loading_s
            await swarm.start(newcomer)
        assert await rounds_in(2 * LOADING_S, first) >= 2 * LOADING_S // one_round_s(swarm) - 2
        assert await is_waited_for(swarm, newcomer, first)


@pytest.mark.quick_cases(1)
@each_swarm
async def test_a_trainer_that_has_crashed_stops_nobody_while_it_loads(kind, tmp_path, autojump_clock):
    async with swarm_of(kind, tmp_path) as (swarm, names):
        first, *_, last = await training(swarm, names)
        crash(last, LOADING_S)
        assert await rounds_in(LOADING_S, first) >= LOADING_S // one_round_s(swarm) - 1
        assert await is_waited_for(swarm, last, first)


class LateScript(ScriptedExecutor):
    """It has joined, and sits out one round. Then it loads its data before its first step."""

    stage = ScriptStage.IN_LOOP
    num_rounds = 0

    async def train(self, round, site):
        self.num_rounds += 1
        await trio.sleep(LOADING_S * (self.num_rounds == 2))
        return msgspec.structs.replace(await super().train(round, site), steps=self.num_rounds - 1)


async def test_a_script_is_starting_until_it_has_made_steps(tmp_path, autojump_clock):
    async with swarm_of("gossip", tmp_path) as (swarm, names):
        first, *_ = await training(swarm, names)
        script = await swarm.start(swarm.make("x", executor=LateScript(tmp_path / "x")))
        assert await rounds_in(LOADING_S, first) >= LOADING_S - 1
        assert await is_waited_for(swarm, script, first)


@pytest.mark.parametrize(("kind", "first_round"), [("gossip", 0), ("without reports", 30), ("hops", 30)])
async def test_members_that_start_together_wait_for_the_slowest(kind, first_round, tmp_path, autojump_clock):
    async with swarm_of(kind, tmp_path) as (swarm, names):
        peers = [swarm.make(name) for name in names]
        for peer in peers:
            peer.executor.first_round = first_round
            peer.executor.open_s = LOADING_S if peer is peers[-1] else 3
            await swarm.start(peer)
        await trio.sleep(LOADING_S - 1)
        assert {peer.learning.round for peer in peers[:-1]} == {first_round}
        await swarm.until_round(first_round + 1)
        assert not peers[-1].learning.counters["rounds_skipped"]


async def test_trainers_that_crash_together_wait_for_the_slowest(tmp_path, autojump_clock):
    async with swarm_of("gossip", tmp_path) as (swarm, names):
        peers = await training(swarm, names)
        for peer, loading_s in zip(peers, (3, 3, LOADING_S), strict=True):
            crash(peer, loading_s)
        assert await rounds_in(LOADING_S, peers[0]) <= 1


async def test_a_device_does_not_run_ahead_of_its_only_neighbour(tmp_path, autojump_clock):
    async with swarm_of("gossip", tmp_path) as (swarm, _):
        first, last = await training(swarm, "ab")
        crash(last, LOADING_S)
        assert await rounds_in(LOADING_S, first) <= 1


async def test_a_member_that_never_gets_ready_is_named_as_starting_and_not_as_late(tmp_path, autojump_clock):
    async with swarm_of("gossip", tmp_path) as (swarm, names):
        first, _, last = await training(swarm, names)
        crash(last, 1000)
        await trio.sleep(15)
        recent = first.learning.sites.influence.of(last.identity.peer_id)
        assert (recent.is_left_out, recent.cause) == (True, WeightLossCause.STARTING)


async def test_a_report_that_a_full_link_has_dropped_is_repeated(tmp_path, monkeypatch, autojump_clock):
    async with swarm_of("gossip", tmp_path) as (swarm, names):
        first, _, last = await training(swarm, names)
        send = last.links.send
        with monkeypatch.context() as patch:
            patch.setattr(
                last.links, "send", lambda to, sent: sent != Records((), is_starting=False) and send(to, sent)
            )
            crash(last, 1)
            await trio.sleep(5)
            assert first.node.starting == {last.identity.peer_id}
        assert await is_waited_for(swarm, last, first)
