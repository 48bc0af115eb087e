"""Collects the scores that the sites' scripts give the global model, so that all sites get the same mean.

A site scores the model after each mix. It sends all known scores of that model before each offer of the next exchange.
So a site that has a snapshot or a sum also has the scores of its authors, and never waits for them.

No site sends scores until one needs them. That site sends a *question*, which spreads while the known scores grow.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Set

import msgspec

from peer.core.marks import mark_of
from peer.core.messages import MAX_PLATEAUS, MAX_SCORES, PeerId, Plateau, Scores

KEPT = 4  # gossip steps, of each sender


class SwarmScore(msgspec.Struct, frozen=True):
    """The result of an exchange, for the script."""

    round: int | None = None  # the gossip step that has begun with the scored model
    value: float | None = None  # None: the sites send no scores yet
    plateaus: tuple[Plateau, ...] = ()
    lacks_site: bool = False  # the mean or the scored model does, so the score can be far too good
    relearns_site: bool = False  # the score may still be too poor because of an outage
    num_sites: int = 0  # that the mixes have had so far; 0: unknown

    @property
    def has_news(self) -> bool:
        """Whether all processes of the script need it."""
        return self.value is not None or self.lacks_site or self.relearns_site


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

    def finite(self, round: int, sites: Set[PeerId] | None = None) -> dict[int, float]:
        """Return the finite scores of `sites`, or else of all, by their marks."""
        scores = dict(self.known(round).scores)
        marks = scores.keys() if sites is None else set(map(mark_of, sites))
        return {site: score for site, score in scores.items() if site in marks and math.isfinite(score)}


def mean_of(scores: Collection[float]) -> float:
    """Return the same bits for any order, or NaN if there is no score."""
    return math.fsum(score / len(scores) for score in scores) if scores else math.nan


def level_change(before: Mapping[int, float], now: Mapping[int, float]) -> float:
    """Return the part of the mean's change that comes from sites that have left or joined."""
    both = before.keys() & now.keys()
    if not both:
        return 0.0
    offset_before, offset_now = (mean_of(one.values()) - mean_of([one[site] for site in both]) for one in (before, now))
    return offset_now - offset_before
