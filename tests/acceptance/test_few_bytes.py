"""Accuracy against bytes: eight peers on a complete graph learn digits, dealt out with Dirichlet 0.3."""

import pytest

from netsim.results.run_folder import read_run
from netsim.scenario.reading import scenario_of
from netsim.virtual.run import run_scenario

pytestmark = pytest.mark.slow
SEEDS = (1, 2, 3)
ADAM = {"name": "adam", "lr": 0.0005}


def run(folder, method, total, **tables):
    """Return accuracy, megabytes sent by all, and seconds of virtual time, each the mean over seeds."""
    found = []
    for seed in SEEDS:
        whole = {
            "name": "few-bytes",
            "peers": {"count": 8},
            "topology": {"family": {"name": "complete"}},
            "data": {"how": "dirichlet", "alpha": 0.3},
            "task": {"name": "digits-mlp"},
            "method": {"batch_size": 16, "weights": {"name": "uniform"}, **method},
            "rounds": {"total": total, "quorum": 1.0, "deadline_s": 60.0},
            "measure": {"every_s": 1e6},
            **tables,
        }
        place = folder / f"{len(list(folder.iterdir()))}"
        run_scenario(scenario_of(whole, "few-bytes"), seed, place)
        last = read_run(place).totals[-1]
        found.append((last.accuracy_mean, last.bytes_sent / 1e6, last.at_s))
    return [sum(values) / len(found) for values in zip(*found, strict=True)]


def merge(steps):
    return {"name": "rounds", "merge": steps}


def test_streaming_learns_with_a_fraction_of_the_bytes(figures, tmp_path):
    """24 rounds of 10 steps; fragments are a quarter of the model, and all are exchanged once more at the end.

    Each fragment travels every 40 steps, so the paper's claim of equal quality is about DiLoCo with 40 steps a round.
    """
    nesterov = {"lr": 0.7, "momentum": 0.9}
    plain = {"step": ADAM, "local_steps": 10}
    fragments = {"codec": {"name": "fragments", "count": 4}, "mixer": {"name": "coverage-mean"}}
    streaming = {**plain, **fragments, "algorithm": {"name": "streaming-diloco", **nesterov}}
    average, whole, _ = run(tmp_path, plain, 24, protocol=merge(1))
    outer = {**plain, "outer": {"name": "diloco", **nesterov}}
    diloco, same, _ = run(tmp_path, outer, 24, protocol=merge(1))
    as_rare, _, _ = run(tmp_path, {**outer, "local_steps": 40}, 6, protocol=merge(1))
    parts, _, _ = run(tmp_path, {**plain, **fragments}, 24, protocol=merge(4))
    streamed, few, _ = run(tmp_path, streaming, 24, protocol=merge(4))
    source = "Douillard et al. 2025, Streaming DiLoCo"

    def check(claim, measured, **band):
        figures.check(claim, measured, seeds=SEEDS, source=source, **band)

    assert same == pytest.approx(whole)
    check("plain averaging, accuracy", average)
    check("DiLoCo, accuracy", diloco)
    check("plain averaging of a quarter in turn, accuracy", parts)
    check("Streaming DiLoCo, accuracy", streamed)
    check("Streaming DiLoCo, bytes by DiLoCo's", few / whole, high=0.35)
    check("Streaming DiLoCo less DiLoCo with 40 steps a round, accuracy", streamed - as_rare, low=-0.01)
    check("Streaming DiLoCo less plain averaging, accuracy", streamed - average, low=0.05)


def test_rounds_that_grow_save_bytes(figures, tmp_path):
    """Both runs have about 660 local steps. Their learning rates fall by the same factor, and have the same sum."""
    growing = {"local_steps": 4, "step": {"name": "sgd", "lr": 0.1, "decay": 0.97}, "step_count": {"name": "qsr"}}
    fixed = {"local_steps": 4, "step": {"name": "sgd", "lr": 0.0804, "decay": 0.97 ** (40 / 165)}}
    grown, few, _ = run(tmp_path, growing, 40)
    usual, many, _ = run(tmp_path, fixed, 165)
    known = {"seeds": SEEDS, "source": "Gu et al. 2024, A Quadratic Synchronization Rule"}
    figures.check("QSR, accuracy", grown, **known)
    figures.check("4 local steps in each round, accuracy", usual, **known)
    cause = "the paper trains large networks to convergence, and these peers have different classes"
    figures.check("QSR less 4 local steps in each round", grown - usual, low=0, not_reproduced=cause, **known)
    figures.check("QSR, bytes by those of 4 local steps in each round", few / many, high=0.3, **known)


def test_nobody_waits_where_each_does_what_its_speed_allows(figures, tmp_path):
    """A minute of virtual time, devices of different speeds."""
    world = {"spread": 0.5, "step_s": {"name": "constant", "value": 0.05}}
    until = {"stop": {"time_s": 60.0}, "world": world}
    fixed, _, _ = run(tmp_path, {"step": ADAM, "local_steps": 20}, 0, **until)
    adapted = {"step": ADAM, "local_steps": 200, "step_count": {"name": "dylu", "round_s": 1.0}}
    fitted, _, _ = run(tmp_path, adapted, 0, **until)
    known = {"seeds": SEEDS, "source": "Liu et al. 2024, Asynchronous Local-SGD"}
    figures.check("20 local steps each, accuracy after a minute", fixed, **known)
    figures.check("DyLU, rounds of a second, accuracy after a minute", fitted, **known)
