"""Whole devices measure their lines, and slow or relayed ones become leaves. They send changes in four bits."""

from itertools import combinations

import pytest
import torch
import trio
from msgspec.structs import replace

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import RoundSettings
from peer.identity import Identity
from tests.doubles.memory_transport import MemoryNetwork
from tests.node import hop_worlds, worlds

COUNT, TOTAL = 5, 14
METHOD = replace(hop_worlds.WITH_CHANGES, local_steps=0, max_growth=3.0)


async def until_round(round, device):
    while device.learning is None or device.learning.round < round:  # noqa: ASYNC110  time is virtual
        assert trio.current_time() < 1000
        await trio.sleep(0.1)


def num_whole_models(device):
    return device.learning.counters["models_received"] - device.learning.counters["changes_received"]


def devices_of(plan, folder, network):
    return [worlds.Device(i, folder / str(i), plan, network, Identity(bytes([i]) * 32)) for i in range(COUNT)]


async def relayed_members_become_leaves(plan, folder):
    network = MemoryNetwork(lambda *ends: 0.01)
    devices = devices_of(plan, folder, network)
    for one, other in combinations(devices[:3], 2):
        network.relay(one.name, other.name)
    async with trio.open_nursery() as nursery:
        for device in devices:
            nursery.start_soon(device.run)
        await until_round(TOTAL - 3, devices[0])  # the change of plan has left different bases for two rounds
        before = [num_whole_models(device) for device in devices]
        await until_round(TOTAL, devices[0])
        await trio.sleep(10)
        direct = {device.identity.peer_id for device in devices[3:]}
        assert [set(one.learning.exchange.core.plan.hosts) for one in devices] == [direct] * 3 + [set()] * 2
        first, *others = map(hop_worlds.last_mean, devices)
        for mean in others:
            torch.testing.assert_close(mean, first, rtol=0, atol=0)
        assert [num_whole_models(device) for device in devices] == before
        nursery.cancel_scope.cancel()


async def a_slow_member_becomes_a_leaf_and_outlasts_its_host(plan, folder):
    network = MemoryNetwork(lambda *ends: 1.0 if "device-0" in ends else 0.01)
    leaf, *others = devices = devices_of(plan, folder, network)
    async with trio.open_nursery() as nursery:
        for device in devices:
            nursery.start_soon(device.run)
        await until_round(1, leaf)
        first_steps = leaf.learning.progress.trained.steps
        await until_round(6, leaf)
        host_id, _ = leaf.learning.exchange.core.plan.hosts
        assert leaf.learning.progress.trained.steps > 7 * first_steps
        assert leaf.learning.progress.round_time.waited_for == host_id
        assert leaf.worker.mixes[-1] == {host_id: 1.0}

        (host,) = (device for device in others if device.identity.peer_id == host_id)
        others.remove(host)
        host.is_gone = True
        host.kill(0.0)
        await until_round(8, leaf)
        before = [len(device.worker.mixes) for device in others]
        for device in (leaf, *others):
            await until_round(TOTAL, device)
        mixes = [mix for device, count in zip(others, before, strict=True) for mix in device.worker.mixes[count:]]
        assert sum(leaf.identity.peer_id in mix for mix in mixes) >= TOTAL - 9
        await trio.sleep(10)
        for device in others:
            torch.testing.assert_close(hop_worlds.last_mean(device), hop_worlds.last_mean(leaf), rtol=0, atol=0)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("play", [a_slow_member_becomes_a_leaf_and_outlasts_its_host, relayed_members_become_leaves])
def test_leaves(play):
    rounds = RoundSettings(total=TOTAL, deadline_s=5.0, quorum=1.0, max_wait_s=60.0, start_members=COUNT, leaves=True)
    swarm = replace(hop_worlds.drawn(1).swarm, method=METHOD, rounds=rounds)
    data = [DataSettings(how="iid", of=30, index=index) for index in range(COUNT)]
    worlds.played(worlds.Plan(1, swarm, [0.2] * COUNT, 0.01, [], data), worlds.Family("", None, play))
