"""AUC and average precision from histograms of a classifier's scores, which sites can add up. Imports no torch.

Where one class has most rows, a constant answer has a high accuracy. AUC and average precision show whether the model
ranks the rows of the other classes first. With several such classes, both are means over them, each against the rest.

In a swarm with `method.site_weights = "off"`, both figures cover only the local samples.

Source: the interval of AUC is from [DeLong, DeLong & Clarke-Pearson 1988, Comparing the Areas under Two or More
Correlated Receiver Operating Characteristic Curves], and that of average precision from [Boyd, Eng & Page 2013, Area
under the Precision-Recall Curve: Point Estimates and Confidence Intervals].
"""

import math
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import Annotated, NamedTuple

import msgspec

NUM_BINS, BIN_WIDTH = 240, 0.1  # in log odds, around 0
MAX_CLASSES = 10
UNEQUAL = 0.7  # classes are unequal if the commonest one has this share of the rows
MIN_CLASS_ROWS = 10  # of a class; the AUC or ROC curve of fewer is mostly chance
Z_95 = 1.96

Counts = Annotated[tuple[Annotated[int, msgspec.Meta(ge=0, le=2**32)], ...], msgspec.Meta(max_length=NUM_BINS)]


class Histogram(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The rows of one class, and all other rows, by the log odds that the model gives to that class.

    Both counts begin at the bin `first`.
    """

    first: Annotated[int, msgspec.Meta(ge=0, lt=NUM_BINS)]
    inside: Counts
    outside: Counts

    def __post_init__(self) -> None:
        if len(self.inside) != len(self.outside) or self.first + len(self.inside) > NUM_BINS:
            raise ValueError("the counts do not fit the bins")

    @property
    def rows(self) -> int:
        return sum(self.inside) + sum(self.outside)


Histograms = tuple[Histogram, ...]
"""One for each class. Two classes have only that of the second, because the other is its mirror image."""


class IntervalEstimate(msgspec.Struct, frozen=True):
    """A value and its 95 % interval."""

    value: float
    low: float
    high: float

    def __str__(self) -> str:
        return f"{self.value:.3f} (likely {self.low:.2f} to {self.high:.2f})"


class RankingMetrics(msgspec.Struct, frozen=True, kw_only=True):
    """How well a model ranks the rows of rare classes. `by_chance` is their mean share of the rows."""

    auc: IntervalEstimate
    average_precision: IntervalEstimate
    by_chance: float
    constant_accuracy: float  # of always answering the commonest class

    def __str__(self) -> str:
        return f"AUC {self.auc}, {self.rest}"

    @property
    def rest(self) -> str:
        """The figures besides AUC, in words."""
        return f"average precision {self.average_precision}; guessing gives 0.5 and {self.by_chance:.2g}"


class _Counts(NamedTuple):
    """A histogram with all bins."""

    inside: list[float]
    outside: list[float]


def ranking_metrics(sites: Iterable[tuple[Histograms, float]]) -> RankingMetrics | None:
    """Return the figures of the sites' histograms, each times its factor.

    None unless the classes are unequal. A class with fewer than `MIN_CLASS_ROWS` rows is not ranked.
    """
    sites = list(sites)
    rows = [sum(counts.inside) for counts in _summed([(histograms, 1.0) for histograms, _ in sites])]
    classes = sorted(zip(_summed(sites), rows, strict=True), key=lambda pair: -sum(pair[0].inside))
    sizes = [sum(counts.inside) for counts, _ in classes]
    large = [counts for counts, num_rows in classes[1:] if num_rows >= MIN_CLASS_ROWS]
    rare = [counts for counts in large if any(counts.inside) and any(counts.outside)]
    if not rare or sizes[0] < UNEQUAL * sum(sizes):
        return None
    return RankingMetrics(
        auc=_mean([_auc(counts) for counts in rare]),
        average_precision=_mean([_average_precision(counts) for counts in rare]),
        by_chance=fmean(sum(counts.inside) for counts in rare) / sum(sizes),
        constant_accuracy=sizes[0] / sum(sizes),
    )


def _summed(sites: Sequence[tuple[Histograms, float]]) -> list[_Counts]:
    num_classes = max((len(histograms) for histograms, _ in sites), default=0)
    classes = [_Counts([0.0] * NUM_BINS, [0.0] * NUM_BINS) for _ in range(num_classes)]
    for histograms, factor in sites:
        for counts, one in zip(classes, histograms, strict=False):
            for place, (inside, outside) in enumerate(zip(one.inside, one.outside, strict=True), one.first):
                counts.inside[place] += factor * inside
                counts.outside[place] += factor * outside
    if num_classes == 1:
        classes.append(_Counts(classes[0].outside[::-1], classes[0].inside[::-1]))
    return classes


def _auc(counts: _Counts) -> IntervalEstimate:
    """Return the chance that a row of the class has a higher score than another row. Rows in one bin count half."""
    value, variance = _placements(counts.inside, counts.outside)
    variance += _placements(counts.outside[::-1], counts.inside[::-1])[1]
    spread = value * (1 - value)
    is_perfect = variance < 1e-12 or spread < 1e-9  # the variance of a few perfectly ranked rows says nothing
    return _estimate(value, sum(counts.inside) if is_perfect else spread / variance)


def _placements(higher: Sequence[float], lower: Sequence[float]) -> tuple[float, float]:
    """Return the mean share of the rows in `lower` that a row in `higher` exceeds, and the variance of that mean."""
    num_higher, num_lower = sum(higher), sum(lower)
    below = mean = square = 0.0
    for count, others in zip(higher, lower, strict=True):
        share = (below + others / 2) / num_lower
        mean += count * share / num_higher
        square += count * share**2 / num_higher
        below += others
    return mean, max(0.0, square - mean**2) / num_higher


def _average_precision(counts: _Counts) -> IntervalEstimate:
    found = passed = value = 0.0
    num_inside = sum(counts.inside)
    for inside, outside in zip(reversed(counts.inside), reversed(counts.outside), strict=True):
        found += inside
        passed += inside + outside
        if inside:
            value += inside / num_inside * found / passed
    return _estimate(value, num_inside)


def _estimate(value: float, trials: float) -> IntervalEstimate:
    return IntervalEstimate(value, *wilson_interval(min(1.0, value), trials))


def wilson_interval(share: float, trials: float) -> tuple[float, float]:
    """Return the 95 % interval of a share of successes."""
    added = Z_95**2 / trials
    middle = (share + added / 2) / (1 + added)
    margin = math.sqrt(added * share * (1 - share) + added**2 / 4) / (1 + added)
    return max(0.0, middle - margin), min(1.0, middle + margin)


def _mean(estimates: Sequence[IntervalEstimate]) -> IntervalEstimate:
    return IntervalEstimate(
        *(round(fmean(parts), 5) for parts in zip(*map(msgspec.structs.astuple, estimates), strict=True))
    )
