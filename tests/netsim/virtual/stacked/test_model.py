"""Stacked models and the loss of each row agree with autograd."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn.functional import cross_entropy, log_softmax, nll_loss

from aggregation.errors import SpaceError
from aggregation.param_space import ParamSpace
from netsim.virtual.stacked.functional import FunctionalModel
from netsim.virtual.stacked.model import RowLoss, cross_entropy_gradient_, is_cross_entropy
from netsim.virtual.stacked.perceptron import StackedPerceptron, can_stack, stacked_model
from peer.train.oracles.base import ModelOracle
from peer.train.task import Data
from tests.netsim.virtual.stacked.cases import (
    Labels,
    Reals,
    Smoothed,
    agree,
    daemon_oracle,
    labelled,
    perceptron,
    real,
    rng_of,
    rows_of,
    seeded,
)


class Conv(nn.Module):
    """A module that is no sequence, with a constant buffer and tied layers."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 2, 3)
        self.norm = nn.GroupNorm(1, 2)
        self.first, self.second = nn.Linear(8, 8), nn.Linear(8, 8)
        self.second.weight = self.first.weight
        self.register_buffer("scale", torch.tensor([1.5, 0.5, 1.0]))
        self.head = nn.Linear(8, 3)

    def forward(self, x):
        x = self.norm(self.conv(x)).flatten(1)
        return self.head(self.second(self.first(x).relu())) * self.scale


def by_autograd(task, model, space, x, inputs, targets):
    """Gradient and loss of each row by the daemon's oracle."""
    gradients, losses = [], []
    for row in range(len(x)):
        data = Data(inputs[row], targets[row])
        whole = torch.arange(len(targets[row]))
        oracle = daemon_oracle(task, model, space, data, whole, [whole])
        g, loss = oracle(x[row : row + 1].clone(), 0)
        gradients.append(g.clone())
        losses.append(loss)
    return torch.cat(gradients), torch.cat(losses)


@settings(max_examples=25, deadline=None)
@given(
    sizes=st.lists(st.integers(1, 9), min_size=1, max_size=3),
    outputs=st.integers(1, 5),
    num_rows=st.integers(1, 5),
    num_samples=st.integers(1, 7),
    activation=st.sampled_from([nn.ReLU, nn.Tanh]),
    bias=st.booleans(),
    task=st.sampled_from([Labels(), Smoothed(), Reals()]),
    seed=st.integers(0, 9),
)
def test_three_ways_agree(sizes, outputs, num_rows, num_samples, activation, bias, task, seed):
    model = perceptron(*sizes, outputs, activation=activation, bias=bias)
    space, x = rows_of(model, num_rows, seed)
    kind = real if isinstance(task, Reals) else labelled
    more = {} if kind is real else {"classes": outputs}
    flat = kind(num_rows * num_samples, sizes[0], seed=seed, **more)
    inputs = flat.inputs.view(num_rows, num_samples, -1)
    targets = flat.targets.view(num_rows, num_samples)
    fast, general = stacked_model(task, model, space), FunctionalModel(task, model, space)
    assert isinstance(fast, StackedPerceptron)
    before = x.clone()
    g_daemon, loss_daemon = by_autograd(task, model, space, x, inputs, targets)
    g_general, loss_general = general.gradient(x, inputs, targets)
    out = torch.full_like(x, torch.nan)
    g_fast, loss_fast = fast.gradient(x, inputs, targets, out)
    assert g_fast is out
    assert torch.equal(x, before)
    assert agree(g_fast, g_general, 1e-6)
    assert agree(loss_fast, loss_general, 1e-6)
    assert agree(g_fast, g_daemon)
    assert agree(loss_fast, loss_daemon)
    assert agree(fast.loss(x, inputs, targets), loss_fast, 1e-6)
    assert agree(general.loss(x, inputs, targets), loss_general, 1e-6)
    assert not any(t.requires_grad for t in (g_fast, g_general, loss_fast, loss_general))
    shared = flat.inputs[:4]
    assert agree(fast.outputs(x, shared), general.outputs(x, shared), 1e-6)
    own = fast.outputs_of_own(x, inputs)
    assert agree(own, general.outputs_of_own(x, inputs), 1e-6)
    assert agree(fast.outputs(x[:1], inputs[0]), own[:1], 1e-6)


@pytest.mark.parametrize("last", [nn.Tanh(), nn.ReLU()])
def test_an_activation_may_come_last(last):
    model = seeded(nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3), last))
    space, x = rows_of(model, 3)
    data = labelled(18, 4)
    inputs, targets = data.inputs.view(3, 6, 4), data.targets.view(3, 6)
    fast = stacked_model(Labels(), model, space)
    assert isinstance(fast, StackedPerceptron)
    g, loss = fast.gradient(x, inputs, targets)
    expected, expected_loss = by_autograd(Labels(), model, space, x, inputs, targets)
    assert agree(g, expected)
    assert agree(loss, expected_loss)


def test_layers_that_do_nothing_are_passed_over_and_images_flattened():
    layers = [nn.Flatten(), nn.Identity(), nn.Linear(12, 5), nn.ReLU(), nn.Dropout(0.0), nn.Linear(5, 3)]
    model = seeded(nn.Sequential(*layers))
    space, x = rows_of(model, 2)
    data = labelled(8, 3, 4)
    inputs, targets = data.inputs.view(2, 4, 3, 4), data.targets.view(2, 4)
    fast = stacked_model(Labels(), model, space)
    assert isinstance(fast, StackedPerceptron)
    assert agree(fast.gradient(x, inputs, targets)[0], by_autograd(Labels(), model, space, x, inputs, targets)[0])
    assert fast.outputs(x, data.inputs).shape == (2, 8, 3)


def shared():
    layer = nn.Linear(4, 4)
    return nn.Sequential(layer, nn.ReLU(), layer)


def hooked():
    model = perceptron(4, 5, 3)
    model[0].register_forward_hook(lambda _module, _inputs, output: output * 2)
    return model


def frozen():
    model = perceptron(4, 5, 3)
    model[0].weight.requires_grad_(False)
    return model


@pytest.mark.parametrize(
    "model",
    [
        nn.Sequential(nn.ReLU(), nn.Linear(4, 3)),
        nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.ReLU(), nn.Linear(4, 3)),
        nn.Sequential(nn.Linear(4, 4), nn.GELU(), nn.Linear(4, 3)),
        nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.5), nn.Linear(4, 3)),
        nn.utils.parametrizations.weight_norm(nn.Linear(4, 3)),
        nn.Sequential(nn.utils.parametrizations.weight_norm(nn.Linear(4, 3))),
        perceptron(4, 5, 3).double(),
        shared(),
        hooked(),
        frozen(),
        nn.Linear(4, 3),
    ],
)
def test_what_is_more_than_the_fast_way_can_do_goes_the_general_way(model):
    assert isinstance(stacked_model(Labels(), model, ParamSpace.from_module(model)), FunctionalModel)


@pytest.mark.parametrize("make", [shared, hooked, Conv, lambda: perceptron(4, 5, 3).double()])
def test_the_general_way_agrees_with_autograd(make):
    model = seeded(make())
    space, x = rows_of(model, 3)
    shape = (1, 4, 4) if isinstance(model, Conv) else (4,)
    data = labelled(15, *shape)
    inputs, targets = data.inputs.view(3, 5, *shape).to(next(model.parameters()).dtype), data.targets.view(3, 5)
    general = stacked_model(Labels(), model, space)
    g, loss = general.gradient(x, inputs, targets)
    expected, expected_loss = by_autograd(Labels(), model, space, x, inputs, targets)
    assert agree(g, expected)
    assert agree(loss, expected_loss)
    if isinstance(model, Conv):
        assert not g[:, space.views(x)["scale"][0].storage_offset() :][:, :3].any()
        assert not g[:, -3:].any(), "gradients at buffers are 0"


def test_what_stays_local_is_not_trained():
    model = perceptron(4, 5, 3)
    space = ParamSpace.from_module(model, lambda name, _, kind: kind if name.startswith("0.") else None)
    x = space.flatten(model).repeat(2, 1)
    data = labelled(10, 4)
    inputs, targets = data.inputs.view(2, 5, 4), data.targets.view(2, 5)
    general = stacked_model(Labels(), model, space)
    assert isinstance(general, FunctionalModel)
    expected, _ = by_autograd(Labels(), model, space, x, inputs, targets)
    g, _ = general.gradient(x, inputs, targets)
    assert agree(g, expected)
    assert not g.requires_grad, "of what stays local"


class Looks(nn.Linear):
    """Does something else where values are large."""

    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


class Counts(nn.Linear):
    """Has a buffer that moves, and is no layer of torch's."""

    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.register_buffer("mean", torch.zeros(sizes[0]))

    def forward(self, x):
        self.mean.mul_(0.9).add_(x.detach().mean(0))
        return super().forward(x - self.mean)


@pytest.mark.parametrize(
    ("model", "can"),
    [
        (nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5, track_running_stats=False)), True),
        (nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5)), True),
        (nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5, momentum=None)), False),
        (nn.Sequential(nn.Linear(4, 5), nn.Dropout(0.5), nn.Linear(5, 3)), True),
        (Looks(4, 3), False),
        (Counts(4, 3), True),
    ],
)
def test_whether_a_model_can_be_stacked_is_tried(model, can):
    stacked, before = stacked_model(Labels(), model, ParamSpace.from_module(model)), torch.get_rng_state()
    assert can_stack(Labels(), stacked, model, labelled(4, 4)) == can
    assert torch.equal(torch.get_rng_state(), before)


def test_a_space_of_another_model_is_refused():
    space = ParamSpace.from_module(perceptron(4, 6, 3))
    with pytest.raises(SpaceError, match="shape"):
        stacked_model(Labels(), perceptron(4, 5, 3), space)


def test_dropout_draws_for_each_row_in_training_and_not_in_evaluation():
    model = seeded(nn.Sequential(nn.Linear(4, 50), nn.Dropout(0.5), nn.Linear(50, 3)))
    space, x = rows_of(model, 1)
    x = x.repeat(2, 1)
    data = labelled(6, 4)
    inputs, targets = data.inputs.expand(2, 6, 4), data.targets.expand(2, 6)
    general = stacked_model(Labels(), model, space)
    assert general.draws
    torch.manual_seed(0)
    first, second = general.gradient(x, inputs, targets)[0]
    assert not torch.allclose(first, second)
    still = general.loss(x, inputs, targets, training=False)
    assert still[0] == still[1] == general.loss(x, inputs, targets, training=False)[0]
    model.eval()
    assert agree(general.outputs(x, data.inputs)[0], by_module(model, space, x[0], data.inputs), 1e-6)


def by_module(model, space, x, inputs):
    space.unflatten_(model, x)
    with torch.no_grad():
        return model(inputs)


@pytest.mark.parametrize("num_samples", [1, 40, 1500])
def test_the_metric_is_the_daemons_over_the_whole_set(num_samples):
    for task, data, model in [
        (Labels(), labelled(num_samples, 4), perceptron(4, 5, 3)),
        (Reals(), real(num_samples, 4), perceptron(4, 5, 1)),
        (Labels(), labelled(num_samples, 4), nn.Sequential(nn.Linear(4, 5), nn.GELU(), nn.Linear(5, 3))),
    ]:
        space, x = rows_of(model, 50)
        oracle = ModelOracle(model, space, task, data, lambda *_: None)
        metric = stacked_model(task, model, space).metric(x, data)
        assert metric.dtype == torch.float64
        assert torch.allclose(metric, torch.tensor([oracle.evaluate(row, data) for row in x]).double(), rtol=1e-5)


def test_a_model_is_taken_as_it_was_when_it_was_stacked():
    model = perceptron(4, 5, 3)
    space = ParamSpace.from_module(model, lambda name, _, kind: kind if name.startswith("0.") else None)
    general = stacked_model(Labels(), model, space)
    x = space.flatten(model)[None]
    inputs = torch.randn(2, 4, generator=rng_of(0))
    before = general.outputs(x, inputs)
    with torch.no_grad():
        model[2].weight += 1
    assert torch.equal(general.outputs(x, inputs), before)


class StraightThrough(torch.autograd.Function):
    """Cross-entropy going forward, and something else going back."""

    @staticmethod
    def forward(ctx, output, target):
        ctx.shape = output.shape
        return cross_entropy(output, target)

    @staticmethod
    def backward(ctx, _):
        return torch.ones(ctx.shape), None


def looks(output, target):
    if output.sum() > 0:
        return cross_entropy(output, target)
    return 2 * cross_entropy(output, target)


def clipped(output, target):
    output.register_hook(lambda g: g.clamp(-0.1, 0.1))
    return cross_entropy(output, target)


OUTPUT = torch.randn(6, 4, generator=rng_of(0))
TARGET = torch.randint(0, 4, (6,), generator=rng_of(1))


@pytest.mark.parametrize(
    "loss", [cross_entropy, nn.CrossEntropyLoss(), lambda o, t: nll_loss(log_softmax(o, dim=1), t), Labels().loss]
)
def test_cross_entropy_is_known_however_it_is_written(loss):
    assert is_cross_entropy(loss, OUTPUT, TARGET)


@pytest.mark.parametrize(
    "loss",
    [
        StraightThrough.apply,
        looks,
        clipped,
        lambda o, t: cross_entropy(o, t, label_smoothing=0.1),
        lambda o, t: cross_entropy(o, t, ignore_index=3),
        lambda o, t: cross_entropy(o, t, reduction="sum"),
        lambda o, t: cross_entropy(o, t, weight=torch.ones(4)),
        lambda o, t: 2 * cross_entropy(o, t),
        lambda o, t: cross_entropy(o, t.flip(0)),
        lambda o, t: cross_entropy(o, o.argmax(1)),
        lambda o, _: o.square().mean(),
    ],
)
def test_what_does_anything_else_is_not_cross_entropy(loss):
    assert not is_cross_entropy(loss, OUTPUT, TARGET)


def test_targets_that_are_no_labels_of_single_outputs_are_not_cross_entropy():
    assert not is_cross_entropy(cross_entropy, OUTPUT, torch.rand(6, 4))
    assert not is_cross_entropy(cross_entropy, torch.randn(6, 4, 2), torch.zeros(6, 2, dtype=torch.int64))


def test_ignored_targets_are_left_to_torch():
    target = TARGET.repeat(2, 1)
    target[1, 2] = -100
    output = torch.stack([OUTPUT, OUTPUT])
    d, loss = RowLoss(Labels()).gradient_(output.clone(), target)
    for row in range(2):
        leaf = output[row].clone().requires_grad_()
        cross_entropy(leaf, target[row]).backward()
        assert agree(d[row], leaf.grad, 1e-6)
        assert agree(loss[row], cross_entropy(output[row], target[row]), 1e-6)


def test_shares_weigh_samples():
    share = torch.tensor([[0.5, 0.5, 0, 0, 0, 0], [0, 0, 0, 0, 0, 0], [1 / 6] * 6])
    output = OUTPUT.repeat(3, 1, 1)
    d, loss = cross_entropy_gradient_(output.clone(), TARGET.repeat(3, 1), share)
    leaf = OUTPUT[:2].clone().requires_grad_()
    first = cross_entropy(leaf, TARGET[:2])
    first.backward()
    assert agree(d[0, :2], leaf.grad, 1e-6)
    assert not d[0, 2:].any()
    assert not d[1].any()
    assert agree(loss, torch.tensor([float(first.detach()), 0.0, float(cross_entropy(OUTPUT, TARGET))]), 1e-6)
