"""Draws the score and the training loss of several sites or jobs over the rounds."""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from itertools import cycle
from typing import NamedTuple

from peer.status.progress import CurvePoint
from peer.versions.report.charts import XY, SvgChart, span
from peer.versions.report.plots import MIN_ROUNDS

COLOURS = ("#0f8f88", "#d9730d", "#3d7fe0", "#c0459a", "#6b9a1f", "#8a63d2", "#d1453b", "#9c7a4a", "#1ba3c6", "#7c8792")
"""They can be seen on a light and on a dark page."""


class Curve(NamedTuple):
    """The line of one site or job."""

    name: str
    colour: str
    metric: str
    points: Sequence[CurvePoint]


class SiteCurves(NamedTuple):
    """The curves of a job's sites, by their names."""

    metric: str = ""
    points: Mapping[str, Sequence[CurvePoint]] = {}

    def each(self) -> list[Curve]:
        sites = zip(sorted(self.points.items()), cycle(COLOURS))
        return [Curve(name, colour, self.metric, points) for (name, points), colour in sites]

    def mean(self) -> list[CurvePoint]:
        """Return the plain mean in each round that all sites have, so that no line jumps when a site is missing."""
        by_round = [{point.round: point for point in points} for points in self.points.values()]
        rounds = sorted(set.intersection(*map(set, by_round))) if by_round else []
        groups = ([site[round] for site in by_round] for round in rounds)
        return [
            CurvePoint(group[0].round, 0, _mean(one.loss for one in group), _mean(one.score for one in group))
            for group in groups
        ]


def _mean(values: Iterable[float | None]) -> float | None:
    found = list(values)
    known = [value for value in found if value is not None]
    return statistics.fmean(known) if len(known) == len(found) else None


def colour_key(colour: str) -> str:
    """Return a small square for a legend."""
    return f'<span class="key" style="background: {colour}"></span>'


def curves_figure(curves: Sequence[Curve], caption: str) -> str:
    """Return a chart for each metric, and one for the loss. Return "" if no curve has two points."""
    charts: dict[str, dict[int, list[XY]]] = {}
    for place, curve in enumerate(curves):
        scores = [(point.round, point.score) for point in curve.points if point.score is not None]
        losses = [(point.round, point.loss) for point in curve.points if point.loss is not None]
        for label, line in ((curve.metric, scores), ("training loss", losses)):
            if len(line) > 1:
                charts.setdefault(label, {})[place] = list(line)
    if not charts:
        return ""
    svgs = [
        _chart(label, [(curves[place].colour, line) for place, line in one.items()]) for label, one in charts.items()
    ]
    drawn = sorted({place for lines in charts.values() for place in lines})
    legend = " &emsp;".join(colour_key(curves[place].colour) + escape(curves[place].name) for place in drawn)
    below = f"<figcaption>{legend}<br>{escape(caption)}</figcaption>"
    return f'<figure><div class="plots">{"".join(svgs)}</div>{below}</figure>'


def sites_figure(curves: SiteCurves) -> str:
    """Return the figure with a line for each site, or ""."""
    return curves_figure(
        curves.each(),
        "The score is that of the mixed model at each site, and the loss is that of the site's local steps.",
    )


def _chart(label: str, lines: Sequence[tuple[str, Sequence[XY]]]) -> str:
    rounds, values = zip(*(point for _, line in lines for point in line), strict=True)
    chart = SvgChart((0, max(MIN_ROUNDS, *rounds)), span(values), "round", label)
    for colour, line in lines:
        chart.line(line, colour)
    return chart.svg()
