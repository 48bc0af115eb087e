"""The hops of one gossip step: which sums a device requests from whom, and how much each counts.

`hops.HopCore` starts a `Gathering` in each gossip step. It passes in the answers, and mixes when `closes_at` allows it.
`stragglers.Stragglers` decides the quorum, and how long a source is awaited.

With a quorum of 2/3 or less, no hop waits for one slow member. A group mixes as soon as it has a quorum of its models.
A later hop asks both sources of the other half, and fetches the first sum on offer. Members can then get different
means. A higher quorum needs all models of a group, so the mean is exact.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from peer.core.messages import PeerId, SumOffer, SumRequest
from peer.core.rounds.delivery import SnapshotDelivery
from peer.core.rounds.snapshots import ExchangeConfig, MixSlot, Summand
from peer.core.rounds.stragglers import Stragglers
from peer.core.timers import UniformSource
from topology.families.hops import HopPlan, Part

DIAL_S = 3.0  # a hop waits this long for the link to a new neighbour


@dataclass
class Sources:
    """The peers that may send sums, over all gossip steps.

    `request(source, request, now)` sends a request, and prepares the feed of that source. `rows()` returns the known
    sizes of the sites.
    """

    config: ExchangeConfig
    delivery: SnapshotDelivery
    stragglers: Stragglers
    request: Callable[[PeerId, SumRequest, float], None]
    rows: Callable[[], Mapping[PeerId, int]]
    rng: UniformSource
    dialed_until: Mapping[PeerId, float] = field(default_factory=dict)

    def expect_links(self, neighbours: Iterable[PeerId], known: Iterable[PeerId], now: float) -> None:
        """Allow time to dial those `neighbours` that are not `known` from the last plan."""
        dialed_until = {peer: self.dialed_until.get(peer, -math.inf) for peer in known}
        unlinked = (peer for peer in neighbours if peer not in self.delivery.linked)
        self.dialed_until = {peer: dialed_until.get(peer, now + DIAL_S) for peer in unlinked}

    def link_up(self, peer: PeerId) -> None:
        self.dialed_until = {other: until for other, until in self.dialed_until.items() if other != peer}


class Gathering:
    """Gathers the sums of `gossip_step`. `weight` is that of the local model.

    A device that `catches_up` gathers the sums of all hops at once.
    """

    def __init__(
        self,
        sources: Sources,
        plan: HopPlan[PeerId],
        gossip_step: int,
        weight: float,
        now: float,
        *,
        catches_up: bool = False,
    ) -> None:
        self.gossip_step = gossip_step
        self.weight = weight  # of the models in the local sum
        self.missing: set[PeerId] = set()  # members whose models the local sum lacks
        self.offers: dict[PeerId, SumOffer] = {}
        self.failed: set[PeerId] = set()
        self._sources = sources
        self._config = sources.config
        self._stragglers = sources.stragglers
        self._plan = plan
        self._catches_up = catches_up
        self._asked: dict[Part[PeerId], PeerId] = {}
        self._rivals: dict[PeerId, Part[PeerId]] = {}  # all that were asked for a part at once
        self._restart_repeats(now)

    def is_surplus(self, sender: PeerId) -> bool:
        """Return whether another source has offered the same part first."""
        source = self._asked.get(self._rivals[sender]) if sender in self._rivals else None
        return source != sender and source in self.offers

    def note_offer(self, offer: SumOffer, sender: PeerId) -> bool:
        """Record an answer, and return whether this gathering has requested it."""
        if sender in self._rivals:
            self._asked[self._rivals[sender]] = sender
        if is_requested := sender in self._asked.values():
            self.offers[sender] = offer
        return is_requested

    def link_up(self, peer: PeerId, now: float) -> None:
        """Ask a source again whose sum has not arrived, because it has another one after a restart."""
        self.failed.discard(peer)
        if peer in self.offers and not self._has_arrived(peer):
            del self.offers[peer]
            self._repeats_at = now

    def awaited(self, hop: int, now: float) -> list[PeerId]:
        """Return the sources for which `hop` waits beyond the deadline."""
        if now < self._stragglers.deadline:
            return []
        asked = (self._asked.get(part) for _, part in self._due_parts(hop))
        return [peer for peer in asked if peer is not None and not self._has_arrived(peer)]

    def lacking(self, hop: int) -> list[PeerId]:
        """Return the needed members from which a sum of `hop` may still come."""
        needed, linked = self._sources.delivery.feeds.needed, self._sources.delivery.linked
        found: list[PeerId] = []
        for part in self._plan.hops[hop] if needed and not self._catches_up else ():
            if (source := self._asked.get(part)) is None:
                found += [peer for peer in part.members if peer not in linked]
            elif not self._has_arrived(source):
                found.append(source)
        return [peer for peer in found if peer in needed]

    def _due_parts(self, hop: int) -> list[tuple[int, Part[PeerId]]]:
        """Return the parts of the next mix, each with its hop."""
        return self._open_parts(hop) if self._catches_up else [(hop, part) for part in self._plan.hops[hop]]

    def num_expected(self, hop: int) -> int:
        """Return the number of sums that the next mix should have."""
        return sum(not part.is_optional or part in self._asked for _, part in self._due_parts(hop))

    def closes_at(self, hop: int, now: float) -> float:
        """Send the requests that are due. Return when to ask again, or `now` if `hop` is over."""
        due = self._due_parts(hop)
        if not due:
            return now
        if now >= self._repeats_at:
            self._repeat_requests(hop, now)
        if not self._asked:  # later hops save a round trip, and their transfers start early
            for number, part in self._open_parts(hop):
                self._waits_for(part, number, now)
        waits = [self._waits_for(part, number, now) for number, part in due]
        if self.lacking(hop):
            return min([self._repeats_at, *(until for until in waits if until > now)])
        if self._has_quorum(hop):
            return now
        if not self._asked:  # an isolated device must not run ahead
            waits.append(self._stragglers.deadline)
        last_hop, _ = due[-1]
        ends_at = self._stragglers.hop_ends_at(last_hop, now)
        waits = [until for until in waits if until > now]
        return min(*waits, ends_at, self._repeats_at) if waits and now < ends_at else now

    def close(self, hop: int, most_of_one: float, now: float) -> tuple[MixSlot, ...]:
        """Add the sums that have arrived to the local weight, and return them with their shares.

        No sum counts more than `most_of_one` for each of its members.
        """
        self._restart_repeats(now)
        weights: dict[PeerId, float] = {}
        for _, part in self._due_parts(hop):
            source = self._asked.get(part)
            if source is None or not self._has_arrived(source):
                self.missing.update(() if part.is_optional else (*part.members, *part.leaves))
                continue
            if part.is_mean:
                self.weight = 0.0
            offer = self.offers[source]
            weights[source] = min(offer.weight, most_of_one * part.most_models)
            self.missing.update(offer.missing)
        self.weight += sum(weights.values())
        slots = []
        for source, weight in weights.items():
            offer = self.offers[source]
            share = weight / self.weight if self.weight else 1 / len(weights)
            age_s = now - self._sources.delivery.inbox.entries[source].offered_at
            slots.append(MixSlot(source, offer.manifest, 0, age_s, Summand(offer.hop, share)))
        return tuple(slots)

    def _open_parts(self, hop: int) -> list[tuple[int, Part[PeerId]]]:
        """Return the parts that the local sum still lacks before `hop`."""
        first = 0 if self._catches_up else hop
        return [(number, part) for number, parts in enumerate(self._plan.hops[first:], first) for part in parts]

    def _has_quorum(self, hop: int) -> bool:
        if self._catches_up or self._stragglers.are_hops_exact:
            return False
        expected = [self._asked[part] for part in self._plan.hops[hop] if part in self._asked]
        arrived = [peer for peer in expected if self._has_arrived(peer)]
        late = [peer for peer in expected if peer not in arrived]
        return bool(arrived) and self._stragglers.is_quorum(self.weight, arrived, late, self._rows_of)

    def _rows_of(self, peer: PeerId) -> float:
        return self.offers[peer].weight if self._has_arrived(peer) else self._sources.rows().get(peer, math.inf)

    def _has_arrived(self, peer: PeerId) -> bool:
        offer, entry = self.offers.get(peer), self._sources.delivery.inbox.get(peer)
        return offer is not None and entry is not None and entry.manifest == offer.manifest

    def _coming_until(self, peer: PeerId) -> float:
        """Return until when a sum of `peer` may still come."""
        if peer in self.offers:  # the feed has its own timeouts
            return math.inf if self._sources.delivery.feeds.is_fetching(peer) else -math.inf
        return -math.inf if peer in self.failed else self._stragglers.sum_offered_by(peer, self.gossip_step)

    def _waits_for(self, part: Part[PeerId], hop: int, now: float) -> float:
        """Request the sum of a part, unless it is coming. Return until when to wait for it."""
        if (source := self._asked.get(part)) is not None:
            if self._has_arrived(source):
                return now
            if (until := self._coming_until(source)) > now:
                return until
            if math.isfinite(until):
                self._stragglers.give_up(source, self.gossip_step)
            self.failed.add(source)
            self.offers.pop(source, None)
            del self._asked[part]
        source = self._source_of(part, now)
        if source is None:
            return max(self._sources.dialed_until.get(peer, now) for peer in part.sources)
        self._asked[part] = source
        asked = [source]
        if not self._stragglers.are_hops_exact and len(part.sources) > 1:
            asked += [peer for peer in part.sources if peer != source and self._coming_until(peer) > now]
            self._rivals |= dict.fromkeys(asked, part)
        for peer in asked:
            self._sources.request(peer, SumRequest(self.gossip_step, hop), now)
        return self._coming_until(source)

    def _source_of(self, part: Part[PeerId], now: float) -> PeerId | None:
        """No member replaces a needed source that may still send its sum, because their shared squares can differ."""
        first, delivery = part.sources[0], self._sources.delivery
        if first in delivery.feeds.needed and not self._catches_up:
            if first not in delivery.linked:
                return None
            if first not in self.failed:
                return first
        return self._best_source(part.sources, now) or self._best_source(part.members, now)

    def _best_source(self, peers: Iterable[PeerId], now: float) -> PeerId | None:
        """Return the first peer that may send a sum. One that has never reported work may still load its data."""
        usable = (peer for peer in peers if peer in self._sources.delivery.linked and self._coming_until(peer) > now)
        return min(usable, key=lambda peer: peer not in self._stragglers.reports, default=None)

    def _restart_repeats(self, now: float) -> None:
        self._num_repeats = 0
        self._repeats_at = now + self._config.offer_retry.base_s

    def _repeat_requests(self, hop: int, now: float) -> None:
        for number, part in self._open_parts(hop):
            if (source := self._asked.get(part)) is not None and source not in self.offers:
                self._sources.request(source, SumRequest(self.gossip_step, number), now)
        self._num_repeats += 1
        pause_s = self._config.offer_retry.delay(self._num_repeats, self._sources.rng)
        most_s = max(self._config.report_every_s, self._config.offer_retry.base_s)  # before the source's report expires
        self._repeats_at = now + min(pause_s, most_s)
