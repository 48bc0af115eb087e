"""Builds the section of a report that has all metrics of each site."""

from html import escape

from peer.status.metrics import NOT_FINITE, SIZE, MetricsTable
from peer.versions.report.html import table


def metrics_section(metrics: MetricsTable) -> str:
    """Return the section, or "" if the table of sites has all figures already."""
    if not metrics.has_further:
        return ""
    has_sizes = metrics.has_sizes
    head = [escape(title) for title in ("site", *(column.title for column in metrics.columns), *[SIZE] * has_sizes, "")]
    rows = [
        [escape(cell) for cell in (label, *cells, *[size] * has_sizes, remark.replace("`", ""))]
        for label, cells, size, remark in metrics.lines()
    ]
    return f"<h2>Metrics</h2>{table(head, rows, range(1, len(head) - 1))}<p>{escape(metrics_notes([metrics]))}</p>"


def metrics_notes(tables: list[MetricsTable]) -> str:
    """Return the sentences that explain these tables."""
    sites = [site for one in tables for site in one.sites]
    values = [value for site in sites for value in (*site.validation.values(), *site.test.values())]
    notes = {
        "Each site counts once in a mean, whatever its size.": True,
        "The test samples have chosen nothing, if the scripts use them only in “test”.": any(
            site.test for site in sites
        ),
        "An external site has only measured, and is in no mean.": any(site.is_external for site in sites),
        f"{NOT_FINITE} is a value that is not finite, and no mean includes it.": None in values,
        "The log of a site has the error of its failed function.": any(site.failure for site in sites),
    }
    return " ".join(note for note, applies in notes.items() if applies)
