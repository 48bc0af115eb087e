"""Follows one device's training: whether its held-out loss still falls, and which of its old models it keeps."""

from __future__ import annotations

import math
from collections.abc import Sequence

MIN_GAIN = 0.002  # share of the loss; smaller gains can continue for days
SLOW_S, SLOW_SHARE = 60.0, 0.2  # after this time without progress, this share of the patience is enough

HISTORY_GROWTH = 1.5  # the history gets a model when the round has grown by this factor,
HISTORY_PAUSE_S = 900.0  # or after this time


class LossPlateau:
    """Detects that the loss has had no clearly better value for some rounds. Training begins after `round`."""

    def __init__(self, round: int, now: float) -> None:
        self.rounds_without = 0
        self._first_round = round
        self._round = round
        self._lowest = math.inf
        self._improved_at = now

    def note(self, round: int, now: float, loss: float | None, rounds_without: int | None = None) -> None:
        """Record the loss after `round`. A trainer that keeps the best model gives `rounds_without` instead."""
        before = self.rounds_without
        if rounds_without is not None:
            self.rounds_without = min(rounds_without, round - self._first_round)
        elif loss is None or not math.isfinite(loss):
            self.rounds_without = 0
        elif loss + MIN_GAIN * abs(loss) < self._lowest:
            self._lowest = loss
            self.rounds_without = 0
        else:
            self.rounds_without += round - self._round
        self._round = round
        if self.rounds_without < before or not self.rounds_without:
            self._improved_at = now

    def is_flat(self, patience: int, now: float) -> bool:
        is_slow = now >= self._improved_at + SLOW_S
        return self.rounds_without >= (SLOW_SHARE * patience if is_slow else patience)


def is_history_due(round: int, kept_round: int, waited_s: float) -> bool:
    """Return whether the history needs the model of `round`. Its newest one is of `kept_round`."""
    return round > kept_round and (round >= HISTORY_GROWTH * kept_round or waited_s >= HISTORY_PAUSE_S)


def least_needed(rounds: Sequence[int]) -> int:
    """Return the place of the model that a full history drops. `rounds` is sorted.

    It leaves the smallest gap in proportion to its age. So recent models stay close together, and old ones far apart.
    """
    inner = range(1, len(rounds) - 1)
    return min(inner, key=lambda i: (rounds[i + 1] - rounds[i - 1]) / (1 + rounds[-1] - rounds[i]), default=0)
