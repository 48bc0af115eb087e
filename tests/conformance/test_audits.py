"""What every registered audit must do: find what is plainly there, measure it, and say the same twice."""

import pytest
import torch

from aggregation.audits import Exposure, registry
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from tests.conformance.cases import example

FEATURES, CLASSES = 6, 3
SPACE = ParamSpace([Segment("w", 0, (CLASSES, FEATURES), "weight"), Segment("b", 18, (CLASSES,), "bias")])
CTX = Ctx.single(t=0, lr=0.1, neighbours=1, space=SPACE, rng=rows_rng(0, "test", ["me"], [0]))


@pytest.fixture(params=registry.names())
def audit(request):
    return example(registry, request.param)


@pytest.fixture(params=registry.names())
def short_audit(request):
    """An audit with a short search, for claims that hold after any number of iterations."""
    is_search = "iterations" in registry.config(request.param).__struct_fields__
    return registry.build(request.param, {"iterations": 30}) if is_search else example(registry, request.param)


def softmax_loss(x, inputs, labels):
    logits = inputs.flatten(1) @ x[:18].view(CLASSES, FEATURES).T + x[18:]
    return torch.nn.functional.cross_entropy(logits, labels)


def exposure(samples=1, seed=0, lr=0.1, **changes):
    g = torch.Generator().manual_seed(seed)
    x = torch.randn(21, generator=g)
    inputs, labels = torch.rand(samples, 2, 3, generator=g), torch.arange(samples) % CLASSES
    sent = x - lr * torch.func.grad(softmax_loss)(x, inputs, labels)
    known = {"before": x, "sent": sent, "loss": softmax_loss, "lr": lr, "inputs": inputs, "labels": labels}
    return Exposure(**{**known, **changes})


def test_a_single_sample_in_an_exact_gradient_is_found(audit):
    report = audit.run(exposure(), SPACE, CTX)
    assert report.mse.shape == (1,)
    assert report.mse.max() < 1e-3
    assert report.found.shape == (1, 2, 3)
    assert report.mse[0] < 1e-3  # 30 dB below the range of 1
    assert report.baseline > 0.02


def test_it_says_the_same_twice_and_changes_nothing(short_audit):
    told = exposure(samples=2)
    before, sent = told.before.clone(), told.sent.clone()
    first, again = short_audit.run(told, SPACE, CTX), short_audit.run(told, SPACE, CTX)
    assert torch.equal(first.found, again.found)
    assert torch.equal(first.mse, again.mse)
    assert (first.baseline, first.objective) == (again.baseline, again.objective)
    assert torch.equal(told.before, before)
    assert torch.equal(told.sent, sent)


def test_nothing_is_found_in_a_message_that_says_nothing(audit):
    told = exposure()
    silent = Exposure(told.before, told.before, told.loss, told.lr, told.inputs, told.labels)
    report = audit.run(silent, SPACE, CTX)
    assert torch.isfinite(report.found).all()
    assert report.mse.min() > 1e-3


def test_reconstructions_stay_in_the_box(short_audit):
    report = short_audit.run(exposure(samples=3, box=(0.2, 0.6)), SPACE, CTX)
    assert report.found.min() >= 0.2
    assert report.found.max() <= 0.6
