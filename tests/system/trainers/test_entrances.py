"""Each recipe starts at each entrance, or is rejected at once with advice that works. No process is started.

A case runs up to the point where the training would begin. With `trains`, a device's trainer and two simulated rounds
run too. Only the slow cases run the founder's trial.
"""

import contextlib
import hashlib
import io
import re
import shutil
from functools import cache
from importlib.metadata import entry_points

import pytest

from aggregation.recipes import RECIPES
from murmuration import Device
from murmuration.commands import error_of
from netsim.demo.alone import train_alone
from netsim.emulation.campaign import tasks_for
from netsim.experiments.campaign import load_scenario, run_specs
from netsim.experiments.own_swarm import OwnSwarm
from netsim.scenario.scenario_file import BASELINES
from netsim.virtual.run import run_scenario
from peer.cli.main import exit_code_of
from peer.cli.terminal import peer_file_in
from peer.config.reading import read_swarm_file
from peer.errors import ConfigError
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.planning.checks import check_components
from peer.train.client.protocol import CommandFailed, decode_result
from peer.train.client.trial import Trial, TrialRequest
from peer.train.team.task_files import task_files
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.trial_worker import report_on
from tests.train.pretrained import image_model, text_model, write_digits, write_sentences

NAMED = ("dfedsam-mgs", "modest", "vc-average", "monna", "dadao")
ENTRY_POINTS = cache(entry_points)  # reading them would take a third of the time
TRIAL = Trial(
    samples=40,
    is_stream=False,
    batch_size=8,
    has_own_batches=False,
    is_public=False,
    parameters=1000,
    trained=1000,
    model_bytes=1_000_000,
    step_s=0.01,
    device="cpu",
)
TASK = """
import numpy as np, torch

def model():
    return torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.ReLU(), torch.nn.Linear(4, 2))

def data(path):
    rows = torch.from_numpy(np.loadtxt(path, delimiter=",", skiprows=1))
    return torch.utils.data.TensorDataset(rows[:, :-1].float(), rows[:, -1].long())
"""


@pytest.fixture(scope="module")
def tasks(tmp_path_factory):
    """The options for each kind of data."""
    folder = tmp_path_factory.mktemp("data")
    table = folder / "test.csv"  # as a public set, it must not replace the test set of a demo
    table.write_text("a,b,label\n" + "".join(f"{n % 17 / 10},{n % 23 / 10},{n % 2}\n" for n in range(60)))
    (folder / "task.py").write_text(TASK)
    images = write_digits(folder / "digits", range(250), only=(0, 1))
    archive = shutil.make_archive(str(images), "zip", images)
    texts = write_sentences(folder / "texts.csv", ("food", "sport"), count=60)
    return {
        "table": {"task": "table", "data": table},
        "file": {"task": str(folder / "task.py"), "data": table},
        "images": {"task": "images", "data": archive, "param": [f"model={image_model(folder / 'resnet')}"]},
        "text": {"task": "text", "data": texts, "param": [f"model={text_model(folder / 'bert')}"]},
        "digits": {},
    }


@pytest.fixture
def in_process(request, monkeypatch):
    def trial(config, **options):
        if not request.node.get_closest_marker("slow"):
            return TRIAL
        report = report_on(TrialRequest(config, **options))
        if isinstance(report, CommandFailed):
            raise ConfigError(report.message)
        return decode_result(report.result, Trial)

    monkeypatch.setattr("importlib.metadata.entry_points", ENTRY_POINTS)
    monkeypatch.setattr("murmuration.device.run_command", command)
    monkeypatch.setattr("peer.cli.swarm.drafting.prepare_trial", lambda: None)
    monkeypatch.setattr("peer.planning.trial.run_trial", trial)


def crossed(*kinds):
    """Give each recipe one of the `kinds` of data in turn, or all if it depends on them. Slow cases train all pairs."""
    cases = [(recipe, "table", True) for recipe in NAMED]
    for place, recipe in enumerate(RECIPES):
        quick = kinds if recipe in ("dadao", "knfu") else [kinds[place % len(kinds)]]
        cases += [(recipe, kind, False) for kind in quick]
        cases += [pytest.param(recipe, kind, True, marks=pytest.mark.slow, id=f"{recipe}-{kind}") for kind in kinds]
    return pytest.mark.parametrize(("recipe", "kind", "trains"), cases)


def command(*words):
    with contextlib.redirect_stderr(io.StringIO()) as errors:
        code = exit_code_of(list(words))
    if code:
        raise error_of(code, errors.getvalue())


def following_advice(enter, options):
    """Call `enter` with `options`. If it rejects them, add the last option that its message names."""
    try:
        enter(options)
    except ConfigError as error:
        advice = re.findall(r"--([a-z]+) ([\w=.-]*\w)", str(error))
        if options["method"] in NAMED or not advice:
            raise
        name, value = advice[-1]
        if name == "param":
            value = sorted({*options.get(name, ()), value.replace("FILE", str(options["data"]))})
        if options.get(name) == value:
            raise
        following_advice(enter, {**options, name: value})


def start(folder, trains):
    """Check a device as its daemon does."""
    peer = peer_file_in(folder)
    swarm = read_swarm_file(peer.swarm.file)
    check_components(swarm, peer.swarm.file)
    for file in task_files(swarm.task):
        assert hashlib.sha256((folder / file.name).read_bytes()).hexdigest() == file.sha256
    if trains:
        new_trainer(train_config(peer, swarm, Identity.load(peer.identity.key))).open()


@pytest.mark.quick_cases(5)
@crossed("table", "file", "images", "text")
def test_a_new_swarm_and_its_simulation_and_emulation(recipe, kind, trains, tasks, in_process, tmp_path):
    """`Device.create` calls `swarm new`. `emulate` takes the scenario of `sim DEVICE`."""
    device, path = tmp_path / "a", tmp_path / "own.toml"
    following_advice(lambda options: Device.create(device, **options), {**tasks[kind], "method": recipe})
    start(device, trains)
    sites = [f"{name}={tasks[kind]['data']}" for name in "bcd"]
    path.write_text(OwnSwarm(device, sites).scenario(["d"], 1))
    [emulated] = tasks_for(str(path), "processes", [1], ["variant=without d"])
    short = {"variant": ["without d", *BASELINES], "rounds.total": [2]}
    short["method.local_steps"] = [min(2, emulated.scenario.method.local_steps)]
    for spec in run_specs(load_scenario(str(path), [1]), short, str(path)) if trains else ():
        assert run_scenario(spec.scenario, 1, tmp_path / spec.folder).outcome.num_node_rounds


def test_bristle_needs_a_last_layer_and_its_advice_gives_one(tasks, in_process, tmp_path):
    device, path = tmp_path / "a", tmp_path / "own.toml"
    new = ["swarm", "new", str(device), "-y", "--method=bristle"]
    new += [f"--{name}={value}" for name, value in tasks["file"].items()]
    with pytest.raises(ConfigError, match=r"--set method\.selector=head"):
        command(*new)
    command(*new, "--set", "method.selector=head", "--set", 'method.selector.layers=["2"]')
    path.write_text(OwnSwarm(device, [f"b={tasks['file']['data']}"]).scenario([], 1))
    spec, *_ = run_specs(load_scenario(str(path), [1]), {"rounds.total": [2]}, str(path))
    assert run_scenario(spec.scenario, 1, tmp_path / spec.folder).outcome.num_node_rounds == 4


class AboutToStart(BaseException):
    """Ends a demo before its first process."""


@pytest.mark.quick_cases(14)
@crossed("digits", "table", "images", "text")
def test_the_demos(recipe, kind, trains, tasks, in_process, tmp_path, monkeypatch):
    def stop(settings, test, folders, _log):
        raise AboutToStart(settings, test, folders[:1])

    def demo(options):
        words = [f"--{name}={value}" for name, value in options.items() if name != "param"]
        command("demo", *words, *(f"--param={value}" for value in options.get("param", ())))

    monkeypatch.setattr("netsim.demo.run.training_alone", stop)
    with pytest.raises(AboutToStart) as stopped:
        following_advice(demo, {**tasks[kind], "method": recipe, "peers": 2, "rounds": 1, "out": tmp_path})
    start(tmp_path / "peers/00", trains)
    if trains:
        train_alone(tmp_path, *stopped.value.args)


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_scenario_with_the_settings_of_the_paper(recipe, tmp_path):
    """`emulate` makes all checks of `sim` first."""
    path = tmp_path / "paper.toml"
    path.write_text(f'name = "paper"\nrecipe = "{recipe}"\npeers.count = 8\n')
    try:
        tasks_for(str(path), "processes", [1], [])
    except ConfigError as error:
        advice = re.split(r"\b(?:set|lower) ", str(error))[1].partition(" or ")[0]
        lines = [f"{setting} = 1\n" for setting in re.findall(r"[\w.]+", advice)]
        path.write_text(path.read_text() + "".join(lines))
        tasks_for(str(path), "processes", [1], [])
