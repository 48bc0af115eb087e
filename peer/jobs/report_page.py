"""Builds the report that compares jobs: their scores, their curves, and tables."""

from collections.abc import Sequence
from html import escape
from itertools import cycle
from typing import NamedTuple

from peer.evaluation.metrics import format_metric
from peer.jobs import averages
from peer.jobs.comparison import Comparison, side_by_side
from peer.status.history import finite
from peer.status.job_columns import difference_columns, has_both_scores, score_columns
from peer.status.jobs import JobRow
from peer.versions.report.charts import Score, score_rows
from peer.versions.report.html import document, table
from peer.versions.report.metrics import metrics_notes
from peer.versions.report.site_curves import COLOURS, Curve, SiteCurves, colour_key, curves_figure, sites_figure


class ComparedJob(NamedTuple):
    """A job with its time in words, and the curves that this device has of it."""

    row: JobRow
    time: str
    curves: SiteCurves = SiteCurves()
    files: str = ""  # those that differ from the other jobs'


def jobs_html(title: str, jobs: Sequence[ComparedJob], mean_over: str = "") -> str:
    """Return the page. With `mean_over`, it averages each search over that key. Raises `ConfigError`."""
    by_id = {job.row.id: job for job in jobs}
    ordered = [by_id[row.id] for row in side_by_side([job.row for job in jobs])]
    scored = [job for job in ordered if finite(job.row.score) is not None]
    drawn = (job for job in ordered if job in scored or job.curves.points)
    colours = {job.row.id: colour for job, colour in zip(drawn, cycle(COLOURS))}
    sections = [
        f"<h1>{escape(title)}</h1><h2>Scores</h2>",
        _figure(scored, colours) if scored else "<p>No job has a score on this device yet.</p>",
        _means(jobs, mean_over) if mean_over else "",
        _curves(ordered, colours),
        _metrics(jobs, colours),
        f"<h2>Jobs</h2>{_table(jobs, colours)}",
    ]
    return document(title, "".join(sections))


def _curves(jobs: Sequence[ComparedJob], colours: dict[str, str]) -> str:
    """Draw the mean of each job. A job that trains, or the only one, also gets the lines of its sites."""
    known = [job for job in jobs if job.curves.points]
    means = [Curve(job.row.name, colours[job.row.id], job.curves.metric, job.curves.mean()) for job in known]
    caption = (
        "Each line is the plain mean of a job's sites during training, so it can end at another value than the score."
    )
    if len(known) < len(jobs):
        caption += " A job has none if it has not begun, has --alone or --measure, or must not publish its figures."
    parts = [curves_figure(means, caption) if len(jobs) > 1 else ""]
    for job in jobs:
        if job.row.state == "training" or len(jobs) == 1:
            lines = [f"Job {job.row.name} is {job.row.state_line}.", *job.row.progress_lines]
            parts.append(f"<p>{'<br>'.join(map(escape, lines))}</p>{sites_figure(job.curves)}")
    return f"<h2>Curves</h2>{''.join(parts)}" if any(parts) else ""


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
    return colour_key(colours[row.id]) if row.id in colours else ""


def _figure(jobs: Sequence[ComparedJob], colours: dict[str, str]) -> str:
    """Jobs share their axis only if they have the same metric on the same kind of rows, with the same weights."""
    groups: dict[str, list[Score]] = {}
    has_both = has_both_scores([job.row for job in jobs])
    for row in (job.row for job in jobs):
        is_common = row.version is not None and not row.version.headline.is_held_out
        label = row.metric + " on the common test set" * is_common + ", unweighted" * (has_both and not row.score_rows)
        groups.setdefault(label, []).append(_score(row, colours[row.id]))
    panels = "".join(score_rows(scores, label) for label, scores in groups.items())
    notes = {
        "Dots: the score of each job's version, with its 95 % interval if it has one.": True,
        "A job with --alone or --measure has the mean of its sites instead.": any(job.row.mode for job in jobs),
        "Strokes: each site's value. Rings: those of external sites.": any(job.row.metrics.sites for job in jobs),
        "Each metric has its own axis.": len(groups) > 1,
    }
    caption = " ".join(note for note, applies in notes.items() if applies)
    return f'<figure><div class="plots">{panels}</div><figcaption>{escape(caption)}</figcaption></figure>'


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
    rows = [job.row for job in jobs]
    numbers = {**score_columns(rows), "time": [job.time for job in jobs]}
    texts = {"state": [row.state_line for row in rows], **numbers, "program": [row.program for row in rows]}
    differences = difference_columns(rows, [job.files for job in jobs])
    columns = [
        [_key(row, colours) + escape(row.name) for row in rows],
        *([escape(cell) for cell in cells] for cells in texts.values()),
        *([cell and f"<code>{escape(cell)}</code>" for cell in cells] for cells in differences.values()),
    ]
    return table(["job", *texts, *differences], zip(*columns, strict=True), range(2, 2 + len(numbers)))
