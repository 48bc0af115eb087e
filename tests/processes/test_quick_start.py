"""The README's quick start: four real hospitals learn together, with no Python file."""

import re
import shlex
from pathlib import Path

import pytest

from peer.identity import Identity, create_key_file, seal
from tests.forked_commands import fork_setups
from tests.processes.devices import LISTEN, TICKET

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
NAMES = ("cleveland", "budapest", "zurich", "long-beach")
SHORT_RUN = ("--set", "rounds.total=50", "--set", "rounds.interval_s=0")


def quick_start():
    """Return the arguments of each `murmuration` command in the README's quick start."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    block = re.search(r"## Quick start.*?```sh\n(.*?)```", readme, re.DOTALL)[1]
    lines = [shlex.split(line, comments=True) for line in block.replace("\\\n", "").splitlines()]
    return [words[1:] for words in lines if words[:1] == ["murmuration"]]


def give_fixed_keys(folder):
    """All random numbers of the training follow from the devices' keys."""
    for name in NAMES:
        identity = Identity(name.encode().ljust(32))
        (folder / name).mkdir()
        create_key_file(folder / name / "identity.key", seal(identity.seed, identity.public_key, None))


def await_version(devices):
    def statuses():
        return [one for name in NAMES if (one := devices.status(name)) and one.round]

    devices.until(lambda: [one.state for one in statuses()] == ["done"] * len(NAMES))
    devices.until(lambda: all(one.version.state == "ready" for one in statuses()))
    versions = [one.version.current for one in statuses()]
    assert {(version.hash, version.members) for version in versions} == {(versions[0].hash, len(NAMES))}
    devices.until(lambda: all(one.gain for one in statuses()))


def test_four_hospitals_gain_and_are_right_on_81_percent_of_all_patients(devices, monkeypatch):
    """A logistic regression with all data in one place: 83 %. The best hospital alone: 80 %.

    Unlike a user, the test has fixed keys, listens on loopback, has no pause between rounds, and ends after 50 rounds.
    """
    fork_setups(monkeypatch)
    (devices.folder / "examples").symlink_to(ROOT / "examples")
    give_fixed_keys(devices.folder)
    printed = {}
    for words in quick_start():
        match words:
            case ["swarm", "new", name, *_]:
                devices.starts(name, *words, *LISTEN, *SHORT_RUN)
                ticket = devices.printed(name, TICKET)
            case ["join", "TICKET", name, *others]:
                devices.starts(name, "join", ticket, name, *others, *LISTEN)
            case [command, *_]:
                if command == "status":
                    await_version(devices)
                done = devices.does(*words)
                assert done.returncode == 0, done.stderr
                printed[command] = done.stdout + done.stderr * (command == "evaluate")

    assert "Version 1 is ready" in printed["status"]
    assert re.search(r"together +8\d\.\d % \(.*\nalone +7\d\.\d % \(.*\ngain +\+", printed["evaluate"])
    assert "ROC curve" in (devices.folder / "report.html").read_text()
    assert (devices.folder / "heart-model" / "README.md").exists()
    assert re.search(r"Together \d+ %, alone \d+ %, on \d+ samples .* Alone is ", printed["status"].splitlines()[-1])
    right = [line.rsplit(",", 1)[1] for line in (ROOT / "examples/heart/test.csv").read_text().splitlines()[1:]]
    for name in NAMES:
        answers = (
            printed["predict"] if name == "zurich" else devices.does("predict", name, "examples/heart/test.csv").stdout
        )
        given = [line.split(",")[0] for line in answers.splitlines()[1:]]
        accuracy = sum(map(str.__eq__, given, right, strict=False)) / len(right)
        assert len(given) == len(right)
        assert accuracy >= 0.81, f"{name}: {accuracy:.3f}"
