"""The demo around the daemons: folders, logs, results, plot, verdict. `tests/system/daemons/test_demo.py` runs it."""

import io
import json
import signal
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from rich.console import Console

from netsim.demo import command
from netsim.demo import command as demo
from netsim.demo.alone import together
from netsim.demo.command import MARKER
from netsim.demo.digits import _last_statuses, plan_digits
from netsim.demo.results import PeerResult, Results, RoundLine, plot_curves, summary, write_results
from netsim.demo.run import DemoOptions, DemoRun
from netsim.local_swarm import LocalDaemon, LocalSwarm, round_lines
from peer.cli.main import exit_code_of
from peer.config.peer_file import DataSettings
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import swarm_id
from peer.errors import ConfigError
from peer.identity import Identity
from peer.planning.checks import check_components
from peer.status.device import State, Status
from tests.wording import mentions
from topology.registry import ComponentSpec

LINE = {
    "event": "round",
    "timestamp": "2026-01-01T00:00:00Z",
    "round": 3,
    "loss": None,
    "accuracy_local": 0.5,
    "accuracy_mixed": 0.6,
    "disagreement": 0.1,
    "num_mixed": 4,
    "num_expected": 4,
    "duration_s": 0.2,
    "level": "info",
}


def results(*, accuracy: float = 0.97, alone: float = 0.7, killed: bool = False, attack: str = "") -> Results:
    rounds = tuple(msgspec.convert(LINE | {"round": round}, RoundLine) for round in range(5))
    peers = tuple(PeerResult(f"peer-{i}", accuracy, alone, 1000, 2000, 1 + killed, rounds) for i in range(3))
    return Results(
        swarm=plan_digits(DemoOptions()).swarm,
        attack=ComponentSpec(attack) if attack else None,
        num_attackers=2 if attack else 0,
        seed=1,
        seconds=12.0,
        centralised=0.98,
        peers=peers,
        killed_peer="peer-2" if killed else "",
        killed_at_round=2 if killed else None,
        restarted_at_round=4 if killed else None,
    )


def text_of(what: object) -> str:
    console = Console(file=io.StringIO(), width=100)
    console.print(what)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def test_the_swarm_of_the_demo_can_be_run_with_few_and_many_peers() -> None:
    for num_peers in (2, 3, 8, 64):
        check_components(plan_digits(DemoOptions(num_devices=num_peers)).swarm, Path("swarm.toml"))


@pytest.mark.parametrize(("method", "pauses"), [("", False), ("monna", False), ("a2cid2", True)])
def test_the_digits_train_with_the_settings_of_swarm_new(method: str, pauses: bool, tmp_path: Path) -> None:
    assert exit_code_of(["swarm", "new", str(tmp_path), "-y", "--start-members", "8", "--method", method]) == 0
    users = read_swarm_file(tmp_path / "swarm.toml")
    swarm = plan_digits(DemoOptions(num_devices=8, method=method)).swarm
    assert swarm.method == msgspec.structs.replace(users.method, evaluate_local_every=1)
    assert (swarm.task, swarm.topology, swarm.protocol) == (users.task, users.topology, users.protocol)
    assert (swarm.rounds.interval_s > 0) == pauses, "exchanges in pairs need time"


def test_attackers_are_a_quarter_and_met_by_monna(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert exit_code_of(["demo", "--attack", "sing-flip"]) == 2
    assert exit_code_of(["demo", "--attack", "opt-alie"]) == 2

    monkeypatch.setattr(DemoRun, "started", lambda *_: signal.raise_signal(signal.SIGINT))
    assert exit_code_of(["demo", "--attack", "sign-flip", "--out", str(tmp_path)]) == 130
    peers = [read_peer_file(path) for path in sorted(tmp_path.glob("peers/*/peer.toml"))]
    assert read_swarm_file(peers[0].swarm.file).recipe == "monna"
    assert [peer.attack.attack for peer in peers] == [None] * 6 + [ComponentSpec("sign-flip")] * 2
    assert peers[7].attack.accomplices == (Identity.load(peers[6].identity.key).peer_id,)


def test_under_attack_the_verdict_is_about_honest_peers() -> None:
    text = text_of(summary(results(attack="sign-flip"), Path("out")))
    assert mentions(text, "2 that sent sign-flip: every honest … within 2 points")


def test_with_hostile_shares_all_honest_data_is_what_is_left(tmp_path: Path) -> None:
    shares = [DataSettings(of=4, index=index) for index in range(4)]
    swarm = plan_digits(DemoOptions()).swarm
    assert together(shares, swarm, tmp_path / "all") == DataSettings()
    honest = together(shares[:3], swarm, tmp_path / "honest")
    assert honest.samples is not None
    assert len(honest.samples.read_text().split()) == 975, "of 1300"


def test_round_lines_of_a_log_with_torn_and_foreign_lines(tmp_path: Path) -> None:
    log = tmp_path / "daemon.log"
    good = json.dumps(LINE)
    log.write_bytes(f'{good}\n{{"event": "other"}}\nwarning: x\n[1]\n\xff\n{good}\n{good[:40]}'.encode("latin-1"))
    assert [line["round"] for line in round_lines(log)] == [3, 3]
    assert msgspec.convert(next(round_lines(log)), RoundLine).loss is None


def test_results_are_written_whole(tmp_path: Path) -> None:
    write_results(results(), tmp_path / "results.json")
    document = json.loads((tmp_path / "results.json").read_text())
    assert document["swarm_id"] == swarm_id(results().swarm).hex()
    assert len(document["peers"]) == 3
    assert document["peers"][0]["rounds"][4]["accuracy_mixed"] == 0.6


@pytest.mark.parametrize("killed", [False, True])
def test_plot_is_a_picture(tmp_path: Path, killed: bool) -> None:
    plot_curves(results(killed=killed), tmp_path / "curves.png")
    assert (tmp_path / "curves.png").read_bytes().startswith(b"\x89PNG")


def test_summary_says_whether_the_target_was_reached() -> None:
    assert "Every peer is within 2 points" in text_of(summary(results(), Path("out")))
    missed = text_of(summary(results(accuracy=0.95), Path("out")))
    assert "NOT every peer" in missed
    assert "-3.0" in missed
    assert "killed in round 2" in text_of(summary(results(killed=True), Path("out")))


@pytest.mark.parametrize(
    ("outcome", "code"),
    [(results(), 0), (results(accuracy=0.95), 1), (results(accuracy=0.97, alone=0.975), 1)],
)
def test_exit_code_tells_the_verdict(
    outcome: Results, code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo, "run_on_digits", lambda *_: outcome)
    assert exit_code_of(["demo", "--out", str(tmp_path)]) == code


@pytest.mark.parametrize(("last_round", "state"), [(50, "done"), (7, "gathering")])
def test_a_slow_swarm_is_watched_while_it_progresses(
    last_round: int, state: State, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each round takes 200 s of a virtual clock."""
    slept: list[float] = []

    def status(daemon: LocalDaemon) -> Status:
        now: State = state if len(slept) >= last_round else "training"
        round = min(len(slept), last_round)
        return Status(peer=daemon.peer_id, swarm="", swarm_id="", agent="", pid=1, uptime_s=1, state=now, round=round)

    monkeypatch.setattr("netsim.demo.run.time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr("netsim.demo.results.time", SimpleNamespace(monotonic=lambda: 200.0 * len(slept)))
    monkeypatch.setattr(DemoRun, "check_alone", lambda *_, **__: None)
    monkeypatch.setattr(LocalDaemon, "status", status)
    monkeypatch.setattr(LocalDaemon, "is_running", True)
    options, printed = DemoOptions(num_devices=2), io.StringIO()
    console = Console(file=printed)
    swarm = LocalSwarm(tmp_path, plan_digits(options).swarm, 2, data=DataSettings())
    statuses = _last_statuses(DemoRun(swarm, ["a", "b"], options, console), console)
    assert [status.round for status in statuses.values()] == [last_round] * 2
    assert ("Stopped in round 7: no progress" in printed.getvalue()) == (state != "done")


def test_a_folder_that_is_not_ours_is_not_emptied(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    precious = tmp_path / "precious"
    precious.write_text("mine")
    assert exit_code_of(["demo", "--out", str(tmp_path)]) == 2
    assert exit_code_of(["demo", "--out", str(precious)]) == 2
    assert precious.read_text() == "mine"
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 2
    assert all("choose another folder with --out" in line for line in lines)


def test_our_own_folder_is_emptied(tmp_path: Path) -> None:
    out = tmp_path / "out"
    demo._prepare(out)
    (out / "old").write_text("old")
    demo._prepare(out)
    assert [path.name for path in out.iterdir()] == [MARKER]
    with pytest.raises(ConfigError):
        demo._prepare(tmp_path)


@pytest.mark.parametrize(
    "arguments", [["--peers", "1"], ["--rounds", "0"], ["--peers", "many"], ["--method", "a2cit"], ["--sed", "1"]]
)
def test_wrong_options(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["demo", *arguments]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert command.demo.name == "demo"
