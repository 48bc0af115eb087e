"""The rounds that neighbours have missed. Short rounds pass by the dozen before the members declare one offline."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from peer.core.messages import PeerId

MIN_MISSED = 3  # rounds; a new link may need a moment


@dataclass
class Absence:
    """A neighbour has lost its link in round `first`, and had sent no model again in round `last`."""

    first: int
    last: int
    num_missed: int = 0
    end: int | None = None  # the round of its next model

    def reaches(self, round: int) -> bool:
        """Return whether the neighbour has missed `round` or a later one. A round can have several mixes."""
        return round <= self.last and round != self.end


class Absences:
    """The newest absence of each member that has had a link with this device."""

    def __init__(self) -> None:
        self._newest: dict[PeerId, Absence] = {}

    def note_round(
        self, round: int, neighbours: Collection[PeerId], linked: Collection[PeerId], mixed: Collection[PeerId]
    ) -> None:
        """Record a round, in which the models of `mixed` were mixed."""
        for peer in neighbours:
            absence = self._newest.get(peer)
            if absence is None:
                if peer in linked:
                    self._newest[peer] = Absence(round, round, end=round)
            elif absence.end is not None:
                if peer not in linked:
                    self._newest[peer] = Absence(round, round, num_missed=1)
            elif peer in linked and peer in mixed:
                absence.end = round
            else:
                absence.num_missed += round > absence.last
                absence.last = round

    def of(self, peer: PeerId) -> Absence | None:
        """Return a member's newest absence, unless that was short."""
        absence = self._newest.get(peer)
        return absence if absence is not None and absence.num_missed >= MIN_MISSED else None
