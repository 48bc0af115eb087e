"""Slows a device's local steps when its exchanges fall behind."""

import math
from collections.abc import Sequence
from functools import partial

from peer.core.messages import PeerId
from peer.core.timers import UnitTime
from topology.hashing import position

SOON_BEHIND, MAX_BEHIND = 2.0, 8.0
"""In exchanges. Random exchanges at 1.5 times the needed rate are seldom more than `MAX_BEHIND` behind."""


class StepThrottle:
    """Keeps local steps from running ahead of exchanges, for methods that would diverge (DADAO).

        behind ← behind + least        after each round of local steps
        behind ← max(0, behind − 1)    after each exchange, except one from an outdated copy
        a round may begin              if behind ≤ MOST_BEHIND and no running exchange is older than the last round
        the algorithm's time passes    only during local steps
        behind − least > SOON_BEHIND   starts extra exchanges, because a slow partner's edge clock is slow too

    `least` is the number of exchanges that the method needs per round. Its constants assume that exchanges take no
    time, which explains the third and fourth rule. Edge clocks keep running, so exchanges catch up when the network
    allows. Two exchanges from one copy count once, because a mean of three brings devices no closer than a mean of two.

    Without `is_needed`, nothing waits and the algorithm's time is `time`.

    Source: 2 χ₁ χ₂ ≤ 1 of [Nabli & Oyallon 2023, DADAO]. The handling of a network that is too slow is ours.
    """

    def __init__(self, own_id: PeerId, *, seed: int, time: UnitTime, is_needed: bool) -> None:
        self._own_id = own_id
        self._seed = seed
        self._time = time
        self._is_needed = is_needed
        self._least = 0.0
        self._behind = 0.0
        self._num_rounds = 0
        self._passed = 0.0  # units spent in finished rounds
        self._began_at: float | None = None  # start of the running round, in units
        self._last_began = -math.inf  # start of the newest round, in seconds

    def at(self, now: float) -> float:
        """Return the algorithm's time in units."""
        if not self._is_needed:
            return self._time.at(now)
        return self._passed + (0.0 if self._began_at is None else self._time.at(now) - self._began_at)

    def set_least(self, least: float) -> None:
        """Set the needed exchanges per round after a change of the graph. With 0, the device is not behind."""
        self._least = least
        if not least:
            self._behind = 0.0

    def may_begin(self, exchanges_since: float) -> bool:
        """Return whether a round may begin. `exchanges_since` is the start of the oldest running exchange."""
        return not self._is_needed or (self._behind <= MAX_BEHIND and exchanges_since >= self._last_began)

    def begins(self, now: float) -> None:
        self._began_at, self._last_began = self._time.at(now), now

    def trained(self, now: float) -> None:
        self._passed, self._began_at = self.at(now), None
        self._behind += self._least
        self._num_rounds += 1

    @property
    def _overdue(self) -> float:
        """The missing exchanges beyond `SOON_BEHIND`. Those for the newest round are not due yet."""
        return self._behind - self._least - SOON_BEHIND

    @property
    def is_behind(self) -> bool:
        """Whether extra exchanges are needed. Check this after each round of local steps."""
        return self._is_needed and self._overdue > 0

    def extra_partners(self, neighbours: Sequence[PeerId]) -> list[PeerId]:
        """Choose partners for the extra exchanges among the linked neighbours."""
        if not neighbours:
            return []
        draw = partial(position, "besides", self._seed, self._own_id, self._num_rounds)
        return [neighbours[draw(k) % len(neighbours)] for k in range(math.ceil(self._overdue))]

    def exchanged(self) -> None:
        """Count a committed exchange, if it was the first since its copy was made."""
        self._behind = max(0.0, self._behind - 1.0)
