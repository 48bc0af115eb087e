"""Pairwise exchanges that both ends apply, or neither does (delivery PAIR).

An exchange is a two-phase commit that the initiator coordinates. Its id is the initiator and a nonce that is never
reused, even after a restart.

    initiator    FREEZING ──frozen──▶ PROPOSED ──Accept──▶ COMMITTED ──CommitAck──▶ forgotten
                     └───────────────────┴── Busy, timeout or OutcomeQuery ──▶ forgotten, which means aborted
    responder    FREEZING ──frozen──▶ PREPARED ──Commit──▶ applied and forgotten
                     └───────────────────┴──Abort──▶ dropped and forgotten

*Frozen copies.* Each end sends a copy of its vectors and keeps it. On commit, it computes a difference from the two
copies and *adds* it to its current state. So training continues meanwhile, and a late commit is still correct. For
linear, antisymmetric rules (pair averaging, A²CiD², DADAO's edge events), the two differences sum to zero. So
overlapping exchanges conserve the sum of all states.

They can still diverge. A device that averages one copy with m others moves by m/2 of the differences, which is unstable
from m = 3. So by default a device runs one exchange as initiator and one as responder. Some rules set `is_exclusive`,
which allows one in total. NoLoCo would otherwise count its progress twice, and DADAO's momentum would diverge.
Over slow links, all devices would then propose at once and refuse each other. So each exchange has a random rank, and a
device withdraws its unanswered proposal for one with a higher rank.

*Decision.* The initiator commits when it receives Accept, and repeats Commit until it receives CommitAck. An exchange
without a commit record is aborted (presumed abort [Mohan, Lindsay & Obermarck 1986]), so earlier failures need no
record. A PREPARED responder never decides alone, but repeats `OutcomeQuery`. Such a *doubt* keeps two copies but blocks
no other exchange. A device with `max_doubts` accepts nothing new.

*Duplicates.* A responder forgets an accepted exchange only on Commit or Abort. So a Commit for an unknown exchange is a
duplicate, and is just answered with CommitAck. The responder remembers each initiator's newest nonce, so that it
accepts no Propose twice. An initiator waits for CommitAck before it proposes again, so a newer Propose aborts an older
one.

*Duties of the shell.* Before it sends messages, it saves the `journal`, the frozen copies and the updated state
atomically. So a crash never splits a step. Propose and Accept carry only names of vectors. If `wants` is true, the
shell fetches and checks the vectors before it delivers the message. If that fails, it calls `decline` for a Propose and
`abandon` for an Accept.

Invariants (tests/core/pairs/test_pairing_properties.py): The two ends never decide differently, and each applies an
exchange at most once. Every doubt ends when messages flow. The sum of all states, including half-committed exchanges,
is constant.

Source: two-phase commit [Gray 1978, Notes on Data Base Operating Systems].
"""

import math
from collections import OrderedDict, deque
from collections.abc import Callable
from heapq import heappop

from peer.core.interface import QueuedCore
from peer.core.messages import Count, Message, PeerId
from peer.core.pairs.messages import (
    INITIATOR,
    RESPONDER,
    Abort,
    Aborted,
    Accept,
    Busy,
    Commit,
    CommitAck,
    Committed,
    ExchangeEnd,
    ExchangeId,
    FreezeVectors,
    OutcomeQuery,
    PairConfig,
    PairEvent,
    PairInput,
    PairJournal,
    PairMisbehaved,
    PairState,
    PartnerTimeouts,
    Prepared,
    Propose,
    VectorName,
)
from peer.core.timers import Backoff, Timers, UniformSource
from topology.hashing import position

MAX_OWED = 16  # postponed exchanges
NONCES_PER_LIFE = 2**32
MAX_LIVES = 2**21  # so that nonces fit `Count`


def _rank(key: ExchangeId) -> int:
    """Return a random number that all devices know for an exchange."""
    return position("rank of an exchange", key.initiator, key.nonce)


class PostponedExchanges:
    """A queue of exchanges that are due but must wait, because one end is busy.

    This lets devices meet as often as their clocks demand, if there is time. A short random `pause` follows each
    exchange, so that other peers can propose. It grows with consecutive `Busy` answers.
    """

    def __init__(self, pause: Backoff, rng: UniformSource) -> None:
        self._pause_ends: float | None = None
        self._peers: deque[PeerId] = deque()
        self._pause = pause
        self._rng = rng
        self._num_refused = 0

    def __len__(self) -> int:
        return len(self._peers)

    @property
    def timer(self) -> float | None:
        """The end of the pause, if an exchange waits for it."""
        return self._pause_ends if self._peers else None

    def add(self, peer: PeerId) -> bool:
        """Queue an exchange, or return False if the queue is full."""
        if len(self._peers) >= MAX_OWED:
            return False
        self._peers.append(peer)
        return True

    def refused(self, peer: PeerId, now: float) -> None:
        """Move a busy peer to the end of the queue, and lengthen the pause."""
        self.add(peer)
        self._pause_ends = now + self._pause.delay(self._num_refused, self._rng)
        self._num_refused += 1

    def accepted(self, now: float) -> None:
        self._num_refused = 0
        self._pause_ends = now + self._pause.delay(0, self._rng)

    def drop(self, peer: PeerId) -> None:
        self._peers = deque(other for other in self._peers if other != peer)

    def drop_repeats(self) -> None:
        """Keep one exchange for each peer."""
        self._peers = deque(dict.fromkeys(self._peers))

    def take(self, now: float, is_free: Callable[[PeerId], bool]) -> PeerId | None:
        """Remove and return the first free peer, or None if there is none or the pause is running."""
        if self._pause_ends is not None and now < self._pause_ends:
            return None
        self._pause_ends = None
        peer = next(filter(is_free, self._peers), None)
        if peer is not None:
            self._peers.remove(peer)
        return peer


class PairCore(QueuedCore[PairEvent]):
    """The pairwise exchanges of one device.

    `life` increases with every start of the device, and `journal` is from the previous start. `rng` adds jitter.
    """

    def __init__(
        self,
        config: PairConfig,
        own_id: PeerId,
        *,
        life: int,
        rng: UniformSource,
        now: float,
        journal: PairJournal | None = None,
    ) -> None:
        if not 0 <= life < MAX_LIVES:
            raise ValueError(f"life {life} is not in 0 .. {MAX_LIVES - 1}")
        super().__init__()
        self.config = config
        self.own_id = own_id
        self.patience = PartnerTimeouts(config.timeout_s)
        self._rng = rng
        self._num_committed = 0  # since this start
        self._next_nonce = life * NONCES_PER_LIFE
        self._own: ExchangeEnd | None = None  # FREEZING or PROPOSED
        self._unconfirmed: dict[PeerId, ExchangeEnd] = {}  # COMMITTED, by responder
        self._answers: dict[PeerId, ExchangeEnd] = {}  # FREEZING or PREPARED, by initiator
        self._newest: OrderedDict[PeerId, int] = OrderedDict()  # newest accepted or aborted nonce per initiator
        self._postponed = PostponedExchanges(config.pause, rng)
        self._timers: Timers[ExchangeEnd] = Timers()
        if journal is not None:
            self._restore(journal, now)

    def _restore(self, journal: PairJournal, now: float) -> None:
        for peer, nonce in journal.newest:
            self._newest[peer] = nonce
        for peer, nonce in journal.unconfirmed:
            one = ExchangeEnd(ExchangeId(self.own_id, nonce), peer, INITIATOR, stage=PairState.COMMITTED)
            self._unconfirmed[peer] = one
            self._timers.set(one, now)
        for prepared in journal.prepared:
            key = ExchangeId(prepared.initiator, prepared.nonce)
            one = ExchangeEnd(
                key, key.initiator, RESPONDER, prepared.own, prepared.theirs, PairState.PREPARED, is_doubt=True
            )
            self._answers[key.initiator] = one
            self._timers.set(one, now)

    def journal(self) -> PairJournal:
        """Return the state that must survive a crash, in a fixed order."""
        return PairJournal(
            prepared=tuple(
                Prepared(one.id.initiator, one.id.nonce, one.own, one.theirs)
                for _, one in sorted(self._answers.items())
                if one.stage is PairState.PREPARED
            ),
            unconfirmed=tuple((peer, one.id.nonce) for peer, one in sorted(self._unconfirmed.items())),
            newest=tuple(self._newest.items()),
        )

    @property
    def num_doubts(self) -> int:
        """The number of accepted exchanges whose outcome is overdue."""
        return sum(one.is_doubt for one in self._answers.values())

    @property
    def exchanges_since(self) -> float:
        """The start of the oldest running exchange that is not in doubt, or infinity."""
        begun = [one.began_at for one in self._answers.values() if not one.is_doubt]
        return min(begun if self._own is None else [*begun, self._own.began_at], default=math.inf)

    # Calls from the shell -------------------------------------------------------------------------------------------

    def meet(self, peer: PeerId, now: float) -> None:
        """Start an exchange with `peer` as soon as both ends are free."""
        if peer == self.own_id or not self._postponed.add(peer):
            self.counters["meetings_missed"] += 1
        self._start_postponed(now)

    def propose(self, peer: PeerId, now: float) -> ExchangeId | None:
        """Start an exchange with `peer` now, or return None if that is not possible.

        It is not while another proposal is open, `peer` has not confirmed the last one, or too many are unconfirmed.
        """
        if not self._may_propose(peer):
            return None
        key = ExchangeId(self.own_id, self._next_nonce)
        self._next_nonce += 1
        self._own = ExchangeEnd(key, peer, INITIATOR, began_at=now)
        self._events.append(FreezeVectors(key, peer))
        self.counters["pairs_proposed"] += 1
        return key

    def frozen(self, key: ExchangeId, vectors: VectorName, now: float) -> bool:
        """Answer a `FreezeVectors` event. Return False if the copy is no longer needed."""
        one = self._own if key.initiator == self.own_id else self._answers.get(key.initiator)
        if one is None or one.id != key or not one.take(PairInput.FROZEN):
            return False
        one.own, one.num_before = vectors, self._num_committed
        if one.stage is PairState.PROPOSED:
            one.ends_at = now + self.patience.with_partner(one.partner)
            self._repeat(one, now)
        else:
            self._send(one.partner, Accept(key.nonce, vectors))
            self._timers.set(one, now + self.config.query_after_s)
        return True

    def answered(self, accept: Accept, sender: PeerId, now: float) -> None:
        """Report that the vectors of an Accept are being fetched. `receive_message` or `abandon` must follow."""
        own = self._own
        if own is not None and self._is_own(accept.nonce, sender):
            own.is_answered, own.ends_at = True, now + self.patience.with_partner(sender)
            self._timers.set(own, own.ends_at)

    def abandon(self, key: ExchangeId, now: float) -> None:
        """Give up an exchange because vectors could not be frozen, transferred or accepted.

        This has no effect once the initiator has committed or the responder has accepted.
        """
        if key.initiator == self.own_id:
            own = self._own
            if own is not None and own.id == key:
                self._withdraw(own)
                self._start_postponed(now)
            return
        one = self._answers.get(key.initiator)
        if one is not None and one.id == key and one.stage is PairState.FREEZING:
            self._drop(one)
            self._send(one.partner, Busy(key.nonce))
            self._start_postponed(now)

    def wants(self, message: Propose | Accept, sender: PeerId) -> bool:
        """Return whether the shell should fetch the message's vectors before delivering it."""
        if isinstance(message, Propose):
            key, before = ExchangeId(sender, message.nonce), self._answers.get(sender)
            return key.nonce > self._newest.get(sender, -1) and sender != self.own_id and self._may_accept(key, before)
        own = self._own
        return own is not None and own.stage is PairState.PROPOSED and self._is_own(message.nonce, sender)

    def decline(self, propose: Propose, sender: PeerId) -> None:
        """Reject a Propose whose vectors were lost or invalid, so that its initiator stops waiting."""
        self.counters["pairs_turned_down"] += 1
        self._send(sender, Busy(propose.nonce))

    def link_up(self, peer: PeerId, now: float) -> None:
        """Repeat the open Commit or Query to `peer` at once.

        A busy device has queued only its other partners meanwhile, and that backlog would prolong a cut.
        """
        self._postponed.drop_repeats()
        for one in (self._unconfirmed.get(peer), self._answers.get(peer)):
            if one is not None and one.stage is not PairState.FREEZING:
                one.attempts = 0
                self._repeat(one, now)

    def link_down(self, peer: PeerId, now: float) -> None:
        """Abort an open proposal to `peer`. An exchange accepted from it becomes a doubt."""
        self._postponed.drop(peer)
        self.patience.forget(peer)
        if self._own is not None and self._own.partner == peer:
            self._abort_proposal(self._own)
        one = self._answers.get(peer)
        if one is not None and one.stage is PairState.PREPARED:
            self._doubt(one)
        self._start_postponed(now)

    # The `Core` interface -------------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        match message:
            case Propose():
                self._receive_propose(message, sender, now)
            case Accept():
                self._receive_accept(message, sender, now)
            case Busy():
                if self._is_own(message.nonce, sender):
                    self.counters["pairs_refused"] += 1
                    assert self._own is not None
                    self._abort_proposal(self._own)
                    self._postponed.refused(sender, now)
            case Commit():
                self._receive_commit(message, sender)
            case Abort():
                self._receive_abort(message, sender)
            case OutcomeQuery():
                self._receive_query(message, sender)
            case CommitAck():
                one = self._unconfirmed.get(sender)
                if one is not None and one.id.nonce == message.nonce:
                    one.take(PairInput.CONFIRMED)
                    del self._unconfirmed[sender]
            case _:
                self._events.append(PairMisbehaved(sender, "unexpected_message"))
        self._start_postponed(now)

    def get_timer(self) -> float | None:
        heap = self._timers.heap
        while heap and heap[0][2].timer != heap[0][0]:
            heappop(heap)  # stale, see `Timers`
        timers = (heap[0][0] if heap else None, self._postponed.timer)
        return min((timer for timer in timers if timer is not None), default=None)

    def handle_timer(self, now: float) -> None:
        for one in self._timers.due(now):
            if one.stage is PairState.PROPOSED and now >= one.ends_at:
                self.counters["pairs_timed_out"] += 1
                self.patience.give_up(one, now)
                self._abort_proposal(one)
                self._send(one.partner, Abort(one.id.nonce))
            else:
                self._repeat(one, now)
        self._start_postponed(now)

    # Messages -------------------------------------------------------------------------------------------------------

    def _receive_propose(self, propose: Propose, sender: PeerId, now: float) -> None:
        newest, nonce = self._newest.get(sender, -1), propose.nonce
        before = self._answers.get(sender)
        if nonce <= newest:
            if before is not None and before.id.nonce == nonce and before.stage is PairState.PREPARED:
                if before.theirs != propose.vectors:
                    self._events.append(PairMisbehaved(sender, "equivocation"))
                else:
                    self._send(sender, Accept(nonce, before.own))
            return
        if before is not None:
            self._drop(before)  # a newer Propose implies that the older one was aborted
        key = ExchangeId(sender, nonce)
        if not self._may_accept(key) or sender == self.own_id:
            self._send(sender, Busy(nonce))
            self.counters["pairs_turned_down"] += 1
            return
        if self.config.is_exclusive and self._own is not None:
            self._postponed.add(self._own.partner)
            self._withdraw(self._own)
        self._note_nonce(sender, nonce)
        self._answers[sender] = ExchangeEnd(key, sender, RESPONDER, theirs=propose.vectors, began_at=now)
        self._events.append(FreezeVectors(key, sender, propose.vectors))

    def _receive_accept(self, accept: Accept, sender: PeerId, now: float) -> None:
        nonce, own = accept.nonce, self._own
        committed = self._unconfirmed.get(sender)
        if own is not None and own.id.nonce == nonce and own.partner != sender:
            self._events.append(PairMisbehaved(sender, "forged_accept"))
        elif own is not None and own.id.nonce == nonce and own.take(PairInput.ACCEPTED):
            self._own = None
            own.theirs, own.attempts = accept.vectors, 0
            self._unconfirmed[sender] = own
            self.counters["pairs_committed"] += 1
            self._postponed.accepted(now)
            self.patience.answered_in_time(sender)
            self._note_committed(own)
            self._repeat(own, now)
        elif committed is not None and committed.id.nonce == nonce:
            self._send(sender, Commit(nonce))
        else:
            self.patience.answered_late(nonce, sender, now)
            self._send(sender, Abort(nonce))

    def _receive_abort(self, abort: Abort, sender: PeerId) -> None:
        one = self._answers.get(sender)
        if one is not None and one.id.nonce == abort.nonce:
            self._drop(one)
        elif abort.nonce > self._newest.get(sender, -1):  # the shell may still fetch the vectors of its Propose
            self._note_nonce(sender, abort.nonce)

    def _receive_commit(self, commit: Commit, sender: PeerId) -> None:
        one = self._answers.get(sender)
        if one is not None and one.id.nonce == commit.nonce:
            if not one.take(PairInput.COMMIT):
                self._events.append(PairMisbehaved(sender, "commit_unasked"))
                return
            del self._answers[sender]
            self.counters["pairs_answered"] += 1
            self.counters["doubts_committed"] += one.is_doubt
            self._note_committed(one)
        elif commit.nonce > self._newest.get(sender, commit.nonce):
            self._events.append(PairMisbehaved(sender, "commit_unasked"))
            return
        self._send(sender, CommitAck(commit.nonce))

    def _receive_query(self, query: OutcomeQuery, sender: PeerId) -> None:
        committed = self._unconfirmed.get(sender)
        if committed is not None and committed.id.nonce == query.nonce:
            self._send(sender, Commit(query.nonce))
            return
        if self._is_own(query.nonce, sender):
            assert self._own is not None
            if self._own.is_answered:
                return  # its vectors are still being fetched, and it will ask again
            self._abort_proposal(self._own)  # a Query means that its Accept was lost
        self._send(sender, Abort(query.nonce))

    def _is_own(self, nonce: Count, partner: PeerId) -> bool:
        own = self._own
        return own is not None and own.id.nonce == nonce and own.partner == partner

    # Exchanges ------------------------------------------------------------------------------------------------------

    def _may_propose(self, peer: PeerId) -> bool:
        is_taken = self._own is not None or peer in self._unconfirmed or peer == self.own_id
        if is_taken or len(self._unconfirmed) >= self.config.max_unconfirmed:
            return False
        return not (self.config.is_exclusive and self._num_active_answers())

    def _start_postponed(self, now: float) -> None:
        """Start a postponed exchange if one is possible now."""
        if (peer := self._postponed.take(now, self._may_propose)) is not None:
            self.propose(peer, now)

    def _note_committed(self, one: ExchangeEnd) -> None:
        is_fresh = one.num_before == self._num_committed
        self._num_committed += 1
        self._events.append(Committed(one.id, one.partner, one.own, one.theirs, is_fresh))

    def _num_active_answers(self) -> int:
        return len(self._answers) - self.num_doubts

    def _may_accept(self, key: ExchangeId, without: ExchangeEnd | None = None) -> bool:
        """Return whether the proposal `key` can be accepted, not counting the exchange `without`."""
        config, own = self.config, self._own
        if config.is_exclusive and own is not None and (own.is_answered or _rank(key) < _rank(own.id)):
            return False
        num_active, num_all = self._num_active_answers(), len(self._answers)
        if without is not None:
            num_active, num_all = num_active - (not without.is_doubt), num_all - 1
        return num_active < config.max_answers and num_all < config.max_doubts

    def _withdraw(self, own: ExchangeEnd) -> None:
        if own.stage is PairState.PROPOSED:
            self._send(own.partner, Abort(own.id.nonce))
        self._abort_proposal(own)

    def _abort_proposal(self, own: ExchangeEnd) -> None:
        own.take(PairInput.OFF)
        self._own = None
        self.counters["pairs_called_off"] += 1
        self._events.append(Aborted(own.id, own.partner, own.own, own.theirs))

    def _drop(self, answer: ExchangeEnd) -> None:
        answer.take(PairInput.OFF)
        del self._answers[answer.partner]
        self._events.append(Aborted(answer.id, answer.partner, answer.own, answer.theirs))

    def _doubt(self, answer: ExchangeEnd) -> None:
        if not answer.is_doubt:
            answer.is_doubt = True
            self.counters["doubts"] += 1

    def _repeat(self, one: ExchangeEnd, now: float) -> None:
        """Send the message of the current stage, and schedule its repetition."""
        if one.stage is PairState.PROPOSED:
            self._send(one.partner, Propose(one.id.nonce, one.own))
            next_at = now + self.config.propose_retry.delay(one.attempts, self._rng)
            self._timers.set(one, min(next_at, one.ends_at))
        elif one.stage is PairState.COMMITTED:
            self._send(one.partner, Commit(one.id.nonce))
            self._timers.set(one, now + self.config.commit_retry.delay(one.attempts, self._rng))
        elif one.stage is PairState.PREPARED:
            self._doubt(one)
            self._send(one.partner, OutcomeQuery(one.id.nonce))
            self._timers.set(one, now + self.config.query_retry.delay(one.attempts, self._rng))
        one.attempts += 1

    def _send(self, peer: PeerId, message: Message) -> None:
        self._queue.append((peer, message))

    def _note_nonce(self, initiator: PeerId, nonce: int) -> None:
        """Also forget the least recent initiators beyond `max_initiators`, except those with an open exchange."""
        self._newest[initiator] = nonce
        self._newest.move_to_end(initiator)
        spare = len(self._newest) - self.config.max_initiators
        if spare > 0:
            for peer in [peer for peer in self._newest if peer not in self._answers][:spare]:
                del self._newest[peer]
