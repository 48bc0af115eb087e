"""The plots that compare pools of runs: means with 95 % confidence bands, in one panel or in small multiples."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from netsim.experiments.report.curves import (
    Pool,
    Vector,
    column,
    common_grid,
    curves_and_panels,
    has_one_model,
    is_undefined,
    mean_with_confidence,
    numeric_axis,
    stepped,
    straight,
)
from netsim.experiments.report.figure import FIELDS, USUAL, figure_of, values_of
from netsim.experiments.report.graph_plots import graph_plots, graph_strip
from netsim.experiments.report.measured import RunArrays, Series, events_along, mean_by_row, metric_series, time_label
from netsim.experiments.report.run_plots import VIOLINS, violin
from netsim.experiments.report.style import (
    ACCURACY,
    DASHES,
    INK,
    MAX_MARKED,
    PALETTE,
    Plot,
    Unit,
    blank_figure,
    bytes_unit,
    count_axis,
    count_unit,
    current_style,
    inches,
    labels,
    legend_below,
    letters,
    line_width,
    log_axis,
    mark_events,
    new_figure,
    percent_axis,
    plot_text,
    points,
    show_means,
    style_axes,
    time_unit,
    wrapped,
)
from netsim.results.run_folder import EventRecord, Run
from peer.quoting import capitalised

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.lines import Line2D


FIGURE = "figure"  # the name of the plot that the scenario asks for
COUNTS = ("num_alive", "largest_component")
MAX_GRAPHS = 4
CURVES_WITH_BANDS = 8  # in one panel
PANEL_LETTERS = 18  # the least width of a panel
LINE_LETTERS = 76  # the width of a figure on the page
SAME_PLACE = 0.015  # events of two curves within this share of the axis get one line
PLAIN = Unit("", 1.0)
PERCENT = Unit("%", 0.01)


class Axis(NamedTuple):
    """A field of the totals or a metric of the user, with the label and the unit of its axis."""

    field: str
    label: str
    unit: Unit = PLAIN
    is_logarithmic: bool = False


def colours_of(pools: Sequence[Pool]) -> list[str]:
    """Return the colour of each pool. A curve has the same colour in all panels."""
    return [PALETTE[place % len(PALETTE)] for place in _places(pools)]


def _places(pools: Sequence[Pool]) -> list[int]:
    """Return the place of each pool in the legend."""
    return [pool.rank[0] if pool.panel else place for place, pool in enumerate(pools)]


def pool_plots(pools: Sequence[Pool], only: str = "") -> list[Plot]:
    """Return all plots that the pools have data for, or only the plot named `only`."""
    plots = [plot for name, draw in _makers(pools) if only in ("", name) and (plot := draw(name)) is not None]
    swarms = [pool for pool in pools if not pool.is_baseline]
    return plots + (_graphs(swarms) if 0 < len(swarms) <= MAX_GRAPHS and not only else [])


def _makers(pools: Sequence[Pool]) -> Iterator[tuple[str, Callable[[str], Plot | None]]]:
    runs = [run for pool in pools for run in pool.runs]
    unit = time_unit(max(run.totals[-1].at_s for run in runs))
    size = bytes_unit(max(run.totals[-1].bytes_sent for run in runs))
    time, rounds = Axis("at_s", time_label(runs, unit), unit), Axis("round_median", "round")
    sent, mean = Axis("bytes_sent", f"sent by all peers, {size.name}", size), Axis("accuracy_mean", ACCURACY, PERCENT)
    consensus = Axis("consensus", "consensus distance", is_logarithmic=True)
    if (figure := figure_of(pools)) != USUAL:
        counts = {name: _count_axis(runs, name) for name in ("gradients", "exchanges")}
        along = {"time": time, "rounds": rounds, "bytes": sent, **counts}[figure.x]
        named = {"accuracy": mean, "loss": Axis(FIELDS["loss"], "training loss"), "consensus": consensus}
        shown = named.get(figure.y, Axis("", plot_text(figure.y)))._replace(is_logarithmic=figure.log)
        title = f"{capitalised(figure.y)} over {figure.x}"
        yield FIGURE, partial(_curves, pools, title, along, shown, partial(values_of, figure.y))
    curves = [
        ("accuracy-time", "Accuracy over time", time, mean),
        ("worst-time", "Accuracy of the worst peer", time, Axis("accuracy_min", "lowest accuracy, %", PERCENT)),
        ("accuracy-bytes", "Accuracy over bytes sent", sent, mean),
        ("accuracy-rounds", "Accuracy over rounds", rounds, mean),
        ("consensus-time", "Consensus distance", time, consensus),
        ("bytes-time", "Bytes sent over time", time, sent),
        ("alive-time", "Online peers", time, Axis("num_alive", "online peers")),
        ("largest-time", "Peers in the largest component", time, Axis("largest_component", "largest component")),
    ]
    if any(getattr(row, "accuracy_trained", None) is not None for run in runs for row in run.totals):
        trained = Axis("accuracy_trained", "accuracy before mixing, %", PERCENT)
        curves.insert(4, ("trained-rounds", "Accuracy after the local steps", rounds, trained))
    for name, title, x, y in curves:
        yield name, partial(_curves, pools, title, x, y, partial(_of_totals, y.field))
    yield "final-accuracy", partial(_finals, pools)
    yield "final-peers", partial(_final_peers, pools)
    series = {(one.folder, one.series): metric_series(one) for run in runs for one in (run, run.by_time())}
    for metric, one in {metric: one for found in series.values() for metric, one in found.items()}.items():
        values = partial(_of_metric, {key: found.get(metric) for key, found in series.items()})
        for x, word in ((time, "time"), (rounds, "rounds")):
            y = Axis("", plot_text(metric))
            yield f"{one.file_name}-{word}", partial(_curves, pools, f"{metric} over {word}", x, y, values)


def _count_axis(runs: Sequence[Run], field: str) -> Axis:
    unit = count_unit(max(getattr(run.totals[-1], field) or 0 for run in runs))
    return Axis(field, ", ".join(filter(None, (f"{field} of all peers", unit.name))), unit)


def _of_totals(field: str, run: Run) -> Vector:
    return np.full(len(run.totals), np.nan) if is_undefined(run, field) else column(run.totals, field)


def _of_metric(series: dict[Any, Series | None], run: Run) -> Vector:
    return mean_by_row(series[run.folder, run.series], run)


class _Panels:
    """A figure with axes for each panel of the pools. All axes have the same scales."""

    def __init__(self, pools: Sequence[Pool], title: str) -> None:
        self._pools = pools
        self.curves, titles = curves_and_panels(pools)
        self._handles: dict[int, Any] = {}
        if len(titles) == 1:
            self.figure, stacked = new_figure(title)
            self.axes: list[Axes] = list(stacked)
            return
        rows = -(-len(titles) // max(1, letters(LINE_LETTERS) // PANEL_LETTERS))
        columns = -(-len(titles) // rows)
        self.figure = blank_figure(title, inches(2.7 + 1.8 * (rows - 1)))
        grid = self.figure.subplots(rows, columns, sharex=True, sharey=True, squeeze=False).ravel()
        self.axes = list(grid[: len(titles)])
        for place in range(len(titles), len(grid)):
            grid[place].remove()
            grid[place - columns].tick_params(labelbottom=True)
        for axes, text in zip(self.axes, titles, strict=True):
            style_axes(axes)
            axes.set_title(wrapped(text, letters(LINE_LETTERS) // columns), fontsize=points(8.5), color=INK, pad=4)
        self.axes[0].locator_params(axis="x", nbins=max(4, letters(10) // columns))

    def __iter__(self) -> Iterator[tuple[Pool, Axes, int, str]]:
        """Yield each pool with its axes, its place in the legend and its colour."""
        for pool, place, colour in zip(self._pools, _places(self._pools), colours_of(self._pools), strict=True):
            yield pool, self.axes[pool.rank[1]], place, colour

    def name(self, place: int, handle: Any) -> None:
        """Show the curve at `place` in the legend."""
        self._handles[place] = handle

    def finish(self, x_label: str, y_label: str) -> None:
        """Add the labels of the axes and the legend."""
        places = [place for place in sorted(self._handles) if self.curves[place]]
        names = [wrapped(self.curves[place], letters(LINE_LETTERS) - 8) for place in places]
        if len(self.axes) == 1:
            labels(self.axes[0], x_label, y_label)
            x_label = ""
        else:
            self.figure.supylabel(y_label, fontsize=points(9), color=INK, y=0.58)
        handles = [self._handles[place] for place in places]
        legend_below(self.figure, handles, names, x_label=x_label)


def _curves(
    pools: Sequence[Pool], title: str, x: Axis, y: Axis, values: Callable[[Run], Vector], name: str
) -> Plot | None:
    """Draw `values` over `x` for every pool."""
    is_logarithmic, is_count = y.is_logarithmic, y.field in COUNTS
    panels, means, curves = _Panels(pools, title), [], []
    has_bands = len(panels.curves) <= CURVES_WITH_BANDS
    for pool, axes, place, colour in panels:
        runs = pool.runs if x.field == "round_median" else [run.by_time() for run in pool.runs]
        xs, ys = [column(run.totals, x.field) for run in runs], [values(run) / y.unit.size for run in runs]
        if not all(np.isfinite(along).all() for along in xs):  # these runs did not count it
            continue
        if is_logarithmic:
            ys = [np.log10(np.where(value > 0, value, np.nan)) for value in ys]
        grid, between = common_grid(xs), stepped if is_count else straight
        mean, half = mean_with_confidence(np.stack([between(a, b, grid) for a, b in zip(xs, ys, strict=True)]))
        if not np.isfinite(mean).any() or (x.field != "at_s" and grid[-1] <= grid[0]):
            continue
        low, high = mean - half, mean + half
        if is_logarithmic:
            low, mean, high = 10**low, 10**mean, 10**high
        elif is_count:
            low, high = np.clip([low, high], 0, max(len(run.record.peers) for run in pool.runs))
        means.append(mean)
        drawn: dict[str, Any] = {"color": colour, "drawstyle": "steps-post" if is_count else "default"}
        dashes = DASHES[place % len(DASHES)]
        (line,) = axes.plot(grid / x.unit.size, mean, linewidth=line_width(1.6), ls=dashes, zorder=3 + place, **drawn)
        panels.name(place, line)
        if not pool.is_baseline:
            curves.append(_Curve(line, events_along(runs[0], x.field)))
        if has_bands:
            step: Literal["post"] | None = "post" if is_count else None
            axes.fill_between(grid / x.unit.size, low, high, color=colour, alpha=0.22, linewidth=0, step=step)
            for edge in (low, high):  # edges keep overlapping bands apart
                axes.plot(grid / x.unit.size, edge, linewidth=0.3, alpha=0.6, **drawn)
    if not means:
        return None
    first = panels.axes[0]
    show_means(first, np.concatenate(means), is_logarithmic=is_logarithmic)
    if is_logarithmic:
        log_axis(first)
    elif y.unit == PERCENT:
        percent_axis(first)
    elif is_count:
        count_axis(first)
    elif y.field:
        first.set_ylim(bottom=0)
    if x.field == "round_median":
        first.locator_params(axis="x", integer=True)
    panels.finish(x.label, y.label)
    caption = _caption(pools, "Geometric mean" if is_logarithmic else "Mean", has_bands=has_bands)
    return Plot(name, title, caption + _events(panels, curves, x.unit), panels.figure)


def _caption(pools: Sequence[Pool], mean: str, *, has_bands: bool) -> str:
    counts = sorted({len(pool.runs) for pool in pools})
    if counts == [1]:
        return "One run each: no confidence can be given."
    runs = f"{counts[0]} to {counts[-1]}" if len(counts) > 1 else counts[0]
    band = " with its 95 % confidence band (Student's t)" * has_bands
    return f"{mean} over {runs} runs{band}."


class _Curve(NamedTuple):
    """A pool's line in a plot, and the events of its first run at their places on the x axis."""

    line: Line2D
    events: Sequence[EventRecord]


def _events(panels: _Panels, curves: Sequence[_Curve], unit: Unit) -> str:
    """Mark events by lines where all curves of a panel share them, otherwise by rings. Return a sentence on them."""
    lined: dict[str, None] = {}
    ringed: dict[str, None] = {}
    for axes in panels.axes:
        here = [curve for curve in curves if curve.line.axes is axes]
        near = SAME_PLACE * np.ptp(axes.get_xlim()) * unit.size
        if here and all(_are_same(here[0].events, curve.events, near) for curve in here):
            mark_events([axes], here[0].events, unit, has_names=len(panels.axes) == 1)
            lined |= dict.fromkeys(event.name for event in here[0].events)
            continue
        for line, events in here:
            if len(events) <= MAX_MARKED:
                xs = [event.at_s / unit.size for event in events]
                ys = np.interp(xs, *np.asarray(line.get_xydata()).T)
                axes.scatter(xs, ys, s=points(5) ** 2, facecolors="white", edgecolors=line.get_color(), zorder=20)
                ringed |= dict.fromkeys(event.name for event in events)
    lines = f" Marked events: {', '.join(lined)}." if lined and len(panels.axes) > 1 else ""
    return lines + (f" Rings: {', '.join(ringed)}." if ringed else "")


def _are_same(one: Sequence[EventRecord], other: Sequence[EventRecord], near: float) -> bool:
    pairs = zip(one, other, strict=False)
    return len(one) == len(other) and all(a.name == b.name and abs(a.at_s - b.at_s) <= near for a, b in pairs)


def _side_by_side(pools: Sequence[Pool], title: str, draw: Callable[[Pool, Axes, float, str, bool], None]) -> Any:
    """Return a figure with a mark for each pool: upright in panels, or lying beside the pool's name."""
    if pools[0].panel:
        from matplotlib.patches import Patch

        panels = _Panels(pools, title)
        for pool, axes, place, colour in panels:
            draw(pool, axes, place, colour, False)
            panels.name(place, Patch(color=colour))
        panels.axes[0].set(xticks=[], xlim=(-0.6, len(panels.curves) - 0.4))
        percent_axis(panels.axes[0])
        panels.finish("", ACCURACY)
        return panels.figure
    names = [wrapped(pool.label, letters(30)) for pool in pools]
    lines = max(name.count("\n") for name in names) + 1
    figure = blank_figure(title, points(0.7 + 0.4 * current_style().has_title + (0.2 + 0.13 * lines) * len(pools)))
    axes = figure.subplots()
    style_axes(axes)
    for place, (pool, colour) in enumerate(zip(pools, colours_of(pools), strict=True)):
        draw(pool, axes, place, colour, True)
    axes.set_yticks(range(len(pools)), names)
    low, high = axes.get_xlim()
    axes.set(ylim=(len(pools) - 0.5, -0.5), xlim=(max(0.0, low), min(101.0, high)))
    labels(axes, ACCURACY, "")
    return figure


def _final_marks(pool: Pool, axes: Axes, place: float, colour: str, lying: bool) -> None:
    order, final = -1 if lying else 1, pool.final("accuracy_mean")
    each = 100 * column([run.totals[-1] for run in pool.runs], "accuracy_mean")
    xs, ys = (np.full(len(each), place), each)[::order]
    axes.scatter(xs, ys, s=points(4) ** 2, color=colour, alpha=0.45, linewidths=0)
    bar: dict[str, Any] = {"xerr" if lying else "yerr": 100 * np.nan_to_num(final.half_width)}
    x, y = (place, 100 * final.mean)[::order]
    axes.errorbar(x, y, fmt="D", color=colour, ms=points(4.5), capsize=points(3.5), lw=line_width(1.6), **bar)


def _finals(pools: Sequence[Pool], name: str) -> Plot | None:
    """Plot the final accuracy of every run and the mean of each pool, over the swept key or pool by pool."""
    finals = [pool.final("accuracy_mean") for pool in pools]
    if len(pools) < 2 or not any(final.num_runs for final in finals):
        return None
    caption = "Dots: each run. Diamonds: mean of the runs with its 95 % confidence."
    key = numeric_axis(pools)
    if not key:
        return Plot(name, "Accuracy at the end", caption, _side_by_side(pools, "Accuracy at the end", _final_marks))
    title, places = f"Accuracy at the end over {key}", np.array([float(pool.settings[key]) for pool in pools])
    figure, (axes,) = new_figure(title)
    axes.plot(places, [100 * final.mean for final in finals], color=PALETTE[0], linewidth=line_width(1.2))
    for pool, place in zip(pools, places, strict=True):
        _final_marks(pool, axes, place, PALETTE[0], False)
    labels(axes, plot_text(key), ACCURACY)
    if (places > 0).all() and places.max() >= 50 * places.min():
        axes.set_xscale("log")
    percent_axis(axes)
    return Plot(name, title, caption, figure)


def _final_peers(pools: Sequence[Pool], name: str) -> Plot | None:
    """Plot the distribution of the final accuracy over the peers of all runs of each pool."""
    if not any(pool.final("accuracy_mean").num_runs and not has_one_model(pool.runs[0]) for pool in pools):
        return None

    def draw(pool: Pool, axes: Axes, place: float, colour: str, lying: bool) -> None:
        finals = np.concatenate([RunArrays(run).final_accuracy() for run in pool.runs])
        violin(axes, 100 * finals, place, colour, lying=lying)

    title = "Accuracy of the peers at the end"
    return Plot(name, title, f"{VIOLINS} The peers of all runs count.", _side_by_side(pools, title, draw))


def _graphs(pools: Sequence[Pool]) -> list[Plot]:
    plots, firsts = [], [RunArrays(pool.runs[0]) for pool in pools]
    scale = np.concatenate([measured.final_accuracy() for measured in firsts])
    for place, (pool, measured) in enumerate(zip(pools, firsts, strict=True), 1):
        of = f"{pool.label}, seed {measured.record.seed}"
        for plot in (*graph_plots(measured.record, measured.final_accuracy(), of, scale), *graph_strip(measured, of)):
            plots.append(plot._replace(name=f"{plot.name}-{place}" if len(pools) > 1 else plot.name))
    return plots
