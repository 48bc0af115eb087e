"""Two hospitals train with `--epsilon`. One demands a smaller ε, and is killed on the way."""

from __future__ import annotations

import os
import signal

import pytest

from peer.config.template import change_setting
from peer.store.privacy_ledger import PrivacyLedger
from tests.processes.devices import LISTEN, Devices
from tests.train.private.sites import HEART

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]


def test_two_hospitals_spend_their_budgets_once(devices: Devices) -> None:
    def does(*words: str) -> str:
        done = devices.does(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def steps_of(name: str) -> int:
        return PrivacyLedger.read(devices.folder / name / "state").steps

    def has_version(number: int) -> bool:
        found = [status and status.version.current for status in map(devices.status, ("ada", "bob"))]
        return all(version and version.is_stored and version.number == number for version in found)

    data = ("--data", str(HEART / "cleveland.csv"))
    does("swarm", "new", "ada", *data, "--epsilon", "3", "--public-schema", "-y", *LISTEN)
    change_setting(devices.folder / "ada" / "swarm.toml", "rounds", "interval_s", 0.2)
    devices.starts("ada", "run", "ada")
    devices.until(lambda: devices.status("ada"))
    ticket = devices.does("swarm", "ticket", "ada").stdout.strip()
    said = does("join", ticket, "bob", "--data", str(HEART / "budapest.csv"), "--epsilon", "1", "--no-run", *LISTEN)
    assert "Each record at this site gets ε = 1 " in said
    devices.starts("bob", "run", "bob")
    devices.until(lambda: steps_of("bob") >= 20)
    bob = devices.processes.pop("bob")
    os.killpg(bob.pid, signal.SIGKILL)
    bob.wait()
    devices.starts("bob", "run", "bob")
    devices.until(lambda: has_version(1))

    does("swarm", "set", "rounds.total", "130", "ada")
    devices.until(lambda: has_version(2))
    for name, budget in (("ada", 3), ("bob", 1)):
        privacy = devices.status(name).privacy
        assert (steps_of(name), privacy.is_spent) == (300, True)
        assert 0.99 * budget < privacy.epsilon <= budget
    does("swarm", "rollback", "1", "ada")
    devices.until(lambda: has_version(1))
    assert steps_of("ada") == steps_of("bob") == 300

    does("report", "ada", "--out", "report.html")
    assert "at most ε = 3 at δ = 1e-05, for each record" in (devices.folder / "report.html").read_text()
    does("export", "ada", "-o", "model")
    assert "not measured" in (devices.folder / "model" / "README.md").read_text()
    assert "accuracy 0." in does("evaluate", "bob", str(HEART / "test.csv"))
    assert "count of this device's starts" not in devices.log("ada")
