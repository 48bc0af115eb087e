"""The plots that compare pools of runs: means with 95 % confidence bands, in one panel or in small multiples."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from netsim.experiments.report.curves import (
    Pool,
    Vector,
    column,
    common_grid,
    is_undefined,
    mean_with_confidence,
    numeric_axis,
    stepped,
    straight,
)
from netsim.experiments.report.disaster_plots import DISASTER_PLOTS, disaster_makers
from netsim.experiments.report.figure import FIELDS, figure_of, values_of
from netsim.experiments.report.graph_plots import graph_panels, graph_plots, graph_strip, pictured
from netsim.experiments.report.means import Curve, band_caption, draw_events, draw_mean
from netsim.experiments.report.measured import RunArrays, Series, events_along, mean_by_row, metric_series, time_label
from netsim.experiments.report.panels import Panels, colours_of
from netsim.experiments.report.run_plots import VIOLINS, run_plots, violin
from netsim.experiments.report.style import (
    ACCURACY,
    PALETTE,
    Plot,
    Unit,
    blank_figure,
    bytes_unit,
    count_axis,
    count_unit,
    current_style,
    labels,
    letters,
    line_width,
    log_axis,
    new_figure,
    percent_axis,
    plot_text,
    points,
    show_means,
    style_axes,
    time_unit,
    wrapped,
)
from netsim.results.run_folder import Run
from netsim.results.twins import has_one_model
from peer.quoting import capitalised

if TYPE_CHECKING:
    from matplotlib.axes import Axes


FIGURE = "figure"  # the name of the plot that the scenario asks for
COUNTS = ("num_alive", "largest_component")
MAX_GRAPHS = 4  # pools that each get their own pictures of the graph
PLAIN = Unit("", 1.0)
PERCENT = Unit("%", 0.01)


class Axis(NamedTuple):
    """A field of the totals or a metric of the user, with the label and the unit of its axis."""

    field: str
    label: str
    unit: Unit = PLAIN
    is_logarithmic: bool = False


def pool_plots(pools: Sequence[Pool], only: str = "") -> list[Plot]:
    """Return all plots that the pools have data for, or only the plot named `only`."""
    plots = [plot for name, draw in _makers(pools) if only in ("", name) and (plot := draw(name)) is not None]
    swarms = [] if only else pictured(pools)
    return plots + ([graph_panels(swarms)] if len(swarms) > MAX_GRAPHS else _graphs(swarms))


def plots_of_one(run: Run) -> list[Plot]:
    """Return the plots of a single run: the one that its scenario asks for, those of its disaster, and its details."""
    pools = [Pool("", [run], {})]
    return [*(plot for name in (FIGURE, *DISASTER_PLOTS) for plot in pool_plots(pools, name)), *run_plots(run)]


def _makers(pools: Sequence[Pool]) -> Iterator[tuple[str, Callable[[str], Plot | None]]]:
    runs = [run for pool in pools for run in pool.runs]
    unit = time_unit(max(run.totals[-1].at_s for run in runs))
    size = bytes_unit(max(run.totals[-1].bytes_sent for run in runs))
    time, rounds = Axis("at_s", time_label(runs, unit), unit), Axis("round_median", "round")
    sent, mean = Axis("bytes_sent", f"sent by all peers, {size.name}", size), Axis("accuracy_mean", ACCURACY, PERCENT)
    consensus = Axis("consensus", "consensus distance", is_logarithmic=True)
    if (figure := figure_of(pools)).is_chosen:
        counts = {name: _count_axis(runs, name) for name in ("gradients", "exchanges")}
        along = {"time": time, "rounds": rounds, "bytes": sent, **counts}[figure.x]
        named = {"accuracy": mean, "loss": Axis(FIELDS["loss"], "training loss"), "consensus": consensus}
        shown = named.get(figure.y, Axis("", plot_text(figure.y)))._replace(is_logarithmic=figure.log)
        title = f"{capitalised(figure.y)} over {figure.x}"
        yield FIGURE, partial(_curves, pools, title, along, shown, partial(values_of, figure.y))
    yield from disaster_makers(pools)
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


def _curves(
    pools: Sequence[Pool], title: str, x: Axis, y: Axis, values: Callable[[Run], Vector], name: str
) -> Plot | None:
    """Draw `values` over `x` for every pool."""
    is_logarithmic, is_count = y.is_logarithmic, y.field in COUNTS
    panels, means, curves = Panels(pools, title), [], []
    for pool, axes, look in panels:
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
        line = draw_mean(axes, look, grid / x.unit.size, mean, (low, high), has_steps=is_count)
        panels.name(pool, look, line)
        if not pool.is_baseline:
            curves.append(Curve(line, events_along(runs[0], x.field)))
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
    caption = band_caption(pools, "Geometric mean" if is_logarithmic else "Mean")
    return Plot(name, title, caption + draw_events(panels, curves, x.unit), panels.figure)


def _side_by_side(pools: Sequence[Pool], title: str, draw: Callable[[Pool, Axes, float, str, bool], None]) -> Any:
    """Return a figure with a mark for each pool: upright in panels, or lying beside the pool's name."""
    if pools[0].panel:
        from matplotlib.patches import Patch

        panels = Panels(pools, title)
        for pool, axes, look in panels:
            draw(pool, axes, look.place, look.colour, False)
            panels.name(pool, look, Patch(color=look.colour))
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
    if not pools:
        return []
    plots, firsts = [], [RunArrays(pool.runs[0]) for pool in pools]
    scale = np.concatenate([measured.final_accuracy() for measured in firsts])
    for place, (pool, measured) in enumerate(zip(pools, firsts, strict=True), 1):
        of = f"{pool.label}, seed {measured.record.seed}"
        for plot in (*graph_plots(measured.record, measured.final_accuracy(), of, scale), *graph_strip(measured, of)):
            plots.append(plot._replace(name=f"{plot.name}-{place}" if len(pools) > 1 else plot.name))
    return plots
