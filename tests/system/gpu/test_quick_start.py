"""The README's quick start, with a GPU in every process."""

import pytest

from tests.processes import test_quick_start as quick_start
from tests.processes.devices import LISTEN

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_the_quick_start(kind, add_gpu, devices):
    add_gpu(kind)
    quick_start.test_four_hospitals_gain_and_are_right_on_81_percent_of_all_patients(devices)
    assert {devices.status(name).trainer.device for name in quick_start.NAMES} == {f"{kind}:0"}
    assert {devices.status(name).trainer.restarts for name in quick_start.NAMES} == {0}


def test_the_chosen_gpu_is_tried_and_kept(add_gpu, devices):
    add_gpu("cuda:1")
    data = str(quick_start.ROOT / "examples" / "heart" / "test.csv")
    made = devices.does("swarm", "new", "d", "--data", data, "--device", "cuda:1", "-y", *LISTEN)
    assert "on cuda:1" in made.stdout
    assert "cuda:0" not in made.stderr
    assert 'device = "cuda:1"' in (devices.folder / "d" / "peer.toml").read_text()
