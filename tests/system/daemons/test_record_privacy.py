"""Two hospitals train with `--epsilon`. One demands a smaller ε, and is killed on the way."""

import hashlib
import os
import signal
from pathlib import Path

import pytest

from peer.config.template import change_setting
from peer.store.privacy_ledger import PrivacyLedger
from tests.processes.devices import LISTEN, Devices
from tests.system.daemons.test_versions import agreed, does, ticket_of
from tests.train.pretrained import KINDS, image_model, text_model, write_digits, write_sentences
from tests.train.private.sites import HEART

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

OWN_TASK = """
import numpy as np
import torch

def model():
    return torch.nn.Linear(2, 2)

def data(path):
    rows = torch.tensor(np.loadtxt(path, delimiter=","), dtype=torch.float32)
    return rows[:, :2], rows[:, 2].long()
"""


def test_two_hospitals_spend_their_budgets_once(devices: Devices) -> None:
    def steps_of(name: str) -> int:
        return PrivacyLedger.read(devices.folder / name / "state").steps

    def has_version(number: int) -> bool:
        found = [status and status.version.current for status in map(devices.status, ("ada", "bob"))]
        return all(version and version.is_stored and version.number == number for version in found)

    data = ("--data", str(HEART / "cleveland.csv"))
    does(devices, "swarm", "new", "ada", *data, "--epsilon", "3", "--public-schema", "-y", *LISTEN)
    change_setting(devices.folder / "ada" / "swarm.toml", "rounds", "interval_s", 0.2)
    devices.starts("ada", "run", "ada")
    devices.until(lambda: devices.status("ada"))
    ticket = devices.does("swarm", "ticket", "ada").stdout.strip()
    said = does(
        devices, "join", ticket, "bob", "--data", str(HEART / "budapest.csv"), "--epsilon", "1", "--no-run", *LISTEN
    )
    assert "Each record at this site gets ε = 1 " in said
    devices.starts("bob", "run", "bob")
    devices.until(lambda: steps_of("bob") >= 20)
    bob = devices.processes.pop("bob")
    os.killpg(bob.pid, signal.SIGKILL)
    bob.wait()
    devices.starts("bob", "run", "bob")
    devices.until(lambda: has_version(1))

    does(devices, "swarm", "set", "rounds.total", "130", "ada")
    devices.until(lambda: has_version(2))
    for name, budget in (("ada", 3), ("bob", 1)):
        privacy = devices.status(name).privacy
        assert (steps_of(name), privacy.is_spent) == (300, True)
        assert 0.99 * budget < privacy.epsilon <= budget
    does(devices, "swarm", "rollback", "1", "ada")
    devices.until(lambda: has_version(1))
    assert steps_of("ada") == steps_of("bob") == 300

    does(devices, "report", "ada", "--out", "report.html")
    assert "at most ε = 3 at δ = 1e-05, for each record" in (devices.folder / "report.html").read_text()
    does(devices, "export", "ada", "-o", "model")
    assert "not measured" in (devices.folder / "model" / "README.md").read_text()
    assert "accuracy 0." in does(devices, "evaluate", "bob", str(HEART / "test.csv"))
    assert "count of this device's starts" not in devices.log("ada")


def task_options(task: str, folder: Path) -> tuple[list[str], list[Path]]:
    """Return the options of `swarm new`, and the data of two sites."""
    if task == "images":
        data = [write_digits(folder / f"digits-{first}", range(first, first + 60)) for first in (0, 60)]
        return ["--task", task, "--param", f"model={image_model(folder / 'model')}"], data
    if task == "text":
        data = [write_sentences(folder / f"{count}.csv", KINDS, count=count) for count in (40, 60)]
        return ["--task", task, "--param", f"model={text_model(folder / 'model')}", "--param", "train=head"], data
    (folder / "own.py").write_text(OWN_TASK)
    (folder / "rows.csv").write_text("1,2,0\n3,1,1\n" * 20)
    return ["--task", "own.py"], [folder / "rows.csv"] * 2


@pytest.mark.parametrize("task", ["text", "images", "file"])
def test_each_task_reaches_a_version(devices: Devices, task: str) -> None:
    options, (first, second) = task_options(task, devices.folder)
    does(
        devices,
        "swarm",
        "new",
        "ada",
        *options,
        "--data",
        str(first),
        "--epsilon",
        "3",
        "--public-schema",
        "-y",
        *LISTEN,
    )
    change_setting(devices.folder / "ada" / "swarm.toml", "rounds", "total", 4)
    devices.starts("ada", "run", "ada")
    consent = ["--trust", hashlib.sha256(OWN_TASK.encode()).hexdigest()] if task == "file" else []
    does(devices, "join", ticket_of(devices, "ada"), "bob", "--data", str(second), *consent, "--no-run", "-y", *LISTEN)
    devices.starts("bob", "run", "bob")
    agreed(devices, ("ada", "bob"), lambda version: version.number == 1)
    assert all(PrivacyLedger.read(devices.folder / name / "state").steps for name in ("ada", "bob"))
