"""Shows jobs as text. All names and words come from other members, so each line is escaped."""

import itertools
import math
import shlex
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from peer.cli.advice import for_device
from peer.cli.formatting import UNKNOWN, seconds
from peer.jobs import averages
from peer.jobs.comparison import Comparison
from peer.quoting import escape_unprintable, listed
from peer.status.job_columns import Columns, difference_columns, score_columns
from peer.status.jobs import FailureRow, JobRow, JobSiteRow

if TYPE_CHECKING:
    from peer.jobs.records import JobRecord

LABEL_WIDTH = 11
SCREEN_LINES = 34  # of `job list`, without the first head and the last line
MAX_SITES = 20  # whose metrics `job show` prints


def show_lines(lines: Iterator[tuple[str, str]]) -> None:
    """Print labelled lines, except those without a value."""
    for label, value in lines:
        if value:
            click.echo(escape_unprintable(f"{label:<{LABEL_WIDTH}}{value}"))


def show_list(
    rows: Sequence[JobRow], differing_files: Sequence[str], means: Sequence[Sequence[str]], *, shows_all: bool
) -> None:
    """Print a table of jobs, one of their sites, what needs words, and the `means`.

    To fit a screen, it leaves out the sites first, and then the oldest jobs that do not train.
    """
    columns: Columns = {
        "job": [row.name for row in rows],
        "state": [row.state for row in rows],
        **score_columns(rows),
        "time": [_time_of(row) for row in rows],
        "program": [row.program for row in rows],
        **difference_columns(rows, differing_files),
    }
    cells = {row.id: [column[place] for column in columns.values()] for place, row in enumerate(rows)}
    of_sites = []
    if any(row.metrics.has_further for row in rows):
        compared = Comparison(rows)
        of_sites = _table([compared.head, *(line.texts for line in compared.lines())])
    of_means = _table([averages.HEAD, *means]) if means else []
    room = math.inf if shows_all else SCREEN_LINES - len(of_means)
    shown = _fitting(rows, room)
    has_sites = len(_fitting(rows, room - len(of_sites))) == len(rows)
    left_out = [f"{len(rows) - len(shown)} older jobs"] * (len(shown) < len(rows))
    left_out += ["each site's metrics"] * bool(of_sites and not has_sites)
    blocks = [
        _table([list(columns), *(cells[row.id] for row in shown)]),
        of_sites if has_sites else [],
        [escape_unprintable(line) for row in shown for line in _remarks_on(row)],
        of_means,
        [f"--all also shows {' and '.join(left_out)}."] if left_out else [],
    ]
    click.echo("\n\n".join("\n".join(block) for block in blocks if block))


def _remarks_on(row: JobRow) -> list[str]:
    return news_lines(row) if row.detail or row.progress else []


def news_lines(row: JobRow) -> list[str]:
    """Return a job's state, and the progress of its sites."""
    return [f"{row.name}: {row.state_line}", *(f"  {line}" for line in row.progress_lines)]


def _fitting(rows: Sequence[JobRow], num_lines: float) -> list[JobRow]:
    """Return the training jobs and the newest ones, as far as they fit. A remark takes a further line."""
    ranked = sorted(rows, key=lambda row: (row.state != "training", -row.submitted_s))
    used = itertools.accumulate(1 + len(_remarks_on(row)) for row in ranked)
    kept = {row.id for row, lines in zip(ranked, used, strict=True) if lines <= num_lines}
    return [row for row in rows if row.id in kept]


def _table(cells: Sequence[Sequence[str]]) -> list[str]:
    table = [[escape_unprintable(cell) for cell in line] for line in cells]
    widths = [max(len(line[column]) for line in table) for column in range(len(table[0]))]
    head, *lines = ("  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in table)
    return [click.style(head, bold=True), *lines]


def _time_of(row: JobRow) -> str:
    return seconds(row.time_s(time.time()))


def with_local_error(record: JobRecord, own: str) -> JobRow:
    """Return a job's row with the message that only this site has."""

    def completed(site: JobSiteRow) -> JobSiteRow:
        if site.peer != own or not record.error:
            return site
        if site.failure is not None:
            shared = site.failure.message
            message = record.error if record.error.startswith(shared) else shared  # the end of standard error
            return replace(site, failure=replace(site.failure, message=message))
        return replace(site, advice=record.error)

    return replace(record.row, sites=tuple(map(completed, record.row.sites)))


def heading_lines(row: JobRow) -> Iterator[tuple[str, str]]:
    """Yield what was submitted."""
    submitted = time.strftime("%Y-%m-%d %H:%M", time.localtime(min(row.submitted_s, 2.0**32)))
    yield "job", f"{row.name}, from {row.submitter} on {submitted}; id {row.id[:16]}"
    yield ("command", shlex.join(row.command)) if row.command else ("task", row.program)
    yield "options", shlex.join(row.options)
    if row.mode == "measure":
        yield "measures", f"the model of job {row.start_from}" if row.start_from else "its first weights"
    else:
        yield "starts", row.start_from and f"from the model of job {row.start_from}"


def detail_lines(row: JobRow, folder: Path) -> Iterator[tuple[str, str]]:
    """Yield a job's state, and that of each site."""
    yield from heading_lines(row)
    yield "state", row.state_line
    yield "time", "" if _time_of(row) == UNKNOWN else _time_of(row)
    if row.version is not None:
        notes = row.version.unlearned_note + row.version.privacy_note + for_device(row.version.advice, folder)
        yield "version", f"{row.version.outcome}: {row.version.facts}.{notes}"
    if row.metrics.has_further:
        yield from (("" if place else "metrics", line) for place, line in enumerate(row.metrics.in_words(MAX_SITES)))
    yield "sites", _needed_sites(row)
    width = max((len(site.name) for site in row.sites), default=0)
    progress = {site.peer: site.newest.in_words() for site in row.progress}
    for site in row.sites:
        first, *more = _site_lines(site, progress.get(site.peer, ""))
        yield "", f"{site.name:<{width}}  {first}"
        yield from (("", f"{'':<{width}}  {line}") for line in more)


def _needed_sites(row: JobRow) -> str:
    num_inner = sum(not site.is_external for site in row.sites)
    needed = "all must take part" if row.min_sites == num_inner else f"at least {row.min_sites} must take part"
    external = listed([site.name for site in row.sites if site.is_external])
    return f"{num_inner}; {needed}" + f". External, and not needed: {external}" * bool(external)


def _site_lines(site: JobSiteRow, progress: str) -> Iterator[str]:
    if site.failure is not None:
        yield from _failure_lines(site.failure)
        return
    state: str = "measuring" if site.is_external and site.state == "training" else site.state
    state += ", offline" * (not site.is_online) + f": {progress}" * bool(progress)
    yield (
        state + f", waits for {site.waits_for}" * bool(site.waits_for) + f", because {site.reason}" * bool(site.reason)
    )
    yield from site.advice.splitlines()


def _failure_lines(failure: FailureRow) -> Iterator[str]:
    yield f"failed: {failure.summary}"
    yield from (f"called from {line}" for line in reversed(failure.lines[:-1]))
    yield from failure.message.splitlines() or ["The message stays at that site, because it can quote records."]
