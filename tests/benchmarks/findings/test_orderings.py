"""What the experiments find, with two seeds each: the order of things, not their figures."""

from collections.abc import Callable

import pytest

from benchmarks.findings.disasters import DISASTER, PARTITION, PARTITION_VARIATIONS, REPAIRED, after, apart
from benchmarks.findings.experiment import Experiment, VariationRuns, accuracy, final
from benchmarks.findings.graphs_and_peers import TOPOLOGIES, rank_correlation, residual_disagreement
from benchmarks.findings.graphs_and_peers import consensus as _topologies_consensus
from benchmarks.findings.sampling import EPIDEMIC, EPIDEMIC_VARIATIONS, MODEST_CRASH, megabytes, survived
from benchmarks.findings.sampling import consensus as _epidemic_consensus
from netsim.experiments.campaign import run_task
from netsim.experiments.report.curves import estimate
from netsim.results.run_folder import Run, read_run

pytestmark = pytest.mark.slow

Played = Callable[..., VariationRuns]


@pytest.fixture(scope="module")
def played(tmp_path_factory: pytest.TempPathFactory) -> Played:
    """Return a function that plays variations of an experiment, two seeds each, and gives their runs."""
    out = tmp_path_factory.mktemp("runs")

    def play(experiment: Experiment, *names: str) -> VariationRuns:
        found: dict[str, list[Run]] = {}
        for variation in experiment.variations:
            if variation.name in names:
                tasks = variation.tasks(quick=True)
                for task in tasks:
                    if not (out / task.folder).exists():
                        assert run_task(task, out) is None
                found[variation.name] = [read_run(out / task.folder) for task in tasks]
        assert set(found) == set(names)
        return VariationRuns(found)

    return play


def _mean(runs: VariationRuns, name: str, of: Callable[[Run], float | None] = accuracy) -> float:
    return estimate(runs.metrics(name, of)).mean


def test_loss_of_connectivity_hurts_more_than_loss_of_data(played: Played) -> None:
    at = ", q = 0.3, t = 1"
    runs = played(DISASTER, "none", *(f"{who}{at}" for who in ("hubs", "relays", "data", "random", "leaves")))
    assert _mean(runs, f"hubs{at}") < _mean(runs, f"relays{at}") < _mean(runs, f"data{at}") < _mean(runs, "none")
    assert _mean(runs, f"random{at}") > _mean(runs, f"hubs{at}") + 0.05
    assert _mean(runs, f"leaves{at}") > _mean(runs, "none") - 0.02


def test_repair_gives_most_of_it_back(played: Played) -> None:
    hubs = "hubs, q = 0.3, t = 1"
    runs = played(DISASTER, "none", hubs, REPAIRED)
    lost = _mean(runs, "none") - _mean(runs, hubs)
    assert _mean(runs, REPAIRED) > _mean(runs, hubs) + 0.7 * lost


def test_modest_survives_by_what_was_added_to_it(played: Played) -> None:
    bare = "a = 1, sf = 1, nothing else; gradual"
    runs = played(MODEST_CRASH, "gradual", "at once", bare)
    assert runs.metrics("gradual", survived) == [1.0, 1.0]
    assert runs.metrics("at once", survived) == [1.0, 1.0]
    assert runs.metrics(bare, survived) == [0.0, 0.0]


def test_sampling_saves_traffic(played: Played) -> None:
    modest, one_peer = "MoDeST until 90 %", "one-peer exponential until 90 %"
    runs = played(MODEST_CRASH, modest, one_peer)
    assert _mean(runs, one_peer, megabytes) > 4 * _mean(runs, modest, megabytes)


def test_models_are_as_far_apart_as_the_spectrum_says(played: Played) -> None:
    names = ("ring", "torus", "regular, degree 4", "hypercube")
    runs = played(TOPOLOGIES, *names)
    predicted = [_mean(runs, name, residual_disagreement) for name in names]
    consensus = [_mean(runs, name, _topologies_consensus) for name in names]
    assert rank_correlation(predicted, consensus) == pytest.approx(1.0)
    assert _mean(runs, "hypercube") > _mean(runs, "ring")


def test_new_neighbours_in_each_round_agree_better(played: Played) -> None:
    static, oracle, _ = (variation.name for variation in EPIDEMIC_VARIATIONS)
    runs = played(EPIDEMIC, static, oracle)
    assert _mean(runs, oracle, _epidemic_consensus) < _mean(runs, static, _epidemic_consensus)
    assert _mean(runs, oracle, final("bytes_sent")) == pytest.approx(_mean(runs, static, final("bytes_sent")), rel=0.05)


def test_a_partition_heals(played: Played) -> None:
    split, whole = (variation.name for variation in PARTITION_VARIATIONS)
    runs = played(PARTITION, split, whole)
    assert _mean(runs, split, apart) > 1.5 * _mean(runs, whole, apart)
    assert _mean(runs, split, after) < 1.3 * _mean(runs, whole, after)
