"""Completes the rows of a run with the measurements of the models, for simulations and for real daemons.

The row of a round has the time, graph and traffic of the instant at which the median peer ends that round. It is
written later, when the slower peers have ended the round too. So a run that is measured by round also has rows by
time, with only the models that exist at that time.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from netsim.results.histories import ClassesRow, write_classes, write_metrics
from netsim.results.run_folder import RunWriter, TotalsRow
from netsim.virtual.models.probe import Quality

Columns = dict[str, npt.NDArray[np.generic]]


class Instant(NamedTuple):
    """A row without the measurements of the models. `columns` lacks `accuracy`."""

    totals: TotalsRow
    columns: Columns


class CurveWriter:
    """Writes rows in the order of time. `on_row` is called with each of them."""

    def __init__(self, writer: RunWriter, on_row: Callable[[TotalsRow], None]) -> None:
        self._writer = writer
        self._on_row = on_row
        self._waiting: deque[tuple[int, Instant]] = deque()

    def write(self, instant: Instant, quality: Quality, series: str = "") -> None:
        """Write a row now. `series` is empty or `BY_TIME`."""
        accuracy, trained = _finite(quality.accuracy.values()), _finite(quality.trained.values())
        row = msgspec.structs.replace(
            instant.totals,
            accuracy_mean=float(accuracy.mean()) if len(accuracy) else None,
            accuracy_min=float(accuracy.min()) if len(accuracy) else None,
            accuracy_max=float(accuracy.max()) if len(accuracy) else None,
            accuracy_std=float(accuracy.std()) if len(accuracy) else None,
            accuracy_merged=known(quality.merged),
            consensus=known(quality.consensus),
            accuracy_trained=float(trained.mean()) if len(trained) else None,
        )
        each = np.array([quality.accuracy.get(peer, math.nan) for peer in instant.columns["peer"].tolist()])
        self._writer.row(row, {**instant.columns, "accuracy": each}, series)
        write_metrics(self._writer.part, row.at_s, quality.metrics, series)
        if quality.tested:
            write_classes(self._writer.part, ClassesRow(at_s=row.at_s, tested=quality.tested, right=quality.right))
        if not series:
            self._on_row(row)

    def begin_round(self, round: int, instant: Instant) -> None:
        """Keep the row of a round that the median peer has just ended."""
        self._waiting.append((round, instant))

    def write_rounds(self, quality_after: Callable[[int], Quality], up_to: float = math.inf) -> None:
        """Write the waiting rows of the rounds up to `up_to`. A round that no measured peer has ended gets no row."""
        while self._waiting and self._waiting[0][0] <= up_to:
            round, (totals, columns) = self._waiting.popleft()
            quality = quality_after(round)
            if quality.accuracy:
                rounds = np.where(np.isin(columns["peer"], list(quality.accuracy)), round, columns["round"])
                totals = msgspec.structs.replace(totals, round_median=round)
                self.write(Instant(totals, {**columns, "round": rounds}), quality)


def known(value: float) -> float | None:
    """Return None for a number that JSON cannot hold."""
    return value if math.isfinite(value) else None


def _finite(values: Iterable[float]) -> npt.NDArray[np.float64]:
    return np.array(sorted(filter(math.isfinite, values)))
