"""Compares the metrics of several jobs, site by site."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from peer.status.jobs import JobRow
from peer.status.metrics import MEAN, SIZE, UNWEIGHTED, Column, columns_of

MODES = {"": "together", "alone": "alone", "measure": "only measured"}
NOT_COMPARED = ("--alone", "--method", "--sites", "--min-sites")  # options that do not change a site's own training


class ComparedLine(NamedTuple):
    """The metrics of one job at one site, or their mean."""

    site: str
    job: JobRow
    cells: list[str]
    remark: str

    @property
    def texts(self) -> list[str]:
        """The cells under `Comparison.head`."""
        return [self.site, self.job.name, MODES[self.job.mode], *self.cells, self.remark]


class Comparison:
    """The jobs that have metrics. A job in which the sites train alone follows the same job together."""

    def __init__(self, jobs: Sequence[JobRow]) -> None:
        self.jobs = side_by_side([job for job in jobs if job.metrics.columns or job.metrics.has_further])
        self.columns: list[Column] = columns_of([site for job in self.jobs for site in job.metrics.sites])
        self._has_sizes = any(job.metrics.has_sizes for job in self.jobs)

    @property
    def head(self) -> list[str]:
        return ["site", "job", "kind", *(column.title for column in self.columns), *[SIZE] * self._has_sizes, ""]

    def lines(self) -> Iterator[ComparedLine]:
        """Yield the means of all jobs, and then the lines of each site."""
        for job in self.jobs:
            if job.metrics.has_mean:
                cells = [job.metrics.mean_cell(column) for column in self.columns]
                yield ComparedLine(MEAN, job, cells + [UNWEIGHTED] * self._has_sizes, "")
        places = [(site, job) for job in self.jobs for site in job.metrics.sites]
        for site, job in sorted(places, key=lambda place: (place[0].is_external, place[0].name, place[0].peer)):
            cells = [column.cell(site) for column in self.columns]
            yield ComparedLine(site.label, job, cells + [site.size] * self._has_sizes, site.remark)


def side_by_side(jobs: Sequence[JobRow]) -> list[JobRow]:
    """Return the jobs in their order, but each one with `--alone` after the last such job without that option."""
    last_together = {_experiment(job): place for place, job in enumerate(jobs) if not job.mode}

    def rank(place: int) -> tuple[int, bool]:
        is_alone = jobs[place].mode == "alone"
        return last_together.get(_experiment(jobs[place]), place) if is_alone else place, is_alone

    return [jobs[place] for place in sorted(range(len(jobs)), key=rank)]


def _experiment(job: JobRow) -> tuple[str, str, tuple[str, ...]]:
    return job.code, job.program, tuple(one for one in job.arguments if one.split()[0] not in NOT_COMPARED)
