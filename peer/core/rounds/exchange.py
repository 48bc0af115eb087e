"""The exchange core: the phases of one device under the protocol `rounds`.

A *round* is local steps and all their exchanges. A *gossip step* is one exchange with the neighbours, and a round has
`gossip_steps` of them. Each device counts its gossip steps separately, and the field `round` of a message has that
number. `snapshots.ExchangeSchedule` maps gossip steps to rounds. A gossip step has three phases:

    TRAINING ──publish──▶ GATHERING ──quorum, or end of the wait──▶ MIXING ──mixed──▶ TRAINING (the next one) ... DONE

`delivery.SnapshotDelivery` moves the *snapshots*, which are the model files of one gossip step. `stragglers.Stragglers`
decides when gathering ends, and `attendance.Attendance` how a device catches up. The core does no I/O. The daemon or
the simulator drives it through `interface.Core`.

Snapshots up to `max_age_rounds` old are mixed. The weight of a missing one goes to the local model. Special cases:

- A device that is *alone* (`early_stopping.IsolationDetector`) does not wait, except to save rounds for later members
  (`may_skip_deadline`).
- With `in_step`, the neighbour's snapshot of this gossip step is mixed even if a newer one has arrived. Some methods
  diverge unless both ends of an edge mix the same pair of models.
- In a round without an exchange, the caller calls `rest` instead of `publish`. The core still accepts offers.

The simulator has a C version of this core, `netsim/virtual/native/exchange.c`. Both must make the same decisions.
The C version knows no `max_wait_s`, `counts_rows` or `weighs_sides`, and no simulated peer is ever starting or needed.
"""

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Set

from peer.core.interface import Misbehaved
from peer.core.messages import (
    FileHeader,
    FileRefused,
    FileRequest,
    Manifest,
    Message,
    Offer,
    OfferAck,
    PeerId,
    Side,
    SumMessage,
    Working,
)
from peer.core.rounds.attendance import Attendance, CatchUp, Lead, Members, lead_in_sites
from peer.core.rounds.delivery import SnapshotDelivery
from peer.core.rounds.snapshots import ExchangeConfig, ExchangeEvent, ExchangeSchedule, InboxEntry, MixSlot, RoundReady
from peer.core.rounds.stragglers import Overdue, Stragglers
from peer.core.timers import UniformSource


class Phase(enum.Enum):
    """The phase of the current gossip step."""

    TRAINING = "training"
    GATHERING = "gathering"
    MIXING = "mixing"
    DONE = "done"


# Globals are faster to look up than attributes of a class.
_TRAINING, _GATHERING, _MIXING, _DONE = Phase


class ExchangeCore:
    """Runs gossip steps over a changing set of neighbours.

    `is_authentic(manifest, sender)` is a pure function that checks that `sender` is the author and has signed the
    manifest. `rng` adds jitter to retries and picks the first request ids.
    """

    def __init__(
        self,
        config: ExchangeConfig,
        *,
        first_gossip_step: int,
        is_authentic: Callable[[Manifest, PeerId], bool],
        rng: UniformSource,
        lead: Lead = lead_in_sites,
        members: Members = lambda: None,
    ) -> None:
        self.config = config
        self.schedule = ExchangeSchedule(config)
        self.delivery = SnapshotDelivery(config, is_authentic, rng)
        self.attendance = Attendance(config, lead, first_gossip_step)
        self.stragglers = Stragglers(config, self.delivery, self.attendance, first_gossip_step)
        self.events = self.delivery.events  # public, so that a fast caller can test it without `next_event`
        self.gossip_step = first_gossip_step
        self.hop = 0  # only `hops.HopCore` has more than one in a gossip step
        self.phase = _DONE if self.schedule.is_over(first_gossip_step) else _TRAINING
        self.closes_at: float | None = None  # while GATHERING: when to decide again whether the wait is over
        self.delivery.feeds.is_closed = self.phase is _DONE
        self.delivery.feeds.open_step = first_gossip_step
        self.members = members
        self._next_gossip_step = first_gossip_step
        self._has_no_senders = False  # the graph of this gossip step gives the device none

    @property
    def counters(self) -> Counter[str]:
        return self.delivery.counts.as_counter()

    @property
    def neighbours(self) -> tuple[PeerId, ...]:
        return self.delivery.neighbours

    @property
    def needed(self) -> Set[PeerId]:
        """The sites without which no gossip step ends."""
        return self.delivery.feeds.needed

    @property
    def is_held(self) -> bool:
        """Whether the gathering waits for a needed site."""
        return self.phase is _GATHERING and bool(self.lacking())

    @property
    def receivers(self) -> tuple[PeerId, ...]:
        return self.delivery.offers.receivers()

    @property
    def senders(self) -> tuple[PeerId, ...]:
        """The neighbours whose snapshots a gossip step fetches."""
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
        return self.schedule.is_merging(self.gossip_step)

    @property
    def round(self) -> int:
        return self.schedule.round_of(self.gossip_step)

    @property
    def coming_round(self) -> int:
        """The round that follows the running mix, or else the present one."""
        return self.schedule.round_of(self._next_gossip_step if self.phase is _MIXING else self.gossip_step)

    @property
    def has_local_steps(self) -> bool:
        return not self.hop and self.schedule.has_local_steps(self.gossip_step)

    @property
    def has_local_steps_next(self) -> bool:
        """Whether local steps follow this gossip step."""
        return self.schedule.has_local_steps(self.gossip_step + 1)

    @property
    def skips_exchange(self) -> bool:
        return self.schedule.skips_exchange(self.gossip_step)

    # Calls from the daemon or simulator ------------------------------------------------------------------------------

    def set_neighbours(
        self, neighbours: Iterable[PeerId], now: float, receivers: Iterable[PeerId] | None = None
    ) -> None:
        """Replace the neighbours and the receivers. By default, the neighbours are also the receivers.

        Without `receivers`, a new neighbour is offered the current snapshot at once. With `receivers`, the graph is
        valid for one gossip step, and the caller sets it before `publish`. The current snapshot belongs to the previous
        gossip step during TRAINING, so a new receiver gets only the next one.

        The snapshot of a removed neighbour is not mixed. Its newest offer is kept (`feeds.NonNeighbours`), and is
        requested again if the peer becomes a neighbour again. With `receivers`, an offer that is too old to mix is not
        requested.
        """
        delivery, senders = self.delivery, tuple(sorted(set(neighbours)))
        self._has_no_senders = receivers is not None and not senders
        if receivers is None:
            delivery.set_neighbours(senders, self.gossip_step, 0, now)
            delivery.set_receivers(senders, now, from_next=False)
        else:
            targets = tuple(sorted(set(receivers)))
            delivery.set_neighbours(senders, self.gossip_step, self.config.oldest_to_mix(self.gossip_step), now)
            delivery.owe_offers(targets, self.gossip_step, now)
            delivery.set_receivers(targets, now, from_next=self.phase is _TRAINING)
        self.close_if_ready(now)

    def link_up(self, peer: PeerId, now: float) -> None:
        """Record that `peer` is linked, and offer it the current snapshot if it is a receiver or is owed an offer."""
        self.delivery.link_up(peer, self.gossip_step, now)
        if self._has_no_senders:
            self.close_if_ready(now)

    def link_down(self, peer: PeerId, now: float) -> None:
        """Record that the link to `peer` is lost. No gossip step waits for the peer until it reconnects."""
        self.delivery.link_down(peer, now)
        self.stragglers.link_down(peer)
        self.attendance.link_down(peer, is_neighbour=peer in self.neighbours)
        self.close_if_ready(now)

    def set_starting(self, peers: Set[PeerId], now: float) -> None:
        """Replace the peers whose trainers cannot take part yet."""
        self.stragglers.starting = peers
        self.close_if_ready(now)

    def set_needed(self, peers: Set[PeerId], now: float) -> None:
        self.delivery.feeds.needed = peers
        self.close_if_ready(now)

    def continue_at(self, gossip_step: int) -> None:
        """Go on to a later gossip step, whose first model the trainer has loaded. The phase must be TRAINING."""
        self.require_phase(_TRAINING, "continue_at")
        self.gossip_step = self.delivery.feeds.open_step = max(self.gossip_step, gossip_step)
        self.note_restart()

    def note_restart(self) -> None:
        """Record that the local trainer starts again. The next gossip step that it publishes is its first one."""
        has_published = self.phase is not _TRAINING or self.hop > 0
        self.stragglers.first_gossip_step = self.gossip_step + has_published
        self.attendance.note_restart(self.gossip_step + has_published)

    def report_work(self) -> None:
        """Ask the linked peers to wait for this device. Call it when a round begins, then every `report_every_s`."""
        if self.reports_work and self.phase is not _DONE:
            report = Working(self.gossip_step)
            for peer in sorted(self.report_receivers()):
                self.delivery.send(peer, report)

    def report_receivers(self) -> set[PeerId]:
        return self.delivery.linked

    def publish(self, manifest: Manifest, now: float, *, is_alone: bool = False) -> None:
        """Offer the local snapshot and start gathering. The phase must be TRAINING.

        `is_alone` means that no other member can send a model soon.
        """
        self.require_phase(_TRAINING, "publish")
        self.delivery.offer(manifest, now)
        self.phase = _GATHERING
        self.stragglers.begin(manifest.samples, now)
        self.closes_at = self.stragglers.deadline
        if is_alone and not self.neighbours and self.schedule.may_skip_deadline(self.gossip_step):
            self._close((), met_quorum=True)
        else:
            self.close_if_ready(now)

    def rest(self) -> None:
        """Close a gossip step that the schedule skips, with nothing to mix. The phase must be TRAINING."""
        self.require_phase(_TRAINING, "rest")
        self.begin_mixing(RoundReady(self.gossip_step, self.gossip_step + 1, (), 0, met_quorum=True))

    def publish_final(self, manifest: Manifest, now: float) -> None:
        """Offer the final model, so that late devices can catch up. The phase must be DONE."""
        self.require_phase(_DONE, "publish_final")
        self.delivery.offer(manifest, now, is_final=True)

    def fetch_failed(self, peer: PeerId, request_id: int, now: float) -> None:
        """Report a broken, rejected or stalled request. It is retried after a pause."""
        self.delivery.feeds.fetch_failed(peer, request_id, now)
        self.close_if_ready(now)

    def checked(self, peer: PeerId, manifest: Manifest, reason: str, now: float) -> None:
        """Answer a `CheckModel` event. An empty `reason` admits the snapshot. Any other reports its author."""
        feed = self.delivery.feeds.checking(peer, manifest)
        if feed is None or reason:
            self.delivery.reject(peer, manifest, reason, now)
        else:
            self.delivery.admit(feed, manifest, self._due_step() if self.config.in_step else None, now)
        self.close_if_ready(now)

    def _due_step(self) -> int | None:
        """Return the gossip step that is the next to close, or None after the last one."""
        gossip_step = self._next_gossip_step if self.phase is _MIXING else self.gossip_step
        return None if self.schedule.is_over(gossip_step) else gossip_step

    def abandon(self, peer: PeerId, manifest: Manifest, now: float) -> None:
        """Drop a snapshot unchecked, for example because too many await a check. Its author is not reported."""
        self.delivery.reject(peer, manifest, "", now)
        self.close_if_ready(now)

    def mixed(self) -> None:
        """Answer a `RoundReady` event and start the next gossip step. The phase must be MIXING."""
        self.require_phase(_MIXING, "mixed")
        self.gossip_step = self._next_gossip_step
        self.delivery.unpin()
        is_over = self.schedule.is_over(self.gossip_step)
        self.delivery.feeds.is_closed = is_over
        self.phase = _DONE if is_over else _TRAINING

    # The `Core` interface --------------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Handle a message from an authenticated sender. No content makes this raise."""
        delivery = self.delivery
        if isinstance(message, FileHeader):
            delivery.feeds.receive_model(message, sender, now)
        elif isinstance(message, FileRequest):
            delivery.serve(message, sender)
        elif isinstance(message, Offer):
            delivery.feeds.receive_offer(message.manifest, sender, now)
        elif isinstance(message, OfferAck):
            delivery.receive_ack(message, sender)
        elif isinstance(message, FileRefused):
            delivery.counts.requests_refused += 1
            delivery.feeds.fetch_failed(sender, message.request_id, now)
        elif isinstance(message, Working):
            self.note_report(sender, message.round, now)
        elif isinstance(message, Side):
            self.attendance.note_side(sender, message)
        elif not isinstance(message, SumMessage):  # its sender has switched to new settings first, or not yet
            self.events.append(Misbehaved(sender, "unexpected_message"))

    def note_report(self, peer: PeerId, gossip_step: int, now: float) -> None:
        """A needed peer that stays in a gossip step may have lost an offer, and would wait for it without an end."""
        before = self.stragglers.reports.get(peer)
        if peer in self.needed and (before is None or before.gossip_step == gossip_step):
            self.delivery.offer_again(peer, gossip_step)
        self.stragglers.note_report(peer, gossip_step, now)

    def messages_to_send(self, now: float) -> list[tuple[PeerId, Message]]:  # noqa: ARG002  a verb of every core
        return self.delivery.messages_to_send()

    def get_timer(self) -> float | None:
        return self.delivery.get_timer(self.closes_at)

    def handle_timer(self, now: float) -> None:
        self.delivery.handle_timer(now)
        self.close_if_ready(now)

    def next_event(self) -> ExchangeEvent | None:
        return self.events.pop(0) if self.events else None

    # Queries ---------------------------------------------------------------------------------------------------------

    def linked_neighbours(self) -> tuple[PeerId, ...]:
        return tuple(self.delivery.linked_neighbours())

    def linked(self) -> frozenset[PeerId]:
        """Return all linked peers, including those that are not neighbours."""
        return frozenset(self.delivery.linked)

    def wanted_size(self, peer: PeerId, request: FileRequest) -> int | None:
        """Return the size in bytes of the requested snapshot, or None if the request is obsolete."""
        feed = self.delivery.feeds.of.get(peer)
        if feed is None or feed.current is None or feed.last_id != request.request_id:
            return None
        return feed.current.size_bytes

    def owes_offer(self, peer: PeerId) -> bool:
        """Return whether `peer` is a receiver or is owed an offer, and has not acknowledged it."""
        return self.delivery.owes_offer(peer)

    def gets_model_of(self, neighbour: PeerId) -> bool:
        """Return whether a linked neighbour is fresh, or a snapshot that makes it fresh is being fetched."""
        delivery = self.delivery
        coming = delivery.feeds.of[neighbour].current
        is_coming = coming is not None and coming.round >= self.gossip_step
        return neighbour in delivery.linked and (is_coming or delivery.inbox.is_fresh(neighbour, self.gossip_step))

    def awaited(self, now: float) -> list[PeerId]:
        """Return the neighbours for which this gossip step waits beyond its deadline."""
        return self.stragglers.awaited(self.gossip_step, now) if self.phase is _GATHERING else []

    def lacking(self) -> list[PeerId]:
        """Return the needed sites whose snapshots the gathering still lacks."""
        return self.stragglers.lacking(self.gossip_step)

    def overdue(self, now: float) -> Overdue:
        return self.stragglers.overdue(self.lacking(), now) if self.phase is _GATHERING else Overdue()

    def gossip_step_of(self, peer: PeerId) -> int:
        """Return the newest gossip step that a neighbour is known to have begun, or -1."""
        manifest = self.last_checked(peer)
        return -1 if manifest is None else manifest.round

    def last_checked(self, peer: PeerId) -> Manifest | None:
        """Return the manifest of a neighbour's newest snapshot, also if that was rejected."""
        entry, rejected = self.newest_of(peer), self.stragglers.rejected.get(peer)
        return rejected if entry is None or (rejected and rejected.seq > entry.manifest.seq) else entry.manifest

    def is_awaited(self) -> bool:
        """Return whether another member has begun the current gossip step."""
        return any(self.gossip_step_of(peer) >= self.gossip_step for peer in self.neighbours)

    def offered_rows(self) -> dict[PeerId, int]:
        """Return the size of the training set of each neighbour that has offered a snapshot."""
        feeds = self.delivery.feeds.of
        return {peer: feed.newest.samples for peer, feed in feeds.items() if feed.newest is not None}

    def newest_of(self, peer: PeerId) -> InboxEntry | None:
        return self.delivery.inbox.get(peer)

    # Changes of phase, which `hops.HopCore` shares -------------------------------------------------------------------

    def require_phase(self, phase: Phase, call: str) -> None:
        """Raise ValueError if `call` is made in another phase."""
        if self.phase is not phase:
            raise ValueError(f"{call} in phase {self.phase.value}")

    def close_if_ready(self, now: float) -> None:
        """End GATHERING if there is a quorum or the wait is over. Each input that can change this calls it."""
        if self.phase is not _GATHERING:
            return
        stragglers = self.stragglers
        if self.delivery.feeds.needed and self.lacking():
            self.closes_at = None
            return
        needs_none = self._has_no_senders and bool(self.delivery.linked)
        met_quorum = needs_none or stragglers.has_quorum(self.gossip_step, now)
        if not met_quorum and now < stragglers.deadline:
            self.closes_at = stragglers.deadline
            return
        slots = self.delivery.inbox.slots(self.neighbours, self.gossip_step, self.config, now)
        waits_until = now if met_quorum else stragglers.waits_until(self.gossip_step, now, has_slots=bool(slots))
        if waits_until > now:
            self.closes_at = waits_until
        else:
            self._close(slots, met_quorum=met_quorum)

    def _close(self, slots: tuple[MixSlot, ...], *, met_quorum: bool) -> None:
        self.stragglers.end(self.gossip_step, met_quorum=met_quorum)
        steps = {slot.peer: slot.manifest.round for slot in slots}
        in_reach = self.config.newest_to_mix(self.gossip_step)
        catch_up = self.attendance.catch_up(self.gossip_step, steps, in_reach)
        keeps_model = catch_up is not None and catch_up.keeps_model
        if keeps_model or (catch_up is None and self.attendance.left_out):
            ahead = {peer for peer, step in steps.items() if step > in_reach} if keeps_model else set()
            slots = tuple(slot for slot in slots if slot.peer not in ahead | self.attendance.left_out)
        if self.config.weighs_sides:
            met = {slot.peer for slot in slots} & (self.delivery.linked | self.needed)
            self.note_attendance(met, set(self.neighbours) - met, catch_up)
        if self.config.weighs_sides and self.config.waits_for_all:
            self.attendance.late = {peer for peer, step in steps.items() if step < self.gossip_step}
        last_step = self.gossip_step if catch_up is None else catch_up.gossip_step
        self.delivery.counts.rounds_skipped += last_step - self.gossip_step
        num_expected = len(self.delivery.linked_neighbours())
        following = self.schedule.after(last_step)
        self.begin_mixing(RoundReady(self.gossip_step, following, slots, num_expected, met_quorum, False, keeps_model))

    def note_attendance(self, met: Set[PeerId], absent: Set[PeerId], catch_up: CatchUp | None) -> None:
        """Record the sites of this gossip step. A stranger that has gone on is no mate, unless this device follows."""
        self.attendance.has_kept_pace = catch_up is None
        if catch_up is not None:
            self.attendance.last_catch_up = catch_up
        else:
            in_reach = self.config.newest_to_mix(self.gossip_step)
            absent = absent | {peer for peer in met - self.attendance.mates if self.gossip_step_of(peer) > in_reach}
        self.attendance.note_mix(self.gossip_step, met, absent, self.members())

    def begin_mixing(self, ready: RoundReady) -> None:
        """Emit `ready`, and keep its files until `mixed`."""
        self._next_gossip_step = self.delivery.feeds.open_step = ready.next_gossip_step
        self.delivery.pin(ready.slots)
        self.phase = _MIXING
        self.closes_at = None
        self.events.append(ready)
