"""Batches, evaluation, and the public samples that no member trains on."""

import numpy as np
import pytest
import torch
from torch import nn

from aggregation.param_space import ParamSpace
from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.train.data.partition import own_share, public_numbers
from peer.train.oracles.base import EVALUATION_BATCH, Batches, ModelOracle, shares_of_labels
from peer.train.task import Data
from peer.train.trainer.rounds import Trainer
from tests.train.sites import accuracies, site
from tests.train.tasks.test_table_task import wine
from topology.registry import ComponentSpec


class Linear:
    """A task of the test's own: squared error."""

    def loss(self, output, targets):
        return (output[:, 0] - targets).square().mean()


def oracle():
    g = torch.Generator().manual_seed(0)
    data = Data(torch.randn(20, 3, generator=g), torch.randn(20, generator=g))
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=g))
    space = ParamSpace.from_module(model)
    made = ModelOracle(model, space, Linear(), data, lambda *_: None)
    made.begin(Batches(20, 5, epochs=1, steps=0, permutation=lambda e: torch.Generator().manual_seed(e)))
    return made, space.flatten(model).unsqueeze(0)


def test_a_loss_without_its_gradient_is_the_same_loss_and_moves_running_statistics_as_often():
    with_gradient, x = oracle()
    without, y = oracle()
    assert torch.equal(x, y)
    start = x.clone()
    for h in (0, 1, 1):
        assert torch.equal(with_gradient(x, h)[1], without.loss(y, h))
        assert torch.equal(x, y)
    assert not torch.equal(x, start)
    assert not without.loss(y, 2).requires_grad


def test_a_metric_that_is_no_mean_sees_the_whole_test_set():
    class Least(Linear):
        metric_name = "least output"

        def metric(self, output, targets):
            return float(output.min())

    made, x = oracle()
    made._task = Least()
    inputs = torch.randn(EVALUATION_BATCH + 500, 3, generator=torch.Generator().manual_seed(1))
    found = made.evaluate(x[0], Data(inputs, inputs[:, 0]))
    assert found == pytest.approx(float(made._model(inputs).min().detach()))


# Samples that all members may see: nobody trains on them, and models that never meet are compared on them.


LABELS = np.arange(300) % 10


def knfu(**params):
    return {"algorithm": ComponentSpec("knfu", {"samples": 200, "classes": 10, **params})}


def test_nobody_trains_on_public_samples(tmp_path):
    public = set(public_numbers(300, 40).tolist())
    shares = [own_share(LABELS, DataSettings(how="iid", of=4, index=i), 40).tolist() for i in range(4)]
    assert sorted(sample for share in shares for sample in share) == sorted(set(range(300)) - public)
    (tmp_path / "all").write_text("\n".join(map(str, range(300))))
    assert not public & set(own_share(LABELS, DataSettings(samples=tmp_path / "all"), 40).tolist())
    with pytest.raises(TrainerError, match="the set has 300"):
        public_numbers(300, 151)


def test_shares_of_classes():
    assert shares_of_labels(torch.tensor([0, 0, 2, 1]), 4).tolist() == [0.5, 0.25, 0.25, 0.0]
    assert shares_of_labels(torch.tensor([], dtype=torch.int64), 4).tolist() == [0.25] * 4
    with pytest.raises(TrainerError, match=r"algorithm\.classes = 2"):
        shares_of_labels(torch.tensor([2]), 2)


def test_devices_with_tables_learn_from_what_others_say_of_a_common_one(tmp_path):
    task, files = wine(tmp_path)
    with pytest.raises(TrainerError, match=r"task\.public"):
        Trainer(site(task, files[0], tmp_path / "none", **knfu(samples=9, classes=3))).open()
    task = ComponentSpec(task.name, {**task.params, "public": task.params["test"]})
    with pytest.raises(TrainerError, match=r"scores \(3,\).*set algorithm\.classes"):
        Trainer(site(task, files[0], tmp_path / "more", **knfu())).open()
    configs = [site(task, file, tmp_path / file.stem, **knfu(samples=60, classes=3, smoothing=1.0)) for file in files]
    first, *_, last = accuracies(configs, 12)
    assert min(last) > max(first)
