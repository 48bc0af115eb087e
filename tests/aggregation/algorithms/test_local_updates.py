"""DES-LOC, eager updates, NoLoCo and Streaming DiLoCo."""

import numpy as np
import pytest
import torch

from aggregation.algorithms import registry
from aggregation.algorithms.local_updates import largest_pull
from aggregation.errors import ConditionError
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.outer import registry as outers
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import Store
from tests.aggregation.algorithms.swarm import Swarm as QuadraticSwarm
from tests.aggregation.algorithms.swarm import ring
from tests.conformance.algorithm_runs import SPACE as RUNS_SPACE
from tests.conformance.algorithm_runs import WIDTH, method_of
from tests.conformance.algorithm_runs import Swarm as LossySwarm
from tests.conformance.codec_checks import SPACE as CODEC_SPACE
from tests.conformance.codec_checks import context, vectors
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

# DES-LOC: what is averaged when, and what becomes of a coordinate that only others have learned.

DES_LOC_WIDTH = 8
DES_LOC_W = torch.tensor([[0.5]], dtype=torch.float64)


def mixed(st, x, m=None, s=None, steps=0):
    algorithm, blank = registry.build("des-loc"), torch.full((1, DES_LOC_WIDTH), torch.nan)
    channels = {name: Dense((blank if v is None else v)[:, None]) for name, v in {"x": x, "m": m, "s": s}.items()}
    meta = Meta.of(torch.ones(1, 1, dtype=torch.bool), w=DES_LOC_W, steps=torch.tensor([[steps]]))
    algorithm.mix(st, Inbox(meta, channels), dict.fromkeys(channels, mixers.build("linear")), context(1))
    return st


def state():
    return Store(
        {
            "x": vectors(1, DES_LOC_WIDTH),
            "adam.m": vectors(1, DES_LOC_WIDTH, 1),
            "adam.s": vectors(1, DES_LOC_WIDTH, 2).square() + 4.0,
            "adam.k": torch.tensor([5]),
        }
    )


def test_what_comes_is_averaged_and_what_does_not_stays():
    one, other = state(), {name: vectors(1, DES_LOC_WIDTH, seed) for name, seed in (("x", 3), ("m", 4))}
    before = one.copied()
    mixed(one, other["x"])
    torch.testing.assert_close(one["x"], (before["x"] + other["x"]) / 2)
    assert torch.equal(one["adam.m"], before["adam.m"])
    one = before.copied()
    near = before["adam.m"] * 0.5
    mixed(one, other["x"], m=near, steps=9)
    torch.testing.assert_close(one["adam.m"], (before["adam.m"] + near) / 2)
    assert torch.equal(one["adam.s"], before["adam.s"])
    assert one["adam.k"].tolist() == [9]


def test_no_coordinate_takes_a_larger_step_than_any_before():
    """Data without a feature leave s at 0 there; m of those who have it would divide by that."""
    one = state()
    one["adam.m"][0, 0], one["adam.s"][0, 0], one["adam.s"][0, 1] = 0.0, 0.0, 1e-12
    one["adam.m"][0, 1] = 0.0
    largest = (one["adam.m"].abs() / one["adam.s"].sqrt()).nan_to_num(0.0).max()
    mixed(one, vectors(1, DES_LOC_WIDTH, 3), m=torch.ones(1, DES_LOC_WIDTH))
    assert one["adam.m"][0, 0] == 0
    assert (one["adam.m"].abs() <= largest * one["adam.s"].sqrt() * (1 + 1e-6)).all()


def test_periods_and_steps_that_do_not_fit_are_refused():
    with pytest.raises(BadParameterError, match="must divide the other"):
        registry.build("des-loc", {"mean_every": 2, "squares_every": 3})
    with pytest.raises(ConditionError, match="local step 'adam'"):
        registry.build("des-loc").require(ComponentSpec("sgd"), None)


def test_what_a_neighbour_calls_squares_is_never_negative():
    one = mixed(state(), vectors(1, DES_LOC_WIDTH, 3), s=torch.full((1, DES_LOC_WIDTH), -100.0))
    assert (one["adam.s"] >= 0).all()


# Eager updates: late models count as if they had begun where one's own steps did.

EAGER_WIDTH = CODEC_SPACE.width
EAGER_W = torch.full((1, 3), 0.25, dtype=torch.float64)


def test_it_is_the_formula_of_the_paper():
    """φ + (D_i + Σ D_j⁻)/n, where all begin from common anchors."""
    algorithm, st = registry.build("eager"), Store(x=vectors(1, EAGER_WIDTH))
    ctx, H = context(1), torch.tensor([1])
    algorithm.init(st, ctx)
    old, own = st["x"].clone(), vectors(1, EAGER_WIDTH, 1)
    algorithm.local_done(st, old, H, ctx)
    new = vectors(1, EAGER_WIDTH, 2)  # where the outer step led
    st["x"] = new + own
    algorithm.local_done(st, new, H, ctx)
    late = vectors(3, EAGER_WIDTH, 3)[None]
    meta = Meta.of(torch.ones(1, 3, dtype=torch.bool), w=EAGER_W, age=torch.ones(1, 3, dtype=torch.float64))
    algorithm.mix(st, Inbox(meta, {"x": Dense(old[:, None] + late)}), {"x": mixers.build("linear")}, ctx)
    torch.testing.assert_close(st["x"], new + (own + late.sum(1)) / 4, rtol=1e-5, atol=1e-5)


def test_models_of_the_same_round_are_mixed_as_they_are():
    algorithm, st = registry.build("eager"), Store(x=vectors(1, EAGER_WIDTH))
    algorithm.init(st, context(1))
    algorithm.local_done(st, vectors(1, EAGER_WIDTH, 1), torch.tensor([1]), context(1))
    own, others = st["x"].clone(), vectors(3, EAGER_WIDTH, 3)[None]
    meta = Meta.of(torch.ones(1, 3, dtype=torch.bool), w=EAGER_W)
    algorithm.mix(st, Inbox(meta, {"x": Dense(others)}), {"x": mixers.build("linear")}, context(1))
    torch.testing.assert_close(st["x"], (own + others.sum(1)) / 4, rtol=1e-5, atol=1e-5)


# NoLoCo against its three lines, and the stability of its pull.

NOLOCO_NODES = 6


def couples(nodes, t):
    order = torch.randperm(nodes, generator=torch.Generator().manual_seed(t))
    return order.view(-1, 2)


def test_exchanges_are_those_of_the_three_lines():
    alpha, beta, gamma = 0.4, 0.6, 0.9
    swarm = QuadraticSwarm(ring(NOLOCO_NODES), "noloco", {"alpha": alpha, "beta": beta, "gamma": gamma}, lr=0.1)
    phi, m = swarm.x.numpy().copy(), np.zeros_like(swarm.x.numpy())
    for t in range(5):
        swarm.train(H=3)
        x = swarm.x.numpy().copy()
        swarm.meet(couples(NOLOCO_NODES, t))
        before = phi.copy()
        for i, j in couples(NOLOCO_NODES, t).tolist():
            for a, b in ((i, j), (j, i)):
                progress = ((x[a] - before[a]) + (x[b] - before[b])) / 2
                m[a] = alpha * m[a] + beta * progress + gamma * ((before[a] + before[b]) / 2 - before[a])
                phi[a] = before[a] + m[a]
        np.testing.assert_allclose(swarm.x.numpy(), phi, rtol=0, atol=1e-12)
        np.testing.assert_allclose(swarm.store["noloco.m"].numpy(), m, rtol=0, atol=1e-12)


def test_a_peer_that_is_not_reached_makes_a_step_of_its_own():
    swarm = QuadraticSwarm(ring(NOLOCO_NODES), "noloco", lr=0.1)
    phi = swarm.x.clone()
    swarm.train(H=3)
    progress = swarm.x - phi
    swarm.meet(couples(NOLOCO_NODES, 0), commit=torch.zeros(NOLOCO_NODES, dtype=torch.bool))
    torch.testing.assert_close(swarm.x, phi + 0.7 * progress)


def test_the_mean_follows_heavy_ball_momentum_on_the_mean_progress():
    """As it would with an average over all: pulls cancel, be the pairs what they may."""
    swarm = QuadraticSwarm(ring(NOLOCO_NODES), "noloco", lr=0.1)
    mean, momentum = swarm.x.mean(0), torch.zeros(5, dtype=torch.float64)
    for t in range(10):
        before = swarm.x.clone()
        swarm.train(H=2)
        momentum = 0.5 * momentum + 0.7 * (swarm.x - before).mean(0)
        mean = mean + momentum
        swarm.meet(couples(NOLOCO_NODES, t))
        torch.testing.assert_close(swarm.x.mean(0), mean, rtol=0, atol=1e-12)


def test_an_exchange_that_one_end_only_commits_moves_the_mean():
    swarm = QuadraticSwarm(ring(NOLOCO_NODES), "noloco", lr=0.1)
    mean = swarm.x.mean(0)
    one_end = torch.tensor([True, False] * (NOLOCO_NODES // 2))
    swarm.meet(couples(NOLOCO_NODES, 0), commit=one_end)
    assert (swarm.x.mean(0) - mean).norm() > 0.01


def growth(alpha, gamma, group):
    """Return the factor per exchange of (E d², E d·m, E m²) of deviations d of φ in an endless swarm, random groups.

    A member's mean pull is -q d, its mean square q (E d²), with q = (n - 1) / n; others' deviations are independent.
    """
    q = (group - 1) / group
    mm = np.array([gamma * gamma * q, -2 * alpha * gamma * q, alpha * alpha])
    dm = np.array([-gamma * q, alpha, 0.0])
    dd = np.array([1.0, 0.0, 0.0])
    return max(abs(np.linalg.eigvals(np.stack([dd + 2 * dm + mm, dm + mm, mm]))))


@pytest.mark.parametrize("alpha", [0.0, 0.3, 0.5, 0.7, 0.9])
@pytest.mark.parametrize("group", [2, 3, 8])
def test_the_pull_is_stable_up_to_the_limit_and_not_beyond(alpha, group):
    limit = largest_pull(alpha, group)
    assert growth(alpha, 0.98 * limit, group) < 1 < growth(alpha, 1.02 * limit, group)


def consensus(alpha, gamma, exchanges, nodes=400):
    """Return the distance of models after exchanges without training, by the piece; Config checks are passed by."""
    algorithm = registry.build("noloco")
    algorithm.config = Unchecked(alpha, gamma)
    space = ParamSpace([Segment("w", 0, (8,), "weight")])
    rules = {name: mixers.build("linear") for name in ("phi", "delta")}
    lr = torch.full((nodes,), 0.1, dtype=torch.float64)
    st = Store(x=torch.randn(nodes, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64))
    for t in range(exchanges):
        ctx = Ctx(t=torch.full((nodes,), t), now=lr, lr=lr, neighbours=torch.ones(nodes), space=space, rng=None)
        if t == 0:
            algorithm.init(st, ctx)
        pairs = couples(nodes, t)
        partner = torch.empty(nodes, dtype=torch.int64)
        partner[pairs.flatten()] = pairs.flip(1).flatten()
        sent = {name: Dense(v[partner][:, None]) for name, v in algorithm.outbox(st, ctx, lr).items()}
        algorithm.mix(
            st, Inbox(Meta.of(torch.ones(nodes, 1, dtype=torch.bool), ids=partner[:, None]), sent), rules, ctx
        )
    return float((st["x"] - st["x"].mean(0)).square().sum(1).mean())


class Unchecked:
    """Parameters as they are: what Config would refuse."""

    def __init__(self, alpha, gamma):
        self.alpha, self.beta, self.gamma = alpha, 0.7, gamma


@pytest.mark.parametrize("alpha", [0.3, 0.5, 0.7])
def test_models_come_together_below_the_limit_and_part_beyond(alpha):
    limit = largest_pull(alpha)
    assert consensus(alpha, 0.8 * limit, 60) < 0.1 * consensus(alpha, 0.8 * limit, 1)
    assert consensus(alpha, 1.2 * limit, 60) > 10 * consensus(alpha, 1.2 * limit, 1)


@pytest.mark.parametrize(("alpha", "gamma"), [(0.5, 1.5), (0.9, 0.7), (0.0, 2.0)])
def test_a_pull_at_the_limit_is_refused(alpha, gamma):
    with pytest.raises(BadParameterError, match=r"gamma < 2 \(1 - alpha²\) = .* gamma = .*, alpha = "):
        registry.build("noloco", {"alpha": alpha, "gamma": gamma})


def test_statistics_are_averaged_without_momentum():
    space = ParamSpace([Segment("w", 0, (2,), "weight"), Segment("mean", 2, (2,), "buffer")])
    algorithm, lr = registry.build("noloco"), torch.full((2,), 0.1, dtype=torch.float64)
    rules = {name: mixers.build("linear") for name in ("phi", "delta")}
    ctx = Ctx(t=torch.zeros(2), now=lr, lr=lr, neighbours=torch.ones(2), space=space, rng=None)
    st = Store(x=torch.zeros(2, 4))
    algorithm.init(st, ctx)
    for _ in range(4):
        st["x"] += torch.tensor([[1.0, 2.0, 3.0, 4.0], [5.0, 6.0, 7.0, 8.0]])
        expected = st["x"].mean(0)[2:]
        sent = {name: Dense(v.flip(0)[:, None].clone()) for name, v in algorithm.outbox(st, ctx, lr).items()}
        algorithm.mix(st, Inbox(Meta.of(torch.ones(2, 1, dtype=torch.bool)), sent), rules, ctx)
        assert torch.equal(st["x"][:, 2:], expected.expand(2, 2))


# Streaming DiLoCo against its formula, and as what it is without streaming: DiLoCo.

STREAMING_DILOCO_NODES = 3


def heard(v_BKD, cov_BKD=None, ok=True):
    meta = Meta.of(torch.full(v_BKD.shape[:2], ok))
    return Inbox(meta, {"x": Dense(v_BKD)}, {} if cov_BKD is None else {"x": cov_BKD})


def start(**params):
    """Return a method, the state of its nodes, their context, and as much progress as they may make."""
    method = method_of(registry.build("streaming-diloco", params))
    swarm = LossySwarm(method)
    st = swarm.st.take(torch.arange(STREAMING_DILOCO_NODES))
    return method, st, swarm.ctx(list(range(STREAMING_DILOCO_NODES)))


def random(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def test_with_whole_models_that_are_waited_for_it_is_diloco():
    method, st, ctx = start(lr=0.7, momentum=0.9, alpha=0.0)
    plain = method_of(registry.build("gossip"), outer=outers.build("diloco"))
    other = Store(x=st["x"].clone())
    plain.init(other, ctx)
    for t in range(4):
        for one in (st, other):
            one["x"] += 0.1 * random(t, STREAMING_DILOCO_NODES, WIDTH)
        v = random(10 + t, STREAMING_DILOCO_NODES, 2, WIDTH)
        method.mix(st, heard(v), ctx)
        plain.mix(other, heard(v), ctx)
        torch.testing.assert_close(st["x"], other["x"])


def test_only_what_arrived_makes_an_outer_step_and_a_part_of_the_own_model_stays():
    method, st, ctx = start(lr=0.5, momentum=0.8, alpha=0.25)
    phi = st["x"].clone()
    x = st["x"] + random(1, STREAMING_DILOCO_NODES, WIDTH)
    st["x"] = x.clone()
    v, sent = (
        random(2, STREAMING_DILOCO_NODES, 1, WIDTH),
        torch.zeros(STREAMING_DILOCO_NODES, 1, WIDTH, dtype=torch.bool),
    )
    sent[:, :, 4:9] = True
    method.mix(st, heard(v.masked_fill(~sent, torch.nan), sent), ctx)
    D = (x + v[:, 0]) / 2 - phi
    expected = 0.25 * x + 0.75 * (phi + 0.5 * (0.8 * D + D))
    torch.testing.assert_close(st["x"][:, 4:9], expected[:, 4:9])
    assert torch.equal(st["x"][:, :4], x[:, :4])
    assert torch.equal(st["x"][:, 9:], x[:, 9:])
    assert torch.equal(st["streaming-diloco.phi"][:, 9:], phi[:, 9:])


def test_who_hears_nobody_trains_on():
    method, st, ctx = start()
    before = st.copied()
    method.mix(st, heard(torch.full((STREAMING_DILOCO_NODES, 2, WIDTH), torch.nan), ok=False), ctx)
    assert torch.equal(st["x"], before["x"])
    assert torch.equal(st["streaming-diloco.phi"], before["streaming-diloco.phi"])


def test_running_statistics_are_averages():
    method, st, ctx = start(alpha=0.5)
    x, v = st["x"].clone(), random(3, STREAMING_DILOCO_NODES, 1, WIDTH)
    method.mix(st, heard(v), ctx)
    for span in RUNS_SPACE.spans("buffer"):
        torch.testing.assert_close(st["x"][:, span], ((x + v[:, 0]) / 2)[:, span])


@pytest.mark.parametrize("alpha", [0.0, 0.5])
def test_who_was_away_takes_the_others_models_and_no_momentum_of_the_jump(alpha):
    method, st, ctx = start(alpha=alpha)
    method.mix(st, heard(random(4, STREAMING_DILOCO_NODES, 1, WIDTH)), ctx)
    there = random(5, STREAMING_DILOCO_NODES, 1, WIDTH)
    method.mix(st, heard(there), ctx, catching_up=True)
    torch.testing.assert_close(st["x"], there[:, 0])
    torch.testing.assert_close(st["streaming-diloco.phi"], there[:, 0])
    assert not st["streaming-diloco.m"].any()
