"""The style of plots: matplotlib settings, sizes, colours, units, axes and event marks.

Sizes in the code are those on the HTML page (`PAGE`). Within `using_style(look)`, font sizes and lines scale with
`current_style.points`. Heights scale with `current_style.width_in`, but no more than the letters do, so wide figures
are flat.
"""

import contextlib
import difflib
import functools
import io
import os
import re
import sys
import textwrap
import warnings
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from netsim.results.run_folder import EventRecord
from peer.errors import ConfigError
from peer.quoting import escape_unprintable

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


BACKEND = "MPLBACKEND"


@contextlib.contextmanager
def own_settings(changed: Any = None) -> Iterator[None]:
    """Draw and save figures with matplotlib's defaults, plus the rc settings in `changed`.

    So figures do not depend on `MPLBACKEND`, a `matplotlibrc` or a notebook's style. The user's settings are restored
    afterwards. Raises `ConfigError` if matplotlib cannot be loaded.
    """
    _load()
    import matplotlib as mpl
    from matplotlib import style

    with mpl.rc_context():
        style.use(["default", changed or {}])
        yield


def _load() -> None:
    """Import matplotlib without `MPLBACKEND`, because Jupyter sets a backend that works only in notebooks."""
    if "matplotlib" in sys.modules:
        return
    backend = os.environ.pop(BACKEND, None)
    try:
        import matplotlib as mpl
    except (ValueError, OSError) as error:
        why = (str(error).splitlines() or [""])[0]
        raise ConfigError(f"matplotlib cannot be loaded: {why}: look at its file matplotlibrc") from error
    finally:
        if backend is not None:
            os.environ[BACKEND] = backend
    if backend is not None:
        with contextlib.suppress(ValueError):  # the backend is not available in this process
            mpl.rcParams["backend"] = backend


INCHES = {"mm": 1 / 25.4, "cm": 1 / 2.54, "in": 1.0}
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*(mm|cm|in|pt)")


class PlotStyle(NamedTuple):
    """Figure width, font size of axis labels, font family, and whether figures contain their titles."""

    width_in: float
    points: float
    font: str = ""
    has_title: bool = False


PAGE = PlotStyle(width_in=5.2, points=9.0, has_title=True)
COLUMN = "88 mm, 8 pt"
"""One column of a typical two-column journal."""

_current: ContextVar[PlotStyle] = ContextVar("look", default=PAGE)


def current_style() -> PlotStyle:
    """Return the current look."""
    return _current.get()


def points(on_page: float) -> float:
    """Scale a font size from the page to the current look."""
    return on_page * current_style().points / PAGE.points


def inches(on_page: float) -> float:
    """Scale a height from the page to the current look."""
    return on_page * min(current_style().width_in / PAGE.width_in, points(1.0))


def line_width(on_page: float) -> float:
    """Scale the width of a curve. Printed curves are thinner, so that they do not cover their bands."""
    return on_page if current_style().width_in == PAGE.width_in else 0.7 * points(on_page)


def letters(on_page: float) -> int:
    """Return how many letters fit in the current look where `on_page` letters fit on the page."""
    return int(on_page * current_style().width_in / PAGE.width_in / points(1.0))


@contextlib.contextmanager
def using_style(chosen: PlotStyle) -> Iterator[None]:
    """Draw and save figures with a look. If its font is not installed, the nearest one is used."""
    _load()
    font = {"font.family": installed_font(chosen.font)} if chosen.font else {}
    with own_settings({"pdf.fonttype": 42, **font}):  # searchable text, which journals require
        before = _current.set(chosen)
        try:
            yield
        finally:
            _current.reset(before)


def parse_style(text: str) -> PlotStyle:
    """Read "88 mm, Times New Roman, 8 pt": width, font and size in any order, each may be left out.

    Raises `ConfigError`.
    """
    width_in, size, font = 88 * INCHES["mm"], 8.0, ""
    for part in filter(None, map(str.strip, text.split(","))):
        found = _SIZE.fullmatch(part)
        if found is None:
            font = part
        elif found[2] == "pt":
            size = float(found[1])
        else:
            width_in = float(found[1]) * INCHES[found[2]]
    if not (1.0 <= width_in <= 40.0 and 3.0 <= size <= 40.0):
        raise ConfigError(f"{text!r}: write a width from 1 to 40 in and letters from 3 to 40 pt, e.g. {COLUMN}")
    return PlotStyle(width_in, size, font)


SIMILAR_FONTS = (
    (r"mono|courier|consol|menlo", ("Liberation Mono", "Nimbus Mono PS", "Courier New", "DejaVu Sans Mono")),
    (r"sans|arial|helvet|calibri", ("Arial", "Helvetica", "Liberation Sans", "Nimbus Sans", "DejaVu Sans")),
    (r"modern|^cm", ("Latin Modern Roman", "CMU Serif", "STIXGeneral")),
    (
        r"times|roman|serif|georgia|garamond|palatino|cambria|libertin|minion|charter",
        ("Times New Roman", "Times", "Liberation Serif", "Nimbus Roman", "TeX Gyre Termes", "STIXGeneral"),
    ),
)
"""Words in the name of a font, and its substitutes, best first. The last one of each kind comes with matplotlib."""


@functools.cache
def installed_font(font: str) -> str:
    """Return the font if it is installed, otherwise the nearest one. A substitute is reported once, on stderr."""
    from matplotlib import font_manager

    cached = {entry.fname for entry in font_manager.fontManager.ttflist}
    for path in sorted(set(font_manager.findSystemFonts()) - cached):  # installed after matplotlib made its list
        with contextlib.suppress(OSError, RuntimeError, ValueError):
            font_manager.fontManager.addfont(path)
    known, wanted = {entry.name.lower(): entry.name for entry in font_manager.fontManager.ttflist}, font.lower()
    if wanted in known or wanted in font_manager.font_family_aliases:
        return known.get(wanted, wanted)
    misspelt = difflib.get_close_matches(wanted, known, n=1, cutoff=0.9)
    similar = [name.lower() for words, names in SIMILAR_FONTS if re.search(words, wanted) for name in names]
    nearest = next((known[name] for name in (*misspelt, *similar) if name in known), "DejaVu Sans")
    sys.stderr.write(f"The font {font!r} is not installed, so the figures use {nearest}.\n")
    return nearest


PALETTE = (
    *("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9"),
    *("#8F5FD0", "#A0652F", "#8FA31E", "#D81B60", "#1FB5B5"),
)
"""Eleven colours and four `DASHES` give 44 different curves.

Source of the first six: [Okabe & Ito 2008, Color universal design].
"""
SPAN: dict[str, Any] = {"color": "#E69F00", "alpha": 0.16, "linewidth": 0}  # shades an event until its end

ACCURACY = "accuracy on the test set, %"
DASHES = ("-", "--", "-.", ":")
INK, FAINT, GREY, GRID = "#222222", "#6b6b6b", "#8f8f8f", "#e4e4e4"
HEIGHT_IN = 3.2
DOTS_PER_INCH, VECTOR_DOTS_PER_INCH = 150, 72
MAX_MARKED = 14  # distinct events that still get a line and a label each; more are marks along the upper edge
LABEL_POINTS = 7.5


class Plot(NamedTuple):
    """A figure with its file name, title and caption. `is_dense` means too many marks for SVG."""

    name: str
    title: str
    caption: str
    figure: Figure
    is_dense: bool = False


class Unit(NamedTuple):
    """A unit and its size in the base unit."""

    name: str
    size: float
    symbol: str = ""


def time_unit(longest_s: float) -> Unit:
    """Return the unit for an axis of times that ends at `longest_s`."""
    for unit in (Unit("days", 86_400, "d"), Unit("hours", 3_600, "h"), Unit("minutes", 60, "min")):
        if longest_s >= 4 * unit.size:
            return unit
    return Unit("seconds", 1, "s")


def bytes_unit(most: float) -> Unit:
    """Return the unit for an axis of bytes that ends at `most` (powers of 1000)."""
    for unit in (Unit("TB", 1e12), Unit("GB", 1e9), Unit("MB", 1e6), Unit("kB", 1e3)):
        if most >= 2 * unit.size:
            return unit
    return Unit("bytes", 1)


def count_unit(most: float) -> Unit:
    """Return the unit for an axis of counts that ends at `most`. Small counts need none."""
    for unit in (Unit("billions", 1e9), Unit("millions", 1e6), Unit("thousands", 1e3)):
        if most >= 10 * unit.size:
            return unit
    return Unit("", 1)


def blank_figure(title: str, height_in: float) -> Figure:
    """Return a figure without axes, as wide as the current look."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(current_style().width_in, height_in), layout="constrained")
    FigureCanvasAgg(figure)
    if current_style().has_title:
        shown = "\n".join(wrapped(line, letters(58)) for line in title.splitlines())
        figure.suptitle(shown, x=0.012, ha="left", fontsize=points(10.5), fontweight="bold", color=INK)
    return figure


def new_figure(title: str, rows: Sequence[float] = (1,), *, height_in: float = HEIGHT_IN) -> tuple[Figure, Any]:
    """Return a figure and its stacked axes, which share x. `rows` are relative heights, `height_in` is on the page."""
    figure = blank_figure(title, inches(height_in))
    axes = figure.subplots(len(rows), 1, sharex=True, squeeze=False, gridspec_kw={"height_ratios": list(rows)})[:, 0]
    for one in axes:
        style_axes(one)
    return figure, axes


def style_axes(axes: Axes) -> None:
    """Give axes their spines, ticks and grid."""
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set_color(FAINT)
    axes.tick_params(labelsize=points(8.5), colors=INK)
    axes.grid(color=GRID, linewidth=0.7)
    axes.set_axisbelow(True)


def wrapped(text: str, width: int) -> str:
    """Escape text for matplotlib, and break it into lines of `width` letters."""
    return "\n".join(map(plot_text, textwrap.wrap(text, max(width, 8))))


def labels(axes: Axes, x: str, y: str) -> None:
    """Name the axes."""
    axes.set_xlabel(x, fontsize=points(9), color=INK)
    axes.set_ylabel(y, fontsize=points(9), color=INK)


def legend(figure: Figure, axes: Axes, *, num_columns: int = 6) -> None:
    """Put the legend of the axes below them, where no data are."""
    legend_below(figure, *axes.get_legend_handles_labels(), num_columns=num_columns)


def legend_below(
    figure: Figure, handles: Sequence[Any], names: Sequence[str], *, num_columns: int = 6, x_label: str = ""
) -> None:
    """Add a legend in as many columns as fit. The figure grows by its height, so the axes keep theirs.

    `x_label` names the x axes of several panels.
    """
    width_in, height_in = figure.get_size_inches()
    extra_in = 0.0
    for columns in range(min(num_columns, len(handles)), 0, -1):
        box = figure.legend(
            handles, names, loc="lower center", ncols=columns, fontsize=points(8), frameon=False, labelcolor=INK,
            handlelength=2.2, columnspacing=1.2, handletextpad=0.5, borderaxespad=0.0, labelspacing=0.35,
        )  # fmt: skip
        with ignoring_missing_glyphs():
            extent = box.get_window_extent()
        extra_in = extent.height / figure.dpi
        if extent.width / figure.dpi <= 0.92 * width_in or columns == 1:  # letters are wider in some formats
            break
        box.remove()
    if x_label:
        place: dict[str, Any] = {"ha": "center", "va": "bottom", "transform": figure.dpi_scale_trans}
        figure.text(0.54 * width_in, extra_in + 0.02, x_label, fontsize=points(9), color=INK, **place)
        extra_in += 1.2 * points(9) / 72
    figure.set_size_inches(width_in, height_in + extra_in)
    share = extra_in / (height_in + extra_in)
    figure.set_layout_engine("constrained", rect=(0, share, 1, 1 - share))


def percent_axis(axes: Axes) -> None:
    """Fit an axis of percentages to its data, within 0 and 100, and leave a little room."""
    low, high = axes.get_ylim()
    axes.set_ylim(max(0.0, low), min(101.0, high))


def show_means(axes: Axes, values: npt.NDArray[np.float64], *, is_logarithmic: bool = False) -> None:
    """Limit the y axis to `values` plus a margin.

    Otherwise the confidence bands of two or three runs could be many times wider than the data.
    """
    known = values[np.isfinite(values)]
    low, high = float(known.min()), float(known.max())
    drawn_low, drawn_high = axes.get_ylim()
    if is_logarithmic:
        room = np.sqrt(np.clip(high / low, 1.2, 25.0))
        axes.set_ylim(max(low / room, drawn_low) if drawn_low > 0 else low / room, min(high * room, drawn_high))
        return
    room = 0.5 * max(high - low, abs(high), 1e-9)
    axes.set_ylim(max(low - room, drawn_low), min(high + room, drawn_high))


def log_axis(axes: Axes) -> None:
    """Make the y axis logarithmic, with plain numbers as ticks even if it spans less than a power of ten."""
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter, NullLocator

    axes.set_yscale("log")
    low, high = axes.get_ylim()
    few_powers = high < 1000 * low
    axes.yaxis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0) if few_powers else (1.0,), numticks=12))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axes.yaxis.set_minor_locator(NullLocator())
    axes.yaxis.set_minor_formatter(NullFormatter())


def count_axis(axes: Axes) -> None:
    """Let an axis of counts begin at 0 and have whole numbers."""
    from matplotlib.ticker import MaxNLocator

    axes.yaxis.set_major_locator(MaxNLocator(nbins="auto", steps=(1, 2, 5, 10), integer=True))
    axes.set_ylim(0, max(1.0, axes.get_ylim()[1]))


def markers(num_points: int) -> dict[str, Any]:
    """Return the marker style for a curve. Curves with many points get no markers."""
    return {"marker": "o", "markersize": 2.8} if num_points <= 12 else {}


def mark_events(axes: Sequence[Axes], events: Sequence[EventRecord], unit: Unit, *, has_names: bool = True) -> None:
    """Draw a line through all axes for each event, with labels in rows above the first axes. Shade it until its end.

    Events with the same name and nearly the same time share one line, labelled with their count. If there are too many
    lines (churn), the events become small marks along the upper edge.
    """
    first = axes[0]
    low, high = first.get_xlim()
    marks = _merged(events, unit, 0.012 * (high - low))
    if len(marks) > MAX_MARKED:
        times = [event.at_s / unit.size for event in events]
        transform = first.get_xaxis_transform()
        first.plot(times, np.full(len(times), 1.0), "|", color=PALETTE[1], markersize=6, alpha=0.6, transform=transform,
                   clip_on=False, label="_")  # fmt: skip
        if has_names:
            _write(first, f"{len(events)} events", (low + high) / 2, 0, "center")
        first.set_xlim(low, high)
        return
    for begin_s, end_s in dict.fromkeys((event.at_s, event.ends_at_s) for event in events if event.ends_at_s):
        for one in axes:
            one.axvspan(begin_s / unit.size, end_s / unit.size, zorder=0.4, **SPAN)
    width = 0.86 * current_style().width_in * 72
    ends: list[float] = []
    for time, text in marks:
        for one in axes:
            one.axvline(time, color=FAINT, linewidth=0.9, linestyle=(0, (3, 2)), zorder=1.5)
        if not has_names:
            continue
        middle = (time - low) / (high - low) * width
        half = 0.5 * (len(text) * 0.56 * points(LABEL_POINTS) + 6)
        side = "left" if middle < half else "right" if middle > width - half else "center"
        begin = {"left": middle, "right": middle - 2 * half, "center": middle - half}[side]
        row = next((row for row, end in enumerate(ends) if end <= begin), len(ends))
        ends[row : row + 1] = [begin + 2 * half]
        _write(first, text, time, row, side)
    first.set_xlim(low, high)


def png(figure: Figure) -> bytes:
    """Return the figure as PNG."""
    return _saved(figure, format="png", dpi=DOTS_PER_INCH, metadata={"Software": None})


def svg(figure: Figure) -> bytes:
    """Return the figure as SVG: text as outlines, so that it looks the same everywhere."""
    return _saved(figure, format="svg", metadata={"Date": None, "Creator": None})


def pdf(figure: Figure) -> bytes:
    """Return the figure as PDF."""
    return _saved(figure, format="pdf", metadata={"CreationDate": None, "Creator": None, "Producer": None})


def plot_text(text: str) -> str:
    """Escape text for matplotlib: one line, no formulas, and escapes for unprintable characters."""
    shown = escape_unprintable(" ".join(text.split())).replace("$", r"\$")
    return f" {shown}" if shown.startswith("_") else shown  # legends skip labels that begin with _


def _merged(events: Sequence[EventRecord], unit: Unit, near: float) -> list[tuple[float, str]]:
    merged: list[tuple[float, str]] = []
    for name in dict.fromkeys(event.name for event in events):
        times = sorted(event.at_s / unit.size for event in events if event.name == name)
        for cluster in _clusters(times, near):
            shown = plot_text(name)[:28]
            merged.append((cluster[0], f"{shown} x{len(cluster)}" if len(cluster) > 1 else shown))
    return sorted(merged)


def _clusters(times: Sequence[float], near: float) -> Iterator[list[float]]:
    """Cut a sorted list where two neighbours are more than `near` apart."""
    cuts = [place for place, (a, b) in enumerate(pairwise(times), 1) if b - a > near]
    for begin, end in pairwise([0, *cuts, len(times)]):
        yield list(times[begin:end])


def _write(axes: Axes, text: str, at: float, row: int, side: str) -> None:
    axes.annotate(
        text, (at, 1.0), xycoords=("data", "axes fraction"), xytext=(0, 3 + row * (points(LABEL_POINTS) + 2.5)),
        textcoords="offset points", ha=side, va="bottom", fontsize=points(LABEL_POINTS), color=FAINT,
        annotation_clip=False,
    )  # fmt: skip


@contextlib.contextmanager
def ignoring_missing_glyphs() -> Iterator[None]:
    """Do not warn of missing glyphs, because names may be in any script."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph .* missing from")
        yield


def _saved(figure: Figure, **options: Any) -> bytes:
    import matplotlib as mpl

    content = io.BytesIO()
    settings: Any = {"svg.hashsalt": "murmuration", "svg.fonttype": "path"}
    with mpl.rc_context(settings), ignoring_missing_glyphs():
        _lay_out(figure, options["format"], options.get("dpi", VECTOR_DOTS_PER_INCH))
        figure.savefig(content, **options)
    return content.getvalue()


def _lay_out(figure: Figure, kind: str, dots_per_inch: float) -> None:
    """Fix the layout for the first saved format. Otherwise `savefig` draws the whole figure twice."""
    from matplotlib.backend_bases import get_registered_canvas_class

    if (engine := figure.get_layout_engine()) is None:
        return
    canvas, before = figure.canvas, figure.dpi
    try:
        figure.set_layout_engine(None)
        get_registered_canvas_class(kind)(figure)  # each format measures text differently
        figure.set_dpi(dots_per_inch)
        engine.execute(figure)
    finally:
        figure.set_canvas(canvas)
        figure.set_dpi(before)
