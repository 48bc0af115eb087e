"""The data of the status page and of `murmuration top`: the current `View`, and the `History` of the metric."""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import structlog

from peer.control.shared import PeerRow
from peer.control.status import PAUSED, GainStatus, State, Status, common_figure
from peer.errors import StoreError
from peer.node.diagnostics import Finding
from peer.store.atomic import atomic_write, plain_reason
from peer.store.state_files import Day
from peer.train.results import ACCURACY, shown

MAX_POINTS = 1000
MAX_NEW_LINES = 32  # about 8 kB, which are two disk blocks
MAX_BYTES = 1024**2  # read from the history file; twice its usual maximum
GAPS_IN_ROUNDS = 400  # thinning keeps a point for each 1/400 of all rounds
GAPS_IN_AGE = 20  # and for each 1/20 of a point's age: about 300 points in ten years

log = structlog.get_logger()


class Point(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The figures at the end of a round."""

    at_s: int  # Unix time
    round: Annotated[int, msgspec.Meta(ge=0)]  # finished rounds
    accuracy: float | None = None  # of this device; here and below, the task may use another metric
    mean: float | None = None  # of all members, on the common test set or else on their held-out rows
    least: float | None = None
    most: float | None = None
    accuracy_local: float | None = None  # before mixing; this and the following fields are as in `Status`
    loss: float | None = None
    learning_rate: float | None = None
    disagreement: float | None = None
    samples: int | None = None
    members: int | None = None
    day: Day | None = None  # the daily totals; only in the last line of each write


class Since(msgspec.Struct, frozen=True):
    """Requests the points from `round` on."""

    round: int = 0


class Points(msgspec.Struct, frozen=True):
    """The answer to `Since`, oldest first."""

    points: tuple[Point, ...]


class History:
    """One point for each round, oldest first, thinned out with age and saved in the file `path`.

    The file has a JSON line for each point. To spare SD cards, a write appends at most `MAX_NEW_LINES`, and the file
    is rewritten only when it has twice `MAX_POINTS` lines. Nothing depends on it, so unreadable lines are skipped.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._points: list[Point] = []
        self._num_lines = 0
        self._written = -1  # the round of the last line
        self.day: Day | None = None  # the newest daily totals that the file had at the start
        self._read()

    @property
    def points(self) -> Sequence[Point]:
        return self._points

    def add(self, point: Point) -> None:
        """Add a point. It replaces points of the same or later rounds, because the device went back."""
        while self._points and self._points[-1].round >= point.round:
            self._points.pop()
        self._points.append(point)
        self._written = min(self._written, point.round)
        if len(self._points) > MAX_POINTS:
            self._points = thinned(self._points)

    def write(self, day: Day | None) -> None:
        """Append the new points and the daily totals. A failure, such as a full disk, is only logged."""
        if not self._points:
            return
        new = [point for point in self._points[:-1] if point.round > self._written]
        step = -(-len(new) // (MAX_NEW_LINES - 1)) or 1
        last = msgspec.structs.replace(self._points[-1], day=day)
        lines = _lines([*new[::step], last])
        try:
            if self._num_lines + MAX_NEW_LINES > 2 * MAX_POINTS:
                self._points = thinned(self._points)
                atomic_write(self._path, _lines([*self._points[:-1], last]))
                self._num_lines = len(self._points)
            else:
                flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
                with os.fdopen(os.open(self._path, flags, 0o600), "ab") as file:
                    file.write(lines)
                self._num_lines += lines.count(b"\n")
        except (OSError, StoreError) as error:
            log.info("history_not_written", error=plain_reason(error) if isinstance(error, OSError) else str(error))
        else:
            self._written = last.round

    def _read(self) -> None:
        try:
            with self._path.open("rb") as file:
                lines = file.read(MAX_BYTES).splitlines()
        except FileNotFoundError:
            return
        except OSError as error:
            log.warning("history_unreadable", path=str(self._path), error=plain_reason(error))
            return
        self._num_lines = len(lines)
        for line in lines:
            try:
                point = msgspec.json.decode(line, type=Point)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                self._num_lines = 2 * MAX_POINTS  # the next write replaces the file
                continue
            self.add(msgspec.structs.replace(point, day=None))
            self.day = point.day or self.day
        if self._points:
            self._written = self._points[-1].round


def thinned(points: Sequence[Point]) -> list[Point]:
    """Return fewer points: all recent ones, and enough old ones for an even curve over the rounds."""
    first, newest = points[0], points[-1]
    kept = [newest]
    for point in reversed(points[1:-1]):
        rounds, seconds = kept[-1].round - point.round, kept[-1].at_s - point.at_s
        is_far = rounds >= (newest.round - first.round) / GAPS_IN_ROUNDS
        if is_far or seconds >= max(1, newest.at_s - point.at_s) / GAPS_IN_AGE:
            kept.append(point)
    return [first, *reversed(kept[: MAX_POINTS - 1])]


def _lines(points: Iterable[Point]) -> bytes:
    return b"".join(msgspec.json.encode(point) + b"\n" for point in points)


MAX_MEMBERS_SHOWN = 200
HOUR_S = 3600
FRESH = 0.9  # a member's figures are shown if they are from at least this share of its rounds

HEADLINES: dict[State, str] = {
    "starting": "Starting",
    "training": "Learning",
    "gathering": "Learning",
    "mixing": "Learning",
    "waiting": "Waiting",
    "done": "Done",
    "relay": "Relaying",
    "stopping": "Stopping",
}


class View(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of the swarm for people. `None` means not known. Ages are seconds."""

    swarm: str  # name
    swarm_id: str  # hex
    agent: str
    at_s: float  # Unix time
    state: State
    headline: str
    metric: str = ACCURACY  # the metric in `accuracy`
    accuracy: float | None = None
    explains: str = ""
    auc: float | None = None  # replaces `accuracy` in the headline, if the classes are unequal
    gain: GainStatus | None = None
    gain_basis: str = ""  # for a table
    is_paused: bool = False  # by the user
    round: int = 0
    total_rounds: int = 0  # 0: unlimited
    cares: tuple[Finding, ...] = ()  # current problems
    members: tuple[PeerRow, ...] = ()  # this device first
    num_members: int = 0  # all known members, also those that are not listed
    day: Day | None = None
    saved_round: int | None = None
    saved_age_s: float | None = None


def view_of(
    status: Status,
    members: Sequence[PeerRow],
    findings: Sequence[Finding],
    day: Day | None,
    history: Sequence[Point],
    now_s: float,
) -> View:
    """Return the view at Unix time `now_s`. For this device and its neighbours, the status has the newest figures."""
    known = {row.peer: row.round for row in status.neighbours if row.round is not None}
    shown = [_fresh(row, known, status) for row in members[:MAX_MEMBERS_SHOWN]]
    accuracy = finite(status.accuracy_mixed)
    trend = _trend(status.metric, accuracy, history, now_s)
    has_all = status.common is not None and status.common.members > 1
    ranked = status.common.ranked if status.common is not None and has_all else status.ranked
    if shown and status.state != "relay":
        shown[0] = msgspec.structs.replace(shown[0], round=status.round, accuracy=accuracy)
    return View(
        swarm=status.swarm,
        swarm_id=status.swarm_id,
        agent=status.agent,
        at_s=now_s,
        state=status.state,
        headline=HEADLINES[status.state],
        metric=status.metric,
        accuracy=accuracy,
        explains=" ".join(filter(None, (_doing(status), trend, _common(status), _company(status)))),
        auc=None if ranked is None else ranked.auc.value,
        gain=status.gain,
        gain_basis=status.gain.basis if status.gain is not None and status.gain.alternative else "",
        is_paused=status.waiting_for.startswith(PAUSED),
        round=status.round,
        total_rounds=status.total_rounds,
        cares=tuple(finding for finding in findings if finding.level == "problem"),
        members=tuple(shown),
        num_members=len(members),
        day=day,
        saved_round=status.saved.round,
        saved_age_s=status.saved.age_s,
    )


def _fresh(row: PeerRow, known: Mapping[str, int], status: Status) -> PeerRow:
    """Leave out the outdated figures of a member that trains. `known` has the newest round of each neighbour.

    Members publish figures about once a minute. Other members than neighbours are assumed to be in the local round.
    """
    published = row.round or 0
    is_in_step = bool(known) and row.state == "alive" and row.trains
    newest = max(published, known.get(row.peer, status.round if is_in_step else 0))
    is_over = 0 < status.total_rounds <= newest
    if published < (status.total_rounds if is_over else math.floor(FRESH * newest)):
        row = msgspec.structs.replace(row, round=None, accuracy=None, loss=None)
    return msgspec.structs.replace(row, round=newest) if row.peer in known else row


def finite(value: float | None) -> float | None:
    """Replace NaN and infinity by None. A model that diverged has no accuracy."""
    return value if value is not None and math.isfinite(value) else None


def _doing(status: Status) -> str:
    match status.state:
        case "starting":
            return "The network and the trainer are starting."
        case "waiting":
            return f"This device waits for {status.waiting_for}."
        case "done":
            return "All rounds are over. Others can still get the model from this device."
        case "relay":
            return "This device does not train. It helps the others to find and reach each other."
        case "stopping":
            return "The model is saved, then the daemon ends."
    return ""


def _trend(metric: str, accuracy: float | None, history: Sequence[Point], now_s: float) -> str:
    """Describe the metric of an hour ago, or of this device's start if that was later."""
    earlier = [point for point in history if point.accuracy is not None and point.at_s <= now_s - 60]
    if accuracy is None or not earlier:
        return ""
    then = min(earlier, key=lambda point: abs(now_s - HOUR_S - point.at_s))
    minutes = round((now_s - then.at_s) / 60)
    if minutes < 55:
        ago = "a minute ago" if minutes == 1 else f"{minutes} minutes ago"
    else:
        ago = "an hour ago" if minutes < 90 else f"{round(minutes / 60)} hours ago"
    assert then.accuracy is not None
    return f"{metric[:1].upper()}{metric[1:]} was {shown(metric, then.accuracy)} {ago}."


def _common(status: Status) -> str:
    measured, flat = common_figure(status)
    return f"All together: {measured}.{flat and f' {flat.capitalize()}.'}" if measured else ""


def _company(status: Status) -> str:
    if status.num_members <= 1:
        return "No other member is online."
    if not status.num_neighbours:
        return f"Other members: {status.num_members - 1}."
    return f"Neighbours linked: {status.num_neighbours_linked} of {status.num_neighbours}."
