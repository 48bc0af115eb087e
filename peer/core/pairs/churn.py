"""Decides when a change of the members makes an algorithm repair its state (`Algorithm.on_churn`)."""

from collections.abc import Mapping

from peer.core.messages import PeerId

FIRST_LIFE = 1


class Churn:
    """One device's view of the members' *lives*, which count their starts.

    All online devices must repair, or none, because DADAO otherwise converges to a wrong model. A device in round 0
    has nothing to repair. So the others ignore its arrival too, unless new members begin from a version.
    """

    def __init__(self) -> None:
        self._lives: dict[PeerId, int] | None = None
        self._seen: set[PeerId] = set()

    def is_due(self, lives: Mapping[PeerId, int], *, has_version: bool = False) -> bool:
        """Return whether this device has just started, or a member has left, returned or restarted since `note`."""
        arrived = {peer for peer, life in lives.items() if life == FIRST_LIFE and peer not in self._seen}
        ignored = set() if has_version else arrived
        return {peer: life for peer, life in lives.items() if peer not in ignored} != self._lives

    def note(self, lives: Mapping[PeerId, int]) -> None:
        """Record the online members, after any repair that was due."""
        self._lives = dict(lives)
        self._seen.update(lives)
