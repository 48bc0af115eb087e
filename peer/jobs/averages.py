"""Averages the scores of each search's jobs over one of its keys."""

import math
import statistics
from collections.abc import Sequence

from peer.errors import ConfigError
from peer.evaluation.metrics import format_metric
from peer.quoting import listed
from peer.status.jobs import JobRow
from peer.status.metrics import UNKNOWN

HEAD = ["search", "values", "scored jobs", "metric", "mean", "standard deviation", "lowest", "highest"]


def averages_over(key: str, jobs: Sequence[JobRow]) -> list[list[str]]:
    """Return the cells under `HEAD`, with a line for each combination of the other keys. Raises `ConfigError`."""
    groups: dict[tuple[str, str], list[JobRow]] = {}
    for job in (job for job in jobs if key in job.values):
        others = " ".join(f"{name}={value}" for name, value in job.values.items() if name != key)
        groups.setdefault((job.search, others), []).append(job)
    if not groups:
        keys = listed(sorted({name for job in jobs for name in job.values})) or "none"
        raise ConfigError(f"--mean-over {key}: no search from `job submit --over` has this key; they have {keys}")
    return [[*group, *_figures(members)] for group, members in groups.items()]


def _figures(jobs: Sequence[JobRow]) -> list[str]:
    """A poor job counts too, because the mean would be too good without it."""
    scored = [job for job in jobs if job.state in ("done", "poor") and job.score is not None]
    scores = [job.score for job in scored if job.score is not None]
    metrics = sorted({job.metric for job in scored})
    first = [f"{len(scores)} of {len(jobs)}", ", ".join(metrics) or UNKNOWN]
    if len(metrics) != 1 or not all(map(math.isfinite, scores)):
        return [*first, *[UNKNOWN] * 4]
    mean, lowest, highest = (format_metric(metrics[0], of(scores)) for of in (statistics.fmean, min, max))
    unit = metrics[0] if max(scores) <= 1 else ""  # a script may return a percentage
    spread = format_metric(unit, statistics.stdev(scores)) if len(scores) > 1 else UNKNOWN
    return [*first, mean, spread, lowest, highest]
