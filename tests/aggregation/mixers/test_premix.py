"""Pre-aggregations against their formulas on the vectors themselves, and what the papers promise."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.errors import ConditionError
from aggregation.mixers.premix import registry
from aggregation.mixers.stats import stats_of
from aggregation.seeding import rows_rng
from tests.aggregation.mixers.one_node import cloud, context, hood


def mapped(name, z_MW, params=None, ids=None, ctx=None):
    """Return the vectors A z, those that come out."""
    s = stats_of(hood(z_MW, ids), frozenset({"gram", "norm"}))
    a_MM = registry.build(name, params).matrix(s, ctx or context(z_MW.shape[1]))[0].numpy()
    return (a_MM @ z_MW)[a_MM.sum(1) > 0.5]


def nnm(z_MW, f):
    def mean_of_nearest(i):
        order = sorted(range(len(z_MW)), key=lambda j: np.sum((z_MW[j] - z_MW[i]) ** 2))
        return z_MW[order[: max(1, len(z_MW) - f)]].mean(0)

    return np.array([mean_of_nearest(i) for i in range(len(z_MW))])


def clipped(z_MW, radius):
    length_M = np.linalg.norm(z_MW - z_MW[0], axis=1)
    return z_MW[0] + (z_MW - z_MW[0]) * np.minimum(1, radius / np.maximum(length_M, 1e-300))[:, None]


def arc_radius(z_MW, f):
    n = len(z_MW)
    f = min(f, n // 2)
    longest_first = sorted(np.linalg.norm(z_MW - z_MW[0], axis=1), reverse=True)
    return longest_first[int(2 * f * (n - f) / n)]


CLOUDS = given(st.integers(0, 10**6), st.integers(1, 9), st.integers(0, 5))


@settings(deadline=None, derandomize=True, max_examples=40)
@CLOUDS
def test_nnm_is_the_mean_of_the_nearest_of_each(seed, n, f):
    z_MW = cloud(seed, n, spread=0.1 if seed % 2 else 10.0)
    np.testing.assert_allclose(mapped("nnm", z_MW, {"f": f}), nnm(z_MW, f), rtol=0, atol=1e-12)


@settings(deadline=None, derandomize=True, max_examples=40)
@CLOUDS
def test_clipping_at_a_fixed_radius_and_at_that_of_arc(seed, n, f):
    z_MW = cloud(seed, n)
    np.testing.assert_allclose(mapped("clipping", z_MW, {"tau": 1.5}), clipped(z_MW, 1.5), rtol=0, atol=1e-9)
    np.testing.assert_allclose(mapped("arc", z_MW, {"f": f}), clipped(z_MW, arc_radius(z_MW, f)), rtol=0, atol=1e-9)


def test_nnm_brings_honest_vectors_together_whatever_f_others_send():
    """The mixed honest vectors are spread by at most 8f/(n − f) of what they were, about their old mean."""
    n, f = 20, 2
    for seed, at in enumerate((0.0, 1.0, 3.0, 10.0, 1e6)):
        z_MW = cloud(seed, n - f, far=f, at=at, width=30)
        centre_W, before = z_MW[: n - f].mean(0), z_MW[: n - f].var(0).sum()
        after = ((mapped("nnm", z_MW, {"f": f})[: n - f] - centre_W) ** 2).sum(1).mean()
        assert after <= 8 * f / (n - f) * before


def test_arc_clips_at_least_f_so_nothing_is_longer_than_an_honest_vector():
    for f in (1, 2, 4):
        z_MW = cloud(f, f + 1, far=f)
        longest = np.linalg.norm(z_MW[: f + 1] - z_MW[0], axis=1).max()
        assert np.linalg.norm(mapped("arc", z_MW, {"f": f}) - z_MW[0], axis=1).max() <= longest + 1e-9


@pytest.mark.parametrize(("n", "s"), [(1, 2), (6, 2), (7, 2), (7, 3), (5, 1), (4, 9)])
def test_buckets_are_a_partition_with_oneself_in_the_first(n, s):
    member_MB = mapped("bucketing", np.eye(n), {"s": s}).T > 0
    assert member_MB.shape[1] == -(-n // s)
    assert (member_MB.sum(1) == 1).all()
    assert sorted(member_MB.sum(0), reverse=True)[:-1] == [s] * (n // s - (n % s == 0))
    assert member_MB[0, 0]


def test_buckets_are_drawn_anew_each_round_by_peer_and_every_pair_meets():
    together = np.zeros((6, 6))
    for t in range(300):
        ctx = replace(context(6), rng=rows_rng(1, "test", [0], [t]))
        z_BM = mapped("bucketing", np.eye(6), {"s": 2}, ctx=ctx) > 0
        together += z_BM.T.astype(float) @ z_BM
    share = together[~np.eye(6, dtype=bool)] / 300
    assert (np.abs(share - 1 / 5) < 0.08).all()  # uniform: each of the 5 others is as likely; 4.6 standard deviations


def test_bucketing_halves_the_variance():
    g = np.random.default_rng(0)
    before, after = np.zeros(2), np.zeros(2)
    for _ in range(30):
        z_MW = g.standard_normal((20, 2))
        before += z_MW.var(0)
        after += mapped("bucketing", z_MW, {"s": 2}).var(0)
    assert (after / before).mean() == pytest.approx(0.5, abs=0.08)


def test_a_node_draws_other_buckets_than_its_neighbour():
    ctx = replace(context(12), rng=rows_rng(1, "test", [0, 1], [0, 0]))
    one = hood(np.eye(12))
    two = stats_of(one.rows(torch.tensor([0, 0])), frozenset({"gram", "norm"}))
    a_BMM = registry.build("bucketing").matrix(two, ctx)
    assert not torch.equal(a_BMM[0], a_BMM[1])


def test_conditions_and_how_many_vectors_come_out():
    assert registry.build("bucketing", {"s": 3}).require(10) == 4
    assert registry.build("nnm", {"f": 2}).require(5) == 5
    for name in ("nnm", "arc"):
        with pytest.raises(ConditionError, match=r"n >= 2f\+1; got n = 4, f = 2"):
            registry.build(name, {"f": 2}).require(4)
