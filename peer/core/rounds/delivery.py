"""Moves snapshots between this device and its neighbours. It decides nothing about when to mix.

    author  ─────Offer────▶  receiver   repeated until acknowledged (`snapshots.Offers`)
            ◀─FileRequest──             or `OfferAck`, if the receiver does not want it at once (`feeds.SnapshotFeeds`)
            ──FileHeader──▶             and the file, which the caller checks and `snapshots.SnapshotInbox` stores

The device fetches from its neighbours and offers to its receivers. The two sets differ only in a directed graph. A
sender does not wait for its receivers there, so it keeps `kept_snapshots` available. If the graph changes with each
gossip step, it also repeats the offers that other peers may have lost (`OwedOffers`).

Invariants (tests/core/rounds/test_exchange_properties.py):

- Each `seq` is admitted at most once, in increasing order. The inbox has at most one snapshot per neighbour.
- At most `max_requests` requests are open.
"""

from collections.abc import Callable, Collection
from heapq import heappop
from operator import attrgetter

from peer.core.interface import Misbehaved
from peer.core.messages import FileHeader, FileRefused, FileRequest, Manifest, Message, Offer, OfferAck, PeerId
from peer.core.rounds.feeds import SnapshotFeed, SnapshotFeeds
from peer.core.rounds.snapshots import (
    ExchangeConfig,
    ExchangeCounts,
    InboxEntry,
    MixSlot,
    ModelDropped,
    Offers,
    OfferState,
    SnapshotInbox,
)
from peer.core.timers import Timers, UniformSource

MAX_DRIFT = 8  # gossip steps by which devices may drift apart if they exchange only occasionally
MAX_LOST = 4096  # peers whose lost link is remembered


class OwedOffers:
    """Offers to peers that are not receivers now, but may be waiting for this device in an earlier gossip step.

    A former receiver is owed an offer until it acknowledges one. So is a peer that reconnects, because it has lost its
    offer and its download with the link. Both are offered the newest snapshot again, for `MAX_DRIFT` gossip steps.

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
        for peer in [peer for peer, since in self._since.items() if gossip_step - since >= MAX_DRIFT]:
            self._forget(peer)

    def acknowledged(self, peer: PeerId, seq: int, *, by_request: bool = False) -> None:
        """Stop offering to `peer` if `seq` is the owed snapshot or a later one.

        `snapshots.Offers` explains `FileRequest`.
        """
        receiver = self.of.get(peer)
        if receiver is not None and seq > receiver.after_seq and (receiver.request_counts or not by_request):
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


class SnapshotDelivery:
    """Offers, serves, fetches and keeps snapshots. Others may read `linked`, `feeds`, `inbox` and `offers`."""

    def __init__(
        self, config: ExchangeConfig, is_authentic: Callable[[Manifest, PeerId], bool], rng: UniformSource
    ) -> None:
        self.neighbours: tuple[PeerId, ...] = ()
        self.linked: set[PeerId] = set()  # including peers that are not neighbours
        self.counts = ExchangeCounts()
        self.inbox = SnapshotInbox()
        self._config = config
        self._timers: Timers[SnapshotFeed | OfferState] = Timers()
        self.feeds = SnapshotFeeds(
            config, is_authentic=is_authentic, rng=rng, linked=self.linked, timers=self._timers, counts=self.counts
        )
        self.events = self.feeds.events
        self.offers = Offers(config.offer_retry, rng, self._timers, kept=config.kept_snapshots)
        self._owed: OwedOffers | None = None  # only if the graph changes with each gossip step
        self._seq: int | None = None  # of the last snapshot that followed a gossip step's training

    # Neighbours and links --------------------------------------------------------------------------------------------

    def set_neighbours(self, neighbours: tuple[PeerId, ...], gossip_step: int, oldest: int, now: float) -> None:
        """Fetch from these sorted peers. An earlier offer of a new one is requested, unless it precedes `oldest`."""
        if neighbours == self.neighbours:
            return
        for peer in sorted(self.feeds.of.keys() - set(neighbours)):
            self._remove_neighbour(peer, gossip_step)
        self.neighbours = neighbours
        for peer in neighbours:
            if peer not in self.feeds.of:
                self.feeds.open(peer, now, oldest)
        self.feeds.grant_requests(now)

    def _remove_neighbour(self, peer: PeerId, gossip_step: int) -> None:
        entry = self.inbox.get(peer)
        self.feeds.close(peer, entry.manifest if entry is not None else None, gossip_step)
        if entry is not None:
            self.inbox.remove(peer)
            self._drop(peer, entry.manifest)
        if (due := self.inbox.due.pop(peer, None)) is not None:
            self._drop(peer, due.manifest)

    def set_receivers(self, receivers: tuple[PeerId, ...], now: float, *, from_next: bool) -> None:
        """Offer to these sorted peers. New ones get the current snapshot, or only later ones if `from_next`."""
        if receivers != self.offers.receivers():
            self._send_offers(self.offers.set_receivers(receivers, self.linked, now, from_next=from_next))

    def owe_offers(self, next_receivers: tuple[PeerId, ...], gossip_step: int, now: float) -> None:
        """Keep offering to the receivers that `next_receivers` replace before they have acknowledged."""
        owed = self._owed = self._owed or OwedOffers()
        owed.expire(gossip_step)
        if self._seq is None:
            return
        for peer in self.offers.receivers():
            if peer not in next_receivers and not self.offers.has_seen_offer(peer):
                is_linked = peer in self.linked
                receiver = OfferState(peer, self._seq - 1, is_linked, request_counts=is_linked, attempts=1)
                owed.add(receiver, gossip_step)
                if is_linked:
                    self._timers.set(receiver, now + self._config.offer_retry.base_s)

    def owes_offer(self, peer: PeerId) -> bool:
        if self._owed is not None and peer in self._owed.of:
            return True
        return peer in self.offers.receivers() and not self.offers.has_seen_offer(peer)

    def link_up(self, peer: PeerId, gossip_step: int, now: float) -> None:
        was_linked = peer in self.linked
        self.linked.add(peer)
        self._offer_earlier(peer)
        self._send_offers(self.offers.link_up(peer, now))
        if self._owed is None:
            return
        is_owed = self._owed.link_up(peer) or was_linked
        if is_owed and self._seq is not None and peer not in self.offers.receivers():
            receiver = self._owed.add(OfferState(peer, self._seq - 1, is_linked=True), gossip_step)
            self._send_offers([self.offers.send_offer(receiver, now)])

    def link_down(self, peer: PeerId, now: float) -> None:
        self.linked.discard(peer)
        self.offers.link_down(peer)
        if self._owed is not None:
            self._owed.link_down(peer)
        self.feeds.link_down(peer, now)

    def linked_neighbours(self) -> list[PeerId]:
        linked = self.linked
        return [peer for peer in self.neighbours if peer in linked]

    # Sending ---------------------------------------------------------------------------------------------------------

    def offer(self, manifest: Manifest, now: float, *, is_final: bool = False) -> None:
        """Offer a new local snapshot to all receivers."""
        self._send_offers(self.offers.publish(manifest, now))
        if not is_final:
            self._seq = manifest.seq

    def offer_again(self, peer: PeerId, gossip_step: int) -> None:
        """Repeat the offers from that gossip step on, because a needed receiver may have lost them."""
        if peer in self.offers.receivers():
            self._send_offers([(peer, Offer(one)) for one in self.offers.kept() if one.round >= gossip_step])

    def _offer_earlier(self, peer: PeerId) -> None:
        """A needed receiver may still gather the gossip step before the newest one, and takes offers only in order."""
        if peer in self.feeds.needed and peer in self.offers.receivers():
            self._send_offers([(peer, Offer(one)) for one in self.offers.kept()[-2:-1]])

    def serve(self, request: FileRequest, sender: PeerId, unoffered: Manifest | None = None) -> None:
        """Answer a request. `unoffered` is the requested snapshot, if the caller keeps it without an `Offer`."""
        manifest = self.offers.requested(sender, request.sha256) or unoffered
        if manifest is None:
            self.counts.requests_unknown += 1
            self.send(sender, FileRefused(request.request_id, "unknown"))
            return
        if self._owed is not None:
            self._owed.acknowledged(sender, manifest.seq, by_request=True)
        self.counts.models_served += 1
        self.send(sender, FileHeader(request.request_id, request.sha256, manifest.size_bytes))

    def receive_ack(self, ack: OfferAck, sender: PeerId) -> None:
        self.offers.seen(sender, ack.seq)
        if self._owed is not None:
            self._owed.acknowledged(sender, ack.seq)

    def send(self, peer: PeerId, message: Message) -> None:
        self.feeds.queue.append((peer, message))

    def messages_to_send(self) -> list[tuple[PeerId, Message]]:
        messages = self.feeds.queue
        self.feeds.queue = []
        return messages

    def _send_offers(self, offers: Collection[tuple[PeerId, Offer]]) -> None:
        self.counts.offers_sent += len(offers)
        self.feeds.queue += offers

    # Received snapshots ----------------------------------------------------------------------------------------------

    def admit(self, feed: SnapshotFeed, manifest: Manifest, due_step: int | None, now: float) -> None:
        """Keep a checked snapshot. The one that it replaces is dropped, unless that is from `due_step`."""
        peer = feed.peer
        self.counts.models_admitted += 1
        replaced = self.inbox.put(peer, InboxEntry(manifest, feed.current_at))
        if replaced is not None and due_step == replaced.manifest.round < manifest.round:
            replaced = self.inbox.keep_due(peer, replaced)
        if replaced is not None:
            self._drop(peer, replaced.manifest)
        self.feeds.passed(feed, manifest.seq, now)

    def reject(self, peer: PeerId, manifest: Manifest, reason: str, now: float) -> None:
        """Drop a snapshot that awaits its check. With a `reason`, its author is reported."""
        feed = self.feeds.checking(peer, manifest)
        if feed is not None and reason:
            self.counts.models_refused += 1
            self.events.append(Misbehaved(peer, reason))
        if feed is not None:
            self.feeds.rejected(feed, manifest.seq, now)
        self._drop(peer, manifest)

    def pin(self, slots: tuple[MixSlot, ...]) -> None:
        """Keep the files of a mix until `unpin`."""
        self.inbox.pin(slots)
        due = self.inbox.due
        self.inbox.due = {}
        for peer, entry in due.items():
            self._drop(peer, entry.manifest)

    def unpin(self) -> None:
        self.events += [ModelDropped(manifest) for manifest in self.inbox.unpin()]

    def _drop(self, author: PeerId, manifest: Manifest) -> None:
        if not self.inbox.keeps(author, manifest):
            self.events.append(ModelDropped(manifest))

    # Timers ----------------------------------------------------------------------------------------------------------

    def get_timer(self, deadline: float | None) -> float | None:
        """Return the time of the next retry or timeout, or `deadline` if that is earlier."""
        heap = self._timers.heap
        while heap:
            due, _, timed = heap[0]
            if timed.timer == due:
                return due if deadline is None or due < deadline else deadline
            heappop(heap)  # stale, see `Timers`
        return deadline

    def handle_timer(self, now: float) -> None:
        due = self._timers.due(now)
        if not due:
            return
        for receiver in (timed for timed in due if isinstance(timed, OfferState)):
            self._offer_earlier(receiver.peer)
            self._send_offers([self.offers.send_offer(receiver, now)])
        for feed in sorted((timed for timed in due if isinstance(timed, SnapshotFeed)), key=attrgetter("peer")):
            self.feeds.handle_timer(feed, now)
        self.feeds.grant_requests(now)
