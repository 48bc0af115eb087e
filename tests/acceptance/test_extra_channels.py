"""Algorithms with more state than the model: exactness on heterogeneous data, mass, continuous time, momentum."""

import math

import pytest
import torch

from tests.acceptance.harness import (
    Net,
    Network,
    Quadratic,
    Task,
    World,
    digits,
    family,
    iid,
    method,
    one_peer_exponential,
    ring,
    static,
)
from tests.acceptance.poisson import Poisson
from tests.topology.matrices import metropolis_matrix
from topology.graph import Graph
from topology.spectra import chi, least_rate, second_eigenvalue

pytestmark = pytest.mark.slow

DADAO = "Nabli & Oyallon 2023"


def cycle(n):
    return Graph.from_edges(range(n), [(i, (i + 1) % n) for i in range(n)])


GRAPHS = {
    "complete": Graph.from_edges(range(16), [(i, j) for i in range(16) for j in range(i)]),
    "cycle": cycle(16),
    "star": Graph.from_edges(range(16), [(0, i) for i in range(1, 16)]),
}


def test_exact_methods_reach_the_optimum_of_the_sum(figures):
    """Ring of 16, quadratics of condition 10 whose optima differ by node; 1500 rounds, plain Metropolis weights."""
    task = Quadratic.random(16, 20)
    optimum = task.optimum()

    def distance2(algorithm):
        world = World(method("linear", algorithm=algorithm, step=("sgd", {"lr": 0.1})), task, float64=True)
        return float((world.run(1500, ring(16)).models - optimum).square().sum(1).mean())

    source = "Nedić et al. 2017; Shi et al. 2015; Tang et al. 2018"
    figures.check("D-PSGD, ring16: dist² to the optimum", distance2("gossip"), low=0.02, expected=0.28, source=source)
    for name, reported in (("gradient-tracking", 1.4e-3), ("extra", 2.0e-3), ("d2", 1.7e-3)):
        figures.check(f"{name}, ring16: dist²", distance2(name), high=5e-3, expected=reported, source=source)


@pytest.mark.parametrize("refunds", [True, False])
def test_push_sum_needs_its_refunds(figures, refunds):
    """32 nodes, one receiver each per round on the exponential graph, 10 % of messages lost, 220 rounds."""
    task = Quadratic.random(32, 20)
    world = World(
        method("linear", algorithm="push-sum"), task, network=Network(loss=0.1), refunds=refunds, float64=True
    )
    world.st["x"] = torch.randn(32, 20, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    mean = world.models.mean(0)
    for t in range(220):
        world.exchange(one_peer_exponential(32)(t))
        world.t += 1
    mass = float(world.st["push-sum.p"].sum())
    off = float((world.models - mean).norm(dim=1).max() / mean.norm())
    source = "Assran et al. 2019; Kempe et al. 2003"
    if refunds:
        figures.check("push-sum, 10 % loss, refunded: mass of 32", mass, low=32 - 1e-9, high=32 + 1e-9, source=source)
        figures.check("push-sum, refunded: worst distance from the mean / its norm", off, high=1e-9, source=source)
    else:
        figures.check("push-sum, not refunded: mass of 32", mass, low=5e-5, high=2e-3, expected=3.7e-4, source=source)
        figures.check("push-sum, not refunded: worst distance from the mean / its norm", off, low=0.05, source=source)


def dadao(graph, condition, *, seed=0, factor=1.0):
    """Return a swarm whose edges are used at `factor` times the rate that DADAO was promised."""
    rate = least_rate(graph)
    task = Quadratic.random(len(graph), 5, seed=seed, condition=condition)
    params = {"mu": 1 / condition, "smoothness": 1.0, "chi1": chi(graph, rate)[0]}
    rates = dict.fromkeys(graph.edges, factor * rate)
    return Poisson(method("linear", algorithm=("dadao", params)), task, rates, seed=seed)


def slope(values, every):
    """Return the decay per unit of time over the last three quarters."""
    first = len(values) // 4
    return math.log(values[first] / values[-1]) / ((len(values) - 1 - first) * every)


@pytest.mark.parametrize("condition", [10, 40])
@pytest.mark.parametrize("name", GRAPHS)
def test_dadao_converges_linearly_at_a_rate_that_does_not_depend_on_the_graph(figures, name, condition):
    world = dadao(GRAPHS[name], condition)
    optimum, root = world.task.optimum(), math.sqrt(0.5 / condition)
    until = 50 / root
    values = world.run(until, until / 16, lambda x: (x - optimum).square().sum(1).mean())
    claim = f"DADAO, {name} of 16, condition {condition}: decay of dist² / √(μ/2L)"
    figures.check(claim, slope(values, until / 16) / root, low=0.17, high=0.23, expected=".191 to .200", source=DADAO)


def rms(x, optimum):
    return float((x - optimum).square().sum(1).mean().sqrt())


def test_dadao_ends_at_the_optimum(figures):
    world = dadao(GRAPHS["complete"], 10)
    world.run(800, 50)
    error = rms(world.st["x"], world.task.optimum()) ** 2
    figures.check("DADAO, complete: dist² at time 800", error, high=1e-15, expected="< 1e-15", source=DADAO)


def test_more_meetings_than_promised_are_of_no_use_to_dadao(figures):
    world = dadao(GRAPHS["complete"], 10, factor=2.0)
    optimum, root = world.task.optimum(), math.sqrt(0.05)
    values = world.run(60 / root, 3 / root, lambda x: (x - optimum).square().sum(1).mean())
    claim = "DADAO, complete, twice the meetings, condition 10: decay / √(μ/2L)"
    figures.check(claim, slope(values, 3 / root) / root, low=0.17, high=0.23, expected="as with once", source=DADAO)


def test_dadao_diverges_when_edges_are_used_half_as_often_as_promised(figures):
    world = dadao(GRAPHS["cycle"], 10, factor=0.5)
    world.run(300, 50)
    error = rms(world.st["x"], world.task.optimum())
    figures.check("DADAO, cycle, half of the meetings: error", error, low=10, expected="diverges", source=DADAO)


@pytest.mark.parametrize("half", [False, True])
def test_one_meeting_of_dadao_that_only_one_end_commits_is_never_forgotten(figures, half):
    world = dadao(GRAPHS["cycle"], 10)
    if half:
        world.run(10, 5)
        world.half = world.meetings + 3
    world.run(500, 50)
    error = rms(world.st["x"], world.task.optimum())
    if half:
        claim = "DADAO, cycle, one half-committed meeting at time 10: error for ever"
        figures.check(claim, error, low=0.01, expected=".43 (on another problem)", source=DADAO)
        # At rest the gradients of all sum to −Σz: how far that is from the optimum is the size of what was lost.
        left = -world.st["dadao.z"].sum(0)
        predicted = torch.linalg.solve(world.task.a.sum(0), left).norm()
        claim = "the same: error / ‖(Σ∇²f)⁻¹ Σz‖, which theory gives"
        figures.check(claim, error / float(predicted), low=0.99, high=1.01, expected=1.0, source=DADAO)
    else:
        figures.check("DADAO, cycle, all meetings atomic: error at time 500", error, high=1e-5, source=DADAO)


@pytest.mark.parametrize("restart", [False, True])
def test_dadao_after_a_crash(figures, restart):
    """One of a cycle of 16 leaves: a path of 15 remains."""
    world = dadao(GRAPHS["cycle"], 10)
    world.run(150, 50)
    world.alive = list(range(1, 16))
    if restart:
        world.restart()
    world.run(500, 50)
    task = world.task
    theirs = Quadratic(task.a[1:], task.c[1:], task.sizes[1:], task.space).optimum()
    x = world.st["x"][1:]
    if restart:
        error = rms(x, theirs)
        figures.check("DADAO, crash, restarted: error", error, high=1e-3, expected=2.8e-5, source=DADAO)
    else:
        figures.check("DADAO, crash: error to the optimum of all", rms(x, task.optimum()), high=1e-2, expected=2e-3)
        figures.check("DADAO, crash: error to that of the survivors", rms(x, theirs), low=0.05, expected=0.3)


@pytest.mark.parametrize(
    ("n", "times", "low", "high", "reported"), [(16, (300, 120), 2.3, 3.7, 2.98), (32, (1200, 240), 4.7, 7.2, 5.93)]
)
def test_acid_agrees_faster_on_rings(figures, n, times, low, high, reported):
    """Gossip alone, one meeting per node and unit of time: decay of the disagreement, with momentum and without."""
    graph, seeds = cycle(n), range(3)
    chi1, chi2 = chi(graph, 0.5)

    def decay(algorithm, until, seed):
        x = torch.randn(n, 32, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
        task, rates = Quadratic.random(n, 32), dict.fromkeys(graph.edges, 0.5)
        world = Poisson(method("linear", algorithm=algorithm), task, rates, gradients=0.0, seed=seed, x=x)
        return slope(world.run(until, until / 40, lambda x: (x - x.mean(0)).square().sum()), until / 40)

    plain = sum(decay("ad-psgd", times[0], seed) for seed in seeds) / 3
    fast = sum(decay(("acid", {"chi1": chi1, "chi2": chi2}), times[1], seed) for seed in seeds) / 3
    source = "Nabli, Belilovsky & Oyallon 2023"
    claim = f"AD-PSGD, ring{n}: decay of the disagreement · χ₁ (theory 1)"
    figures.check(claim, plain * chi1, low=0.85, high=1.15, expected=1.0, seeds=seeds, source=source)
    claim = f"A²CiD² on ring{n}: decay of the disagreement / that of AD-PSGD"
    figures.check(claim, fast / plain, low=low, high=high, expected=reported, seeds=seeds, source=source)


def mixing_steps(wiring, lambda2, at_most=4500, n=64, on_view=False, **params):
    """Count mixing steps until the disagreement is 1e-6 of what it was."""
    fixed = {"carry": True, "second_eigenvalue": lambda2} | params
    world = World(method("linear", algorithm=("accelerated-gossip", fixed)), Quadratic.random(n, 20), float64=True)
    world.st["x"] = torch.randn(n, 20, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    at_first = world.consensus()
    for t in range(at_most):
        if on_view:
            world.method.algorithm.on_view(world.st, world.ctx())
        world.exchange(wiring(t))
        world.t += 1
        if world.consensus() < 1e-12 * at_first:
            return t + 1
    return at_most


def test_accelerated_gossip_on_a_long_ring(figures):
    lambda2 = second_eigenvalue(metropolis_matrix(cycle(64))[1])
    source = "Liu & Morse 2011"
    plain = mixing_steps(ring(64), 0.0, lazy=False)
    fast = mixing_steps(ring(64), lambda2)
    figures.check("averaging, ring64: steps to 1e-6", plain, low=2900, high=4100, expected=3203, source=source)
    figures.check("accelerated, ring64: steps to 1e-6", fast, high=340, expected=307, source=source)


def test_accelerated_gossip_where_the_graph_is_new_in_every_step(figures):
    lambda2 = second_eigenvalue(metropolis_matrix(cycle(64))[1])

    def shuffled(t):
        order = torch.randperm(64, generator=torch.Generator().manual_seed(t)).tolist()
        return static(Graph.from_edges(range(64), [(order[i], order[(i + 1) % 64]) for i in range(64)]))(t)

    plain = mixing_steps(shuffled, 0.0, lazy=False)
    stubborn = mixing_steps(shuffled, lambda2, at_most=500)
    told = mixing_steps(shuffled, lambda2, on_view=True, lazy=False)
    source = "Liu & Morse 2011; accelerating over fast changes is impossible: Metelev et al. 2023"
    figures.check("averaging, another ring in each step: steps to 1e-6", plain, high=30, expected=20, source=source)
    claim = "accelerated, the same, momentum kept (500: not within 500 steps)"
    figures.check(claim, stubborn, low=1.5 * plain, expected="41 by x ← W((1 + η) x − η x⁻)", source=source)
    figures.check("accelerated, the same, told of changes", told, high=1.5 * plain, expected=20, source=source)


@pytest.mark.parametrize(
    ("directions", "lr", "rounds", "reported"), [(1, 0.01, 600, 0.869), (8, 0.06, 600, 0.919), (32, 0.2, 200, 0.928)]
)
def test_a_few_bytes_per_round_teach_softmax_regression(figures, directions, lr, rounds, reported):
    """Eight peers, digits dealt out at random, batches of 32, 650 parameters; everybody hears every entry."""
    data = digits()
    pieces = {
        "algorithm": ("one-byte-zo", {"directions": directions, "lr": lr}),
        "step": ("zeroth-order", {"directions": directions}),
    }
    world = World(method("linear", **pieces), Task.of(data, iid(data, 8), Net((64, 10)), batch=32))
    world.run(rounds, family("complete", 8))
    assert (world.models == world.models[0]).all()
    claim = f"one-byte ZO, 8 peers, {directions} bytes each per round, {rounds} rounds: accuracy"
    source = "Zelikman et al. 2023"
    figures.check(claim, world.accuracy().mean(), low=reported - 0.02, expected=reported, source=source)
