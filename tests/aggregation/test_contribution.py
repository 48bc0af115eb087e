"""Contribution scores, standings, their medians, and the agreement of models with labels."""

import math
from dataclasses import replace

import pytest
import torch
from scipy import stats

from aggregation.contribution import (
    LabelAgreement,
    Ledger,
    agreement,
    median_reputations,
    registry,
    slot_reputations,
    suspect_labels,
    with_scoring,
)
from aggregation.errors import NeedsError
from aggregation.method import Composition
from aggregation.neighbourhood import Dense, Inbox, Meta, Neighbourhood
from aggregation.store import Store
from aggregation.weights import registry as weights
from aggregation.weights.base import weigh
from tests.conformance.cases import case
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

# Each score against its formula with plain lists, and what every score must do.


class Bowl:
    """L_i(m) = ‖m − i‖²: an evaluator that is easy to compute by hand."""

    def __init__(self, centre_B1):
        self.centre = centre_B1

    def loss(self, models):
        return (models - self.centre[:, None]).square().sum(2)

    def per_class_f1(self, models):
        raise NotImplementedError


@pytest.fixture
def c():
    made = case(width=7, nodes=5)
    made.ctx = replace(made.ctx, eval=Bowl(torch.arange(5.0)[:, None]))
    return made


def bowl(m, b):
    return math.fsum((z - b) ** 2 for z in m)


def twin(name, x, vs, w, origin, b):
    """The scores of one node."""
    scores = []
    for j in range(len(vs)):
        others = [k for k in range(len(vs)) if k != j]
        own = [p - o for p, o in zip(x, origin, strict=True)]
        d = [p - o for p, o in zip(vs[j], origin, strict=True)]
        rest = [a + math.fsum(vs[k][i] - origin[i] for k in others) for i, a in enumerate(own)]
        inner = math.fsum(p * q for p, q in zip(d, rest, strict=True))
        cosine = inner / math.sqrt(math.fsum(p * p for p in d) * math.fsum(q * q for q in rest))
        mean = [xi + math.fsum(w[k] * (vs[k][i] - xi) for k in range(len(vs))) for i, xi in enumerate(x)]
        left = [xi + math.fsum(w[k] * (vs[k][i] - xi) for k in others) / (1 - w[j]) for i, xi in enumerate(x)]
        scores.append(
            {
                "cosine": cosine,
                "solo-loss": -bowl(vs[j], b),
                "leave-one-out": bowl(left, b) - bowl(mean, b),
                "fedce": -(1 - cosine) * bowl(vs[j], b),
            }[name]
        )
    return scores


def origin_of(c):
    return c.own + 0.3 * torch.randn(c.own.shape, generator=torch.Generator().manual_seed(4))


@pytest.mark.parametrize("name", registry.names())
def test_scores_are_the_formula(name, c):
    c.v[~c.meta.ok] = torch.nan
    origin = origin_of(c)
    scores = registry.build(name).score(c.neighbourhood(), origin, c.ctx)
    assert scores.dtype == torch.float64
    for b in range(5):
        heard = c.meta.ok[b].nonzero()[:, 0]
        x, vs, w = c.own[b].tolist(), c.v[b, heard].tolist(), c.meta.w[b, heard].tolist()
        expected = twin(name, x, vs, w, origin[b].tolist(), b)
        assert scores[b, heard].tolist() == pytest.approx(expected, rel=1e-4, abs=1e-4)
        assert (scores[b, ~c.meta.ok[b]] == 0).all()


@pytest.mark.parametrize("name", registry.names())
def test_the_order_of_slots_and_nobody_at_all(name, c):
    piece = registry.build(name)
    origin = origin_of(c)
    order = torch.tensor([2, 0, 3, 1])
    moved = Neighbourhood.dense(c.own, c.v[:, order], c.meta.slots(order))
    scores = piece.score(c.neighbourhood(), origin, c.ctx)
    torch.testing.assert_close(piece.score(moved, origin, c.ctx), scores[:, order], rtol=1e-5, atol=1e-5)
    none = torch.tensor([], dtype=torch.int64)
    empty = Neighbourhood.dense(c.own, c.v[:, :0], c.meta.slots(none))
    assert piece.score(empty, origin, c.ctx).shape == (5, 0)


@pytest.mark.parametrize("name", registry.names())
def test_one_that_helps_scores_above_one_that_spoils(name, c):
    """Both halves of the neighbourhood move towards the node's optimum but for the last slot, which moves away."""
    centre = torch.arange(5.0)[:, None]
    c.meta.ok[:] = True
    c.meta.w[:] = 0.2
    noise = 0.05 * torch.randn(5, 4, 7, generator=torch.Generator().manual_seed(0))
    origin = centre + torch.full((5, 7), 3.0)
    own = centre + torch.full((5, 7), 2.0)
    v = (centre + 2.0)[:, None] + noise
    v[:, 3] += 2.0
    scores = registry.build(name).score(Neighbourhood.dense(own, v, c.meta), origin, c.ctx)
    assert (scores.argmin(dim=1) == 3).all()


def test_leave_one_out_is_zero_for_a_neighbour_without_weight_and_for_agreement(c):
    piece = registry.build("leave-one-out")
    c.meta.w[:] = 0.0
    assert (piece.score(c.neighbourhood(), c.own, c.ctx) == 0).all()
    same = case(width=7, nodes=5)
    same.v[:] = same.own[:, None]
    assert (piece.score(same.neighbourhood(), same.own, c.ctx).abs() < 1e-5).all()


def test_leaving_out_who_has_all_the_weight_leaves_oneself(c):
    c.meta.ok[:] = False
    c.meta.ok[:, 0] = True
    c.meta.w[:] = 0.0
    c.meta.w[:, 0] = 1.0
    scores = registry.build("leave-one-out").score(c.neighbourhood(), c.own, c.ctx)
    judge = c.ctx.eval
    expected = judge.loss(c.own[:, None])[:, 0] - judge.loss(c.v[:, :1])[:, 0]
    torch.testing.assert_close(scores[:, 0], expected.double(), rtol=1e-5, atol=1e-5)


def test_cosines_do_not_depend_on_lengths_and_lie_within_one(c):
    origin = origin_of(c)
    scores = registry.build("cosine").score(c.neighbourhood(), origin, c.ctx)
    assert (scores.abs() <= 1 + 1e-12).all()
    scaled = Neighbourhood.dense(origin + 9 * (c.own - origin), origin[:, None] + 9 * (c.v - origin[:, None]), c.meta)
    torch.testing.assert_close(registry.build("cosine").score(scaled, origin, c.ctx), scores, rtol=0, atol=1e-5)


def test_pieces_of_the_width_make_no_difference(c, monkeypatch):
    origin = origin_of(c)
    whole = registry.build("cosine").score(c.neighbourhood(), origin, c.ctx)
    monkeypatch.setattr("aggregation.contribution.CHUNK_ENTRIES", 10)
    torch.testing.assert_close(
        registry.build("cosine").score(c.neighbourhood(), origin, c.ctx), whole, rtol=0, atol=1e-12
    )


@pytest.mark.parametrize("name", sorted(set(registry.names()) - {"cosine"}))
def test_a_runtime_that_cannot_judge_is_told(name, c):
    with pytest.raises(NeedsError, match="evaluator"):
        registry.build(name).score(c.neighbourhood(), c.own, replace(c.ctx, eval=None))


# Scores of single rounds become standings: comparable, smoothed, and kept by peer.

NAN = float("nan")


class Told:
    """A score that says what it is told."""

    needs_origin = False

    def __init__(self):
        self.times = 0

    def score(self, hood, origin, ctx):
        self.times += 1
        return self.now


class World:
    """One node and its ledger."""

    def __init__(self, every=1):
        self.score = Told()
        self.ledger = Ledger(self.score, every)
        self.st = Store(x=torch.zeros(1, 101))
        self.ctx = case(nodes=1).ctx

    def judge(self, t, ids, scores):
        self.score.now = torch.tensor([scores], dtype=torch.float64)
        inbox = Inbox(Meta.single(ids), {"x": Dense(torch.zeros(1, len(ids), 101))})
        self.ledger.update(self.st, inbox, replace(self.ctx, t=torch.tensor([t])))

    def thinks(self, *ids):
        return slot_reputations(self.st, Meta.single(ids))[0].tolist()


def test_a_standing_is_the_share_of_the_others_that_score_lower():
    world = World()
    world.judge(0, [10, 11, 12, 13, 14], [-3.0, 900.0, -2.0, -2.0, -torch.inf])
    assert world.thinks(14, 10, 12, 13, 11) == [0.0, 0.25, 0.625, 0.625, 1.0]


def test_opinions_form_at_once_and_change_slowly():
    world = World()
    for t, order in enumerate([(0.0, 1.0), (0.0, 1.0), (1.0, 0.0)]):
        world.judge(t, [5, 6], order)
    assert world.thinks(5, 6) == pytest.approx([1 / 3, 2 / 3])
    for t in range(3, 8):
        world.judge(t, [6, 5], (0.0, 1.0))  # in whatever slots they come
    assert world.thinks(5)[0] == pytest.approx(1 - (1 - 4 / 6) * 0.8**2, abs=0.03)


def test_neighbours_are_judged_in_some_rounds_only():
    world = World(every=3)
    for t in (0, 0, 1, 2, 4, 5, 7):
        world.judge(t, [1, 2], (0.0, 1.0))
    assert world.score.times == 3  # in rounds 0, 4, 7


def test_without_a_second_neighbour_or_own_data_there_is_no_opinion():
    world = World()
    world.judge(0, [1], (5.0,))
    world.judge(1, [1, 2], (NAN, NAN))
    assert all(one != one for one in world.thinks(1, 2))
    world.judge(2, [1, 2], (NAN, 1.0))  # a model that gives no number is worse than any that does
    assert world.thinks(1, 2) == [0.0, 1.0]


def test_weights_follow_the_standing():
    world = World()
    world.judge(0, [1, 2, 3], (0.0, 1.0, 2.0))
    meta = Meta.single([3, 4, 1, 2])
    factor = weights.build("contribution", {"exponent": 1.0}).factor(meta, world.st, world.ctx)
    assert factor.tolist() == [[2.0, 1.0, 0.001, 1.0]]
    w = weigh(weights.build("contribution"), meta, world.st, world.ctx).w
    assert w.sum().item() < 1


def test_a_single_neighbour_does_not_take_the_place_of_oneself():
    w = weigh(weights.build("contribution"), Meta.single([1]), Store(x=torch.zeros(1, 1)), case(nodes=1).ctx).w
    assert w.tolist() == [[0.5]]


def test_weights_need_a_score_and_a_score_needs_models():
    follows = ComponentSpec("product", {"factors": [{"name": "metropolis"}, {"name": "contribution"}]})
    method = Composition(weights=follows).build()
    with pytest.raises(BadParameterError, match=r"method\.contribution"):
        with_scoring(method, None, 5)
    assert with_scoring(method, ComponentSpec("fedce"), 7).ledger.every == 7
    for algorithm in ("frl", "distributed-lion"):
        with pytest.raises(BadParameterError, match="does not send any"):
            with_scoring(Composition(algorithm=ComponentSpec(algorithm)).build(), ComponentSpec("fedce"), 5)


# What a swarm thinks of a member: liars move it little.

HONEST = {f"p{i}": {f"p{j}": j / 10 for j in range(7) if j != i} for i in range(7)}


def test_it_is_the_median_of_what_others_say():
    assert median_reputations({"a": {"c": 0.2}, "b": {"c": 0.4}, "d": {"c": 0.9}})["c"] == 0.4
    assert median_reputations({"a": {"c": 0.2}, "b": {"c": 0.4}})["c"] == pytest.approx(0.3)
    assert median_reputations({}) == {}


def test_nobody_is_its_own_judge():
    assert median_reputations({"a": {"a": 1.0}}) == {}
    assert median_reputations({**HONEST, "p1": {**HONEST["p1"], "p1": 1.0}}) == median_reputations(HONEST)


def test_a_minority_of_liars_changes_nothing():
    lies = {f"p{i}": {f"p{j}": 0.0 if j > 2 else 1.0 for j in range(7) if j != i} for i in (0, 1)}
    worth = median_reputations({**HONEST, **lies})
    assert [worth[f"p{j}"] for j in range(2, 7)] == pytest.approx([j / 10 for j in range(2, 7)])


def test_judges_whom_nobody_knows_count_little():
    strangers = {f"new{i}": {"p6": 0.0} for i in range(20)}
    assert median_reputations({**HONEST, **strangers})["p6"] == pytest.approx(0.6)
    praised = {name: {"p6": 0.0, **dict.fromkeys(strangers, 1.0)} for name in strangers}
    assert median_reputations({**HONEST, **praised})["p6"] == 0.0, "a majority that know each other is a majority"


# Models that learned swapped classes contradict labels; those of sites that merely differ do not.

FITS, CONTRADICTS, UNSURE = (LabelAgreement(errors) for errors in (6.0, -6.0, 1.0))


def answers(labels: torch.Tensor, num_classes: int = 2, *, noise: float = 1.0, seed: int = 0) -> torch.Tensor:
    """Scores of a model that mostly knows the labels."""
    generator = torch.Generator().manual_seed(seed)
    right = torch.nn.functional.one_hot(labels, num_classes).double()
    return right + noise * torch.randn(len(labels), num_classes, generator=generator, dtype=torch.float64)


def test_a_model_fits_whatever_share_of_the_samples_a_class_has():
    labels = (torch.arange(200) < 12).long()
    scores = answers(labels, noise=0.5)
    found = agreement(scores, labels)
    assert found is not None
    assert found.fits
    assert found == agreement(scores + torch.tensor([9.0, 0.0]), labels)  # it expects far more samples of class 0


def test_swapped_classes_contradict_and_are_named():
    labels = torch.arange(200) % 4
    swapped = torch.tensor([0, 3, 2, 1])[labels]
    found = agreement(answers(swapped, 4, noise=0.5), labels)
    assert found is not None
    assert found.contradicts
    assert found.classes == (1, 3)


def test_labels_at_random_neither_fit_nor_contradict():
    for seed in range(20):
        labels = torch.randint(3, (150,), generator=torch.Generator().manual_seed(seed))
        found = agreement(answers(labels.roll(75), 3, seed=seed), labels)
        assert found is not None
        assert not found.fits


def test_kendall_s_is_that_of_scipy():
    generator = torch.Generator().manual_seed(3)
    amounts = torch.randn(60, generator=generator)
    given = -amounts + 2 * torch.randn(60, generator=generator)
    found = agreement(given[:, None], amounts)
    assert found is not None
    expected = stats.kendalltau(given.double(), amounts.double(), method="asymptotic")
    assert found.errors < 0
    assert 2 * stats.norm.sf(-found.errors) == pytest.approx(expected.pvalue, rel=1e-6)


@pytest.mark.parametrize(
    "labels",
    [torch.zeros(50).long(), torch.tensor([0] * 50 + [1] * 4), torch.full((50,), 2.5), torch.tensor([]).long()],
)
def test_labels_without_two_values_say_nothing(labels):
    assert agreement(torch.randn(len(labels), 2 if labels.dtype == torch.int64 else 1), labels) is None


@pytest.mark.parametrize(
    ("found", "own", "others"),
    [
        ({"a": FITS, "b": CONTRADICTS, "c": FITS}, False, ("b",)),
        ({"a": CONTRADICTS, "b": CONTRADICTS, "c": FITS}, True, ()),
        ({"a": CONTRADICTS}, True, ()),  # of two devices, either may be wrong
        ({"a": FITS, "b": CONTRADICTS}, False, ("b",)),
        ({"a": FITS, "b": CONTRADICTS, "c": UNSURE}, False, ("b",)),
        ({"a": UNSURE, "b": CONTRADICTS, "c": UNSURE}, False, ()),
        ({"a": UNSURE, "b": FITS}, False, ()),
        ({"a": FITS, "b": CONTRADICTS._replace(num_compared=3), "c": FITS}, False, ()),  # b may lack these classes
        ({}, False, ()),
    ],
)
def test_the_labels_of_the_minority_are_in_doubt(found, own, others):
    assert suspect_labels(found) == (own, others)
