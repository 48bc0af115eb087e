"""The user's metrics: the functions in the file `measure.metrics`."""

import pytest
import torch

from aggregation.param_space import ParamSpace
from netsim.experiments.running import Runs
from netsim.results.histories import changes_of
from netsim.results.run_folder import read_run
from netsim.scenario.reading import read_scenario, with_settings
from netsim.virtual.cohorts.user_metrics import UserMetrics, functions_in
from netsim.virtual.run import run_scenario
from peer.errors import ConfigError


def measured(folder, code):
    (folder / "metrics.py").write_text(code)
    model = torch.nn.Linear(1, 2, bias=False)
    functions = functions_in(str(folder / "metrics.py"), model)
    metrics = UserMetrics(functions, model, ParamSpace.from_module(model), (torch.ones(1), None))
    return metrics.of(torch.tensor([2.0, 3.0]), {})


SCENARIO = """
name = "m"
peers = { count = 4 }
topology = { family = { name = "ring" } }
rounds = { total = 4 }
data = { samples_per_peer = 40 }
measure = { test_samples = 50, metrics = "metrics.py" }
timeline = [{ at_round = 2, event = { name = "crash", who = { name = "listed", peers = ["peer-0001"] } } }]
"""
RIGHT = """
def right(model, batch):
    share = (model(batch[0]).argmax(1) == batch[1]).double().mean()
    for parameter in model.parameters():
        parameter.zero_()
    return share
"""


@pytest.mark.parametrize("settings", [{}, {"measure.every_s": 0.1, "world.backend": "torch"}])
def test_metrics_are_of_the_measured_models_and_change_no_run(tmp_path, settings):
    (tmp_path / "m.toml").write_text(SCENARIO)
    (tmp_path / "metrics.py").write_text(RIGHT)
    scenario = with_settings(read_scenario(tmp_path / "m.toml"), settings)
    run_scenario(scenario, 1, tmp_path / "with")
    run_scenario(with_settings(scenario, {"measure.metrics": ""}), 1, tmp_path / "without")
    run = read_run(tmp_path / "with")
    assert run.totals == read_run(tmp_path / "without").totals
    peers, metrics = Runs([run]).peers().dropna(), Runs([run]).metrics()
    assert (list(metrics["at_s"]), list(metrics["peer"])) == (list(peers["at_s"]), list(peers["peer"]))
    assert list(metrics["value"]) == pytest.approx(list(peers["accuracy"]))
    assert [(change.joined, change.left) for change in changes_of(run)] == [((0, 1, 2, 3), ()), ((), (1,))]


def test_a_function_gives_one_metric_or_several(tmp_path):
    code = (
        "from statistics import mean\n"
        "def _helper(): pass\n"
        "def one(model, batch): return model(batch[0]).sum()\n"
        "def each(model, batch): return model(batch[0])\n"
        "def named(model, batch): return {'cat': 1}\n"
    )
    assert measured(tmp_path, code) == {"one": 5, "each 0": 2, "each 1": 3, "named cat": 1}


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("x = 1", "has no function"),
        ("def f(:", "SyntaxError"),
        ("def f(model): pass", r"f\(\) must take \(model, batch\)"),
        ("def f(model, batch): pass", r"f\(\) returns NoneType"),
        ("def f(model, batch):\n    return 1 / 0", r"f\(\): ZeroDivisionError.*metrics\.py.*2"),
    ],
)
def test_a_fault_in_the_file_is_one_line(tmp_path, code, message):
    with pytest.raises(ConfigError, match=f"^measure.metrics: .*{message}") as caught:
        measured(tmp_path, code)
    assert "\n" not in str(caught.value)
