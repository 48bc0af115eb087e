"""Self-centred clipping, BALANCE, geometric median and flag aggregation."""

from itertools import permutations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.mixers import registry
from aggregation.neighbourhood import Meta, Neighbourhood
from tests.aggregation.mixers.one_node import NO_CONTEXT, cloud, mix

# Self-centred clipping against its formula, its bound, and contraction under attack.

RULE = "self-centred-clipping"


def self_centred_clipping_plain(z_MW, w, tau):
    x_W = z_MW[0].copy()
    for w_j, v_W in zip(w, z_MW[1:], strict=True):
        d_W = v_W - z_MW[0]
        x_W += w_j * min(1.0, tau / max(np.linalg.norm(d_W), 1e-300)) * d_W
    return x_W


def adaptive(z_MW, f, quantile):
    """Return the radius: of the k − f shortest distances the one of rank ⌈q(k − f)⌉."""
    shortest = sorted(np.linalg.norm(z_MW[1:] - z_MW[0], axis=1))[: max(0, len(z_MW) - 1 - f)]
    rank = int(np.ceil(quantile * len(shortest) - 1e-9))
    return shortest[rank - 1] if shortest else 0.0


@settings(deadline=None, derandomize=True, max_examples=60)
@given(st.integers(0, 10**6), st.integers(1, 9), st.integers(0, 5), st.sampled_from([0.2, 0.5, 1.0]), st.floats(0.1, 5))
def test_it_is_the_clipped_mean(seed, n, f, quantile, tau):
    z_MW = cloud(seed, n)
    w = np.random.default_rng(seed).dirichlet(np.ones(n))[1:]
    fixed = mix(RULE, z_MW, {"tau": tau}, w=w)
    np.testing.assert_allclose(fixed, self_centred_clipping_plain(z_MW, w, tau), rtol=0, atol=1e-12)
    follows = mix(RULE, z_MW, {"f": f, "quantile": quantile}, w=w)
    np.testing.assert_allclose(
        follows, self_centred_clipping_plain(z_MW, w, adaptive(z_MW, f, quantile)), rtol=0, atol=1e-12
    )


@pytest.mark.parametrize("at", [1e3, 1e6, 1e15])
def test_a_slot_moves_the_result_by_at_most_its_weight_times_the_radius(at):
    honest, w = cloud(0, 6), np.full(8, 0.1)
    inside = self_centred_clipping_plain(honest, w[:5], 2.0)
    attacked = mix(RULE, np.concatenate([honest, cloud(1, 0, far=3, at=at)]), {"tau": 2.0}, w=w)
    assert np.linalg.norm(attacked - inside) <= 3 * 0.1 * 2.0 + 1e-9


@pytest.mark.parametrize("f", [1, 2, 4])
def test_the_adaptive_radius_withstands_f_attackers_who_collude_and_not_more(f):
    z_MW, w = cloud(0, 8, far=f), np.full(7 + f, 1 / (8 + f))
    assert np.linalg.norm(mix(RULE, z_MW, {"f": f, "quantile": 1.0}, w=w)) < 10
    assert np.linalg.norm(mix(RULE, z_MW, {"f": f - 1, "quantile": 1.0}, w=w)) > 1e4


def test_a_large_radius_is_plain_averaging():
    z_MW, w = cloud(2, 5), [0.1, 0.2, 0.3, 0.05]
    np.testing.assert_allclose(mix(RULE, z_MW, {"tau": 1e9}, w=w), mix("linear", z_MW, w=w), rtol=0, atol=1e-12)


@pytest.mark.parametrize("num_bad", [1, 3, 5])
@pytest.mark.parametrize("at", [0.5, 3.0, 1e6])
def test_with_the_radius_of_the_theory_a_step_is_close_to_averaging_with_the_good_ones(num_bad, at):
    for seed in range(5):
        good = cloud(seed, 12)
        good[-1] *= 5.0  # an honest node that is far
        w = np.full(11 + num_bad, 1 / (12 + num_bad))
        delta = num_bad * w[0]
        sigma = np.sqrt((w[:11] * ((good[1:] - good[0]) ** 2).sum(1)).sum())
        step = good[0] + (w[:11, None] * (good[1:] - good[0])).sum(0)
        z_MW = np.concatenate([good, cloud(seed + 100, 0, far=num_bad, at=at)])
        error = np.linalg.norm(mix(RULE, z_MW, {"tau": float(sigma / np.sqrt(delta))}, w=w) - step)
        assert error <= 2 * np.sqrt(delta) * sigma


def test_honest_nodes_contract_under_the_dissensus_attack():
    """With the radius of the theory, in a complete graph of 10 of whom 1 pushes each node away from the others."""
    good, w = 9, np.full(9, 0.1)
    x = np.random.default_rng(0).standard_normal((good, 20))
    start = x.var(0).sum()
    for _ in range(5):
        outputs = []
        for i in range(good):
            others = np.delete(x, i, axis=0)
            tau = np.sqrt((0.1 * ((others - x[i]) ** 2).sum(1)).sum() / 0.1)
            bad = x[i] - 1.5 * (others - x[i]).sum(0)
            outputs.append(mix(RULE, np.concatenate([x[i : i + 1], others, bad[None]]), {"tau": float(tau)}, w=w))
        x = np.array(outputs)
    assert x.var(0).sum() < 0.2 * start


def test_identical_models_have_no_direction_and_nobody_to_trust_means_no_move():
    z_MW = np.ones((4, 3))
    assert np.array_equal(mix(RULE, z_MW, {"tau": 1.0}, w=[0.2] * 3), z_MW[0])
    z_MW = cloud(0, 3)
    assert np.array_equal(mix(RULE, z_MW, {"f": 2}, w=[0.2] * 2), z_MW[0])
    assert np.array_equal(mix(RULE, z_MW[:1], w=[]), z_MW[0])


# BALANCE: whom it accepts, as the run goes on, and how far an attacker gets.


def balance_plain(z_MW, gamma, kappa, alpha, frac):
    x_W = z_MW[0]
    threshold = gamma * np.exp(-kappa * frac) * np.linalg.norm(x_W)
    accepted = [v_W for v_W in z_MW[1:] if np.linalg.norm(v_W - x_W) <= threshold]
    return alpha * x_W + (1 - alpha) * np.mean(accepted, axis=0) if accepted else x_W


@settings(deadline=None, derandomize=True, max_examples=50)
@given(st.integers(0, 10**6), st.integers(1, 8), st.floats(0.1, 3), st.floats(0, 3), st.floats(0, 1), st.floats(0, 1))
def test_it_is_the_mean_of_those_accepted(seed, n, gamma, kappa, alpha, frac):
    z_MW = cloud(seed, n)
    mixed = mix("balance", z_MW, {"gamma": gamma, "kappa": kappa, "alpha": alpha}, frac=frac)
    np.testing.assert_allclose(mixed, balance_plain(z_MW, gamma, kappa, alpha, frac), rtol=0, atol=1e-12)


def accepts(distance, frac, **params):
    """Tell whether a node at norm 1 moves towards a neighbour at this distance."""
    z_MW = np.array([[1.0, 0.0], [1.0, distance]])
    return mix("balance", z_MW, params, frac=frac)[1] != 0.0


@pytest.mark.parametrize("frac", [0.0, 0.25, 1.0])
def test_the_threshold_falls_exponentially_in_the_part_of_the_run_that_is_over(frac):
    threshold = 0.3 * np.exp(-2.0 * frac)
    assert accepts(threshold * 0.999, frac, gamma=0.3, kappa=2.0)
    assert not accepts(threshold * 1.001, frac, gamma=0.3, kappa=2.0)


def test_at_the_threshold_itself_one_is_accepted():
    assert accepts(0.5, 0.0, gamma=0.5)  # exact in binary
    assert not accepts(np.nextafter(0.5, 1), 0.0, gamma=0.5)


def test_without_a_known_length_of_the_run_the_threshold_stays():
    assert accepts(0.2999, None, gamma=0.3, kappa=50.0)
    assert not accepts(0.3001, None, gamma=0.3, kappa=50.0)


@pytest.mark.parametrize("num_bad", [1, 5, 50])
def test_any_number_of_attackers_moves_it_by_no_more_than_the_threshold(num_bad):
    z_MW = cloud(0, 4, spread=0.1) + 5.0
    bad = np.concatenate([z_MW[:1] + 1e6, z_MW[:1] + 0.29 * np.linalg.norm(z_MW[0]) / np.sqrt(5)] * num_bad)
    attacked = mix("balance", np.concatenate([z_MW, bad]))
    assert np.linalg.norm(attacked - z_MW[0]) <= 0.5 * 0.3 * np.linalg.norm(z_MW[0])


def test_when_nobody_is_accepted_a_node_keeps_its_own():
    z_MW = cloud(0, 1, far=5)
    assert np.array_equal(mix("balance", z_MW), z_MW[0])
    assert np.array_equal(mix("balance", z_MW[:1]), z_MW[0])


def test_a_model_of_zeros_accepts_only_its_like():
    z_MW = np.array([[0.0, 0.0], [0.0, 0.0], [1e-9, 0.0]])
    assert np.array_equal(mix("balance", z_MW), z_MW[0])


# The geometric median against plain Weiszfeld iterations, optimality, and its breakdown point.


def objective(z_MW, z_W):
    return np.linalg.norm(z_MW - z_W, axis=1).sum()


def geometric_median_plain(z_MW, iterations, nu=1e-6):
    """Weiszfeld on the vectors themselves, from the mean of the half that is nearest to the medoid."""
    medoid = min(range(len(z_MW)), key=lambda j: objective(z_MW, z_MW[j]))
    half = sorted(range(len(z_MW)), key=lambda j: np.linalg.norm(z_MW[j] - z_MW[medoid]))[: len(z_MW) // 2 + 1]
    z_W = z_MW[half].mean(0)
    for _ in range(iterations):
        b_M = 1 / np.maximum(np.linalg.norm(z_MW - z_W, axis=1), nu)
        z_W = (b_M[:, None] * z_MW).sum(0) / b_M.sum()
    return z_W


@settings(deadline=None, derandomize=True, max_examples=40)
@given(st.integers(0, 10**6), st.integers(1, 12), st.integers(0, 20))
def test_it_is_weiszfeld_on_the_vectors(seed, n, iterations):
    z_MW = cloud(seed, n)
    np.testing.assert_allclose(
        mix("geometric-median", z_MW, {"iterations": iterations}), geometric_median_plain(z_MW, iterations), atol=1e-9
    )


@pytest.mark.parametrize("n", [3, 4, 9, 20])
def test_no_input_and_no_point_nearby_has_a_lower_sum_of_distances(n):
    z_MW = cloud(n, n)
    z_W = mix("geometric-median", z_MW, {"iterations": 2000})
    least = objective(z_MW, z_W)
    assert least <= min(objective(z_MW, z) for z in z_MW) + 1e-5
    g = np.random.default_rng(0)
    assert all(least <= objective(z_MW, z_W + 0.01 * g.standard_normal(5)) + 1e-9 for _ in range(50))


def test_where_it_is_smooth_the_unit_vectors_to_all_inputs_cancel():
    z_MW = cloud(5, 12)
    d_MW = z_MW - mix("geometric-median", z_MW, {"iterations": 500})
    assert np.linalg.norm((d_MW / np.linalg.norm(d_MW, axis=1, keepdims=True)).sum(0)) < 1e-6


def test_the_default_number_of_iterations_is_within_a_hundred_thousandth_of_the_least_sum():
    for seed in range(20):
        z_MW = cloud(seed, 9, far=seed % 5, at=5.0)
        least = objective(z_MW, mix("geometric-median", z_MW, {"iterations": 100}))
        assert objective(z_MW, mix("geometric-median", z_MW)) <= 1.00001 * least


@pytest.mark.parametrize("at", [1e3, 1e6, 1e12])
@pytest.mark.parametrize("f", [1, 3, 7])
@pytest.mark.parametrize("iterations", [0, 1, 8])
def test_a_minority_stays_within_the_bound_wherever_it_is_and_however_few_the_iterations(f, at, iterations):
    good = f + 1
    for seed in range(3):
        z_MW = cloud(seed, good, far=f, at=at)
        radius = np.linalg.norm(z_MW[:good], axis=1).max()
        bound = 2 * good / (good - f) * radius
        assert np.linalg.norm(mix("geometric-median", z_MW, {"iterations": iterations})) <= bound


def test_a_majority_carries_it_away():
    assert np.linalg.norm(mix("geometric-median", cloud(0, 4, far=5))) > 1e5


def test_the_middle_of_two_and_oneself_alone():
    z_MW = cloud(0, 2)
    np.testing.assert_allclose(mix("geometric-median", z_MW), z_MW.mean(0), atol=1e-12)
    assert np.array_equal(mix("geometric-median", z_MW[:1]), z_MW[0])


def test_what_a_majority_agrees_on_is_the_median():
    z_MW = np.concatenate([np.ones((5, 4)), cloud(1, 4, width=4, spread=3.0)])
    np.testing.assert_allclose(mix("geometric-median", z_MW), 1.0, atol=1e-5)


def test_many_nodes_at_once():
    z_BMW = np.stack([cloud(seed, 7) for seed in range(9)])
    h = Neighbourhood.dense(
        torch.as_tensor(z_BMW[:, 0]), torch.as_tensor(z_BMW[:, 1:]), Meta.of(torch.ones(9, 6, dtype=torch.bool))
    )
    mixed = registry.build("geometric-median")(h, NO_CONTEXT).numpy()
    np.testing.assert_allclose(mixed, np.stack([geometric_median_plain(z_MW, 8) for z_MW in z_BMW]), atol=1e-9)


# Flag aggregation against reweighted singular value decompositions of the vectors themselves.


def flag_plain(z_MW, r, iterations, pairwise=0.0):
    """IRLS on W-sized columns, as the paper writes it."""
    u_WK = (z_MW[1:] - z_MW[0]).T
    length_K = np.linalg.norm(u_WK, axis=0)
    unit_WK = u_WK[:, length_K > 0] / length_K[length_K > 0]
    p = unit_WK.shape[1]
    if p == 0:
        return z_MW[0]
    columns, scale = list(unit_WK.T), [1.0] * p
    for j, k in permutations(range(p), 2):
        columns.append(unit_WK[:, j] - unit_WK[:, k])
        scale.append(pairwise / (p * (p - 1)))
    columns_WN, weight_N = np.array(columns).T, np.ones(len(columns))
    for _ in range(iterations):
        y_WR = np.linalg.svd(columns_WN * (weight_N * scale), full_matrices=False)[0][:, :r]
        weight_N = (np.abs(1 - ((y_WR.T @ columns_WN) ** 2).sum(0)) + 1e-7) ** -0.25
    median = sorted(length_K)[(len(length_K) - 1) // 2]
    return z_MW[0] + median / len(z_MW) * (y_WR @ (y_WR.T @ unit_WK.sum(1))) / r


@settings(deadline=None, derandomize=True, max_examples=60)
@given(
    st.integers(0, 10**6), st.integers(1, 9), st.integers(1, 3), st.integers(1, 6), st.sampled_from([0.0, 1.0, 20.0])
)
def test_it_is_the_decomposition_of_the_vectors(seed, n, r, iterations, pairwise):
    z_MW = cloud(seed, n, width=12)
    z_MW[0] = 2.0  # so that the others have a direction in common
    if n > 4:
        z_MW[2] = z_MW[0]  # and one has none
    r = min(r, max(1, n - 2))
    mixed = mix("flag", z_MW, {"r": r, "iterations": iterations, "pairwise": pairwise})
    np.testing.assert_allclose(mixed, flag_plain(z_MW, r, iterations, pairwise), rtol=0, atol=1e-6)


def test_more_dimensions_than_vectors_keep_everything():
    z_MW = cloud(3, 4, width=12)
    u = z_MW[1:] - z_MW[0]
    length = np.linalg.norm(u, axis=1)
    expected = z_MW[0] + np.median(length) / 4 * (u / length[:, None]).sum(0) / 5
    np.testing.assert_allclose(mix("flag", z_MW, {"r": 5}), expected, atol=1e-9)


def test_neighbours_who_agree_are_averaged_with_oneself():
    z_MW = np.array([[0.0, 0.0], [3.0, 4.0], [3.0, 4.0], [3.0, 4.0]])
    np.testing.assert_allclose(mix("flag", z_MW), z_MW.mean(0), atol=1e-6)


@pytest.mark.parametrize("at", [1e2, 1e6, 1e12])
def test_lengths_do_not_matter_so_a_minority_gets_no_further_than_the_median_distance(at):
    for seed in range(5):
        z_MW = cloud(seed, 8, far=3, at=at)
        z_MW[0] += 3.0
        median = sorted(np.linalg.norm(z_MW[1:] - z_MW[0], axis=1))[4]
        assert np.linalg.norm(mix("flag", z_MW) - z_MW[0]) <= median
        assert median < 15


def test_reweighting_turns_the_subspace_to_the_majority():
    g = np.random.default_rng(0)
    honest = np.array([4.0, 0.0, 0.0]) + 0.1 * g.standard_normal((6, 3))
    z_MW = np.concatenate([np.zeros((1, 3)), honest, np.array([[30.0, 50.0, 0.0]] * 4)])

    def astray(iterations):
        moved = mix("flag", z_MW, {"iterations": iterations})
        return abs(moved[1]) / abs(moved[0])

    assert astray(5) < 0.1 * astray(1)


def test_nobody_and_copies_of_oneself_give_no_direction():
    z_MW = cloud(0, 1)
    assert np.array_equal(mix("flag", z_MW), z_MW[0])
    assert np.array_equal(mix("flag", np.repeat(z_MW, 4, 0)), z_MW[0])
    half = np.concatenate([np.repeat(z_MW, 4, 0), cloud(1, 2)])
    assert np.array_equal(mix("flag", half), z_MW[0])  # most agree with oneself already: the median distance is 0
