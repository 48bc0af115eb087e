"""Decides which neighbours a round waits for, so that a large or slow site stays in the model.

    a device works on a round ──Working──▶ its neighbours      at the start, and three times in each `deadline_s`

A round waits beyond its deadline, up to `max_wait_s`, for a neighbour whose snapshot is *coming*: the neighbour reports
that it works, or its snapshot is being fetched. A device that waits in this way also reports work, so the whole swarm
slows down to its slowest member.

A neighbour whose trainer is dead reports nothing. It costs one deadline, and is then *idle*: no round waits for it
until its next snapshot is coming.

With `counts_rows`, the quorum also needs its share of the rows. Otherwise many small sites could form the quorum, and
run away from one large site.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Set

from peer.core.messages import PeerId
from peer.core.rounds.feeds import FeedState, SnapshotFeed
from peer.core.rounds.snapshots import ExchangeConfig, SnapshotInbox


class Stragglers:
    """The quorum and the waiting time of `ExchangeCore`. It reads the core's `feeds`, `inbox` and `linked` peers."""

    def __init__(
        self, config: ExchangeConfig, feeds: Mapping[PeerId, SnapshotFeed], inbox: SnapshotInbox, linked: Set[PeerId]
    ) -> None:
        self._config = config
        self._feeds, self._inbox, self._linked = feeds, inbox, linked
        self._working: dict[PeerId, tuple[int, float]] = {}  # the round of each report, and when it expires
        self._missed: set[PeerId] = set()  # neighbours that a round has waited for in vain
        self._own_rows = 0
        self._wait_ends_at = math.inf

    def note_working(self, peer: PeerId, gossip_step: int, now: float) -> None:
        """Record a report of work. It is valid for `deadline_s`."""
        if peer in self._linked:
            self._working[peer] = gossip_step, now + self._config.deadline_s

    def link_down(self, peer: PeerId) -> None:
        self._working.pop(peer, None)
        self._missed.discard(peer)

    def begin(self, own_rows: int, now: float) -> None:
        """Start to gather."""
        self._own_rows = own_rows
        self._wait_ends_at = now + self._config.max_wait_s

    def has_quorum(self, gossip_step: int, now: float) -> bool:
        """Return whether enough of the linked neighbours are fresh. Idle ones do not count, unless all are idle."""
        linked = self._neighbours()
        expected = [peer for peer in linked if not self._is_idle(peer, gossip_step, now)] or linked
        fresh = [peer for peer in expected if self._is_fresh(peer, gossip_step)]
        quorum = self._config.quorum
        if len(fresh) < math.ceil(quorum * len(expected)):
            return False
        if not self._config.counts_rows or not quorum or len(fresh) == len(expected):
            return True
        offers = {peer: offer for peer in expected if (offer := self._feeds[peer].newest) is not None}
        if len(offers) < len(expected):  # a neighbour without an offer may be the largest one
            return False
        all_rows = self._own_rows + sum(offer.samples for offer in offers.values())
        return self._own_rows + sum(offers[peer].samples for peer in fresh) >= quorum * all_rows

    def awaited(self, gossip_step: int, now: float) -> list[PeerId]:
        """Return the neighbours whose snapshot of `round` is missing, but coming."""
        missing = (peer for peer in self._neighbours() if not self._is_fresh(peer, gossip_step))
        return [peer for peer in missing if self._coming_until(peer, gossip_step) > now]

    def waits_until(self, gossip_step: int, now: float) -> float:
        """Return when to give up on the `awaited` neighbours, unless they report work again."""
        ends = (self._coming_until(peer, gossip_step) for peer in self.awaited(gossip_step, now))
        return min(self._wait_ends_at, max(ends, default=now))

    def end(self, gossip_step: int, *, met_quorum: bool) -> None:
        """End the round. If it has missed its quorum, the missing neighbours become idle."""
        missing = {peer for peer in self._neighbours() if not self._is_fresh(peer, gossip_step)}
        if self._config.max_wait_s:
            self._missed = self._missed & missing if met_quorum else missing

    def _neighbours(self) -> list[PeerId]:
        return [peer for peer in self._feeds if peer in self._linked]

    def _is_fresh(self, peer: PeerId, gossip_step: int) -> bool:
        entry = self._inbox.get(peer)
        return entry is not None and entry.manifest.round >= gossip_step

    def _is_idle(self, peer: PeerId, gossip_step: int, now: float) -> bool:
        return (
            peer in self._missed
            and not self._is_fresh(peer, gossip_step)
            and self._coming_until(peer, gossip_step) <= now
        )

    def _coming_until(self, peer: PeerId, gossip_step: int) -> float:
        """Return until when a snapshot of `peer` is coming. A neighbour that is far behind must catch up first."""
        steps = self._config.gossip_steps
        oldest = (gossip_step // steps - self._config.max_age_rounds) * steps
        feed = self._feeds[peer]
        if feed.state is not FeedState.IDLE and feed.newest is not None and feed.newest.round >= oldest:
            return math.inf  # the feed has its own timeouts
        working_on, until = self._working.get(peer, (oldest, -math.inf))
        return until if working_on >= oldest else -math.inf
