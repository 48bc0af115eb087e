"""The columns in which `job list`, the report and the page compare jobs."""

from collections.abc import Sequence

from peer.status.jobs import JobRow, is_option
from peer.status.metrics import UNKNOWN

Columns = dict[str, list[str]]
"""The cell of each job, by the column's title."""


def has_both_scores(jobs: Sequence[JobRow]) -> bool:
    """Return whether some scores count each row, and others count each site."""
    return len({bool(job.score_rows) for job in jobs if job.score is not None}) > 1


def score_columns(jobs: Sequence[JobRow]) -> Columns:
    """Return the scores. Weighted and plain means never share a column."""
    if not has_both_scores(jobs):
        return {"score": [job.figure or UNKNOWN for job in jobs]}
    return {
        "score": [job.figure if job.score_rows and job.figure else UNKNOWN for job in jobs],
        "unweighted score": [UNKNOWN if job.score_rows else job.figure or UNKNOWN for job in jobs],
    }


def difference_columns(jobs: Sequence[JobRow], files: Sequence[str]) -> Columns:
    """Return all in which the jobs of one program differ. `files` describes their differing files."""
    optional = {"files that differ": list(files), "training that differs": differing_training(jobs)}
    used = {title: cells for title, cells in optional.items() if any(cells)}
    return {"arguments that differ": differing_arguments(jobs), **used}


def differing_training(jobs: Sequence[JobRow]) -> list[str]:
    """Return each job's repeats and outages, and its steps unless all jobs of its program have taken the same."""
    steps = [{site.peer: site.steps for site in job.version.sites if site.steps} if job.version else {} for job in jobs]
    kinds: dict[str, set[frozenset[tuple[str, int]]]] = {}
    for job, of_sites in zip(jobs, steps, strict=True):
        if of_sites:
            kinds.setdefault(job.program, set()).add(frozenset(of_sites.items()))
    texts = []
    for job, of_sites in zip(jobs, steps, strict=True):
        differs = bool(of_sites) and len(kinds[job.program]) > 1
        words = [f"{sum(of_sites.values()):,} steps at {len(of_sites)} site{'s' * (len(of_sites) > 1)}"] * differs
        texts.append("; ".join([*words, *(job.version.disturbances if job.version else ())]))
    return texts


def differing_arguments(jobs: Sequence[JobRow]) -> list[str]:
    """Return each job's arguments, without those that all jobs with its program have at the same place."""
    texts = []
    by_program: dict[str, list[list[str]]] = {}
    for job in jobs:
        by_program.setdefault(job.program, []).append(job.arguments)
    for job in jobs:
        alike = by_program[job.program]
        kept = [one for place, one in enumerate(job.arguments) if not all(_has(other, one, place) for other in alike)]
        texts.append(" ".join(kept))
    return texts


def _has(arguments: Sequence[str], argument: str, place: int) -> bool:
    return argument in (arguments if is_option(argument) else arguments[place : place + 1])
