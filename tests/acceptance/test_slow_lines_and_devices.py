"""CO2, DiLoCoX, MT-DAO and FedCompass by their recipes: eight peers learn digits, dealt out with Dirichlet 0.3."""

from typing import NamedTuple

import pytest

from netsim.results.run_folder import read_run
from netsim.scenario.reading import scenario_of
from netsim.virtual.run import run_scenario

pytestmark = pytest.mark.slow
SEEDS = (1, 2, 3)
EQUAL_STEPS = {"spread": 0.0, "step_s": {"name": "constant", "value": 0.1}}
ADAM = {"name": "adam", "lr": 0.002}
PLAIN = {"local_steps": 10, "step": ADAM}


class Result(NamedTuple):
    accuracy: float
    bytes_sent: float
    seconds: float
    rounds: float
    distance: float


def run(folder, recipe, method, *, total=0, deadline_s=600.0, quorum=1.0, classes=(), **tables):
    """Return the mean over seeds of the last measurement."""
    found = []
    for seed in SEEDS:
        whole = {
            "name": "slow",
            "recipe": recipe,
            "peers": {"count": 8, "classes": list(classes)},
            "topology": {"family": {"name": "complete"}},
            "data": {"how": "dirichlet", "alpha": 0.3},
            "task": {"name": "digits-mlp"},
            "method": {"batch_size": 16, **method},
            "rounds": {"total": total, "quorum": quorum, "deadline_s": deadline_s},
            "world": EQUAL_STEPS,
            "measure": {"every_s": 1e6},
            **tables,
        }
        place = folder / f"{len(list(folder.iterdir()))}"
        run_scenario(scenario_of(whole, "slow"), seed, place)
        last = read_run(place).totals[-1]
        found.append((last.accuracy_mean, last.bytes_sent, last.at_s, last.round_median, last.consensus))
    return Result(*(sum(values) / len(found) for values in zip(*found, strict=True)))


def line(bytes_s):
    return {"latency_s": {"name": "constant", "value": 0.01}, "up_bytes_s": {"name": "constant", "value": bytes_s}}


def test_co2_hides_the_transfer_behind_the_local_steps(figures, tmp_path):
    """24 rounds. The local steps of a round take a second, and its transfers 0.8 seconds."""
    slow = {"total": 24, "links": line(170e3)}
    co2 = run(tmp_path, "co2", PLAIN, **slow)
    waiting = run(tmp_path, "diloco", PLAIN, **slow)
    overlapped = run(tmp_path, "diloco", PLAIN, **slow, protocol={"overlap": 0.5})
    known = {"seeds": SEEDS, "source": "Sun et al. 2024, CO2"}
    figures.check("CO2, share of the time spent on local steps", 24 / co2.seconds, low=0.85, expected=1.0, **known)
    figures.check("DiLoCo, share of the time spent on local steps", 24 / waiting.seconds, high=0.6, **known)
    figures.check("CO2, accuracy after 24 rounds", co2.accuracy, low=0.8, **known)
    figures.check("DiLoCo, accuracy after 24 rounds", waiting.accuracy, **known)
    figures.check("DiLoCo with overlap 0.5, accuracy after 24 rounds", overlapped.accuracy, **known)


def test_dilocox_does_more_rounds_on_a_slow_line(figures, tmp_path):
    """36 seconds. The local steps of a round take a second, and sending the whole model to all takes 7 seconds."""
    slow = {"stop": {"time_s": 36.0}, "links": line(20e3)}
    dilocox = run(tmp_path, "dilocox", {**PLAIN, "algorithm": {"rank": 4, "window": 0}}, **slow)
    exact = run(tmp_path, "dilocox", {**PLAIN, "algorithm": {"name": "shared-progress"}}, total=round(dilocox.rounds))
    diloco = run(tmp_path, "diloco", PLAIN, **slow)
    known = {"seeds": SEEDS, "source": "Qi et al. 2025, DiLoCoX"}
    figures.check("DiLoCoX of rank 4, rounds in 36 s by DiLoCo's", dilocox.rounds / diloco.rounds, low=5.0, **known)
    figures.check("DiLoCo, accuracy after 36 s", diloco.accuracy, **known)
    figures.check("DiLoCoX, accuracy after 36 s", dilocox.accuracy, low=diloco.accuracy + 0.05, **known)
    figures.check("DiLoCoX, accuracy lost to compression", exact.accuracy - dilocox.accuracy, high=0.03, **known)


def test_dilocox_shortens_its_rounds_as_its_rank_falls(figures, tmp_path):
    """40 seconds, six peers. At rank 16, the transfers of a round take as long as its 20 local steps."""
    slow = {"stop": {"time_s": 40.0}, "links": line(10e3), "peers": {"count": 6}}
    fixed, adaptive = (
        run(tmp_path, "dilocox", {**PLAIN, "local_steps": 20, "algorithm": {"rank": 16, "window": window}}, **slow)
        for window in (0, 5)
    )
    known, claim = {"seeds": SEEDS, "source": "Qi et al. 2025, DiLoCoX"}, "DiLoCoX, adaptive against rank 16:"
    sizes = adaptive.bytes_sent / adaptive.rounds / (fixed.bytes_sent / fixed.rounds)
    figures.check(f"{claim} bytes of a round", sizes, high=0.9, **known)
    figures.check(f"{claim} gain in accuracy after 40 s", adaptive.accuracy - fixed.accuracy, low=-0.02, **known)


def test_a_slow_momentum_keeps_peers_together(figures, tmp_path):
    """12 rounds of 32 steps. The last round has no exchange, so the distance is the drift of one round."""
    drift = {"total": 13, "protocol": {"schedule": {"name": "window", "end": 12}}}
    slow = run(tmp_path, "mt-dao", {"step": {"lr": 0.01}}, **drift)
    fast = run(tmp_path, "mt-dao", {"step": {"name": "adam", "lr": 0.01}}, **drift)
    known = {"seeds": SEEDS, "source": "Iacob et al. 2025, MT-DAO"}
    claim = "MT-DAO, squared distance of models after 32 local steps, by local Adam's"
    figures.check(claim, slow.distance / fast.distance, high=0.5, **known)
    figures.check("MT-DAO, accuracy of these models", slow.accuracy, low=0.9, **known)
    figures.check("local Adam with averaged moments, accuracy of these models", fast.accuracy, **known)


def test_arrival_groups_learn_faster_than_waiting_for_all_or_for_none(figures, tmp_path):
    """30 seconds. Two peers have a tenth of the speed, and two have four tenths."""
    classes = [{"name": "slow", "share": 0.25, "speed": 0.1}, {"name": "medium", "share": 0.25, "speed": 0.4}]
    uneven = {"classes": classes, "stop": {"time_s": 30.0}}
    fixed = {**PLAIN, "step": {**ADAM, "lr": 0.005}}
    mean = {**fixed, "weights": {"name": "uniform"}}
    compass = run(tmp_path, "fedcompass", {**fixed, "step_count": {"round_s": 1.0}}, deadline_s=0.2, **uneven)
    waiting = run(tmp_path, "d-psgd", mean, **uneven)
    at_once = run(tmp_path, "d-psgd", mean, quorum=0.0, **uneven)
    dylu = run(tmp_path, "d-psgd", {**mean, "step_count": {"name": "dylu", "round_s": 1.0}}, **uneven)
    known = {"seeds": SEEDS, "source": "Li et al. 2024, FedCompass"}
    best = max(waiting.accuracy, at_once.accuracy)
    figures.check("FedCompass, accuracy after 30 s", compass.accuracy, low=best, **known)
    figures.check("averaging that waits for all, accuracy after 30 s", waiting.accuracy, **known)
    figures.check("averaging that never waits, accuracy after 30 s", at_once.accuracy, **known)
    figures.check("DyLU, accuracy after 30 s", dylu.accuracy, **known)
