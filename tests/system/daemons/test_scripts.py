"""Real daemons that run the example scripts, the usual trainers and torchrun, each on other data."""

import os
import signal
import time
from pathlib import Path

import msgspec
import pytest
import torch

from netsim.local_swarm import LocalDaemon, LocalSwarm, log_events, round_lines
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.planning.plan import SwarmRequest, plan_swarm
from tests.processes.whole_run import is_done, until
from tests.system.daemons.test_team_models import SCRIPTS, running
from tests.system.gpu.test_scripts import free_port
from tests.waiting import OTHERS_GUARD_S
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes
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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "launcher"), [("accelerate", ("accelerate", "launch", "--cpu")), ("lightning", ("python",))]
)
def test_two_scripts_end_by_themselves_with_one_model(tmp_path: Path, library: str, launcher: tuple[str, ...]) -> None:
    """Each site lacks one of the three kinds of wine. The swarm has no last round."""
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


def fitted_file(num_members, **settings):
    """Return the settings of `swarm new`, with rounds that wait for all members."""
    changes = {"rounds.deadline_s": 600.0} | {f"method.{name}": value for name, value in settings.items()}
    request = SwarmRequest(name="team", task="script", settings=changes, start_members=num_members)
    return plan_swarm(request).founded_by("the first daemon", request).swarm


def printed(daemon: LocalDaemon, word: str) -> list[list[str]]:
    lines = (event["line"].split() for event in log_events(daemon.log_path, ("trainer_output",)))
    return [words[1:] for words in lines if words[:1] == [word]]


@pytest.mark.slow
def test_transformers_lightning_and_accelerate_train_one_model(tmp_path: Path) -> None:
    """The data of transformers move one weight, and those of the others move the second one."""
    commands = [
        ["env", f"OUT={tmp_path}", f"SITE={site}", "python", SCRIPTS / f"{library}_trainer.py"]
        for library, site in (("transformers", 0), ("lightning", 1), ("accelerate", 1))
    ]
    with running(tmp_path, commands, fitted_file(3)) as swarm:
        until(lambda: all(printed(daemon, "final") for daemon in swarm.daemons), swarm, every_s=0.5)
    (end,), *others = (printed(daemon, "final") for daemon in swarm.daemons)
    assert others == [[end], [end]]
    assert end[:3] == ["12", "12", "12"], "the steps of the loop, the optimizer and the schedule"
    with torch.random.fork_rng():
        torch.manual_seed(3)
        first_weights = torch.nn.Linear(2, 1).weight[0].tolist()
    assert all(float(weight) > first + 0.1 for weight, first in zip(end[3:], first_weights, strict=True))
    assert not any("trainer_failed" in daemon.log_path.read_text() for daemon in swarm.daemons)


@pytest.mark.slow
def test_two_ranks_and_a_member_train_in_channels_last_through_a_kill(tmp_path: Path, monkeypatch) -> None:
    """Each site has two of the four classes. Rank 1 is killed once, in the third round."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torchrun = ["torchrun", "--nproc-per-node", 2, "--master-addr", "127.0.0.1", "--master-port", free_port()]
    script = SCRIPTS / "channels_last.py"
    commands = [[*torchrun, script, 0, tmp_path], ["python", script, 1, tmp_path]]
    with running(tmp_path, commands, fitted_file(2)) as swarm:
        until(lambda: sum(len(printed(one, "accuracy")) for one in swarm.daemons) == 3, swarm, every_s=0.5)
    assert "Signal 9" in swarm.daemons[0].log_path.read_text()
    first, *others = (torch.load(tmp_path / name) for name in ("0-0.pt", "0-1.pt", "1-0.pt"))
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    assert all(float(accuracy) > 0.9 for daemon in swarm.daemons for (accuracy,) in printed(daemon, "accuracy"))


@pytest.mark.slow
def test_four_large_scripts_in_groups_of_two_begin_and_end_with_one_model(tmp_path: Path) -> None:
    """One script trains much longer, and a site meets it only inside the sum of another."""
    commands = [["python", SCRIPTS / "wide.py", steps] for steps in (2, 2, 2, 7)]
    with running(tmp_path, commands, fitted_file(4, pairs_from=1_000_000)) as swarm:
        until(lambda: all(printed(daemon, "final") for daemon in swarm.daemons), swarm, every_s=0.5)
    for word in ("first", "final"):
        assert len({digest for daemon in swarm.daemons for (digest,) in printed(daemon, word)}) == 1
    for daemon in swarm.daemons:
        assert {line["num_mixed"] for line in round_lines(daemon.log_path)} == {2}


@pytest.mark.slow
def test_two_ranks_and_a_member_train_during_the_exchange_through_a_kill(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torchrun = ["torchrun", "--nproc-per-node", 2, "--master-addr", "127.0.0.1", "--master-port", free_port()]
    script = SCRIPTS / "channels_last.py"
    commands = [[*torchrun, script, 0, tmp_path], ["python", script, 1, tmp_path]]
    with running(tmp_path, commands, fitted_file(2, pieces=True, codec={"name": "half"})) as swarm:
        until(lambda: sum(len(printed(one, "accuracy")) for one in swarm.daemons) == 3, swarm, every_s=0.5)
        assert any(one.name == "method.pieces" and one for one in swarm.daemons[1].status().features)
    assert "Signal 9" in swarm.daemons[0].log_path.read_text()
    first, *others = (torch.load(tmp_path / name) for name in ("0-0.pt", "0-1.pt", "1-0.pt"))
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    assert all(float(accuracy) > 0.9 for daemon in swarm.daemons for (accuracy,) in printed(daemon, "accuracy"))
