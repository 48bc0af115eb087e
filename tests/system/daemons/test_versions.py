"""Versions as users see them, with real daemons."""

import hashlib
import json
import shutil
import signal
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from peer.status.versions import VersionRow
from peer.status.waiting import Wait
from tests.node import quality_worlds
from tests.processes.devices import COMMAND, LISTEN, TICKET, Devices
from tests.processes.test_quick_start import NAMES, quick_start
from tests.waiting import OTHERS_GUARD_S
from tests.wording import mentions

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.usefixtures("forked_commands")]

EXAMPLES = Path(__file__).parents[3] / "examples"
TEST_FILE = str(EXAMPLES / "heart" / "test.csv")


def does(devices: Devices, *words: str) -> str:
    """Run a command that must succeed, and return all that it prints, with single spaces."""
    done = devices.does(*words)
    assert done.returncode == 0, done.stderr
    return " ".join((done.stdout + done.stderr).split())


def set_before_start(devices: Devices, name: str, **values: object) -> None:
    path = devices.folder / name / "swarm.toml"
    lines = path.read_text().splitlines()
    for key, value in values.items():
        place = next(place for place, line in enumerate(lines) if line.lstrip("#").startswith(f"{key} = "))
        lines[place] = f"{key} = {value}"
    path.write_text("\n".join(lines))


def ticket_of(devices: Devices, name: str) -> str:
    devices.until(lambda: devices.status(name))
    return devices.does("swarm", "ticket", name, "--uses", "9").stdout.strip()


def end(devices: Devices, name: str, signal_number: int = signal.SIGTERM) -> None:
    process = devices.processes.pop(name)
    process.send_signal(signal_number)
    process.wait(OTHERS_GUARD_S)


def agreed(devices: Devices, names: Iterable[str], is_wanted: Callable[[VersionRow], bool]) -> VersionRow:
    """Wait until these devices rest with a wanted version, and return it. They must all have the same one."""
    found: dict[str, VersionRow] = {}

    def is_ready(name: str) -> bool:
        status = devices.status(name)
        if status is None or status.version is None or status.version.state != "ready":
            return False
        found[name] = status.version.current
        return is_wanted(found[name]) and (status.wait_reason == Wait.NEWS or status.state == "done")

    devices.until(lambda: all(map(is_ready, names)))
    assert len({(row.number, row.hash) for row in found.values()}) == 1
    return found.popitem()[1]


def add_rows(devices: Devices, name: str, first: int) -> None:
    with (devices.folder / f"{name}.csv").open("a") as file:
        file.writelines(Path(TEST_FILE).read_text().splitlines(keepends=True)[first : first + 20])


def exported_hash(devices: Devices, name: str, *options: str) -> str:
    does(devices, "export", name, "-o", "exported", *options)
    return hashlib.sha256((devices.folder / "exported" / "model.safetensors").read_bytes()).hexdigest()


def predicted(devices: Devices, name: str, *options: str) -> str:
    done = devices.does("predict", name, TEST_FILE, *options)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_hospitals_agree_through_a_kill_a_minority_a_rollback_and_a_new_member(devices: Devices) -> None:
    three = ("cleveland", "budapest", "zurich")
    for name in (*three, "long-beach"):
        shutil.copy(EXAMPLES / "heart" / f"{name}.csv", devices.folder)
    does(devices, "swarm", "new", "cleveland", "--data", "cleveland.csv", "-y", *LISTEN)
    set_before_start(devices, "cleveland", start_members=3, version_patience=15, deadline_s=2.0)
    devices.starts("cleveland", "run", "cleveland")
    ticket = ticket_of(devices, "cleveland")
    assert mentions(devices.does("swarm", "finish", "cleveland").stderr, "no member has finished a round")
    for name in three[1:]:
        devices.starts(name, "join", ticket, name, "--data", f"{name}.csv", "-y", *LISTEN)
    first = agreed(devices, three, lambda row: row.number == 1)
    assert first.members == 3
    assert "Version 1 is ready" in does(devices, "status", "zurich")
    assert mentions(devices.does("swarm", "rollback", "1", "zurich").stderr, "only founders")
    first_export = exported_hash(devices, "zurich")
    assert exported_hash(devices, "budapest") == first_export

    # New data leads to the next version, although a site is dead.
    end(devices, "zurich", signal.SIGKILL)
    add_rows(devices, "budapest", 1)
    second = agreed(devices, three[:2], lambda row: row.number == 2)
    assert (second.members, len(second.sites)) == (2, 3)

    # A minority gets no number, and reports that.
    end(devices, "budapest")
    add_rows(devices, "cleveland", 21)
    devices.until(lambda: devices.status("cleveland").version.state == "waiting")
    assert mentions(does(devices, "swarm", "finish", "cleveland"), "Version 3 is waiting … 2 of 3 … budapest")
    devices.starts("zurich", "run", "zurich")
    agreed(devices, ("cleveland", "zurich"), lambda row: row.number >= 3)

    # Budapest misses that version and the rollback.
    assert "Version 1 is ready, after a rollback" in does(devices, "swarm", "rollback", "1", "cleveland")
    devices.starts("budapest", "run", "budapest")
    assert agreed(devices, three, lambda row: row.is_rollback).hash == first.hash
    assert exported_hash(devices, "budapest") == first_export
    assert predicted(devices, "budapest", "--newest") == predicted(devices, "cleveland", "--version", "1")
    assert exported_hash(devices, "zurich", "--version", "2") != first_export

    devices.starts("long-beach", "join", ticket, "long-beach", "--data", "long-beach.csv", "-y", *LISTEN)
    last = agreed(devices, (*three, "long-beach"), lambda row: row.members == 4)
    assert all(site.share > 0.1 for site in last.sites)
    listed = json.loads(does(devices, "models", "long-beach", "--json"))["versions"]
    assert [row["hash"] for row in listed[:2]] == [first.hash, second.hash]
    assert all(row["is_stored"] for row in listed)

    end(devices, "long-beach")
    assert f"version {last.number}," in does(devices, "evaluate", "long-beach", TEST_FILE)
    does(devices, "report", "long-beach")
    assert last.hash in (devices.folder / "report.html").read_text()
    assert not [name for name in three if "Traceback" in devices.log(name)]


def test_an_older_swarm_has_versions_only_after_its_founder_turns_them_on(devices: Devices) -> None:
    does(devices, "swarm", "new", "old", "--data", str(EXAMPLES / "heart" / "cleveland.csv"), "-y", *LISTEN)
    set_before_start(devices, "old", versions="false", total=3)
    devices.starts("old", "run", "old")
    devices.until(lambda: (status := devices.status("old")) and status.state == "done")
    assert devices.status("old").version is None
    assert mentions(devices.does("swarm", "finish", "old").stderr, "no versions … rounds.versions true")
    does(devices, "swarm", "set", "rounds.versions", "true", "old")
    assert agreed(devices, ["old"], lambda row: row.number == 1).reason == "last round"


def test_a_founder_ends_the_loops_of_scripts(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ("north", "south")
    does(devices, "swarm", "new", "north", "--task", "script", "-y", *LISTEN)
    set_before_start(devices, "north", start_members=2)

    def start(name: str) -> None:
        script = [EXAMPLES / "script/train.py", EXAMPLES / f"wine/{name}.csv", EXAMPLES / "wine/test.csv"]
        with monkeypatch.context() as patch:  # not forked, because a forked script gets no arguments
            patch.setattr("tests.processes.devices.COMMAND", [sys.executable, "-u", *COMMAND[1:]])
            devices.starts(name, "run", name, "--", sys.executable, *map(str, script))

    start("north")
    does(devices, "join", ticket_of(devices, "north"), "south", "--no-run", "-y", *LISTEN)
    start("south")
    devices.until(
        lambda: all((status := devices.status(name)) and (status.accuracy_mixed or 0) > 0.9 for name in names)
    )
    assert "Version 1 is ready: 2 members" in does(devices, "swarm", "finish", "north")
    version = agreed(devices, names, lambda row: row.number == 1)
    assert version.value > 0.8
    end(devices, "south")
    does(devices, "swarm", "rollback", "1", "north")
    start("south")
    assert agreed(devices, names, lambda row: row.is_rollback).hash == version.hash
    does(devices, "report", "south")
    assert not [name for name in names if "trainer_failed" in devices.log(name)]


def test_quick_start_ends_with_all_hospitals_although_one_is_killed(devices: Devices) -> None:
    (devices.folder / "examples").symlink_to(EXAMPLES)
    for words in quick_start():
        match words:
            case ["swarm", "new", name, *_]:
                devices.starts(name, *words, *LISTEN)
                ticket = devices.printed(name, TICKET)
            case ["join", "TICKET", name, *others]:
                devices.starts(name, "join", ticket, name, *others, *LISTEN)
    devices.until(lambda: (status := devices.status("budapest")) and status.round >= 10)
    end(devices, "budapest", signal.SIGKILL)
    agreed(devices, ("cleveland", "zurich", "long-beach"), lambda row: row.members == 3)
    assert "made without budapest" in does(devices, "predict", "zurich", TEST_FILE)
    devices.starts("budapest", "run", "budapest")
    assert agreed(devices, NAMES, lambda row: row.members == 4).is_current
    (answers,) = {predicted(devices, name) for name in NAMES}
    rows = list(zip(answers.splitlines(), Path(TEST_FILE).read_text().splitlines(), strict=True))[1:]
    assert sum(answer.split(",")[0] == row.split(",")[-1] for answer, row in rows) / len(rows) >= 0.8


def test_twenty_daemons_reach_one_hash(devices: Devices) -> None:
    names = [f"site-{number}" for number in range(20)]
    for name in names:
        quality_worlds.add_rows(devices.folder / f"{name}.csv", "abc", 150, seed=1)
    founder, *others = names
    linear = ("--param", "ridge=0.1", "--param", "embeds=false")
    does(devices, "swarm", "new", founder, "--data", f"{founder}.csv", "-y", *linear, *LISTEN)
    step = '{ name = "sgd", lr = 0.5 }'  # flat after few rounds, which take ten seconds each on two cores
    set_before_start(devices, founder, start_members=20, version_patience=5, deadline_s=60.0, step=step)
    devices.starts(founder, "run", founder)
    for name in others:
        devices.starts(name, "join", ticket_of(devices, founder), name, "--data", f"{name}.csv", "-y", *LISTEN)
        devices.until(lambda name=name: devices.status(name))
    assert agreed(devices, names, lambda row: row.members == 20).value > 0.85
