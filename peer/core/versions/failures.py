"""Decides when a script that keeps failing stops counting as a training member, so that no other member waits for it.

    it trains ──two failures without progress──▶ withdrawn, as in a pause ──a new step──▶ it trains
                                                     └──it stays up──▶ on trial ──a failure──▶ withdrawn for longer

A trial lets a mended script repeat its lost steps with the others. Trials become rare, so the others get their version.
"""

import math
from collections.abc import Iterable

from peer.core.messages import PeerId

REPEATED = 2  # failures without progress; a restart often mends a single one
FIRST_TRIAL_S, TRIAL_GROWTH = 10.0, 4.0  # a withdrawn script must stay up for so long
MENDING_S = 60.0  # for a user to correct a script, before the first round begins without it


class FailureCount:
    """Counts a trainer's failures since it last reached a new step. Repeating lost steps is no progress."""

    def __init__(self) -> None:
        self.number = 0
        self._most_steps = 0

    def note(self, steps: int, num_new_failures: int) -> None:
        if steps > self._most_steps:
            self._most_steps = steps
            self.number = 0
        self.number += num_new_failures


class Withdrawal:
    """The state of the local script."""

    def __init__(self) -> None:
        self.is_withdrawn = False
        self._num_failures = 0
        self._down_at = -math.inf
        self._trial_after_s = FIRST_TRIAL_S

    def note(self, num_failures: int, now: float, *, is_up: bool) -> None:
        """Call this regularly with `FailureCount.number`. `is_up`: the script has joined, and still runs."""
        has_failed = num_failures > self._num_failures
        self._num_failures = num_failures
        if has_failed or not is_up:
            self._down_at = now
            self.is_withdrawn |= has_failed and num_failures >= REPEATED
        elif num_failures < REPEATED:
            self.is_withdrawn = False
            self._trial_after_s = FIRST_TRIAL_S
        elif self.is_withdrawn and now >= self._down_at + self._trial_after_s:
            self.is_withdrawn = False
            self._trial_after_s *= TRIAL_GROWTH


class FailedStarts:
    """Finds the members that the first round no longer waits for, because they have failed for `mending_s`."""

    def __init__(self, mending_s: float = MENDING_S) -> None:
        self._mending_s = mending_s
        self._since: dict[PeerId, float] = {}

    def count(self, withdrawn: Iterable[PeerId], now: float) -> int:
        """Return their number. Call this regularly."""
        self._since = {peer: self._since.get(peer, now) for peer in withdrawn}
        return sum(now >= since + self._mending_s for since in self._since.values())
