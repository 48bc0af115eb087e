"""Real daemons as real processes on loopback: they learn, are killed, come back, are stopped."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from netsim.local_swarm import LocalDaemon, LocalSwarm, round_lines
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.store.snapshots import SnapshotStore
from tests.processes.whole_run import is_done, until, until_done
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from tests.waiting import is_alive
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes


def swarm_file(rounds: int, start_members: int, deadline_s: float, method: MethodSettings) -> SwarmFile:
    return SwarmFile(
        name="processes",
        task=ComponentSpec("digits-mlp", {"hidden": 8}),
        topology=ComponentSpec("complete"),
        method=method,
        rounds=RoundSettings(total=rounds, start_members=start_members, quorum=1.0, deadline_s=deadline_s),
        membership=MembershipSettings(probe_interval_s=0.5, probe_timeout_s=0.25),
    )


@pytest.fixture
def make_swarm(tmp_path: Path) -> Iterator[Callable[..., LocalSwarm]]:
    swarms = []

    def make(
        num_peers: int, *, rounds: int, deadline_s: float = 1.0, method: MethodSettings | None = None
    ) -> LocalSwarm:
        file = swarm_file(rounds, num_peers, deadline_s, method or MethodSettings())
        swarm = LocalSwarm(tmp_path / "peers", file, num_peers, data=DataSettings())
        swarms.append(swarm)
        return swarm

    yield make
    for swarm in swarms:
        swarm.kill_all()


def round_of(daemon: LocalDaemon) -> int:
    status = daemon.status()
    return status.round if status is not None else -1


@pytest.mark.usefixtures("forked_commands")
def test_killed_daemon_resumes_from_what_it_saved_and_catches_up(make_swarm: Callable[..., LocalSwarm]) -> None:
    swarm = make_swarm(3, rounds=400)
    swarm.start()
    victim, *others = reversed(swarm.daemons)
    until(lambda: round_of(victim) >= 5, swarm)
    saved = victim.status()
    assert saved is not None
    assert saved.saved.round is not None
    worker = saved.trainer.pid
    victim.kill()
    assert worker is not None
    until(lambda: not is_alive(worker), swarm)  # kill -9 of the daemon leaves no orphan

    before = max(round_of(daemon) for daemon in others)
    until(lambda: min(round_of(daemon) for daemon in others) >= before + 10, swarm)
    victim.start()
    until(lambda: len(events(victim, "trainer_ready")) == 2, swarm)
    ready = events(victim, "trainer_ready")[-1]
    assert ready["resumed"]
    assert ready["round"] >= saved.saved.round, "what was reported as saved was there"

    def is_level() -> bool:
        status = victim.status()
        return status is not None and status.num_neighbours_linked == 2 and status.round >= round_of(others[0]) - 3

    until(is_level, swarm)
    swarm.stop(timeout_s=GUARD_S)
    assert [daemon.process.returncode for daemon in swarm.daemons if daemon.process] == [0, 0, 0]
    assert all("Traceback" not in daemon.log_path.read_text() for daemon in swarm.daemons)


@pytest.mark.usefixtures("forked_commands")
def test_finished_swarm_is_done_again_after_a_restart_and_teaches_a_latecomer(
    make_swarm: Callable[..., LocalSwarm],
) -> None:
    swarm = make_swarm(3, rounds=6, deadline_s=GUARD_S)  # so that every mix is of all three: they end with one model
    swarm.start()
    until_done(swarm.daemons, swarm)
    for daemon in swarm.daemons:
        assert [line["round"] for line in round_lines(daemon.log_path)] == list(range(6))
    latecomer = swarm.daemons[2]
    latecomer.kill()
    forget_training(latecomer)
    swarm.daemons[1].kill()
    swarm.daemons[1].start()
    until(lambda: is_done(swarm.daemons[1]), swarm)
    latecomer.start()
    until(lambda: is_done(latecomer), swarm)
    assert list(round_lines(latecomer.log_path))[-1]["num_mixed"] >= 1
    taught, teacher = latecomer.status(), swarm.daemons[0].status()
    assert taught is not None
    assert teacher is not None
    assert taught.accuracy_mixed == pytest.approx(teacher.accuracy_mixed, abs=0.01), "the swarm's model, in one mix"


@pytest.mark.slow
def test_first_interrupt_saves_and_second_ends_at_once(make_swarm: Callable[..., LocalSwarm]) -> None:
    swarm = make_swarm(1, rounds=0)
    (daemon,) = swarm.daemons
    daemon.start()
    until(lambda: round_of(daemon) >= 1, swarm)
    assert daemon.process is not None
    daemon.process.send_signal(signal.SIGINT)
    assert daemon.process.wait(GUARD_S) == 0
    checkpoint = SnapshotStore(daemon.folder / "state" / "snapshots", max_bytes=10**9).newest_intact("checkpoint")
    assert checkpoint is not None
    assert checkpoint.header.round >= 1

    daemon.start()
    until(lambda: len(events(daemon, "trainer_ready")) == 2, swarm)
    assert round_of(daemon) >= checkpoint.header.round
    status = daemon.status()
    assert status is not None
    assert status.trainer.pid is not None
    os.kill(status.trainer.pid, signal.SIGSTOP)  # saving would wait for it
    daemon.process.send_signal(signal.SIGINT)
    until(lambda: '"stopping"' in daemon.log_path.read_text().splitlines()[-1], swarm)
    daemon.process.send_signal(signal.SIGINT)
    assert daemon.process.wait(GUARD_S) == 130
    os.kill(status.trainer.pid, signal.SIGCONT)
    until(lambda: not is_alive(status.trainer.pid), swarm)  # type: ignore[arg-type]  # asserted above


@pytest.mark.usefixtures("forked_commands")
def test_trainer_that_is_killed_is_replaced_and_shown(make_swarm: Callable[..., LocalSwarm]) -> None:
    swarm = make_swarm(1, rounds=0)
    (daemon,) = swarm.daemons
    daemon.start()
    until(lambda: round_of(daemon) >= 1, swarm)
    status = daemon.status()
    assert status is not None
    assert status.trainer.pid is not None
    before = status.round
    os.kill(status.trainer.pid, signal.SIGKILL)

    def is_replaced() -> bool:
        now = daemon.status()
        return now is not None and now.trainer.restarts == 1 and now.round > before

    until(is_replaced, swarm)
    now = daemon.status()
    assert now is not None
    assert "signal 9" in now.trainer.last_error
    assert now.pid == status.pid


@pytest.mark.usefixtures("forked_commands")
def test_relay_without_trainer_introduces_peers_to_each_other(make_swarm: Callable[..., LocalSwarm]) -> None:
    swarm = make_swarm(3, rounds=3)
    relay = swarm.daemons[0]
    settings = relay.folder / "peer.toml"
    settings.write_text(settings.read_text().replace("#enabled = true", "enabled = false"))
    for daemon in swarm.daemons:
        path = daemon.folder / "swarm.toml"
        path.write_text(path.read_text().replace("start_members = 3", "start_members = 2"))
    swarm.start()
    until_done(swarm.daemons[1:], swarm)
    status = relay.status()
    assert status is not None
    assert (status.state, status.trainer.state, status.num_members) == ("relay", "off", 3)
    learner = swarm.daemons[1].status()
    assert learner is not None
    assert [row.peer for row in learner.neighbours] == [swarm.daemons[2].peer_id]


@pytest.mark.slow
@pytest.mark.usefixtures("forked_commands")
def test_daemons_run_a_whole_method(make_swarm: Callable[..., LocalSwarm]) -> None:
    """Sharpness-aware steps, a robust rule behind a pre-aggregation, an outer optimizer: one line each in the file."""
    method = MethodSettings(
        step=ComponentSpec("sam", {"lr": 0.2, "momentum": 0.5}),
        mixer=ComponentSpec("premixed", {"pre": [{"name": "nnm", "f": 1}], "rule": {"name": "geometric-median"}}),
        outer=ComponentSpec("slowmo", {"momentum": 0.3}),
    )
    swarm = make_swarm(4, rounds=15, deadline_s=GUARD_S, method=method)
    swarm.start()
    until_done(swarm.daemons, swarm)
    for daemon in swarm.daemons:
        lines = list(round_lines(daemon.log_path))
        linked = [line for line in lines[:-1] if line["num_expected"] == 3]  # a round can begin before all links are up
        assert len(linked) >= 10
        assert all(line["num_mixed"] == 3 for line in linked)
        assert lines[-1]["accuracy_mixed"] > 0.8
    swarm.stop(timeout_s=GUARD_S)
    assert all("Traceback" not in daemon.log_path.read_text() for daemon in swarm.daemons)


@pytest.mark.usefixtures("forked_commands")
def test_two_daemons_cannot_share_a_folder(make_swarm: Callable[..., LocalSwarm]) -> None:
    swarm = make_swarm(1, rounds=0)
    (daemon,) = swarm.daemons
    daemon.start()
    until(lambda: daemon.status() is not None, swarm)
    second = subprocess.run(
        [sys.executable, "-m", "peer.cli.main", "run", str(daemon.folder)],
        capture_output=True,
        text=True,
        timeout=GUARD_S,
        check=False,
    )
    assert second.returncode == 1  # a service tries again, and takes over once the first daemon has ended
    assert len(second.stderr.splitlines()) == 1
    assert " is already running (pid " in second.stderr
    assert daemon.status() is not None


def events(daemon: LocalDaemon, name: str) -> list[dict[str, object]]:
    lines = (json.loads(line) for line in daemon.log_path.read_text().splitlines() if line.startswith("{"))
    return [line for line in lines if line.get("event") == name]


def forget_training(daemon: LocalDaemon) -> None:
    for file in (daemon.folder / "state" / "snapshots").iterdir():
        file.unlink()
