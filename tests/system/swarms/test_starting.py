"""Whole daemons keep their pace while a member that has restarted loads its data."""

import dataclasses

import pytest
import trio
from msgspec.structs import replace

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings
from peer.core.pairs.protocol import PairCore
from peer.identity import Identity
from tests.doubles.memory_transport import MemoryNetwork
from tests.node import worlds
from topology.registry import ComponentSpec

# The smaller id of a pair proposes, so the member that restarts has the largest one.
IDENTITIES = sorted((Identity(bytes([index]) * 32) for index in range(4)), key=lambda identity: identity.peer_id)
ROUND_S, KILLED_AT_S, AWAY_S, LOADING_S = 2.0, 10.0, 3.0, 24.0
SETTINGS = {
    "rounds": {},
    "changing partners": {"sampler": ComponentSpec("graph-matching")},
    "modest": {"protocol": ComponentSpec("modest", {"sample": len(IDENTITIES)})},
}


@pytest.fixture(autouse=True)
def slow_restarts(monkeypatch):
    open_at_once = worlds.Worker.open

    async def open_slowly(worker):
        await trio.sleep(LOADING_S * (trio.current_time() > KILLED_AT_S))
        return await open_at_once(worker)

    monkeypatch.setattr(worlds.Worker, "open", open_slowly)


async def play(plan, folder):
    network = MemoryNetwork()
    devices = [worlds.Device(index, folder / str(index), plan, network, one) for index, one in enumerate(IDENTITIES)]
    *others, last = devices
    async with trio.open_nursery() as nursery:
        for device in devices:
            nursery.start_soon(device.run)
        await trio.sleep(KILLED_AT_S)
        last.kill(AWAY_S)
        await trio.sleep(AWAY_S)
        before = [device.learning.round for device in others]
        await trio.sleep(LOADING_S)
        rounds = [device.learning.round - round for device, round in zip(others, before, strict=True)]
        nursery.cancel_scope.cancel()
    return rounds


def rounds_during_the_loading(**settings):
    """Return the rounds of each other member."""
    drawn, count = worlds.drawn(0), len(IDENTITIES)
    rounds = RoundSettings(deadline_s=30.0, quorum=1.0, start_members=count)
    swarm = replace(drawn.swarm, topology=ComponentSpec("complete"), rounds=rounds, **settings)
    data = [DataSettings(how="iid", of=60, index=index) for index in range(count)]
    plan = dataclasses.replace(drawn, swarm=swarm, speeds=[ROUND_S] * count, data=data)
    return worlds.played(plan, worlds.PLAIN._replace(play=play))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", SETTINGS)
def test_a_member_that_loads_its_data_stops_nobody(name):
    assert min(rounds_during_the_loading(**SETTINGS[name])) >= 0.75 * LOADING_S / ROUND_S


def test_no_pair_waits_for_a_member_that_loads_its_data(monkeypatch):
    meet, partners = PairCore.meet, set()

    def note_partner(core, peer, now):
        if KILLED_AT_S < now < KILLED_AT_S + AWAY_S + LOADING_S:
            partners.add(peer)
        meet(core, peer, now)

    monkeypatch.setattr(PairCore, "meet", note_partner)
    method = MethodSettings(algorithm=ComponentSpec("ad-psgd"))
    rounds_during_the_loading(protocol=ComponentSpec("pairs"), method=method)
    assert partners
    assert IDENTITIES[-1].peer_id not in partners
