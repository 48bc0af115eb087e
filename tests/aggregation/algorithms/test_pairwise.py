"""AD-PSGD, A²CiD², network lasso and DADAO."""

import json
from pathlib import Path

import pytest
import scipy.linalg
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.algorithms import registry
from aggregation.algorithms.base import Pattern
from aggregation.algorithms.dadao import STATE
from aggregation.algorithms.pairwise import Acid, asks_for_graph, fit_to_graph
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.store import Delivery, Store
from tests.aggregation.algorithms.swarm import Swarm, ring
from tests.conformance.cases import space
from tests.conformance.codec_checks import SPACE, context
from tests.topology.test_spectra import cycle
from topology.errors import BadParameterError
from topology.registry import ComponentSpec
from topology.spectra import chi

# AD-PSGD and A²CiD²: exchanges of two.

PAIRS_GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "acid_step.json").read_text())
PAIR = PAIRS_GOLDEN["pair"]
RING8 = dict(zip(("chi1", "chi2"), chi(cycle(8), 0.5), strict=True))
PARAMS = {
    "ad-psgd": {},
    "acid": RING8,
    "dadao": {"mu": 0.5, "smoothness": 2.0, "chi1": 0.8},
}


def real(values):
    return torch.tensor(values, dtype=torch.float64)


def swarm_of(name, n=8, **more):
    return Swarm(ring(n), name, PARAMS[name] | more, lr=0.05)


def close(a, b, atol=1e-12):
    torch.testing.assert_close(a, b, rtol=0, atol=atol)


def events(seed, num, n=8):
    """Draw (dt, node) for gradients and (dt, (i, j)) for meetings on the ring."""
    g = torch.Generator().manual_seed(seed)
    for _ in range(num):
        dt = torch.rand(n, generator=g, dtype=torch.float64)
        i = int(torch.randint(n, (1,), generator=g))
        yield dt, i, bool(torch.rand(1, generator=g) < 0.5)


def play(swarm, seed, num):
    for dt, i, is_gradient in events(seed, num):
        if is_gradient:
            swarm.event(i, gradients=1, dt=float(dt[i]))
        else:
            j = (i + 1) % 8
            swarm.batch_event(torch.tensor([i, j]), dt=dt[[i, j]])
            swarm.meet(torch.tensor([[i, j]]))
    return swarm


def conserved(swarm):
    """What meetings leave alone: Σx, Σ(x + x̃) which time leaves alone as well, Σz."""
    if swarm.name == "dadao":
        return swarm.store["dadao.z"].sum(0)
    return swarm.x.sum(0) + (0.5 * swarm.store["acid.u"].sum(0) if swarm.name == "acid" else 0.0)


@pytest.mark.parametrize("name", PARAMS)
def test_these_are_exchanges_of_two_that_both_commit_or_none(name):
    algorithm = registry.build(name, PARAMS[name])
    assert algorithm.pattern is Pattern.PAIR
    assert {channel.delivery for channel in algorithm.channels} == {Delivery.PAIR}


def test_a_pair_takes_its_average_whatever_the_weights_of_the_swarm():
    swarm = swarm_of("ad-psgd")
    mean = (swarm.x[2] + swarm.x[3]) / 2
    others = swarm.x[[0, 1, 4, 5, 6, 7]].clone()
    swarm.meet(torch.tensor([[2, 3]]))
    close(swarm.x[2], mean)
    close(swarm.x[3], mean)
    assert torch.equal(swarm.x[[0, 1, 4, 5, 6, 7]], others)


@pytest.mark.parametrize("name", PARAMS)
def test_meetings_conserve_the_sum_and_half_a_meeting_does_not(name):
    swarm = play(swarm_of(name), seed=1, num=30)
    before = conserved(swarm)
    swarm.meet(torch.tensor([[0, 1], [4, 5]]))
    close(conserved(swarm), before)
    swarm.batch_event(torch.tensor([1, 2]), dt=real([0.4, 0.9]))
    before = conserved(swarm)
    swarm.meet(torch.tensor([[1, 2]]), commit=torch.tensor([True, False]))
    assert (conserved(swarm) - before).norm() > 1e-3


@pytest.mark.parametrize("name", PARAMS)
def test_an_exchange_that_failed_leaves_all_as_it_was(name):
    swarm = play(swarm_of(name), seed=1, num=10)
    before = {key: value.clone() for key, value in swarm.store.items()}
    swarm.meet(torch.tensor([[0, 1]]), commit=torch.tensor([False, False]))
    for key, value in before.items():
        assert torch.equal(swarm.store[key], value), key


@pytest.mark.parametrize("name", PARAMS)
def test_disjoint_events_at_once_are_the_events_one_by_one_to_the_bit(name):
    apart, together = play(swarm_of(name), seed=3, num=20), play(swarm_of(name), seed=3, num=20)
    dt = torch.rand(8, generator=torch.Generator().manual_seed(4), dtype=torch.float64)
    for i in (3, 7, 2):
        apart.event(i, gradients=1, dt=float(dt[i]))
    for i, j in ((0, 1), (5, 6)):
        apart.batch_event(torch.tensor([i, j]), dt=dt[[i, j]])
        apart.meet(torch.tensor([[i, j]]))
    together.batch_event(torch.tensor([7, 3, 2]), gradients=1, dt=dt[[7, 3, 2]])
    together.batch_event(torch.tensor([5, 6, 1, 0]), dt=dt[[5, 6, 1, 0]])
    together.meet(torch.tensor([[5, 6], [1, 0]]))
    assert apart.store.keys() == together.store.keys()
    for key in apart.store:
        assert torch.equal(apart.store[key], together.store[key]), key


def acid(eta=None, alpha_tilde=None):
    """Return A²CiD² with given constants: χ₁ = α̃/η, χ₂ = 1/(4 α̃ η)."""
    return registry.build("acid", {"chi1": alpha_tilde / eta, "chi2": 1 / (4 * alpha_tilde * eta)})


@pytest.mark.parametrize("case", PAIRS_GOLDEN["ode"]["cases"], ids=lambda case: str(case["dt"]))
def test_the_momentum_flows_as_the_golden_closed_form(case):
    ode = PAIRS_GOLDEN["ode"]
    swarm = Swarm(ring(3), "ad-psgd")
    algorithm = acid(ode["eta"], 1.0)
    x, u = real([ode["x"]]), real([ode["x_tilde"]]) - real([ode["x"]])
    st = type(swarm.store)({"x": x, "acid.u": u})
    algorithm.advance(st, real([case["dt"]]), None)
    close(st["x"], real([case["x"]]))
    close(st["x"] + st["acid.u"], real([case["x_tilde"]]))
    generator = ode["eta"] * real([[-1, 1], [1, -1]])
    flow = torch.from_numpy(scipy.linalg.expm((generator * case["dt"]).numpy()))
    close(torch.cat([st["x"], st["x"] + st["acid.u"]]), flow @ real([ode["x"], ode["x_tilde"]]))


def test_a_meeting_is_the_golden_one():
    swarm = Swarm(ring(3), "ad-psgd")
    swarm.algorithm = acid(PAIR["eta"], PAIR["alpha_tilde"])
    x = real([PAIR["x_i"], PAIR["x_j"], PAIR["x_i"]])
    tilde = real([PAIR["xt_i"], PAIR["xt_j"], PAIR["x_i"]])
    swarm.store = type(swarm.store)({"x": x, "acid.u": tilde - x})
    swarm.batch_event(torch.tensor([0, 1]), dt=real([PAIR["dt_i"], PAIR["dt_j"]]))
    swarm.meet(torch.tensor([[0, 1]]))
    golden = PAIR["symmetric"]
    close(swarm.x[:2], real([golden["x_i"], golden["x_j"]]))
    close((swarm.x + swarm.store["acid.u"])[:2], real([golden["t_i"], golden["t_j"]]))


def test_local_steps_move_both_copies_alike():
    swarm = play(swarm_of("acid"), seed=2, num=20)
    x, u = swarm.x.clone(), swarm.store["acid.u"].clone()
    swarm.train(3)
    assert not torch.equal(swarm.x, x)
    assert torch.equal(swarm.store["acid.u"], u)  # x̃ − x as before: x̃ has moved by the same displacement


def test_where_the_graph_is_complete_the_momentum_does_nothing():
    with_momentum, plain = swarm_of("acid", chi1=0.9, chi2=0.9), swarm_of("ad-psgd")
    close(play(with_momentum, seed=5, num=60).x, play(plain, seed=5, num=60).x)
    assert with_momentum.algorithm.config.alpha_tilde == 0.5


def test_momentum_is_fitted_to_a_graph_when_it_is_known():
    unfitted = ComponentSpec("acid")
    plain = registry.build(unfitted.name, unfitted.params).config
    assert (plain.eta, plain.alpha_tilde) == (0.0, 0.5)
    assert asks_for_graph(unfitted, Acid.traits)
    graph = cycle(8)
    fit = fit_to_graph(unfitted, Acid.traits, graph, 1.0, is_optimal=False)
    assert fit.algorithm.params == RING8, "each is in two edges, which are used half a time each"
    assert fit.least_of(graph.nodes[0]) == 0.0, "it does not diverge"
    assert registry.build("acid", fit.algorithm.params).config.alpha_tilde == pytest.approx(0.988, abs=0.001)
    assert fit_to_graph(fit.algorithm, Acid.traits, graph, 9.0, is_optimal=False).algorithm == fit.algorithm, (
        "what was given stays"
    )
    with pytest.raises(BadParameterError, match="both chi1 and chi2, or neither"):
        registry.check("acid", {"chi1": 1.0})


def test_chi2_above_chi1_is_refused():
    with pytest.raises(BadParameterError, match="chi2 must be at most chi1"):
        registry.check("acid", {"chi1": 1.0, "chi2": 1.1})


def test_no_time_changes_nothing_and_time_never_runs_backwards():
    for name in ("acid", "dadao"):
        swarm = play(swarm_of(name), seed=2, num=20)
        before = {key: value.clone() for key, value in swarm.store.items()}
        for dt in (0.0, -1.0):
            swarm.batch_event(torch.arange(8), dt=torch.full((8,), dt, dtype=torch.float64))
            for key, value in before.items():
                assert torch.equal(swarm.store[key], value), key


# Network lasso: who differs little agrees, who differs much stays apart.


def meet(x, pull):
    """Return two models [2, D] after they met."""
    algorithm, st = registry.build("network-lasso", {"pull": pull}), Store(x=x.clone())
    meta = Meta.of(torch.ones(2, 1, dtype=torch.bool))
    algorithm.mix(st, Inbox(meta, {"x": Dense(x.flip(0)[:, None])}), {"x": mixers.build("linear")}, context(2))
    return st["x"]


def test_each_moves_by_the_pull_and_no_further_than_halfway():
    x = torch.zeros(2, SPACE.width)
    x[1, 0], x[1, 3] = 3.0, 4.0
    after = meet(x, 1.0)
    torch.testing.assert_close(after[0, [0, 3]], torch.tensor([0.6, 0.8]))
    torch.testing.assert_close(after.sum(0), x.sum(0))
    torch.testing.assert_close(meet(x, 10.0), x.mean(0).expand(2, -1))
    assert torch.equal(meet(x * 0, 1.0), x * 0)


def test_it_finds_groups_without_being_told_how_many():
    """Two groups of three with targets ±1 and noise: one model in each group in the end, and the groups apart."""
    g = torch.Generator().manual_seed(0)
    target = torch.tensor([1.0, 1.0, 1.0, -1.0, -1.0, -1.0])[:, None] + 0.05 * torch.randn(6, SPACE.width, generator=g)
    x = target.clone()
    for _ in range(1500):
        x += 0.002 * (target - x)
        pair = torch.randperm(6, generator=g)[:2]
        x[pair] = meet(x[pair], 0.05)
    groups = x.view(2, 3, -1)
    spread = (groups - groups.mean(1, keepdim=True)).norm(dim=2).max()
    at_first = target.view(2, 3, -1)
    assert spread < 0.3 * (at_first - at_first.mean(1, keepdim=True)).norm(dim=2).max()
    assert (groups[0].mean(0) - groups[1].mean(0)).norm() > 0.8 * 2 * SPACE.width**0.5


# DADAO: its constants, its flow and its events against the authors' figures and a general matrix exponential.

DADAO_GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "dadao_step.json").read_text())
TRACE = DADAO_GOLDEN["linear_regression_trace"]
NAMES = ("X", "X_tilde", "Y", "Y_tilde", "Z", "Z_tilde")


@pytest.fixture
def dadao():
    known = {"mu": TRACE["mu"], "smoothness": TRACE["L"], "chi1": TRACE["constants"]["chi1_star"]}
    return registry.build("dadao", known)


def test_the_constants_are_the_authors(dadao):
    known = {"mu", "L", "chi1_star"}
    for name, value in TRACE["constants"].items():
        if name not in known and name != "eta_tilde":
            assert getattr(dadao, name) == pytest.approx(value, rel=1e-12), name
    assert TRACE["constants"]["eta_tilde"] == TRACE["constants"]["eta"]


def test_the_flow_is_the_authors(dadao):
    ode = DADAO_GOLDEN["ode"]
    torch.testing.assert_close(real(dadao.generator), real(ode["matrix"]), rtol=0, atol=1e-6)
    flow = dadao._flow.change(real([ode["dt"]]))[0] + torch.eye(6)
    torch.testing.assert_close(flow, real(ode["expm"]), rtol=0, atol=1e-6)


@settings(max_examples=30, deadline=None, derandomize=True)
@given(condition=st.floats(1, 1e5), smoothness=st.floats(1e-2, 1e3), dt=st.floats(0, 200))
def test_the_flow_is_a_matrix_exponential(condition, smoothness, dt):
    dadao = registry.build("dadao", {"mu": smoothness / condition, "smoothness": smoothness, "chi1": 1.0})
    flow = dadao._flow.change(real([dt]))[0] + torch.eye(6)
    expected = torch.from_numpy(scipy.linalg.expm((real(dadao.generator) * dt).numpy()))
    assert (flow - expected).abs().max() < 1e-9 * max(1.0, float(expected.abs().max()))


def test_a_long_sleep_stays_finite_and_comes_to_rest(dadao):
    """x and x̃ meet, z and z̃ meet, and y goes where ỹ' vanishes: nothing grows with time."""
    st_ = Store({name: torch.randn(1, 4, dtype=torch.float64) for name in STATE})
    middle = (st_["x"] + st_["dadao.x_tilde"]) / 2
    dadao.advance(st_, real([1e9]), None)
    torch.testing.assert_close(st_["x"], middle)
    torch.testing.assert_close(st_["dadao.x_tilde"], middle)
    torch.testing.assert_close(st_["dadao.z"], st_["dadao.z_tilde"])
    torch.testing.assert_close(st_["dadao.y"], -dadao.nu * middle - st_["dadao.z"])
    torch.testing.assert_close(st_["dadao.y"], st_["dadao.y_tilde"])


def test_nine_events_are_the_authors(dadao):
    """Each node lets time pass when its own event comes; the authors' matrix is float32, hence 1e-6."""
    data, labels = real(TRACE["data"]), real(TRACE["labels"])
    store = Store({n: real(TRACE["initial"][g]) for n, g in zip(STATE, NAMES, strict=True)})
    last = torch.zeros(4, dtype=torch.float64)
    linear = mixers.build("linear")
    for event in TRACE["trace"]:
        rows = torch.tensor(event["arg"]).reshape(-1)
        sub = store.take(rows)
        one = torch.ones(len(rows), dtype=torch.float64)
        ctx = Ctx(t=rows * 0, now=one, lr=one, neighbours=rows, space=space(3), rng=None)
        dadao.advance(sub, event["t"] - last[rows], ctx)
        last[rows] = event["t"]
        if event["event"] == "grad":
            a, b = data[rows], labels[rows]
            residual = (a @ sub["x"][:, :, None])[:, :, 0] - b
            g = 2 * (a.transpose(1, 2) @ residual[:, :, None])[:, :, 0] / a.shape[1]
            sub["x"] -= dadao.direction(sub, g, ctx)
        else:
            q = dadao.outbox(sub, ctx, rows * 0 + 1)["q"]
            meta = Meta.of(torch.ones(2, 1, dtype=torch.bool), ids=rows.flip(0)[:, None])
            dadao.mix(sub, Inbox(meta, {"q": Dense(q.flip(0)[:, None])}), {"q": linear}, ctx)
        store.put(rows, sub)
        for name, golden in zip(STATE, NAMES, strict=True):
            torch.testing.assert_close(store[name], real(event["state"][golden]), rtol=0, atol=1e-6)


@pytest.mark.parametrize("weight_decay", [0.0, 0.5])
def test_peers_come_to_the_optimum_and_weight_decay_is_a_part_of_it(weight_decay):
    """On a ring of four, each edge used once a gradient: more often than the theory asks for."""
    known = {"mu": 0.5 + weight_decay, "smoothness": 2.0 + weight_decay, "chi1": 0.5}
    swarm = Swarm(ring(4), "dadao", known, weight_decay=weight_decay)
    half = torch.full((4,), 0.5, dtype=torch.float64)
    for _ in range(250):
        swarm.batch_event(torch.arange(4), gradients=1, dt=half)
        swarm.meet(torch.tensor([[0, 1], [2, 3]]))
        swarm.batch_event(torch.arange(4), dt=half)
        swarm.meet(torch.tensor([[1, 2], [3, 0]]))
    assert swarm.distance2() < 1e-6


def test_the_learning_rate_drops_out():
    a, b = (Swarm(ring(4), "dadao", {"mu": 0.5, "smoothness": 2.0, "chi1": 0.8}, lr=lr) for lr in (0.01, 1.0))
    for swarm in (a, b):
        swarm.batch_event(torch.arange(4), gradients=2, dt=torch.full((4,), 0.3, dtype=torch.float64))
    torch.testing.assert_close(a.x, b.x, rtol=0, atol=1e-12)


def test_a_restart_keeps_the_models_and_forgets_the_rest():
    swarm = Swarm(ring(4), "dadao", {"mu": 0.5, "smoothness": 2.0, "chi1": 0.8})
    swarm.train(3)
    swarm.meet(torch.tensor([[0, 1], [2, 3]]))
    x = swarm.x.clone()
    swarm.algorithm.on_view(swarm.store, swarm.ctx())
    assert torch.equal(swarm.x, x)
    assert torch.equal(swarm.store["dadao.x_tilde"], x)
    assert all(not swarm.store[name].any() for name in STATE[2:])


def test_after_churn_the_dual_variables_of_the_remaining_peers_sum_to_zero_again():
    swarm = Swarm(ring(4), "dadao", {"mu": 0.5, "smoothness": 2.0, "chi1": 0.8})
    swarm.train(3)
    swarm.algorithm.advance(swarm.store, torch.ones(4), swarm.ctx())
    swarm.meet(torch.tensor([[0, 1], [2, 3]]))

    def offset_without_the_last():
        swarm.algorithm.advance(swarm.store, torch.full([4], 100.0), swarm.ctx())
        return swarm.algorithm.conserved(swarm.store)[:3].sum(dim=0).norm()

    before = offset_without_the_last()
    swarm.algorithm.on_churn(swarm.store)
    assert offset_without_the_last() < before / 100


def test_more_convex_than_smooth_is_refused():
    with pytest.raises(BadParameterError, match=r"mu .*at most smoothness"):
        registry.check("dadao", {"mu": 2.0, "smoothness": 1.0, "chi1": 1.0})
