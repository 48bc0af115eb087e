"""Whole devices send changes, and write a whole snapshot only for a member that needs it."""

import torch
import trio
from msgspec.structs import replace

from aggregation.store import ITERATE
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import RoundSettings
from peer.identity import Identity
from peer.node.content import SwarmContent
from tests.doubles.memory_transport import MemoryNetwork
from tests.node import hop_worlds, worlds
from tests.system.swarms.test_leaves import num_whole_models, until_round

COUNT, TOTAL = 3, 12


def played(monkeypatch, disturb=lambda _devices: None):
    """Return how many snapshots each device has written whole, and how many it has fetched whole."""
    asked, found, write_whole = {}, [], worlds.Worker.write_whole

    async def counted(worker, snapshot):
        asked.setdefault(worker, set()).add(snapshot)
        return await write_whole(worker, snapshot)

    async def play(plan, folder):
        network = MemoryNetwork(lambda *ends: 0.01)
        devices = [worlds.Device(i, folder / str(i), plan, network, Identity(bytes([i]) * 32)) for i in range(COUNT)]
        async with trio.open_nursery() as nursery:
            for device in devices:
                nursery.start_soon(device.run)
            await until_round(4, devices[0])
            disturb(devices)
            await until_round(TOTAL - 1, devices[0])
            fetched = list(map(num_whole_models, devices))  # the final model is always whole
            for device in devices:
                await until_round(TOTAL, device)
            await trio.sleep(10)
            first, *others = map(hop_worlds.last_mean, devices)
            assert all(torch.equal(mean, first) for mean in others)
            found.extend(zip((len(asked.get(one.worker, ())) for one in devices), fetched, strict=True))
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(worlds.Worker, "write_whole", counted)
    monkeypatch.setattr(SwarmContent, "point_to", lambda *_: None)
    rounds = RoundSettings(total=TOTAL, deadline_s=5.0, quorum=1.0, max_wait_s=60.0, start_members=COUNT)
    swarm = replace(hop_worlds.drawn(1).swarm, rounds=rounds)
    data = [DataSettings(how="iid", of=30, index=index) for index in range(COUNT)]
    worlds.played(worlds.Plan(1, swarm, [0.2, 0.5, 1.0], 0.01, [], data), worlds.Family("", None, play))
    return found


def test_a_healthy_swarm_writes_no_whole_snapshot(monkeypatch):
    assert played(monkeypatch) == [(0, 0)] * COUNT


def test_a_member_with_another_base_gets_whole_snapshots_until_it_has_the_common_one(monkeypatch):
    def change_base(devices):
        devices[0].worker._trainer.learner.state.store[ITERATE].add_(0.01)

    for written, fetched in played(monkeypatch, change_base):
        assert 1 <= written <= 2
        assert 1 <= fetched <= 4


def test_each_snapshot_is_written_while_an_older_release_is_linked(monkeypatch):
    monkeypatch.setattr("peer.learning.parts.deltas.DEFERS_FROM", (99, 0))
    assert played(monkeypatch) == [(TOTAL, 0)] * COUNT
