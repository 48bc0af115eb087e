"""Keeps the scripts of an asynchronous swarm near the same epoch, and lets them mix in each epoch.

Otherwise the slowest site trains its last epochs alone, and the model forgets all other data. The run ends with that
site in any case, so the faster ones lose no time by waiting.
"""

from collections.abc import Collection

from peer.core.messages import PeerId

EXCHANGES_PER_EPOCH = 2.0  # three sites with other classes then come close to FedAvg
SLEEP_S, SLEEP_ROUNDS = 10.0, 10


def longest_pause_s(round_s: float) -> float:
    """Return the pause after which a site counts as offline. It skips epochs later, unless the run needs it."""
    return max(SLEEP_S, SLEEP_ROUNDS * round_s)


class Lockstep:
    """Decides whether a site's loop must wait. It waits for at most `rate` exchanges in a round."""

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._epochs = self._epochs_before = 0.0  # at the start of the newest round, and of the round before it
        self._reports: dict[PeerId, tuple[float, float]] = {}  # the epochs, and when they have last changed
        self._owed = 0.0  # exchanges
        self._ended_at = self._patience_s = 0.0

    def note_round(self, epochs: float, round_s: float, now: float) -> None:
        """Note the end of a round that has begun after `epochs`."""
        if self._owed >= EXCHANGES_PER_EPOCH:  # the last wait has failed, so the next one comes an epoch later
            self._owed = 0.0
        self._epochs, self._epochs_before = epochs, min(epochs, self._epochs)
        self._owed += min(self._rate, EXCHANGES_PER_EPOCH * (epochs - self._epochs_before))
        self._ended_at, self._patience_s = now, longest_pause_s(round_s)

    def note_exchange(self) -> None:
        self._owed = max(0.0, self._owed - 1.0)

    def note_report(self, peer: PeerId, epochs: float, now: float) -> None:
        if peer not in self._reports or epochs != self._reports[peer][0]:
            self._reports[peer] = epochs, now

    def is_ahead(self, linked: Collection[PeerId], now: float) -> bool:
        """Return whether a neighbour that still trains is more than a round behind. The last site is never ahead."""
        return any(now < until for until in self._behind(linked).values())

    def stalled(self, linked: Collection[PeerId], now: float) -> list[PeerId]:
        """Return the neighbours that are more than a round behind, and that `is_ahead` has given up."""
        return [peer for peer, until in self._behind(linked).items() if now >= until]

    def lacks_exchanges(self, linked: Collection[PeerId], now: float) -> bool:
        """Return whether the exchanges are an epoch behind, and may still come."""
        has_partner = any(peer in self._reports for peer in linked)
        return has_partner and self._owed >= EXCHANGES_PER_EPOCH and now < self._ended_at + self._patience_s

    def _behind(self, linked: Collection[PeerId]) -> dict[PeerId, float]:
        """Return the neighbours that are more than a round behind, and until when the loop waits for each."""
        reports = ((peer, self._reports[peer]) for peer in linked if peer in self._reports)
        return {peer: at + self._patience_s for peer, (epochs, at) in reports if epochs < self._epochs_before}
