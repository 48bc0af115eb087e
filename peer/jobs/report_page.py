"""Builds the report that compares jobs: one figure with their scores and curves, and a table."""

from collections.abc import Sequence
from html import escape
from itertools import cycle
from typing import NamedTuple

from peer.evaluation.metrics import format_metric
from peer.jobs import averages
from peer.jobs.comparison import Comparison, side_by_side
from peer.status.history import Point, finite
from peer.status.jobs import FILES_HEAD, LIST_HEAD, JobRow, differing_arguments
from peer.versions.report.charts import XY, Score, SvgChart, score_rows, span
from peer.versions.report.html import document, table
from peer.versions.report.metrics import metrics_notes
from peer.versions.report.plots import MIN_ROUNDS

UNKNOWN = "-"
COLOURS = ("#0f8f88", "#d9730d", "#3d7fe0", "#c0459a", "#6b9a1f", "#8a63d2", "#d1453b", "#9c7a4a", "#1ba3c6", "#7c8792")
"""They can be seen on a light and on a dark page."""


class ComparedJob(NamedTuple):
    """A job with its time in words, and this device's history up to its version."""

    row: JobRow
    time: str
    points: Sequence[Point] = ()
    files: str = ""  # those that differ from the other jobs'

    @property
    def curve(self) -> list[XY]:
        """The metric at this site. That of all sites lags, so it would misrepresent a short job."""
        values = ((point.round, finite(point.accuracy)) for point in self.points)
        return [(round, value) for round, value in values if value is not None]


def jobs_html(title: str, jobs: Sequence[ComparedJob], mean_over: str = "") -> str:
    """Return the page. With `mean_over`, it averages each search over that key. Raises `ConfigError`."""
    by_id = {job.row.id: job for job in jobs}
    scored = [by_id[row.id] for row in side_by_side([job.row for job in jobs]) if finite(row.score) is not None]
    colours = {job.row.id: colour for job, colour in zip(scored, cycle(COLOURS))}
    figure = _figure(scored, colours) if scored else "<p>No job has a score on this device, so there is no figure.</p>"
    means = _means(jobs, mean_over) if mean_over else ""
    sections = f"<h2>Scores</h2>{figure}{means}{_metrics(jobs, colours)}<h2>Jobs</h2>{_table(jobs, colours)}"
    return document(title, f"<h1>{escape(title)}</h1>{sections}")


def _means(jobs: Sequence[ComparedJob], key: str) -> str:
    rows = [list(map(escape, line)) for line in averages.averages_over(key, [job.row for job in jobs])]
    return f"<h2>Means over {escape(key)}</h2>{table(averages.HEAD, rows, range(4, len(averages.HEAD)))}"


def _metrics(jobs: Sequence[ComparedJob], colours: dict[str, str]) -> str:
    compared = Comparison([job.row for job in jobs])
    if not compared.jobs:
        return ""
    rows = []
    for line in compared.lines():
        site, name, *cells = (escape(text.replace("`", "")) for text in line.texts)
        rows.append([site, _key(line.job, colours) + name, *cells])
    head = [escape(title) for title in compared.head]
    notes = escape(metrics_notes([job.metrics for job in compared.jobs]))
    return f"<h2>Sites and metrics</h2>{table(head, rows, range(3, len(head) - 1))}<p>{notes}</p>"


def _key(row: JobRow, colours: dict[str, str]) -> str:
    return f'<span class="key" style="background: {colours[row.id]}"></span>' if row.id in colours else ""


def _figure(jobs: Sequence[ComparedJob], colours: dict[str, str]) -> str:
    """Jobs share their axes only if they have the same metric on the same kind of rows."""
    groups: dict[str, list[ComparedJob]] = {}
    for job in jobs:
        is_common = job.row.version is not None and not job.row.version.headline.is_held_out
        groups.setdefault(job.row.metric + " on the common test set" * is_common, []).append(job)
    panels = "".join(f'<div class="plots">{_panels(label, group, colours)}</div>' for label, group in groups.items())
    drawn = [job for job in jobs if len(job.curve) > 1]
    notes = {
        "Dots: the score of each job's version, with its 95 % interval if it has one.": True,
        "A job with --alone or --measure has the mean of its sites instead.": any(job.row.mode for job in jobs),
        "Strokes: each site's value. Rings: those of external sites.": any(job.row.metrics.sites for job in jobs),
        "Each metric has its own axes.": len(groups) > 1,
        "Curves: the metric at this site during training, so they can end at another value.": bool(drawn),
        "A job has no curve if this device has not trained it, or must not publish its figures.": drawn != jobs,
    }
    caption = " ".join(note for note, applies in notes.items() if applies)
    return f"<figure>{panels}<figcaption>{escape(caption)}</figcaption></figure>"


def _panels(label: str, jobs: Sequence[ComparedJob], colours: dict[str, str]) -> str:
    scores = score_rows([_score(job.row, colours[job.row.id]) for job in jobs], label)
    drawn = [job for job in jobs if len(job.curve) > 1]
    if not drawn:
        return scores
    rounds, values = zip(*(point for job in drawn for point in job.curve), strict=True)
    chart = SvgChart((0, max(MIN_ROUNDS, *rounds)), span(values), "round", label)
    for job in drawn:
        chart.line(job.curve, colours[job.row.id])
    return scores + chart.svg()


def _score(row: JobRow, colour: str) -> Score:
    assert row.score is not None
    stated = row.version and row.version.headline
    low, high = (finite(stated.low), finite(stated.high)) if stated else (None, None)
    interval = None if low is None or high is None else (low, high)
    is_common = stated is not None and not stated.is_held_out
    values = [(site.validation.get(row.metric), site.is_external) for site in row.metrics.sites if not is_common]
    sites = [(value, is_external) for value, is_external in values if value is not None]
    return Score(row.name, row.score, format_metric(row.metric, row.score), interval, colour, sites)


def _table(jobs: Sequence[ComparedJob], colours: dict[str, str]) -> str:
    has_files = any(job.files for job in jobs)
    head = [*LIST_HEAD, *[FILES_HEAD] * has_files]
    rows = []
    for job, arguments in zip(jobs, differing_arguments([job.row for job in jobs]), strict=True):
        row = job.row
        texts = map(escape, (row.state_line, row.figure or UNKNOWN, job.time, row.program))
        differences = (one and f"<code>{escape(one)}</code>" for one in [arguments, *[job.files] * has_files])
        rows.append([_key(row, colours) + escape(row.name), *texts, *differences])
    return table(head, rows, (2, 3))
