"""A reader types every command of the users' pages, in their order and in one folder.

Unlike a user, the reader listens only on loopback, so no device contacts the public network. It ends each swarm and
each simulation after a few rounds, installs no service, and starts no container. Pretrained models are downloaded.
"""

import csv
import importlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from peer.config.reading import read_swarm_file
from peer.status.device import Status
from tests.manual import ROOT, USER_PAGES, Line, blocks, lines_of
from tests.processes.devices import COMMAND, LISTEN, Devices
from tests.third_party.test_package import installed_in
from tests.waiting import OTHERS_GUARD_S

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

ROUNDS = 6
NOT_TYPED = ("make ", ". .venv/bin/activate", "docker ", "cd deploy", "murmuration service remove ")
"""Commands that change the machine or need Docker. `tests/test_manual.py` checks their targets and options."""


class Reader:
    """Types commands, and remembers the last ticket and peer id that were printed."""

    def __init__(self, running: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
        self.devices, self.home, self._monkeypatch = running, running.folder, monkeypatch
        self.printed: dict[str, str] = {}

    def reads(self, page: str) -> None:
        self.devices.folder = self.home
        for line in lines_of(page):
            print(f"{page}: {line.text}", flush=True)  # noqa: T201  a failure shows the commands so far
            self.types(line)

    def types(self, line: Line) -> None:
        here = self.devices.folder
        match [self.printed.get(word, word) for word in line.words]:
            case _ if line.text.startswith(NOT_TYPED):
                pass
            case ["murmuration", *words]:
                self._murmuration(words, is_rejected="is rejected" in line.text)
            case ["cd", folder]:
                self.devices.folder = (here / folder).resolve()
            case ["pip", "install", "-e", "."]:
                (site := self.home / "site").mkdir()
                self._monkeypatch.syspath_prepend(installed_in(site, here))
                self._monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
            case ["cp" | "mkdir", *_] as words:
                subprocess.run(words, cwd=here, check=True)
            case _:
                pytest.fail(f"this test cannot type {line.text!r}")

    def _murmuration(self, words: list[str], *, is_rejected: bool) -> None:
        here = self.devices.folder
        match words:
            case ["swarm", "new", name, *_] if "--run" in words:  # in its steps, to shorten the swarm between them
                end = words.index("--") if "--" in words else len(words)
                task = ["--task", "script"] * (end < len(words))
                self._murmuration([*(word for word in words[:end] if word != "--run"), *task], is_rejected=False)
                self._murmuration(["run", name, *words[end:]], is_rejected=False)
                self._murmuration(["invite", name, "--uses", "0"], is_rejected=False)
            case ["swarm", "new", name, *_]:
                self._does(*_on_loopback(words))
                settings = here / name / "swarm.toml"
                settings.write_text(re.sub(r"(?m)^total = .*", f"total = {ROUNDS}", settings.read_text()))
            case ["join", *_] if is_rejected:
                assert "admits only" in self.devices.does(*_on_loopback(words)).stderr
            case ["join", _, name, *_]:
                self._runs(name, _on_loopback(words))
            case ["run", name, "--", "python", *script]:
                with self._monkeypatch.context() as patch:  # not forked, because a forked script gets no arguments
                    patch.setattr("tests.processes.devices.COMMAND", [sys.executable, "-u", *COMMAND[1:]])
                    self._runs(name, ["run", name, "--", sys.executable, *script])
            case ["run", name]:
                self._runs(name, words)
            case ["move", old, "--to", new]:
                self.devices.until(lambda: "murmuration move" in self._does("status", old))
                daemon = self.devices.processes.pop(old)
                self._runs(new, words)
                assert daemon.wait(OTHERS_GUARD_S) == 0
            case ["leave", name]:
                daemon = self.devices.processes.pop(name)
                self._does(*words)
                assert daemon.wait(OTHERS_GUARD_S) == 0
            case ["report", name] if name in self.devices.processes:
                self.devices.until(lambda: self.devices.status(name).version.state == "ready")
                self._does(*words)
            case ["evaluate", name, *_] if name in self.devices.processes:
                self.devices.until(lambda: self.devices.status(name).saved.round)
                self._does(*words)
            case ["doctor", _]:  # an earlier page has banned a member, and the finished swarm makes no further version
                report = self.devices.does(*words).stdout
                assert "daemon:" in report, report
                assert set(re.findall(r"PROBLEM (.+?):", report)) <= {"banned sites"}, report
            case ["invite", *_]:
                self.printed["TICKET"] = self._does(*words).strip()
            case ["id", _]:
                self.printed["PEER"] = re.search(r"12D3\w+", self._does(*words))[0]
            case ["kv", "get", *_] | ["swarm", "finish", *_]:  # they fail before the value arrives, or a round ends
                self.devices.until(lambda: self.devices.does(*words).returncode == 0)
            case ["kv", "watch", *_]:
                self._watches(words)
            case ["emulate", *_] if "--in" in words and "--write" not in words:
                pass  # it needs root or Docker, and `tests/netsim/` runs both kinds
            case ["sweep", "epidemic-cifar10", *_]:  # its data set is too large
                self._does(*words, "--dry-run")
            case [*command, ">", file]:
                (here / file).write_text(self._does(*command))
            case _:
                expanded = [found for word in words for found in _expanded(word, here)]
                end = expanded.index("--") if "--" in expanded else len(expanded)  # later words are a script's
                self._does(*expanded[:end], *_shortcuts(words), *expanded[end:])

    def _does(self, *words: str) -> str:
        done = self.devices.does(*words, given="\n" * 20)  # Enter accepts each proposal
        assert done.returncode == 0, f"{shlex.join(words)}\n{done.stdout}{done.stderr}"
        return done.stdout

    def _runs(self, name: str, words: list[str]) -> None:
        """Start a device. Wait for a founder's first round, or until a later member has the final model."""
        self.devices.starts(name, *words)
        rounds = 1 if words[0] == "run" else 0 if "--no-train" in words else ROUNDS

        def has_begun() -> bool:
            status = self.devices.status(name)
            return status is not None and (status.round >= rounds or self._awaits_more(name, status))

        self.devices.until(has_begun)

    def _awaits_more(self, name: str, status: Status) -> bool:
        """Return whether the swarm starts only after a later command."""
        return status.num_members < read_swarm_file(self.devices.folder / name / "swarm.toml").rounds.start_members

    def _watches(self, words: list[str]) -> None:
        """Start a command that runs until Ctrl-C, and end it after its first output."""
        name = words[0]
        self.devices.starts(name, *words)
        self.devices.until(lambda: self.devices.log(name))
        process = self.devices.processes.pop(name)
        process.send_signal(signal.SIGINT)
        assert process.wait(OTHERS_GUARD_S) in (0, 130), self.devices.log(name)


def _on_loopback(words: list[str]) -> list[str]:
    before = ["", *words]
    return [*(word for word, last in zip(words, before, strict=False) if "--listen" not in (word, last)), *LISTEN]


def _expanded(word: str, folder: Path) -> list[str]:
    return sorted(str(path.relative_to(folder)) for path in folder.glob(word)) if word.endswith("*") else [word]


def _shortcuts(words: list[str]) -> list[str]:
    """Return the options that make a command short, and keep it inside the test's folder."""
    short = ["--set", "rounds.total=2", "--seed", "1"]
    if "--list" in words:
        return []
    return {
        "curves": ["--once"],
        "open": ["--no-open"],
        "service": ["--print"],
        "sim": [*short, "--workers", "1", "--no-report"],
        "sweep": [*short, "--workers", "1", "--no-report"],
        "emulate": [*short, "--set", "peers.count=5"],
    }.get(words[0], [])


def scenarios() -> dict[str, str]:
    """Return the whole scenarios on the page about simulation, by the names of their files."""
    named = ((tomllib.loads(block).get("name"), block) for block in blocks("docs/research/simulation.md", "toml"))
    return {f"{name}.toml": block for name, block in named if name}


def write_own_files(folder: Path) -> None:
    """Write the files that the pages call the user's own, from the examples."""
    from PIL import Image

    def patients(site: str) -> list[dict[str, str]]:
        return list(csv.DictReader((ROOT / f"examples/heart/{site}.csv").read_text().splitlines()))

    def write(name: str, rows: list[dict[str, str]]) -> None:
        with (folder / name).open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            writer.writerows(rows)

    (folder / "examples").symlink_to(ROOT / "examples")
    for name, site in {"north.csv": "cleveland", "south.csv": "budapest"}.items():
        write(name, patients(site))
    write("new.csv", [{"case": str(number), **row} for number, row in enumerate(patients("test"))])
    sites = ("cleveland", "budapest", "zurich")
    write("patients.csv", [{"hospital": site, **row} for site in sites for row in patients(site)])
    west = patients("long-beach")
    for row in west:
        del row["vessels"]
        cholesterol = row.pop("cholesterol")
        row |= {
            "chol_mmol": cholesterol and f"{float(cholesterol) / 38.67:.2f}",
            "sex": row["sex"].replace("female", "w"),
        }
    write("west.csv", west)
    for number in range(12):
        (kind := folder / "photos" / ("red", "blue")[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (32, 32), (200 - 200 * (number % 2), number, 200 * (number % 2))).save(kind / f"{number}.png")
    for name, scenario in scenarios().items():
        (folder / name).write_text(scenario)


def test_every_command_works(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
    importlib.import_module("peer.train.trainer.rounds")  # once for all commands, which are forked
    write_own_files(devices.folder)
    reader = Reader(devices, monkeypatch)
    for page in USER_PAGES:
        reader.reads(page)
    made = ("heart-model/predict.py", "model.onnx", "demo-output/results.json", "cleveland-new/identity.key")
    assert [name for name in made if not (reader.home / name).exists()] == []
    assert len((reader.home / "answers.csv").read_text().splitlines()) > 200
