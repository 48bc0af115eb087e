"""The comparison of the swarm's model with a site's own on a test file, as `evaluate` prints it. Imports no torch."""

import msgspec

from peer.evaluation.histograms import IntervalEstimate
from peer.evaluation.metrics import ACCURACY, EvaluationResult


class Gain(msgspec.Struct, frozen=True, kw_only=True):
    """Two models on the same rows. The interval of `difference` compares them row by row."""

    metric: str
    rows: int
    together: IntervalEstimate
    alone: IntervalEstimate
    difference: IntervalEstimate
    alternative: str  # the kind of scikit-learn's model that gives `alone`

    def lines(self) -> list[str]:
        return [
            f"{self.metric} on {self.rows:,} samples, with 95 % intervals",
            f"together  {self._in_words(self.together, '%')}",
            f"alone     {self._in_words(self.alone, '%')}, by {self.alternative} on this site's samples",
            f"gain      {self._in_words(self.difference, 'points', sign='+')}: {self._verdict()}",
        ]

    def _verdict(self) -> str:
        if self.difference.low > 0:
            return "better together"
        return "better alone" if self.difference.high < 0 else "no clear difference"

    def _in_words(self, estimate: IntervalEstimate, unit: str, sign: str = "") -> str:
        value, low, high = msgspec.structs.astuple(estimate)
        if self.metric == ACCURACY:
            return f"{100 * value:{sign}.1f} {unit} ({100 * low:{sign}.1f} to {100 * high:{sign}.1f})"
        return f"{value:{sign}.3f} ({low:{sign}.3f} to {high:{sign}.3f})"


class EvaluationWithGain(EvaluationResult, frozen=True, kw_only=True):
    """The result of `evaluate` for a table and a test file."""

    gain: Gain
