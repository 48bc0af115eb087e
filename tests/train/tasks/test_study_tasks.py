"""The tasks of the bundled studies: wrong labels, a deep perceptron, and least squares."""

import numpy as np
import pytest
import torch

from peer.tasks.least_squares import DISTANCE
from peer.train.task import tasks


def test_a_share_of_the_training_labels_is_wrong_and_all_devices_agree_on_it():
    clean = tasks.build("digits-mlp", {})
    one, other = (tasks.build("digits-mlp", {"wrong_labels": 0.3}) for _ in range(2))
    assert (one.train_data().targets != clean.train_data().targets).sum() == 390
    assert set(one.train_data().targets.tolist()) == set(range(10))
    assert torch.equal(one.train_data().targets, other.train_data().targets)
    assert torch.equal(one.test_data().targets, clean.test_data().targets)


def test_the_digits_model_has_the_first_weights_of_earlier_releases():
    torch.manual_seed(1)
    weights = tasks.build("digits-mlp", {}).model().state_dict().values()
    assert sum(float(tensor.sum()) for tensor in weights) == pytest.approx(-5.955898, abs=1e-4)


def test_a_deep_perceptron_keeps_the_size_of_its_signal():
    torch.manual_seed(0)
    task = tasks.build("digits-mlp", {"depth": 8, "hidden": 128})
    model, inputs = task.model(), task.test_data().inputs
    assert sum(isinstance(layer, torch.nn.Linear) for layer in model) == 9
    assert model(inputs).std(dim=0).mean() > 0.2 * inputs.std(dim=0).mean()


@pytest.mark.parametrize("condition", [1.0, 25.0])
def test_each_part_of_least_squares_has_the_stated_curvature(condition):
    task = tasks.build("least-squares", {"parts": 3, "condition": condition})
    for part in range(3):
        inputs = task.train_data().inputs.numpy()[task.train_groups() == part]
        eigenvalues = np.linalg.eigvalsh(2 * inputs.T @ inputs / len(inputs))
        assert (eigenvalues[0], eigenvalues[-1]) == pytest.approx((1 / condition, 1), rel=1e-4)


def test_gradient_descent_ends_at_the_optimum_that_the_task_knows():
    task = tasks.build("least-squares", {"condition": 4.0})
    model, (inputs, targets), distance = task.model(), task.train_data(), task.further_metrics()[DISTANCE]
    with torch.no_grad():
        assert distance(model, None) > 1
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    for _ in range(100):
        optimizer.zero_grad()
        task.loss(model(inputs), targets).backward()
        optimizer.step()
    with torch.no_grad():
        assert distance(model, None) < 1e-9
        assert task.metric(model(task.test_data().inputs), task.test_data().targets) == pytest.approx(1)
        assert task.loss(model(inputs), targets) > 0.1  # the parts disagree
