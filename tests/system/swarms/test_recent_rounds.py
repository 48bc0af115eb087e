"""Whole daemons in memory report the members of their last rounds, and a robust rule that cannot protect."""

from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.identity import Identity
from peer.learning.protocols.recent_rounds import MAX_ROUNDS
from peer.status.device import Status
from peer.status.recent_rounds import Role
from tests.doubles.memory_transport import MemoryNetwork
from tests.node import worlds
from topology.registry import ComponentSpec

NUM_ROUNDS = MAX_ROUNDS + 2
FOLLOWING_F = MethodSettings(mixer=ComponentSpec("nna", {"f": 0, "neighbours_per_f": 3}))


async def _statuses(plan: worlds.Plan, folder: Path) -> list[Status]:
    network = MemoryNetwork(lambda *_: plan.latency_s)
    devices = [
        worlds.Device(index, folder / str(index), plan, network, Identity(bytes([index]) * 32))
        for index in range(len(plan.speeds))
    ]
    async with trio.open_nursery() as nursery:
        for device in devices:
            nursery.start_soon(device.run)
        with trio.fail_after(600):
            while not all(device.is_done for device in devices):  # noqa: ASYNC110  # virtual time
                await trio.sleep(1.0)
        statuses = [device.daemon.reporting.status() for device in devices]
        nursery.cancel_scope.cancel()
    return statuses


def statuses_of(size: int, **tables: object) -> list[Status]:
    swarm = SwarmFile(
        name="seen",
        task=ComponentSpec("digits-mlp", {"hidden": 4}),
        topology=ComponentSpec("complete"),
        rounds=RoundSettings(total=NUM_ROUNDS, start_members=size, quorum=1.0),
        **tables,
    )
    plan = worlds.Plan(0, swarm, [0.5] * size, 0.01, (), [DataSettings()] * size)
    return worlds.played(plan, worlds.PLAIN._replace(play=_statuses))


@pytest.mark.parametrize(("size", "num_dropped"), [(3, 0), (4, 1)])
def test_monna_names_the_dropped_model_or_warns_that_it_drops_none(size: int, num_dropped: int) -> None:
    with capture_logs() as events:
        statuses = statuses_of(size, method=FOLLOWING_F)
    for status in statuses:
        assert [row.round for row in status.recent_rounds] == list(range(NUM_ROUNDS))[-MAX_ROUNDS:]
        last = status.recent_rounds[-1]
        assert len(last.peers(Role.DROPPED)) == num_dropped
        assert {status.peer, *last.peers(Role.MIXED), *last.peers(Role.DROPPED)} == {one.peer for one in statuses}
        assert any(notice.topic == "protection" for notice in status.notices) == (not num_dropped)
    assert any(event["event"] == "round_members" and "dropped" in event for event in events) == bool(num_dropped)


def test_all_devices_name_the_sample_and_the_aggregator_that_modest_has_used() -> None:
    statuses = statuses_of(4, protocol=ComponentSpec("modest", {"sample": 2, "success_fraction": 1.0}))
    rows = [(status.peer, row) for status in statuses for row in status.recent_rounds]
    assert all(status.has_samples for status in statuses)
    for number in range(NUM_ROUNDS - 4, NUM_ROUNDS):
        seen = {peer: row for peer, row in rows if row.round == number}
        (aggregator,) = {one for row in seen.values() for one in row.peers(Role.AGGREGATOR)}
        sample = seen[aggregator].peers(Role.SAMPLE)
        assert len(sample) == 2
        for peer in sample:
            assert seen[peer].peers(Role.AGGREGATOR) == (aggregator,)
            assert sample in (seen[peer].peers(Role.SAMPLE), seen[peer].peers(Role.EXPECTED_SAMPLE))
    assert max(row.round for _, row in rows) == NUM_ROUNDS - 1


def test_dadao_names_its_partners() -> None:
    method = MethodSettings(algorithm=ComponentSpec("acid"), step=ComponentSpec("sgd"))
    statuses = statuses_of(3, method=method, protocol=ComponentSpec("pairs", {"rate": 3.0}))
    for status in statuses:
        partners = {peer for row in status.recent_rounds for peer in row.peers(Role.PARTNERS)}
        assert partners == {one.peer for one in statuses} - {status.peer}
