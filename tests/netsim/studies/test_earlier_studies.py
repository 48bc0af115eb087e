"""The options that the bundled studies of release 0.9.0 accepted."""

import json

import pytest
from click.testing import CliRunner

from netsim.emulation.campaign import tasks_for
from netsim.experiments import running
from netsim.experiments.campaign import scenario_names
from netsim.experiments.earlier_studies import source_for
from netsim.experiments.sim_command import sim
from netsim.experiments.sweep_command import sweep
from netsim.scenario.reading import warn_once
from tests.wording import mentions

IN_ROUNDS = {"variant": "AD-PSGD", "protocol": {"name": "rounds"}}


def chosen(name, settings):
    return source_for(name, (), {key: (value,) for key, value in settings.items()})


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("why-dadao", {"task.hidden": 16}),
        ("why-dadao", {"data.how": "shards"}),
        ("why-dadao", {"variant": "AD-PSGD", "attack.attack": "label-flip"}),
        ("why-dadao", {"peers.classes": [{"name": "a", "who": {"name": "random", "count": 2}, "labels": [1]}]}),
        *(("why-dadao", {**IN_ROUNDS, "recipe": recipe}) for recipe in ("bristle", "knfu", "prototypes")),
        ("why-dfedsam-mgs", {"rounds.total": 0}),
        ("why-vc-average", {"task.name": "least-squares"}),
    ],
)
def test_an_option_that_only_the_earlier_study_takes_selects_it(name, settings, capsys):
    warn_once.cache_clear()
    assert chosen(name, settings) == f"{name}-0.9.0" not in scenario_names()
    assert mentions(capsys.readouterr().err, f"select {name}-0.9.0 … rejects")


def test_a_partition_selects_the_study_that_has_its_samples(tmp_path):
    for last, name in ((255, "why-dadao"), (256, "why-dadao-0.9.0")):
        file = tmp_path / f"{last}.json"
        file.write_text(json.dumps([[last - peer] for peer in range(8)]))
        assert chosen("why-dadao", {"data.partition": str(file)}) == name


@pytest.mark.parametrize(
    "settings",
    [{"peers.count": 12}, {"data.alpha": 0.3}, {"task.name": "digits-mlp", "task.hidden": 8}, {"task.typo": 1}],
)
def test_other_options_keep_the_present_study(settings):
    assert chosen("why-dadao", settings) == "why-dadao"


def test_each_entry_selects_it_for_all_runs(monkeypatch, tmp_path):
    started = []

    def start(tasks, *_, **__):
        started.append({task.replay.split()[2] for task in tasks})
        raise SystemExit

    monkeypatch.setattr(running, "run_with_progress", start)
    out = ["--out", str(tmp_path)]
    CliRunner().invoke(sim, ["why-dadao", "--set", "task.hidden=16", *out])
    CliRunner().invoke(sweep, ["why-dadao", "--over", 'data.how=["iid", "shards"]', "--shard", "1/12", *out])
    with pytest.raises(SystemExit):
        running.simulate("why-dadao", {}, {"task.hidden": [0, 16]}, (), tmp_path, 1, progress=False)
    with pytest.raises(SystemExit):
        start(tasks_for("why-dadao", "processes", (), ["task.hidden=16", "variant=AD-PSGD"]))
    assert started == [{"why-dadao-0.9.0"}] * 4
