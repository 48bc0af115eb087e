"""Detects sites that started from different random weights, which Flower's clients usually do. Imports torch.

A round of training keeps most of a random start, and two random starts are nearly orthogonal. So the projection of
a model on this site's start shows whether it has the same one.

Shapes: D exchanged parameters.
"""

from __future__ import annotations

import torch
from torch import Tensor

from aggregation.param_space import ParamSpace

MIN_RANDOM = 1000  # with fewer random weights, a mean of different starts does little harm
KEPT = 0.5  # of the start, in the local model; a client that keeps less has no use for a start
FOREIGN = 0.25  # of the local model's projection


class RandomStart:
    """The random part of the initial model `x_D`: each tensor without its mean."""

    def __init__(self, x_D: Tensor, space: ParamSpace) -> None:
        self._start_D = torch.cat([x_D[one.span] - x_D[one.span].mean() for one in space.segments])

    def is_missing_in(self, other_D: Tensor, own_D: Tensor) -> bool:
        """Return whether `other_D` was trained from another start than the local model `own_D`."""
        start_D = self._start_D
        if torch.count_nonzero(start_D) < MIN_RANDOM:
            return False
        kept = start_D @ own_D
        return bool(kept > KEPT * (start_D @ start_D) and start_D @ other_D < FOREIGN * kept)
