"""Records how this device and its swarm perform over time: accuracy by round, daily totals, and the current view."""

import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from peer.evaluation.metrics import ACCURACY
from peer.learning.held_out import HeldOutMetric
from peer.net.transport import Offload
from peer.status.device import CommonStatus, Finding, State, Status
from peer.status.history import Point, RoundHistory, finite
from peer.status.members import PeerList
from peer.status.picture import SwarmGraph
from peer.status.view import View, view_of
from peer.store.daily_totals import DailyCounter, counts_of

LOOK_S = 2.0
ROUND_S = 0.1  # the least time between two points
MEMBERS_S = 60.0  # members publish their metrics at most this often
WRITE_S = 900.0


class Figures(NamedTuple):
    """The cheap fields of `Status` that the history records."""

    state: State
    round: int
    metric: str
    accuracy_local: float | None  # only if the newest round has measured it
    accuracy_mixed: float | None
    has_common_test: bool
    common: CommonStatus | None
    loss: float | None
    learning_rate: float | None
    disagreement: float | None
    samples: int | None
    num_members: int
    bytes_in: int
    bytes_out: int
    trainer_pid: int | None


class MetricsHistory:
    """Samples `figures`, `members` and `common` every few seconds.

    Only `view` needs the whole `status`, and its problems, which `findings` returns.
    """

    def __init__(
        self,
        path: Path,
        figures: Callable[[], Figures],
        status: Callable[[], Status],
        members: Callable[[], PeerList],
        findings: Callable[[Status], Sequence[Finding]],
        common: HeldOutMetric,
        graph: Callable[[], SwarmGraph] = SwarmGraph,
    ) -> None:
        self._common, self._graph = common, graph
        self.history = RoundHistory(path)
        self._figures = figures
        self._status, self._members, self._findings = status, members, findings
        self._count = DailyCounter(self.history.day, {os.getpid(): counts_of(os.getpid())})
        self._day = self.history.day
        self._others: tuple[float, ...] = ()  # the accuracies that members report
        self._asked_at = self._added_at = -math.inf

    async def run(self, offload: Offload = trio.to_thread.run_sync) -> None:
        """Sample until cancelled, and save the history from time to time."""
        written_at = trio.current_time()
        try:
            while True:
                self.look()
                if trio.current_time() - written_at >= WRITE_S:
                    written_at = trio.current_time()
                    await offload(self.history.write, self._day)
                await trio.sleep(LOOK_S)
        finally:
            self.history.write(self._day)

    def look(self) -> None:
        """Take one sample."""
        figures, now = self._figures(), trio.current_time()
        pids = [os.getpid(), *([figures.trainer_pid] if figures.trainer_pid else [])]
        counts = [(pid, counts_of(pid)) for pid in pids]
        self._day = self._count.add(time.time(), figures.bytes_in, figures.bytes_out, counts)
        if now - self._asked_at >= MEMBERS_S:
            self._asked_at = now
            values = (row.accuracy for row in self._members().peers if row.state == "alive")
            self._others = tuple(value for value in values if value is not None and _is_possible(figures.metric, value))
        if figures.state in ("starting", "stopping"):
            return
        self._common.look(figures.round)
        self._add(figures)

    def note_round(self) -> None:
        """Add the point of the round that has just ended."""
        if trio.current_time() - self._added_at >= ROUND_S:
            self._added_at = trio.current_time()
            self._add(self._figures())

    def _add(self, figures: Figures) -> None:
        own = finite(figures.accuracy_mixed)
        all_ = (own, *self._others) if own is not None and self._others and figures.has_common_test else ()
        mean = sum(all_) / len(all_) if all_ else None
        if not figures.has_common_test and figures.common is not None:
            mean = finite(figures.common.value)
        points = self.history.points
        # A point keeps the figures of its local steps, because the newest ones may be those of the next round.
        point = points[-1] if points and points[-1].round == figures.round else _of_local_steps(figures)
        self.history.add(
            msgspec.structs.replace(
                point,
                at_s=int(time.time()),
                accuracy=_short(own),
                mean=_short(mean),
                least=_short(min(all_, default=None)),
                most=_short(max(all_, default=None)),
            )
        )

    def view(self) -> View:
        status, members = self._status(), self._members().peers
        findings = self._findings(status)
        return view_of(status, members, findings, self._day, self.history.points, time.time(), self._graph())


def _of_local_steps(figures: Figures) -> Point:
    def digits(value: float | None) -> float | None:
        return None if finite(value) is None else float(f"{value:.4g}")

    return Point(
        at_s=0,
        round=figures.round,
        accuracy_local=_short(finite(figures.accuracy_local)),
        loss=digits(figures.loss),
        learning_rate=digits(figures.learning_rate),
        disagreement=digits(figures.disagreement),
        samples=figures.samples,
        members=figures.num_members,
    )


def _is_possible(metric: str, value: float) -> bool:
    return math.isfinite(value) and (metric != ACCURACY or 0 <= value <= 1)


def _short(accuracy: float | None) -> float | None:
    """Round to the four digits that members publish."""
    return None if accuracy is None else round(accuracy, 4)
