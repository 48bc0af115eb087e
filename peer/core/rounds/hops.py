"""Gossip steps in which every member gets the mean of all models, in several hops (`topology.families.hops`).

    local steps ─▶ publish ─▶ gather ─▶ mix ─▶ publish ─▶ gather ─▶ mix ─▶ ... ─▶ next round
                   └─────── hop 0 ───────┘     └─────── hop 1 ───────┘

With hops, a round has one gossip step. A *sum* is the snapshot of one hop: the mean of some members' models, with their
total weight. A swarm that is small enough for one hop exchanges as `ExchangeCore` does. In a larger one, a device
requests the sum of each part:

    device ──SumRequest──▶ source      for all hops at once, after the local steps; repeated until it is answered
           ◀──SumOffer───              when the source has that sum; the file is fetched like any snapshot
           ◀──NoSum──────              if it never will; the device then tries another member of that part

A source serves any linked peer, and a hop waits only for earlier hops. So different member lists cannot block a round.
They can make a model count twice or not at all in that round, and the result is still a mean of the round's models.

A hop waits for a source that reports work, as in `stragglers.py`. A late model is never mixed.
Members must therefore agree on the round. A device that drops its model (`attendance.py`) fetches all sums of the
others' round, and takes their mean. One that keeps its model ends its round, and continues with their number.

A *leaf* sends its model to its host in hop 0, and fetches the mean in the last one. A standby requests that model too.
The leaf serves only one of the two, so the model counts once, even if the host has failed.

`gathering.py` decides on each hop, and `sums.py` answers requests. `HopCore` connects them to the phases and the file
transfers of `ExchangeCore`.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Protocol

from aggregation.sites import Weighting
from peer.core.messages import (
    MAX_MISSING,
    MAX_TRANSFER_S,
    Arrival,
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
from peer.core.rounds.attendance import CatchUp, Lead, Members, lead_in_sites
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.feeds import FeedState
from peer.core.rounds.gathering import Gathering, Sources
from peer.core.rounds.snapshots import ExchangeConfig, RoundReady
from peer.core.rounds.sums import MAX_WEIGHT, LocalSums
from peer.core.timers import UniformSource
from topology.families.hops import HopPlan


class TransferMeter(Protocol):
    """Takes the time of each transfer, as if it had been alone on the local line."""

    def note_transfer(self, took_s: float, *, is_upload: bool) -> None: ...


class HopCore(ExchangeCore):
    """An `ExchangeCore` whose caller uses `set_plan` instead of `set_neighbours`.

    A `RoundReady` that `has_more_hops` ends only a hop. The caller then mixes, and publishes again without local steps.
    `site()` returns how this site counts, and `rows()` the known sizes of all sites. `meter` gets the
    times of the transfers, and all members must then know the message `Arrival`.
    """

    def __init__(
        self,
        config: ExchangeConfig,
        *,
        first_gossip_step: int,
        is_authentic: Callable[[Manifest, PeerId], bool],
        rng: UniformSource,
        site: Callable[[], Weighting],
        rows: Callable[[], Mapping[PeerId, int]] = dict,
        meter: TransferMeter | None = None,
        lead: Lead = lead_in_sites,
        members: Members = lambda: None,
    ) -> None:
        config = replace(config, in_step=True, weighs_sides=True)  # a complete graph must give all the same mean too
        super().__init__(
            config, first_gossip_step=first_gossip_step, is_authentic=is_authentic, rng=rng, lead=lead, members=members
        )
        self.plan: HopPlan[PeerId] = HopPlan()  # of the current round
        self._next_plan = self.plan
        self._site = site
        self._meter = meter
        self._passed_over: PeerId | None = None
        self._catch_up: CatchUp | None = None  # that the present gathering serves
        self._served_in = -1  # the last gossip step whose local sum was offered to another member
        self._informed: set[PeerId] = set()  # the linked peers that get reports of work
        self._sums = LocalSums()
        self._sources = Sources(config, self.delivery, self.stragglers, self._request, rows, rng)
        self._gathering = Gathering(self._sources, self.plan, first_gossip_step, 0.0, 0.0)

    @property
    def has_hops(self) -> bool:
        """Whether the current round has more than one hop."""
        return len(self.plan.hops) > 1

    @property
    def missing(self) -> set[PeerId]:
        """The members whose models the local sum lacks."""
        return self._gathering.missing

    @property
    def senders(self) -> tuple[PeerId, ...]:
        if not self.has_hops:
            return self.neighbours
        return tuple(
            peer for peer in self._gathering.offers if peer in self.delivery.linked and peer in self.neighbours
        )

    @property
    def num_kept(self) -> int:
        return super().num_kept + len(self.plan.hops) - 1

    @property
    def reports_work(self) -> bool:
        return self.has_hops or super().reports_work

    def set_plan(self, plan: HopPlan[PeerId], now: float) -> None:
        """Follow a new member list. A round with several hops keeps the plan with which it began."""
        self._sources.expect_links(plan.neighbours, self._next_plan.neighbours, now)
        self._next_plan = plan
        is_between_rounds = self.phase in (Phase.TRAINING, Phase.DONE) and not self.hop
        if is_between_rounds or len(plan.hops) == len(self.plan.hops) == 1:
            self._follow_plan(now)
        elif self.phase is Phase.GATHERING and not self.has_hops:  # its neighbours no longer offer their models
            self._follow_plan(now)
            self._begin_gathering(self.gossip_step, self._gathering.weight, now)
            self.close_if_ready(now)

    def report_receivers(self) -> set[PeerId]:
        """Leave out spare links. A peer that got one report gets all, because an old one would look like a lag."""
        partners = (*self.neighbours, *self._next_plan.neighbours, *self.stragglers.reports)
        self._informed |= self.delivery.linked.intersection(partners) if self.has_hops else self.delivery.linked
        return self._informed

    def _follow_plan(self, now: float) -> None:
        self.plan = self._next_plan
        neighbours = self.plan.neighbours
        if not self.has_hops:
            self.set_neighbours(neighbours, now)
            return
        self.delivery.set_receivers((), now, from_next=True)
        self.delivery.set_neighbours(neighbours, self.gossip_step, self.gossip_step, now)

    def link_up(self, peer: PeerId, now: float) -> None:
        self._sources.link_up(peer)
        self._gathering.link_up(peer, now)
        super().link_up(peer, now)
        self.close_if_ready(now)

    def link_down(self, peer: PeerId, now: float) -> None:
        self._sums.waiting.pop(peer, None)
        self._informed.discard(peer)
        super().link_down(peer, now)

    def publish(self, manifest: Manifest, now: float, *, is_alone: bool = False) -> None:
        """Offer the result of the local steps or of the last hop, and gather the next one."""
        self.require_phase(Phase.TRAINING, "publish")
        self._sums.make_room(self.num_kept)  # before a new plan changes that number
        if not self.hop:
            self._follow_plan(now)
            if self.plan.hosts:
                self._choose_host()
            weight = self._site().counted(manifest.samples)
            self._begin_gathering(self.gossip_step, weight, now)
        weight = min(self._gathering.weight, MAX_WEIGHT)
        offer = SumOffer(manifest, self.hop, weight, tuple(sorted(self.missing)[:MAX_MISSING]))
        self.hop = self.plan.first_from(self.hop)
        self._sums.add(offer, self.hop)
        self._answer_requests()
        if self.has_hops:
            self.delivery.offers.withdraw()  # sums displace the snapshots of the last complete graph
            self.phase = Phase.GATHERING
            self.close_if_ready(now)
        else:
            super().publish(manifest, now, is_alone=is_alone)

    def publish_final(self, manifest: Manifest, now: float) -> None:
        self._sums.make_room(self.num_kept)
        self._follow_plan(now)
        super().publish_final(manifest, now)
        self._sums.final = manifest
        self._answer_requests()

    def mixed(self) -> None:
        gossip_step = self.gossip_step
        super().mixed()
        self.hop = self.hop + 1 if self.gossip_step == gossip_step else 0
        if not self.hop:  # within a round, only `publish` changes an answer
            self._answer_requests()

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if isinstance(message, Working):
            self._receive_report(message, sender, now)
        elif isinstance(message, SumRequest):
            self._note_request(message, sender)
        elif isinstance(message, SumOffer):
            self._receive_sum(message, sender, now)
        elif isinstance(message, NoSum):
            self.stragglers.note_report(sender, message.own_round, now)
            if message.round == self._gathering.gossip_step and sender in self.delivery.linked:
                self._gathering.failed.add(sender)
            self.close_if_ready(now)
        elif isinstance(message, Arrival):
            if self._meter is not None and sender in self.plan.neighbours:
                self._meter.note_transfer(message.took_s / self._num_sharing(sender), is_upload=True)
        elif isinstance(message, FileRequest):
            self.delivery.serve(message, sender, self._sums.manifest_of(message.sha256))
        elif isinstance(message, FileHeader):
            self._receive_file(message, sender, now)
        else:
            super().receive_message(message, sender, now)
            if isinstance(message, Offer) and self.has_hops:  # its author knows fewer members, and expects an offer
                request = SumRequest(message.manifest.round, 0)
                is_outdated = isinstance(self._answer(request, sender), NoSum)
                self._note_request(SumRequest(self.gossip_step, 0) if is_outdated else request, sender)

    def _receive_report(self, report: Working, sender: PeerId, now: float) -> None:
        self.note_report(sender, report.round, now)
        if (
            self.phase is Phase.GATHERING
            and self.has_hops
            and not 0 <= report.round - self.gossip_step <= bool(self.hop)
        ):
            self.close_if_ready(now)

    def gossip_step_of(self, peer: PeerId) -> int:
        report = self.stragglers.reports.get(peer) if self.has_hops else None  # a sum arrives only after a request
        return super().gossip_step_of(peer) if report is None else report.gossip_step

    def is_awaited(self) -> bool:
        return bool(self._sums.waiting) or super().is_awaited()

    def awaited(self, now: float) -> list[PeerId]:
        if not self.has_hops:
            return super().awaited(now)
        return self._gathering.awaited(self.hop, now) if self.phase is Phase.GATHERING else []

    def lacking(self) -> list[PeerId]:
        return self._gathering.lacking(self.hop) if self.has_hops else super().lacking()

    # Serving ---------------------------------------------------------------------------------------------------------

    def _note_request(self, request: SumRequest, sender: PeerId) -> None:
        self._sums.waiting.pop(sender, None)
        if sender in self.delivery.linked:
            self._informed.add(sender)
        if (answer := self._answer(request, sender)) is not None:
            self.delivery.send(sender, answer)
            if isinstance(answer, SumOffer):
                self.delivery.counts.offers_sent += 1
                self._served_in = max(self._served_in, answer.manifest.round)
        elif sender in self.delivery.linked:
            self._sums.waiting[sender] = request

    def _answer_requests(self) -> None:
        for peer, request in list(self._sums.waiting.items()):
            self._note_request(request, peer)

    def _answer(self, request: SumRequest, sender: PeerId) -> SumOffer | NoSum | None:
        first_open = self._gathering.gossip_step + 1 if self._is_catching_up else self.gossip_step
        answer = self._sums.answer(request, self.gossip_step, first_open)
        is_withheld = self.plan.hosts and (request.hop or sender == self._passed_over)  # a leaf has only its model
        if is_withheld and isinstance(answer, SumOffer) and self._sums.final is None:
            return NoSum(request.round, self.gossip_step)
        return answer

    def _choose_host(self) -> None:
        """Decide whether the host or the standby of this leaf goes without the model of this round."""
        host, standby = self.plan.hosts
        self._passed_over = host if self.stragglers.works(standby) and not self.stragglers.works(host) else standby

    # Catching up -----------------------------------------------------------------------------------------------------

    @property
    def _is_catching_up(self) -> bool:
        return self._gathering.gossip_step > self.gossip_step

    def _next_catch_up(self, now: float) -> CatchUp | None:
        """Return how to catch up, if other peers are ahead of the present gathering."""
        current = max(self.gossip_step, self._gathering.gossip_step)
        has_served = self.hop > 0 or self._served_in == self.gossip_step or bool(self.needed)  # perhaps before a crash
        in_reach = current + (has_served or self._is_catching_up)  # others may end this round first
        if self.stragglers.latest <= in_reach:
            return None
        return self.attendance.catch_up(self.gossip_step, self.stragglers.reported_steps(now), in_reach)

    def _catch_up_if_behind(self, now: float) -> None:
        if (catch_up := self._next_catch_up(now)) is not None and not catch_up.keeps_model:
            self._catch_up = catch_up
            self._begin_gathering(catch_up.gossip_step, 0.0, now)
            self._answer_requests()

    def _following_step(self, now: float) -> int:
        """Return the highest number of a running peer. No limited rounds are skipped for another side."""
        reported = self.stragglers.reported_steps(now)
        may_skip = not self.config.total_rounds or self._is_catching_up or not self.attendance.has_mixed
        steps = [step for peer, step in reported.items() if may_skip or peer in self.attendance.mates]
        running = (step for step in steps if not self.schedule.is_over(step))
        return max(self.schedule.after(self._gathering.gossip_step), max(running, default=0))

    # Gathering -------------------------------------------------------------------------------------------------------

    def _begin_gathering(self, gossip_step: int, weight: float, now: float) -> None:
        """Gather the sums of `gossip_step`. If that is a later one, this device catches up."""
        self.stragglers.begin(weight, now)
        catches_up = gossip_step > self.gossip_step
        self._gathering = Gathering(self._sources, self.plan, gossip_step, weight, now, catches_up=catches_up)

    def _request(self, source: PeerId, request: SumRequest, now: float) -> None:
        if source not in self.neighbours:
            neighbours = tuple(sorted((*self.neighbours, source)))
            self.delivery.set_neighbours(neighbours, self.gossip_step, request.round, now)
        self.delivery.send(source, request)

    def _receive_sum(self, offer: SumOffer, sender: PeerId, now: float) -> None:
        gathering, gossip_step = self._gathering, offer.manifest.round
        if gossip_step < gathering.gossip_step or gathering.is_surplus(sender):
            return
        self.delivery.feeds.receive_offer(offer.manifest, sender, now)
        if gathering.note_offer(offer, sender):
            if gossip_step > gathering.gossip_step:
                self.stragglers.note_report(sender, gossip_step, now)
            elif self.delivery.feeds.is_fetching(sender):
                return
            self.close_if_ready(now)

    def _receive_file(self, header: FileHeader, sender: PeerId, now: float) -> None:
        feed = self.delivery.feeds.of.get(sender)
        was_wanted = feed is not None and feed.state is FeedState.WANTED
        super().receive_message(header, sender, now)
        if self._meter is not None and feed is not None and was_wanted and feed.state is FeedState.CHECKING:
            to_whole = max(1.0, self.config.whole_bytes / max(1, header.size_bytes))
            took_s = min((now - feed.current_at) * to_whole, MAX_TRANSFER_S)
            self._meter.note_transfer(took_s / self._num_sharing(sender), is_upload=False)
            self.delivery.send(sender, Arrival(took_s))

    def _num_sharing(self, peer: PeerId) -> int:
        """Return the number of transfers that share the local line with one to or from `peer`."""
        hop = next((hop for hop in self.plan.hops if any(peer in part.sources for part in hop)), ())
        return max(1, sum(not part.is_optional for part in hop))

    def close_if_ready(self, now: float) -> None:
        if not self.has_hops:
            super().close_if_ready(now)
        elif self.phase is Phase.GATHERING:
            self._catch_up_if_behind(now)
            self.closes_at = self._gathering.closes_at(self.hop, now)
            if self.closes_at <= now:
                self._close_hop(now)

    def _close_hop(self, now: float) -> None:
        gathering = self._gathering
        num_due = gathering.num_expected(self.hop)
        slots = gathering.close(self.hop, self._site().cap or 1.0, now)
        has_more_hops = not self._is_catching_up and self.hop < len(self.plan.hops) - 1
        if has_more_hops:
            next_gossip_step = self.gossip_step
        elif self._is_catching_up and not slots:  # the old model must not enter a later round
            gathering.gossip_step = self.gossip_step
            next_gossip_step = self.schedule.after(self.gossip_step)
        else:
            next_gossip_step = self._following_step(now)
        self.delivery.counts.rounds_skipped += max(0, next_gossip_step - self.gossip_step - 1)
        if not has_more_hops:
            self._note_round(now)
        is_complete, keeps_model = len(slots) == num_due, not self._is_catching_up
        self.begin_mixing(
            RoundReady(self.gossip_step, next_gossip_step, slots, num_due, is_complete, has_more_hops, keeps_model)
        )

    def _note_round(self, now: float) -> None:
        catch_up = self._catch_up if self._is_catching_up else self._next_catch_up(now)
        online = self.members()
        sites = set(self.neighbours) if online is None else online & set(self.plan.members)
        unlinked = set(self.neighbours) - self.delivery.linked
        absent = self.missing if self.stragglers.are_hops_exact else self.missing & unlinked  # late sums are usual
        self.note_attendance(sites - absent, absent, catch_up)
