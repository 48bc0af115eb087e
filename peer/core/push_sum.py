"""The core of push-sum: each share arrives exactly once or is refunded (delivery MASS). No I/O.

A share of a conserved quantity leaves the sender's state when it is given. It is announced by a numbered *parcel*,
which holds only its digest. The receiver fetches the bytes.

    sender      OPEN ──ParcelTaken──▶ settled
                  │ no ParcelTaken within `cancel_after_s`, or the link broke
                  ▼
                CANCELLED ──ParcelTaken──▶ settled;   ──ParcelVoided──▶ settled and refunded
    receiver    unknown ──Parcel──▶ arriving ──bytes admitted──▶ taken;   ──fetch failed──▶ void
                   └──Cancel──▶ void                             the answer never changes afterwards

The sender repeats a parcel until it gets an answer, and never takes a share back alone. It sends `Cancel`, and the
receiver answers `ParcelTaken`, or `ParcelVoided` as a promise never to take it. So a share is never at both ends. The
receiver does not answer while it fetches the bytes, so large shares are not cancelled for being slow. While a receiver
is unreachable, the sender must keep its shares, and their mass is missing. No protocol can avoid that, because the
sender cannot know whether a silent peer has taken a share.

Memory is bounded. The sender's numbers grow across all receivers and restarts. Each message carries `settled`, and the
sender never uses a lower number with that receiver again. At most `window` numbers above it are in use.

Durability is as in `pairs/protocol.py`. Before the shell sends messages, it saves the journal, the open shares and the
state with all events and given shares applied, as one record.

Invariants (tests/core/test_mass_properties.py): the sum of all states and of all open, untaken shares is constant. No
parcel is taken twice, or both taken and refunded. Every parcel settles if messages get through.
"""

from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heappop
from typing import Annotated

import msgspec

from peer.core.messages import Count, Message, PeerId
from peer.core.timers import Backoff, Timers, UniformSource
from topology.hashing import ordered

ROUNDS_AHEAD = 2  # of initial credit; with 1, half of the peers would have none at any time

ShareName = Annotated[bytes, msgspec.Meta(max_length=64)]
"""The digest of a share. The shell stores its bytes."""


class Parcel(Message, frozen=True):
    """Offers a share to the receiver."""

    number: Count
    settled: Count
    share: ShareName


class Cancel(Message, frozen=True):
    """Asks the receiver never to take this parcel, unless it already has."""

    number: Count
    settled: Count


class ParcelTaken(Message, frozen=True, tag="Took"):
    """The receiver has taken the parcel."""

    number: Count


class ParcelVoided(Message, frozen=True, tag="Void"):
    """The receiver has not taken the parcel and never will."""

    number: Count


MassMessage = Parcel | Cancel | ParcelTaken | ParcelVoided


@dataclass(frozen=True)
class MassConfig:
    """Timeouts and limits of parcels."""

    cancel_after_s: float = 120.0  # until an unanswered parcel is cancelled
    window: int = 16  # parcels to one receiver, counted from the oldest open one
    max_open: int = 4096  # open parcels to all receivers
    max_senders: int = 4096  # senders to remember; the least recently active is dropped first
    retry: Backoff = Backoff(base_s=5.0, cap_s=60.0)  # repeats the small parcel, not its share
    cancel_retry: Backoff = Backoff(base_s=2.0, cap_s=300.0)


class ShareArrived(msgspec.Struct, frozen=True):
    """Event: a share has arrived, and must be mixed exactly once."""

    sender: PeerId
    number: int
    share: ShareName


class ShareDelivered(msgspec.Struct, frozen=True):
    """Event: the receiver has the share, so the sender may drop its copy."""

    receiver: PeerId
    number: int
    share: ShareName


class ShareRefunded(msgspec.Struct, frozen=True):
    """Event: the receiver will never take the share, so it returns to the sender."""

    receiver: PeerId
    number: int
    share: ShareName


class MassMisbehaved(msgspec.Struct, frozen=True):
    """Event: a peer broke the protocol in a way that no loss, repetition, reordering or crash explains."""

    peer: PeerId
    kind: str


MassEvent = ShareArrived | ShareDelivered | ShareRefunded | MassMisbehaved


class SentParcel(msgspec.Struct, frozen=True, array_like=True):
    """A journal entry: an open parcel, or a settled one that was given after an open one."""

    receiver: PeerId
    number: int
    share: ShareName = b""
    is_cancelled: bool = False
    is_settled: bool = False


class SavedLedger(msgspec.Struct, frozen=True, array_like=True):
    """A journal entry for one sender: all numbers below `settled` are settled, and these later ones are decided."""

    sender: PeerId
    settled: int
    taken: tuple[int, ...] = ()
    void: tuple[int, ...] = ()


class MassJournal(msgspec.Struct, frozen=True, array_like=True):
    """The state that must survive a crash."""

    next_number: int = 0
    sent: tuple[SentParcel, ...] = ()
    received: tuple[SavedLedger, ...] = ()


@dataclass(eq=False, slots=True)
class OpenParcel:
    """An open parcel. `timer` is the time to repeat or cancel it."""

    receiver: PeerId
    number: int
    share: ShareName
    cancel_at: float
    is_cancelled: bool = False
    attempts: int = 0
    timer: float | None = None


@dataclass(slots=True)
class SenderLedger:
    """The state of one sender's numbers."""

    settled: int = 0
    taken: set[int] = field(default_factory=set)
    void: set[int] = field(default_factory=set)
    arriving: set[int] = field(default_factory=set)  # undecided, because their bytes are being fetched

    @property
    def num_numbers(self) -> int:
        return len(self.taken) + len(self.void) + len(self.arriving)

    def knows(self, number: int) -> bool:
        return number in self.taken or number in self.void

    def settle(self, below: int) -> None:
        """Forget the numbers that the sender will not use again."""
        if below > self.settled:
            self.settled = below
            self.taken = {number for number in self.taken if number >= below}
            self.void = {number for number in self.void if number >= below}
            self.arriving = {number for number in self.arriving if number >= below}


class PushSumCore:
    """Sends and receives the parcels of one peer. `journal` is the saved state; `rng` spreads the repetitions."""

    def __init__(
        self, config: MassConfig, *, rng: UniformSource, now: float, journal: MassJournal | None = None
    ) -> None:
        self.config = config
        self.counters: Counter[str] = Counter()
        self._rng = rng
        self._next_number = 0
        self.num_open = 0  # parcels that are not settled
        # For each receiver, its parcels from the oldest open one on. Settled parcels are None.
        self._runs: dict[PeerId, dict[int, OpenParcel | None]] = {}
        self._received: OrderedDict[PeerId, SenderLedger] = OrderedDict()
        self._timers: Timers[OpenParcel] = Timers()
        self._queue: list[tuple[PeerId, Message]] = []
        self._events: list[MassEvent] = []
        if journal is not None:
            self._restore(journal, now)

    def _restore(self, journal: MassJournal, now: float) -> None:
        self._next_number = journal.next_number
        for old in journal.sent:
            run = self._runs.setdefault(old.receiver, {})
            if old.is_settled:
                run[old.number] = None
                continue
            sent = OpenParcel(old.receiver, old.number, old.share, now + self.config.cancel_after_s, old.is_cancelled)
            run[old.number] = sent
            self.num_open += 1
            self._timers.set(sent, now)
        for one in journal.received:
            self._received[one.sender] = SenderLedger(one.settled, set(one.taken), set(one.void))

    def journal(self) -> MassJournal:
        """Return the state that must survive a crash, in a fixed order."""
        return MassJournal(
            self._next_number,
            tuple(
                SentParcel(receiver, number, is_settled=True)
                if sent is None
                else SentParcel(receiver, number, sent.share, sent.is_cancelled)
                for receiver, run in sorted(self._runs.items())
                for number, sent in run.items()
            ),
            tuple(
                SavedLedger(sender, one.settled, tuple(sorted(one.taken)), tuple(sorted(one.void)))
                for sender, one in self._received.items()
            ),
        )

    # Calls from the shell -------------------------------------------------------------------------------------------

    def can_give(self, receiver: PeerId) -> bool:
        return len(self._runs.get(receiver, ())) < self.config.window and self.num_open < self.config.max_open

    def give(self, receiver: PeerId, share: ShareName, now: float) -> int | None:
        """Send a share, which the shell removes from the state. Return its number, or None if there is no room."""
        if not self.can_give(receiver):
            return None
        number = self._next_number
        self._next_number += 1
        sent = OpenParcel(receiver, number, share, now + self.config.cancel_after_s)
        self._runs.setdefault(receiver, {})[number] = sent
        self.num_open += 1
        self.counters["parcels_given"] += 1
        self._repeat(sent, now)
        return number

    def cancel(self, receiver: PeerId, number: int, now: float) -> None:
        """Cancel an open parcel."""
        sent = self._open(receiver, number)
        if sent is not None and not sent.is_cancelled:
            self._cancel(sent, now)

    def announce(self, parcel: Parcel, sender: PeerId) -> bool:
        """Handle a parcel before its bytes are fetched, and return whether to fetch them.

        After True, the shell must call `receive_message` if the share is admitted, or else `refuse`.
        """
        one = self._accounts(sender, parcel.number, parcel.settled)
        if one is None or parcel.number in one.arriving:
            return False
        if one.knows(parcel.number):
            self._answer(sender, one, parcel.number)
            return False
        if not self._has_room(sender, one):
            return False
        one.arriving.add(parcel.number)
        return True

    def refuse(self, sender: PeerId, parcel: Parcel) -> None:
        """Void a parcel whose share was not fetched or was rejected, unless it is already taken."""
        self._decide(sender, parcel.number, parcel.settled, share=None)

    def link_up(self, peer: PeerId, now: float) -> None:
        """Repeat the open parcels to `peer` now."""
        for sent in list(self._runs.get(peer, {}).values()):
            if sent is not None:
                sent.attempts = 0
                self._repeat(sent, now)

    def link_down(self, peer: PeerId, now: float) -> None:
        """Cancel the open parcels to `peer`."""
        for sent in list(self._runs.get(peer, {}).values()):
            if sent is not None and not sent.is_cancelled:
                self._cancel(sent, now)

    # The interface of all cores -------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:  # noqa: ARG002  of cores
        """Handle a message of an authenticated sender. No content makes this raise."""
        match message:
            case Parcel():
                self._decide(sender, message.number, message.settled, message.share)
            case Cancel():
                if not self._is_arriving(sender, message.number):
                    self._decide(sender, message.number, message.settled, share=None)
            case ParcelTaken():
                self._settle(sender, message.number, is_void=False)
            case ParcelVoided():
                self._settle(sender, message.number, is_void=True)
            case _:
                self._events.append(MassMisbehaved(sender, "unexpected_message"))

    def messages_to_send(self, now: float) -> list[tuple[PeerId, Message]]:  # noqa: ARG002  the interface of cores
        """Return and clear the outgoing messages. The shell must save the journal before it sends them."""
        messages, self._queue = self._queue, []
        return messages

    def get_timer(self) -> float | None:
        heap = self._timers.heap
        while heap and heap[0][2].timer != heap[0][0]:
            heappop(heap)  # stale, see `Timers`
        return heap[0][0] if heap else None

    def handle_timer(self, now: float) -> None:
        for sent in self._timers.due(now):
            if not sent.is_cancelled and now >= sent.cancel_at:
                self._cancel(sent, now)
            else:
                self._repeat(sent, now)

    def next_event(self) -> MassEvent | None:
        return self._events.pop(0) if self._events else None

    # As sender ------------------------------------------------------------------------------------------------------

    def _open(self, receiver: PeerId, number: int) -> OpenParcel | None:
        return self._runs.get(receiver, {}).get(number)

    def _cancel(self, sent: OpenParcel, now: float) -> None:
        sent.is_cancelled = True
        sent.attempts = 0
        self.counters["parcels_cancelled"] += 1
        self._repeat(sent, now)

    def _repeat(self, sent: OpenParcel, now: float) -> None:
        settled = next(iter(self._runs[sent.receiver]))
        message = Cancel(sent.number, settled) if sent.is_cancelled else Parcel(sent.number, settled, sent.share)
        self._queue.append((sent.receiver, message))
        retry = self.config.cancel_retry if sent.is_cancelled else self.config.retry
        due = now + retry.delay(sent.attempts, self._rng)
        self._timers.set(sent, due if sent.is_cancelled else max(now, min(due, sent.cancel_at)))
        sent.attempts += 1

    def _settle(self, receiver: PeerId, number: int, *, is_void: bool) -> None:
        sent = self._open(receiver, number)
        if sent is None:
            return
        sent.timer = None
        self.num_open -= 1
        run = self._runs[receiver]
        run[number] = None
        while run and run[oldest := next(iter(run))] is None:
            del run[oldest]
        if not run:
            del self._runs[receiver]
        self.counters["parcels_refunded" if is_void else "parcels_delivered"] += 1
        self._events.append((ShareRefunded if is_void else ShareDelivered)(receiver, number, sent.share))

    # As receiver ----------------------------------------------------------------------------------------------------

    def _is_arriving(self, sender: PeerId, number: int) -> bool:
        one = self._received.get(sender)
        return one is not None and number in one.arriving

    def _decide(self, sender: PeerId, number: int, settled: int, share: ShareName | None) -> None:
        """Take the share, or void the parcel if `share` is None. A decision never changes."""
        one = self._accounts(sender, number, settled)
        if one is None:
            return
        one.arriving.discard(number)
        if not one.knows(number):
            if not self._has_room(sender, one):
                return
            if share is None:
                one.void.add(number)
                self.counters["parcels_voided"] += 1
            else:
                one.taken.add(number)
                self.counters["parcels_taken"] += 1
                self._events.append(ShareArrived(sender, number, share))
        self._answer(sender, one, number)

    def _answer(self, sender: PeerId, one: SenderLedger, number: int) -> None:
        self._queue.append((sender, ParcelTaken(number) if number in one.taken else ParcelVoided(number)))

    def _has_room(self, sender: PeerId, one: SenderLedger) -> bool:
        if one.num_numbers < self.config.window:
            return True
        self._events.append(MassMisbehaved(sender, "too_many_parcels"))
        return False

    def _accounts(self, sender: PeerId, number: int, settled: int) -> SenderLedger | None:
        """Return the state of the sender's numbers, or None if this number needs no answer."""
        if number < settled:
            self._events.append(MassMisbehaved(sender, "settled_number"))
            return None
        one = self._accounts_of(sender)
        one.settle(settled)
        return one if number >= one.settled else None  # a late copy: the sender has its answer

    def _accounts_of(self, sender: PeerId) -> SenderLedger:
        one = self._received.get(sender)
        if one is None:
            one = self._received[sender] = SenderLedger()
            if len(self._received) > self.config.max_senders:
                self._received.popitem(last=False)
        self._received.move_to_end(sender)
        return one


class ShareBudget:
    """Draws `count` receivers for each round of `own_id`, and limits how many shares it may give.

    With `is_paced`, each given share costs one `credit`, and each received or refunded share earns one. So the push-sum
    weight of a peer that receives nothing does not vanish. `credit` is the saved value, or None at the first start.
    """

    __slots__ = ("_count", "_is_paced", "_own_id", "_seed", "credit")

    def __init__(self, own_id: PeerId, *, seed: int, count: int, is_paced: bool, credit: int | None = None) -> None:
        self.credit = count * ROUNDS_AHEAD if credit is None else credit
        self._own_id = own_id
        self._seed = seed
        self._count = count
        self._is_paced = is_paced

    def drawn(self, near: Sequence[PeerId], turn: int) -> list[PeerId]:
        """Return `count` of the peers in `near`, drawn for this `turn`."""
        return sorted(ordered(near, self._seed, f"receivers of {self._own_id}", turn)[: self._count])

    def receivers(self, drawn: Sequence[PeerId], core: PushSumCore) -> list[PeerId]:
        """Return the drawn peers that may get a share now."""
        room = core.config.max_open - core.num_open
        if self._is_paced:
            room = min(room, self.credit)
        return [peer for peer in drawn if core.can_give(peer)][: max(0, room)]

    def given(self, number: int) -> None:
        self.credit -= number

    def got(self) -> None:
        """Earn the credit for a received or refunded share."""
        self.credit += 1
