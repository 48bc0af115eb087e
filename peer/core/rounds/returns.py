"""Finds the mix that has a fifth of the rows again, after they were offline. It does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Set

from peer.core.messages import PeerId

FIFTH = 0.2 - 1e-9  # of all rows; five equal sites must each have it, in spite of rounding
TOGETHER = 5  # rounds; the links to another side come up one by one


class Returns:
    """`share_of` returns the share of some sites in the rows of all online sites."""

    def __init__(self, share_of: Callable[[Set[PeerId]], float]) -> None:
        self._share_of = share_of
        self._num_mixes = 0
        self._present: set[PeerId] = set()  # online since a mix has had them
        self._left_at: dict[PeerId, int] = {}
        self._returned: dict[PeerId, range] = {}  # the mixes that each site has missed

    def note_mix(self, mates: Set[PeerId], online: Set[PeerId]) -> int:
        """Note a round's mix. If a fifth of the rows has returned in it, return their missed mixes, or else 0."""
        now = self._num_mixes = self._num_mixes + 1
        self._left_at |= dict.fromkeys(self._present - online, now)
        self._present = (self._present | mates) & online
        self._returned = {site: missed for site, missed in self._returned.items() if now < missed.stop + TOGETHER}
        for site in self._left_at.keys() & mates & online:
            self._returned[site] = range(self._left_at.pop(site), now)
        if not self._returned or self._share_of(self._returned.keys()) < FIFTH:
            return 0
        returned, self._returned = self._returned, {}
        return now - min(missed.start for missed in returned.values())
