"""Nearest neighbours, Krum, minimum-diameter averaging and update clustering."""

import json
import math
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.errors import ConditionError
from aggregation.mixers import registry
from aggregation.neighbourhood import Ctx, Meta, Neighbourhood
from aggregation.store import Store
from tests.aggregation.mixers.one_node import NO_CONTEXT, cloud, coefficients, mix
from tests.conformance import mixer_checks
from tests.conformance.cases import case, space
from topology.errors import BadParameterError

# Nearest-neighbour averaging against the golden selections, its formula, and what MoNNA promises.

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "monna_nna.json").read_text())["cases"]


@pytest.mark.parametrize(
    ("values", "f", "expected"),
    [
        ([0, 1, -2, 3], 1, (1 - 2 + 2) / 4),  # 3 is clipped to the distance of -2
        ([0, 1, -2, 5], 1, (1 - 2) / 3),  # 5 is more than twice as far
        ([0, 1, -2, 3, 1e9], 2, (1 - 2 + 2) / 4),
        ([0, 1, -2, 5], 0, 1),
        ([0, 0, 0, 5], 1, 0),
        ([0, 5], 1, 0),
    ],
)
def test_the_gate_clips_near_vectors_and_drops_far_ones(values, f, expected):
    assert mix("nna", np.array(values)[:, None], {"f": f, "gate": True}) == pytest.approx([expected])


def test_the_gate_passes_the_checks_of_all_rules():
    rule = registry.build("nna", {"gate": True})
    for check in mixer_checks.checks_for(rule):
        check(rule)


def nna_plain(z_MW, ids, f):
    """Sort by (distance, id), oneself first; keep max(1, m − f)."""
    order = sorted(range(1, len(z_MW)), key=lambda j: (np.sum((z_MW[j] - z_MW[0]) ** 2), ids[j - 1]))
    kept = [0, *order][: max(1, len(z_MW) - f)]
    return kept, np.mean([z_MW[j] for j in kept], axis=0)


@pytest.mark.parametrize("golden", GOLDEN, ids=lambda c: c["note"])
def test_the_golden_selections_and_means(golden):
    vectors, me = np.array(golden["vectors"], dtype=np.float64), golden["self_index"]
    ids = [j for j in range(len(vectors)) if j != me]
    z_MW = vectors[[me, *ids]]
    share = coefficients("nna", z_MW, {"f": golden["f"]}, ids=ids)
    selected = {[me, *ids][j] for j in np.flatnonzero(share)}
    assert selected == set(golden["selected_in_order"])
    np.testing.assert_allclose(mix("nna", z_MW, {"f": golden["f"]}, ids=ids), golden["output"], rtol=0, atol=1e-12)


@settings(deadline=None, derandomize=True, max_examples=60)
@given(st.integers(0, 10**6), st.integers(1, 9), st.integers(0, 6))
def test_it_is_the_mean_of_the_nearest(seed, num, f):
    g = np.random.default_rng(seed)
    z_MW = g.integers(-1, 2, (num, 2)).astype(np.float64)  # many ties
    ids = [int(i) for i in g.permutation(50)[: num - 1]]
    kept, mean = nna_plain(z_MW, ids, f)
    assert set(np.flatnonzero(coefficients("nna", z_MW, {"f": f}, ids=ids))) == set(kept)
    np.testing.assert_allclose(mix("nna", z_MW, {"f": f}, ids=ids), mean, rtol=0, atol=1e-12)


@pytest.mark.parametrize("f", [1, 2, 5, 8])
def test_f_vectors_move_it_no_further_than_the_furthest_honest_one(f):
    for seed in range(5):
        z_MW = cloud(seed, 10, far=f)
        radius = np.linalg.norm(z_MW[1:10] - z_MW[0], axis=1).max()
        assert np.linalg.norm(mix("nna", z_MW, {"f": f}) - z_MW[0]) <= radius
        assert np.linalg.norm(mix("nna", z_MW, {"f": f - 1}) - z_MW[0]) > 1e4  # one more than expected breaks it


@pytest.mark.parametrize(
    ("n", "f"),
    [(16, 1), (16, 3), pytest.param(26, 2, marks=pytest.mark.slow), pytest.param(26, 5, marks=pytest.mark.slow)],
)
def test_honest_models_contract_and_their_mean_hardly_moves(n, f):
    """(α, λ)-reduction: variance and shift of the mean, as shares of the variance before, stay below f/(n − f)."""
    good, worst = n - f, np.zeros(2)
    for seed in range(4):
        x = np.random.default_rng(seed).standard_normal((good, 20))
        centre, spread = x.mean(0), x.var(0).sum()
        for bad in (centre - 1.5 * x.std(0), x[0], -centre):  # little is enough, mimic, sign flip
            outputs = []
            for i in range(good):
                heard = [j for j in range(good) if j != i][: good - 1 - f]  # of the n − f that arrive, f are bad
                outputs.append(mix("nna", np.concatenate([x[[i, *heard]], np.repeat(bad[None], f, 0)]), {"f": f}))
            y = np.array(outputs)
            worst = np.maximum(worst, [y.var(0).sum() / spread, ((y.mean(0) - centre) ** 2).sum() / spread])
    assert (worst < f / (n - f)).all()


def test_without_attackers_to_expect_it_is_the_mean():
    z_MW = cloud(3, 7)
    np.testing.assert_allclose(mix("nna", z_MW, {"f": 0}), z_MW.mean(0), rtol=0, atol=1e-12)


@pytest.mark.parametrize("num", [1, 2, 3])
def test_with_at_most_f_others_a_node_keeps_its_own(num):
    z_MW = cloud(1, num)
    assert np.array_equal(mix("nna", z_MW, {"f": 2}), z_MW[0])


def test_slots_that_are_not_there_neither_count_nor_are_read():
    z_MW = cloud(2, 6, far=1)
    ok = torch.ones(1, 8, dtype=torch.bool)
    ok[0, [0, 4]] = False
    v_BKW = torch.full((1, 8, 5), torch.nan, dtype=torch.float64)
    v_BKW[ok] = torch.as_tensor(z_MW[1:])
    h = Neighbourhood.dense(torch.as_tensor(z_MW[:1]), v_BKW, Meta.of(ok, ids=torch.arange(8)[None]))
    np.testing.assert_allclose(
        registry.build("nna", {"f": 1})(h, NO_CONTEXT)[0], mix("nna", z_MW, {"f": 1}), atol=1e-12
    )


@pytest.mark.parametrize(
    ("neighbours", "arrived", "least", "kept"),
    [(1, 1, 0, 1), (2, 2, 0, 2), (3, 3, 0, 2), (3, 2, 0, 1), (6, 6, 0, 4), (25, 20, 0, 12), (2, 2, 1, 1)],
)
def test_f_follows_the_neighbours_also_if_their_models_are_late(neighbours, arrived, least, kept):
    rule = registry.build("nna", {"f": least, "neighbours_per_f": 3})
    v_BKW = torch.arange(1.0, arrived + 1).reshape(1, arrived, 1)
    h = Neighbourhood.dense(torch.zeros(1, 1), v_BKW, Meta.single(range(arrived)))
    ctx = Ctx.single(t=0, lr=0.0, neighbours=neighbours, space=None, rng=None)
    assert float(rule(h, ctx)) == pytest.approx(kept / 2), "the mean of 0, 1, ..., kept"


def test_f_cannot_be_all_neighbours():
    with pytest.raises(BadParameterError, match="would drop all"):
        registry.build("nna", {"neighbours_per_f": 1})


def test_nna_the_condition_of_the_guarantee():
    registry.build("nna", {"f": 2}).require(5)
    with pytest.raises(ConditionError, match=r"n >= 2f\+1; got n = 4, f = 2"):
        registry.build("nna", {"f": 2}).require(4)


# Krum and Multi-Krum against their scores written out, and what the paper promises.


def krum_plain(z_MW, ids, f, keep):
    """Score everybody by the n − f − 2 nearest others; return the indices of the best, by (score, id), self first."""
    n = len(z_MW)
    if n - f - 2 < 1:
        return [0]
    scores = []
    for j in range(n):
        others = sorted(np.sum((z_MW[j] - z_MW[k]) ** 2) for k in range(n) if k != j)
        scores.append(sum(others[: n - f - 2]))
    return sorted(range(n), key=lambda j: (scores[j], -1 if j == 0 else ids[j - 1]))[:keep]


@settings(deadline=None, derandomize=True, max_examples=60)
@given(st.integers(0, 10**6), st.integers(1, 10), st.integers(0, 4), st.integers(0, 4), st.booleans())
def test_they_are_the_best_by_score(seed, n, f, keep, ties):
    g = np.random.default_rng(seed)
    z_MW = g.integers(-1, 2, (n, 2)).astype(np.float64) if ties else g.standard_normal((n, 3))
    ids = [int(i) for i in g.permutation(50)[: n - 1]]
    best = krum_plain(z_MW, ids, f, 1)
    assert np.flatnonzero(coefficients("krum", z_MW, {"f": f}, ids=ids)).tolist() == best
    kept = krum_plain(z_MW, ids, f, min(keep, n) or n - f)
    share = coefficients("multi-krum", z_MW, {"f": f, "keep": keep}, ids=ids)
    assert set(np.flatnonzero(np.round(share, 9))) == set(kept)
    expected = z_MW[kept].mean(0)
    np.testing.assert_allclose(mix("multi-krum", z_MW, {"f": f, "keep": keep}, ids=ids), expected, rtol=0, atol=1e-12)


def test_krum_selects_an_input():
    z_MW = cloud(0, 9)
    chosen = mix("krum", z_MW, {"f": 2})
    assert min(np.linalg.norm(z_MW - chosen, axis=1)) < 1e-12


@pytest.mark.parametrize("rule", ["krum", "multi-krum"])
@pytest.mark.parametrize("f", [1, 2, 4])
def test_f_colluders_of_2f_and_3_cannot_carry_it_away(rule, f):
    for seed in range(5):
        z_MW = cloud(seed, f + 3, far=f, spread=1.0)
        assert np.linalg.norm(mix(rule, z_MW, {"f": f})) < 10


@pytest.mark.parametrize(("n", "f"), [(7, 2), (12, 3)])
def test_krum_is_on_average_within_eta_of_the_honest_mean(n, f):
    """‖E Krum − g‖ ≤ η(n, f) √W σ, against colluders at the edge of the honest cloud."""
    chosen = []
    for seed in range(60):
        honest = np.random.default_rng(seed).standard_normal((n - f, 4))
        bad = honest.mean(0) + 1.5 * honest.std(0)
        chosen.append(mix("krum", np.concatenate([honest, np.repeat(bad[None], f, 0)]), {"f": f}))
    eta = np.sqrt(2 * (n - f + (f * (n - f - 2) + f**2 * (n - f - 1)) / (n - 2 * f - 2)))
    assert np.linalg.norm(np.mean(chosen, axis=0)) <= eta * np.sqrt(4)


def test_krum_follows_two_colluders_more_than_it_was_told_of():
    z_MW = cloud(0, 4, far=5)
    z_MW[5:] = z_MW[4]  # each of the five has n − f − 2 = 4 copies of itself near
    assert np.linalg.norm(mix("krum", z_MW, {"f": 3})) > 1e5


@pytest.mark.parametrize("rule", ["krum", "multi-krum"])
def test_too_few_to_score_leave_a_node_its_own(rule):
    for n in range(1, 5):
        z_MW = cloud(n, n)
        assert np.array_equal(mix(rule, z_MW, {"f": 2}), z_MW[0])


def test_a_small_error_far_from_the_origin_does_not_change_the_choice():
    z_MW = cloud(4, 8, spread=1e-3)
    near = coefficients("krum", z_MW, {"f": 1})
    assert np.array_equal(near, coefficients("krum", z_MW + 1000.0, {"f": 1}))


def test_the_conditions_of_the_guarantee():
    registry.build("krum", {"f": 2}).require(7)
    registry.build("multi-krum", {"f": 2, "keep": 5}).require(7)
    for rule in ("krum", "multi-krum"):
        with pytest.raises(ConditionError, match=r"n >= 2f\+3; got n = 6, f = 2"):
            registry.build(rule, {"f": 2}).require(6)
    with pytest.raises(ConditionError, match="keep <= n-f; got keep = 6"):
        registry.build("multi-krum", {"f": 2, "keep": 6}).require(7)


# Minimum-diameter averaging against all subsets, its guarantee, and what it does with more than it can search.


def diameter(z_MW, subset):
    return max((np.linalg.norm(z_MW[i] - z_MW[j]) for i, j in combinations(subset, 2)), default=0.0)


@settings(deadline=None, derandomize=True, max_examples=40)
@given(st.integers(0, 10**6), st.integers(1, 8), st.integers(0, 4))
def test_no_subset_of_this_size_is_narrower(seed, n, f):
    z_MW = cloud(seed, n)
    share = coefficients("mda", z_MW, {"f": f})
    chosen, size = np.flatnonzero(np.round(share, 9)), max(1, n - f)
    assert len(chosen) == size
    assert diameter(z_MW, chosen) <= min(diameter(z_MW, s) for s in combinations(range(n), size)) + 1e-9
    np.testing.assert_allclose(share[chosen], 1 / size)
    np.testing.assert_allclose(mix("mda", z_MW, {"f": f}), z_MW[chosen].mean(0), rtol=0, atol=1e-12)


@pytest.mark.parametrize("f", [1, 2, 5])
def test_what_is_kept_is_within_the_honest_diameter_of_an_honest_vector(f):
    for seed in range(4):
        z_MW = cloud(seed, f + 1, far=f)
        assert np.linalg.norm(mix("mda", z_MW, {"f": f})) < 10
        assert np.linalg.norm(mix("mda", z_MW, {"f": f - 1})) > 1e4


def test_oneself_may_be_the_outlier():
    z_MW = cloud(0, 5, far=1)[[5, 0, 1, 2, 3, 4]]
    np.testing.assert_allclose(mix("mda", z_MW, {"f": 1}), z_MW[1:].mean(0), rtol=0, atol=1e-6)


def test_of_equal_subsets_the_first_by_peer_is_taken_in_any_order_of_slots():
    z_MW = np.array([[0.0], [1.0], [2.0], [3.0]])  # every pair of neighbours is as wide as the others
    assert np.flatnonzero(coefficients("mda", z_MW, {"f": 2}, ids=[5, 6, 7])).tolist() == [0, 1]
    assert np.flatnonzero(coefficients("mda", z_MW[[0, 2, 3, 1]], {"f": 2}, ids=[6, 7, 5])).tolist() == [0, 3]


@pytest.mark.parametrize(("n", "f"), [(13, 2), (14, 5), (20, 4), (20, 8)])
def test_above_twelve_the_furthest_go_first(n, f):
    z_MW = cloud(n, n)
    nearest = sorted(range(n), key=lambda j: np.linalg.norm(z_MW[j] - z_MW[0]))[:12]
    size = min(12, n - f)
    chosen = np.flatnonzero(np.round(coefficients("mda", z_MW, {"f": f}), 9))
    assert len(chosen) == size
    assert set(chosen) <= set(nearest)
    assert diameter(z_MW, chosen) <= min(diameter(z_MW, s) for s in combinations(nearest, size)) + 1e-9


def test_above_twelve_f_far_vectors_still_do_nothing():
    assert np.linalg.norm(mix("mda", cloud(0, 16, far=4), {"f": 4})) < 10


def test_mda_the_condition_of_the_guarantee():
    registry.build("mda", {"f": 2}).require(12)
    with pytest.raises(ConditionError, match="n <= 12"):
        registry.build("mda", {"f": 2}).require(13)
    with pytest.raises(ConditionError, match=r"n >= 2f\+1"):
        registry.build("mda", {"f": 2}).require(4)


# Averaging with those who move the same way, against the formula written out, and what it is for.


def twin(x, vs, w, anchor, threshold):
    """Mix one node by the formula, with lists."""

    def inner(a, b):
        return math.fsum(p * q for p, q in zip(a, b, strict=True))

    own = [a - b for a, b in zip(x, anchor, strict=True)]
    accepted = []
    for v in vs:
        other = [a - b for a, b in zip(v, anchor, strict=True)]
        length = math.sqrt(inner(own, own) * inner(other, other))
        accepted.append(inner(own, own) > 0 and inner(own, other) > threshold * length)
    if not any(accepted):
        return list(x)
    left = 1 - math.fsum(wj for wj, a in zip(w, accepted, strict=True) if not a)
    a = [wj / left * take for wj, take in zip(w, accepted, strict=True)]
    return [xi + math.fsum(aj * (v[i] - xi) for aj, v in zip(a, vs, strict=True)) for i, xi in enumerate(x)]


def mean(x, vs, w):
    return [xi + math.fsum(wj * (v[i] - xi) for wj, v in zip(w, vs, strict=True)) for i, xi in enumerate(x)]


@given(
    seed=st.integers(0, 2**31),
    threshold=st.floats(-0.95, 0.9),
    pace=st.sampled_from([0.1, 0.5, 1.0]),
    rounds=st.integers(1, 3),
)
@settings(max_examples=25, deadline=None, derandomize=True)
def test_it_is_the_formula_round_after_round(seed, threshold, pace, rounds):
    mixer = registry.build("update-clustering", {"threshold": threshold, "pace": pace})
    c = case(seed=seed, width=6, spread=1.0)
    store = Store(x=c.own.double())
    v = c.v.double()
    anchors = None
    for t in range(rounds):
        expected, followed = [], []
        for b in range(len(v)):
            heard = c.meta.ok[b].nonzero()[:, 0]
            vs, w, x = v[b, heard].tolist(), c.meta.w[b, heard].tolist(), store["x"][b].tolist()
            anchor = mean(x, vs, w) if anchors is None else anchors[b]
            expected.append(twin(x, vs, w, anchor, threshold))
            followed.append([a + pace * (z - a) for a, z in zip(anchor, expected[-1], strict=True)])
        anchors = followed
        mixed = mixer(Neighbourhood.dense(store["x"], v, c.meta), c.ctx, store)
        torch.testing.assert_close(mixed, torch.tensor(expected, dtype=torch.float64), rtol=0, atol=1e-9)
        noise = torch.randn(2, *v.shape, generator=torch.Generator().manual_seed(seed + t), dtype=torch.float64)
        store["x"] = mixed + noise[0, :, 0]
        v = v + noise[1]


def one(x, vs, anchor=None, threshold=0.3, ok=None):
    """Mix one node with uniform weights; returns the result and the store."""
    k = len(vs)
    meta = Meta.of(torch.tensor([ok or [True] * k]), w=torch.full((1, k), 1 / (k + 1), dtype=torch.float64))
    store = Store(x=torch.tensor([x], dtype=torch.float32))
    ctx = Ctx.single(t=0, lr=0.1, neighbours=k, space=space(len(x)), rng=None)
    if anchor is not None:
        store["update_clustering.anchor"] = torch.tensor([anchor], dtype=torch.float32)
        store["update_clustering.num_mixes"] = torch.tensor([1])
    hood = Neighbourhood.dense(store["x"], torch.tensor([vs], dtype=torch.float32).view(1, k, len(x)), meta)
    mixed = registry.build("update-clustering", {"threshold": threshold})(hood, ctx, store)
    return mixed[0].tolist(), store


def test_who_moves_the_same_way_is_averaged_and_who_does_not_is_not():
    mixed, _ = one([1.0, 0.0], [[3.0, 0.0], [0.0, 5.0], [-1.0, 0.0]], anchor=[0.0, 0.0])
    assert mixed == [2.0, 0.0]


def test_the_threshold_is_on_the_cosine_whatever_the_length():
    angle = math.acos(0.5)
    vs = [[1e3 * math.cos(angle), 1e3 * math.sin(angle)]]
    assert one([1.0, 0.0], vs, anchor=[0.0, 0.0], threshold=0.501)[0] == [1.0, 0.0]
    assert one([1.0, 0.0], vs, anchor=[0.0, 0.0], threshold=0.499)[0][0] == pytest.approx(250.5, rel=1e-6)


def test_the_first_time_the_mean_of_all_is_the_anchor_and_two_clusters_part():
    near, far = [[2.0, 0.1], [2.0, -0.1]], [[-2.0, 0.1], [-2.0, -0.1], [-2.0, 0.0]]
    mixed, store = one([2.0, 0.0], near + far)
    assert mixed == pytest.approx([2.0, 0.0], abs=1e-6)
    centre = [0.0, 0.0]
    followed = [a + 0.3 * (z - a) for a, z in zip(centre, mixed, strict=True)]
    assert store["update_clustering.anchor"].tolist()[0] == pytest.approx(followed, abs=1e-6)
    assert store["update_clustering.num_mixes"].tolist() == [1]


def test_clusters_that_start_together_part_and_agree_within():
    """Two targets: gradient steps and this rule lead each half of the nodes to its own; the mean would suit neither."""
    targets = torch.tensor([[5.0, 0.0, 1.0]] * 3 + [[-5.0, 0.0, 1.0]] * 3)
    targets = targets + 0.3 * torch.randn(6, 3, generator=torch.Generator().manual_seed(0))
    others = torch.tensor([[j for j in range(6) if j != i] for i in range(6)])
    meta = Meta.of(torch.ones(6, 5, dtype=torch.bool), ids=others, w=torch.full((6, 5), 1 / 6, dtype=torch.float64))
    ctx = case(nodes=6, slots=5, width=3).ctx
    store = Store(x=torch.zeros(6, 3))
    mixer = registry.build("update-clustering")
    for _ in range(8):
        store["x"] = store["x"] - 0.2 * (store["x"] - targets)
        store["x"] = mixer(Neighbourhood.dense(store["x"], store["x"][others], meta), ctx, store)
    for half in (slice(0, 3), slice(3, 6)):
        alone = (1 - 0.8**8) * targets[half].mean(0)
        torch.testing.assert_close(store["x"][half], alone.expand(3, 3), rtol=0, atol=1e-5)


def test_a_node_that_has_not_moved_keeps_what_it_has():
    assert one([1.0, 2.0], [[3.0, 4.0]], anchor=[1.0, 2.0], threshold=-1.0)[0] == [1.0, 2.0]


def test_the_weight_of_the_missing_stays_and_that_of_the_refused_is_shared():
    vs = [[3.0, 0.0], [-9.0, 0.0], [math.nan, math.nan]]
    mixed, _ = one([1.0, 0.0], vs, anchor=[0.0, 0.0], ok=[True, True, False])
    assert mixed == pytest.approx([1.0 + 2.0 * 0.25 / 0.75, 0.0])


def test_nodes_that_are_new_and_nodes_that_are_not_go_together():
    c = case(width=8)
    mixer = registry.build("update-clustering")
    store = Store(x=c.own.clone())
    old = torch.tensor([1, 4])
    sub = store.take(old)
    mixer(Neighbourhood.dense(sub["x"], c.v[old] + 1, c.meta.rows(old)), c.ctx.rows(old), sub)
    store.put(old, sub)
    apart = [store.take(torch.tensor([b])) for b in range(5)]
    together = mixer(c.neighbourhood(), c.ctx, store)
    for b, alone in enumerate(apart):
        row = torch.tensor([b])
        single = mixer(c.neighbourhood().rows(row), c.ctx.rows(row), alone)
        torch.testing.assert_close(single, together[b : b + 1], rtol=0, atol=1e-6)
    assert store["update_clustering.num_mixes"].tolist() == [1, 2, 1, 1, 2]


def test_the_anchor_is_not_the_model_that_training_changes_in_place():
    mixer = registry.build("update-clustering", {"pace": 1.0})
    c = case(width=4)
    store = Store(x=c.own.clone())
    store["x"] = mixer(c.neighbourhood(), c.ctx, store)
    mixed = store["x"].clone()
    store["x"] += 100
    torch.testing.assert_close(store["update_clustering.anchor"], mixed)


def test_a_cosine_above_one_is_refused():
    with pytest.raises(BadParameterError, match="threshold"):
        registry.check("update-clustering", {"threshold": 1.0})
