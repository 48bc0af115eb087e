"""Watches the local gradients for signs of a mistake in this site's data. Imports torch.

A column in another unit changes the size of the gradients. So does a rare class at a very small site, which is
harmless.
"""

import math

import torch

from aggregation.algorithms import Algorithm
from aggregation.algorithms.shared_squares import ADDED, MIXED_AT, SHARED, SQUARES, STEPS, SharedSquares
from aggregation.stages.pieces import Piece
from aggregation.steps.optimizers import Adam
from aggregation.store import Store
from aggregation.vector_pool import LARGE_BYTES
from peer.train.client.requests import GradientHealth

REMEMBERED_ROUNDS = 10  # after steps that gave NaN, because not every round meets the faulty record
LARGE_EVERY = 10  # rounds between two measurements of a large model, because each is a pass over its squares
OUTDATED = 100.0  # Adam's mean of squares, relative to the squares of new data


class GradientWatch:
    """Keeps the `health` that members compare. Only swarms that share squares have a scale."""

    def __init__(self) -> None:
        self.health = GradientHealth()
        self._finite_rounds = REMEMBERED_ROUNDS
        self._has_new_data = False
        self._num_rounds = 0

    @property
    def were_steps_undone(self) -> bool:
        """Whether the last local steps gave NaN."""
        return not self._finite_rounds

    def note_new_data(self) -> None:
        self._has_new_data = True

    def note_undone_steps(self) -> None:
        self._finite_rounds = 0
        self.health = GradientHealth(has_nan=True)

    def note_steps(self, algorithm: Algorithm, before: Store, after: Store, piece: Piece) -> None:
        """Measure the steps that led to `after`, and restart Adam there if corrected data has far smaller gradients.

        Adam would otherwise remember the wrong scale, and this site would hardly learn for thousands of steps.
        If the model is sent in pieces, all members measure the same `piece`.
        """
        self._finite_rounds += 1
        scale = None
        if isinstance(algorithm, SharedSquares) and algorithm.beta2 is not None:
            if self._has_new_data and _is_outdated(before, after, algorithm.beta2):
                for name in after.keys() & {*Adam.moments, ADDED, MIXED_AT, SHARED}:
                    after[name].zero_()
            is_due = self._has_new_data or self._num_rounds % LARGE_EVERY == 0 or after["x"].nbytes < LARGE_BYTES
            with after.within(piece.span) as measured:
                scale = _rounded_root(algorithm.mean_square(measured, piece.space)) if is_due else self.health.scale
        self._num_rounds += 1
        self._has_new_data = False
        self.health = GradientHealth(scale, has_nan=self._finite_rounds < REMEMBERED_ROUNDS)


def _is_outdated(before: Store, after: Store, beta2: float) -> bool:
    if STEPS not in before:
        return False
    old, new = (float(st[SQUARES].sum(dtype=torch.float64)) for st in (before, after))
    left = beta2 ** int(after[STEPS] - before[STEPS])
    filled = 1 - beta2 ** int(before[STEPS])
    return math.isinf(old) or OUTDATED * filled * (new - left * old) < (1 - left) * old


def _rounded_root(square: float) -> float | None:
    return 2.0 ** round(math.log2(square) / 2) if square else None
