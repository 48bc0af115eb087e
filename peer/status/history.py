"""The curve of a device's metric, which it keeps on disk."""

import math
import os
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Annotated

import msgspec
import structlog

from peer.errors import StoreError
from peer.store.daily_totals import DailyTotals
from peer.system.atomic import atomic_write, plain_reason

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
    day: DailyTotals | None = None  # the daily totals; only in the last line of each write


class Since(msgspec.Struct, frozen=True):
    """Requests the points from `round` on."""

    round: int = 0


class Points(msgspec.Struct, frozen=True):
    """The answer to `Since`, oldest first."""

    points: tuple[Point, ...]


class RoundHistory:
    """One point for each round, oldest first, thinned out with age and saved in the file `path`.

    The file has a JSON line for each point. To spare SD cards, a write appends at most `MAX_NEW_LINES`, and the file
    is rewritten only when it has twice `MAX_POINTS` lines. Nothing depends on it, so unreadable lines are skipped.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._points: list[Point] = []
        self._num_lines = 0
        self._written = -1  # the round of the last line
        self.day: DailyTotals | None = None  # the newest daily totals that the file had at the start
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

    def write(self, day: DailyTotals | None) -> None:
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
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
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


class OutageSpan(msgspec.Struct, frozen=True, kw_only=True):
    """From the round `first` until the round `last`, only `online` of the usual `members` were online."""

    first: int
    last: int
    online: int
    members: int


def outage_spans(points: Sequence[Point], num_expected: int) -> list[OutageSpan]:
    """Return the rounds with fewer members than both before and afterwards.

    `num_expected` counts the members that are online now or may return. So a member that has left causes no outage.
    """
    counted = [(point.round, point.members) for point in points if point.members]
    counts = [count for _, count in counted]
    most_before = accumulate(counts, max)
    most_after = reversed(list(accumulate(reversed([*counts, num_expected]), max)))
    spans: list[OutageSpan] = []
    steps = zip(pairwise(counted), most_before, most_after, strict=False)
    for ((first, online), (last, _)), before, after in steps:
        if online < (members := min(before, after)):
            if spans and (spans[-1].last, spans[-1].online) == (first, online):
                first = spans.pop().first
            spans.append(OutageSpan(first=first, last=last, online=online, members=members))
    return spans


def _lines(points: Iterable[Point]) -> bytes:
    return b"".join(msgspec.json.encode(point) + b"\n" for point in points)


def finite(value: float | None) -> float | None:
    """Replace NaN and infinity by None. A model that diverged has no accuracy."""
    return value if value is not None and math.isfinite(value) else None
