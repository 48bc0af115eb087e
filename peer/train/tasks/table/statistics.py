"""Statistics of a table's numeric columns that a few wrong cells, such as 9999999, do not change.

Shapes: N rows, K columns with numbers or dates, J knots.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from peer.train.tasks.table.rows import RowChunk

Floats = NDArray[np.float64]

SAMPLED_CELLS = 2_000_000  # of the founder's table
OUTER_SHARE = 0.02  # of a column's cells at each end, which may be wrong
FAR = 10.0  # a cell is far if it is this many times the range of the inner cells away from them
MAX_QUANTILES = 64
ROWS_PER_QUANTILE = 5
MIN_SCALED = 10  # values that a column needs for its rounded statistics to be published


class Summary(NamedTuple):
    """Statistics of each column, [K], without the cells beyond `low` and `high`. NaN for an empty column."""

    low: Floats
    high: Floats
    mean: Floats
    variance: Floats
    num_cells: Floats


def summary_of(values_NK: NDArray[np.floating]) -> Summary:
    """Return the statistics of the columns. Missing cells are NaN."""
    ordered_NK = np.sort(values_NK.astype(np.float64), axis=0)  # NaN comes last
    count_K = np.isfinite(ordered_NK).sum(axis=0)
    outer_K = np.maximum(np.minimum(ROWS_PER_QUANTILE, count_K // 10), OUTER_SHARE * count_K).astype(np.int64)
    columns = np.arange(ordered_NK.shape[1])
    first_K, last_K = ordered_NK[outer_K, columns], ordered_NK[count_K - 1 - outer_K, columns]
    reach_K = np.where(last_K > first_K, FAR * (last_K - first_K), np.inf)  # a rare flag is no wrong cell
    low_K, high_K = first_K - reach_K, last_K + reach_K
    is_near_NK = (ordered_NK >= low_K) & (ordered_NK <= high_K)
    count_K = is_near_NK.sum(axis=0)
    shifted_NK = np.where(is_near_NK, ordered_NK - first_K, 0.0)  # so that a constant column has a variance of 0
    with np.errstate(invalid="ignore"):
        offset_K = shifted_NK.sum(axis=0) / count_K
        variance_K = np.maximum(np.square(shifted_NK).sum(axis=0) / count_K - offset_K**2, 0.0)
    return Summary(low_K, high_K, first_K + offset_K, variance_K, count_K.astype(np.float64))


def masses_at(knots_KJ: NDArray[np.floating], values_NK: NDArray[np.floating]) -> Floats:
    """Return the share of all rows at each knot, [K, J]. A cell between two knots is divided among them."""
    masses_KJ = np.zeros(knots_KJ.shape)
    places_J = np.arange(knots_KJ.shape[1])
    for masses_J, knots_J, values_N in zip(masses_KJ, knots_KJ, values_NK.T, strict=True):
        place_N = np.interp(values_N[~np.isnan(values_N)], knots_J, places_J)
        below_N = np.minimum(place_N.astype(np.int64), len(places_J) - 2)
        masses_J += np.bincount(below_N, 1 - (place_N - below_N), len(places_J))
        masses_J += np.bincount(below_N + 1, place_N - below_N, len(places_J))
    return masses_KJ / len(values_NK)


def sampled(chunks: Iterable[RowChunk], num_numbers: int) -> Floats:
    """Return evenly spaced rows, [N, K + 1]: the first `num_numbers` inputs, then the target or 0."""
    kept, stride = np.empty((0, num_numbers + 1)), 1
    for chunk in chunks:
        targets = np.zeros(len(chunk.inputs)) if chunk.targets is None else chunk.targets
        rows = np.column_stack([chunk.inputs[::stride, :num_numbers], targets[::stride]])
        kept = np.concatenate([kept, rows])
        while kept.size > SAMPLED_CELLS and len(kept) > MAX_QUANTILES * ROWS_PER_QUANTILE:
            kept, stride = kept[::2], 2 * stride
    return kept if len(kept) else np.full((1, num_numbers + 1), np.nan)


def quantiles_of(values_N: Floats) -> list[float]:
    """Return the distinct quantiles of a column, rounded. Each has several rows on either side."""
    ordered_N = np.sort(values_N[~np.isnan(values_N)])
    count = min(MAX_QUANTILES, len(ordered_N) // ROWS_PER_QUANTILE - 1)
    if count < 2:
        return []
    places = np.linspace(ROWS_PER_QUANTILE - 1, len(ordered_N) - ROWS_PER_QUANTILE, count).astype(np.int64)
    quantiles = np.unique(ordered_N[places])
    if len(quantiles) == 1:
        return [_plain(float(f"{quantiles[0]:.6g}"))]
    gaps = np.diff(quantiles)
    nearest = np.minimum(np.append(gaps, np.inf), np.append(np.inf, gaps))
    return sorted({_rounded(quantile, gap / 4) for quantile, gap in zip(quantiles, nearest, strict=True)})


def rounded_scales(values_NK: Floats) -> list[list[float]]:
    """Return the mean and the spread of each column, rounded to the spread's first digit.

    A column that is constant or has few values gets 0 and 1, because its mean could be one person's value.
    """
    summary = summary_of(values_NK)
    return [
        [_rounded(mean, spread), _rounded(spread, spread)] if count >= MIN_SCALED and spread > 0 else [0, 1]
        for mean, spread, count in zip(summary.mean, np.sqrt(summary.variance), summary.num_cells, strict=True)
    ]


def _rounded(value: float, like: float) -> float:
    """Round to the first digit of `like`."""
    return _plain(round(float(value), -math.floor(math.log10(like))))


def _plain(value: float) -> float:
    return int(value) if value.is_integer() and abs(value) < 2**53 else value
