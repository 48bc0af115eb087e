"""Statistics of a table's numeric columns that neither wrong cells, such as 9999999, nor single persons determine.

Shapes: N rows, K columns with numbers or dates, J knots, P persons.
"""

import math
from collections.abc import Iterable
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from peer.config.disclosure import MIN_GROUP, MIN_SUMMED, RULES
from peer.core.sources import Source

if TYPE_CHECKING:
    from peer.tasks.table.rows import RowChunk

Floats = NDArray[np.float64]
Persons = NDArray[np.uint64]  # a key for the person of each row, [N]

SAMPLED_CELLS = 2_000_000  # of the founder's table
OUTER_SHARE = 0.02  # of a column's cells at each end, which may be wrong
FAR = 10.0  # a cell is far if it is this many times the range of the inner cells away from them
MAX_QUANTILES = 64
MAX_GROUPS = 256  # of a histogram
SPREADS_PER_DOUBLING = 8  # the values that a rounded spread can have
FINEST_MEAN = 1 / 16  # in spreads
SHARES = 16  # the values that the rounded share of filled cells can have
EXACT = 1e-10  # of the largest eigenvalue; a smaller one is a rounding error
CORRELATED_CELLS = 500_000  # suffice for `condition_of`
MANY_PERSONS = 50  # the inner range of fewer understates how far values usually are


class Summary(NamedTuple):
    """Statistics of each column, [K], without the cells beyond `low` and `high`. NaN for an empty column."""

    low: Floats
    high: Floats
    mean: Floats
    variance: Floats


def summary_of(values_NK: NDArray[np.floating]) -> Summary:
    """Return the statistics of the columns. Missing cells are NaN."""
    ordered_NK = np.sort(values_NK.astype(np.float64), axis=0)  # NaN comes last
    count_K = np.isfinite(ordered_NK).sum(axis=0)
    outer_K = np.maximum(np.minimum(MIN_GROUP, count_K // 10), OUTER_SHARE * count_K).astype(np.int64)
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
    return Summary(low_K, high_K, first_K + offset_K, variance_K)


def condition_of(values_NK: NDArray[np.floating]) -> float:
    """Return the ratio of the largest eigenvalue of the columns' correlations to the smallest.

    An exact dependence, such as a total, does not count. Neither do the eigenvalues that are small for lack of rows.
    """
    if min(values_NK.shape) < 2:
        return 1.0
    summary = summary_of(values_NK)
    is_near_NK = (values_NK >= summary.low) & (values_NK <= summary.high) & (summary.variance > 0)
    with np.errstate(all="ignore"):
        normal_NK = np.where(is_near_NK, (values_NK - summary.mean) / np.sqrt(summary.variance), 0.0)
    values = np.linalg.svd(normal_NK, compute_uv=False)[: len(normal_NK) // 3 + 1] ** 2
    return float((values[0] / values[values > EXACT * values[0]]).max(initial=1.0))


class FilledCells:
    """The cells of one column that are not missing, in rising order."""

    def __init__(self, values_N: NDArray[np.floating], persons_N: Persons) -> None:
        order = np.argsort(values_N)[: np.count_nonzero(~np.isnan(values_N))]  # NaN comes last
        self.values: Floats = values_N[order].astype(np.float64)
        self.share = math.ceil(SHARES * len(order) / max(1, len(values_N))) / SHARES  # of all rows, rounded
        self._persons = persons_N[order]
        self.num_persons = len(np.unique(self._persons))

    def inner(self, num_persons: int = MIN_GROUP) -> Floats:
        """Return the values that at least `num_persons` reach or pass, in both directions."""
        if self.num_persons < num_persons:
            return self.values[:0]
        from_below_P = np.sort(np.unique(self._persons, return_index=True)[1])
        from_above_P = np.sort(np.unique(self._persons[::-1], return_index=True)[1])
        return self.values[from_below_P[num_persons - 1] : len(self.values) - from_above_P[num_persons - 1]]

    def clipped(self) -> Floats:
        """Winsorize by person: clip the values to the range that several persons reach. Needs `MIN_GROUP` persons."""
        inner = self.inner(min(MIN_GROUP, 2 + self.num_persons // 20))
        return self.values.clip(inner[0], inner[-1])

    def usual(self) -> Floats:
        """Return the values without the few that are so far from all others that a sum of squares would show them."""
        if self.num_persons < MIN_GROUP:
            return self.values
        low, high = self.clipped()[[0, -1]].tolist()
        reach = (high - low) * max(1.0, MANY_PERSONS / self.num_persons)
        return self.values[self.values.searchsorted(low - reach) : self.values.searchsorted(high + reach, "right")]


def rounded_moments(cells: FilledCells) -> tuple[float, float]:
    """Return mean and variance, as if missing cells had the mean. Fewer persons give a coarser mean, or else NaN."""
    if cells.num_persons < RULES[Source.COLUMN_MOMENTS].min_persons:
        return math.nan, math.nan
    summary = summary_of(cells.clipped()[:, None])
    mean, variance = float(summary.mean[0]), float(summary.variance[0])
    if not variance:
        return mean, 0.0
    spread = 2 ** (round(SPREADS_PER_DOUBLING * math.log2(variance) / 2) / SPREADS_PER_DOUBLING)
    step = 2.0 ** math.ceil(math.log2(spread * max(FINEST_MEAN, MIN_GROUP / cells.num_persons)))
    return step * round(mean / step), cells.share * spread**2


def masses_at(knots_J: NDArray[np.floating], cells: FilledCells) -> Floats:
    """Return the rough share of all rows at each knot, [J]. It is 0 everywhere if there are too few persons.

    The inner cells form equal groups. Each group is spread evenly between the knots that are nearest to its two ends.
    """
    masses_J = np.zeros(len(knots_J))
    if cells.num_persons < RULES[Source.COLUMN_HISTOGRAMS].min_persons:
        return masses_J
    num_groups = min(MAX_GROUPS, cells.num_persons // MIN_GROUP - 2)
    ends = np.quantile(cells.inner(), np.linspace(0, 1, num_groups + 1), method="lower")
    places = np.interp(ends, knots_J, np.arange(len(knots_J))).round().astype(np.int64)
    for low, high in pairwise(places.tolist()):
        masses_J[low : high + 1] += 1 / (high + 1 - low)
    return masses_J * cells.share / num_groups


def sampled(chunks: Iterable[RowChunk], num_numbers: int) -> list[FilledCells]:
    """Return the cells of evenly spaced rows: the first `num_numbers` inputs, then the target or 0."""
    kept, stride = np.empty((0, num_numbers + 1)), 1
    persons_N = np.empty(0, dtype=np.uint64)
    for chunk in chunks:
        nothing = np.zeros(len(chunk.inputs), dtype=np.uint64)
        targets = nothing if chunk.targets is None else chunk.targets
        persons = nothing if chunk.persons is None else chunk.persons
        kept = np.concatenate([kept, np.column_stack([chunk.inputs[::stride, :num_numbers], targets[::stride]])])
        persons_N = np.concatenate([persons_N, persons[::stride]])
        while kept.size > SAMPLED_CELLS and len(kept) > MAX_QUANTILES * MIN_GROUP:
            kept, persons_N = kept[::2], persons_N[::2]
            stride *= 2
    persons_N = np.where(has_person(persons_N), persons_N, np.arange(len(persons_N), dtype=np.uint64))
    return [FilledCells(values_N, persons_N) for values_N in kept.T]


def has_person(persons_N: Persons) -> NDArray[np.bool_]:
    """Mark the rows whose person is known. One value in all rows is only a placeholder."""
    return np.asarray((persons_N > 0) & (persons_N != persons_N[:1]).any())


def quantiles_of(cells: FilledCells) -> list[float]:
    """Return the distinct quantiles of a column, rounded. Each has several persons on either side."""
    count = min(MAX_QUANTILES, cells.num_persons // MIN_GROUP - 1)
    if count < 2:
        return []
    ordered_N = cells.inner()
    places = np.linspace(0, len(ordered_N) - 1, count).astype(np.int64)
    quantiles = np.unique(ordered_N[places])
    if len(quantiles) == 1:
        return [_plain(float(f"{quantiles[0]:.6g}"))]
    gaps = np.diff(quantiles)
    nearest = np.minimum(np.append(gaps, np.inf), np.append(np.inf, gaps))
    return sorted({_rounded(quantile, gap / 4) for quantile, gap in zip(quantiles, nearest, strict=True)})


def rounded_scale(cells: FilledCells) -> list[float]:
    """Return the mean and the spread of a column without its extreme persons, rounded to the spread's first digit.

    A column that is constant or has few persons gets 0 and 1, because its mean could be one person's value.
    """
    if cells.num_persons < MIN_SUMMED:
        return [0, 1]
    summary = summary_of(cells.usual()[:, None])
    spread = math.sqrt(summary.variance[0])
    return [_rounded(summary.mean[0], spread), _rounded(spread, spread)] if spread > 0 else [0, 1]


def _rounded(value: float, like: float) -> float:
    """Round to the first digit of `like`."""
    return _plain(round(float(value), -math.floor(math.log10(like))))


def _plain(value: float) -> float:
    return int(value) if value.is_integer() and abs(value) < 2**53 else value
