"""Draws the mean over a pool's runs with its confidence band, and marks the events of such curves."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from netsim.experiments.report.curves import Pool, Vector
from netsim.experiments.report.panels import Look, Panels
from netsim.experiments.report.style import GREY, MAX_MARKED, Unit, line_width, mark_events, points
from netsim.results.run_folder import EventRecord

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.lines import Line2D

SAME_PLACE = 0.015  # events of two curves within this share of the axis get one line


def draw_mean(
    axes: Axes, look: Look, x: Vector, mean: Vector, band: tuple[Vector, Vector], *, has_steps: bool = False
) -> Line2D:
    """Draw a curve with its band, and return its line."""
    drawn: dict[str, Any] = {"color": look.colour, "drawstyle": "steps-post" if has_steps else "default"}
    width, layer = (1.0, 2.1) if look.colour == GREY else (1.6, 3 + look.place / 1000)  # baselines stay behind
    (line,) = axes.plot(x, mean, linewidth=line_width(width), linestyle=look.dashes, zorder=layer, **drawn)
    step: Literal["post"] | None = "post" if has_steps else None
    axes.fill_between(x, *band, color=look.colour, alpha=0.22, linewidth=0, step=step)
    for edge in band:  # edges keep overlapping bands apart
        axes.plot(x, edge, linewidth=0.3, alpha=0.6, **drawn)
    return line


def band_caption(pools: Sequence[Pool], mean: str) -> str:
    """Return a sentence on the curves, which are that kind of `mean`."""
    counts = sorted({len(pool.runs) for pool in pools})
    if counts == [1]:
        return "One run each: no confidence can be given."
    runs = f"{counts[0]} to {counts[-1]}" if len(counts) > 1 else counts[0]
    return f"{mean} over {runs} runs with its 95 % confidence band (Student's t)."


class Curve(NamedTuple):
    """A pool's line in a plot, and the events of its first run at their places on the x axis."""

    line: Line2D
    events: Sequence[EventRecord]


def draw_events(panels: Panels, curves: Sequence[Curve], unit: Unit) -> str:
    """Mark the events that all curves of a panel share by lines, and others by rings. Return a sentence on them."""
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
