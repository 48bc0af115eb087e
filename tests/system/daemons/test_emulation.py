"""A scenario with real daemons as processes: what befalls them, what is left, and what an interrupt leaves."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import ANY, Mock, call, create_autospec

import msgspec
import pytest

from netsim.emulation import command
from netsim.emulation.measures import LiveRecorder
from netsim.emulation.run import Emulation
from netsim.emulation.stage import LivePeer
from netsim.experiments.report.page import write_report
from netsim.results.run_folder import read_run
from netsim.results.twins import with_twin
from netsim.scenario.reading import read_scenario
from netsim.virtual.run import run_scenario
from peer.control.client import NoAnswerError, http_get
from peer.status.device import Status
from tests.netsim.emulation.scenarios import happening, of_a_team, small
from tests.netsim.experiments.inline import leave_out_plots
from tests.waiting import is_alive

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
GUARD_S = 240.0
BEFALLS = happening("{ name = 'crash', who = { name = 'listed', peers = ['peer-0001'] }, for_s = 0.5 }") + happening(
    "{ name = 'freeze', who = { name = 'listed', peers = ['peer-0002'] }, for_s = 1.5 }", "at_round = 3"
)


def test_one_file_live_and_simulated_on_one_page(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    path = of_a_team(tmp_path, f"{BEFALLS}\n[measure]\ntrained = true\n")
    calls = Mock()
    for owner, name in ((LivePeer, "signal_trainer"), (LiveRecorder, "measure")):
        spy = create_autospec(getattr(owner, name), side_effect=getattr(owner, name))
        calls.attach_mock(spy, name)
        monkeypatch.setattr(owner, name, spy)
    over = Emulation._over  # on a busy machine, the rounds may end before the crashed peer is back
    monkeypatch.setattr(Emulation, "_over", lambda run, *state: "" if len(run.queue) else over(run, *state))
    command.emulate([str(path), "--set=twins=false", "--out", str(tmp_path / "live")], standalone_mode=False)
    order = calls.mock_calls  # peers that train during the first measurement would pass their events
    assert order.index(call.measure(ANY, 0.0)) < order.index(call.signal_trainer(ANY, signal.SIGCONT))
    printed = capsys.readouterr().out
    assert "latencies are ignored" in printed
    (folder,) = (tmp_path / "live").iterdir()
    live, scenario = read_run(folder), read_scenario(path)
    run_scenario(scenario, 1, tmp_path / "simulated")
    simulated = read_run(tmp_path / "simulated")

    assert live.record.live is not None
    (back,) = live.record.live.returns
    assert back.online_s is not None
    assert back.online_s > back.planned_s
    assert f"{back.online_s:.1f} s" in printed
    assert all(row.num_alive == 2 for row in live.totals if back.planned_s < row.at_s < back.online_s)
    assert simulated.record.live is None
    assert live.record.scenario_hash == simulated.record.scenario_hash
    assert live.record.outcome.reason == "rounds"
    assert [(event.name, event.peers) for event in live.record.events] == [("crash", [1]), ("freeze", [2])]
    assert (live.record.counters["crashes"], live.record.counters["arrivals"]) == (1, 4)
    assert "daemons_died" not in live.record.counters
    assert [peer.samples for peer in live.record.peers] == [peer.samples for peer in simulated.record.peers]
    for run in (live, simulated):
        first, last = run.totals[0], run.totals[-1]
        assert (last.num_alive, last.round_min) == (3, 12)
        assert first.accuracy_mean is not None
        assert last.accuracy_mean is not None
        assert first.accuracy_mean < 0.8
        assert last.accuracy_mean > 0.85
        assert last.accuracy_trained is not None
        assert last.accuracy_trained > 0.5
    assert live.peers().column_names == simulated.peers().column_names
    assert (folder / "daemons" / "0001" / "daemon.log").stat().st_size > 0

    write_report([folder], tmp_path / "live.html")
    leave_out_plots(monkeypatch)
    write_report([folder, tmp_path / "simulated"], tmp_path / "both.html")
    page = (tmp_path / "both.html").read_text()
    assert "processes" in page
    assert "virtual time" in page


def test_an_event_that_misses_its_round_is_reported(tmp_path, capsys, monkeypatch):
    look = LivePeer.look

    def miss_rounds(device):
        look(device)
        device.round = 12 if device.round >= 12 else 0

    monkeypatch.setattr(LivePeer, "look", miss_rounds)
    slow = "{ name = 'slow-down', who = { name = 'listed', peers = ['peer-0001'] }, factor = 1.0 }"
    path = small(tmp_path, happening(slow, "at_round = 2") + happening(slow, "at_round = 12"))
    command.emulate([str(path), "--set=peers.count=2", "--out", str(tmp_path / "live")], standalone_mode=False)
    (folder,) = (tmp_path / "live").glob("small-*")
    assert with_twin(read_run(folder)).comparison is not None
    swarms = [path.read_text() for path in (tmp_path / "live").rglob("0000/swarm.toml")]
    assert swarms == [swarms[0]] * 2, "the twin has the same swarm, and so the same first weights"
    assert "the event for round 2 came in round 12" in capsys.readouterr().out
    assert read_run(folder).record.counters["events_late"] == 1


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """Control sockets have short paths."""
    with tempfile.TemporaryDirectory(prefix="m") as folder:
        yield Path(folder)


def statuses(folder: Path) -> list[Status]:
    found = []
    for socket in sorted(folder.glob("murmuration-*/*/control.sock")):
        try:
            found.append(msgspec.json.decode(http_get(socket, "/status"), type=Status))
        except NoAnswerError, msgspec.DecodeError:
            return []
    return found


def test_an_interrupt_ends_all_daemons_and_keeps_what_there_is(tmp_path: Path, short_folder: Path) -> None:
    """One of them was killed before, by somebody else: that is told, and the other went on."""
    out = tmp_path / "runs"
    settings = ("peers.count=2", "rounds.total=0", "stop.time_s=900")
    arguments = ["emulate", str(small(tmp_path)), "--out", str(out), *(f"--set={setting}" for setting in settings)]
    emulating = subprocess.Popen(
        [sys.executable, "-m", "peer.cli.main", *arguments], env={**os.environ, "TMPDIR": str(short_folder)}
    )
    deadline = time.monotonic() + GUARD_S

    def measured() -> str:
        return "".join(totals.read_text() for totals in out.glob("*.part/totals.jsonl"))

    while '"num_alive":2' not in measured() or len(found := statuses(short_folder)) < 2:
        assert time.monotonic() < deadline
        assert emulating.poll() is None
        time.sleep(0.1)
    os.kill(found[1].pid, signal.SIGKILL)
    while '"num_alive":1' not in measured():
        assert time.monotonic() < deadline
        time.sleep(0.1)
    emulating.send_signal(signal.SIGINT)
    assert emulating.wait(GUARD_S) == 130
    for status in found:
        assert not is_alive(status.pid)
        assert status.trainer.pid is not None
        while is_alive(status.trainer.pid):  # the killed daemon's ends by itself
            assert time.monotonic() < deadline
            time.sleep(0.1)
    (folder,) = out.iterdir()
    record = read_run(folder).record
    assert record.outcome.reason == "interrupt"
    assert [(event.name, event.peers) for event in record.events] == [("died", [1])]
    assert list(short_folder.iterdir()) == []
