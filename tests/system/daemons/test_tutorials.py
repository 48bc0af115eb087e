"""A reader saves the files of each tutorial, types its commands, and gets the output that it shows."""

import csv
import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from netsim.results.run_folder import read_run
from peer.config.reading import read_peer_file
from peer.control.calls import CHECKPOINT
from tests.manual import ROOT, blocks, lines_of, text_of
from tests.processes.devices import COMMAND, LISTEN, TICKET
from tests.system.containers.conftest import docker  # noqa: F401  a fixture
from tests.system.namespaces.conftest import skip_without_lab
from tests.third_party.test_package import installed_in

pytestmark = pytest.mark.processes

STARTS = r"process (\d+) starts at step (\d+)"
CALLBACKS = """
import lightning, murmuration, torch, transformers

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, x):
        return {"loss": (self.layer(x) - 1).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)

model, module, data = Module(), Module(), [{"x": torch.ones(1)}] * 64
loader = torch.utils.data.DataLoader(data, batch_size=8)
args = transformers.TrainingArguments("out", optim="sgd", learning_rate=0.2, num_train_epochs=10, use_cpu=True)
LINE
assert min(float(one(torch.ones(1))["loss"]) for one in (model, module)) < 1e-3
"""


def save_files(page, folder):
    for name, content in re.findall(r"Save this as `(\S+)`:\n\n```\w+\n(.*?)```", text_of(page), re.DOTALL):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(content)


def install(package, monkeypatch):
    packages = package.with_name("packages")
    packages.mkdir()
    monkeypatch.syspath_prepend(installed_in(packages, package))
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=os.pathsep)


def commands_of(page):
    return [line.words[1:] for line in lines_of(page) if line.words[0] == "murmuration"]


def typed(devices, *commands):
    output = ""
    for words in commands:
        done = devices.does(*words, *["--workers", "1"] * (words[0] in ("sim", "sweep")))
        assert done.returncode == 0, done.stdout + done.stderr
        output += done.stdout + done.stderr
    return output


def assert_shown(page, output):
    """Each line of output on the page was printed, apart from its numbers. A sweep's table also has its numbers."""

    def form(text):
        return " ".join(re.sub(r"\d+(\.\d+)?|@\S+", "#", text).split())

    def sweep_figures(text):
        rows = re.findall(r"([\d.]+) % +([\d.]+) % +(\d+) +(\d+)", text)
        return [float(cell) for row in rows for cell in row]

    shown = "".join(blocks(page, "text"))
    assert [line for line in shown.splitlines() if form(line) not in form(output)] == []
    assert sweep_figures(output) == pytest.approx(sweep_figures(shown), abs=0.9)  # machines round differently


def accuracies(text, variants):
    rows = re.findall(rf"^({variants}) +([\d.]+) %", text, re.MULTILINE)
    assert rows
    return {name: float(accuracy) for name, accuracy in rows}


def last_row(devices, world):
    (folder,) = (devices.folder / "runs").glob(f"*-{world}")
    return read_run(folder).totals[-1]


@pytest.fixture
def project(devices, monkeypatch):
    shutil.copytree(ROOT / "examples/jobs", devices.folder, dirs_exist_ok=True)
    monkeypatch.chdir(devices.folder)
    runpy.run_path("make_data.py")


@pytest.mark.usefixtures("project")
def test_the_demo_of_the_jobs_guide_learns_all_digits_and_logs_no_fault(devices):
    output = typed(devices, commands_of("docs/guides/jobs.md")[0])
    assert float(re.search(r"Version 1 is ready: 3 members; accuracy ([\d.]+) %", output)[1]) > 85
    logs = [path.read_text() for path in devices.folder.glob("demo-output/peers/*/daemon.log")]
    assert len(logs) == 3
    assert [line for log in logs for line in log.splitlines() if "network_fault" in line] == []


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_the_jobs_of_the_guide_give_its_table(devices):
    page = "docs/guides/jobs.md"
    _demo, new, invite, south, west, *commands = commands_of(page)
    devices.starts("north", *new, *LISTEN)
    devices.until(lambda: devices.status("north"))
    for join in (south, west):
        devices.starts(join[2], "join", devices.does(*invite).stdout.strip(), *join[2:], *LISTEN)
    devices.until(lambda: devices.status("north").num_members == 3)
    output = ""
    for words in commands:
        if words[:2] == ["job", "approve"]:  # it fails until the jobs have arrived
            devices.until(lambda words=words: devices.does(*words, "-y").returncode == 0)
        else:
            output += typed(devices, words)
    assert_shown(page, output)
    assert (devices.folder / "model" / "README.md").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_the_rehearsals_of_the_guide_end_with_exports(devices):
    skip_without_lab()
    page = "docs/guides/rehearsal.md"
    save_files(page, devices.folder)
    disasters, own = (
        subprocess.run([*COMMAND, *words], capture_output=True, text=True, check=False) for words in commands_of(page)
    )
    assert (disasters.returncode, own.returncode) == (0, 0), disasters.stderr + own.stderr
    variants = re.findall(r"^\| `(.+?)` \|", text_of(page), re.MULTILINE)
    assert len(variants) == 7
    assert [name for name in variants if f"\n{name} " not in disasters.stdout] == []
    assert "early return" in own.stdout


@pytest.mark.slow
def test_the_script_of_the_guide_gives_a_version(devices, monkeypatch):
    """The script gets the guide's pooled values. The next test types the commands for real sites."""
    page = "docs/guides/script.md"
    save_files(page, devices.folder)
    monkeypatch.chdir(devices.folder)
    runpy.run_path("make_data.py")
    (pooling,) = (block for block in blocks(page, "python") if "pooled_mean_std" in block)
    script = Path("train.py")
    script.write_text(script.read_text().replace("train_set = ", f"{pooling}train_set = "))
    demo = [sys.executable if word == "python" else word for word in commands_of(page)[0]]
    output = typed(devices, demo)
    assert float(re.search(r"Version 1 is ready: 2 members; accuracy ([\d.]+) %", output)[1]) > 90
    torch.testing.assert_close(torch.load("north.pt"), torch.load("south.pt"))

    sites = [np.load(f"data/{name}.npz") for name in ("north", "south")]
    monkeypatch.chdir("demo-output/model")
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    readme, scores = {"model": model}, []
    exec("".join(re.findall(r"```python\n(.*?)```", Path("README.md").read_text(), re.DOTALL)), readme)
    for site in sites:
        with site:
            outputs = model(readme["standardise"]("inputs", torch.tensor(site["x"][::10]).float()))
            scores.append(np.mean(site["y"][::10] == readme["decode"]("classes", outputs.argmax(-1))))
    assert f"2 members; accuracy {100 * np.mean(scores):.1f} %" in output, "the README repeats the version's score"


@pytest.mark.slow
def test_the_scheduler_of_the_guide_stops_both_sites_with_one_model(devices, monkeypatch):
    page = "docs/guides/script.md"
    save_files(page, devices.folder)
    monkeypatch.chdir(devices.folder)
    runpy.run_path("make_data.py")
    (loop,) = (block for block in blocks(page, "python") if "ReduceLROnPlateau" in block)
    before, old_loop, after = re.split(r"(?s)(with murmuration\.join.*\n\n)", Path("train.py").read_text())
    step = re.search(r"(?s)loss = .*swarm\.step\(loss\)", old_loop)[0]
    Path("train.py").write_text(f"{before}{loop.replace('...', step)}assert epoch < 49\n{after}")
    typed(devices, [sys.executable if word == "python" else word for word in commands_of(page)[0]])
    torch.testing.assert_close(torch.load("north.pt"), torch.load("south.pt"))


@pytest.mark.slow
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_the_callbacks_of_the_guide_train(devices, library):
    lines = "".join(blocks("docs/guides/script.md", "python")).splitlines()
    (line,) = (line for line in lines if line.startswith(f"{library}.Trainer"))
    (devices.folder / "train.py").write_text(CALLBACKS.replace("LINE", line))
    assert "Version 1 is ready: 2 members" in typed(devices, ["demo", "--peers", "2", "--", sys.executable, "train.py"])


@pytest.mark.slow
def test_two_scripts_survive_a_crash_and_save_one_model(devices):
    """The guide's commands run the example that counts steps. The test slows its rounds, and requests a checkpoint."""
    _demo, new, join, status, export, _report, *stops = commands_of("docs/guides/script.md")

    def start(name, words, *options):
        script = sys.executable, str(ROOT / "examples/script/digits.py"), name
        devices.starts(name, *words[: words.index("--")], *options, *LISTEN, "--", *script)

    start("north", new, "--set", "rounds.interval_s=0.4")
    start("south", [devices.printed("north", TICKET) if word == "TICKET" else word for word in join])
    pid = int(devices.printed("south", STARTS))
    devices.until(lambda: devices.status("south").round > 10)
    output = typed(devices, status)
    CHECKPOINT.send(read_peer_file(devices.folder / "south" / "peer.toml"))
    os.kill(pid, signal.SIGKILL)

    accuracies = [float(devices.printed(name, r"all ten digits: ([\d.]+)%")) for name in ("north", "south")]
    devices.until(lambda: devices.status("north").version.state == "ready")
    typed(devices, [*export[:-1], "model.pt"], *stops)
    rows = r"state training .*round \d+ .*accuracy [\d.]+ % on this device's held-out data"
    weights = r"in the model this device \d+ %, south@\S+ \d+ %; sites count by their samples"
    assert all(re.search(pattern, " ".join(output.split())) for pattern in (rows, weights)), output
    first_step, resumed_step = (int(step) for _, step in re.findall(STARTS, devices.log("south")))
    assert first_step == 0 < resumed_step
    assert min(accuracies) > 85  # a site alone has half of the digits
    north, south, version = (torch.load(devices.folder / f"{name}.pt") for name in ("north", "south", "model"))
    torch.testing.assert_close(north, south)
    assert version.keys() == north.keys()


@pytest.mark.slow
@pytest.mark.usefixtures("forked_commands")
def test_the_study_of_the_guide_gives_its_table_and_figures(devices, monkeypatch):
    page = "docs/guides/study.md"
    save_files(page, devices.folder)
    monkeypatch.chdir(devices.folder)
    runpy.run_path("make_files.py")
    output = typed(devices, *(words for words in commands_of(page) if "compose" not in words))
    variants = "default|gossip|MoDeST|alone|one place"
    assert accuracies(output, variants) == pytest.approx(accuracies(text_of(page), variants), abs=0.9)
    figures = {path.name for path in (devices.folder / "figures").iterdir()}
    assert {"accuracy-time.pdf", "final-peers.svg", "results.tex", "tests.csv"} <= figures
    assert last_row(devices, "processes").num_alive == 6


@pytest.mark.slow
@pytest.mark.usefixtures("docker")
def test_the_study_of_the_guide_runs_with_the_tutorial_s_rule_under_compose(devices, monkeypatch):
    page = "docs/guides/study.md"
    save_files(page, devices.folder)
    save_files("docs/research/tutorial-rule.md", devices.folder)
    install(devices.folder / "near", monkeypatch)
    monkeypatch.chdir(devices.folder)
    runpy.run_path("make_files.py")
    scenario, variant = blocks(page, "toml")
    Path("outage.toml").write_text(scenario + variant)
    (words,) = (words for words in commands_of(page) if "compose" in words)
    typed(devices, [*(word.replace("=default", "=mine") for word in words), "--set", "twins=false"])
    assert last_row(devices, "compose").accuracy_mean > 0.75


@pytest.mark.slow
@pytest.mark.usefixtures("forked_commands")
def test_the_rule_withstands_the_attack_in_simulation_and_with_daemons(devices, monkeypatch):
    page = "docs/research/tutorial-rule.md"
    save_files(page, devices.folder)
    install(devices.folder / "near", monkeypatch)
    assert_shown(page, typed(devices, *commands_of(page)))
    assert last_row(devices, "processes").accuracy_mean > 0.85


@pytest.mark.slow
@pytest.mark.usefixtures("forked_commands")
def test_the_algorithm_beats_gossip_in_both_scenarios_and_runs_with_daemons(devices, monkeypatch):
    page = "docs/research/tutorial-algorithm.md"
    save_files(page, devices.folder)
    install(devices.folder / "kgt", monkeypatch)
    assert_shown(page, typed(devices, *commands_of(page)))
    rows = list(csv.DictReader((devices.folder / "figures" / "tests.csv").read_text().splitlines()))
    pairs = {(row["name"], row["less"]) for row in rows if float(row["difference"]) > 0.05}
    assert pairs == {("K-GT, calm", "gossip, calm"), ("K-GT, crash", "gossip, crash")}
    assert last_row(devices, "processes").accuracy_mean > 0.75


def readme_commands():
    (block,) = blocks("README.md", "shell")
    return [shlex.split(line)[1:] for line in block.splitlines()]


@pytest.mark.usefixtures("forked_commands")
def test_the_storm_of_the_readme_gives_its_table(devices):
    save_files("README.md", devices.folder)
    output = typed(devices, readme_commands()[0])
    assert accuracies(output, "repair|static") == pytest.approx(
        accuracies(text_of("README.md"), "repair|static"), abs=0.9
    )


@pytest.mark.slow
@pytest.mark.usefixtures("forked_commands")
@pytest.mark.parametrize("world", ["processes", "compose"])
def test_the_survivors_of_the_storm_repair_their_graph(devices, request, world):
    if world == "compose":
        request.getfixturevalue("docker")
    save_files("README.md", devices.folder)
    typed(devices, [world if word == "compose" else word for word in readme_commands()[1]])
    last = last_row(devices, world)
    assert last.num_alive == 5
    assert last.accuracy_mean > 0.8  # about 0.6 without repair
