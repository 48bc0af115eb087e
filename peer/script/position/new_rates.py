"""Finds the rates that a restarted script sets to new values before its loop. Imports torch.

A *stretch* is a run of lines without a step: from `join` to the loop, or between two phases. A restart runs these lines
again, and then undoes their changes. But a change is *new* if the same stretch has made another one before.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from peer.script.position.hyperparameters import Numbers

MAX_STRETCHES = 16  # some scripts begin a phase in each epoch
ROUNDING = 1e-6  # a rate may be a tensor of float32


class Stretch(NamedTuple):
    """The numbers of the optimizers' groups at both ends."""

    before: Numbers
    after: Numbers


class NewRates:
    """Watches the `numbers` of a script."""

    def __init__(self, numbers: Callable[[], Numbers]) -> None:
        self.stretches: list[Stretch] = []  # of this process
        self.earlier: Sequence[Stretch] = ()  # of the process that has saved the loaded state
        self.undone: Numbers = {}  # probably from a line such as `lr *= 0.1`, which must not apply twice
        self._numbers = numbers
        self._before = numbers()

    def begin_stretch(self) -> None:
        self._before = self._numbers()

    def end_stretch(self) -> None:
        """Also begin the next one."""
        before, self._before = self._before, self._numbers()
        if len(self.stretches) < MAX_STRETCHES:
            self.stretches.append(Stretch(before, self._before))

    def found(self) -> Numbers:
        """Return the new values that no later stretch has replaced."""
        new: Numbers = {}
        for (before, after), earlier in zip(self.stretches, self.earlier, strict=False):
            for key in before.keys() & after.keys() & earlier.after.keys():
                if after[key] == before[key]:
                    continue
                new.pop(key, None)
                if after[key] == earlier.after[key]:
                    continue
                if _is_same_factor(before[key], after[key], earlier.before.get(key, 0), earlier.after[key]):
                    self.undone[key] = after[key]
                else:
                    new[key] = after[key]
        return new


def _is_same_factor(before: float, after: float, earlier_before: float, earlier_after: float) -> bool:
    return bool(after) and math.isclose(after * earlier_before, before * earlier_after, rel_tol=ROUNDING)
