"""A scenario in real containers, on an engine of the test's own: what befalls them, and that nothing is left."""

import os
import subprocess
from pathlib import Path

import pytest

from netsim.emulation import command
from netsim.results.run_folder import read_run
from tests.netsim.containers.plug_in import halfway  # noqa: F401  a fixture
from tests.netsim.emulation.scenarios import behind, happening, small

pytestmark = pytest.mark.processes
LATENCY = "[links]\nlatency_s = { name = 'constant', value = 0.01 }\n"
ALONE = happening("{ name = 'partition', shares = [0.34, 0.33, 0.33] }")
NAT = behind("symmetric", "peer-0002")
CRASH = happening("{ name = 'crash', who = { name = 'listed', peers = ['peer-0001'] } }", "at_round = 3")


@pytest.mark.usefixtures("docker", "halfway")
def test_a_partition_and_a_crash_in_containers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last one is behind a NAT, so it reaches the others only through its router. The rule is a plug-in."""
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)

    def listed(*what: str) -> list[str]:
        return subprocess.run(["docker", *what], capture_output=True, text=True, check=True).stdout.split()

    networks = listed("network", "ls", "--quiet")
    settings = ("rounds.total=6", "rounds.deadline_s=1.0", "method.mixer=halfway", "twins=false")
    arguments = ["--in", "compose", "--out", str(tmp_path / "runs"), *(f"--set={setting}" for setting in settings)]
    command.emulate([str(small(tmp_path, LATENCY + NAT + ALONE + CRASH)), *arguments], standalone_mode=False)
    (folder,) = (tmp_path / "runs").iterdir()
    run = read_run(folder)
    assert run.record.outcome.reason == "rounds"
    assert [event.name for event in run.record.events] == ["partition", "crash"]
    assert "daemons_died" not in run.record.counters
    last = run.totals[-1]
    assert (last.num_alive, last.round_min) == (2, 6)
    assert last.consensus is not None
    assert last.consensus > 1e-6, "three that exchange with each other end with one model"
    assert listed("ps", "--all", "--quiet") == listed("images", "--quiet") == []
    assert listed("network", "ls", "--quiet") == networks
