"""The scenario's table `figure`: the metric that a report leads with, and its values in runs."""

from collections.abc import Sequence

import msgspec
import numpy as np

from netsim.experiments.report.curves import Pool, Vector, column, estimate
from netsim.experiments.report.measured import mean_by_row, metric_series
from netsim.results.run_folder import Run
from netsim.scenario.scenario_file import FigureSettings
from peer.quoting import listed

USUAL = FigureSettings()
FIELDS = {"accuracy": "accuracy_mean", "loss": "loss_mean", "consensus": "consensus"}
"""The metrics among the totals."""
AXES = {
    "time": "at_s",
    "rounds": "round_median",
    "gradients": "gradients",
    "exchanges": "exchanges",
    "bytes": "bytes_sent",
}


def figure_of(pools: Sequence[Pool]) -> FigureSettings:
    """Return the figure of the first run. Runs from before 0.10.0 have the usual one."""
    return msgspec.convert(pools[0].runs[0].record.scenario.get("figure", {}), FigureSettings)


def with_figure(runs: Sequence[Run], figure: FigureSettings | None) -> list[Run]:
    """Return the runs with `figure` in place of the one that they were made with. None changes nothing."""

    def changed(run: Run) -> Run:
        scenario = {**run.record.scenario, "figure": msgspec.to_builtins(figure)}
        return msgspec.structs.replace(run, record=msgspec.structs.replace(run.record, scenario=scenario))

    return list(runs if figure is None else map(changed, runs))


def values_of(metric: str, run: Run) -> Vector:
    """Return the mean of a metric over the peers, for each row of the totals. A missing value is NaN."""
    if metric in FIELDS:
        return column(run.totals, FIELDS[metric])
    return mean_by_row(metric_series(run).get(metric), run)


def final_value(pool: Pool, figure: FigureSettings) -> float:
    """Return where the pool's curve ends: the mean over its runs, which is geometric on a logarithmic axis."""
    finals = np.array([values_of(figure.y, run)[-1] for run in pool.runs])
    if not figure.log:
        return estimate(finals.tolist()).mean
    return float(np.exp(estimate(np.log(finals[finals > 0]).tolist()).mean))


def why_no_figure(pools: Sequence[Pool]) -> str:
    """Return a warning if the runs lack the metric or the axis of their figure, or else an empty string."""
    figure, runs = figure_of(pools), [run for pool in pools for run in pool.runs]
    known = [*FIELDS, *dict.fromkeys(name for run in runs for name in metric_series(run))]
    if figure.y not in known:
        return f"warning: figure.y: these runs have no metric {figure.y!r}; they have {listed(known, len(known))}"
    if figure.is_chosen and not any(getattr(run.totals[-1], AXES[figure.x]) for run in runs):
        return f"warning: figure.x: these runs have counted no {figure.x} (docs/reference/results.md)"
    return ""
