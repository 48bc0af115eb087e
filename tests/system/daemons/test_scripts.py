"""Real daemons that run the example scripts, each on other data."""

from __future__ import annotations

import importlib.util
import os
import signal
import time
from pathlib import Path

import msgspec
import pytest

from netsim.local_swarm import LocalDaemon, LocalSwarm, log_events
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from tests.processes.whole_run import is_done, until
from tests.waiting import OTHERS_GUARD_S
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.slow]
EXAMPLES = Path(__file__).parents[3] / "examples"
WINE = EXAMPLES / "wine"
ROUNDS = 60

FILE = SwarmFile(
    name="wine",
    task=ComponentSpec("script"),
    topology=ComponentSpec("complete"),
    method=MethodSettings(local_steps=10, selector=ComponentSpec("trained")),
    rounds=RoundSettings(total=ROUNDS, start_members=3, quorum=1.0, deadline_s=60.0),
)


def test_scripts_train_one_model_though_one_is_killed(tmp_path: Path) -> None:
    """Each device lacks one of the three kinds of wine, and alone tells at most two of them apart."""
    with LocalSwarm(tmp_path / "peers", FILE, 3, data=DataSettings()) as swarm:
        for daemon, site in zip(swarm.daemons, ("north", "south", "west"), strict=True):
            train = str(EXAMPLES / "script" / "train.py")
            daemon.script = ("python", train, str(WINE / f"{site}.csv"), str(WINE / "test.csv"))
        swarm.start()
        victim = swarm.daemons[1]
        deadline = time.monotonic() + OTHERS_GUARD_S
        killed = None
        while not all(map(is_done, swarm.daemons)):
            assert time.monotonic() < deadline, "\n".join(daemon.log_tail(10) for daemon in swarm.daemons)
            status = victim.status()
            if killed is None and status is not None and status.round >= ROUNDS // 4 and status.trainer.pid:
                killed = status.trainer.pid
                os.kill(killed, signal.SIGKILL)
            time.sleep(0.05)
        ends = [daemon.status() for daemon in swarm.daemons]
    assert killed is not None
    assert "killed by signal 9" in victim.log_path.read_text()
    for end in ends:
        assert end is not None
        assert end.round == ROUNDS
        assert end.accuracy_mixed is not None
        assert end.accuracy_mixed >= 0.93


def printed_accuracies(daemon: LocalDaemon) -> list[float]:
    lines = (event["line"] for event in log_events(daemon.log_path, ("trainer_output",)))
    return [float(line.split()[1]) for line in lines if line.startswith("accuracy ")]


@pytest.mark.parametrize(
    ("library", "launcher"), [("accelerate", ("accelerate", "launch", "--cpu")), ("lightning", ("python",))]
)
def test_two_scripts_end_by_themselves_with_one_model(tmp_path: Path, library: str, launcher: tuple[str, ...]) -> None:
    """Each site lacks one of the three kinds of wine. The swarm has no last round."""
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    file = msgspec.structs.replace(FILE, rounds=RoundSettings(start_members=2, quorum=1.0, deadline_s=600.0))
    with LocalSwarm(tmp_path / "peers", file, 2, data=DataSettings()) as swarm:
        for daemon, site in zip(swarm.daemons, ("north", "south"), strict=True):
            paths = EXAMPLES / "script" / f"with_{library}.py", WINE / f"{site}.csv", WINE / "test.csv", tmp_path / site
            daemon.script = (*launcher, *map(str, paths))
        swarm.start()
        until(lambda: all(is_done(daemon) and printed_accuracies(daemon) for daemon in swarm.daemons), swarm)
    (north,), (south,) = map(printed_accuracies, swarm.daemons)
    assert north == south >= 0.9
    assert (tmp_path / "north").exists()
    assert not any("trainer_failed" in daemon.log_path.read_text() for daemon in swarm.daemons)
