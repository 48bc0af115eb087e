"""One small experiment each for DFedSAM-MGS, variance correction, DADAO and the single merge."""

from benchmarks.findings.experiment import (
    Claim,
    Experiment,
    MetricColumn,
    Variation,
    VariationRuns,
    accuracy,
    at_round,
    curves,
    curves_over_rounds,
    final,
    worst,
)

consensus = final("consensus")
COLUMNS = (
    MetricColumn("accuracy", accuracy),
    MetricColumn("worst peer", worst),
    MetricColumn("consensus distance", consensus, 4),
)


# Source: [Shi et al. 2023, Improving the Model Consistency of Decentralized Federated Learning].

ONE_STEP, FOUR_STEPS = "one gossip step", "four gossip steps"


def _dfedsam_claims(runs: VariationRuns) -> list[Claim]:
    distance = runs.ratios((FOUR_STEPS, consensus), (ONE_STEP, consensus))
    return [
        Claim("consensus distance, four steps over one", distance, "below 1 (the paper)", high=0.5),
        Claim("accuracy, four steps - one", runs.differences(FOUR_STEPS, ONE_STEP), "above 0 (the paper)", low=0.0),
    ]


DFEDSAM = Experiment(
    name="dfedsam-mgs",
    title="DFedSAM with several gossip steps",
    setup="16 peers with four neighbours each learn digits for 20 rounds, with data split by Dirichlet (α = 0.5).",
    variations=(Variation(ONE_STEP, "dfedsam"), Variation(FOUR_STEPS, "dfedsam-mgs")),
    columns=COLUMNS,
    claims=_dfedsam_claims,
    picture=lambda runs: curves(
        "DFedSAM", runs, x="round_median", y="consensus", x_label="round", y_label="consensus distance", log=True
    ),
)


# Source: [Tian et al. 2024, Vanishing Variance Problem in Fully Decentralized Neural-Network Systems].

CORRECTED, PLAIN = "variance-corrected", "no correction"


def _variance_claims(runs: VariationRuns) -> list[Claim]:
    gain = runs.differences(CORRECTED, PLAIN, at_round("accuracy_mean", 30))
    return [Claim("accuracy in round 30, corrected - uncorrected", gain, "above 0 (the paper)", low=0.0)]


VARIANCE = Experiment(
    name="variance-correction",
    title="Variance-corrected averaging",
    setup="50 peers draw their own initial weights, and exchange after every local step on digits.",
    variations=(
        Variation(CORRECTED, "own-weights"),
        Variation(PLAIN, "own-weights", {"method.mixer": {"strength": 0.0}}),
    ),
    columns=(MetricColumn("accuracy in round 30", at_round("accuracy_mean", 30)), *COLUMNS),
    claims=_variance_claims,
    picture=lambda runs: curves_over_rounds("Each peer starts from other weights", runs),
)


# Source: [Nabli & Oyallon 2023, DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization].

COMPLETE, SPARSE = "complete graph", "four neighbours"
LONG = {"rounds.total": 200, "measure.every_rounds": 20}


def _dadao_claims(runs: VariationRuns) -> list[Claim]:
    gap = runs.differences(SPARSE, COMPLETE)
    return [Claim("accuracy after as many gradients, sparse - complete graph", gap, "0 (the paper)", -0.02, 0.02)]


DADAO = Experiment(
    name="dadao",
    title="DADAO on two graphs",
    setup="16 peers learn digits with a linear model and a ridge of 0.1. A round is one gradient of each peer.",
    variations=(
        Variation(COMPLETE, "dadao", LONG),
        Variation(SPARSE, "dadao", {**LONG, "topology.family": {"name": "regular", "degree": 4}}),
    ),
    columns=(*COLUMNS, MetricColumn("MB sent", lambda run: run.totals[-1].bytes_sent / 1e6, 0)),
    claims=_dadao_claims,
    picture=lambda runs: curves_over_rounds("DADAO: a round is one gradient", runs),
)


# Source: [Zhu et al. 2025, A Single Merging Suffices].

RARE, MERGED, DENSE = "rare exchanges", "rare exchanges, then one merge", "all hear all in each round"
NO_MERGE = {"protocol": {"name": "rounds"}}


def _merge_claims(runs: VariationRuns) -> list[Claim]:
    return [
        Claim("what the merge gains", runs.differences(MERGED, RARE), "0.315", 0.25, 0.38),
        Claim("what it does not make up for", runs.differences(DENSE, MERGED), "0.062", 0.03, 0.09),
    ]


SINGLE_MERGE = Experiment(
    name="single-merge",
    title="A single merge at the end",
    setup="""\
16 peers learn digits for 60 rounds. In each round, a fifth of the peers receive one model. The split
(Dirichlet, α = 0.07) and the learning rate were fitted to the independent simulation, on these seeds.""",
    variations=(
        Variation(RARE, "single-merge", NO_MERGE),
        Variation(MERGED, "single-merge"),
        Variation(
            DENSE,
            "single-merge",
            {**NO_MERGE, "topology.sampler": {"name": "expected-pull", "mean": 0.2, "dense_until": 60}},
        ),
    ),
    columns=COLUMNS,
    claims=_merge_claims,
    picture=lambda runs: curves_over_rounds("One merge after the last round", runs),
)
