"""Whole devices in virtual time count by their rows, although the large site is ten times as slow."""

import pytest
import trio

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from tests.netsim.unequal import BY_ROWS, write_sites
from tests.node.harness import memory_swarm
from tests.node.worlds import Fault, Plan, played
from topology.registry import ComponentSpec

ROUNDS = 6


def devices(folder, protocol=None, faults=(), large_s=20.0):
    data = [DataSettings(path=path, test=folder / "test.csv") for path in write_sites(folder)]
    swarm = SwarmFile(
        name="sites",
        task=ComponentSpec("file", {"file": str(folder / "task.py")}),
        topology=ComponentSpec("complete"),
        protocol=protocol or ComponentSpec("rounds"),
        method=MethodSettings(site_weights="rows", step=ComponentSpec("sgd", {"lr": 0.5}), local_steps=1),
        rounds=RoundSettings(total=ROUNDS, start_members=5, deadline_s=5.0, quorum=1.0, max_wait_s=600.0),
    )
    return played(Plan(1, swarm, [large_s, 2.0, 2.0, 2.0, 2.0], 0.05, faults, data))


def weights(survivors):
    return [device.learning.progress.accuracy for device in survivors]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "protocol", [ComponentSpec("rounds"), ComponentSpec("rounds", {"group": True})], ids=["rounds", "merge"]
)
def test_the_slow_and_large_site_is_in_every_mix(tmp_path, protocol):
    large, *small = devices(tmp_path, protocol)
    assert weights([large, *small]) == pytest.approx([BY_ROWS] * 5, abs=0.01)
    for device in small:
        assert [mix[large.identity.peer_id] for mix in device.worker.mixes] == pytest.approx([BY_ROWS] * ROUNDS)
        assert device.learning.sites.influence.of(large.identity.peer_id)[:2] == pytest.approx([BY_ROWS] * 2)


def test_an_aggregator_weighs_its_sample_by_rows(tmp_path):
    survivors = devices(tmp_path, ComponentSpec("modest", {"success_fraction": 1.0}), large_s=2.0)
    assert weights(survivors) == pytest.approx([BY_ROWS] * 5, abs=0.01)


def test_a_dead_site_does_not_stop_the_others(tmp_path):
    survivors = devices(tmp_path, faults=[Fault(50.0, "gone", device=0)])
    assert [len(device.worker.mixes) for device in survivors] == [ROUNDS] * 4


async def hang(*arguments):
    await trio.sleep_forever()


async def test_a_trainer_that_hangs_while_its_device_gathers_costs_one_deadline(tmp_path, autojump_clock):
    async with memory_swarm(tmp_path, quorum=1.0, deadline_s=5.0, max_wait_s=600.0) as swarm:
        *sound, hung = await swarm.start_all("abc")
        await swarm.until_round(2)
        hung.executor.train_s = 0.1
        hung.executor.check_snapshot = hang
        began = trio.current_time()
        await swarm.until_round(10, *sound)
        assert trio.current_time() - began < 20
