"""`murmuration curves`: sends the curves of a running device to TensorBoard, MLflow or Weights & Biases.

It is a separate process that reads the daemon's history. So a slow or broken tracker never disturbs training.

Each device is one run, in an experiment or group with the swarm's name. `row_of` names the curves. The trackers' own
variables apply, such as MLFLOW_TRACKING_TOKEN and WANDB_MODE. With WANDB_MODE=offline, a later call begins a new run.
"""

import contextlib
import itertools
import re
import signal
import time
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from peer.cli.job_folders import check_is_no_site, record_of, record_of_resting_job, resting_status
from peer.cli.status_view import history_of, status_of
from peer.cli.terminal import folder_argument, peer_file_in, site_of
from peer.config.peer_file import PeerFile
from peer.control.calls import HISTORY
from peer.control.client import NoAnswerError
from peer.core.messages import PeerId
from peer.errors import ConfigError, MurmurationError, need
from peer.monitoring.trackers import CurveRow, MLflow, RunName, TensorBoard, Tracker, WeightsAndBiases
from peer.quoting import escape_unprintable, short_id
from peer.status.device import Status
from peer.status.jobs import JobSiteRow
from peer.status.progress import SiteProgress

if TYPE_CHECKING:
    from peer.jobs.records import JobRecord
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

    The folder of a job that this device does not train gives a run for each of its sites.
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
    job = record_of(folder, peer)
    has_ended = job is not None and job.row.has_ended
    sources = _sites_of_job(folder, job) if job and job.row.started_s is None else [_own_source(folder, peer)]
    with contextlib.ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
        feeds: Feeds = {source: [] for source in sources}
        for (_, kind, place), source in itertools.product(wanted, sources):
            with _failures_of(kind.title):
                tracker = kind(place, source.run)
            stack.callback(_close, tracker)
            if all(feed.tracker.where != tracker.where for opened in feeds.values() for feed in opened):
                click.echo(f"{kind.title}: {escape_unprintable(tracker.where)}")
            feeds[source].append(TrackerFeed(tracker))
        if once or has_ended:
            for feed, rows in _news(feeds):
                feed.send(rows)
        else:
            click.echo("Ctrl-C ends this command. The device keeps running.")
            with contextlib.suppress(KeyboardInterrupt):
                follow(feeds)


@dataclass(frozen=True, eq=False)
class CurveSource:
    """One run. `rows(round)` returns its rows from that round on, and may also return earlier ones."""

    run: RunName
    rows: Callable[[int], Sequence[CurveRow]]


def _own_source(folder: Path, peer: PeerFile) -> CurveSource:
    job = record_of_resting_job(folder, peer)
    if job is None or not job.row.has_ended:
        return CurveSource(run_name(status_of(peer)), partial(_new_rows, peer))
    status = resting_status(job, peer)
    return CurveSource(run_name(status), lambda _: _rows_of(history_of(peer), status.metric))


def _sites_of_job(folder: Path, job: JobRecord) -> list[CurveSource]:
    """Return a run for each training site of a job that has not begun at this device."""
    from peer.cli.job.site import Site
    from peer.cli.job_progress import progress_at
    from peer.config.disclosure import Disclosure
    from peer.status.history import Point

    site, row = Site(site_of(folder)), job.row
    described = site.folders.job(row.id)
    if described is None or not described.together or Disclosure.for_swarm(described.swarm).why_hidden:
        raise ConfigError(f"{folder}: the sites of this job send no curves; run this command at a site that trains")

    def rows(peer: str, _since: int) -> list[CurveRow]:
        found = progress_at(site.peer, job).sites.get(PeerId(peer), SiteProgress())
        points = [Point(at_s=one.at_s, round=one.round, accuracy=one.score, loss=one.loss) for one in found.curve]
        return _rows_of(points, found.newest.metric)

    def run(one: JobSiteRow) -> RunName:
        settings = {"job": row.name, "job_id": row.id, "device": one.name, "peer": one.peer}
        run_id = f"{_plain(row.name)}-{_plain(one.name)}-{short_id(one.peer)}-{row.id[:6]}"
        return RunName(run_id, one.name, row.name, settings)

    return [CurveSource(run(one), partial(rows, one.peer)) for one in row.sites if one.peer in described.together]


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


type Feeds = Mapping[CurveSource, list[TrackerFeed]]


def _news(feeds: Feeds) -> Iterator[tuple[TrackerFeed, Sequence[CurveRow]]]:
    for source, of_source in feeds.items():
        rows = source.rows(min(feed.round for feed in of_source))
        yield from ((feed, rows) for feed in of_source)


def follow(feeds: Feeds) -> None:
    """Send new rows until Ctrl-C. A stopped daemon or a failing tracker is reported once, and tried again."""
    is_online = True
    retry_at: dict[TrackerFeed, float] = {}
    while True:
        try:
            news = list(_news(feeds))
        except NoAnswerError as error:
            if is_online:
                click.echo(f"Waiting for the daemon: {error}", err=True)
            is_online = False
        else:
            if not is_online:
                click.echo("The daemon answers again.", err=True)
            is_online = True
            for feed, rows in news:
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


def _new_rows(peer: PeerFile, since: int) -> list[CurveRow]:
    from peer.status.history import Since  # not for `--help`: it loads structlog

    status = status_of(peer)
    if status.data is None:  # until the trainer has started, the name of its metric is unknown
        return []
    return _rows_of(HISTORY.send(peer, Since(since)).points, status.metric)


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
