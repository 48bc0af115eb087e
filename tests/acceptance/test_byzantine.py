"""Every robust rule against every attack: twenty nodes, four of them bad, each with data of its own kind.

Digits 1437/360, Dirichlet(1), MLP-32, batches of 32, momentum 0.9 as a running mean, 150 rounds of one step. Bands are
±0.035 around what a reference simulator reported for one seed, and at most 0.3 where that was destroyed. It does not
say how weights start nor the learning rate; He's and 0.2 give the same speed (local training alone, plain averaging).
"""

from contextlib import suppress
from math import inf

import pytest

from aggregation.errors import NotFiniteError
from tests.acceptance.harness import (
    Judge,
    Net,
    Task,
    World,
    attacks,
    digits,
    dirichlet,
    family,
    method,
)

pytestmark = pytest.mark.slow

NODES, BAD, ROUNDS = 20, [16, 17, 18, 19], 150
STEP = ("momentum", {"lr": 0.2, "beta": 0.9})
SOURCE = "rules and attacks: docs/reference/components.md; figures: a reference simulator"
ATTACKS = {
    "none": None,
    "sign": ("sign-flip", {"factor": 4.0}),
    "gauss": ("gaussian", {}),
    "alie": ("alie", {"z": 1.5}),
    "ipm": ("ipm", {"epsilon": 0.1}),
    "label": ("label-flip", {}),
    "dissensus": ("dissensus", {"epsilon": 1.5}),
}
NNM = {"name": "nnm", "f": 4}
COMPLETE = {
    "average": ("linear", [0.942, 0.097, 0.926, 0.933, 0.106, 0.881, 0.111]),
    "median": ("median", [0.897, 0.911, 0.923, 0.856, 0.914, 0.917, 0.871]),
    "trimmed mean, f = 4": (("trimmed-mean", {"f": 4}), [0.928, 0.900, 0.939, 0.922, 0.908, 0.906, 0.919]),
    "Krum, f = 4": (("krum", {"f": 4}), [0.914, 0.911, 0.914, 0.900, 0.911, 0.911, 0.911]),
    "Multi-Krum, f = 4": (("multi-krum", {"f": 4}), [0.944, 0.936, 0.942, 0.914, 0.936, 0.933, 0.936]),
    "geometric median": ("geometric-median", [0.944, 0.922, 0.944, 0.936, 0.922, 0.922, 0.932]),
    "NNA, f = 4": (("nna", {"f": 4}), [0.939, 0.936, 0.942, 0.936, 0.936, 0.931, 0.936]),
    "NNM + geometric median": (
        ("premixed", {"pre": [NNM], "rule": {"name": "geometric-median"}}),
        [0.947, 0.936, 0.942, 0.939, 0.936, 0.933, 0.936],
    ),
    "Flag, r = 1": ("flag", [0.939, 0.939, 0.940, 0.938, 0.935, 0.932, 0.931]),
    "self-centred clipping, tau = 0.3": (
        ("self-centred-clipping", {"tau": 0.3}),
        [0.936, 0.891, 0.939, 0.935, 0.893, 0.908, 0.927],
    ),
    "self-centred clipping at the second largest distance": (
        ("self-centred-clipping", {"f": 1, "quantile": 1.0}),
        [0.942, 0.099, 0.926, 0.933, 0.106, 0.883, 0.123],
    ),
    "self-centred clipping at the median distance": (
        ("self-centred-clipping", {"f": 0, "quantile": 0.5}),
        [0.937, 0.693, 0.943, 0.937, 0.710, 0.909, 0.927],
    ),
    "BALANCE": ("balance", [0.931, 0.930, 0.934, 0.930, 0.930, 0.877, 0.919]),
    "UBAR, rho = 0.4": ("ubar", [0.860, 0.874, 0.879, 0.870, 0.874, 0.853, 0.874]),
    "loss-weighted, beta = 10": ("loss-weighted", [0.933, 0.933, 0.937, 0.930, 0.086, 0.933, 0.922]),
}
BETTER = {
    # The reference takes the lower of the two middle values, which shrinks models; ours takes their mean.
    ("median", "none"): 0.06,
    ("median", "alie"): 0.08,
    # Losses are judged on a fresh batch in every round; the source does not say on which.
    ("UBAR, rho = 0.4", "label"): 0.06,
    # How much is lost before models agree depends on the speed of learning, which the source does not give.
    ("self-centred clipping at the median distance", "sign"): 0.22,
    ("self-centred clipping at the median distance", "ipm"): 0.22,
}
EXPLODES = {("average", "dissensus"), ("self-centred clipping at the second largest distance", "dissensus")}


def accuracy(rule, attack, seed=0, wiring=None, bad=BAD):
    """Return the mean accuracy of honest nodes; of the last models that were numbers where they explode."""
    data = digits()
    task = Task.of(data, dirichlet(data, NODES, 1.0, seed), Net((64, 32, 10), gain=2.0))
    world = World(
        method(rule, step=STEP, weights_="uniform"),
        task,
        seed=seed,
        attack=None if attack is None else attacks.build(*attack),
        byzantine=[] if attack is None else bad,
        judge=lambda t: Judge.of_shards(task, 32, t),
        total=ROUNDS,
    )
    with suppress(NotFiniteError):
        world.run(ROUNDS, wiring or family("complete", NODES))
    return float(world.accuracy().mean())


def band(rule, attack, reported):
    if reported < 0.3:
        return -inf, 0.5 if (rule, attack) in EXPLODES else 0.3
    return reported - 0.035, reported + BETTER.get((rule, attack), 0.035)


def test_nodes_alone_learn_what_they_have(figures):
    data = digits()
    world = World(method(step=STEP), Task.of(data, dirichlet(data, NODES, 1.0), Net((64, 32, 10), gain=2.0)))
    for _ in range(ROUNDS):
        world.train()
        world.t += 1
    figures.check("no exchange at all", world.accuracy().mean(), low=0.62, high=0.72, expected=0.666, source=SOURCE)


@pytest.mark.parametrize("rule", COMPLETE)
def test_rule_against_attacks(figures, rule):
    piece, reported = COMPLETE[rule]
    table = dict(zip(ATTACKS, reported, strict=True))
    figures.check_each(
        rule,
        {name: accuracy(piece, ATTACKS[name]) for name in table},
        {name: band(rule, name, value) for name, value in table.items()},
        expected=table,
        source=SOURCE,
    )


SPARSE = {
    "average": ("linear", [0.939, 0.101, 0.929, 0.196]),
    "NNA, f = 2": (("nna", {"f": 2}), [0.934, 0.835, 0.939, 0.933]),
    "self-centred clipping, tau = 0.3": (("self-centred-clipping", {"tau": 0.3}), [0.936, 0.839, 0.928, 0.872]),
    "BALANCE": ("balance", [0.928, 0.930, 0.923, 0.913]),
    "Flag, r = 1": ("flag", [0.936, 0.854, 0.925, 0.871]),
    "trimmed mean, f = 2": (("trimmed-mean", {"f": 2}), [0.923, 0.745, 0.878, 0.859]),
}
GRAPH = ("regular", NODES, 1)
AT_MOST_TWO, AT_MOST_THREE = [0, 1, 2, 5], [16, 17, 18, 19]


@pytest.mark.parametrize("rule", SPARSE)
def test_rule_on_a_sparse_graph(figures, rule):
    """Degree 8, four bad, at most two of them next to an honest node; the source says nothing of where they sit."""
    piece, reported = SPARSE[rule]
    table = dict(zip(("none", "sign", "alie", "dissensus"), reported, strict=True))
    wiring = family(*GRAPH, degree=8)
    figures.check_each(
        f"degree 8: {rule}",
        {name: accuracy(piece, ATTACKS[name], wiring=wiring, bad=AT_MOST_TWO) for name in table},
        {name: (value - 0.035, inf) if value > 0.3 else (-inf, 0.4) for name, value in table.items()},
        expected=table,
        source=SOURCE,
    )


@pytest.mark.parametrize(
    ("rule", "low", "high"),
    [("NNA, f = 2", -inf, 0.6), ("trimmed mean, f = 2", -inf, 0.6), ("BALANCE", 0.9, inf)],
)
def test_one_neighbourhood_with_more_than_f_is_enough(figures, rule, low, high):
    """With three bad neighbours at two of the nodes what counts to f = 2 fails, and spreads; what has no f does not."""
    got = accuracy(SPARSE[rule][0], ATTACKS["sign"], wiring=family(*GRAPH, degree=8), bad=AT_MOST_THREE)
    figures.check(f"degree 8, three bad neighbours at two nodes, sign flip: {rule}", got, low=low, high=high)
