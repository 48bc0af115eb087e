"""Rounds in which every member gets the mean of all models, in several hops (`topology.families.hops`).

    local steps ─▶ publish ─▶ gather ─▶ mix ─▶ publish ─▶ gather ─▶ mix ─▶ ... ─▶ next round
                   └─────── hop 0 ───────┘     └─────── hop 1 ───────┘

A *sum* is the snapshot of one hop: the mean of some members' models, with their total weight. A swarm that is small
enough for one hop exchanges as `ExchangeCore` does. In a larger one, a device requests the sum of each part:

    device ──SumRequest──▶ source      for all hops at once, after the local steps; repeated until it is answered
           ◀──SumOffer───              when the source has that sum; the file is fetched like any snapshot
           ◀──NoSum──────              if it never will; the device then tries another member of that part

A source serves any linked peer, and a hop waits only for earlier hops. So different member lists cannot block a round.
They can make a model count twice or not at all in that round, and the result is still a mean of the round's models.

A hop waits for a source that reports work, as in `stragglers.py`, and has no quorum. A late model is never mixed.
Members must therefore agree on the round:

- A device *catches up* if most linked peers are in a later round, or if it is new and any is far ahead. It
  fetches all sums of that round, and takes their mean without its local model.
- If only a few peers are ahead, as after a partition, the device keeps its model and continues with their number.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import NamedTuple

from aggregation.sites import Weighting
from peer.core.messages import (
    MAX_MISSING,
    FileHeader,
    FileRequest,
    Manifest,
    Message,
    NoSum,
    Offer,
    PeerId,
    SumOffer,
    SumRequest,
    Working,
)
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.feeds import FeedState
from peer.core.rounds.snapshots import MAX_CATCH_UP_ROUND, ExchangeConfig, MixSlot, RoundReady, Summand
from peer.core.timers import UniformSource
from topology.families.hops import HopPlan, Part

DIAL_S = 3.0  # a hop waits this long for the link to a new neighbour
NEW_ROUNDS = 3  # a device with fewer rounds has no model worth keeping
MAX_WEIGHT = 2.0**53


class _Report(NamedTuple):
    """The round in which a peer works."""

    round: int
    valid_until: float


@dataclass
class _Gathering:
    """The progress of one round. `round` is ahead of the device's if it catches up."""

    round: int
    began_at: float
    weight: float  # of the models in the local sum
    repeats_at: float
    num_repeats: int = 0
    sources: dict[Part[PeerId], PeerId] = field(default_factory=dict)
    offers: dict[PeerId, SumOffer] = field(default_factory=dict)
    failed: set[PeerId] = field(default_factory=set)


class HopCore(ExchangeCore):
    """An `ExchangeCore` whose caller uses `set_plan` instead of `set_neighbours`.

    A `RoundReady` whose `next_round` is its `round` ends only a hop. The caller then mixes, and publishes again without
    local steps. `site()` returns how this site counts.
    """

    def __init__(
        self,
        config: ExchangeConfig,
        *,
        first_round: int,
        is_authentic: Callable[[Manifest, PeerId], bool],
        rng: UniformSource,
        site: Callable[[], Weighting],
    ) -> None:
        config = replace(config, in_step=True)  # so that a complete graph gives all the same mean too
        super().__init__(config, first_round=first_round, is_authentic=is_authentic, rng=rng)
        self.plan: HopPlan[PeerId] = HopPlan()  # of the current round
        self.missing: set[PeerId] = set()  # members whose models the local sum lacks
        self._next_plan = self.plan
        self._rng = rng
        self._site = site
        self._gathering = _Gathering(first_round, 0.0, 0.0, math.inf)
        self._sums: deque[SumOffer] = deque()  # the local ones, oldest first
        self._final: Manifest | None = None
        self._requests: dict[PeerId, SumRequest] = {}  # that wait for a local sum
        self._reports: dict[PeerId, _Report] = {}
        self._latest = 0  # the highest round that was ever reported
        self._idle: set[PeerId] = set()  # peers that were awaited in vain, and have been silent since
        self._dialed_until: dict[PeerId, float] = {}

    @property
    def has_hops(self) -> bool:
        """Whether the current round has more than one hop."""
        return len(self.plan.hops) > 1

    @property
    def senders(self) -> tuple[PeerId, ...]:
        if not self.has_hops:
            return self.neighbours
        return tuple(peer for peer in self._gathering.offers if peer in self._linked and peer in self.neighbours)

    @property
    def num_kept(self) -> int:
        return super().num_kept + len(self.plan.hops) - 1

    def set_plan(self, plan: HopPlan[PeerId], now: float) -> None:
        """Follow a new member list. A round with several hops keeps the plan with which it began."""
        known = self._next_plan.neighbours
        self._dialed_until = {
            peer: self._dialed_until.get(peer, -math.inf) if peer in known else now + DIAL_S
            for peer in plan.neighbours
            if peer not in self._linked
        }
        self._next_plan = plan
        is_between_rounds = self.phase in (Phase.TRAINING, Phase.DONE) and not self.hop
        if is_between_rounds or len(plan.hops) == len(self.plan.hops) == 1:
            self._follow_plan(now)
        elif self.phase is Phase.GATHERING and not self.has_hops:  # its neighbours no longer offer their models
            self._follow_plan(now)
            self._begin_gathering(self.round, self._gathering.weight, now)
            self._close_round_if_ready(now)

    def _follow_plan(self, now: float) -> None:
        self.plan = self._next_plan
        neighbours = self.plan.neighbours
        if not self.has_hops:
            self.set_neighbours(neighbours, now)
            return
        self._offers.set_receivers((), self._linked, now, from_next=True)
        if neighbours != self.neighbours:
            self._replace_neighbours(neighbours, now, self.round)

    def link_up(self, peer: PeerId, now: float) -> None:
        self._dialed_until.pop(peer, None)
        self._gathering.failed.discard(peer)
        super().link_up(peer, now)
        self._close_round_if_ready(now)

    def link_down(self, peer: PeerId, now: float) -> None:
        self._requests.pop(peer, None)
        self._reports.pop(peer, None)
        self._idle.discard(peer)
        super().link_down(peer, now)

    @property
    def reports_work(self) -> bool:
        return self.has_hops or super().reports_work

    def publish(self, manifest: Manifest, now: float, *, is_alone: bool = False) -> None:
        """Offer the result of the local steps or of the last hop, and gather the next one."""
        if self.phase is not Phase.TRAINING:
            raise ValueError(f"publish in phase {self.phase.value}")
        self._make_room()
        if not self.hop:
            self._follow_plan(now)
            self._begin_gathering(self.round, self._site().counted(manifest.samples), now)
        weight = min(self._gathering.weight, MAX_WEIGHT)
        self._sums.append(SumOffer(manifest, self.hop, weight, tuple(sorted(self.missing)[:MAX_MISSING])))
        self._answer_requests()
        if self.has_hops:
            self._offers.withdraw()  # sums displace the snapshots of the last complete graph
            self.phase = Phase.GATHERING
            self._close_round_if_ready(now)
        else:
            super().publish(manifest, now, is_alone=is_alone)

    def publish_final(self, manifest: Manifest, now: float) -> None:
        self._make_room()
        self._follow_plan(now)
        super().publish_final(manifest, now)
        self._final = manifest
        self._answer_requests()

    def _make_room(self) -> None:
        """Forget the sums that the caller has dropped for the new snapshot, before a new plan changes `num_kept`."""
        while len(self._sums) >= self.num_kept:
            self._sums.popleft()

    def mixed(self) -> None:
        round = self.round
        super().mixed()
        self.hop = self.hop + 1 if self.round == round else 0
        self._answer_requests()

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if isinstance(message, SumRequest):
            self._note_request(message, sender)
        elif isinstance(message, SumOffer):
            self._receive_sum(message, sender, now)
        elif isinstance(message, NoSum):
            self._note_round(sender, message.own_round, now)
            if message.round == self._gathering.round and sender in self._linked:
                self._gathering.failed.add(sender)
            self._close_round_if_ready(now)
        else:
            super().receive_message(message, sender, now)
            if isinstance(message, Working):
                self._note_round(sender, message.round, now)
                if self.has_hops and not 0 <= message.round - self.round <= bool(self.hop):
                    self._close_round_if_ready(now)
            elif isinstance(message, Offer) and self.has_hops:  # its author knows fewer members, and expects an offer
                request = SumRequest(message.manifest.round, 0)
                is_outdated = isinstance(self._answer(request), NoSum)
                self._note_request(SumRequest(self.round, 0) if is_outdated else request, sender)

    def round_of(self, peer: PeerId) -> int:
        report = self._reports.get(peer) if self.has_hops else None  # a sum arrives only after a request
        return super().round_of(peer) if report is None else report.round

    def is_awaited(self) -> bool:
        return bool(self._requests) or super().is_awaited()

    def awaited(self, now: float) -> list[PeerId]:
        if not self.has_hops:
            return super().awaited(now)
        gathering = self._gathering
        if self.phase is not Phase.GATHERING or now < gathering.began_at + self.config.deadline_s:
            return []
        sources = (gathering.sources.get(part) for _, part in self._due_parts())
        return [peer for peer in sources if peer is not None and not self._has_arrived(peer)]

    # Serving ---------------------------------------------------------------------------------------------------------

    def _note_request(self, request: SumRequest, sender: PeerId) -> None:
        self._requests.pop(sender, None)
        if (answer := self._answer(request)) is not None:
            self._queue.append((sender, answer))
            self._counts.offers_sent += isinstance(answer, SumOffer)
        elif sender in self._linked:
            self._requests[sender] = request

    def _answer_requests(self) -> None:
        for peer, request in list(self._requests.items()):
            self._note_request(request, peer)

    def _answer(self, request: SumRequest) -> SumOffer | NoSum | None:
        """Return the answer to a request, or None if it has to wait."""
        for offer in self._sums:
            if offer.hop == request.hop and offer.manifest.round == request.round:
                return offer
        if self._final is not None and request.round <= self._final.round:
            return SumOffer(self._final, request.hop, MAX_WEIGHT)
        is_skipped = self._is_catching_up and request.round <= self._gathering.round
        if request.round < self.round or is_skipped or self._final is not None:
            return NoSum(request.round, self.round)
        return None

    def _receive_want(self, want: FileRequest, sender: PeerId) -> None:
        kept = next((one.manifest for one in self._sums if one.manifest.sha256 == want.sha256), None)
        if kept is None or self._offers.wanted(sender, want.sha256) is not None:
            super()._receive_want(want, sender)
            return
        self._counts.models_served += 1
        self._queue.append((sender, FileHeader(want.request_id, want.sha256, kept.size_bytes)))

    # The rounds of other peers ---------------------------------------------------------------------------------------

    def _note_round(self, peer: PeerId, round: int, now: float) -> None:
        if peer in self._linked:
            self._reports[peer] = _Report(min(round, MAX_CATCH_UP_ROUND), now + self.config.deadline_s)
            self._latest = max(self._latest, round)
            self._idle.discard(peer)

    def _reported_rounds(self, now: float) -> list[int]:
        return [one.round for one in self._reports.values() if one.valid_until > now] or [self.round]

    @property
    def _is_catching_up(self) -> bool:
        return self._gathering.round > self.round

    def _catch_up_if_behind(self, now: float) -> None:
        current = self._gathering.round
        may_be_next = self.hop > 0 or self._is_catching_up  # others may end this round first
        if self._latest <= current + may_be_next:
            return
        rounds = self._reported_rounds(now)
        latest = max(rounds)
        is_new = current < NEW_ROUNDS and latest > 2 * (current + 1)  # most linked peers may be new too
        ahead = latest if is_new else median_low(rounds)
        if ahead > current + may_be_next:
            self._begin_gathering(ahead, 0.0, now)
            self._answer_requests()

    def _following_round(self, now: float) -> int:
        running = (round for round in self._reported_rounds(now) if not self._schedule.is_over(round))
        return max(self._schedule.after(self._gathering.round), max(running, default=0))

    # Gathering -------------------------------------------------------------------------------------------------------

    def _begin_gathering(self, round: int, weight: float, now: float) -> None:
        self._gathering = _Gathering(round, now, weight, now + self.config.offer_retry.base_s)
        self.missing = set()

    def _open_parts(self) -> list[tuple[int, Part[PeerId]]]:
        """Return the parts that the local sum still lacks, each with its hop."""
        first = 0 if self._is_catching_up else self.hop
        return [(hop, part) for hop, parts in enumerate(self.plan.hops[first:], first) for part in parts]

    def _due_parts(self) -> list[tuple[int, Part[PeerId]]]:
        """Return the parts of the next mix."""
        return self._open_parts() if self._is_catching_up else [(self.hop, part) for part in self.plan.hops[self.hop]]

    def _receive_sum(self, offer: SumOffer, sender: PeerId, now: float) -> None:
        gathering, round = self._gathering, offer.manifest.round
        if round < gathering.round:
            return
        self._feeds.receive_offer(offer.manifest, sender, now)
        if sender in gathering.sources.values():
            gathering.offers[sender] = offer
            if round > gathering.round:
                self._note_round(sender, round, now)
            elif sender in self._feeds.of and self._feeds.of[sender].state is not FeedState.IDLE:
                return
            self._close_round_if_ready(now)

    def _has_arrived(self, peer: PeerId) -> bool:
        offer, entry = self._gathering.offers.get(peer), self._inbox.get(peer)
        return offer is not None and entry is not None and entry.manifest == offer.manifest

    def _coming_until(self, peer: PeerId) -> float:
        """Return until when a sum of `peer` may still come."""
        gathering, config = self._gathering, self.config
        if peer in gathering.offers:  # the feed has its own timeouts
            return -math.inf if self._feeds.of[peer].state is FeedState.IDLE else math.inf
        if peer not in self._linked or peer in gathering.failed or peer in self._idle:
            return -math.inf
        report = self._reports.get(peer, _Report(gathering.round, -math.inf))
        if report.round < gathering.round - max(1, config.max_age_rounds):  # it has to catch up first
            return -math.inf
        if not config.max_wait_s:
            return math.inf
        return max(gathering.began_at + config.deadline_s, report.valid_until)

    def _waits_for(self, part: Part[PeerId], hop: int, now: float) -> float:
        """Request the sum of a part, unless it is coming. Return until when to wait for it."""
        gathering = self._gathering
        if (source := gathering.sources.get(part)) is not None:
            if self._has_arrived(source):
                return now
            if (until := self._coming_until(source)) > now:
                return until
            if math.isfinite(until):
                self._idle.add(source)
            gathering.failed.add(source)
            gathering.offers.pop(source, None)
            del gathering.sources[part]
        source = self._best_source(part.sources, now) or self._best_source(part.members, now)
        if source is None:
            return max(self._dialed_until.get(peer, now) for peer in part.sources)
        if source not in self._feeds.of:
            self._replace_neighbours(tuple(sorted((*self.neighbours, source))), now, gathering.round)
        gathering.sources[part] = source
        self._queue.append((source, SumRequest(gathering.round, hop)))
        return self._coming_until(source)

    def _best_source(self, peers: Iterable[PeerId], now: float) -> PeerId | None:
        """Return the first peer that may send a sum. One that has never reported work may still load its data."""
        usable = (peer for peer in peers if peer in self._linked and self._coming_until(peer) > now)
        return min(usable, key=lambda peer: peer not in self._reports, default=None)

    def _repeat_requests(self, now: float) -> None:
        gathering = self._gathering
        for hop, part in self._open_parts():
            if (source := gathering.sources.get(part)) is not None and source not in gathering.offers:
                self._queue.append((source, SumRequest(gathering.round, hop)))
        gathering.num_repeats += 1
        gathering.repeats_at = now + self.config.offer_retry.delay(gathering.num_repeats, self._rng)

    def _close_round_if_ready(self, now: float) -> None:
        if not self.has_hops:
            super()._close_round_if_ready(now)
            return
        if self.phase is not Phase.GATHERING:
            return
        self._catch_up_if_behind(now)
        gathering, config, due = self._gathering, self.config, self._due_parts()
        if now >= gathering.repeats_at:
            self._repeat_requests(now)
        if not gathering.sources:  # later hops save a round trip, and their transfers start early
            for hop, part in self._open_parts():
                self._waits_for(part, hop, now)
        waits = [self._waits_for(part, hop, now) for hop, part in due]
        if not gathering.sources:  # an isolated device must not run ahead
            waits.append(gathering.began_at + config.deadline_s)
        last_hop, _ = due[-1]
        ends_at = gathering.began_at + config.max_wait_s + (last_hop + 1) * config.deadline_s
        if ends_at <= now:  # a large model on a slow line would always be late
            ends_at = self._feeds.awaited_until() or now
        waits = [until for until in waits if until > now]
        if waits and now < ends_at:
            self.closes_at = min(*waits, ends_at, gathering.repeats_at)
        else:
            self._close_hop(due, now)

    def _close_hop(self, due: list[tuple[int, Part[PeerId]]], now: float) -> None:
        slots = self._added(due, now)
        if self._is_catching_up and not slots:  # the old model must not enter a later round
            self._gathering.round = self.round
            self._next_round = self._schedule.after(self.round)
        elif self._is_catching_up or self.hop == len(self.plan.hops) - 1:
            self._next_round = self._following_round(now)
        else:
            self._next_round = self.round
        self._counts.rounds_skipped += max(0, self._next_round - self.round - 1)
        self._gathering.num_repeats = 0
        self._gathering.repeats_at = now + self.config.offer_retry.base_s
        self._inbox.pin(slots)
        self._drop_due()
        self.phase = Phase.MIXING
        self.closes_at = None
        self.events.append(RoundReady(self.round, self._next_round, slots, len(due), len(slots) == len(due)))

    def _added(self, due: list[tuple[int, Part[PeerId]]], now: float) -> tuple[MixSlot, ...]:
        """Add the sums that have arrived to the local weight, and return them with their shares."""
        gathering = self._gathering
        most_of_one = self._site().cap or 1.0
        weights: dict[PeerId, float] = {}
        for _, part in due:
            source = gathering.sources.get(part)
            if source is None or not self._has_arrived(source):
                self.missing.update(part.members)
                continue
            offer = gathering.offers[source]
            weights[source] = min(offer.weight, most_of_one * len(part.places))
            self.missing.update(offer.missing)
        gathering.weight += sum(weights.values())
        slots = []
        for source, weight in weights.items():
            offer = gathering.offers[source]
            share = weight / gathering.weight if gathering.weight else 1 / len(weights)
            age_s = now - self._inbox.entries[source].offered_at
            slots.append(MixSlot(source, offer.manifest, 0, age_s, Summand(offer.hop, share)))
        return tuple(slots)
