"""This device's own chain of entries: their numbers and their times."""

import secrets
from collections.abc import Callable

import msgspec
import trio

from peer.core.hybrid_clock import LOGICAL_BITS, MAX_SKEW_MS, HybridClock, unix_ms
from peer.core.messages import Digest
from peer.core.replication.chains import OVERHEAD_BYTES, Envelope
from peer.core.replication.gossip import QUEUE_FACTOR
from peer.core.replication.replica import ReplicaCore
from peer.errors import StateError
from peer.identity import Identity
from peer.net.transport import Offload
from peer.state.documents import Changes, DocumentStore, document_bytes
from peer.state.journal import Journal
from peer.state.room import fitted
from peer.state.schema import (
    MAX_DEPTH,
    MAX_KEY_LENGTH,
    MAX_VALUE_BYTES,
    TimestampCorrection,
    with_corrected_time,
)

NUMBERS_PER_S = 2**16
LAST_S = 2**32 - 2**24  # summer 2105; later numbers do not fit into a chain's version
ALONE_S = 3.0  # wait for confirmations while there is no link
BACKGROUND_WAIT_S = 30.0  # the same for background writes
PATIENCE_S = 15.0  # wait for linked members that do not answer
CONFIRMATIONS = 3  # or all linked members, if there are fewer
LOOK_S = 0.1

_EXPLANATIONS = {
    "unknown_key": f"a key has 1 to {MAX_KEY_LENGTH} characters, and no control characters",
    "value_too_long": f"the value is too long: {MAX_VALUE_BYTES} bytes of JSON are allowed",
    "text_too_long": f"a key has 1 to {MAX_KEY_LENGTH} characters, and no control characters",
    "value_too_deep": f"the value nests more than {MAX_DEPTH} deep",
    "bad_value": "the value has the wrong type or length for this key",
    "too_many_keys": "there are too many keys of this kind",
}


def explain_entry_rejection(reason: str) -> str:
    """Explain to the user why an entry is rejected. `reason` is a snake_case word from `peer.state.documents`."""
    return _EXPLANATIONS.get(reason, f"the members would reject this change ({reason})")


class OwnChain:
    """Writes entries of `identity` into `journal` and `replica`, one at a time."""

    def __init__(
        self,
        swarm: Digest,
        identity: Identity,
        replica: ReplicaCore,
        documents: DocumentStore,
        journal: Journal,
        *,
        clock: HybridClock,
        num_links: Callable[[], int],
        newest_at: int,
        offload: Offload,
    ) -> None:
        self._swarm = swarm
        self._identity = identity
        self._replica = replica
        self._documents = documents
        self._journal = journal
        self._clock = clock
        self._num_links = num_links
        self._offload = offload
        self._turn = trio.Lock()
        self._asks_since: float | None = trio.current_time()  # None: members have confirmed our newest entry
        self._newest_at = newest_at
        self._needs_new_number = True
        self._dated_since = clock.timestamp()  # later timestamps were written with the clock's current setting
        self._stepped_ms = clock.stepped_ms
        self._is_repaired = False  # the timestamps of earlier runs were corrected

    @property
    def seq(self) -> int:
        """The number of the newest local entry, or 0."""
        return self._replica.head(self._identity.public_key)[0]

    @property
    def is_misdated(self) -> bool:
        """Whether the clock was corrected since the last entry, so that timestamps are wrong."""
        return self.seq > 0 and abs(self._clock.stepped_ms - self._stepped_ms) > MAX_SKEW_MS

    def note_recovered(self) -> None:
        """Note that members have returned an entry that this device had lost."""
        self._asks_since = trio.current_time()
        self._needs_new_number = True

    async def write(self, wanted: Callable[[], Changes]) -> None:
        """Change this device's document, and correct its timestamps if necessary. The entry is durable on return.

        `wanted()` returns the changes, and is called when the write can proceed. Raises `StateError` if the document
        would be invalid, and `StoreError` if the disk fails. In both cases nothing changes.
        """
        async with self._turn:
            while True:
                await self.ask_others(ALONE_S)
                present = self._documents.entries(self._identity.public_key)
                with_room = fitted(present, wanted(), len(self._documents.authors()))
                changes = {key: text for key, text in with_room.items() if present.get(key) != text}
                if not changes and not self.is_misdated:
                    return
                seq = self.seq
                stepped_ms = self._clock.stepped_ms
                dates = self._dates(stepped_ms)
                entry = self._next(changes, dates)
                if reason := self._documents.rejection_for(entry):
                    raise StateError(explain_entry_rejection(reason))
                await self._offload(self._journal.add_own, entry)
                if self.seq == seq:
                    break
                await self._offload(self._journal.withdraw, entry)  # a member returned a later entry meanwhile
            self._documents.apply(entry)
            self._replica.append_own(entry, trio.current_time())
            self._newest_at, self._needs_new_number = entry.at, False
            self._dated_since, self._stepped_ms = dates.since + dates.by, stepped_ms
            self._is_repaired |= dates.by != 0

    async def ask_others(self, alone_s: float = BACKGROUND_WAIT_S) -> None:
        """Wait until members confirm this device's newest entry. Give up after `alone_s` if there is no link."""
        while self._asks_since is not None:
            asked_s = trio.current_time() - self._asks_since
            num_links, num_confirmed = self._num_links(), self._replica.num_confirmed
            is_known = 0 < min(num_links, CONFIRMATIONS) <= num_confirmed
            if is_known or asked_s >= (PATIENCE_S if num_links else alone_s):
                self._asks_since = None
            else:
                await trio.sleep(LOOK_S)

    def _dates(self, stepped_ms: int) -> TimestampCorrection:
        """Return the timestamp correction for an entry that is written now."""
        by_ms = stepped_ms - self._stepped_ms
        by_before_ms = min(0, by_ms - (0 if self._is_repaired else self._clock.missed_ms))
        return TimestampCorrection(
            self._clock.timestamp(), self._dated_since, by_ms << LOGICAL_BITS, by_before_ms << LOGICAL_BITS
        )

    def _next(self, changes: Changes, dates: TimestampCorrection) -> Envelope:
        """Return the next entry, signed."""
        author = self._identity.public_key
        seq, previous = self._replica.head(author)
        at = dates.latest
        changes = {
            key: text and with_corrected_time(key[0], text, TimestampCorrection(at)) for key, text in changes.items()
        }
        is_needed = self._needs_new_number or at <= self._newest_at or dates.by != 0
        is_checkpoint = is_needed or self._replica.is_checkpoint_due or self._is_queue_longer()
        if is_checkpoint:
            body = self._documents.draft_checkpoint(author, changes, dates)
        else:
            body = self._documents.draft(author, changes)
        number = max(seq + 2, _first_number(at)) if self._needs_new_number else seq + 1
        entry = Envelope(self._swarm, author, number, previous, at, is_checkpoint, body)
        return msgspec.structs.replace(entry, signature=self._identity.sign(entry.signed_part()))

    def _is_queue_longer(self) -> bool:
        """Return whether a checkpoint is much cheaper to send than the entries that are still queued."""
        document = document_bytes(self._documents.entries(self._identity.public_key)) + OVERHEAD_BYTES
        return self._replica.unpublished_bytes > QUEUE_FACTOR * document


def _first_number(at: int) -> int:
    """Return the number for the first entry after a start, at time `at`."""
    return min(unix_ms(at) // 1000, LAST_S) * NUMBERS_PER_S + secrets.randbelow(NUMBERS_PER_S)
