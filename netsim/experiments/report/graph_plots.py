"""Pictures of a run's graph: before and after, around an event, as a strip over time, and as an animation.

Shapes: N peers.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from netsim.experiments.report.curves import Pool, Vector
from netsim.experiments.report.graph_layout import Edges, Points, as_edges, layout_of
from netsim.experiments.report.measured import RunArrays
from netsim.experiments.report.style import (
    FAINT,
    GRID,
    INK,
    PAGE,
    PALETTE,
    Plot,
    blank_figure,
    current_style,
    ignoring_missing_glyphs,
    labels,
    legend_below,
    letters,
    mark_events,
    percent_axis,
    points,
    style_axes,
    using_style,
    wrapped,
)
from netsim.results.disturbance import disturbances
from netsim.results.histories import GRAPHS, GraphChange, changes_of, states_at
from netsim.results.run_folder import Run, RunRecord
from peer.errors import ConfigError, StoreError
from peer.system.atomic import plain_reason

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.gridspec import SubplotSpec


MAX_EDGES = 40_000
DENSE_EDGES = 1_500
ON_PAPER = "cividis"  # also readable in grey
ON_PAGE = ("#d9480f", "#e9b949", "#12998f")  # from low to high accuracy; readable on a light and on a dark page
SIDE_IN = 4.4  # of a picture whose marks have their full size
NUM_PICTURES = 4  # in a strip
MAX_PICTURED = 24  # pools
MAX_FRAMES, FRAMES_PER_S, FRAME_DPI = 60, 5, 110

Mask = npt.NDArray[np.bool_]


class Scene(NamedTuple):
    """The graph at one time. `accuracy` is NaN for offline and unmeasured peers."""

    edges: Edges
    is_online: Mask
    accuracy: Vector


class _Painter:
    """Draws scenes of one run with the same layout and colours, in pictures that are `side_in` wide."""

    def __init__(self, record: RunRecord, accuracies: Vector, side_in: float) -> None:
        from matplotlib.colors import LinearSegmentedColormap, Normalize

        self.use(record)
        self._scale = side_in / SIDE_IN
        known = 100 * accuracies[np.isfinite(accuracies)]
        self._norm = Normalize(min(known.min(), known.max() - 0.5), known.max()) if len(known) else None
        self._colours = LinearSegmentedColormap.from_list("page", ON_PAGE) if current_style() == PAGE else ON_PAPER
        self._kinds: dict[str, tuple[dict[str, Any], int]] = {}

    def use(self, record: RunRecord) -> None:
        """Draw the scenes of another run from now on, in the same colours."""
        self._points, self.how = layout_of(record)
        self._is_bad = np.array([peer.is_byzantine for peer in record.peers])
        self._count = len(record.peers)

    def draw(self, axes: Axes, scene: Scene) -> int:
        """Draw a scene, and return the number of drawn edges."""
        from matplotlib.collections import LineCollection

        axes.set_aspect("equal", adjustable="datalim")
        axes.axis("off")
        axes.update_datalim(self._points)
        drawn = scene.edges[:: -(-len(scene.edges) // MAX_EDGES) or 1]
        opacity = float(np.clip(1500 / (len(drawn) + 1), 0.05, 0.6))
        width = float(np.clip(20 / np.sqrt(len(drawn) + 1), 0.25, 0.9)) * np.sqrt(self._scale)
        lines = _lines(self._points[drawn])
        axes.add_collection(LineCollection(lines, colors=FAINT, linewidths=width, alpha=opacity, zorder=1))
        self._peers(axes, scene)
        return len(drawn)

    def _peers(self, axes: Axes, scene: Scene) -> None:
        degree = np.bincount(scene.edges.ravel(), minlength=self._count)
        size = float(np.clip(5200 / self._count, 2.5, 70)) * (0.55 + 0.45 * np.sqrt(degree / max(degree.mean(), 1.0)))
        size = np.minimum(size, 260.0) * self._scale**1.3
        online, line = scene.is_online, min(1.0, np.sqrt(self._scale)) * (1.0 if self._count <= 2000 else 0.4)

        def mark(chosen: Mask, name: str, sizes: Vector = size, **style: Any) -> None:
            if chosen.any():
                x, y = self._points[chosen].T
                axes.scatter(x, y, s=sizes[chosen], **style)
                self._kinds[name] = style, int(chosen.sum())

        honest, is_known = online & ~self._is_bad, np.isfinite(scene.accuracy)
        mark(~online, "offline", color=FAINT, marker="x", linewidths=1.3 * line, zorder=1.5)
        mark(honest & ~is_known, "not measured", color="white", edgecolors=FAINT, linewidths=0.6 * line, zorder=2)
        if (known := honest & is_known).any():
            colours: dict[str, Any] = {"c": 100 * scene.accuracy[known], "cmap": self._colours, "norm": self._norm}
            x, y = self._points[known].T
            axes.scatter(x, y, s=size[known], edgecolors=FAINT, lw=0.3 * line, zorder=3, **colours)
        mark(online & self._is_bad, "Byzantine", color=PALETTE[1], marker="s", edgecolors=INK, lw=0.5 * line, zorder=4)
        ring = {"facecolors": "none", "edgecolors": INK, "linewidths": line, "zorder": 5}
        mark(online & (degree == 0), "isolated", size * 2.2 + 14 * line**2, **ring)

    def explain(self, figure: Figure, axes: Sequence[Axes], name: str, *, has_counts: bool = False) -> None:
        """Add the colour bar below `axes`, and a legend of the marks that were drawn since the last call."""
        self.colour_bar(figure, axes, name)
        entries = self.legend(axes[0], has_counts=has_counts)
        legend_below(figure, [handle for handle, _ in entries], [kind for _, kind in entries])

    def colour_bar(self, figure: Figure, axes: Sequence[Axes], name: str, *, is_beside: bool = False) -> None:
        from matplotlib.cm import ScalarMappable
        from matplotlib.transforms import ScaledTranslation

        if self._norm is None:
            return
        colours = ScalarMappable(self._norm, self._colours)
        if is_beside:
            bar = figure.colorbar(colours, cax=axes[-1].inset_axes((1.04, 0.05, 0.05, 0.9)))
        else:
            shrink = min(0.7, 2.8 / current_style().width_in)
            bar = figure.colorbar(colours, ax=list(axes), location="bottom", shrink=shrink, aspect=34, pad=0.02)
            bar.ax.yaxis.set_visible(False)  # this and the fixed label save the layout many measurements
            below = bar.ax.transAxes + ScaledTranslation(0, -(11 + points(8)) / 72, figure.dpi_scale_trans)
            bar.ax.xaxis.set_label_coords(0.5, 0, below)
        bar.set_label(name, fontsize=points(8.5), color=INK)
        bar.ax.tick_params(labelsize=points(8))

    def legend(self, axes: Axes, *, has_counts: bool = False) -> list[tuple[Any, str]]:
        """Return a handle and a name for each kind of mark that was drawn since the last call."""
        kinds, self._kinds = self._kinds, {}
        return [
            (axes.scatter([], [], s=points(5) ** 2, **style), f"{kind} ({count})" if has_counts else kind)
            for kind, (style, count) in kinds.items()
        ]


def graph_plots(record: RunRecord, final_accuracy_N: Vector, of: str = "", scale: Vector | None = None) -> list[Plot]:
    """Plot the graph before and after, or once if it did not change. `of` is the first line of the titles.

    Both plots have the same layout, and show each peer as it is at the end. The colours span the accuracies in
    `scale`, so that several runs can be compared. By default they span those of this run.
    """
    if not record.peers:
        return []
    before, after = as_edges(record.edges_before), as_edges(record.edges_after)
    is_online = np.isin(np.arange(len(record.peers)), record.alive_after)
    side_in = min(0.85 * current_style().width_in, points(SIDE_IN))
    painter = _Painter(record, final_accuracy_N if scale is None else scale, side_in)

    def plot(name: str, title: str, edges: Edges, num_peers: int) -> Plot:
        title = f"{of}\n{title}".strip()
        figure = blank_figure(title, side_in + points(0.55 + 0.3 * current_style().has_title))
        axes = figure.subplots()
        num_drawn = painter.draw(axes, Scene(edges, is_online, final_accuracy_N))
        painter.explain(figure, [axes], "accuracy at the end, %", has_counts=True)
        sampled = f" {num_drawn} of {len(edges)} edges are drawn." if num_drawn < len(edges) else ""
        caption = f"{num_peers} peers, {len(edges)} edges. {painter.how}{sampled} Marks show the state at the end."
        return Plot(name, title, caption, figure, is_dense=num_drawn + len(is_online) > DENSE_EDGES)

    if is_online.all() and np.array_equal(np.unique(before, axis=0), np.unique(after, axis=0)):
        return [plot("graph", "The graph", after, len(is_online))]
    return [
        plot("graph-before", "The graph at the beginning", before, len(is_online)),
        plot("graph-after", "The graph at the end", after, int(is_online.sum())),
    ]


def graph_strip(measured: RunArrays, of: str = "") -> list[Plot]:
    """Plot the graph at a few measurements side by side, if it changed during the run."""
    changes = changes_of(measured.run)
    if len(changes) < 2:
        return []
    rows = _telling_rows(measured.totals["at_s"], changes)
    scenes = _scenes(measured, changes, rows)
    columns = len(rows) if letters(1) >= 1 and current_style() != PAGE else min(2, len(rows))
    num_rows, side_in = -(-len(rows) // columns), 0.92 * current_style().width_in / columns
    title = f"{of}\nThe graph over time".strip()
    figure = blank_figure(title, num_rows * (side_in + points(0.35)) + points(0.55 + 0.3 * current_style().has_title))
    grid = list(figure.subplots(num_rows, columns, squeeze=False).ravel())
    painter = _Painter(measured.record, np.concatenate([scene.accuracy for scene in scenes]), side_in)
    num_marks = 0
    for axes in grid[len(rows) :]:
        axes.axis("off")
    for axes, scene, row, before in zip(grid, scenes, rows, [None, *rows], strict=False):
        num_marks += painter.draw(axes, scene) + len(scene.is_online)
        heading = _heading(measured, changes, row, row if before is None else before, letters(78) // columns)
        _frame(axes, heading)
    painter.explain(figure, grid, "accuracy, %")
    caption = f"The measurements before and after the largest changes, and the last one. {painter.how}"
    return [Plot("graph-strip", title, caption, figure, is_dense=num_marks > DENSE_EDGES)]


def _frame(axes: Axes, heading: str) -> None:
    """Give a picture its heading, and a frame that keeps it apart from the next one."""
    axes.set_title(heading, fontsize=points(8.5), color=INK, pad=3)
    axes.set_axis_on()
    axes.set(xticks=[], yticks=[])
    axes.xaxis.set_visible(False)
    axes.yaxis.set_visible(False)
    axes.spines[:].set_color(GRID)


class Pictures(NamedTuple):
    """The graphs that were drawn into a figure. `how` explains their layout."""

    legend: list[tuple[Any, str]]
    num_marks: int
    how: str


def draw_moments(figure: Figure, place: SubplotSpec, measured: RunArrays, side_in: float) -> Pictures:
    """Draw the graph before, during and after the run's largest event into a part of a figure."""
    moments = _moments(measured)
    scenes = _scenes(measured, changes_of(measured.run), list(moments.values()))
    painter = _Painter(measured.record, np.concatenate([scene.accuracy for scene in scenes]), side_in)
    grid = list(place.subgridspec(1, len(moments)).subplots(squeeze=False)[0])
    num_marks = 0
    for axes, scene, (name, row) in zip(grid, scenes, moments.items(), strict=True):
        num_marks += painter.draw(axes, scene) + len(scene.is_online)
        _frame(axes, f"{name}, {_time_of(measured, row)}\n{_peers_in(measured, row)}")
    painter.colour_bar(figure, grid, "accuracy, %", is_beside=True)
    return Pictures(painter.legend(grid[0]), num_marks, painter.how)


def _moments(measured: RunArrays) -> dict[str, int]:
    """Return rows of the totals: the last one before the largest event, one with its worst graph, and the last one."""
    times_s, last = measured.totals["at_s"], len(measured.time) - 1
    event = max(disturbances(measured.record), key=lambda event: len(event.peers), default=None)
    begins_s, ends_s = (event.at_s, event.ends_at_s or np.inf) if event else (0.0, np.inf)
    first = min(last, int(times_s.searchsorted(begins_s, "right")))
    rows = np.arange(first, max(first + 1, int(times_s.searchsorted(ends_s))))
    sizes = measured.totals["largest_component"][rows]
    worst = rows[sizes == sizes.min()]
    has_ended = np.isfinite(ends_s)
    return {
        "before" if begins_s else "start": max(0, int(times_s.searchsorted(begins_s)) - 1),
        "during": int(worst[-1] if has_ended else worst[(len(worst) - 1) // 2]),
        "after" if has_ended else "end": last,
    }


def pictured(pools: Sequence[Pool]) -> list[Pool]:
    """Return the pools whose graphs a report shows."""
    return [pool for pool in pools if not pool.is_baseline][:MAX_PICTURED]


def graphs_left_out(pools: Sequence[Pool]) -> list[str]:
    """Return a sentence if there are more pools than `pictured` returns."""
    count = sum(not pool.is_baseline for pool in pools)
    advice = "for another one, name only its runs in `murmuration report`"
    return [f"The graphs show the first {MAX_PICTURED} of {count} settings; {advice}."] * (count > MAX_PICTURED)


def graph_panels(pools: Sequence[Pool]) -> Plot:
    """Plot a small graph for each pool's first run: during its largest event, or else at its end."""
    firsts = [RunArrays(pool.runs[0]) for pool in pools]
    shown = [_telling_scene(measured) for measured in firsts]
    columns = min(len(pools), 3 if len(pools) in (5, 6, 9) else 4)
    num_rows, side_in = -(-len(pools) // columns), 0.92 * current_style().width_in / columns
    title = "The graph of each setting"
    figure = blank_figure(title, num_rows * (side_in + points(0.4)) + points(0.55 + 0.3 * current_style().has_title))
    grid = list(figure.subplots(num_rows, columns, squeeze=False).ravel())
    painter = _Painter(firsts[0].record, np.concatenate([scene.accuracy for _, scene in shown]), side_in)
    num_marks = 0
    for axes in grid[len(pools) :]:
        axes.axis("off")
    for axes, pool, measured, (row, scene) in zip(grid, pools, firsts, shown, strict=False):
        painter.use(measured.record)
        num_marks += painter.draw(axes, scene) + len(scene.is_online)
        _frame(axes, f"{wrapped(pool.label, letters(72) // columns)}\n{_time_of(measured, row)}")
    painter.explain(figure, grid, "accuracy, %")
    caption = f"The first seed of each, during its largest event or else at its end. {painter.how}"
    return Plot("graphs", title, caption, figure, is_dense=num_marks > 3 * DENSE_EDGES)


def _telling_scene(measured: RunArrays) -> tuple[int, Scene]:
    record, changes = measured.record, changes_of(measured.run)
    if changes and disturbances(record):
        row = _moments(measured)["during"]
        return row, _scenes(measured, changes, [row])[0]
    is_online = np.isin(np.arange(len(record.peers)), record.alive_after)
    return len(measured.time) - 1, Scene(as_edges(record.edges_after), is_online, measured.final_accuracy())


def _telling_rows(times_s: Vector, changes: Sequence[GraphChange]) -> list[int]:
    """Return rows of the totals: before the first change, after the largest ones, the last, and some in between."""
    last = len(times_s) - 1
    largest = sorted(changes[1:], key=lambda one: -sum(map(len, (one.joined, one.left, one.added, one.removed))))
    after = [min(last, int(np.searchsorted(times_s, change.at_s))) for change in largest[: NUM_PICTURES - 2]]
    rows = {max(0, min(after) - 1), *after, last}
    while len(rows) < min(NUM_PICTURES, len(times_s)):
        gaps = np.abs(np.arange(len(times_s))[:, None] - sorted(rows)).min(axis=1)
        later = gaps * (np.arange(len(times_s)) > min(rows))
        rows.add(int((later if later.any() else gaps).argmax()))
    return sorted(rows)


def _scenes(measured: RunArrays, changes: Sequence[GraphChange], rows: Sequence[int]) -> list[Scene]:
    everybody = np.arange(len(measured.record.peers))
    return [
        Scene(as_edges(sorted(state.edges)), np.isin(everybody, list(state.online)), measured.accuracy_at(state.at_s))
        for state in states_at(changes, measured.totals["at_s"][list(rows)].tolist())
    ]


def _heading(measured: RunArrays, changes: Sequence[GraphChange], row: int, before: int, width: int) -> str:
    """Describe a row of the totals in two lines, with the events since the row `before`.

    An event at the very time of a row came before it if the graph had changed by then.
    """
    changed_s, events = {change.at_s for change in changes}, dict[str, None]()
    for event in measured.record.events:
        first_row = measured.totals["at_s"].searchsorted(event.at_s, "left" if event.at_s in changed_s else "right")
        if before < first_row <= row:
            events[event.name] = None
    when = _time_of(measured, row)
    first = f"{when}, after {', '.join(events)}" if events else when
    return f"{wrapped(first, width)}\n{_peers_in(measured, row)}"


def _time_of(measured: RunArrays, row: int) -> str:
    return f"{measured.time[row]:.3g} {measured.unit.symbol}"


def _peers_in(measured: RunArrays, row: int) -> str:
    now = measured.run.totals[row]
    return f"{now.num_alive} online" + f", {now.num_components} parts" * (now.num_components > 1)


def write_animation(run: Run, path: Path) -> None:
    """Write the graph over time, above the curve of the accuracy, as GIF or MP4. Raises `ConfigError`, `StoreError`."""
    kind = path.suffix.lower()
    if kind not in (".gif", ".mp4"):
        raise ConfigError(f"--animation {path}: end its name in .gif or .mp4")
    if kind == ".mp4" and shutil.which("ffmpeg") is None:
        raise ConfigError(f"--animation {path}: MP4 needs the program ffmpeg; install it, or name a .gif")
    changes = changes_of(run)
    if not changes:
        raise ConfigError(f"{run.folder}: has no {GRAPHS}, because an older version wrote it; run it into a new folder")
    try:
        with (
            using_style(PAGE._replace(has_title=False)),
            ignoring_missing_glyphs(),
            tempfile.TemporaryDirectory() as folder,
        ):
            _animate(RunArrays(run), changes, Path(folder, f"graph{kind}"))
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(Path(folder, f"graph{kind}"), path)
    except OSError as error:
        raise StoreError(f"cannot write {path}: {plain_reason(error)}") from error
    except subprocess.CalledProcessError as error:
        raise StoreError(f"cannot write {path}: ffmpeg ended with code {error.returncode}; name a .gif") from error


def _animate(measured: RunArrays, changes: Sequence[GraphChange], path: Path) -> None:
    from matplotlib.animation import FFMpegWriter, PillowWriter

    last = len(measured.time) - 1
    rows = np.unique(np.linspace(0, last, min(last + 1, MAX_FRAMES)).round().astype(int)).tolist()
    scenes = _scenes(measured, changes, rows)
    painter = _Painter(measured.record, np.array([0.0, 1.0]), 4.0)
    figure = blank_figure("", 6.4)
    above, below = figure.subplots(2, 1, height_ratios=(4, 1))
    _accuracy_curve(below, measured)
    cursor = below.axvline(0.0, color=PALETTE[1])
    for scene in scenes:  # the legend needs the marks of all frames
        painter.draw(above, scene)
    painter.explain(figure, [above], "accuracy, %")
    writer = (PillowWriter if path.suffix == ".gif" else FFMpegWriter)(fps=FRAMES_PER_S)
    with writer.saving(figure, path, FRAME_DPI):
        for place, (row, scene) in enumerate(zip(rows, scenes, strict=True)):
            for marks in list(above.collections):
                marks.remove()
            painter.draw(above, scene)
            recent = rows[max(0, place - FRAMES_PER_S)]  # an event stays in the heading for a second
            above.set_title(_heading(measured, changes, row, recent, 200), fontsize=points(10), color=INK)
            cursor.set_xdata([measured.time[row]])
            for _ in range(FRAMES_PER_S if row == last else 1):
                writer.grab_frame()
            figure.set_layout_engine("none")  # all frames keep the layout of the first


def _accuracy_curve(axes: Axes, measured: RunArrays) -> None:
    low, mean, high = (100 * measured.totals[f"accuracy_{name}"] for name in ("min", "mean", "max"))
    style_axes(axes)
    axes.fill_between(measured.time, low, high, color=PALETTE[0], alpha=0.18, linewidth=0)
    axes.plot(measured.time, mean, color=PALETTE[0])
    labels(axes, measured.time_label, "accuracy, %")
    percent_axis(axes)
    mark_events([axes], measured.events, measured.unit)


def _lines(ends_E22: Points) -> list[Points]:
    """Return the edges as lines. A few edges become one line with gaps, because SVG is slow with many lines.

    Many edges stay apart, so that the picture is darker where they overlap.
    """
    if not 0 < len(ends_E22) <= DENSE_EDGES:
        return list(ends_E22)
    return [np.pad(ends_E22, ((0, 0), (0, 1), (0, 0)), constant_values=np.nan).reshape(-1, 2)]
