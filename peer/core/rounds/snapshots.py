"""The settings, events and stores of the exchange core (`exchange.py`).

- `ExchangeConfig`, `ExchangeEvent` and `ExchangeCounts` are the core's settings, events and counters.
- `ExchangeSchedule` maps gossip steps to rounds.
- `SnapshotInbox` keeps the neighbours' newest snapshots until they are mixed.
- `Offers` announces the local snapshots to the receivers.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from peer.core.interface import Misbehaved
from peer.core.messages import Digest, Manifest, Offer, PeerId
from peer.core.timers import Backoff, Timers, UniformSource

if TYPE_CHECKING:
    from peer.core.rounds.feeds import SnapshotFeed

KEPT = 2  # default number of local snapshots that can be requested
HURRIED_PART = 10  # a device that is alone skips the deadline in the first tenth of a limited number of rounds
MAX_CATCH_UP_STEP = 2**52  # no device catches up further, so that later gossip steps still fit the wire format

# Events are structs because there is one per snapshot, and a struct is built ten times faster than a dataclass.


class Summand(msgspec.Struct, frozen=True):
    """How a snapshot counts if there are several hops (`hops.py`). After hop 0, it is a mean of several models."""

    hop: int
    share: float  # replaces the mixing weight


class MixSlot(msgspec.Struct, frozen=True):
    """One snapshot to mix."""

    peer: PeerId
    manifest: Manifest
    age_rounds: int  # local round minus the author's, at least 0
    age_s: float  # local time from its first offer until mixing
    summand: Summand | None = None


class CheckModel(msgspec.Struct, frozen=True):
    """Event: a snapshot arrived and matches its hash. Check whether it may be mixed, then call `checked`."""

    peer: PeerId
    manifest: Manifest
    request_id: int


def always(round: int) -> bool:  # noqa: ARG001  the signature of a schedule
    """The default schedule: exchange in every round."""
    return True


@dataclass(frozen=True)
class ExchangeConfig:
    """Settings of the exchange core. Most come from `swarm.toml` and `peer.toml`."""

    swarm: Digest
    space: Digest
    max_model_bytes: int
    codec: str = "f32"  # as the swarm file names it
    total_rounds: int = 0  # 0: unlimited
    gossip_steps: int = 1  # per round
    exchanges: Callable[[int], bool] = always  # whether a round has an exchange
    merge_steps: int = 0  # extra gossip steps after the last round, if `total_rounds` > 0
    quorum: float = 1.0  # share of the linked neighbours that must be fresh, 0..1
    counts_rows: bool = False  # the quorum is also a share of the rows
    deadline_s: float = 10.0  # for all gossip steps of a round together
    max_wait_s: float = 0.0  # for neighbours that still work (`stragglers.py`); 0: only the deadline
    max_age_rounds: int = 2
    weighs_sides: bool = False  # as in `attendance.py`; otherwise a device only follows its median neighbour
    is_robust: bool = False  # some members may lie
    in_step: bool = False  # mix a neighbour's snapshot of the local gossip step, even if a newer one has arrived
    max_requests: int = 8  # open at once, over all authors
    max_attempts: int = 4  # per snapshot
    request_timeout_s: float = 30.0  # plus the transfer time at `min_rate_bytes_s`
    min_rate_bytes_s: float = 4096.0  # the slowest rate that the content protocol allows
    kept_snapshots: int = KEPT  # a receiver may lag by this number of gossip steps minus one
    whole_bytes: int = 0  # of the model, if each snapshot has only a piece of it
    offer_retry: Backoff = Backoff(base_s=1.0, cap_s=30.0)
    fetch_retry: Backoff = Backoff(base_s=0.2, cap_s=10.0)

    @property
    def report_every_s(self) -> float:
        """The time between two reports of work. A report is valid for `deadline_s`, so one may get lost."""
        return self.deadline_s / 3

    @property
    def waits_for_all(self) -> bool:
        """Whether a round waits for every neighbour that works. Such a swarm already trusts each member's pace."""
        return self.max_wait_s > 0 and self.quorum == 1

    def newest_to_mix(self, gossip_step: int) -> int:
        """Return the last gossip step that is at most `max_age_rounds` ahead of `gossip_step`."""
        return (gossip_step // self.gossip_steps + self.max_age_rounds + 1) * self.gossip_steps - 1

    def oldest_to_mix(self, gossip_step: int) -> int:
        """Return the oldest gossip step whose snapshots are mixed in `gossip_step`."""
        return (gossip_step // self.gossip_steps - self.max_age_rounds) * self.gossip_steps


class RoundReady(msgspec.Struct, frozen=True):
    """Event: a gossip step or a hop has ended. Mix `slots`, then call `mixed`."""

    gossip_step: int
    next_gossip_step: int
    slots: tuple[MixSlot, ...]
    num_expected: int
    met_quorum: bool
    has_more_hops: bool = False  # only a hop ends, and `next_gossip_step` is `gossip_step`
    keeps_model: bool = False  # the device only takes the number of a later round

    @property
    def catches_up(self) -> bool:
        """Whether the neighbours' models replace the local one."""
        return self.next_gossip_step > self.gossip_step + 1 and not self.keeps_model

    def followed_by(self, later: RoundReady) -> RoundReady:
        """Return the summary of this hop and the `later` ones."""
        num_expected = self.num_expected + later.num_expected
        met_quorum = self.met_quorum and later.met_quorum
        slots = self.slots + later.slots
        return msgspec.structs.replace(later, slots=slots, num_expected=num_expected, met_quorum=met_quorum)


class ModelDropped(msgspec.Struct, frozen=True):
    """Event: the file of this snapshot is no longer needed."""

    manifest: Manifest


ExchangeEvent = CheckModel | RoundReady | ModelDropped | Misbehaved


@dataclass(slots=True)
class ExchangeCounts:
    """Counters for status and metrics. They change per message, and a slot is three times faster than a `Counter`."""

    offers_sent: int = 0
    offers_received: int = 0
    offers_repeated: int = 0
    offers_replayed: int = 0
    requests_sent: int = 0
    requests_refused: int = 0
    requests_timed_out: int = 0
    requests_failed: int = 0
    requests_unknown: int = 0
    models_served: int = 0
    models_received: int = 0
    changes_received: int = 0  # of `models_received`
    models_late: int = 0
    models_admitted: int = 0
    models_refused: int = 0
    rounds_skipped: int = 0

    def as_counter(self) -> Counter[str]:
        return Counter({name: count for name in self.__slots__ if (count := getattr(self, name))})


class ExchangeSchedule:
    """Maps gossip steps to rounds.

    - With `gossip_steps` = Q, gossip step t·Q + q belongs to round t. Only the first follows local steps. This applies
      W^Q instead of W (DFedSAM-MGS, [Shi et al. 2023]). Each gets 1/Q of the deadline, so that a dead neighbour costs
      one deadline per round.
    - The device *rests* in a round for which `config.exchanges` is false.
    - `merge_steps` gossip steps without local steps follow the last round, regardless of the schedule. They bring
      all models close to the mean ([Zhu et al. 2025]).
    """

    __slots__ = ("_config", "_merge_from", "_total")

    def __init__(self, config: ExchangeConfig) -> None:
        self._config = config
        self._merge_from = config.total_rounds * config.gossip_steps  # 0: never
        self._total = self._merge_from + config.merge_steps if self._merge_from else 0

    def is_over(self, gossip_step: int) -> bool:
        return 0 < self._total <= gossip_step

    def is_merging(self, gossip_step: int) -> bool:
        """Return whether the gossip step follows the last round."""
        return 0 < self._merge_from <= gossip_step

    def round_of(self, gossip_step: int) -> int:
        """Return the round of a gossip step. While merging, that is `total_rounds`."""
        before_merge = min(gossip_step, self._merge_from) if self._merge_from else gossip_step
        return before_merge // self._config.gossip_steps

    def has_local_steps(self, gossip_step: int) -> bool:
        return gossip_step % self._config.gossip_steps == 0 and not self.is_merging(gossip_step)

    def skips_exchange(self, gossip_step: int) -> bool:
        return not self.is_merging(gossip_step) and not self._config.exchanges(self.round_of(gossip_step))

    def may_skip_deadline(self, gossip_step: int) -> bool:
        """Return whether a device that is alone may skip the deadline, and still leave most rounds to later members."""
        total = self._config.total_rounds
        return not total or self.round_of(gossip_step) * HURRIED_PART < total

    def after(self, gossip_step: int) -> int:
        """Return the next gossip step, or the total after the last one."""
        return min(gossip_step + 1, self._total) if self._total else gossip_step + 1


class InboxEntry(msgspec.Struct, frozen=True):
    """An admitted snapshot and the time of its first offer."""

    manifest: Manifest
    offered_at: float


class SnapshotInbox:
    """The newest admitted snapshot of each neighbour. Callers may read `entries` but must not change it.

    With `in_step`, `due` keeps the snapshots of the current gossip step that newer ones have replaced. Snapshots are
    pinned during mixing, so that no file is deleted while the trainer reads it.
    """

    __slots__ = ("_mixed", "_pinned", "_waiting", "due", "entries")

    def __init__(self) -> None:
        self.entries: dict[PeerId, InboxEntry] = {}
        self.due: dict[PeerId, InboxEntry] = {}
        self._mixed: tuple[MixSlot, ...] = ()
        self._pinned: dict[PeerId, Manifest] = {}  # `_mixed` by author, built on first use
        self._waiting: dict[Manifest, PeerId] = {}  # to drop after mixing

    def put(self, author: PeerId, entry: InboxEntry) -> InboxEntry | None:
        """Store the author's newest snapshot and return the one that it replaces."""
        replaced = self.entries.get(author)
        assert replaced is None or replaced.manifest.seq < entry.manifest.seq
        self.entries[author] = entry
        return replaced

    def keep_due(self, author: PeerId, entry: InboxEntry) -> InboxEntry | None:
        """Keep a replaced snapshot for the next mix, and return the one that was kept before."""
        replaced = self.due.get(author)
        self.due[author] = entry
        return replaced

    def is_fresh(self, author: PeerId, gossip_step: int) -> bool:
        """Return whether the author's newest snapshot is from `gossip_step` or a later one."""
        entry = self.entries.get(author)
        return entry is not None and entry.manifest.round >= gossip_step

    def remove(self, author: PeerId) -> None:
        self.entries.pop(author, None)

    def keeps(self, author: PeerId, manifest: Manifest) -> bool:
        """Return whether a snapshot is still in use. If it is pinned, `unpin` returns it later."""
        if self._mixed and self._is_pinned(author, manifest):
            self._waiting[manifest] = author
            return True
        entry = self.entries.get(author)
        return entry is not None and entry.manifest == manifest

    def get(self, author: PeerId) -> InboxEntry | None:
        return self.entries.get(author)

    def slots(
        self, authors: Iterable[PeerId], gossip_step: int, config: ExchangeConfig, now: float
    ) -> tuple[MixSlot, ...]:
        """Return the snapshots that are recent enough to mix, in the order of `authors`."""
        steps = config.gossip_steps
        round = gossip_step // steps  # ages count rounds
        oldest = round - config.max_age_rounds
        slots = []
        for author in authors:
            entry = self.due.get(author) or self.entries.get(author)
            if entry is not None and (theirs := entry.manifest.round // steps) >= oldest:
                age_rounds = round - theirs if theirs < round else 0
                slots.append(MixSlot(author, entry.manifest, age_rounds, now - entry.offered_at))
        return tuple(slots)

    def pin(self, slots: tuple[MixSlot, ...]) -> None:
        """Keep the files of `slots` until `unpin`."""
        self._mixed = slots

    def _is_pinned(self, author: PeerId, manifest: Manifest) -> bool:
        if not self._pinned:
            self._pinned = {slot.peer: slot.manifest for slot in self._mixed}
        return self._pinned.get(author) == manifest

    def unpin(self) -> list[Manifest]:
        """Release the pinned snapshots, and return those that can now be dropped."""
        self._mixed = ()
        if not self._pinned:
            return []
        self._pinned = {}
        waiting = self._waiting
        self._waiting = {}
        return [manifest for manifest, author in waiting.items() if not self.keeps(author, manifest)]


Outgoing = tuple[PeerId, Offer]


@dataclass(slots=True, eq=False)
class OfferState:
    """The progress of offering the newest local snapshot to one receiver."""

    peer: PeerId
    after_seq: int  # only newer snapshots are offered to it
    is_linked: bool
    request_counts: bool = False  # a `FileRequest` for the newest snapshot acknowledges the offer
    attempts: int = 0
    timer: float | None = None  # when to repeat the offer, or None if no offer is unacknowledged


class Offers:
    """Offers the newest local snapshot to each receiver, and repeats the offer with backoff until it is acknowledged.

    The newest `kept` snapshots can be requested, because a receiver may want one just after the next is published.
    Methods return the offers to send. The core calls `send_offer` for each receiver that is due in `timers`.

    `OfferAck` always acknowledges an offer. `FileRequest` does so only if the link has been up since the snapshot
    was published. A `FileRequest` uses a separate stream, so one from before a reconnection can arrive after it. It
    would then stop an offer that the receiver has forgotten.
    """

    __slots__ = ("_kept", "_offer", "_published", "_receivers", "_retry", "_rng", "_timers")

    def __init__(
        self, retry: Backoff, rng: UniformSource, timers: Timers[SnapshotFeed | OfferState], *, kept: int = KEPT
    ) -> None:
        self._kept = kept
        self._retry = retry
        self._rng = rng
        self._published: tuple[Manifest, ...] = ()
        self._offer: Offer | None = None
        self._receivers: dict[PeerId, OfferState] = {}
        self._timers = timers

    def receivers(self) -> tuple[PeerId, ...]:
        return tuple(self._receivers)

    def has_seen_offer(self, peer: PeerId) -> bool:
        receiver = self._receivers[peer]
        return receiver.is_linked and receiver.attempts > 0 and receiver.timer is None

    def publish(self, manifest: Manifest, now: float) -> list[Outgoing]:
        """Make this the snapshot on offer. Its `seq` must exceed the previous one."""
        if self._published and manifest.seq <= self._published[0].seq:
            raise ValueError("seq must grow")
        self._published = (manifest, *self._published)[: self._kept]
        self._offer = Offer(manifest)
        outgoing = []
        for receiver in self._receivers.values():
            receiver.attempts = 0
            if receiver.is_linked:
                receiver.request_counts = True
                outgoing.append(self.send_offer(receiver, now))
        return outgoing

    def kept(self) -> tuple[Manifest, ...]:
        """Return the snapshots that can be requested, oldest first."""
        return self._published[::-1]

    def withdraw(self) -> None:
        """Forget the published snapshots, so that later receivers are not offered them. There must be no receivers."""
        self._published = ()
        self._offer = None

    def set_receivers(
        self, peers: Iterable[PeerId], linked: Set[PeerId], now: float, *, from_next: bool
    ) -> list[Outgoing]:
        """Replace the receivers. New ones are offered the current snapshot, or only later ones if `from_next`."""
        old = self._receivers
        self._receivers = {}
        after_seq = self._published[0].seq if from_next and self._published else -1
        outgoing = []
        for peer in peers:
            receiver = old.pop(peer, None)
            if receiver is None:
                receiver = OfferState(peer, after_seq, peer in linked)
                if receiver.is_linked:
                    outgoing += self._begin(receiver, now)
            self._receivers[peer] = receiver
        for gone in old.values():
            gone.timer = None
        return outgoing

    def link_up(self, peer: PeerId, now: float) -> list[Outgoing]:
        """Offer the current snapshot to `peer`, even if it acknowledged it over an earlier link."""
        receiver = self._receivers.get(peer)
        if receiver is None:
            return []
        receiver.is_linked = True
        receiver.request_counts = False
        return self._begin(receiver, now)

    def link_down(self, peer: PeerId) -> None:
        receiver = self._receivers.get(peer)
        if receiver is not None:
            receiver.is_linked = False
            receiver.request_counts = False
            receiver.timer = None

    def _begin(self, receiver: OfferState, now: float) -> list[Outgoing]:
        receiver.attempts = 0
        if self._published and self._published[0].seq > receiver.after_seq:
            return [self.send_offer(receiver, now)]
        return []

    def send_offer(self, receiver: OfferState, now: float) -> Outgoing:
        """Return the offer for a receiver, and schedule its repetition."""
        assert self._offer is not None
        self._timers.set(receiver, now + self._retry.delay(receiver.attempts, self._rng))
        receiver.attempts += 1
        return receiver.peer, self._offer

    def seen(self, peer: PeerId, seq: int) -> None:
        receiver = self._receivers.get(peer)
        if receiver is not None and self._published and self._published[0].seq == seq:
            receiver.timer = None

    def requested(self, peer: PeerId, sha256: bytes) -> Manifest | None:
        """Return the requested snapshot if it is still kept. The request may also acknowledge the offer."""
        published = self._published
        for manifest in published:
            if manifest.sha256 == sha256:
                if manifest is published[0]:
                    receiver = self._receivers.get(peer)
                    if receiver is not None and receiver.request_counts:
                        receiver.timer = None
                return manifest
        return None
