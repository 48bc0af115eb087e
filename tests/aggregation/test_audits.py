"""Gradient inversion, and the report on a reconstruction."""

from itertools import permutations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.audits import _variation, candidates, descend, match, registry, report, starts
from aggregation.errors import SpaceError
from aggregation.param_space import ParamSpace, Segment
from tests.conformance.test_audits import CTX, SPACE, exposure, softmax_loss

# The attacks against what their papers promise, on models small enough to check by hand.


def test_the_gradient_of_a_message_is_that_of_a_step_of_sgd():
    told = exposure(samples=2)
    gradient = torch.func.grad(softmax_loss)(told.before, told.inputs, told.labels)
    torch.testing.assert_close(told.gradient(), gradient, rtol=1e-4, atol=1e-6)


def test_one_sample_can_be_divided_out_of_a_linear_layer_exactly():
    told = exposure()
    report = registry.build("first-layer").run(told, SPACE, CTX)
    assert report.mse.max() < 1e-10


def test_the_row_with_the_largest_gradient_of_its_bias_comes_first():
    """Noise in the message spoils the quotient of that row least."""
    told = exposure()
    rows, bias = candidates(told.gradient(), SPACE, 6), told.gradient()[18:].abs()
    row = int(bias.argmax())
    quotient = told.gradient()[:18].view(3, 6)[row] / told.gradient()[18 + row]
    assert torch.equal(rows[0], quotient)
    noise = 1e-2 * torch.randn(21, generator=torch.Generator().manual_seed(0))
    noisy = candidates(told.gradient() + noise, SPACE, 6)
    errors = (noisy - told.inputs.flatten()).square().mean(dim=1)
    assert errors[0] < errors[-1]


def test_several_samples_are_mixed_in_the_quotients_unless_one_has_a_unit_to_itself():
    """x̂_c is the mean weighted by δ: recomputed here from the definition."""
    told = exposure(samples=2)
    logits = told.inputs.flatten(1) @ told.before[:18].view(3, 6).T + told.before[18:]
    delta = (logits.softmax(1) - torch.nn.functional.one_hot(told.labels, 3)) / 2
    means = (delta.T @ told.inputs.flatten(1)) / delta.sum(0)[:, None]
    errors = (told.inputs.flatten(1)[:, None] - means.clamp(0, 1)[None]).square().mean(2).min(1).values
    report = registry.build("first-layer").run(told, SPACE, CTX)
    chosen = ((report.found.flatten(1)[:, None] - means.clamp(0, 1)[None]).abs().amax(2)).min(1).values
    assert chosen.max() < 1e-3
    assert float(report.mse.mean()) == pytest.approx(float(errors.mean()), rel=0.02)
    assert report.mse.max() > 1e-4


def test_a_model_without_a_linear_layer_over_samples_is_named():
    convolution = ParamSpace([Segment("w", 0, (3, 1, 2, 3), "weight"), Segment("b", 18, (3,), "bias")])
    with pytest.raises(SpaceError, match="6 entries"):
        registry.build("first-layer").run(exposure(), convolution, CTX)
    assert registry.build("dlg", {"iterations": 5}).run(exposure(), convolution, CTX).mse.shape == (1,)


def test_the_objective_of_dlg_is_the_relative_distance_of_gradients():
    told = exposure(samples=2)
    report = registry.build("dlg", {"iterations": 3, "restarts": 1}).run(told, SPACE, CTX)
    start = starts(told, 1, CTX, "dlg")
    first = torch.func.grad(softmax_loss)(told.before, start[0], told.labels)
    g = told.gradient()
    assert report.objective < float((first - g).square().sum() / g.square().sum())
    assert report.objective > 0


def test_more_restarts_are_never_worse_by_the_objective():
    told = exposure(samples=3)
    few, many = (
        registry.build("dlg", {"iterations": 20, "restarts": r}).run(told, SPACE, CTX).objective for r in (1, 6)
    )
    assert many <= few


def test_the_search_keeps_the_best_that_each_start_has_seen():
    """A step far too long for this bowl overshoots: without memory the end would be worse than the start."""
    x = torch.tensor([[0.01], [3.0]])
    best = descend(lambda z: z.square().sum(1), [(x, 5.0, (-9.0, 9.0))], 4)
    assert best[0] == pytest.approx(1e-4)
    assert torch.equal(x[0], torch.tensor([0.01]))
    torch.testing.assert_close(best, x.detach().square().sum(1))


def test_starts_differ_and_come_back():
    told = exposure()
    drawn = starts(told, 3, CTX, "p")
    assert not torch.equal(drawn[0], drawn[1])
    assert torch.equal(starts(told, 3, CTX, "p"), drawn)
    assert torch.equal(starts(told, 2, CTX, "p"), drawn[:2])


def after_epochs(epochs):
    told = exposure(samples=3, lr=0.5)
    x = told.before
    for _ in range(epochs):
        for n in range(3):
            x = x - 0.5 * torch.func.grad(softmax_loss)(x, told.inputs[n : n + 1], told.labels[n : n + 1])
    return exposure(samples=3, lr=0.5, sent=x)


def test_a_surrogate_between_the_models_explains_many_steps_better_than_the_model_before():
    """The gradient at some z on the line is closer to the direction of the update."""
    told = after_epochs(20)
    surrogate = registry.build("sme").run(told, SPACE, CTX)
    at_start = registry.build("sme", {"alpha": 0.0}).run(told, SPACE, CTX)
    assert surrogate.objective < 0.5 * at_start.objective


def test_a_single_step_is_explained_by_the_model_before_it():
    """α = 0 is the model before training, where the gradient was; α = 1 the one that was sent."""
    told = exposure(samples=2, lr=5.0)
    before, after = (registry.build("sme", {"alpha": a, "iterations": 1}).run(told, SPACE, CTX) for a in (0.0, 1.0))
    start = starts(told, 4, CTX, "sme")
    for outcome, x in ((before, told.before), (after, told.sent)):
        gradients = [torch.func.grad(softmax_loss)(x, z, told.labels) for z in start]
        along = torch.nn.functional.normalize(told.before - told.sent, dim=0)
        first = min(1 - float(torch.nn.functional.normalize(g, dim=0) @ along) for g in gradients)
        assert outcome.objective <= first + 1e-6
        assert outcome.objective == pytest.approx(first, rel=0.25)


def test_the_length_of_the_update_does_not_matter_to_sme():
    told = exposure()
    far = exposure(sent=told.before + 1e-3 * (told.sent - told.before))
    a, b = (registry.build("sme", {"alpha": 0.0, "iterations": 40}).run(t, SPACE, CTX) for t in (told, far))
    torch.testing.assert_close(a.found, b.found, rtol=0, atol=0.05)


def test_total_variation_is_the_mean_step_between_neighbours():
    image = torch.tensor([[0.0, 1.0, 3.0], [0.0, 0.0, 0.0]])
    across = (1 + 2 + 0 + 0) / 4
    down = (0 + 1 + 3) / 3
    assert _variation(image[None, None]).tolist() == pytest.approx([across + down])
    assert _variation(torch.rand(2, 3, 5)).tolist() == [0.0, 0.0]


def test_smoothness_makes_smoother_images():
    told = exposure(samples=2)
    rough, smooth = (
        registry.build("sme", {"iterations": 60, "smoothness": s}).run(told, SPACE, CTX).found for s in (0.0, 5.0)
    )
    assert _variation(smooth[None]) < 0.5 * _variation(rough[None])


# How a reconstruction is judged.


@given(seed=st.integers(0, 2**31), n=st.integers(1, 5))
@settings(max_examples=15, deadline=None, derandomize=True)
def test_the_matching_is_the_best_of_all_orders(seed, n):
    g = torch.Generator().manual_seed(seed)
    found, truth = torch.rand(2, n, 2, 3, generator=g)
    matched, mse = match(found, truth)
    best = min(float((found[list(order)] - truth).square().mean()) for order in permutations(range(n)))
    assert float(mse.mean()) == pytest.approx(best, rel=1e-5)
    torch.testing.assert_close((matched - truth).double().square().mean(dim=(1, 2)), mse)


def test_an_order_is_no_protection():
    truth = torch.rand(6, 4, generator=torch.Generator().manual_seed(0))
    matched, mse = match(truth.flip(0), truth)
    assert torch.equal(matched, truth)
    assert mse.max() == 0


def test_the_baseline_is_other_samples_where_there_are_any():
    told = exposure(samples=2)
    same = report(exposure(samples=2, others=told.inputs), told.inputs, 0.0, torch.Generator().manual_seed(0))
    assert same.baseline == 0.0
    noise = report(told, told.inputs, 0.0, torch.Generator().manual_seed(0))
    assert noise.baseline > 0.02
    assert noise.mse.max() == 0.0
