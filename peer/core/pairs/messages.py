"""The messages, events and states of pairwise exchanges. `protocol.py` explains the protocol.

    Propose ->   <- Accept or Busy,   Commit -> <- CommitAck,   <- OutcomeQuery,   Abort ->       all on the link stream

Every message carries the initiator's nonce. Vectors are sent by name, and the receiver fetches them.
"""

import enum
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import msgspec

from peer.core.messages import Count, Message, PeerId
from peer.core.timers import Backoff

VectorName = Annotated[bytes, msgspec.Meta(max_length=64)]
"""The digest of a frozen copy. The shell stores the bytes."""


class Propose(Message, frozen=True):
    """Starts an exchange with the initiator's vectors."""

    nonce: Count
    vectors: VectorName


class Accept(Message, frozen=True):
    """Answers with the responder's vectors. The responder now follows the initiator's decision."""

    nonce: Count
    vectors: VectorName


class Busy(Message, frozen=True):
    """Rejects a proposal. The responder has prepared nothing."""

    nonce: Count


class Commit(Message, frozen=True):
    """The initiator has applied the exchange, and the responder must do so too."""

    nonce: Count


class Abort(Message, frozen=True):
    """The initiator has not applied the exchange and never will."""

    nonce: Count


class OutcomeQuery(Message, frozen=True, tag="Query"):
    """Asks for the outcome of an accepted exchange."""

    nonce: Count


class CommitAck(Message, frozen=True, tag="Done"):
    """The responder has applied the exchange and will not ask about it again."""

    nonce: Count


PairMessage = Propose | Accept | Busy | Commit | Abort | OutcomeQuery | CommitAck


class ExchangeId(NamedTuple):
    """A globally unique id, because an initiator never reuses a nonce."""

    initiator: PeerId
    nonce: int


@dataclass(frozen=True)
class PairConfig:
    """Settings of pairwise exchanges."""

    timeout_s: float = 30.0  # for an unanswered proposal, which must exceed the time of both transfers
    is_exclusive: bool = False  # allow only one exchange at a time, for rules that outdated copies would break
    max_answers: int = 1  # concurrent exchanges as responder (averaging diverges from 3 in total)
    max_doubts: int = 64  # accepted exchanges with an unknown outcome, each of which keeps two copies
    max_unconfirmed: int = 1024  # committed exchanges without Done
    max_initiators: int = 4096  # whose newest nonce is remembered
    pause: Backoff = Backoff(base_s=0.02, cap_s=5.0)  # between postponed exchanges
    propose_retry: Backoff = Backoff(base_s=2.0, cap_s=30.0)  # the other end may not be listening yet
    commit_retry: Backoff = Backoff(base_s=2.0, cap_s=60.0)
    query_after_s: float = 30.0  # from Accept to the first Query, at least `timeout_s`
    query_retry: Backoff = Backoff(base_s=2.0, cap_s=600.0)


class FreezeVectors(msgspec.Struct, frozen=True):
    """Event: copy the vectors to send, then call `frozen` or `abandon`. `theirs` is empty at the initiator."""

    id: ExchangeId
    peer: PeerId
    theirs: VectorName = b""


class Committed(msgspec.Struct, frozen=True):
    """Event: add the result of the two copies to the state, then delete both.

    `is_fresh` means that no other exchange was committed since the local copy was made. A second exchange from the same
    state does not bring the devices closer.
    """

    id: ExchangeId
    peer: PeerId
    own: VectorName
    theirs: VectorName
    is_fresh: bool = True


class Aborted(msgspec.Struct, frozen=True):
    """Event: the exchange is aborted, so delete its copies."""

    id: ExchangeId
    peer: PeerId
    own: VectorName
    theirs: VectorName


class PairMisbehaved(msgspec.Struct, frozen=True):
    """Event: a peer broke the protocol in a way that loss, duplicates, reordering and crashes cannot explain."""

    peer: PeerId
    kind: str


PairEvent = FreezeVectors | Committed | Aborted | PairMisbehaved


class Prepared(msgspec.Struct, frozen=True, array_like=True):
    """An exchange that was accepted, with the names of both copies."""

    initiator: PeerId
    nonce: int
    own: VectorName
    theirs: VectorName


class PairJournal(msgspec.Struct, frozen=True, array_like=True):
    """The state of the exchanges that must survive a crash."""

    prepared: tuple[Prepared, ...] = ()
    unconfirmed: tuple[tuple[PeerId, int], ...] = ()
    newest: tuple[tuple[PeerId, int], ...] = ()


class PairState(enum.Enum):
    """The state of an exchange at one end."""

    __hash__ = object.__hash__  # Enum hashes in Python, which is slow

    FREEZING = enum.auto()  # the shell makes the copy
    PROPOSED = enum.auto()  # initiator: waits for an answer
    COMMITTED = enum.auto()  # initiator: has applied it, and waits for Done
    PREPARED = enum.auto()  # responder: has accepted, and waits for the decision
    OVER = enum.auto()


class PairInput(enum.Enum):
    """An input of an exchange's state machine."""

    __hash__ = object.__hash__  # see `PairState`

    FROZEN = enum.auto()  # the copy is ready
    ACCEPTED = enum.auto()
    CONFIRMED = enum.auto()  # Done
    COMMIT = enum.auto()
    OFF = enum.auto()  # Busy, Query, Abort, a timeout or `abandon`


_S, _I = PairState, PairInput

INITIATOR: dict[tuple[PairState, PairInput], PairState] = {
    (_S.FREEZING, _I.FROZEN): _S.PROPOSED,
    (_S.FREEZING, _I.OFF): _S.OVER,
    (_S.PROPOSED, _I.ACCEPTED): _S.COMMITTED,
    (_S.PROPOSED, _I.OFF): _S.OVER,
    (_S.COMMITTED, _I.CONFIRMED): _S.OVER,
}
RESPONDER: dict[tuple[PairState, PairInput], PairState] = {
    (_S.FREEZING, _I.FROZEN): _S.PREPARED,
    (_S.FREEZING, _I.OFF): _S.OVER,
    (_S.PREPARED, _I.COMMIT): _S.OVER,
    (_S.PREPARED, _I.OFF): _S.OVER,
}


@dataclass(eq=False, slots=True)
class ExchangeEnd:
    """One end of one exchange. `timer` is the time of its timeout or of its next repetition."""

    id: ExchangeId
    partner: PeerId
    table: dict[tuple[PairState, PairInput], PairState]
    own: VectorName = b""
    theirs: VectorName = b""
    stage: PairState = PairState.FREEZING
    began_at: float = 0.0
    num_before: int = 0  # exchanges committed when the copy was made
    attempts: int = 0
    is_doubt: bool = False
    is_answered: bool = False  # initiator: the responder's vectors are being fetched
    ends_at: float = 0.0  # when an initiator without an answer gives up
    timer: float | None = None

    def take(self, step: PairInput) -> bool:
        """Make a transition. Return False and change nothing if the table has none."""
        after = self.table.get((self.stage, step))
        if after is None:
            return False
        self.stage = after
        if after is PairState.OVER:
            self.timer = None
        return True


MAX_PATIENCE = 64.0


class PartnerTimeouts:
    """The initiator's timeout for each partner, learned from exchanges that timed out too early.

    The timeout applies once to the answer and once to its vectors. If a partner turns out to have been merely slow, it
    gets twice the time that it took, up to `MAX_PATIENCE` times `timeout_s`. Otherwise a large model could never be
    exchanged. An unknown partner gets the shortest known timeout.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._given_s: dict[PeerId, float] = {}  # timeout per partner
        self._given_up: dict[PeerId, ExchangeEnd] = {}  # the last timed-out exchange per partner

    def with_partner(self, partner: PeerId) -> float:
        """Return the timeout for `partner` in seconds."""
        return self._given_s.get(partner, min(self._given_s.values(), default=self._timeout_s))

    def answered_in_time(self, partner: PeerId) -> None:
        self._given_s.setdefault(partner, self._timeout_s)

    def give_up(self, one: ExchangeEnd, now: float) -> None:
        self._given_up[one.partner] = one
        if one.is_answered:
            self.answered_late(one.id.nonce, one.partner, now)

    def answered_late(self, nonce: Count, partner: PeerId, now: float) -> None:
        """Lengthen the partner's timeout if it has answered an exchange that timed out."""
        given_up = self._given_up.get(partner)
        if given_up is not None and given_up.id.nonce == nonce:
            del self._given_up[partner]
            took_s = max(now - given_up.began_at, self.with_partner(partner))
            self._given_s[partner] = min(2 * took_s, MAX_PATIENCE * self._timeout_s)

    def forget(self, partner: PeerId) -> None:
        """Reset the partner's timeout, because its next link may have another speed."""
        self._given_s.pop(partner, None)
        self._given_up.pop(partner, None)
