"""Accelerated gossip, quasi-global momentum, and gossip on the Stiefel manifold."""

import dataclasses

import numpy as np
import pytest
import torch

from aggregation.algorithms import registry
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Dense, Inbox, Meta
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import Store
from tests.aggregation.algorithms.swarm import Swarm, ring
from tests.conformance.codec_checks import context
from topology.errors import BadParameterError
from topology.spectra import second_eigenvalue

# Accelerated gossip against its recursion, and how fast it agrees.


def swarm(n=8, own=1 / 3, **params):
    W = ring(n, own)
    return Swarm(W, "accelerated-gossip", {"second_eigenvalue": second_eigenvalue(W.numpy())} | params)


def disagreement(s):
    return (s.x - s.x.mean(0)).norm().item()


def mixes(s, num):
    for _ in range(num):
        s.mix()
    return s


@pytest.mark.parametrize("lazy", [True, False])
def test_it_is_the_recursion_of_the_paper(lazy):
    s = swarm(lazy=lazy, carry=True)
    eta = s.algorithm.config.eta
    W = (torch.eye(8) + s.W) / 2 if lazy else s.W
    before, x = s.x, W @ s.x
    for _ in range(11):
        before, x = x, (1 + eta) * W @ x - eta * before
    torch.testing.assert_close(mixes(s, 12).x, x, rtol=0, atol=1e-12)


def test_eta_makes_the_slowest_mode_a_double_root():
    """ρ² − (1 + η) λ₂ ρ + η has the double root √η."""
    s = swarm(lazy=False)
    eta, largest = s.algorithm.config.eta, s.algorithm.config.second_eigenvalue
    assert ((1 + eta) * largest) ** 2 == pytest.approx(4 * eta)


def test_the_mean_is_kept_and_agreement_comes_in_the_root_of_the_steps():
    fast, plain = swarm(24, carry=True), swarm(24, second_eigenvalue=0.0, lazy=False, carry=True)
    assert plain.algorithm.config.eta == 0
    mean, at_first = fast.x.mean(0), disagreement(fast)
    mixes(fast, 120)
    mixes(plain, 120)
    torch.testing.assert_close(fast.x.mean(0), mean, rtol=0, atol=1e-12)
    assert disagreement(fast) < 1e-6 * at_first
    assert disagreement(plain) > 1e-2 * at_first


def test_a_bipartite_graph_without_own_weight_agrees_because_mixing_is_lazy():
    s = swarm(8, own=0.0, second_eigenvalue=0.71, carry=True)  # W alone has the eigenvalue -1
    at_first = disagreement(s)
    assert disagreement(mixes(s, 80)) < 1e-7 * at_first


@pytest.mark.parametrize("lambda2", [0.0, 0.5, 0.99, 0.9999])
def test_a_wrong_eigenvalue_costs_speed_only(lambda2):
    s = swarm(8, second_eigenvalue=lambda2, carry=True)
    at_first = disagreement(s)
    assert disagreement(mixes(s, 300)) < 0.2 * at_first


def test_without_carry_the_motion_ends_with_the_round():
    s = swarm()
    s.mix(last=False)
    assert s.store["accelerated-gossip.s"].any()
    s.mix()
    assert not s.store["accelerated-gossip.s"].any()


@pytest.mark.parametrize("restart", [True, False])
def test_a_change_of_neighbours_stops_the_motion_if_so_set(restart):
    s = mixes(swarm(carry=True, restart=restart), 3)
    s.algorithm.on_view(s.store, s.ctx())
    assert s.store["accelerated-gossip.s"].any() != restart


def test_nobody_heard_rests():
    s = mixes(swarm(carry=True), 3)
    x = s.x.clone()
    s.mix(ok=torch.zeros_like(s.ok))
    assert torch.equal(s.x, x)
    assert not s.store["accelerated-gossip.s"].any()


# Quasi-global momentum against its two lines; its scale with local steps; what it does for heterogeneous data.

QGM_NODES = 6


@pytest.mark.parametrize("H", [1, 4])
def test_rounds_are_those_of_the_two_lines(H):
    mu, lr = 0.8, 0.05
    W = ring(QGM_NODES)
    swarm = Swarm(W, "qgm", {"momentum": mu}, lr=lr)
    a, b = swarm.a.numpy(), swarm.b.numpy()
    x, m = swarm.x.numpy().copy(), np.zeros_like(swarm.x.numpy())
    for _ in range(5):
        swarm.rounds(1, H=H)
        start = x.copy()
        for _ in range(H):
            x = x - lr * (mu * m + a * (x - b))
        x = W.numpy() @ x
        m = mu * m + (1 - mu) * (start - x) / (lr * H)
        np.testing.assert_allclose(swarm.x.numpy(), x, rtol=0, atol=1e-12)
        np.testing.assert_allclose(swarm.store["qgm.m"].numpy(), m, rtol=0, atol=1e-11)


@pytest.mark.parametrize("H", [1, 3, 20])
def test_a_steady_gradient_gives_the_same_step_for_every_number_of_local_steps(H):
    """m tends to g / (1 - μ), so the step is multiplied by 1 / (1 - μ); by a factor 1 - (1 - μ)² each round."""
    swarm = Swarm(torch.eye(2, dtype=torch.float64) * 0.5 + 0.25, "qgm", {"momentum": 0.8}, lr=1e-3)
    swarm.oracle = lambda rows=None: lambda x, h: (torch.full_like(x, 2.0), x.sum(1))
    swarm.x[:] = 0.0
    swarm.rounds(50, H=H)
    torch.testing.assert_close(swarm.store["qgm.m"], torch.full_like(swarm.x, 10.0 * (1 - 0.96**50)))
    swarm.rounds(200, H=H)
    torch.testing.assert_close(swarm.store["qgm.m"], torch.full_like(swarm.x, 2.0 / (1 - 0.8)), rtol=1e-3, atol=0)


def test_without_momentum_it_is_gossip():
    qgm, gossip = Swarm(ring(QGM_NODES), "qgm", {"momentum": 0.0}), Swarm(ring(QGM_NODES), "gossip")
    assert torch.equal(qgm.rounds(4, H=2).x, gossip.rounds(4, H=2).x)


def test_mixing_without_training_leaves_momentum_alone():
    swarm = Swarm(ring(QGM_NODES), "qgm").rounds(3)
    m = swarm.store["qgm.m"].clone()
    swarm.mix()
    assert torch.equal(swarm.store["qgm.m"], m)


def test_several_trainings_before_one_mixing_count_as_one_round():
    once, twice = (Swarm(ring(QGM_NODES), "qgm", {"momentum": 0.5}, lr=0.05).rounds(2) for _ in range(2))
    once.train(H=4)
    twice.train(H=1)
    twice.train(H=3)
    once.mix()
    twice.mix()
    torch.testing.assert_close(twice.store["qgm.m"], once.store["qgm.m"], rtol=0, atol=1e-12)
    assert torch.equal(twice.x, once.x)


def test_momentum_points_where_all_go_not_where_the_own_data_would():
    """At the common optimum of a complete graph gradients of nodes differ, and the momentum vanishes for all."""
    complete = torch.full((QGM_NODES, QGM_NODES), 1 / QGM_NODES, dtype=torch.float64)
    swarm = Swarm(complete, "qgm", {"momentum": 0.9}, lr=0.05).rounds(600)
    assert swarm.distance2() < 1e-12
    assert (swarm.a * (swarm.x - swarm.b)).norm(dim=1).min() > 0.1
    assert swarm.store["qgm.m"].abs().max() < 1e-6


# Models on the manifold of orthonormal matrices: they stay there, and find the principal components of all data.

STIEFEL_NODES, M, N = 6, 10, 3
SPACE = ParamSpace([Segment("w", 0, (M, N), "weight"), Segment("wide", M * N, (2, 5), "weight")])
RING = torch.tensor([[(i - 1) % STIEFEL_NODES, (i + 1) % STIEFEL_NODES] for i in range(STIEFEL_NODES)])


def matrices(st):
    tall, wide = st["x"][:, : M * N].view(-1, M, N), st["x"][:, M * N :].view(-1, 2, 5)
    return tall.transpose(1, 2) @ tall, wide @ wide.transpose(1, 2)


def test_principal_components_of_data_that_nobody_has_whole():
    g = torch.Generator().manual_seed(0)
    axes = torch.linalg.qr(torch.randn(M, M, generator=g)).Q
    scales = torch.tensor([3.0, 2.5, 2.0, *[0.5] * (M - 3)])
    data = torch.randn(STIEFEL_NODES, 60, M, generator=g) * scales @ axes.T
    covariance = data.transpose(1, 2) @ data / 60
    algorithm, ctx = registry.build("stiefel"), dataclasses.replace(context(STIEFEL_NODES), space=SPACE)
    st = Store(x=torch.randn(1, SPACE.width, generator=g).expand(STIEFEL_NODES, -1).clone())
    algorithm.init(st, ctx)
    meta = Meta.of(
        torch.ones(STIEFEL_NODES, 2, dtype=torch.bool), w=torch.full((STIEFEL_NODES, 2), 1 / 3, dtype=torch.float64)
    )
    for _ in range(150):
        x = st["x"][:, : M * N].view(STIEFEL_NODES, M, N)
        gradient = torch.zeros_like(st["x"])
        gradient[:, : M * N] = -(covariance @ x).flatten(1)
        st["x"] = st["x"] - 0.05 * algorithm.direction(st, gradient, ctx)
        algorithm.local_done(st, st["x"], None, ctx)
        algorithm.mix(st, Inbox(meta, {"x": Dense(st["x"][RING])}), {"x": mixers.build("linear")}, ctx)
        for gram in matrices(st):
            torch.testing.assert_close(gram, torch.eye(gram.shape[1]).expand_as(gram), rtol=0, atol=1e-5)
    best = torch.linalg.eigh(covariance.mean(0)).eigenvectors[:, -N:]
    found = st["x"][:, : M * N].view(STIEFEL_NODES, M, N)
    assert (found @ found.transpose(1, 2) - best @ best.T).norm(dim=(1, 2)).max() < 0.1


def test_only_matrices_that_are_named():
    st = Store(x=torch.randn(2, SPACE.width))
    before = st["x"].clone()
    registry.build("stiefel", {"tensors": "^wide"}).init(st, dataclasses.replace(context(2), space=SPACE))
    assert torch.equal(st["x"][:, : M * N], before[:, : M * N])
    assert not torch.equal(st["x"][:, M * N :], before[:, M * N :])
    with pytest.raises(BadParameterError, match="regular expression"):
        registry.build("stiefel", {"tensors": "("})
