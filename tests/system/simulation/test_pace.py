"""Sites count by their rows, however many local steps they do."""

import pytest

from netsim.scenario.reading import scenario_of
from netsim.virtual.run import learning_of
from netsim.virtual.world import World

MEAN_TASK = """
from pathlib import Path
import torch

def model():
    mean = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(mean.weight, 0.3)
    return mean

def data(path):
    rows, value = map(int, Path(path).read_text().split())
    return torch.utils.data.TensorDataset(torch.ones(rows, 1), torch.full((rows, 1), float(value)))

def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()

def metric(model, batch):
    return model(batch[0]).mean()
"""
SITES = ("680 0", "40 1", "40 1", "40 1")  # rows, and their value
MEAN = 0.15


def estimating(folder, method, **tables):
    """Return a played world that estimates the mean of all rows."""
    (folder / "task.py").write_text(MEAN_TASK)
    (folder / "test.csv").write_text("1 0")
    for number, site in enumerate(SITES):
        (folder / f"site-{number}.txt").write_text(site)
    whole = {
        "name": "mean",
        "recipe": "hops",
        "peers": {"count": len(SITES)},
        "task": {"name": "file", "file": str(folder / "task.py")},
        "data": {"path": str(folder / "site-*.txt"), "test": str(folder / "test.csv"), "how": "groups"},
        "method": {"step": {"name": "adam", "lr": 0.03}, "squares_every": 4, **method},
        "rounds": {"total": 24, "quorum": 1.0, "max_wait_s": 600.0},
        **tables,
    }
    world = World(scenario_of(whole, "test"), 1, lambda world: learning_of(world, 1))
    world.play()
    return world


def test_small_sites_with_fewer_and_longer_steps_gain_no_weight(tmp_path):
    world = estimating(tmp_path, {"local_steps": 50, "max_stretch": 8.0})
    assert sorted(map(world.learning.num_steps, world.everybody())) == [10, 10, 10, 50]
    assert world.learning.merged_accuracy(world.everybody()) == pytest.approx(MEAN, abs=0.02)


def constant(value):
    return {"name": "constant", "value": value}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("slow", ["peer-0000", "peer-0001"])
def test_sites_count_by_their_rows_while_steps_follow_unequal_speeds(tmp_path, slow):
    peers = {"count": 4, "classes": [{"name": "slow", "who": {"name": "listed", "peers": [slow]}, "speed": 0.02}]}
    tables = {"peers": peers, "world": {"step_s": constant(0.05)}, "links": {"up_bytes_s": constant(80.0)}}
    world = estimating(tmp_path, {"max_growth": 3.0, "max_stretch": 8.0, "batch_size": 40}, **tables)
    large, *small = map(world.learning.num_steps, world.everybody())
    assert large == (20 if slow == "peer-0000" else 45)  # an epoch has 15
    assert min(small) == (10 if slow == "peer-0000" else 3)
    assert world.learning.merged_accuracy(world.everybody()) == pytest.approx(MEAN, abs=0.02)


def test_a_slow_site_with_one_long_step_counts_by_its_rows(tmp_path):
    slow = {"name": "slow", "who": {"name": "listed", "peers": ["peer-0001"]}, "speed": 0.02}
    tables = {"peers": {"count": 4, "classes": [slow]}, "world": {"step_s": constant(0.05)}}
    world = estimating(tmp_path, {"max_growth": 2.0, "max_stretch": 8.0, "batch_size": 40}, **tables)
    assert list(map(world.learning.num_steps, world.everybody())) == [15, 1, 10, 10]
    assert world.learning.merged_accuracy(world.everybody()) == pytest.approx(MEAN, abs=0.02)


def test_half_precision_keeps_the_shared_squares(tmp_path):
    """Without them, the large site outvotes the others, and the result is near 0.09."""
    method = {"local_steps": 20, "codec": {"name": "half"}}
    world = estimating(tmp_path, method)
    assert world.learning.merged_accuracy(world.everybody()) == pytest.approx(MEAN, abs=0.02)
