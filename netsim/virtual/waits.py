"""Measures how long peers wait for others, so that a comparison can tell a method's waits from its learning.

A peer *waits* from the end of its local steps to the start of the next ones. The rest that `rounds.interval_s` demands
is no wait. A peer is *cut off* between two measurements if it can reach no neighbour at the second one.
Waits are measured only for variants with a budget.
"""

from collections import defaultdict
from collections.abc import Callable

from netsim.results.run_folder import WaitShares


class WaitMeter:
    """The waits of all peers that should train."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._counted_until: dict[int, float] = {}
        self._busy_until: dict[int, float] = {}
        self._recent_s: defaultdict[int, float] = defaultdict(float)  # waits since the last measurement
        self._total_s = self._waited_s = self._cut_off_s = 0.0

    def start(self, peer: int, now: float) -> None:
        """Count a peer's time from now on."""
        self._counted_until[peer] = self._busy_until[peer] = now

    def stop(self, peer: int, now: float) -> None:
        """Stop counting a peer's time."""
        if peer in self._counted_until:
            self._count(peer, now)
            del self._counted_until[peer]

    def begin_steps(self, peer: int, now: float, duration_s: float) -> None:
        """End a peer's wait."""
        if peer in self._counted_until:
            self._count(peer, now)
            self._busy_until[peer] = now + max(duration_s, self._interval_s)

    def measure(self, now: float, is_cut_off: Callable[[int], bool]) -> None:
        """Count all waits so far, also those that have not ended."""
        for peer in self._counted_until:
            self._count(peer, now)
            if is_cut_off(peer):
                self._cut_off_s += self._recent_s[peer]
        self._recent_s.clear()

    def shares(self) -> WaitShares | None:
        """Return the result, or None if no time was counted."""
        if not self._total_s:
            return None
        return WaitShares(total=self._waited_s / self._total_s, cut_off=self._cut_off_s / self._total_s)

    def _count(self, peer: int, now: float) -> None:
        since = self._counted_until[peer]
        waited_s = max(0.0, now - max(since, self._busy_until[peer]))
        self._total_s += now - since
        self._waited_s += waited_s
        self._recent_s[peer] += waited_s
        self._counted_until[peer] = now
