"""`murmuration curves`: sends the curves of a running device to TensorBoard, MLflow or Weights & Biases.

It is a separate process that reads the daemon's history. So a slow or broken tracker never disturbs training.
"""

import contextlib
import re
import signal
import time
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from peer.cli.job_folders import check_is_no_site, record_of_resting_job, resting_status
from peer.cli.status_view import history_of, status_of
from peer.cli.terminal import folder_argument, peer_file_in
from peer.config.peer_file import PeerFile
from peer.control.calls import HISTORY
from peer.control.client import NoAnswerError
from peer.errors import MurmurationError, need
from peer.monitoring.trackers import CurveRow, MLflow, RunName, TensorBoard, Tracker, WeightsAndBiases
from peer.quoting import escape_unprintable, short_id
from peer.status.device import Status

if TYPE_CHECKING:
    from peer.status.history import Point

INTERVAL_S = 2.0
RETRY_S = 30.0  # after a tracker has failed


@click.command()
@folder_argument
@click.option("--tensorboard", metavar="FOLDER", help="Write event files into this folder.")
@click.option("--mlflow", metavar="URI", help="Log to this tracking URI, such as sqlite:///mlflow.db or a server's.")
@click.option("--wandb", metavar="PROJECT", help="Log to this project of Weights & Biases, or to ENTITY/PROJECT.")
@click.option("--once", is_flag=True, help="Send the rounds so far, and exit.")
def curves(folder: Path, tensorboard: str | None, mlflow: str | None, wandb: str | None, once: bool) -> None:
    """Send the curves of the device in DIR (default: here) to TensorBoard, MLflow or Weights & Biases, until Ctrl-C.

    The curves begin with the rounds so far. A later call continues the same run. The figures come from this device's
    data, so choose a tracker that may see them.
    """
    kinds: dict[str, tuple[type[TensorBoard | MLflow | WeightsAndBiases], str | None]] = {
        "tensorboardX": (TensorBoard, tensorboard),
        "mlflow": (MLflow, mlflow),
        "wandb": (WeightsAndBiases, wandb),
    }
    wanted = [(package, kind, place) for package, (kind, place) in kinds.items() if place]
    if not wanted:
        raise click.UsageError("name a tracker: --tensorboard, --mlflow or --wandb")
    need(*(package for package, _, _ in wanted))
    peer = peer_file_in(folder)
    check_is_no_site(folder, peer)
    job = record_of_resting_job(folder, peer)
    has_ended = job is not None and job.row.has_ended
    status = resting_status(job, peer) if job and has_ended else status_of(peer)
    run = run_name(status)
    with contextlib.ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
        feeds = []
        for _, kind, place in wanted:
            with _failures_of(kind.title):
                tracker = kind(place, run)
            stack.callback(_close, tracker)
            feeds.append(TrackerFeed(tracker))
            click.echo(f"{kind.title}: {escape_unprintable(tracker.where)}")
        if once or has_ended:
            rows = _rows_of(history_of(peer), status.metric) if has_ended else _new_rows(peer, feeds)
            for feed in feeds:
                feed.send(rows)
        else:
            click.echo("Ctrl-C ends this command. The device keeps running.")
            with contextlib.suppress(KeyboardInterrupt):
                follow(lambda: _new_rows(peer, feeds), feeds)


class TrackerFeed:
    """Sends each figure to `tracker` once. A figure of the newest round is sent again if it changes."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.round = tracker.last_round
        self._values: Mapping[str, float] | None = None  # of that round; None: an earlier command has sent them

    def send(self, rows: Sequence[CurveRow]) -> None:
        """Send the new figures in `rows`. Raises `MurmurationError` if the tracker fails."""
        rows = [row for row in rows if row.round >= self.round]
        if not rows:
            return
        new = [row for row in map(self._unsent, rows) if row.values]
        if new:
            with _failures_of(self.tracker.title):
                self.tracker.write(new)
        self.round, self._values = rows[-1].round, rows[-1].values

    def _unsent(self, row: CurveRow) -> CurveRow:
        if row.round > self.round:
            return row
        sent = row.values if self._values is None else self._values
        return row._replace(values={name: value for name, value in row.values.items() if value != sent.get(name)})


def follow(new_rows: Callable[[], Sequence[CurveRow]], feeds: Sequence[TrackerFeed]) -> None:
    """Send new rows until Ctrl-C. A stopped daemon or a failing tracker is reported once, and tried again."""
    is_online = True
    retry_at: dict[TrackerFeed, float] = {}
    while True:
        try:
            rows = new_rows()
        except NoAnswerError as error:
            if is_online:
                click.echo(f"Waiting for the daemon: {error}", err=True)
            is_online = False
        else:
            if not is_online:
                click.echo("The daemon answers again.", err=True)
            is_online = True
            for feed in feeds:
                if time.monotonic() >= retry_at.get(feed, 0.0):
                    _try(feed, rows, retry_at)
        time.sleep(INTERVAL_S)


def _try(feed: TrackerFeed, rows: Sequence[CurveRow], retry_at: dict[TrackerFeed, float]) -> None:
    try:
        feed.send(rows)
    except MurmurationError as error:
        if feed not in retry_at:
            click.echo(f"{error}; trying again every {RETRY_S:g} s", err=True)
        retry_at[feed] = time.monotonic() + RETRY_S
    else:
        if retry_at.pop(feed, None) is not None:
            click.echo(f"{feed.tracker.title} works again.", err=True)


def _new_rows(peer: PeerFile, feeds: Sequence[TrackerFeed]) -> list[CurveRow]:
    from peer.status.history import Since  # not for `--help`: it loads structlog

    status = status_of(peer)
    if status.data is None:  # until the trainer has started, the name of its metric is unknown
        return []
    return _rows_of(HISTORY.send(peer, Since(min(feed.round for feed in feeds))).points, status.metric)


def _rows_of(points: Sequence[Point], metric: str) -> list[CurveRow]:
    return [row_of(point, metric) for point in points if point.round > 0]


def row_of(point: Point, metric: str) -> CurveRow:
    """Return the figures of `point` by the names of their curves. `metric` is the name of the task's metric."""
    metric = _plain(metric) or "metric"
    values = {
        f"{metric}/mixed": point.accuracy,
        f"{metric}/before_mixing": point.accuracy_local,
        f"{metric}/all_members": point.mean,
        f"{metric}/lowest_member": point.least,
        f"{metric}/highest_member": point.most,
        "train/loss": point.loss,
        "train/learning_rate": point.learning_rate,
        "train/samples": point.samples,
        "swarm/disagreement": point.disagreement,
        "swarm/members": point.members,
    }
    return CurveRow(point.round, point.at_s, {name: value for name, value in values.items() if value is not None})


def run_name(status: Status) -> RunName:
    """Return the run of a device in its swarm."""
    name = status.name or short_id(status.peer)
    settings = {"swarm": status.swarm, "swarm_id": status.swarm_id, "device": name, "peer": status.peer}
    return RunName(f"{_plain(name)}-{short_id(status.peer)}-{status.swarm_id[:6]}", name, status.swarm, settings)


def _plain(text: str) -> str:
    """Return `text` with only the characters that all trackers and file systems accept: "R²" becomes "R2"."""
    return re.sub(r"[^\w-]+", "_", unicodedata.normalize("NFKC", text)).strip("_")


@contextlib.contextmanager
def _failures_of(title: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # each tracker has its own errors
        raise MurmurationError(
            f"{title}: {escape_unprintable(' '.join(str(error).split())) or type(error).__name__}"
        ) from error


def _close(tracker: Tracker) -> None:
    with _failures_of(tracker.title):
        tracker.close()
