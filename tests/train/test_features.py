"""Each kind of task gets its row of `PROFILES`, at each size, and the user is told of each feature that is off.

`tests/system/trainers/test_features.py` has the pretrained models.
"""

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from peer.config.changes import changed
from peer.config.peer_file import DataSettings
from peer.learning.trainer_setup import SWARM_FIELDS
from peer.planning.unused import warnings_of_swarm
from peer.script.script import Script
from peer.tasks.table.task import TableTask
from tests.train.observed import STEPS, TaskSite, assert_as_told, assert_task_gets_its_row, config_of, files, planned
from tests.train.script.sites import Site, lower_thresholds, swarm_of_0_7
from tests.train.team import HEADER
from topology.registry import ComponentSpec

NETWORK = """
def model():
    return nn.Sequential(nn.Linear(4, 128), nn.ReLU(), nn.Linear(128, 64), nn.ReLU(), nn.Linear(64, 2))

def data(path):
    return TensorDataset(*pairs(64, seed=len(str(path))))
"""
FROM_SMALL = ("float32", "changes", "changes", "changes")
FROM_LARGE = ("float32", "float32", "float32", "changes")


@pytest.fixture
def python_file(tmp_path):
    (tmp_path / "task.py").write_text(HEADER + NETWORK)
    for name in ("a", "bb"):
        (tmp_path / name).write_text("")
    return ComponentSpec("file", {"file": str(tmp_path / "task.py")}), files([tmp_path / "a", tmp_path / "bb"])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("step", STEPS)
def test_a_python_file(tmp_path, python_file, step):
    assert_task_gets_its_row(tmp_path, *python_file, step, FROM_SMALL)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("model", [{}, {"with_linear": True, "embeds": True}], ids=["perceptron", "network"])
def test_a_table(tmp_path, model, step):
    paths = [tmp_path / "a.csv", tmp_path / "b.csv"]
    for seed, path in enumerate(paths):
        rows = np.random.default_rng(seed).normal(size=(100, 2))
        path.write_text("a,b,y\n" + "".join(f"{a:.3f},{b:.3f},{'pq'[int(a > b)]}\n" for a, b in rows))
    params = {"target": "y", "classes": ["p", "q"], "numbers": ["a", "b"], "hidden": [80, 80], **model}
    task = ComponentSpec("table", dict(TableTask.completed(params, str(paths[0]))))
    assert_task_gets_its_row(tmp_path, task, files(paths), step, FROM_LARGE)


@pytest.mark.parametrize("step", STEPS)
def test_public_data(tmp_path, step):
    task = ComponentSpec("digits-mlp", {"hidden": 80})
    assert_task_gets_its_row(tmp_path, task, lambda n: DataSettings(of=2, index=n), step, FROM_LARGE)


@pytest.mark.parametrize("edit", [{"method.mixer": {"name": "median"}}, {"rounds.quorum": 0.5}])
def test_a_running_trainer_follows_a_setting_that_turns_off_changes(tmp_path, python_file, edit):
    task, data = python_file
    swarm = planned(task, "small")
    edited = changed(swarm, edit)
    trainer = TaskSite(config_of(swarm, tmp_path, data(0))).trainer
    fresh = TaskSite(config_of(edited, tmp_path / "fresh", data(0))).trainer.learner
    swarm_fields = {name: getattr(fresh.config, name) for name in SWARM_FIELDS}
    assert not trainer.reconfigure(replace(trainer.learner.config, **swarm_fields)).features.changes
    assert type(trainer.learner.method.mixers["x"]) is type(fresh.method.mixers["x"])


class ScriptSite(Site):
    def __init__(self, folder, swarm, parameters, step):
        torch.manual_seed(0)
        model = torch.nn.Linear(parameters // 1000, 1000, bias=False)
        self.rounds_with_new_squares = []
        self.optimizer = (torch.optim.AdamW if step == "adam" else torch.optim.SGD)(model.parameters(), lr=0.01)
        super().__init__(folder, swarm, Script(model, samples=8), self._steps(model, seed=len(folder.name)))

    def _steps(self, model, seed):
        generator = torch.Generator().manual_seed(seed)
        while True:
            loss = (model(torch.randn(8, model.in_features, generator=generator)) - 1).square().sum()
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            squares = self.optimizer.state[model.weight].get("exp_avg_sq", torch.zeros(0))
            before = squares.clone()
            yield loss
            if not torch.equal(before, squares):
                self.rounds_with_new_squares.append(len(self.steps_by_round))


def scripts(folder, parameters, step, settings=None, **params):
    swarm = planned(ComponentSpec("script", params), settings=settings)
    return swarm, [ScriptSite(folder / name, swarm, parameters, step) for name in ("a", "bb")]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("parameters", "step", "momentum", "squares", "has_changes"),
    [
        (999_000, "adam", 0.5, 4, False),
        (10**6, "adam", 0.5, 2, True),
        (999_000, "sgd", 0, 0, False),
        (10**6, "sgd", 0, 0, True),
    ],
)
def test_a_script(tmp_path, parameters, step, momentum, squares, has_changes):
    swarm, sites = scripts(tmp_path, parameters, step)
    assert assert_as_told(swarm, sites) == {
        "momentum": momentum,
        "squares": squares,
        "running_mean": step == "adam",
        "half": has_changes,
        "changes": has_changes,
        "bound": False,
    }
    assert not warnings_of_swarm(swarm, sites[0].trainer.learner.method.features)


@pytest.mark.parametrize("has_changes", [False, True])
def test_a_script_in_a_swarm_of_0_7(tmp_path, monkeypatch, has_changes):
    lower_thresholds(monkeypatch, changes_from=2_000 + (not has_changes))
    swarm = swarm_of_0_7()
    sites = [ScriptSite(tmp_path / name, swarm, 2_000, "adam") for name in ("a", "bb")]
    observed = assert_as_told(swarm, sites)
    assert (observed["momentum"], observed["squares"]) == (0.5, 4), "two equal sites limit it"
    assert observed["running_mean"]
    assert not warnings_of_swarm(swarm, sites[0].trainer.learner.method.features)


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("parameters", [9_000, 10_000])
def test_a_script_without_changes(tmp_path, monkeypatch, parameters, step):
    lower_thresholds(monkeypatch, changes_from=1_000, half_from=10_000)
    observed = assert_as_told(*scripts(tmp_path, parameters, step, {"method.changes": False}))
    assert (observed["half"], observed["squares"]) == (parameters == 10_000, 4 * (step == "adam"))


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(
    ("settings", "params"), [({"method.script_fit": "off"}, {}), ({}, {"flower": "FedAvg", "start": "start.npz"})]
)
def test_a_script_without_a_fit_gets_the_plain_mean(tmp_path, monkeypatch, settings, params, step):
    lower_thresholds(monkeypatch, changes_from=1_000, half_from=1_000)
    observed = assert_as_told(*scripts(tmp_path, 2_000, step, settings, **params))
    assert observed == dict.fromkeys(observed, 0)
