"""The measurements of one run as arrays."""

import re
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from netsim.experiments.report.curves import Vector, bands_over_peers, column
from netsim.experiments.report.style import Unit, time_unit
from netsim.results.disturbance import with_ends
from netsim.results.histories import metric_rows
from netsim.results.run_folder import EventRecord, Run


class RunArrays:
    """A run's measurements by time as arrays, read once for all plots."""

    def __init__(self, run: Run) -> None:
        self.run = run = run.by_time()
        self.record = run.record
        self.events = with_ends(run.record)
        columns = run.peer_columns()
        self.peer: npt.NDArray[np.int32] = columns["peer"]
        self.accuracy: Vector = np.where(columns["alive"], columns["accuracy"], np.nan)
        self.at_s: Vector = columns["at_s"]
        self.totals = {name: column(run.totals, name) for name in run.totals[0].__struct_fields__}
        self.unit = time_unit(self.totals["at_s"][-1])
        self.time = self.totals["at_s"] / self.unit.size

    @property
    def time_label(self) -> str:
        return time_label([self.run], self.unit)

    def accuracy_at(self, at_s: float) -> Vector:
        """Return the accuracy of every peer of the record at a measurement; NaN for offline and unmeasured peers."""
        accuracy, rows = np.full(len(self.record.peers), np.nan), self.at_s == at_s
        accuracy[self.peer[rows]] = self.accuracy[rows]
        return accuracy

    def final_accuracy(self) -> Vector:
        """Return `accuracy_at` the last measurement."""
        return self.accuracy_at(self.at_s[-1] if len(self.at_s) else np.nan)


def time_label(runs: Sequence[Run], unit: Unit) -> str:
    """Return the name of an axis of time. The time of real daemons is not virtual."""
    return f"{'virtual ' * all(run.record.live is None for run in runs)}time, {unit.name}"


def events_along(run: Run, field: str) -> list[EventRecord]:
    """Return the events of a run for an axis of `field`. Their times are the values of that field at those times."""
    events = with_ends(run.record)
    if field == "at_s":
        return events
    times_s, values = column(run.totals, "at_s"), column(run.totals, field)

    def along(at_s: float) -> float:
        return float(np.interp(at_s, times_s, values))

    return [
        msgspec.structs.replace(event, at_s=along(event.at_s), ends_at_s=event.ends_at_s and along(event.ends_at_s))
        for event in events
    ]


class Series(NamedTuple):
    """A metric of the user, with a row for each measurement and peer. `file_name` begins the names of its plots."""

    file_name: str
    at_s: Vector
    value: Vector


def metric_series(run: Run) -> dict[str, Series]:
    """Return the user's metrics by name, without those that never have a value."""
    rows: dict[str, list[tuple[float, float]]] = {}
    for row in metric_rows(run):
        if row["value"] is not None:
            rows.setdefault(row["metric"], []).append((row["at_s"], row["value"]))
    series: dict[str, Series] = {}
    for name in rows:
        file_name = "metric-" + re.sub(r"\W+", "-", name.lower())[:60].strip("-")
        if any(file_name == other.file_name for other in series.values()):
            file_name += f"-{len(series) + 1}"
        series[name] = Series(file_name, *np.array(rows[name]).T)
    return series


def mean_by_row(series: Series | None, run: Run) -> Vector:
    """Return the mean of a metric over the peers, for each row of the run's totals. A missing value is NaN."""
    means = {}
    if series is not None:
        bands = bands_over_peers(series.at_s, series.value)
        means = dict(zip(bands.at_s.tolist(), bands.mean.tolist(), strict=True))
    return np.array([means.get(row.at_s, np.nan) for row in run.totals])
