"""The plots of one run: curves with bands over its peers, and its graph."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from netsim.experiments.report.curves import Bands, Vector, bands_over_peers
from netsim.experiments.report.graph_plots import graph_plots, graph_strip
from netsim.experiments.report.measured import RunArrays, Series, events_along, metric_series
from netsim.experiments.report.style import (
    ACCURACY,
    DASHES,
    INK,
    PALETTE,
    Plot,
    bytes_unit,
    count_axis,
    labels,
    legend,
    letters,
    line_width,
    log_axis,
    mark_events,
    markers,
    new_figure,
    percent_axis,
    plot_text,
    points,
)
from netsim.results.run_folder import Run
from netsim.results.twins import has_one_model

if TYPE_CHECKING:
    from matplotlib.axes import Axes


MAX_GROUPS = 7
NUM_VIOLINS = 9
OF_PEERS = "Over the measured honest peers that were online at the time."
VIOLINS = "Violins: density over the online honest peers. Bars: 10 to 90 % of them. Rings: the median."


def run_plots(run: Run) -> list[Plot]:
    """Return all plots of a run that it has data for."""
    measured = RunArrays(run)
    makers: Sequence[Callable[[RunArrays], Plot | None]] = (
        _accuracy_over_time,
        _accuracy_by_group,
        _accuracy_over_bytes,
        *([] if has_one_model(run) else [_accuracy_of_peers, _final_histogram]),
        _consensus_over_time,
        _loss_over_time,
        _traffic_over_time,
        _alive_over_time,
        _rounds_over_time,
    )
    plots = [plot for maker in makers if (plot := maker(measured)) is not None]
    plots += [_metric_over_time(measured, name, series) for name, series in metric_series(measured.run).items()]
    return plots + graph_plots(run.record, measured.final_accuracy()) + graph_strip(measured)


def _accuracy_over_time(measured: RunArrays) -> Plot | None:
    bands = bands_over_peers(measured.at_s, measured.accuracy)
    if not np.isfinite(bands.mean).any():
        return None
    title = "Accuracy over time"
    figure, (axes,) = new_figure(title)
    _draw_bands(axes, bands._replace(at_s=bands.at_s / measured.unit.size), PALETTE[0])
    for field, name, colour, dashes in (
        ("accuracy_merged", "mean of all models", INK, "--"),
        ("accuracy_trained", "mean after local steps", PALETTE[1], ":"),
    ):
        values = measured.totals.get(field, np.empty(0))
        if np.isfinite(values).any():
            style = {"color": colour, "linewidth": line_width(1.3), "linestyle": dashes, **markers(len(values))}
            axes.plot(measured.time, 100 * values, label=name, **style)
    labels(axes, measured.time_label, ACCURACY)
    percent_axis(axes)
    legend(figure, axes)
    _events(measured, [axes])
    return Plot("accuracy-time", title, OF_PEERS, figure)


def _metric_over_time(measured: RunArrays, name: str, series: Series) -> Plot:
    title = f"{name} over time"
    figure, (axes,) = new_figure(title)
    bands = bands_over_peers(series.at_s, series.value)
    _draw_bands(axes, bands._replace(at_s=bands.at_s / measured.unit.size), PALETTE[2], scale=1.0)
    labels(axes, measured.time_label, plot_text(name))
    legend(figure, axes)
    _events(measured, [axes])
    return Plot(f"{series.file_name}-time", title, OF_PEERS, figure)


def _accuracy_of_peers(measured: RunArrays) -> Plot | None:
    """Plot the distribution over the peers at evenly spaced measurements."""
    times_s = np.unique(measured.at_s[np.isfinite(measured.accuracy)])
    if len(times_s) < 2:
        return None
    wanted = np.linspace(times_s[0], times_s[-1], 1 + letters(NUM_VIOLINS))[1:]
    chosen = np.unique(times_s[np.abs(times_s[:, None] - wanted).argmin(axis=0)])
    width = 0.85 * np.diff(chosen).min(initial=wanted[-1] - times_s[0]) / measured.unit.size
    title = "Distribution of accuracy over the peers"
    figure, (axes,) = new_figure(title)
    for at_s in chosen:
        violin(axes, 100 * measured.accuracy[measured.at_s == at_s], at_s / measured.unit.size, PALETTE[0], width=width)
    labels(axes, measured.time_label, ACCURACY)
    percent_axis(axes)
    axes.set_xlim(measured.time[0], measured.time[-1] + 0.6 * width)
    mark_events([axes], measured.events, measured.unit)
    return Plot("accuracy-peers", title, VIOLINS, figure)


def violin(axes: Axes, values: Vector, place: float, colour: str, *, width: float = 0.8, lying: bool = False) -> None:
    """Draw the density of the finite values, their median, and a bar from their 10 % to their 90 % quantile."""
    from matplotlib.mlab import GaussianKDE

    known = values[np.isfinite(values)]
    if not len(known):
        return
    if np.ptp(known) > 1e-9:
        grid = np.linspace(known.min(), known.max(), 60)
        density = GaussianKDE(known).evaluate(grid)
        half = 0.5 * width * density / density.max()
        fill = axes.fill_between if lying else axes.fill_betweenx
        fill(grid, place - half, place + half, color=colour, alpha=0.4, linewidth=0)
    low, median, high = np.quantile(known, (0.1, 0.5, 0.9))
    order = -1 if lying else 1
    axes.plot(*([place, place], [low, high])[::order], color=colour, linewidth=line_width(1.8))
    axes.plot(*([place], [median])[::order], "o", color=colour, markerfacecolor="white", markersize=points(4))


def _accuracy_by_group(measured: RunArrays) -> Plot | None:
    """Plot mean and quantiles of each group of peers, when there are several."""
    peers = measured.record.peers
    names = [peer.group for peer in peers]
    sizes = {name: names.count(name) for name in dict.fromkeys(names)}
    chosen = sorted(sizes, key=lambda name: -sizes[name])[:MAX_GROUPS]
    number = {name: place for place, name in enumerate(chosen)}
    group_of_row = np.array([number.get(name, -1) for name in names])[measured.peer]
    groups = [place for place in range(len(chosen)) if (group_of_row == place).any()]
    if len(groups) < 2:
        return None
    title = "Accuracy by group of peers"
    figure, (axes,) = new_figure(title)
    for place in groups:
        bands = bands_over_peers(measured.at_s, measured.accuracy, group_of_row == place)
        time = bands.at_s / measured.unit.size
        colour = PALETTE[place % len(PALETTE)]
        name = f"{plot_text(chosen[place]) or '(no group)'} ({sizes[chosen[place]]})"
        axes.fill_between(time, 100 * bands.p10, 100 * bands.p90, color=colour, alpha=0.16, linewidth=0)
        axes.plot(
            time, 100 * bands.mean, color=colour, linewidth=line_width(1.8), linestyle=DASHES[place % 4], label=name
        )
    labels(axes, measured.time_label, ACCURACY)
    percent_axis(axes)
    legend(figure, axes)
    _events(measured, [axes])
    left_out = f" The {len(sizes) - len(chosen)} smallest groups are left out." if len(sizes) > len(chosen) else ""
    caption = f"Mean, and 10 to 90 % of the peers of each group (in brackets: how many).{left_out}"
    return Plot("accuracy-groups", title, caption, figure)


def _accuracy_over_bytes(measured: RunArrays) -> Plot | None:
    totals = measured.totals
    sent = totals["bytes_sent"]
    if not np.isfinite(totals["accuracy_mean"]).any() or sent[-1] <= 0:
        return None
    unit = bytes_unit(sent[-1])
    title = "Accuracy over bytes sent"
    figure, (axes,) = new_figure(title)
    _range(axes, sent / unit.size, 100 * totals["accuracy_min"], 100 * totals["accuracy_max"], "lowest to highest")
    mean = {"color": PALETTE[0], "linewidth": line_width(2), **markers(len(sent))}
    axes.plot(sent / unit.size, 100 * totals["accuracy_mean"], label="mean", **mean)
    labels(axes, f"sent by all peers together, {unit.name}", ACCURACY)
    percent_axis(axes)
    legend(figure, axes)
    mark_events([axes], events_along(measured.run, "bytes_sent"), unit)
    return Plot("accuracy-bytes", title, "Every byte counts that a peer handed to the network, lost ones too.", figure)


def _final_histogram(measured: RunArrays) -> Plot | None:
    final = measured.final_accuracy()
    known = 100 * final[np.isfinite(final)]
    if not len(known):
        return None
    title = "Accuracy of the peers at the end"
    figure, (axes,) = new_figure(title)
    low, high = float(known.min()), float(known.max())
    spread = max(high - low, 1.0)
    bins = int(np.clip(np.sqrt(len(known)) * 1.5, 8, 50))
    axes.hist(known, bins=bins, range=(low - 0.02 * spread, high + 0.02 * spread), color=PALETTE[5], edgecolor="white")
    axes.axvline(known.mean(), color=INK, linewidth=line_width(1.4), label=f"mean {known.mean():.1f} %")
    axes.axvline(
        np.median(known), color=PALETTE[1], linewidth=line_width(1.4), ls="--", label=f"median {np.median(known):.1f} %"
    )
    labels(axes, ACCURACY, "peers")
    count_axis(axes)
    legend(figure, axes)
    caption = f"{len(known)} peers that were measured and online at the end; lowest {low:.1f} %, highest {high:.1f} %."
    return Plot("final-accuracy", title, caption, figure)


def _consensus_over_time(measured: RunArrays) -> Plot | None:
    return _logarithmic(
        measured,
        "consensus",
        "Consensus distance",
        "squared distance to the mean",
        "Gossip averaging alone makes this fall in a straight line. Where it is 0 (equal models) nothing is drawn.",
    )


def _loss_over_time(measured: RunArrays) -> Plot | None:
    return _logarithmic(measured, "loss_mean", "Training loss", "mean training loss", "")


def _logarithmic(measured: RunArrays, name: str, title: str, label: str, caption: str) -> Plot | None:
    value = np.where(measured.totals[name] > 0, measured.totals[name], np.nan)
    if not np.isfinite(value).any():
        return None
    figure, (axes,) = new_figure(title)
    axes.plot(measured.time, value, color=PALETTE[2], linewidth=line_width(1.8), **markers(len(value)))
    log_axis(axes)
    _all_of_time(measured, axes)
    labels(axes, measured.time_label, label)
    _events(measured, [axes])
    return Plot(name.replace("_mean", "") + "-time", title, caption, figure)


def _traffic_over_time(measured: RunArrays) -> Plot | None:
    """Plot the mean send rate between two measurements."""
    time_s, sent = measured.totals["at_s"], measured.totals["bytes_sent"]
    if len(time_s) < 2 or sent[-1] <= 0:
        return None
    rate = np.diff(sent) / np.diff(time_s)
    unit = bytes_unit(float(rate.max()))
    title = "Traffic over time"
    figure, (axes,) = new_figure(title)
    axes.stairs(rate / unit.size, measured.time, color=PALETTE[4], fill=True, alpha=0.35)
    axes.stairs(rate / unit.size, measured.time, color=PALETTE[4], linewidth=line_width(1.6), baseline=None)
    axes.set_ylim(bottom=0)
    labels(axes, measured.time_label, f"sent by all peers, {unit.name}/s")
    _events(measured, [axes])
    whole = bytes_unit(sent[-1])
    broken = int(measured.totals["transfers_broken"][-1])
    caption = f"{sent[-1] / whole.size:.1f} {whole.name} in all; {broken} transfers broke in the middle."
    return Plot("traffic-time", title, caption, figure)


def _alive_over_time(measured: RunArrays) -> Plot:
    totals, time = measured.totals, measured.time
    title = "Online peers and their connections"
    figure, (above, below) = new_figure(title, (2, 1), height_in=4.1)
    step: dict[str, Any] = {"drawstyle": "steps-post", **markers(len(time))}
    above.plot(time, totals["num_alive"], color=PALETTE[0], linewidth=line_width(1.8), label="online", **step)
    largest = {"color": PALETTE[2], "linewidth": line_width(1.8), "linestyle": "--"}
    above.plot(time, totals["largest_component"], label="in the largest component", **largest, **step)
    above.plot(
        time,
        totals["num_isolated"],
        color=PALETTE[1],
        linewidth=line_width(1.4),
        linestyle=":",
        label="isolated",
        **step,
    )
    below.plot(time, totals["num_components"], color=PALETTE[3], linewidth=line_width(1.8), **step)
    count_axis(above)
    count_axis(below)
    above.set_ylabel("peers", fontsize=points(9), color=INK)
    labels(below, measured.time_label, "components")
    legend(figure, above)
    _events(measured, [above, below])
    return Plot("alive-time", title, "A connection counts while its peers can exchange models.", figure)


def _rounds_over_time(measured: RunArrays) -> Plot:
    totals = measured.totals
    title = "Rounds over time"
    figure, (axes,) = new_figure(title)
    _range(axes, measured.time, totals["round_min"], totals["round_max"], "slowest to fastest")
    median = {"color": PALETTE[0], "linewidth": line_width(1.8), **markers(len(measured.time))}
    axes.plot(measured.time, totals["round_median"], label="median", **median)
    count_axis(axes)
    labels(axes, measured.time_label, "round")
    legend(figure, axes)
    _events(measured, [axes])
    return Plot("rounds-time", title, "Of the peers that were online at the time.", figure)


def _draw_bands(axes: Axes, bands: Bands, colour: str, scale: float = 100.0) -> None:
    for low, high, alpha, name in (
        (bands.low, bands.high, 0.13, "lowest to highest"),
        (bands.p10, bands.p90, 0.28, "10 to 90 % of peers"),
    ):
        axes.fill_between(bands.at_s, scale * low, scale * high, color=colour, alpha=alpha, linewidth=0, label=name)
    axes.plot(
        bands.at_s, scale * bands.mean, color=colour, linewidth=line_width(2), label="mean", **markers(len(bands.at_s))
    )


def _range(axes: Axes, x: Vector, low: Vector, high: Vector, name: str) -> None:
    axes.fill_between(x, low, high, color=PALETTE[0], alpha=0.18, linewidth=0, label=name)


def _all_of_time(measured: RunArrays, axes: Axes) -> None:
    """Extend the axis over the whole run, so that plots can be compared by eye."""
    margin = 0.03 * max(measured.time[-1] - measured.time[0], 1e-9)
    axes.set_xlim(measured.time[0] - margin, measured.time[-1] + margin)


def _events(measured: RunArrays, axes: Sequence[Axes]) -> None:
    _all_of_time(measured, axes[0])
    mark_events(axes, measured.events, measured.unit)
