"""Gives a loop that has no step left one more turn, because the lines after it may read `loss`. Imports torch."""

from collections.abc import Callable

from torch import nn

from peer.script.copies import SavedWeights
from peer.train.oracles.base import ignore

Hold = Callable[[], Callable[[], None]]
"""Copies the state of the objects in `keep`, and returns the function that restores it."""


class Encore:
    """Undoes the steps of that turn, in `model` after each step, and in the other objects at its end."""

    def __init__(self, model: nn.Module | None, hold: Hold) -> None:
        self.steps = range(0)  # that are left; the script sees the first one as `swarm.steps`
        self.num_dropped = 0
        self._model, self._hold = model, hold
        self._counts_steps = True
        self._weights: SavedWeights | None = None
        self._restore: Callable[[], None] = ignore

    def begin(self, steps: range, *, counts_steps: bool = True) -> None:
        """Drop the next `steps`. Without `counts_steps`, drop all until `end`."""
        self.end()
        if steps:
            self.steps, self._counts_steps = steps, counts_steps
            self._weights = None if self._model is None else SavedWeights(self._model)
            self._restore = self._hold()

    def drop_step(self) -> None:
        self.num_dropped += 1
        if self._weights is not None:
            self._weights.restore()
        if self._counts_steps:
            self.steps = self.steps[1:]

    def end(self) -> None:
        """Call this after the lines that follow the last dropped step."""
        self._restore()
        self.steps, self._weights, self._restore = range(0), None, ignore
