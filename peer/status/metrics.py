"""All metrics of one model at each site, and their means."""

import statistics
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

import msgspec

from peer.core.versions.metrics import Failure
from peer.evaluation.metrics import format_metric

Rows = Literal["validation", "test"]
ROWS: tuple[Rows, ...] = ("validation", "test")

FAILURES: dict[Failure, str] = {
    "evaluate": "its `evaluate` has failed",
    "test": "its `test` has failed",
    "crash": "its process has ended while it measured",
    "ended": "its script had ended before it could measure",
    "model": "it has another model",
}
MEAN, NOT_FINITE, UNKNOWN = "mean", "NaN", "-"
SIZE, UNWEIGHTED = "rows", "unweighted"  # the title of the sizes, and the cell of a mean there


class MetricsRow(msgspec.Struct, frozen=True, kw_only=True):
    """The metrics of one site, by their names. A value is None if it is not finite."""

    peer: str = ""
    name: str
    validation: dict[str, float | None] = {}
    test: dict[str, float | None] = {}
    is_external: bool = False  # the site only measures, and is not in the mean
    failure: Failure = ""
    rows: int = 0  # behind `validation`; 0: unknown, because a script counts none

    @property
    def label(self) -> str:
        return self.name + " (external)" * self.is_external

    @property
    def remark(self) -> str:
        return FAILURES.get(self.failure, "")

    @property
    def size(self) -> str:
        return f"{self.rows:,}" if self.rows else UNKNOWN

    def values(self, rows: Rows) -> dict[str, float | None]:
        return self.test if rows == "test" else self.validation


class Column(NamedTuple):
    """One metric on one kind of rows."""

    rows: Rows
    metric: str

    @property
    def title(self) -> str:
        return f"test {self.metric}" if self.rows == "test" else self.metric

    def value(self, row: MetricsRow) -> float | None:
        return row.values(self.rows).get(self.metric)

    def cell(self, row: MetricsRow) -> str:
        """Return a site's value for people."""
        if self.metric not in row.values(self.rows):
            return UNKNOWN
        value = self.value(row)
        return NOT_FINITE if value is None else format_metric(self.metric, value)


class MetricsTable(msgspec.Struct, frozen=True, kw_only=True):
    """The sites that have trained come first. Each counts once in the `mean`, if its value is finite."""

    sites: tuple[MetricsRow, ...] = ()
    mean: MetricsRow = MetricsRow(name=MEAN)
    has_further: bool = False  # a site has measured more than the figure that has chosen the version

    @property
    def columns(self) -> list[Column]:
        return columns_of(self.sites)

    @property
    def has_mean(self) -> bool:
        return sum(not site.is_external for site in self.sites) > 1

    def mean_cell(self, column: Column) -> str:
        """Return a mean for people. It names the number of its sites, if some lack the value."""
        counted = [site for site in self.sites if not site.is_external]
        num_known = sum(column.value(site) is not None for site in counted)
        is_partial = 0 < num_known < len(counted)
        return column.cell(self.mean) + f" ({num_known} of {len(counted)} sites)" * is_partial

    @property
    def has_sizes(self) -> bool:
        return any(site.rows for site in self.sites)

    def weighted_mean(self, metric: str) -> tuple[float, int] | None:
        """Return the mean over all rows with their number, if each site with this metric has counted them."""
        found = ((site.validation.get(metric), site.rows) for site in self.sites if not site.is_external)
        known = [(value, rows) for value, rows in found if value is not None]
        if not known or not all(rows for _, rows in known):
            return None
        values, sizes = zip(*known, strict=True)
        return statistics.fmean(values, sizes), sum(sizes)

    def lines(self) -> Iterator[tuple[str, list[str], str, str]]:
        """Yield the label, the cells, the size and the remark of each site. The mean precedes the external sites."""
        columns = self.columns
        inner = [site for site in self.sites if not site.is_external]
        for site in self.sites:
            yield site.label, [column.cell(site) for column in columns], site.size, site.remark
            if self.has_mean and site is inner[-1]:
                yield MEAN, [self.mean_cell(column) for column in columns], UNWEIGHTED, ""

    def in_words(self, max_sites: int) -> list[str]:
        """Return a line for each site and for the mean. With more than `max_sites`, name only the mean."""
        titles = [column.title for column in self.columns]
        lines = []
        for label, cells, size, remark in self.lines():
            figures = ", ".join(f"{title} {cell}" for title, cell in zip(titles, cells, strict=True) if cell != UNKNOWN)
            if figures and self.has_sizes and size != UNKNOWN:
                figures += f" ({size})" if size == UNWEIGHTED else f" on {size} samples"
            if label == MEAN or len(self.sites) <= max_sites:
                lines.append(f"{label}: {'; '.join(filter(None, [figures, remark])) or 'no figures'}")
        return lines + ["`murmuration report` has those of each site"] * (len(self.sites) > max_sites)


def columns_of(sites: Sequence[MetricsRow]) -> list[Column]:
    """Return all metrics that any site has, in the order of the scripts."""
    return list(dict.fromkeys(Column(rows, name) for rows in ROWS for site in sites for name in site.values(rows)))


def metrics_table(sites: Iterable[MetricsRow], *, has_further: bool = True) -> MetricsTable:
    """Return the table of these sites."""
    ordered = sorted(sites, key=lambda site: (site.is_external, site.name, site.peer))
    counted = [site for site in ordered if not site.is_external]
    means: dict[Rows, dict[str, float | None]] = {rows: {} for rows in ROWS}
    for column in columns_of(counted):
        known = [value for site in counted if (value := column.value(site)) is not None]
        means[column.rows][column.metric] = statistics.mean(known) if known else None
    mean = MetricsRow(name=MEAN, validation=means["validation"], test=means["test"])
    return MetricsTable(sites=tuple(ordered), mean=mean, has_further=has_further)
