"""Decides whether a higher or a lower score of a script's `evaluate` is better."""

from __future__ import annotations

import math
import re
import statistics
from collections import deque

from peer.evaluation.metrics import Direction

RECENT = 3  # scores
LIKE_A_LOSS = re.compile(r"loss|error|perplexity|entropy|(^|_)(ppl|nll|r?mse|mae|wer|cer)($|_)", re.IGNORECASE)


class ScoreDirection:
    """A script that states no direction promises that higher is better. This notices when that seems wrong.

    A doubted score ranks no models, because an accuracy that falls would otherwise select the worst one.
    """

    def __init__(self, metric: str, higher_is_better: bool | None) -> None:
        self.first_score: float | None = None  # of the untrained model
        self._metric = metric
        self._higher_is_better = higher_is_better
        self._scores: deque[float] = deque(maxlen=RECENT)
        self._first_loss = math.nan
        self._has_loss_risen = False

    def note_loss(self, loss: float) -> None:
        """Note the mean training loss of a round."""
        if math.isnan(self._first_loss):
            self._first_loss = loss
        self._has_loss_risen = loss > self._first_loss

    def note_score(self, score: float) -> None:
        """Note the score of a trained model."""
        if math.isfinite(score):
            self._scores.append(score)

    @property
    def better(self) -> Direction:
        if self._higher_is_better is not None:
            return "higher" if self._higher_is_better else "lower"
        return "unknown" if self.doubt else "higher"

    @property
    def doubt(self) -> str:
        """Why the score seems to be a loss, or ""."""
        if self._higher_is_better is not None:
            return ""
        if self.first_score is not None and len(self._scores) == RECENT:
            has_fallen = statistics.median(self._scores) < self.first_score
            if has_fallen and not self._has_loss_risen:
                return f"The score {self._metric} falls with the training loss"
            if min(self._scores) > self.first_score:
                return ""
        return f"The score {self._metric} has the name of a loss" if LIKE_A_LOSS.search(self._metric) else ""
