"""Real daemons mix by the rule of `examples/rule`, with the traits that it declares."""

import hashlib
import os
from pathlib import Path

import pytest

from tests.netsim.unequal import LARGE, SMALL, write_sites
from tests.processes.devices import LISTEN, TICKET
from tests.third_party.test_package import RULE, installed_in
from tests.wording import mentions

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_sites_count_by_their_rows_under_a_plug_in(devices, monkeypatch):
    packages = devices.folder / "packages"
    packages.mkdir()
    monkeypatch.setenv("PYTHONPATH", str(installed_in(packages, RULE)), prepend=os.pathsep)
    large, small, *_ = map(str, write_sites(devices.folder))
    settings = ("--set", "method.mixer=damped", "--set", "rounds.interval_s=0.2", "--start-members", "2")
    devices.starts("a", "swarm", "new", "a", "--task", "task.py", "--data", large, *settings, "--run", "-y", *LISTEN)
    ticket = devices.printed("a", TICKET)
    trust = hashlib.sha256((devices.folder / "task.py").read_bytes()).hexdigest()
    devices.starts("b", "join", ticket, "b", "--data", small, "--trust", trust, "-y", *LISTEN)
    devices.until(lambda: (status := devices.status("b")) and status.round > 3 and len(status.weights) == 2)
    assert devices.status("b").weights[0].got == pytest.approx(LARGE / (LARGE + SMALL), abs=0.03)
    assert mentions(devices.does("status", "b").stdout, "'damped' … turns off the all-reduce")
    assert "libtorch" not in Path(f"/proc/{devices.processes['b'].pid}/maps").read_text()

    assert "weights by samples" in devices.does("swarm", "set", "method.mixer", "median", "a").stderr
    again = devices.does("swarm", "set", "method.mixer", "damped", "a")
    assert "mixer/damped/weighted" in again.stdout
    assert "weights by samples" not in again.stderr
