"""Events applied to daemons, and the CPU throttle."""

import signal
import subprocess
import sys
import time
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import psutil
import pytest

from netsim.emulation.backends import LoopbackBackend, NamespaceBackend, links_of, plan_of
from netsim.emulation.campaign import progress_of
from netsim.emulation.population import SAMPLES, LivePopulation
from netsim.emulation.stage import EmulatedWorld, LivePeer
from netsim.local_swarm import LocalDaemon, SwarmError
from netsim.namespaces.cables import CableProcess
from netsim.namespaces.lab import LabNetwork
from netsim.scenario.reading import read_scenario
from netsim.virtual.event_queue import EventQueue
from peer.config.reading import read_peer_file
from peer.identity import Identity
from peer.status.device import Status, TrainerStatus
from tests.netsim.emulation.scenarios import behind, small
from tests.waiting import GUARD_S
from topology.registry import ComponentSpec


class Daemon(LocalDaemon):
    """Runs when it is told to, and answers at once; `said` is what was done to it."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.said: list[str] = []
        self.runs = self.fails = False
        self.state = "training"

    @property
    def is_running(self) -> bool:
        return self.runs

    def start(self) -> None:
        self.process = None
        self.said.append("start")
        self.runs = not self.fails

    def cut_power(self) -> None:
        self.said.append("cut power")
        self.runs = False

    def ask_to_stop(self) -> None:
        self.said.append("stop")
        self.runs = False

    def freeze(self) -> None:
        self.said.append("freeze")

    def thaw(self) -> None:
        self.said.append("thaw")

    def signal_trainer(self, pid: int, number: signal.Signals) -> None:
        self.said.append(f"{number.name} to trainer {pid}")

    def status(self) -> Status | None:
        address = f"/ip4/127.0.0.1/tcp/{4000 + self.index}/p2p/{self.peer_id}"
        events = {"models_mixed": 2}
        known: dict[str, Any] = {
            "swarm": "",
            "swarm_id": "",
            "agent": "",
            "pid": 1,
            "uptime_s": 1.0,
            "state": self.state,
        }
        trainer = TrainerStatus(pid=1)
        return Status(
            peer=self.peer_id, addresses=(address,), events=events, bytes_out=10, round=3, trainer=trainer, **known
        )


@pytest.fixture
def devices(tmp_path: Path) -> list[LivePeer]:
    made = []
    for peer in range(3):
        (tmp_path / str(peer)).mkdir()
        identity = Identity(bytes([peer]) * 32)
        made.append(LivePeer(Daemon(peer, tmp_path / str(peer), identity.peer_id)))
    return made


@pytest.fixture
def stage(devices: list[LivePeer], tmp_path: Path) -> EmulatedWorld:
    return EmulatedWorld(LivePopulation(read_scenario(small(tmp_path)), 1), devices, LoopbackBackend(), EventQueue())


def said(devices: list[LivePeer]) -> list[list[str]]:
    found = []
    for device in devices:
        assert isinstance(device.daemon, Daemon)
        found.append(device.daemon.said)
    return found


def test_who_comes_is_told_of_those_who_run(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    stage.start([0, 1, 1])
    devices[1].look()
    stage.start([2])
    told = [len(read_peer_file(device.daemon.folder / "peer.toml").swarm.bootstrap) for device in devices]
    assert told == [0, 1, 2]
    assert said(devices) == [["start"], ["start"], ["start"]]
    assert stage.online() == [0, 1, 2]


def test_behind_nats_everybody_is_told_of_public_peers(devices: list[LivePeer], tmp_path: Path) -> None:
    """Also of those that are about to start: no other address leads anywhere."""
    population = LivePopulation(read_scenario(small(tmp_path, behind("restricted", "peer-0000"))), 1)
    links = links_of(population)
    backend = NamespaceBackend(LabNetwork(plan_of(population, links), {}, CableProcess((), 1)), links)
    EmulatedWorld(population, devices, backend, EventQueue()).start([0, 1, 2])
    one, two = (f"/ip4/25.{line}.0.10/tcp/4001/p2p/{devices[line - 1].daemon.peer_id}" for line in (2, 3))
    files = [read_peer_file(device.daemon.folder / "peer.toml") for device in devices]
    assert [file.swarm.bootstrap for file in files] == [(one, two), (two,), (one,)]
    assert files[0].net.listen == ("/ip4/192.168.1.10/tcp/4001",)


def test_going_with_and_without_a_word(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    stage.start([0, 1, 2])
    stage.crash([0, 0])
    stage.leave([1])
    stage.start([0])
    assert said(devices) == [["start", "cut power", "start"], ["start", "stop"], ["start"]]
    assert stage.online() == [0, 2]
    assert stage.counters == {"arrivals": 4, "crashes": 1, "departures": 1}


def test_counts_of_earlier_lives_stay(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    stage.start([0])
    devices[0].look()
    stage.crash([0])
    assert devices[0].counts["bytes_out"] == 10
    stage.start([0])
    devices[0].look()
    assert (devices[0].counts["bytes_out"], devices[0].counts["models_mixed"], devices[0].round) == (20, 4, 3)


def test_a_daemon_that_does_not_start_is_told_with_its_last_words(
    stage: EmulatedWorld, devices: list[LivePeer]
) -> None:
    assert isinstance(devices[0].daemon, Daemon)
    devices[0].daemon.fails = True
    devices[0].daemon.log_path.write_text("no port\n")
    devices[0].daemon.status = lambda: None  # type: ignore[method-assign]  # it answers nobody
    stage.start([0])
    with pytest.raises(SwarmError, match="no port"):
        stage.start([1])


def test_a_frozen_peer_is_there_and_not_asked(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    stage.start([0])
    stage.freeze([0, 1])
    devices[0].look()
    assert devices[0].status is None
    assert stage.online() == [0]
    stage.thaw([0, 1])
    devices[0].look()
    assert devices[0].status is not None
    assert said(devices)[0] == ["start", "freeze", "thaw"]


def test_lost_data_are_lost_on_the_disk(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    stage.start([1])
    devices[1].look()
    (devices[1].daemon.folder / SAMPLES).write_text("1\n2\n")
    stage.forget_data([1])
    assert (devices[1].daemon.folder / SAMPLES).read_text() == ""
    assert said(devices)[1] == ["start", "SIGKILL to trainer 1"]


def test_who_is_slowed_down_is_signalled_where_it_runs(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    """In a container the trainer has another number than on this machine, where that one may be anybody's."""
    sent: SimpleQueue[tuple[int, signal.Signals]] = SimpleQueue()
    devices[0].daemon.signal_trainer = lambda *signalled: sent.put(signalled)  # type: ignore[method-assign]
    stage.start([0])
    devices[0].look()
    stage.slow([0], 4.0)
    assert [sent.get(timeout=GUARD_S) for _ in range(2)] == [(1, signal.SIGSTOP), (1, signal.SIGCONT)]
    stage.close()


def test_brakes_do_not_wake_a_frozen_peer(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    stage.start([0])
    devices[0].look()
    trainer = devices[0].trainer
    assert trainer is not None
    trainer(signal.SIGSTOP)
    stage.freeze([0])
    trainer(signal.SIGCONT)
    assert said(devices)[0] == ["start", "SIGSTOP to trainer 1", "freeze"]
    stage.thaw([0])
    assert said(devices)[0][3:] == ["thaw", "SIGCONT to trainer 1"]


def test_targets_are_hit_among_those_who_are_there(stage: EmulatedWorld) -> None:
    stage.start([0, 2])
    assert stage.choose(ComponentSpec("random", {"share": 1.0}), 0) == (0, 2)
    assert stage.choose(ComponentSpec("random", {"share": 1.0}), 0, among=[1]) == (1,)
    assert sorted(peer for part in stage.split("random", [0.5, 0.5], 0) for peer in part) == [0, 1, 2]


PARENT = "import subprocess, sys; print(subprocess.Popen(['sleep', '600']).pid, flush=True); sys.stdin.read()"


def wait_for(process: psutil.Process, status: str) -> None:
    """Wait until a signal has come through."""
    deadline = time.monotonic() + GUARD_S
    while process.status() != status:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_frozen_peer_that_is_killed_leaves_nothing_behind(tmp_path: Path) -> None:
    daemon = LocalDaemon(0, tmp_path, "id")
    daemon.process = subprocess.Popen([sys.executable, "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert daemon.process.stdout is not None
    trainer = psutil.Process(int(daemon.process.stdout.readline()))
    device = LivePeer(daemon)
    device.freeze()
    wait_for(trainer, psutil.STATUS_STOPPED)
    device.kill()
    assert not daemon.is_running
    psutil.wait_procs([trainer], timeout=GUARD_S)
    assert not trainer.is_running() or trainer.status() == psutil.STATUS_ZOMBIE
    for pipe in (daemon.process.stdin, daemon.process.stdout):
        assert pipe is not None
        pipe.close()


def test_a_returning_peer_is_online_only_when_it_takes_part(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    def poll(now_s: float) -> list[bool]:
        for device in devices:
            device.look()
        stage.note_returns(now_s)
        return [device.is_online for device in devices]

    stage.start([0, 1, 2])
    stage.has_begun = True
    stage.crash([1, 2])
    stage.start([1, 2])
    for device in devices[1:]:
        device.daemon.state = "starting"
    assert poll(1.0) == [True, False, False]
    assert stage.online() == [0, 1, 2], "events choose by the plan"
    devices[1].daemon.state = "training"
    assert poll(7.0) == poll(8.0) == [True, True, False]
    assert [(one.peer, one.online_s) for one in stage.returns] == [(1, 7.0), (2, None)]


def test_the_progress_shows_an_event_until_its_end(stage: EmulatedWorld) -> None:
    stage.note("crash", "1 peer crashes", for_s=30.0)
    assert [stage.current_event(now_s) for now_s in (29.0, 31.0)] == ["1 peer crashes", ""]
    stage.note("heal", "it heals")
    assert [stage.current_event(now_s) for now_s in (1.0, 29.0)] == ["it heals", ""]


def test_the_progress_line_counts_only_running_peers(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    assert progress_of(devices) == "0 online"
    stage.start([0, 1, 2])
    for device in devices:
        device.look()
    stage.crash([0])
    stage.freeze([1])
    devices[2].round = 9
    assert progress_of(devices) == "1 online, rounds 9 to 9"


def test_a_peer_that_returns_at_once_waits_for_its_old_daemon(stage: EmulatedWorld, devices: list[LivePeer]) -> None:
    daemon = devices[0].daemon
    assert isinstance(daemon, Daemon)
    stage.start([0])
    stage.leave([0])
    daemon.runs = True  # it is still saving
    stage.start([0])
    devices[0].look()
    assert (daemon.said, devices[0].status) == (["start", "stop"], None)
    daemon.runs = False
    assert not devices[0].has_died
    stage.start([1])  # it needs the first one's address
    assert daemon.said == ["start", "stop", "start"]
