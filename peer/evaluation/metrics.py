"""Results of evaluations, predictions and audits, and the names of export formats. Imports no torch."""

import math
from collections.abc import Iterable
from functools import partial
from typing import Literal

import msgspec

from peer.evaluation.histograms import MIN_CLASS_ROWS, Histograms, RankingMetrics, wilson_interval

ACCURACY = "accuracy"  # the default metric of classification tasks
AUC, R2 = "AUC", "R²"
COMMON = "the common test set"
HELD_OUT = "the data held out here"

Direction = Literal["higher", "lower", "unknown"]
"""Which values of a metric are better. Only a script's score can have another direction than "higher"."""


def name_of(function: object) -> str:
    """Return the display name of a team's metric: the name of its function or class, or else "metric"."""
    name = getattr(function, "__name__", "metric" if isinstance(function, partial) else type(function).__name__)
    return name if name.isidentifier() and name != "evaluate" else "metric"


def format_metric(metric: str, value: float | None) -> str:
    """Format a value: accuracy in percent, other metrics with three digits. A script may return a percentage."""
    if value is None:
        return "-"
    return f"{100 * value:.1f} %" if metric == ACCURACY and not value > 1 else f"{value:.3g}"


MIN_MARGIN = 0.01  # a smaller one is not shown


def interval(metric: str, value: float | None, samples: int) -> tuple[float, float] | None:
    """Return the 95 % Wilson interval of an accuracy. None for other metrics, and if the interval is very narrow."""
    if metric != ACCURACY or value is None or not 0 <= value <= 1 or samples < 1:
        return None
    low, high = wilson_interval(value, samples)
    return (low, high) if high - low >= 2 * MIN_MARGIN else None


def interval_suffix(metric: str, value: float | None, samples: int) -> str:
    """Return the end of a line about an accuracy, such as ", likely 73 to 93 %", or ""."""
    found = interval(metric, value, samples)
    return "" if found is None else f", likely {100 * found[0]:.0f} to {100 * found[1]:.0f} %"


def uncertainty(metric: str, value: float, samples: int) -> str:
    """Return the margin of an accuracy, such as "about 7 points", or ""."""
    found = interval(metric, value, samples)
    points = 0 if found is None else round(50 * (found[1] - found[0]))
    return f"about {points} points" if points > 1 else ""


class Sums(msgspec.Struct, frozen=True):
    """Sums that determine a metric. The sums of batches or devices add up to those of the whole set.

        kind    terms                                                         value
        mean    sum, number: for accuracy, correct labels and all labels      sum / number
        loss    sum of the losses, number of samples or tokens                exp(-sum / number)
        r2      squared errors; sum, sum of squares and number of targets     1 - errors / squares around their mean
        parts   sum of value x samples, number of samples                     sum / number

    `parts` is for metrics such as AUC. It is exact for one part, and only the mean of the parts for several. For R²,
    all devices subtract the same offset from the targets, so that the squares keep their precision.
    """

    kind: Literal["mean", "loss", "r2", "parts"]
    terms: tuple[float, ...]

    @property
    def value(self) -> float | None:
        """The metric. None if nothing was measured, or if all targets of R² are equal."""
        if self.kind == "r2":
            errors, total, squares, number = self.terms
            around_mean = squares - total * total / number if number else 0.0
            return 1.0 - errors / around_mean if around_mean > 1e-12 * squares else None
        mean = self.mean
        if mean is None or self.kind != "loss":
            return mean
        return math.exp(-mean) if not mean < -700 else math.inf

    @property
    def mean(self) -> float | None:
        return self.terms[0] / self.terms[-1] if self.terms[-1] else None


def total(parts: Iterable[Sums]) -> Sums | None:
    """Add up `parts`. Return None if there are none."""
    found = list(parts)
    if not found:
        return None
    return Sums(found[0].kind, tuple(map(sum, zip(*(part.terms for part in found), strict=True))))


class ClassRow(msgspec.Struct, frozen=True, kw_only=True):
    """Metrics of one class. A value is None if its denominator is 0."""

    name: str
    samples: int
    precision: float | None
    recall: float | None
    f1: float | None


class EvaluationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The evaluation of a model on one set. `loss` is the mean loss, if the metric is exp(-loss)."""

    data: str
    samples: int
    metric: str
    value: float | None
    loss: float | None = None
    classes: tuple[ClassRow, ...] = ()
    auc: float | None = None  # one-vs-rest, averaged over the classes in the set
    sums: Sums | None = None  # determine `value`, and can be added to the sums of other devices
    parts: int = 1  # above 1: the set was too large for the metric, and `value` is the mean over parts
    log_loss: float | None = None  # of a classifier
    ranked: RankingMetrics | None = None  # None: the classes are about equally common, or there are none or many
    histograms: Histograms = ()  # determine `ranked`, and can be added to those of other devices
    persons: int | None = None  # that hide each other in these figures; None: each sample counts as one
    better: Direction = "higher"

    @property
    def num_persons(self) -> int | None:
        """The persons behind the figures. None for a script, which does not count its samples."""
        return (self.samples or None) if self.persons is None else self.persons

    def without_figures(self) -> EvaluationResult:
        """Return only the description of the set and the name of the metric."""
        return EvaluationResult(
            data=self.data, samples=self.samples, metric=self.metric, value=None, persons=self.persons
        )

    @property
    def progress(self) -> float | None:
        """The figure by which progress is judged; higher is better. Accuracy may stand still while a model learns."""
        if self.better != "higher":
            return -self.value if self.better == "lower" and self.value is not None else None
        return self.value if self.log_loss is None else math.exp(-self.log_loss)

    def in_words(self) -> str:
        """Return a line such as "accuracy 0.953 on the common test set (497 samples), likely 93 to 97 %"."""
        value = "unknown" if self.value is None else f"{self.value:.4g}"
        loss = "" if self.loss is None else f", loss {self.loss:.4g}"
        has_small_class = any(0 < row.samples < MIN_CLASS_ROWS for row in self.classes)
        auc = "" if self.auc is None or has_small_class else f", AUC {self.auc:.4g}"
        parts = "" if self.parts == 1 else f"; {self.metric} is the mean over {self.parts} parts of this large set"
        between = interval_suffix(self.metric, self.value, self.samples)
        return f"{self.metric} {value}{loss} on {self.data} ({self.samples} samples){between}{auc}{parts}"


def short(value: float) -> float:
    """Round to the precision of float32."""
    return float(f"{value:.7g}")
