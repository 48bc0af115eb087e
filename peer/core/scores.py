"""Collects the scores that the sites' scripts give the global model, so that all sites get the same mean.

A site scores the model after each mix. It sends all known scores of that model before each offer of the next exchange.
So a site that has a snapshot or a sum also has the scores of its authors, and never waits for them.

No site sends scores until one needs them. That site sends a *question*, which spreads while the known scores grow.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Set

import msgspec

from peer.core.messages import MAX_PLATEAUS, MAX_SCORES, PeerId, Plateau, Scores
from peer.core.versions.posts import mark_of

KEPT = 4  # gossip steps, of each sender


class SwarmScore(msgspec.Struct, frozen=True):
    """The result of an exchange, for the script."""

    round: int | None = None  # the gossip step that has begun with the scored model
    value: float | None = None  # None: the sites send no scores yet
    plateaus: tuple[Plateau, ...] = ()  # the longest history first


class ScoreBoard:
    """The scores that one device knows, by the gossip step that has begun with the scored model."""

    def __init__(self, own_id: PeerId) -> None:
        self._own_id = own_id
        self._by_sender: dict[PeerId, dict[int, Scores]] = {}

    @property
    def latest(self) -> int:
        """The highest gossip step with any score."""
        return max((round for kept in self._by_sender.values() for round in kept), default=0)

    def note_own(self, round: int, score: float) -> None:
        self.receive(Scores(round, ((mark_of(self._own_id), score),)), self._own_id)

    def note_own_plateaus(self, round: int, plateaus: tuple[Plateau, ...]) -> None:
        if (own := self._by_sender.get(self._own_id, {}).get(round)) is not None:
            self.receive(msgspec.structs.replace(own, plateaus=plateaus), self._own_id)

    def receive(self, message: Scores, sender: PeerId) -> None:
        kept = self._by_sender.setdefault(sender, {})
        kept[message.round] = message
        if len(kept) > KEPT:
            del kept[next(iter(kept))]

    def keep_only(self, senders: Set[PeerId]) -> None:
        self._by_sender = {
            peer: one for peer, one in self._by_sender.items() if peer in senders or peer == self._own_id
        }

    def known(self, round: int) -> Scores:
        """Return all that this device knows about `round`, as a message."""
        senders = sorted(self._by_sender, key=lambda peer: (peer == self._own_id, peer))
        found = [one for peer in senders if (one := self._by_sender[peer].get(round)) is not None]
        scores = {site: score for one in found for site, score in one.scores}
        plateaus = sorted({plateau for one in found for plateau in one.plateaus}, reverse=True)
        return Scores(round, tuple(sorted(scores.items())[:MAX_SCORES]), tuple(plateaus[:MAX_PLATEAUS]))

    def has_all(self, round: int, sites: Iterable[PeerId]) -> bool:
        return set(map(mark_of, sites)) <= dict(self.known(round).scores).keys()

    def mean(self, round: int, counts: Callable[[int], bool] = lambda _: True) -> float:
        """Return the mean of the finite scores of the sites whose mark `counts`. It is NaN if there is none."""
        finite = [score for site, score in self.known(round).scores if counts(site) and math.isfinite(score)]
        return math.fsum(score / len(finite) for score in finite) if finite else math.nan
