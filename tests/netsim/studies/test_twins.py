"""Twins: what they share with their runs, and the figures against them, recomputed from the folders."""

import json
from statistics import fmean

import networkx as nx
import pyarrow.parquet as pq
import pytest

import murmuration
from netsim.experiments.campaign import Shard, load_scenario, run_specs, with_twins
from netsim.experiments.report.curves import pools_of
from netsim.experiments.report.fairness import unequal_training
from netsim.experiments.report.losses import loss_tables
from netsim.results.disturbance import disturbances
from netsim.results.run_folder import read_run
from peer.errors import ConfigError
from tests.netsim.experiments.inline import inline_executor

SMALL = """
task = { name = "digits-mlp", hidden = 0 }
peers.count = 8
data = { how = "shards", samples_per_peer = 40 }
topology.family = { name = "ring" }
method.local_steps = 5
rounds = { total = 0, deadline_s = 1.0 }
world.detection_s = 1.0
stop.time_s = 16.0
measure.every_s = 1.0
"""
CRASH = 'timeline = [{{ at_s = 4.5, event = {{ name = "crash", who = {who}, for_s = {for_s} }} }}]\n'
THREE = '{ name = "listed", peers = [0, 2, 5] }'
NOBODY = '{ name = "random", count = 0 }'
TASK = """
import torch

def model():
    return torch.nn.Sequential(torch.nn.Linear(2, 3), {last})

def data(path):
    labels = torch.arange(300) % 3
    inputs = torch.eye(3)[labels, :2] * 3 + torch.randn(300, 2, generator=torch.Generator().manual_seed(0)) / 3
    return torch.utils.data.TensorDataset(inputs, labels)
"""


@pytest.fixture
def simulate(study, monkeypatch):
    monkeypatch.setattr("netsim.experiments.running._executor", inline_executor)

    def simulate(text, **options):
        path = study.write("study.toml", f'name = "study"\n{text}')
        return murmuration.simulate(path, out=study.folder / "runs", progress=False, **options)

    return simulate


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def recomputed(folder, ends_s):
    """Return the figures from the files alone. Both runs are measured at the same times."""
    record = json.loads((folder / "run.json").read_text())
    twin = folder.parent / "twins" / record["twin"]
    tables = [pq.read_table(one / "peers.parquet").to_pylist() for one in (folder, twin)]
    own, other = ({(row["at_s"], row["peer"]): row["accuracy"] for row in rows if row["alive"]} for rows in tables)
    times = sorted({at_s for at_s, _ in own})
    gap = {at_s: fmean(other[key] - own[key] for key in own if key[0] == at_s) for at_s in times}
    good = [at_s for at_s in times if at_s >= ends_s and all(gap[later] <= 0.02 for later in times if later >= at_s)]
    graph, offline, cut_off = nx.Graph(), set(), set()
    for change in lines(folder / "graphs.jsonl"):
        graph.add_nodes_from(change.get("joined", ()))
        graph.add_edges_from(change.get("added", ()))
        graph.remove_edges_from(change.get("removed", ()))
        graph.remove_nodes_from(change.get("left", ()))
        offline |= set(change.get("left", ()))
        cut_off |= set(graph) - max(nx.connected_components(graph), key=lambda part: (len(part), -min(part)))
    groups = {"returned": offline, "isolated": cut_off - offline, "connected": set(graph) - cut_off - offline}
    found = {
        "deepest_loss": max(gap[at_s] for at_s in times if at_s >= 4.5),
        "final_loss": gap[times[-1]],
        "recovery_s": good[0] - ends_s if good else float("inf"),
    }
    for name, peers in groups.items():
        found[f"{name}_accuracy"] = fmean(own[times[-1], peer] for peer in peers)
        found[f"{name}_twin"] = fmean(other[times[-1], peer] for peer in peers)
    counts = [peer["labels"] for peer in record["peers"]]
    victims = [counts[peer] for peer in record["events"][0]["peers"]]
    lost = [c for c in "0123456789" if 2 * sum(one.get(c, 0) for one in victims) > sum(one.get(c, 0) for one in counts)]
    last, of_twin = (
        [row for row in lines(one / "classes.jsonl") if row["at_s"] < ends_s][-1] for one in (folder, twin)
    )
    for name, row in (("accuracy", last), ("twin", of_twin)):
        right = [dict(zip(row["tested"], row["right"][peer], strict=True)) for peer in last["right"]]
        tested = sum(row["tested"][c] for c in lost)
        found[f"victims_classes_{name}"] = fmean(sum(one[c] for c in lost) / tested for one in right)
    return found


@pytest.mark.parametrize("backend", ["auto", "torch"])
def test_the_figures_follow_from_the_folders(simulate, backend):
    runs = simulate(f'{SMALL}world.backend = "{backend}"\n{CRASH.format(who=THREE, for_s=6.0)}')
    [run] = runs
    figures, expected = run.comparison.figures(0.02), recomputed(run.folder, 10.5)
    assert {name: figures[name] for name in expected} == pytest.approx(expected)
    assert figures["deepest_loss"] > 0.1
    assert figures["victims_classes_loss"] > 0.1
    assert runs.summary()["deepest_loss"][0] == runs.losses()["deepest_loss"][0] == figures["deepest_loss"]
    last = lines(run.folder / "classes.jsonl")[-1]
    accuracy = fmean(sum(right) for right in last["right"].values()) / sum(last["tested"].values())
    assert accuracy == pytest.approx(run.totals[-1].accuracy_mean)


@pytest.mark.parametrize(
    "lines",
    [
        CRASH.format(who=NOBODY, for_s=3.0),
        CRASH.format(who=NOBODY, for_s=3.0) + 'topology.network = "physical"\nrecipe = "modest"',
        CRASH.format(who=NOBODY, for_s=0.0) + 'recipe = "ad-psgd"',
        f'timeline = [{{ at_s = 4.5, event = {{ name = "partition", who = {NOBODY} }} }}]',
        f'attack = {{ attack = {{ name = "sign-flip" }}, who = {NOBODY} }}',
    ],
)
def test_an_event_without_victims_costs_exactly_nothing(simulate, lines):
    [run] = simulate(SMALL + lines)
    assert not run.comparison.curve.gap.any()
    assert run.comparison.figures(0.0)["recovery_s"] == 0


def test_a_crash_of_weak_peers_is_no_gain_and_a_lasting_loss_never_recovers(simulate):
    alone = 'protocol = { name = "rounds", schedule = { name = "window", begin = 1000 } }\n'
    [run] = simulate(SMALL + alone + CRASH.format(who=THREE, for_s=0.0))
    twin = read_run(run.folder.parent / "twins" / run.record.twin)
    assert run.totals[-1].accuracy_mean != twin.totals[-1].accuracy_mean
    assert not run.comparison.curve.gap.any()
    runs = simulate(SMALL + CRASH.format(who=THREE, for_s=0.0))
    assert "never" in loss_tables(pools_of(list(runs)))[0].rows[0]


def test_a_return_ends_a_freeze_but_no_loss_of_data(simulate):
    (run,) = simulate(f"""{SMALL}twins = false
timeline = [
    {{ at_s = 1.0, event = {{ name = "data-loss", who = {THREE} }} }},
    {{ at_s = 2.0, event = {{ name = "crash", who = {THREE} }} }},
    {{ at_s = 3.0, event = {{ name = "return" }} }},
    {{ at_s = 4.0, event = {{ name = "freeze", who = {THREE}, for_s = 10.0 }} }},
    {{ at_s = 5.0, event = {{ name = "return" }} }},
]""")
    assert [event.ends_at_s for event in disturbances(run.record)] == [None, 3.0, 5.0]


def test_runs_that_differ_only_in_their_events_share_a_twin_which_one_shard_runs(study):
    late = '[variants.late]\ntimeline = [{ at_s = 9.0, event = { name = "hub-loss" } }]'
    text = f"baselines = false\n{SMALL}topology.network = 'physical'\n{CRASH.format(who=THREE, for_s=1.0)}"
    path = study.write("study.toml", f'name = "study"\n{text}[variants.early]\n{late}')
    planned = (run_specs(load_scenario(path), {}, path, shard=Shard(number, 2)) for number in (1, 2))
    shards = [with_twins(tasks, study.folder) for tasks in planned]
    assert [[task.purpose for task in tasks] for tasks in shards] == [["", "twin"], [""]]
    assert shards[1][0].twin().folder == shards[0][1].folder
    without = run_specs(load_scenario(path), {"twins": [False]}, path)
    assert [task.folder for task in with_twins(without, study.folder)] == [tasks[0].folder for tasks in shards]


@pytest.mark.parametrize("last", ["", "torch.nn.BatchNorm1d(3)"], ids=["stacked", "one by one"])
def test_flipped_labels_of_a_python_file_hurt_only_from_their_event_until_its_end(simulate, study, last):
    study.write("task.py", TASK.format(last=last))
    [run] = simulate("""
        task = { name = "file", file = "task.py" }
        data.path = "task.py"
        peers.count = 4
        topology.family = { name = "complete" }
        method = { local_steps = 5, step = { name = "sgd", lr = 0.5 } }
        rounds = { total = 0, quorum = 1.0 }
        stop.time_s = 14.0
        measure.every_s = 1.0
        attack = { attack = { name = "label-flip" }, who = { name = "random", count = 3 } }
        timeline = [{ at_s = 3.5, event = { name = "begin-attack", for_s = 5.0 } }]
    """)
    curve, figures = run.comparison.curve, run.comparison.figures(0.02)
    assert not curve.gap[curve.at_s < 3.5].any()
    assert figures["deepest_loss"] > 0.3
    assert figures["recovery_s"] < 5
    assert figures["victims_classes_loss"] > 0.3


def test_a_rate_is_tuned_on_other_seeds_and_samples(simulate, study):
    text = f"tuned = true\nmethod.step = {{ name = 'sgd', lr = 0.002 }}\n{SMALL}".replace("16.0", "4.0")
    [run] = simulate(text)
    trials = [read_run(folder).record for folder in (study.folder / "runs" / "tuning").iterdir()]
    assert run.record.scenario["method"]["step"]["params"]["lr"] == 0.018
    assert len(trials) == 10
    assert all(trial.seed != run.record.seed and trial.scenario["data"]["validation"] for trial in trials)
    with pytest.raises(ConfigError, match="tuned=false"):
        simulate(text, settings={"method.step.lr": 0.1})


def test_fitted_variants_have_one_optimizer_and_the_table_names_the_rest(study):
    recipes = ("d-psgd", "epidemic-learning", "vc-average", "dadao", "modest", "dfedsam-mgs", "monna")
    variants = "".join(f'variants.{recipe}.recipe = "{recipe}"\n' for recipe in recipes)
    text = f"fitted = true\npeers.count = 4\nstop.time_s = 0.5\n{variants}"
    methods = {spec.scenario.variant: spec.scenario.method for spec in study.specs(text)}
    assert {(method.local_steps, method.batch_size) for method in methods.values()} == {(20, 32)}
    assert all(methods[name].step == methods["d-psgd"].step for name in (*recipes[:4], "alone"))
    pools = pools_of(list(study.runs("baselines = false\n" + text).values()))
    optimizer, rate = unequal_training(pools)
    assert "sam" in optimizer
    assert "0.2 for monna" in rate
    assert "dadao (A²CiD²)" in [pool.label for pool in pools]


def test_one_variant_is_fitted_alone(study):
    text = 'name = "study"\nfitted = true\nvariants.a.recipe = "d-psgd"\nvariants.b.recipe = "unknown"'
    assert list(load_scenario(study.write("study.toml", text), grid={"variant": ["a"]}).variants) == ["a"]
