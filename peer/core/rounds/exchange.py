"""The exchange core: sends this device's snapshots, fetches those of its neighbours, and decides when to mix.

A snapshot is the model file of one round. Each device counts its rounds separately. A round has three phases:

    TRAINING ──publish──▶ GATHERING ──quorum or deadline──▶ MIXING ──mixed──▶ TRAINING (next round) ... DONE

    author  ─────Offer────▶  receiver   repeated until acknowledged (`snapshots.Offers`)
            ◀─FileRequest──             or `OfferAck`, if the receiver does not want it at once (`feeds.SnapshotFeeds`)
            ──FileHeader──▶             and the file, which the caller checks and `snapshots.SnapshotInbox` stores

The core does no I/O. Its caller, the daemon or the simulator, drives it through the methods of `interface.Core`.

*Graph.* The device fetches from its `neighbours` and offers to its `receivers`. The two sets differ only in a directed
graph. A sender does not wait for its receivers there, so it keeps `kept_snapshots` rounds available. If the graph
changes with the round, it also repeats the offers that other peers may have lost (`OwedOffers`).

*End of a round.* A neighbour is *fresh* if its newest snapshot is from the local round or a later one. The round closes
when a quorum of the linked neighbours is fresh, or at the deadline. Snapshots up to `max_age_rounds` old are mixed too
(delivery LATEST). The weight of a missing snapshot goes to the local model. Special cases:

- A device without a linked neighbour waits for the deadline, so that it does not run ahead while isolated.
- A device that is *alone* (`early_stopping.IsolationDetector`) does not wait, except to save rounds for later members
  (`may_skip_deadline`).
- A device does not wait if it has links but this round's graph gives it no sender.
- A device with nothing to mix at the deadline waits for the first running download. Otherwise a large model on a slow
  line would always be late.
- With `max_wait_s` or `counts_rows`, `stragglers.Stragglers` decides on the quorum and extends the deadline.
- With `in_step`, the neighbour's snapshot of this round is mixed even if a newer one has arrived. Some methods diverge
  unless both ends of an edge mix the same pair of models.

*Numbering.* `round` counts exchanges, here and in manifests. `snapshots.ExchangeSchedule` maps them to rounds of the
method. In a round without an exchange, the caller calls `rest` instead of `publish`. The core still accepts offers.

*Cost.* A message or timer costs O(log neighbours), because counts are updated incrementally and timers are in a heap.
Linear work happens only once per round or when the neighbours change (`benchmarks/core_events.py`). `Stragglers` costs
O(neighbours) for each message.

Invariants (tests/core/rounds/test_exchange_properties.py):

- Each `seq` is admitted at most once, in increasing order. The inbox has at most one snapshot per neighbour.
- At most `max_requests` requests are open, and every incremental count equals a recount.
- Rounds only increase. Each ends by its deadline, by `max_wait_s` or with its open requests, despite any faults.

The simulator has a C version of this core, `netsim/virtual/native/exchange.c`. Both must make the same decisions.
The C version has no `Stragglers`.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from heapq import heappop
from operator import attrgetter

from peer.core.interface import Misbehaved
from peer.core.messages import (
    Digest,
    FileHeader,
    FileRefused,
    FileRequest,
    Manifest,
    Message,
    Offer,
    OfferAck,
    PeerId,
    SumMessage,
    Working,
)
from peer.core.rounds.feeds import SnapshotFeed, SnapshotFeeds
from peer.core.rounds.snapshots import (
    ExchangeConfig,
    ExchangeCounts,
    ExchangeEvent,
    ExchangeSchedule,
    InboxEntry,
    MixSlot,
    ModelDropped,
    Offers,
    OfferState,
    RoundReady,
    SnapshotInbox,
)
from peer.core.rounds.stragglers import Stragglers
from peer.core.timers import Timers, UniformSource


class Phase(enum.Enum):
    """The phase of the current round."""

    TRAINING = "training"
    GATHERING = "gathering"
    MIXING = "mixing"
    DONE = "done"


# Globals are faster to look up than attributes of a class.
_TRAINING, _GATHERING, _MIXING, _DONE = Phase
_peer = attrgetter("peer")

DRIFT_ROUNDS = 8  # rounds by which devices may drift apart if they exchange only occasionally
MAX_LOST = 4096  # peers whose lost link is remembered


class OwedOffers:
    """Offers to peers that are not receivers of this round, but may be waiting for this device in an earlier one.

    A former receiver is owed an offer until it acknowledges one. So is a peer that reconnects, because it has lost its
    offer and its download with the link. Both are offered the newest snapshot, with backoff, for `DRIFT_ROUNDS` rounds.

    Publishing offers them nothing. An acknowledgement is usually just under way, and that peer would fetch two models.
    """

    __slots__ = ("_lost", "_since", "of")

    def __init__(self) -> None:
        self.of: dict[PeerId, OfferState] = {}
        self._since: dict[PeerId, int] = {}
        self._lost: dict[PeerId, None] = {}  # oldest first

    def add(self, receiver: OfferState, gossip_step: int) -> OfferState:
        self._forget(receiver.peer)
        self.of[receiver.peer] = receiver
        self._since[receiver.peer] = gossip_step
        return receiver

    def expire(self, gossip_step: int) -> None:
        for peer in [peer for peer, since in self._since.items() if gossip_step - since >= DRIFT_ROUNDS]:
            self._forget(peer)

    def acknowledged(self, peer: PeerId, seq: int, *, by_want: bool = False) -> None:
        """Stop offering to `peer` if `seq` is the owed snapshot or a later one.

        `snapshots.Offers` explains `FileRequest`.
        """
        receiver = self.of.get(peer)
        if receiver is not None and seq > receiver.after_seq and (receiver.want_counts or not by_want):
            self._forget(peer)

    def link_down(self, peer: PeerId) -> None:
        self._forget(peer)
        self._lost[peer] = None
        if len(self._lost) > MAX_LOST:
            del self._lost[next(iter(self._lost))]

    def link_up(self, peer: PeerId) -> bool:
        """Return whether `peer` was owed an offer or had lost its link."""
        is_owed = peer in self.of or peer in self._lost
        self._lost.pop(peer, None)
        return is_owed

    def _forget(self, peer: PeerId) -> None:
        if peer in self.of:
            self.of.pop(peer).timer = None
            del self._since[peer]


class ExchangeCore:
    """Runs rounds over a changing set of neighbours.

    `is_authentic(manifest, sender)` is a pure function that checks that `sender` is the author and has signed the
    manifest. `rng` adds jitter to retries and picks the first request ids.
    """

    __slots__ = (
        "_counts",
        "_deadline",
        "_feeds",
        "_inbox",
        "_is_left_out",
        "_linked",
        "_next_gossip_step",
        "_num_fresh",
        "_num_linked",
        "_num_needed",
        "_offers",
        "_owed",
        "_queue",
        "_schedule",
        "_seq",
        "_stragglers",
        "_timers",
        "closes_at",
        "config",
        "events",
        "gossip_step",
        "hop",
        "neighbours",
        "phase",
    )

    def __init__(
        self,
        config: ExchangeConfig,
        *,
        first_gossip_step: int,
        is_authentic: Callable[[Manifest, PeerId], bool],
        rng: UniformSource,
    ) -> None:
        self.config = config
        self.gossip_step = first_gossip_step
        self.hop = 0  # only `hops.HopCore` has more than one in an exchange
        self._schedule = ExchangeSchedule(config)
        self.phase = Phase.DONE if self._schedule.is_over(first_gossip_step) else Phase.TRAINING
        self.neighbours: tuple[PeerId, ...] = ()
        self._counts = ExchangeCounts()
        self._linked: set[PeerId] = set()
        self._timers: Timers[SnapshotFeed | OfferState] = Timers()
        self._feeds = SnapshotFeeds(
            config,
            is_authentic=is_authentic,
            rng=rng,
            linked=self._linked,
            timers=self._timers,
            counts=self._counts,
        )
        self._feeds.is_closed = self.phase is _DONE
        self._num_linked = 0  # linked neighbours
        self._num_fresh = 0  # linked neighbours that are fresh
        self._is_left_out = False  # this round's graph gives the device no sender
        self._num_needed = 1  # fresh neighbours that make a quorum
        self._inbox = SnapshotInbox()
        has_stragglers = config.max_wait_s or config.counts_rows
        self._stragglers = Stragglers(config, self._feeds.of, self._inbox, self._linked) if has_stragglers else None
        self._offers = Offers(config.offer_retry, rng, self._timers, kept=config.kept_snapshots)
        self._owed: OwedOffers | None = None  # only if the graph changes with the round
        self._seq: int | None = None  # of the last round's snapshot
        self._deadline = math.inf
        self.closes_at: float | None = None  # while GATHERING: the deadline, or later if there is nothing to mix
        self._next_gossip_step = first_gossip_step
        self._queue = self._feeds.queue  # shared with the feeds, like `events`
        self.events = self._feeds.events  # public, so that a fast caller can test it without `next_event`

    @property
    def counters(self) -> Counter[str]:
        return self._counts.as_counter()

    @property
    def receivers(self) -> tuple[PeerId, ...]:
        return self._offers.receivers()

    @property
    def senders(self) -> tuple[PeerId, ...]:
        """The neighbours whose snapshots a round fetches."""
        return self.neighbours

    @property
    def num_kept(self) -> int:
        """The number of the newest local snapshots that other peers may request."""
        return self.config.kept_snapshots

    @property
    def reports_work(self) -> bool:
        return self.config.max_wait_s > 0

    @property
    def is_merging(self) -> bool:
        return self._schedule.is_merging(self.gossip_step)

    @property
    def round(self) -> int:
        return self._schedule.round_of(self.gossip_step)

    @property
    def has_local_steps(self) -> bool:
        return not self.hop and self._schedule.has_local_steps(self.gossip_step)

    @property
    def has_local_steps_next(self) -> bool:
        """Whether local steps follow this exchange."""
        return self._schedule.has_local_steps(self.gossip_step + 1)

    @property
    def skips_exchange(self) -> bool:
        return self._schedule.skips_exchange(self.gossip_step)

    def skips_exchange_in(self, gossip_step: int) -> bool:
        """Return whether the schedule has no exchange in `round`."""
        return self._schedule.skips_exchange(gossip_step)

    # Calls from the daemon or simulator ------------------------------------------------------------------------------

    def set_neighbours(
        self, neighbours: Iterable[PeerId], now: float, receivers: Iterable[PeerId] | None = None
    ) -> None:
        """Replace the neighbours and the receivers. By default, the neighbours are also the receivers.

        Without `receivers`, a new neighbour is offered the current snapshot at once. With `receivers`, the graph is
        valid for one round, and the caller sets it before `publish`. The current snapshot belongs to the previous round
        during TRAINING, so a new receiver gets only the next one.

        The snapshot of a removed neighbour is not mixed. Its newest offer is kept (`feeds.NonNeighbours`), and is
        requested again if the peer becomes a neighbour again. With `receivers`, an offer that is too old to mix is not
        requested.
        """
        wanted = tuple(sorted(set(neighbours)))
        if wanted != self.neighbours:
            steps = self.config.gossip_steps
            oldest_to_mix = (self.gossip_step // steps - self.config.max_age_rounds) * steps
            self._replace_neighbours(wanted, now, 0 if receivers is None else oldest_to_mix)
        self._is_left_out = receivers is not None and not wanted
        if not wanted:
            self._set_quorum()
        targets = wanted if receivers is None else tuple(sorted(set(receivers)))
        if receivers is not None:
            self._owe_offers(targets, now)
        if targets != self._offers.receivers():
            from_next = receivers is not None and self.phase is _TRAINING
            self._send_offers(self._offers.set_receivers(targets, self._linked, now, from_next=from_next))
        self._close_round_if_ready(now)

    def _owe_offers(self, targets: tuple[PeerId, ...], now: float) -> None:
        """Keep offering to the receivers that `targets` replace before they have acknowledged."""
        owed = self._owed = self._owed or OwedOffers()
        owed.expire(self.gossip_step)
        if self._seq is None:
            return
        for peer in self._offers.receivers():
            if peer not in targets and not self._offers.has_seen_offer(peer):
                is_linked = peer in self._linked
                receiver = OfferState(peer, self._seq - 1, is_linked, want_counts=is_linked, attempts=1)
                owed.add(receiver, self.gossip_step)
                if is_linked:
                    self._timers.set(receiver, now + self.config.offer_retry.base_s)

    def _replace_neighbours(self, wanted: tuple[PeerId, ...], now: float, oldest_gossip_step: int) -> None:
        feeds = self._feeds
        for peer in sorted(feeds.of.keys() - set(wanted)):
            entry = self._inbox.get(peer)
            feeds.close(peer, entry.manifest if entry is not None else None, self.gossip_step)
            if entry is not None:
                self._inbox.remove(peer)
                self._drop(peer, entry.manifest)
            if (due := self._inbox.due.pop(peer, None)) is not None:
                self._drop(peer, due.manifest)
        self.neighbours = wanted
        for peer in wanted:
            if peer not in feeds.of:
                feeds.open(peer, now, oldest_gossip_step)
        feeds.grant_requests(now)
        self._count_links()

    def link_up(self, peer: PeerId, now: float) -> None:
        """Record that `peer` is linked, and offer it the current snapshot if it is a receiver or is owed an offer."""
        was_linked = peer in self._linked
        if not was_linked:
            self._linked.add(peer)
            if peer in self._feeds.of:
                self._link_changed(peer, +1)
            elif self._is_left_out:
                self._set_quorum()
                self._close_round_if_ready(now)
        self._send_offers(self._offers.link_up(peer, now))
        if self._owed is not None:
            is_owed = self._owed.link_up(peer) or was_linked
            if is_owed and self._seq is not None and peer not in self.receivers:
                receiver = self._owed.add(OfferState(peer, self._seq - 1, is_linked=True), self.gossip_step)
                self._send_offers([self._offers.send_offer(receiver, now)])

    def link_down(self, peer: PeerId, now: float) -> None:
        """Record that the link to `peer` is lost. No round waits for the peer until it reconnects."""
        if peer in self._linked:
            self._linked.discard(peer)
            if peer in self._feeds.of:
                self._link_changed(peer, -1)
            elif self._is_left_out:
                self._set_quorum()
        self._offers.link_down(peer)
        if self._owed is not None:
            self._owed.link_down(peer)
        if self._stragglers is not None:
            self._stragglers.link_down(peer)
        self._feeds.link_down(peer, now)
        self._close_round_if_ready(now)

    def report_work(self) -> None:
        """Ask the linked peers to wait for this device. Call it when a round begins, then every `report_every_s`."""
        if self.reports_work and self.phase is not _DONE:
            report = Working(self.gossip_step)
            self._queue += [(peer, report) for peer in sorted(self._reported_to())]

    def _reported_to(self) -> set[PeerId]:
        return self._linked

    def publish(self, manifest: Manifest, now: float, *, is_alone: bool = False) -> None:
        """Offer the result of this round's training and start gathering. The phase must be TRAINING.

        `is_alone` means that no other member can send a model soon.
        """
        if self.phase is not _TRAINING:
            raise ValueError(f"publish in phase {self.phase.value}")
        self._send_offers(self._offers.publish(manifest, now))
        self._seq = manifest.seq
        self.phase = _GATHERING
        self._deadline = self.closes_at = now + self.config.deadline_s / self.config.gossip_steps
        if self._stragglers is not None:
            self._stragglers.begin(manifest.samples, now)
        if is_alone and not self.neighbours and self._schedule.may_skip_deadline(self.gossip_step):
            self._close_round((), met_quorum=True)
        else:
            self._close_round_if_ready(now)

    def rest(self) -> None:
        """Close a round that has no exchange, with nothing to mix. The phase must be TRAINING."""
        if self.phase is not _TRAINING:
            raise ValueError(f"rest in phase {self.phase.value}")
        self._begin_mixing(RoundReady(self.gossip_step, self.gossip_step + 1, (), 0, met_quorum=True))

    def publish_final(self, manifest: Manifest, now: float) -> None:
        """Offer the final model, so that late devices can catch up. The phase must be DONE."""
        if self.phase is not _DONE:
            raise ValueError(f"publish_final in phase {self.phase.value}")
        self._send_offers(self._offers.publish(manifest, now))

    def fetch_failed(self, peer: PeerId, request_id: int, now: float) -> None:
        """Report a broken, rejected or stalled request. It is retried after a pause."""
        self._feeds.fetch_failed(peer, request_id, now)
        self._close_round_if_ready(now)

    def checked(self, peer: PeerId, manifest: Manifest, reason: str, now: float) -> None:
        """Answer a `CheckModel` event. An empty `reason` admits the snapshot. Any other reports its author."""
        feed = self._feeds.checking(peer, manifest)
        if feed is not None and not reason:
            self._admit(feed, manifest)
            self._feeds.passed(feed, manifest.seq, now)
            if self.phase is _GATHERING:
                self._close_round_if_ready(now)
            return
        if feed is not None:
            self._counts.models_refused += 1
            self.events.append(Misbehaved(peer, reason))
        self.abandon(peer, manifest, now)

    def abandon(self, peer: PeerId, manifest: Manifest, now: float) -> None:
        """Drop a snapshot unchecked, for example because too many await a check. Its author is not reported."""
        feed = self._feeds.checking(peer, manifest)
        if feed is not None:
            self._feeds.rejected(feed, manifest.seq, now)
        self._drop(peer, manifest)
        self._close_round_if_ready(now)

    def _admit(self, feed: SnapshotFeed, manifest: Manifest) -> None:
        peer = feed.peer
        self._counts.models_admitted += 1
        before = self._inbox.get(peer)
        old = self._inbox.put(peer, InboxEntry(manifest, feed.current_at))
        if peer in self._linked:
            self._num_fresh += manifest.round >= self.gossip_step
            if old is not None:
                self._num_fresh -= old.round >= self.gossip_step
        if before is not None and self.config.in_step and self._is_due(before.manifest.round, manifest.round):
            replaced = self._inbox.due.get(peer)
            self._inbox.due[peer] = before
            before = replaced
        if before is not None:
            self._drop(peer, before.manifest)

    def _is_due(self, gossip_step: int, newer: int) -> bool:
        """Return whether a snapshot of `round` is the next to mix, although one of `newer_round` replaces it."""
        next_to_close = self._next_gossip_step if self.phase is _MIXING else self.gossip_step
        return next_to_close == gossip_step < newer and not self._schedule.is_over(gossip_step)

    def mixed(self) -> None:
        """Answer a `RoundReady` event and start the next round. The phase must be MIXING."""
        if self.phase is not _MIXING:
            raise ValueError(f"mixed in phase {self.phase.value}")
        self.gossip_step = self._next_gossip_step
        self.events += [ModelDropped(manifest) for manifest in self._inbox.unpin()]
        self._count_fresh()
        self._feeds.is_closed = self._schedule.is_over(self.gossip_step)
        self.phase = _DONE if self._feeds.is_closed else _TRAINING

    # The `Core` interface --------------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Handle a message from an authenticated sender. No content makes this raise."""
        kind = type(message)
        if kind is FileHeader:
            self._feeds.receive_model(message, sender, now)  # type: ignore[arg-type]  # mypy does not narrow by `kind`
        elif kind is FileRequest:
            self._receive_want(message, sender)  # type: ignore[arg-type]  # ditto
        elif kind is Offer:
            self._feeds.receive_offer(message.manifest, sender, now)  # type: ignore[attr-defined]  # ditto
        elif kind is OfferAck:
            self._offers.seen(sender, message.seq)  # type: ignore[attr-defined]  # ditto
            if self._owed is not None:
                self._owed.acknowledged(sender, message.seq)  # type: ignore[attr-defined]  # ditto
        elif kind is FileRefused:
            self._counts.requests_refused += 1
            self._feeds.fetch_failed(sender, message.request_id, now)  # type: ignore[attr-defined]  # ditto
        elif kind is Working:
            if self._stragglers is not None:  # otherwise the sender has switched to new settings first
                self._stragglers.note_working(sender, message.round, now)  # type: ignore[attr-defined]  # ditto
        elif not isinstance(message, SumMessage):  # its sender has switched to new settings first, or not yet
            self.events.append(Misbehaved(sender, "unexpected_message"))

    def messages_to_send(self, now: float) -> list[tuple[PeerId, Message]]:  # noqa: ARG002  a verb of every core
        messages = self._queue
        if not messages:
            return []
        self._queue = self._feeds.queue = []
        return messages

    def get_timer(self) -> float | None:
        heap = self._timers.heap
        deadline = self.closes_at
        while heap:
            due, _, timed = heap[0]
            if timed.timer == due:
                return due if deadline is None or due < deadline else deadline
            heappop(heap)  # stale, see `Timers`
        return deadline

    def handle_timer(self, now: float) -> None:
        due = self._timers.due(now)
        if due:
            self._send_offers([self._offers.send_offer(timed, now) for timed in due if isinstance(timed, OfferState)])
            for feed in sorted((timed for timed in due if isinstance(timed, SnapshotFeed)), key=_peer):
                self._feeds.handle_timer(feed, now)
            self._feeds.grant_requests(now)
        self._close_round_if_ready(now)

    def next_event(self) -> ExchangeEvent | None:
        return self.events.pop(0) if self.events else None

    # Queries ---------------------------------------------------------------------------------------------------------

    def linked_neighbours(self) -> tuple[PeerId, ...]:
        return tuple(peer for peer in self.neighbours if peer in self._linked)

    def linked(self) -> frozenset[PeerId]:
        """Return all linked peers, including those that are not neighbours."""
        return frozenset(self._linked)

    def wanted_size(self, peer: PeerId, want: FileRequest) -> int | None:
        """Return the size in bytes of the snapshot that `want` requests, or None if the request is obsolete."""
        feed = self._feeds.of.get(peer)
        if feed is None or feed.current is None or feed.last_id != want.request_id:
            return None
        return feed.current.size_bytes

    def owes_offer(self, peer: PeerId) -> bool:
        """Return whether `peer` is a receiver or is owed an offer, and has not acknowledged it."""
        if self._owed is not None and peer in self._owed.of:
            return True
        return peer in self.receivers and not self._offers.has_seen_offer(peer)

    def gets_model_of(self, neighbour: PeerId) -> bool:
        """Return whether a linked neighbour is fresh, or a snapshot that makes it fresh is being fetched."""
        coming = self._feeds.of[neighbour].current
        is_coming = coming is not None and coming.round >= self.gossip_step
        return neighbour in self._linked and (is_coming or self._is_fresh(neighbour))

    def awaited(self, now: float) -> list[PeerId]:
        """Return the neighbours for which this round waits beyond its deadline."""
        if self._stragglers is None or self.phase is not _GATHERING or now < self._deadline:
            return []
        return self._stragglers.awaited(self.gossip_step, now)

    def gossip_step_of(self, peer: PeerId) -> int:
        """Return the newest round that a neighbour is known to have trained in, or -1."""
        entry = self._inbox.get(peer)
        return -1 if entry is None else entry.manifest.round

    def is_awaited(self) -> bool:
        """Return whether another member has begun the current round."""
        return any(self.gossip_step_of(peer) >= self.gossip_step for peer in self.neighbours)

    def offered_rows(self) -> dict[PeerId, int]:
        """Return the size of the training set of each neighbour that has offered a snapshot."""
        return {peer: feed.newest.samples for peer, feed in self._feeds.of.items() if feed.newest is not None}

    def newest_of(self, peer: PeerId) -> InboxEntry | None:
        return self._inbox.get(peer)

    # Sending -----------------------------------------------------------------------------------------------------

    def _send_offers(self, offers: Collection[tuple[PeerId, Offer]]) -> None:
        self._counts.offers_sent += len(offers)
        self._queue += offers

    def _kept(self, sha256: Digest, peer: PeerId) -> Manifest | None:
        """Return the local snapshot that `peer` requests, if it is still kept."""
        return self._offers.wanted(peer, sha256)

    def _receive_want(self, want: FileRequest, sender: PeerId) -> None:
        manifest = self._kept(want.sha256, sender)
        if manifest is not None:
            if self._owed is not None:
                self._owed.acknowledged(sender, manifest.seq, by_want=True)
            self._counts.models_served += 1
            self._queue.append((sender, FileHeader(want.request_id, want.sha256, manifest.size_bytes)))
            return
        self._counts.requests_unknown += 1
        self._queue.append((sender, FileRefused(want.request_id, "unknown")))

    # Rounds --------------------------------------------------------------------------------------------------------

    def _is_fresh(self, peer: PeerId) -> bool:
        entry = self._inbox.get(peer)
        return entry is not None and entry.manifest.round >= self.gossip_step

    def _link_changed(self, neighbour: PeerId, by: int) -> None:
        self._num_linked += by
        self._num_fresh += by * self._is_fresh(neighbour)
        self._set_quorum()

    def _count_links(self) -> None:
        self._num_linked = len(self._linked & self._feeds.of.keys())
        self._set_quorum()
        self._count_fresh()

    def _set_quorum(self) -> None:
        if self._num_linked:
            self._num_needed = math.ceil(self.config.quorum * self._num_linked)
        else:  # no neighbour is fresh, so a quorum of 1 waits for the deadline and a quorum of 0 does not
            self._num_needed = 0 if self._is_left_out and self._linked else 1

    def _count_fresh(self) -> None:
        gossip_step = self.gossip_step
        linked = self._linked
        self._num_fresh = 0
        for peer, entry in self._inbox.entries.items():
            if entry.manifest.round >= gossip_step and peer in linked:
                self._num_fresh += 1

    def _close_round_if_ready(self, now: float) -> None:
        if self.phase is not _GATHERING:
            return
        if self._stragglers is not None and self._num_linked:
            met_quorum = self._stragglers.has_quorum(self.gossip_step, now)
        else:
            met_quorum = self._num_fresh >= self._num_needed
        if met_quorum or now >= self._deadline:
            slots = self._inbox.slots(self.neighbours, self.gossip_step, self.config, now)
            waits_until = now if met_quorum else self._waits_until(now, has_slots=bool(slots))
            if waits_until <= now:
                self._close_round(slots, met_quorum)
            else:
                self.closes_at = waits_until

    def _waits_until(self, now: float, *, has_slots: bool) -> float:
        """Return how long a round without a quorum stays open after its deadline."""
        fetched_by = None if has_slots else self._feeds.awaited_until()
        coming_by = now if self._stragglers is None else self._stragglers.waits_until(self.gossip_step, now)
        return max(coming_by, fetched_by or now)

    def _close_round(self, slots: tuple[MixSlot, ...], met_quorum: bool) -> None:
        if self._stragglers is not None:
            self._stragglers.end(self.gossip_step, met_quorum=met_quorum)
        num_missed = self._schedule.missed(self.gossip_step, slots)
        self._counts.rounds_skipped += num_missed
        next_gossip_step = self._schedule.after(self.gossip_step + num_missed)
        self._begin_mixing(RoundReady(self.gossip_step, next_gossip_step, slots, self._num_linked, met_quorum))

    def _begin_mixing(self, ready: RoundReady) -> None:
        self._next_gossip_step = ready.next_gossip_step
        self._inbox.pin(ready.slots)
        self._drop_due()
        self.phase = _MIXING
        self.closes_at = None
        self.events.append(ready)

    def _drop_due(self) -> None:
        due = self._inbox.due
        self._inbox.due = {}
        for peer, entry in due.items():
            self._drop(peer, entry.manifest)

    def _drop(self, author: PeerId, manifest: Manifest) -> None:
        if not self._inbox.keeps(author, manifest):
            self.events.append(ModelDropped(manifest))
