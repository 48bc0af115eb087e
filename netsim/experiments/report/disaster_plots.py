"""The plots of a disaster: the graph above the curves, the gap to the twins, and the forgotten classes."""

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from netsim.experiments.report.curves import Pool, Vector, column, common_grid, mean_with_confidence, straight
from netsim.experiments.report.figure import figure_of
from netsim.experiments.report.graph_plots import DENSE_EDGES, draw_moments
from netsim.experiments.report.means import Curve, band_caption, draw_events, draw_mean
from netsim.experiments.report.measured import RunArrays, time_label
from netsim.experiments.report.panels import Panels
from netsim.experiments.report.style import (
    FAINT,
    INK,
    SPAN,
    Plot,
    Unit,
    current_style,
    line_width,
    percent_axis,
    plot_text,
    points,
    show_means,
    time_unit,
)
from netsim.results.disturbance import with_ends
from netsim.results.histories import changes_of
from netsim.results.run_folder import Run
from netsim.results.twins import PairedCurve, TwinComparison

if TYPE_CHECKING:
    from matplotlib.axes import Axes

DISASTER, GAP, FORGETTING = DISASTER_PLOTS = ("disaster", "gap-time", "forgetting-time")
TWIN_DASHES = (0, (3, 1.5))
SAME_PEERS = " The twin is the run without events, measured on the peers that are online in the disturbed run."

Pick = Callable[[TwinComparison], PairedCurve]


def disaster_makers(pools: Sequence[Pool]) -> Iterator[tuple[str, Callable[[str], Plot | None]]]:
    """Yield the name of each plot, and the function that draws it if the pools have its data."""
    yield DISASTER, lambda _: _disaster(pools)
    yield GAP, lambda _: _gap(pools)
    yield FORGETTING, lambda _: _forgetting(pools)


def _disaster(pools: Sequence[Pool]) -> Plot | None:
    shown = next((pool for pool in pools if not pool.is_baseline and _is_disturbed(pool.runs[0])), None)
    if shown is None:
        return None
    run, title = shown.runs[0], "Before, during and after the event"
    has_graphs = bool(changes_of(run))
    side_in = min(0.28 * current_style().width_in, points(1.9))
    panels = Panels(pools, title, max_curves=1, above_in=(side_in + points(0.6)) * has_graphs)
    entries, marked = _draw_beside_twins(panels, pools, _of_all)
    caption = band_caption(pools, "Mean") + SAME_PEERS * bool(_paired(pools, _of_all)) + marked
    num_marks = 0
    if panels.above is not None:
        pictures = draw_moments(panels.figure, panels.above, RunArrays(run), side_in)
        entries += pictures.legend
        num_marks = pictures.num_marks
        of = f"{shown.label}, " * (len(pools) > 1)
        caption += f" The graph is that of {of}seed {run.record.seed}. {pictures.how}"
    else:
        caption += " These runs have not recorded their graph over time."
    panels.finish(_time_label(pools), "accuracy, %", entries)
    return Plot(DISASTER, title, caption, panels.figure, is_dense=num_marks > 3 * DENSE_EDGES)


def _is_disturbed(run: Run) -> bool:
    record = run.record
    return bool(record.events or record.scenario.get("churn") or any(peer.is_byzantine for peer in record.peers))


def _forgetting(pools: Sequence[Pool]) -> Plot | None:
    if not _paired(pools, _of_classes):
        return None
    title = "Accuracy on the victims' classes"
    panels = Panels(pools, title, max_curves=1)
    entries, marked = _draw_beside_twins(panels, pools, _of_classes)
    panels.finish(_time_label(pools), "accuracy on these classes, %", entries)
    caption = f"The victims had over half of the samples of each of these classes. {band_caption(pools, 'Mean')}"
    return Plot(FORGETTING, title, caption + SAME_PEERS + marked, panels.figure)


def _draw_beside_twins(panels: Panels, pools: Sequence[Pool], pick: Pick) -> tuple[list[tuple[Any, str]], str]:
    """Draw each pool's curve and its twins'. Return further entries of the legend, and a sentence on the events."""
    unit, means, curves, entries = _unit(pools), [], [], {}
    for pool, axes, look in panels:
        paired = _paired([pool], pick)
        own = [(one.at_s, one.accuracy) for one in paired]
        if pick is _of_all and len(paired) < len(pool.runs):  # the accuracy needs no twin
            paired, own = [], list(map(_of_online_peers, pool.runs))
        if not own:
            continue
        time, mean, half = _over_runs(own, unit)
        line = draw_mean(axes, look, time, mean, (mean - half, mean + half))
        panels.name(pool, look, line)
        means.append(mean)
        if pool.is_baseline:
            continue
        curves.append(Curve(line, with_ends(pool.runs[0].record)))
        if paired:
            time, twin, _ = _over_runs([(one.at_s, one.twin) for one in paired], unit)
            colour = look.colour if pool.panel else INK
            (entries["twin without the event"],) = axes.plot(
                time, twin, color=colour, linewidth=line_width(0.9), linestyle=TWIN_DASHES, zorder=4
            )
            means.append(twin)
    if np.isfinite(drawn := np.concatenate(means)).any():
        show_means(panels.axes[0], drawn)
    percent_axis(panels.axes[0])
    marked = draw_events(panels, curves, unit)
    return [*((handle, name) for name, handle in entries.items()), *_span_entries(panels, curves)], marked


def _gap(pools: Sequence[Pool]) -> Plot | None:
    if not _paired(pools, _of_all):
        return None
    title, unit, means, curves = "Loss against the undisturbed twin", _unit(pools), [], []
    panels = Panels(pools, title)
    for pool, axes, look in panels:
        if paired := _paired([pool], _of_all):
            time, mean, half = _over_runs([(one.at_s, one.gap) for one in paired], unit)
            line = draw_mean(axes, look, time, mean, (mean - half, mean + half))
            panels.name(pool, look, line)
            means.append(mean)
            curves += [] if pool.is_baseline else [Curve(line, with_ends(pool.runs[0].record))]
    margin = 100 * figure_of(pools).margin
    handles = [_draw_margin(axes, margin) for axes in panels.axes]
    show_means(panels.axes[0], np.concatenate([*means, [-margin, margin]]))
    marked = draw_events(panels, curves, unit)
    entries = [(handles[0], f"margin of {margin:g} points"), *_span_entries(panels, curves)]
    panels.finish(_time_label(pools), "accuracy below the twin, points", entries)
    return Plot(GAP, title, band_caption(pools, "Mean") + SAME_PEERS + marked, panels.figure)


def _draw_margin(axes: Axes, margin: float) -> Any:
    axes.axhline(0.0, color=FAINT, linewidth=0.6, zorder=1.5)
    return axes.axhline(margin, color=INK, linewidth=0.6, zorder=1.5)


def _span_entries(panels: Panels, curves: Sequence[Curve]) -> list[tuple[Any, str]]:
    """Return an entry of the legend for the shaded spans. A single panel has their names above it."""
    from matplotlib.patches import Patch

    names = dict.fromkeys(event.name for curve in curves for event in curve.events if event.ends_at_s)
    is_shaded = any(axes.patches for axes in panels.axes)
    return [(Patch(**SPAN), plot_text(", ".join(names)))] if is_shaded and len(panels.axes) > 1 else []


def _of_all(comparison: TwinComparison) -> PairedCurve:
    return comparison.curve


def _of_classes(comparison: TwinComparison) -> PairedCurve:
    return comparison.classes_curve


def _paired(pools: Sequence[Pool], pick: Pick) -> list[PairedCurve]:
    """Return the curves of the runs that have a twin, and values in both."""
    curves = [pick(run.comparison) for pool in pools for run in pool.runs if run.comparison]
    return [curve for curve in curves if np.isfinite(curve.gap).any()]


def _of_online_peers(run: Run) -> tuple[Vector, Vector]:
    totals = run.by_time().totals
    return column(totals, "at_s"), column(totals, "accuracy_mean")


def _over_runs(curves: Sequence[tuple[Vector, Vector]], unit: Unit) -> tuple[Vector, Vector, Vector]:
    """Return the times, the mean in percent, and half the width of its interval."""
    grid = common_grid([at_s for at_s, _ in curves])
    mean, half = mean_with_confidence(np.stack([100 * straight(at_s, values, grid) for at_s, values in curves]))
    return grid / unit.size, mean, half


def _unit(pools: Sequence[Pool]) -> Unit:
    return time_unit(max(run.totals[-1].at_s for pool in pools for run in pool.runs))


def _time_label(pools: Sequence[Pool]) -> str:
    return time_label([run for pool in pools for run in pool.runs], _unit(pools))
