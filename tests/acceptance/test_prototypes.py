"""A classifier without training: class means of what random or pretrained layers make of everybody's samples."""

import shutil

import numpy as np
import pytest

from netsim.results.run_folder import read_run
from netsim.scenario.reading import scenario_of
from netsim.virtual.run import run_scenario
from tests.acceptance.test_own_data import learned
from tests.train.pretrained import write_digits
from topology.registry import ComponentSpec

SOURCE = "Hendryx et al. 2021"
SEEDS = (0, 1, 2)

pytestmark = pytest.mark.slow


def test_random_features(figures, tmp_path):
    """Sixteen peers with four neighbours each, Dirichlet 0.3; the first layer of the perceptron stays random."""
    found, apart = [], []
    for seed in SEEDS:
        scenario = scenario_of(
            {
                "name": "prototypes",
                "recipe": "prototypes",
                "peers": {"count": 16},
                "data": {"how": "dirichlet", "alpha": 0.3},
                "rounds": {"total": 4, "quorum": 1.0, "deadline_s": 60.0},
            },
            "prototypes",
        )
        run_scenario(scenario, seed, tmp_path / str(seed))
        last = read_run(tmp_path / str(seed)).totals[-1]
        assert last.accuracy_mean is not None
        found.append(last.accuracy_mean)
        apart.append(last.consensus)
    claim = "digits, 64 random features, 16 peers after 4 exchanges: accuracy"
    figures.check(claim, sum(found) / len(found), low=0.82, expected=0.861, seeds=SEEDS, source=SOURCE)
    figures.check("the same: squared distance of the models to their mean", max(apart), high=0.0, seeds=SEEDS)


def test_pretrained_features(figures, tmp_path):
    """Two devices with five digits each, as images for ResNet-50; the same data teach a last layer by descent."""
    order = np.random.RandomState(0).permutation(1797)
    files = [write_digits(tmp_path / str(n), order[:400], only=range(n, 10, 2)) for n in range(2)]
    test = shutil.make_archive(str(tmp_path / "test"), "zip", write_digits(tmp_path / "test", order[400:600]))
    task = ComponentSpec("images", {"classes": list(map(str, range(10))), "size": 64, "test": test})
    one = learned(task, files, tmp_path / "means", 1, algorithm=ComponentSpec("prototypes"))
    ten = learned(task, files, tmp_path / "descent", 10)
    claim = "images: accuracy on ten digits, of which each of 2 devices has five, after one exchange"
    figures.check(claim, min(one[-1]), low=0.7, source=SOURCE)
    figures.check("the same with a last layer that is trained, after one pass", min(ten[1]), source="")
    figures.check("the same after 10 passes", min(ten[-1]), source="")
