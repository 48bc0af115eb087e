"""The pass that coefficient rules share: statistics, losses, errors, pieces; and rules called on plain vectors."""

import pytest
import torch

from aggregation.errors import ConditionError, NeedsError, NotFiniteError, ShapeError
from aggregation.mixers import registry
from aggregation.mixers.aggregate import aggregate
from aggregation.mixers.averaging import Linear
from aggregation.mixers.base import CoefMixer, FullMixer
from aggregation.mixers.stats import stats_of
from aggregation.neighbourhood import Ctx, Gathered, Meta, Neighbourhood, VectorValues
from tests.aggregation.mixers.one_node import NO_CONTEXT
from tests.conformance.cases import case, space
from tests.conformance.test_mixers import Nearest

EVERYTHING = frozenset({"gram", "norm", "own_norm"})


def with_eval(c, evaluator):
    return Ctx(**{**vars(c.ctx), "eval": evaluator})


class SquaredNorm:
    """Loss = ‖model‖²; remembers what it was asked."""

    def __init__(self):
        self.asked = []

    def loss(self, models):
        self.asked.append(models.clone())
        return models.double().square().sum(2)


class Best(CoefMixer):
    """Jump to the model with the least loss."""

    needs = frozenset({"loss"})

    def coef(self, s, ctx):
        return torch.nn.functional.one_hot(s.loss.argmin(1), s.loss.shape[1])[:, 1:].double()


class BestOfTheNearest(Best):
    needs = frozenset({"loss", "gram"})

    def shortlist(self, s, ctx):
        assert s.loss is None
        d_BK = s.distance2()[:, 0, 1:]
        return d_BK == d_BK.min(1, keepdim=True).values


@pytest.mark.parametrize("spread", [1e-3, 1.0])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("chunk", [1, 300, 1 << 17])
def test_statistics_are_their_definitions(spread, dtype, chunk):
    c = case(spread=spread, width=2500)
    h = Neighbourhood.dense(c.own.to(dtype), c.v.to(dtype), c.meta)
    s = stats_of(h, EVERYTHING, chunk_entries=chunk)
    for b in range(len(c.own)):
        x = h.own[b].double()
        d = [(h.v.slot(k, slice(0, 2500), x.device) - h.own)[b].double() * c.meta.ok[b, k] for k in range(4)]
        gram = torch.stack([torch.stack([(p * q).sum() for q in [0 * x, *d]]) for p in [0 * x, *d]])
        torch.testing.assert_close(s.gram[b], gram, rtol=1e-13, atol=1e-13 * spread**2 * 2500)
        torch.testing.assert_close(s.norm2[b], gram.diagonal()[1:], rtol=1e-13, atol=0)
        torch.testing.assert_close(s.own_norm2[b], (x * x).sum(), rtol=1e-13, atol=0)


@pytest.mark.parametrize(("apart", "sharp"), [(10.0, 1e-4), (0.1, 1e-8)])
def test_two_neighbours_close_to_each_other_and_far_from_oneself_are_told_apart(apart, sharp):
    """One rounding of each difference, none where all are near each other; float32 products would be of no use."""
    generator = torch.Generator().manual_seed(0)
    far, step = (torch.randn(4000, generator=generator) for _ in range(2))
    own = torch.rand(4000, generator=generator) + 2.0
    pair = [own + apart * far.clamp(-3, 3), own + apart * far.clamp(-3, 3) + 1e-3 * step]
    exact = (pair[0].double() - pair[1].double()).norm()
    s = stats_of(Neighbourhood.single(own, pair, Meta.single([1, 2])), frozenset({"gram"}))
    distance = s.distance2()[0].sqrt()
    assert abs(distance[1, 2] / exact - 1) < sharp
    assert abs(distance[1, 2] - exact) <= 2**-24 * (distance[0, 1] + distance[0, 2])
    in_float32 = torch.stack(pair) - own
    gram = in_float32 @ in_float32.T
    assert abs((gram[0, 0] + gram[1, 1] - 2 * gram[0, 1]) / exact**2 - 1) > 100 * sharp


def test_differences_too_long_for_float32_are_taken_in_float64():
    own, far = torch.full((3,), -3e38), torch.full((3,), 3e38)
    s = stats_of(Neighbourhood.single(own, [far, own + 1e34], Meta.single([1, 2])), EVERYTHING)
    exact = torch.stack([far.double() - own.double(), (own + 1e34).double() - own.double()])
    torch.testing.assert_close(s.gram[0, 1:, 1:], exact @ exact.T, rtol=1e-13, atol=0)
    assert torch.isfinite(s.own_norm2).all()


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("slots", [1, 9, 11, 12, 13, 22, 23, 24, 31])
def test_every_product_is_counted_once_whatever_the_blocks(nodes, slots):
    generator = torch.Generator().manual_seed(0)
    own, v = torch.randn(nodes, 50, generator=generator), torch.randn(nodes, slots, 50, generator=generator)
    meta = Meta.of(torch.ones(nodes, slots, dtype=torch.bool))
    gram = stats_of(Neighbourhood.dense(own, v, meta), frozenset({"gram"})).gram
    d = torch.nn.functional.pad((v - own[:, None]).double(), (0, 0, 1, 0))
    torch.testing.assert_close(gram, d @ d.transpose(1, 2), rtol=0, atol=1e-11)
    assert torch.equal(gram, gram.transpose(1, 2))


def test_losses_are_those_of_each_slot_and_memory_is_one_model_per_node():
    c, judge = case(), SquaredNorm()
    c.v[~c.meta.ok] = torch.nan
    s = stats_of(c.neighbourhood(), frozenset({"loss"}), with_eval(c, judge))
    assert all(models.shape == (5, 1, 101) for models in judge.asked)
    assert all(torch.isfinite(models).all() for models in judge.asked)
    assert len(judge.asked) == 5
    everyone = torch.cat([c.own[:, None], c.v], dim=1).double().square().sum(2)
    expected = torch.where(torch.nn.functional.pad(c.meta.ok, (1, 0), value=True), everyone, torch.inf)
    assert torch.equal(s.loss, expected)


def test_a_partial_model_is_judged_with_own_entries_in_its_gaps():
    c, judge = case(), SquaredNorm()
    cov = torch.rand(c.v.shape, generator=torch.Generator().manual_seed(1)) < 0.5
    patched = torch.where(cov & c.meta.ok[:, :, None], c.v, c.own[:, None])
    c.v[~cov] = torch.nan
    stats_of(Neighbourhood.dense(c.own, c.v, c.meta, cov), frozenset({"loss"}), with_eval(c, judge))
    assert torch.equal(torch.cat(judge.asked[1:], dim=1), patched)


def test_slots_that_nobody_shortlists_are_not_judged():
    c, judge = case(nodes=1, heard=1.0), SquaredNorm()
    distances = (c.v - c.own[:, None]).norm(dim=2)[0]
    mixed = BestOfTheNearest()(c.neighbourhood(), with_eval(c, judge))
    assert len(judge.asked) == 2
    nearest = c.v[:, distances.argmin()]
    assert torch.equal(judge.asked[1][:, 0], nearest)
    expected = nearest if nearest.norm() < c.own.norm() else c.own
    torch.testing.assert_close(mixed, expected)


def test_a_loss_that_is_no_number_is_the_worst_of_all():
    class Broken(SquaredNorm):
        def loss(self, models):
            return torch.full(models.shape[:2], torch.nan)

    c = case()
    assert torch.isinf(stats_of(c.neighbourhood(), frozenset({"loss"}), with_eval(c, Broken())).loss).all()


def test_an_evaluator_that_is_missing_or_wrong_is_named():
    class OneTooMany(SquaredNorm):
        def loss(self, models):
            return torch.zeros(models.shape[0], 2)

    c = case()
    with pytest.raises(NeedsError, match=r"'loss'.*evaluator"):
        Best()(c.neighbourhood(), with_eval(c, None))
    with pytest.raises(ShapeError, match=r"\(5, 1\), got \(5, 2\)"):
        Best()(c.neighbourhood(), with_eval(c, OneTooMany()))


@pytest.mark.parametrize("rule", [Linear, Nearest])
@pytest.mark.parametrize("poison", [torch.nan, torch.inf, -torch.inf])
def test_what_is_not_finite_is_named_by_node_and_peer(rule, poison):
    c = case(heard=1.0)
    c.v[3, 2, 77] = poison
    with pytest.raises(NotFiniteError, match=r"slot 2 \(peer 14\) of node 3"):
        rule(None)(c.neighbourhood(), c.ctx)
    c = case(heard=1.0)
    c.own[1, 5] = poison
    with pytest.raises(NotFiniteError, match="own vector of node 1"):
        rule(None)(c.neighbourhood(), c.ctx)


def test_a_sum_that_overflows_is_not_mistaken_for_a_bad_vector():
    own, v = torch.full((8,), -3e38), torch.full((8,), 3e38)
    hood = Neighbourhood.single(own, [v], Meta.single([7]).weighed(torch.tensor([[0.5]], dtype=torch.float64)))
    assert torch.isinf(Linear(None)(hood, NO_CONTEXT)).all()
    assert torch.isfinite(stats_of(hood, EVERYTHING).gram).all()


def test_dtypes_that_do_not_fit_are_named():
    c = case()
    with pytest.raises(ShapeError, match=r"torch\.float32; got torch\.float64"):
        Neighbourhood.dense(c.own, c.v.double(), c.meta)
    with pytest.raises(ShapeError, match=r"floating dtype, got torch\.int64"):
        Linear(None)(Neighbourhood.dense(c.own.long(), c.v.long(), c.meta), c.ctx)
    with pytest.raises(ShapeError, match="one dtype"):
        VectorValues([c.own[0], c.own[1].double()], 101)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("width", [1, 31, 32, 33, 150])
def test_linear_rules_give_the_same_bits_whatever_the_pieces(dtype, width):
    c = case(nodes=7, width=width)
    h = Neighbourhood.dense(c.own.to(dtype), c.v.to(dtype), c.meta)
    results = []
    for chunk in (1, 7, 16, 100, 1 << 20):
        rule = Linear(None)
        rule.chunk_entries = chunk
        results.append(rule(h, c.ctx))
    assert all(torch.equal(result, results[0]) for result in results)
    assert results[0].dtype == dtype


def test_gathered_neighbourhoods_never_lie_side_by_side():
    """A batch of many small nodes is cut into pieces of nodes."""

    class Watched(Gathered):
        most = 0

        def slot(self, k, columns, device):
            v_BC = super().slot(k, columns, device)
            Watched.most = max(Watched.most, v_BC.numel())
            return v_BC

        def rows(self, rows):
            return Watched(self.matrix, self.ids[rows])

    table, ids = torch.randn(4000, 300), torch.randint(0, 4000, (4000, 3))
    meta = Meta.of(torch.ones(4000, 3, dtype=torch.bool)).weighed(torch.full((4000, 3), 0.25, dtype=torch.float64))
    for rule in (Linear(None), Nearest(None)):
        rule(Neighbourhood(table, Watched(table, ids), meta), NO_CONTEXT)
    assert Watched.most <= 1 << 18


def test_a_full_rule_drops_slots_with_gaps_unless_it_is_partial():
    class Everything(FullMixer):
        def __call__(self, h, ctx, st=None):
            return h.own

    class Partial(Everything):
        partial = True

    c = case(heard=1.0)
    cov = torch.ones(c.v.shape, dtype=torch.bool)
    cov[2, 1, 7] = False
    h = Neighbourhood.dense(c.own, c.v, c.meta, cov)
    kept = Everything().usable(h)
    expected = c.meta.ok.clone()
    expected[2, 1] = False
    assert torch.equal(kept.meta.ok, expected)
    assert kept.cov is None
    assert torch.equal(kept.meta.w, c.meta.w * expected)
    assert Partial().usable(h) is h
    assert Everything().usable(c.neighbourhood()).cov is None


class NeedsThree(Linear):
    def require(self, num_vectors):
        self._demand(num_vectors >= 3, "n >= 3", n=num_vectors)


def test_a_direct_call_is_the_rule_on_the_complete_graph():
    vectors = torch.randn(6, 50, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(aggregate(Linear(None), vectors), vectors.mean(0))
    nearest = aggregate(Nearest(None), vectors, own=2)
    distance = (vectors - vectors[2]).norm(dim=1)
    distance[2] = torch.inf
    torch.testing.assert_close(nearest, 0.5 * (vectors[2] + vectors[distance.argmin()]))
    assert torch.equal(aggregate(Linear(None), vectors[:1]), vectors[0])


@pytest.mark.parametrize(
    ("vectors", "own", "error", "message"),
    [
        (torch.ones(2, 5), 0, ConditionError, "NeedsThree needs n >= 3; got n = 2"),
        (torch.ones(5), 0, ShapeError, r"\[N, D\], got torch\.float32 \(5,\)"),
        (torch.ones(5, 5).long(), 0, ShapeError, r"torch\.int64"),
        (torch.ones(5, 5), 5, ShapeError, "one of the 5 vectors, got 5"),
        (torch.full((3, 5), torch.nan), 0, NotFiniteError, "own vector"),
        (torch.tensor([[1.0], [2.0], [torch.inf]]), 0, NotFiniteError, r"slot 1 \(peer 2\)"),
    ],
)
def test_a_direct_call_is_strict(vectors, own, error, message):
    with pytest.raises(error, match=message):
        aggregate(NeedsThree(None), vectors, own)


def test_a_direct_call_takes_large_finite_numbers_and_a_context():
    vectors = torch.full((3, 4), 3e38)
    assert torch.equal(aggregate(Linear(None), vectors), vectors[0])
    ctx = Ctx.single(t=0, lr=0.0, neighbours=2, space=space(4), rng=None, eval=SquaredNorm())
    assert aggregate(Best(), torch.eye(4)[1:] * torch.tensor([[3.0], [1.0], [2.0]]), ctx=ctx).tolist() == [0, 0, 1, 0]


@pytest.mark.parametrize(
    ("pre", "rule", "needs"),
    [
        ([{"name": "bucketing"}], "linear", set()),
        ([{"name": "clipping"}], "linear", {"norm"}),
        ([{"name": "arc"}], "linear", {"norm"}),
        ([{"name": "nnm"}], "linear", {"gram"}),
        ([{"name": "clipping"}, {"name": "arc"}], "linear", {"norm", "gram"}),
        ([{"name": "bucketing"}], "krum", {"gram"}),
    ],
)
def test_a_composition_asks_for_no_more_than_its_parts_read(pre, rule, needs):
    c = case(heard=1.0)
    mixer = registry.build("premixed", {"pre": pre, "rule": {"name": rule}})
    assert mixer.needs == needs
    mixed = mixer(c.neighbourhood(), c.ctx)
    mixer.needs = EVERYTHING
    torch.testing.assert_close(mixer(c.neighbourhood(), c.ctx), mixed, rtol=0, atol=1e-6)
