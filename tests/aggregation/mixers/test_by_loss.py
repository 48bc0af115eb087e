"""Loss-weighted averaging, UBAR and Bristle."""

import dataclasses
import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.errors import NeedsError, SpaceError
from aggregation.mixers import registry
from aggregation.mixers.by_loss import _quotas
from aggregation.neighbourhood import Meta, Neighbourhood
from aggregation.param_space import Segment
from aggregation.seeding import rows_rng
from tests.aggregation.mixers.one_node import cloud, coefficients, context, hood, mix
from tests.aggregation.mixers.test_averaging import context as context_with_space
from tests.conformance.cases import case
from topology.errors import BadParameterError

# Averaging by performance against the softmax written out, and its limits.


def square(first):
    return first**2


@settings(deadline=None, derandomize=True, max_examples=30)
@given(st.integers(0, 10**6), st.integers(1, 8), st.floats(0, 20))
def test_it_is_the_softmax_of_the_losses(seed, n, beta):
    z_MW = cloud(seed, n)
    share = np.exp(-beta * z_MW[:, 0] ** 2)
    expected = (share[:, None] * z_MW).sum(0) / share.sum()
    np.testing.assert_allclose(mix("loss-weighted", z_MW, {"beta": beta}, loss_of=square), expected, atol=1e-9)


def test_it_goes_from_the_plain_mean_to_the_best_model():
    z_MW = cloud(1, 6)
    np.testing.assert_allclose(mix("loss-weighted", z_MW, {"beta": 0}, loss_of=square), z_MW.mean(0), atol=1e-12)
    best = z_MW[np.argmin(z_MW[:, 0] ** 2)]
    np.testing.assert_allclose(mix("loss-weighted", z_MW, {"beta": 1e9}, loss_of=square), best, atol=1e-9)


def test_losses_of_any_size_do_not_overflow():
    z_MW = cloud(2, 4)
    share = coefficients("loss-weighted", z_MW, {"beta": 10.0}, loss_of=lambda first: 1e30 + first)
    np.testing.assert_allclose(share, 0.25)


def test_models_without_a_finite_loss_count_for_nothing_even_ones_own():
    z_MW = np.array([[9.0, 1.0], [1.0, 2.0], [1.0, 4.0], [9.0, 8.0]])

    def loss_of(first):
        return np.nan if first == 9.0 else 1.0

    np.testing.assert_allclose(mix("loss-weighted", z_MW, loss_of=loss_of), [1.0, 3.0], atol=1e-12)
    assert np.array_equal(mix("loss-weighted", z_MW, loss_of=lambda first: np.inf), z_MW[0])


def test_it_is_no_defence_where_losses_are_alike():
    z_MW = cloud(0, 4, far=1)
    assert np.linalg.norm(mix("loss-weighted", z_MW, loss_of=lambda first: 2.3)) > 1e5


def test_it_says_that_it_needs_an_evaluator():
    with pytest.raises(NeedsError, match="loss"):
        mix("loss-weighted", cloud(0, 3))


# UBAR: the shortlist, the test of losses, and what happens when nobody passes.


def ubar_plain(z_MW, ids, rho, alpha, loss_of):
    x_W, k = z_MW[0], len(z_MW) - 1
    if k == 0:
        return x_W
    order = sorted(range(1, k + 1), key=lambda j: (np.sum((z_MW[j] - x_W) ** 2), ids[j - 1]))
    short = order[: max(1, int(rho * k + 1e-9))]
    passed = [j for j in short if loss_of(z_MW[j][0]) <= loss_of(x_W[0])]
    passed = passed or [min(short, key=lambda j: (loss_of(z_MW[j][0]), ids[j - 1]))]
    return alpha * x_W + (1 - alpha) * z_MW[passed].mean(0)


@settings(deadline=None, derandomize=True, max_examples=60)
@given(st.integers(0, 10**6), st.integers(1, 9), st.floats(0.05, 1), st.floats(0, 1), st.booleans())
def test_it_is_the_mean_of_those_near_and_no_worse(seed, n, rho, alpha, ties):
    g = np.random.default_rng(seed)
    z_MW = g.integers(-1, 2, (n, 2)).astype(np.float64) if ties else g.standard_normal((n, 3))
    ids = [int(i) for i in g.permutation(50)[: n - 1]]
    mixed = mix("ubar", z_MW, {"rho": rho, "alpha": alpha}, ids=ids, loss_of=abs)
    np.testing.assert_allclose(mixed, ubar_plain(z_MW, ids, rho, alpha, abs), rtol=0, atol=1e-12)


def test_only_the_shortlist_and_oneself_are_evaluated():
    z_MW = cloud(0, 11)
    h, ctx = hood(z_MW), context(5, loss_of=abs)
    registry.build("ubar", {"rho": 0.3})(h, ctx)
    near = sorted(range(1, 11), key=lambda j: np.sum((z_MW[j] - z_MW[0]) ** 2))[:3]
    assert sorted(ctx.eval.asked) == sorted(z_MW[[0, *near], 0].tolist())


def test_a_majority_of_attackers_is_held_off_when_they_are_far():
    z_MW = cloud(0, 4, far=9)
    assert np.linalg.norm(mix("ubar", z_MW, {"rho": 0.25}, loss_of=lambda first: 0.0)) < 10


def test_attackers_who_are_near_must_also_do_well():
    z_MW = np.array([[1.0, 0.0], [2.0, 0.1], [0.5, 0.2], [5.0, 9.0]])
    np.testing.assert_allclose(mix("ubar", z_MW, {"rho": 0.7}, loss_of=abs), 0.5 * (z_MW[0] + z_MW[2]), atol=1e-12)


def test_when_all_are_worse_the_best_of_the_shortlist_is_taken_not_the_nearest():
    z_MW = np.array([[0.0, 0.0], [2.0, 0.1], [1.0, 3.0], [0.5, 99.0]])
    np.testing.assert_allclose(mix("ubar", z_MW, {"rho": 0.7}, loss_of=abs), 0.5 * z_MW[2], atol=1e-12)


def test_without_a_finite_loss_or_a_neighbour_a_node_keeps_its_own():
    z_MW = cloud(0, 5)
    assert np.array_equal(mix("ubar", z_MW, loss_of=lambda first: np.nan), z_MW[0])
    assert np.array_equal(mix("ubar", z_MW[:1], loss_of=abs), z_MW[0])


# Bristle against a plain twin, and what it promises: who does badly on a class does not touch it.

CLASSES, FEATURES = 4, 3
BODY, HEAD = 5, CLASSES * FEATURES
WIDTH = BODY + HEAD + CLASSES
SEGMENTS = [
    Segment("body", 0, (BODY,), "weight"),
    Segment("head.weight", BODY, (CLASSES, FEATURES), "head"),
    Segment("head.bias", BODY + HEAD, (CLASSES,), "head"),
]


class BiasIsScore:
    """An evaluator by which the F1 score of a class is the bias of the head, cut to 0..1; counts what it is asked."""

    def __init__(self):
        self.asked = 0

    def per_class_f1(self, models):
        self.asked += models.shape[1]
        return models[:, :, -CLASSES:].double().clamp(0, 1)


def neighbourhood(scores_MC, seed=0):
    """Return one node with random parameters and heads of the given scores, oneself first."""
    x = torch.randn(len(scores_MC), WIDTH, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    x[:, -CLASSES:] = torch.tensor(scores_MC, dtype=torch.float64)
    return x


def bristle_mix(x, evaluator=None, **params):
    ctx = dataclasses.replace(
        context_with_space(SEGMENTS), eval=evaluator or BiasIsScore(), rng=rows_rng(0, "test", [0], [0])
    )
    h = Neighbourhood.dense(x[:1], x[None, 1:], Meta.of(torch.ones(1, len(x) - 1, dtype=torch.bool)))
    return registry.build("bristle", params)(h, ctx)[0]


def columns(x):
    """Return what belongs to each class: [C, features + 1]."""
    return torch.cat([x[BODY : BODY + HEAD].view(CLASSES, FEATURES), x[-CLASSES:, None]], dim=1)


def bristle_plain(scores, num_classes):
    """ω per peer and class as the formula has it."""

    def gain(score):
        return max(0.0, 10 / (1 + math.exp(-score / 100)) - 4)

    own, peers = scores[0], scores[1:]
    known = [c for c in range(CLASSES) if max(f[c] for f in scores) > 0]
    omegas = []
    for f in peers:
        judged = sorted(known, key=lambda c: -f[c])[: num_classes or CLASSES]
        of_judged = [f[c] for c in judged] or [0.0]
        certainty = max(0.0, float(np.mean(of_judged) - np.std(of_judged)))
        score = {}
        for c in judged:
            d = 10 * abs(own[c] - f[c])
            score[c] = d ** (3 + own[c]) if f[c] > own[c] else -(d ** (4 + own[c]))
        omega = [certainty * gain(max(-100.0, score[c])) if c in judged else 0.0 for c in range(CLASSES)]
        for c in set(range(CLASSES)) - set(known):
            omega[c] = certainty * gain(max(-1e4, sum(score.values())))
        omegas.append(omega)
    return np.array(omegas)


@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    scores=st.lists(
        st.lists(st.sampled_from([0.0, 0.1, 0.5, 0.55, 0.8, 1.0]), min_size=4, max_size=4), min_size=2, max_size=5
    ),
    num_classes=st.sampled_from([0, 1, 2, 3]),
    absent=st.sampled_from([None, 0, 3]),
)
def test_the_plain_twin_gives_the_same(scores, num_classes, absent):
    if absent is not None:
        for f in scores:
            f[absent] = 0.0
    x = neighbourhood(scores)
    mixed = bristle_mix(x, classes_per_peer=num_classes)
    omega = bristle_plain(scores, num_classes)
    expected = columns(x[0]).numpy().copy()
    for c in range(CLASSES):
        for p in range(len(omega)):
            expected[c] += omega[p, c] * columns(x[1 + p])[c].numpy()
        expected[c] /= 1 + omega[:, c].sum()
    np.testing.assert_allclose(columns(mixed).numpy(), expected, rtol=0, atol=1e-10)
    assert torch.equal(mixed[:BODY], x[0, :BODY])


def test_equal_scores_weigh_as_much_as_they_are_certain():
    x = neighbourhood([[0.8] * 4, [0.8] * 4])
    torch.testing.assert_close(bristle_mix(x)[BODY:], (x[0, BODY:] + 0.8 * x[1, BODY:]) / 1.8)


def test_who_is_worse_by_more_than_a_quarter_has_no_say_and_who_is_much_better_nearly_all():
    x = neighbourhood([[0.6, 0.6, 0.05, 0.6], [0.34, 1.0, 1.0, 1.0]])
    mixed = columns(bristle_mix(x, classes_per_peer=3))
    assert torch.equal(mixed[0], columns(x[0])[0])
    nearly = columns(x[0])[2] + 6 / 7 * (columns(x[1])[2] - columns(x[0])[2])
    torch.testing.assert_close(mixed[2], nearly, rtol=0, atol=1e-3)


@pytest.mark.parametrize("own", [0.3, 0.6, 0.99])
def test_any_number_of_bad_heads_of_any_size_changes_nothing(own):
    x = neighbourhood([[own] * 4, *[[own - 0.26] * 4] * 50])
    x[1:, BODY : BODY + HEAD] *= 1e20
    assert torch.equal(bristle_mix(x, candidates=50), x[0])


def test_a_peer_that_knows_half_of_the_classes_is_certain_of_these():
    """Judged by all classes a specialist has mean − std = 0; by its two best it teaches them."""
    specialist = [1.0, 1.0, 0.0, 0.0]
    x = neighbourhood([[0.2] * 4, specialist])
    assert torch.equal(bristle_mix(x), x[0])
    mixed = columns(bristle_mix(x, classes_per_peer=2))
    assert (mixed[:2] != columns(x[0])[:2]).any()
    assert torch.equal(mixed[2:], columns(x[0])[2:])


def test_classes_that_are_not_tested_come_with_the_peer_as_a_whole():
    better, worse = [0.9, 0.9, 0.9, 0.0], [0.1, 0.1, 0.1, 0.0]
    x = neighbourhood([[0.5, 0.5, 0.5, 0.0], better, worse])
    mixed = columns(bristle_mix(x))
    certainty, score = 0.9, 3 * 4**3.5
    omega = certainty * (10 / (1 + math.exp(-score / 100)) - 4)
    expected = (columns(x[0])[3] + omega * columns(x[1])[3]) / (1 + omega)
    torch.testing.assert_close(mixed[3], expected)


@pytest.mark.parametrize(
    ("num", "exploration", "quotas"),
    [(10, 0.4, [4, 5, 1]), (10, 0.0, [10, 0, 0]), (1, 0.5, [0, 1, 0]), (9, 1.0, [0, 0, 9])],
)
def test_quotas_of_the_thirds(num, exploration, quotas):
    assert _quotas(num, exploration) == quotas


def test_candidates_come_from_the_thirds_of_the_distance():
    """Thirty peers ever farther away: four of the nearest ten, five of the middle, one of the farthest are asked."""
    x = neighbourhood([[0.5] * 4] * 31)
    x[1:] = x[0]
    x[1:, BODY] += torch.arange(1, 31)
    evaluator = BiasIsScore()
    asked = []
    evaluator.per_class_f1 = lambda models: (asked.append(models[0, 0, BODY]), torch.full((1, 1, 4), 0.5))[1]
    bristle_mix(x, evaluator)
    distance = (torch.stack(asked[1:]) - x[0, BODY]).round()
    assert len(distance) == 10
    assert [int(((distance > low) & (distance <= low + 10)).sum()) for low in (0, 10, 20)] == [4, 5, 1]


def test_no_more_models_are_evaluated_than_asked_for():
    for params, number in [({"candidates": 3}, 3), ({"candidates": 3, "prioritizer": "random"}, 3), ({}, 6)]:
        evaluator = BiasIsScore()
        bristle_mix(neighbourhood([[0.5] * 4] * 7), evaluator, **params)
        assert evaluator.asked == 1 + number


def test_who_is_drawn_depends_on_the_node_and_the_peers_not_on_the_batch():
    mixer = registry.build("bristle", {"candidates": 2})
    c = case()
    whole = mixer(c.neighbourhood(), c.ctx)
    for b in range(len(c.own)):
        assert torch.allclose(mixer(*c.single(b)), whole[b : b + 1], rtol=0, atol=1e-6)
    order = torch.tensor([2, 0, 3, 1])
    permuted = mixer(Neighbourhood.dense(c.own, c.v[:, order], c.meta.slots(order)), c.ctx)
    torch.testing.assert_close(permuted, whole, rtol=0, atol=1e-6)


def test_what_it_needs():
    c = case()
    mixer = registry.build("bristle")
    with pytest.raises(NeedsError, match="evaluator"):
        mixer(c.neighbourhood(), dataclasses.replace(c.ctx, eval=None))
    no_head = context_with_space([Segment("all", 0, (101,), "weight")], 5)
    with pytest.raises(SpaceError, match="head"):
        mixer(c.neighbourhood(), dataclasses.replace(no_head, eval=BiasIsScore()))
    other = context_with_space([Segment("all", 0, (94,), "weight"), Segment("head", 94, (7,), "head")], 5)
    with pytest.raises(SpaceError, match="classes"):
        mixer(c.neighbourhood(), dataclasses.replace(other, eval=BiasIsScore()))


@pytest.mark.parametrize(
    "params", [{"candidates": 0}, {"exploration": 1.1}, {"prioritizer": "best"}, {"classes_per_peer": -1}]
)
def test_parameters_out_of_range_are_refused(params):
    with pytest.raises(BadParameterError):
        registry.build("bristle", params)
