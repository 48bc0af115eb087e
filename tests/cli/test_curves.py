"""`murmuration curves` with the real trackers. They work in local folders, and their telemetry is off."""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio

from peer.cli import curves
from peer.cli.main import exit_code_of
from peer.control.client import NoDaemonError
from peer.monitoring.metrics_history import Figures, MetricsHistory
from peer.monitoring.trackers import CurveRow, Tracker
from peer.status.device import DataStatus, Status
from peer.status.history import Point, Points, Since

STATUS = Status(
    peer="12D3KooWabcdefgh",
    name="../ward 'A'@host",
    swarm="heart",
    swarm_id="ab" * 32,
    agent="",
    pid=1,
    uptime_s=1.0,
    state="training",
    metric="R²",
    data=DataStatus(samples=90),
)


def points_of(rounds: int) -> list[Point]:
    return [Point(at_s=1000 + n, round=n, accuracy=n / 8, loss=8.0 - n, samples=90) for n in range(rounds + 1)]


def serve(monkeypatch: pytest.MonkeyPatch, points: list[Point]) -> None:
    """Answer as a daemon with this history."""

    def history(_socket: Path, _path: str, request: bytes) -> bytes:
        since = msgspec.json.decode(request, type=Since).round
        return msgspec.json.encode(Points(tuple(point for point in points if point.round >= since)))

    monkeypatch.setattr("peer.control.client.http_get", lambda *_: msgspec.json.encode(STATUS))
    monkeypatch.setattr("peer.control.client.http_post", history)


def scalars_in(folder: Path) -> dict[str, list[tuple[int, float]]]:
    from tensorboardX.proto.event_pb2 import Event

    found: dict[str, list[tuple[int, float]]] = {}
    data = b"".join(path.read_bytes() for path in sorted(folder.glob("*/events.*")))
    while data:  # length, its checksum, an event, its checksum
        size = int.from_bytes(data[:8], "little")
        event, data = Event.FromString(data[12 : 12 + size]), data[size + 16 :]
        for value in event.summary.value:
            found.setdefault(value.tag, []).append((event.step, value.simple_value))
    return found


@pytest.fixture
def device(tmp_path: Path) -> str:
    (tmp_path / "peer.toml").touch()
    return str(tmp_path)


def test_tensorboard_has_each_round_while_the_command_runs(device, tmp_path, monkeypatch):
    points, events, seen = points_of(2), tmp_path / "events", []
    serve(monkeypatch, points)

    def next_round(_seconds: float) -> None:
        seen.append(scalars_in(events)["train/loss"][-1])
        if len(seen) == 3:
            raise KeyboardInterrupt
        points[:] = points_of(len(points))

    monkeypatch.setattr(curves, "time", SimpleNamespace(sleep=next_round, monotonic=lambda: 0.0))
    assert exit_code_of(["curves", device, "--tensorboard", str(events)]) == 0
    assert seen == [(2, 6.0), (3, 5.0), (4, 4.0)]
    points[:] = points_of(6)
    assert exit_code_of(["curves", device, "--tensorboard", str(events), "--once"]) == 0
    assert scalars_in(events)["R2/mixed"] == [(n, n / 8) for n in range(1, 7)], "a later call repeats no round"
    assert [path.name for path in events.iterdir()] == ["ward_A_host-abcdefgh-ababab"]


def test_wrong_input_is_one_line(device, tmp_path, monkeypatch, capsys):
    assert exit_code_of(["curves", device]) == 2
    assert exit_code_of(["curves", device, "--tensorboard", str(tmp_path / "events")]) == 1
    serve(monkeypatch, [])
    assert exit_code_of(["curves", device, "--tensorboard", str(tmp_path / "peer.toml")]) == 1
    first, second, third = capsys.readouterr().err.splitlines()
    assert "name a tracker" in first
    assert "is not running" in second
    assert third.startswith("murmuration: TensorBoard: ")


class Unreliable(Tracker):
    title = "A server"

    def __init__(self, num_failures: int) -> None:
        self.num_failures, self.rows = num_failures, []

    def write(self, rows):
        self.num_failures -= 1
        if self.num_failures >= 0:
            raise OSError("unreachable")
        self.rows += rows

    def close(self):
        pass


def test_a_stopped_daemon_and_a_failing_tracker_lose_no_round(monkeypatch, capsys):
    rows, clock = [CurveRow(n, 0.0, {"loss": n}) for n in range(5)], []
    answers = [rows[:1], None, None, rows[:2], rows[:3], rows]

    def new_rows() -> list[CurveRow]:
        if not answers:
            raise KeyboardInterrupt
        if (answer := answers.pop(0)) is None:
            raise NoDaemonError("no daemon")
        return answer

    monkeypatch.setattr(curves, "time", SimpleNamespace(sleep=clock.append, monotonic=lambda: 60.0 * len(clock)))
    trackers = Unreliable(2), Unreliable(0)
    source = curves.CurveSource(curves.RunName("id", "north"), lambda _: new_rows())
    with pytest.raises(KeyboardInterrupt):
        curves.follow({source: [curves.TrackerFeed(tracker) for tracker in trackers]})
    assert trackers[0].rows == trackers[1].rows == rows
    assert len(capsys.readouterr().err.splitlines()) == 4, "each failure and each recovery"


def test_a_figure_that_changes_after_the_last_round_is_sent_again():
    feed = curves.TrackerFeed(tracker := Unreliable(0))
    for accuracy in (0.5, 0.5, 0.9):
        feed.send([CurveRow(7, 0.0, {"loss": 1.0, "accuracy": accuracy})])
    assert [row.values for row in tracker.rows] == [{"loss": 1.0, "accuracy": 0.5}, {"accuracy": 0.9}]


def no_status():
    pytest.fail("a point needs no whole status")


async def test_a_point_keeps_the_loss_of_its_round(tmp_path, autojump_clock):
    figures = Figures("training", 0, "accuracy", 0.5, 0.5, True, None, None, 1e-7, None, 100, 1, 0, 0, None)
    common, members = SimpleNamespace(look=lambda _: None), SimpleNamespace(peers=())
    history = MetricsHistory(tmp_path / "history", lambda: figures, no_status, lambda: members, list, common)
    for round in (1, 2):
        figures = figures._replace(round=round, loss=1 / round)
        history.note_round()
        figures = figures._replace(loss=float("nan"))  # of the next local steps
        await trio.sleep(1.0)
        history.look()
    found = [(point.round, point.loss, point.learning_rate) for point in history.history.points]
    assert found == [(1, 1.0, 1e-7), (2, 0.5, 1e-7)]


PRELUDE = """
import json, pathlib, sys, pytest
from peer.cli.main import exit_code_of
from tests.cli.test_curves import points_of, serve
def send(rounds, *options):
    serve(pytest.MonkeyPatch(), points_of(rounds))
    assert exit_code_of(["curves", ".", "--once", *options]) == 0
"""


def printed_by(package: str, program: str, folder: str) -> object:
    """Run `program` in another process, because trackers start threads, and return its last line of JSON."""
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"needs {package}")
    env = {key: value for key, value in os.environ.items() if not key.startswith(("MLFLOW_", "WANDB_"))} | {
        "PYTHONPATH": os.pathsep.join([str(Path(__file__).parents[2]), *sys.path]),
        "HOME": folder,
        "DO_NOT_TRACK": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
    }
    command = [sys.executable, "-c", PRELUDE + program]
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.slow
def test_mlflow_continues_one_run(device):
    program = """
for rounds in (2, 4): send(rounds, "--mlflow", "sqlite:///mlflow.db")
import mlflow
client = mlflow.MlflowClient("sqlite:///mlflow.db")
(run,) = client.search_runs([client.get_experiment_by_name("heart").experiment_id])
curve = [[one.step, one.value] for one in client.get_metric_history(run.info.run_id, "R2/mixed")]
print(json.dumps([run.info.run_name, run.info.status, curve]))
"""
    assert printed_by("mlflow", program, device) == [STATUS.name, "FINISHED", [[n, n / 8] for n in range(1, 5)]]


@pytest.mark.slow
def test_weights_and_biases_gets_each_round(device):
    program = """
send(4, "--wandb", "trial")
from wandb.proto.wandb_internal_pb2 import Record
(path,) = pathlib.Path("wandb").glob("offline-run-*/*.wandb")
data, rows = path.read_bytes()[7:], []
while data:  # checksum, length, type, a record
    size = int.from_bytes(data[4:6], "little")
    record, data = Record.FromString(data[7 : 7 + size]), data[7 + size :]
    if row := {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}:
        rows.append([row["round"], row["R2/mixed"]])
print(json.dumps(rows))
"""
    assert printed_by("wandb", program, device) == [[n, n / 8] for n in range(1, 5)]
