"""The simulator learns on a GPU as on the CPU."""

import msgspec
import pytest
import torch

from netsim.scenario.reading import read_scenario
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from tests.netsim.clinic import PATIENTS, write_patients
from tests.netsim.virtual.test_build_cohort import file
from tests.netsim.virtual.worlds import scenario
from tests.system.simulation.test_one_by_one import LOOKS, METHOD

__all__ = ["file"]


@pytest.mark.quick_cases(1)
def test_a_public_set(gpu, file):
    finals = []
    for where in ("cpu", gpu):
        scenario = read_scenario(file)
        scenario = msgspec.structs.replace(scenario, world=msgspec.structs.replace(scenario.world, device=where))
        world = World(scenario, 1, lambda world: learning_of(world, 1))
        world.play()
        assert world.learning._cohort._device.type == where
        finals.append((world.learning.models(range(4)), torch.from_numpy(world.learning.accuracy(range(4)))))
    for found, expected in zip(finals[1], finals[0], strict=True):
        assert found.device.type == "cpu"
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.quick_cases(1)
def test_own_files(gpu, tmp_path):
    """With running statistics, and a rule that judges received models there."""
    finals = []
    for device in ("cpu", gpu):
        method = {**METHOD, "mixer": {"name": "ubar"}}
        file = PATIENTS.replace("nn.Dropout(0.2),", "") + LOOKS
        one = scenario(
            3, **write_patients(tmp_path, file), method=method, rounds={"total": 2, "quorum": 1.0}, seeds=[1]
        )
        one = msgspec.structs.replace(one, world=msgspec.structs.replace(one.world, device=device))
        world = World(one, 1, lambda world: learning_of(world, 1))
        world.play()
        assert world.learning._cohort._device.type == device
        finals.append(world.learning.models(range(3)))
    torch.testing.assert_close(finals[1], finals[0], rtol=1e-4, atol=1e-4)
