"""The founder's trial finds a rate for SGD, whatever the scale of the data."""

import math

import pytest

from peer.config.peer_file import DataSettings
from peer.train.client.settings import TrainConfig
from peer.train.evaluation.rate_search import rate_factor
from peer.train.trainer.trial_worker import TrialTrainer
from topology.registry import ComponentSpec

TASK = """
import torch

def model():
    return torch.nn.Linear(4, 1)

def data(path):
    inputs = 100 * torch.randn(200, 4)
    return torch.utils.data.TensorDataset(inputs, inputs.sum(dim=1, keepdim=True) + 50 * torch.randn(200, 1))

def loss(model, batch):
    return torch.nn.functional.mse_loss(model(batch[0]), batch[1])
"""


@pytest.mark.parametrize(("curvature", "factor"), [(0.1, 1), (1.0, 1), (10.0, 1 / 9), (1e6, 3**-12), (1e-3, 9)])
def test_the_factor_on_a_parabola(curvature, factor):
    def loss_with(rate):
        left = abs(1 - rate * curvature)
        return 0.1 + left**120 if left < 2 else math.nan

    assert rate_factor(1.1, loss_with) == pytest.approx(factor)


@pytest.mark.parametrize("loss", [math.nan, 1.0])
def test_the_usual_rate_stays_if_none_learns(loss):
    assert rate_factor(1.0, lambda _: loss) == 1


def tried_rate(task, file):
    data, folder = DataSettings(path=file), file.parent / "snapshots"
    config = TrainConfig(swarm=bytes(32), seed=1, node="a", task=task, data=data, local_steps=2, folder=folder)
    return TrialTrainer(config).result(compares_rates=True).rate


def test_inputs_in_the_hundreds_get_a_stable_rate(tmp_path):
    """The curvature is 2·100², so SGD diverges above a rate of 1e-4."""
    file = tmp_path / "task.py"
    file.write_text(TASK)
    task = ComponentSpec("file", {"file": str(file)})
    assert 1e-6 < tried_rate(task, file) < 1e-4


def test_each_run_begins_with_new_statistics_of_columns(tmp_path):
    """A counter of batches that ran on would leave the columns unscaled, and only tiny rates would learn."""
    task = ComponentSpec("table", {"target": "y", "classes": ["a", "b"], "numbers": ["n"], "hidden": []})
    file = tmp_path / "rows.csv"
    file.write_text("n,y\n" + "".join(f"{1000 + row},{'ab'[row > 100]}\n" for row in range(200)))
    assert tried_rate(task, file) >= 0.1
