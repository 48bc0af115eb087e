"""Finds the *gaps*: rounds that lack a site which has trained before."""

from __future__ import annotations

from collections.abc import Set

from peer.core.messages import PeerId


class Gaps:
    """The gaps of one run. A restarted device continues one of `length` rounds without the `missing` sites."""

    def __init__(self, missing: Set[PeerId] = frozenset(), length: int = 0) -> None:
        self.missing = missing  # in the newest round of a gap
        self.length = length  # each later round with all sites makes up for one
        self._sites = set(missing)
        self._is_whole = False  # all sites have trained the model

    def note(self, trainers: Set[PeerId], gone: Set[PeerId], *, ends_round: bool) -> bool:
        """Note the next mix. Return whether it begins a gap, so that the model before it is the last whole one."""
        was_whole = self._is_whole
        missing = self._sites - trainers - gone
        if ends_round or (trainers and missing):
            self._is_whole = bool(trainers) and not missing
        if ends_round and trainers:
            self._sites |= trainers
            self.missing = missing or self.missing
            self.length = self.length + 1 if missing else max(0, self.length - 1)
        return bool(was_whole and trainers and missing)
