"""Experiments on the graph and on unusual peers: topologies, stragglers, and a Byzantine minority."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from benchmarks.findings.experiment import (
    Claim,
    Experiment,
    MetricColumn,
    OfRun,
    Variation,
    VariationRuns,
    accuracy,
    curves,
    curves_over_rounds,
    final,
    scatter,
    when_reached,
    worst,
)
from netsim.experiments.report.curves import estimate
from netsim.results.run_folder import Run
from topology.graph import Graph
from topology.spectra import metropolis_weights, spectral_gap

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Topologies: D-PSGD on several graphs, compared with the spectra of their gossip matrices.
# Source: [Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?], for the spectral gap.

FAMILIES = {
    "ring": {"name": "ring"},
    "star": {"name": "star"},
    "torus": {"name": "torus"},
    "regular, degree 4": {"name": "regular", "degree": 4},
    "hypercube": {"name": "hypercube"},
    "exponential": {"name": "exponential"},
    "complete": {"name": "complete"},
}

consensus = final("consensus")


def graph_of(run: Run) -> Graph[int]:
    """Return the initial graph."""
    around: dict[int, list[int]] = {peer: [] for peer in range(len(run.record.peers))}
    for one, other in run.record.edges_before:
        around[one].append(other)
        around[other].append(one)
    return Graph(around)


def gap(run: Run) -> float:
    """Return 1 - λ of the Metropolis matrix of the graph."""
    return spectral_gap(metropolis_weights(graph_of(run)))


def residual_disagreement(run: Run) -> float:
    """Return the steady-state disagreement, as a multiple of the disagreement that each round adds.

        (1/n) Σ_{k≥2} λ_k² / (1 - λ_k²),   λ_k the eigenvalues of the Metropolis matrix

    The model is independent noise for each round and peer, which is mixed in its round and in every later round.
    """
    values = np.linalg.eigvalsh(metropolis_weights(graph_of(run)).dense())[:-1]
    squares = values**2
    return float((squares / (1.0 - squares)).sum() / (len(values) + 1))


def rank_correlation(x: Sequence[float], y: Sequence[float]) -> float:
    """Return Spearman's ρ, with mean ranks for ties. NaN if one sequence is constant."""
    if len(set(x)) < 2 or len(set(y)) < 2:
        return float("nan")
    return float(np.corrcoef(_ranks(x), _ranks(y))[0, 1])


def _ranks(values: Sequence[float]) -> npt.NDArray[np.float64]:
    _, inverse, counts = np.unique(np.asarray(values), return_inverse=True, return_counts=True)
    last = np.cumsum(counts)
    return np.asarray((last - (counts - 1) / 2)[inverse], dtype=np.float64)


def _correlations(runs: VariationRuns, one: OfRun, other: OfRun) -> list[float | None]:
    """Return Spearman's ρ over the graphs, for each seed."""
    columns = [(runs.metrics(name, one), runs.metrics(name, other)) for name in runs]
    found: list[float | None] = []
    for seed in range(len(columns[0][0])):
        pairs = [(xs[seed], ys[seed]) for xs, ys in columns]
        known = [(x, y) for x, y in pairs if x is not None and y is not None]
        found.append(rank_correlation([x for x, _ in known], [y for _, y in known]))
    return found


def _topologies_claims(runs: VariationRuns) -> list[Claim]:
    def ratio(one: str, other: str, of: OfRun) -> list[float | None]:
        return runs.paired([one, other], of, lambda a, b: a / b)

    return [
        Claim("rank correlation of gap and consensus", _correlations(runs, gap, consensus), "-1", -1.0, -0.75, 2),
        Claim(
            "rank correlation of residual and consensus",
            _correlations(runs, residual_disagreement, consensus), "1", 0.85, 1.0, 2,
        ),
        Claim("rank correlation of gap and worst accuracy", _correlations(runs, gap, worst), "1", 0.7, 1.0, 2),
        Claim("rank correlation of gap and mean accuracy", _correlations(runs, gap, accuracy), "1", 0.6, 1.0, 2),
        Claim("consensus distance, ring over torus", ratio("ring", "torus", consensus), low=1.0, digits=2),
        Claim(
            "consensus distance, torus over regular of the same degree",
            ratio("torus", "regular, degree 4", consensus), low=1.0, digits=2,
        ),
        Claim(
            "complete graph: consensus distance over that of the ring", ratio("complete", "ring", consensus),
            high=0.05, digits=4,
        ),
    ]  # fmt: skip


def _topologies_picture(runs: VariationRuns) -> Figure:
    points = {
        name: (estimate(runs.metrics(name, residual_disagreement)).mean, estimate(runs.metrics(name, consensus)).mean)
        for name in runs
        if name != "complete"  # its residual is 0, which a logarithmic axis cannot show
    }
    return scatter(
        "Consensus distance against theory",
        points,
        x_label="residual predicted from the spectrum",
        y_label="distance² from the mean model",
        log=(True, True),
    )


TOPOLOGIES = Experiment(
    name="topologies",
    title="D-PSGD on seven graphs",
    setup="""\
64 peers learn digits, with few labels each (Dirichlet, α = 0.1). Each of 40 rounds has 4 local steps of SGD (lr 0.05,
momentum 0.5, batches of 16) and one mix with Metropolis weights.

- *Gap* is the spectral gap 1 - λ of the mixing matrix.
- *Residual* is (1/n) Σ λ² / (1 - λ²) over its eigenvalues below 1. It predicts the lasting disagreement, as a
  multiple of the disagreement that each round adds.
- *Consensus* is the mean squared distance from the mean model after the last mix.""",
    variations=tuple(
        Variation(name, "by-topology", {} if name == "ring" else {"topology.family": family})
        for name, family in FAMILIES.items()
    ),
    columns=(
        MetricColumn("gap", gap, 4),
        MetricColumn("residual", residual_disagreement, 3),
        MetricColumn("consensus", consensus, 4),
        MetricColumn("accuracy", accuracy),
        MetricColumn("worst peer", worst),
        MetricColumn("merged model", final("accuracy_merged")),
        MetricColumn("MB sent", lambda run: run.totals[-1].bytes_sent / 1e6, 0),
    ),
    claims=_topologies_claims,
    picture=_topologies_picture,
)


# Stragglers: waiting for slow peers, or not.

SEEDS = (0, 1, 2)
ROUNDS = 40
TARGET = 0.8
BY_TIME = {"measure.every_s": 1.0}

STRAGGLERS_VARIATIONS = (
    Variation("quorum 0.66", "stragglers", BY_TIME, SEEDS),
    Variation("quorum 1", "stragglers", {**BY_TIME, "rounds.quorum": 1.0}, SEEDS),
    Variation("quorum 1, no slow peer", "stragglers", {**BY_TIME, "rounds.quorum": 1.0, "peers.classes": []}, SEEDS),
)

duration = when_reached("round_median", ROUNDS, lambda row: row.at_s)
until_target = when_reached("accuracy_mean", TARGET, lambda row: row.at_s)


def _stragglers_claims(runs: VariationRuns) -> list[Claim]:
    some, everybody, nobody_slow = (variation.name for variation in STRAGGLERS_VARIATIONS)
    return [
        Claim(
            "seconds until the median peer is done, quorum 1 over 0.66",
            runs.paired([everybody, some], duration, lambda a, b: a / b), low=1.5, digits=2,
        ),
        Claim(
            "seconds until 80 % accuracy, quorum 1 over 0.66",
            runs.paired([everybody, some], until_target, lambda a, b: a / b), low=1.0, digits=2,
        ),
        Claim(
            "accuracy at the end, quorum 1 - 0.66",
            runs.differences(everybody, some), "0", -0.03, 0.03,
            remark="without waiting, the slow peers' models get less than half of their expected weight.",
        ),
        Claim(
            "seconds until the median peer is done, quorum 0.66 over no slow peer",
            runs.paired([some, nobody_slow], duration, lambda a, b: a / b), "1", high=2.0, digits=2,
        ),
    ]  # fmt: skip


def _stragglers_picture(runs: VariationRuns) -> Figure:
    return curves(
        "A fifth of the peers is five times slower",
        dict(runs),
        x="at_s",
        y="accuracy_mean",
        x_label="seconds",
        y_label="accuracy in %",
        scale=100.0,
    )


STRAGGLERS = Experiment(
    name="stragglers",
    title="Stragglers and the quorum",
    setup="""\
100 peers learn digits on a random 6-regular graph, with data split by Dirichlet (α = 0.5). A fifth of them is five
times slower. A peer mixes when it has the models of a quorum of its neighbours. A late model counts in the next round,
if it is at most 3 rounds old.""",
    variations=STRAGGLERS_VARIATIONS,
    columns=(
        MetricColumn("s until the median is done", duration, 1),
        MetricColumn("s until 80 %", until_target, 1),
        MetricColumn("accuracy", accuracy),
        MetricColumn("worst peer", worst),
    ),
    claims=_stragglers_claims,
    picture=_stragglers_picture,
)


# A Byzantine minority against the mean and against nearest-neighbour averaging. Attacks: `aggregation/attacks/`.
# Source: [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient Overhead] (MoNNA).

RULES = {"mean": {"method.mixer": {"name": "linear"}, "method.weights": {"name": "uniform"}}, "NNA": {}}
ATTACKS: dict[str, dict[str, Any]] = {
    "no attack": {"attack": {}},
    "sign flip": {"attack.attack": {"name": "sign-flip"}},
    "ALIE": {},
}
SHORTER = {"rounds.total": 60, "measure.every_rounds": 10}

BYZANTINE_VARIATIONS = tuple(
    Variation(f"{rule}, {attack}", "byzantine", {**SHORTER, **method, **settings}, SEEDS)
    for rule, method in RULES.items()
    for attack, settings in ATTACKS.items()
)


def _byzantine_claims(runs: VariationRuns) -> list[Claim]:
    less = runs.differences
    return [
        Claim("mean, no attack", runs.metrics("mean, no attack", accuracy), "0.942", 0.907, 0.977),
        Claim("mean, sign flip: accuracy", runs.metrics("mean, sign flip", accuracy), "0.10", high=0.3),
        Claim("NNA, sign flip: accuracy lost", less("NNA, no attack", "NNA, sign flip"), "0.003", high=0.035),
        Claim("NNA, ALIE: accuracy lost", less("NNA, no attack", "NNA, ALIE"), "0.003", high=0.035),
        Claim(
            "NNA, no attack: accuracy lost against the mean",
            less("mean, no attack", "NNA, no attack"),
            "0.003",
            high=0.035,
        ),
    ]


def _byzantine_picture(runs: VariationRuns) -> Figure:
    return curves_over_rounds("Five of 26 peers attack", dict(runs))


BYZANTINE = Experiment(
    name="byzantine",
    title="A Byzantine minority",
    setup="""\
26 peers learn digits on a complete graph. Each of 60 rounds has one local step (damped momentum 0.9, lr 0.5, batches
of 25). Five colluding peers know all honest models. They send the negative mean (*sign flip*), or a mean that is
shifted within the honest spread (*ALIE*). The rule is the plain mean, or the mean of the nearest n - f models (*NNA*,
f = 5). The expected figures are from an independent simulation of 20 peers with 4 attackers.""",
    variations=BYZANTINE_VARIATIONS,
    columns=(
        MetricColumn("accuracy", accuracy),
        MetricColumn("worst peer", worst),
        MetricColumn("consensus", consensus, 4),
    ),
    claims=_byzantine_claims,
    picture=_byzantine_picture,
)
