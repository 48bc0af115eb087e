"""Unites a site's signed figures of a version with its further metrics."""

import math

from peer.core.versions.metrics import SiteMetrics, Values
from peer.evaluation.metrics import AUC
from peer.status.metrics import MetricsRow
from peer.status.site_figures import SiteFigures


def values_in(figures: SiteFigures | None) -> Values:
    """Return the metrics on the rows that a site holds out, or else on the common test set."""
    if figures is None or (main := figures.main) is None:
        return ()
    values = {main.metric: main.value}
    if main.auc is not None:
        values.setdefault(AUC, main.auc)
    return tuple(values.items())


def rows_in(figures: SiteFigures | None) -> int:
    """Return the rows behind `values_in`, or 0."""
    return figures.main.rows if figures and figures.main else 0


def metrics_row(peer: str, name: str, signed: SiteFigures | None, posted: SiteMetrics | None) -> MetricsRow:
    """Return a site's row. A signed figure wins, because it has chosen the version and appears elsewhere too."""
    if posted is None:
        return MetricsRow(peer=peer, name=name, validation=_finite(values_in(signed)), rows=rows_in(signed))
    return MetricsRow(
        peer=peer,
        name=name,
        validation=_finite((*posted.validation, *values_in(signed))),
        test=_finite(posted.test),
        is_external=posted.is_external,
        failure=posted.failure,
        rows=rows_in(signed) or posted.rows,
    )


def _finite(values: Values) -> dict[str, float | None]:
    return {name: value if math.isfinite(value) else None for name, value in values}
