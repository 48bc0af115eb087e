"""`SharedState`: one daemon's replica of the documents of all members.

    Node ──link events, messages──▶ ReplicaCore ──entries──▶ Documents ──changes──▶ values, `changed`
                                     │      ▲
                                     │      └── OwnChain ◀── write, put
                                     └──▶ Journal (in threads)

The node drives it like a `ProtocolShell`, and calls `act` after each event. Entries of other members are saved in
batches in the background. If saving fails, they are fetched again after the next start. A local entry is
saved before it is sent.
"""

import contextlib
import ctypes
import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import trio

from peer.core.hybrid_clock import ClockFault, HybridClock
from peer.core.interface import Misbehaved
from peer.core.messages import Digest, Message, PeerId, PublicKey
from peer.core.reconciliation import CHAINS, Buckets, Heads, RootDigest
from peer.core.replication import chains
from peer.core.replication.chains import (
    Accepted,
    EntryHeader,
    Envelope,
    Forked,
    OwnChainStale,
    ReplicaConfig,
    Superseded,
)
from peer.core.replication.replica import ReplicaCore
from peer.errors import StateError, StoreError
from peer.identity import Identity, peer_id_of, verify
from peer.net.transport import Offload
from peer.state.documents import Changes, DocumentStore, Key
from peer.state.journal import ChainDeleted, Change, open_journal
from peer.state.key_values import KeyValues
from peer.state.own_chain import OwnChain, explain_entry_rejection
from peer.state.retention import Retention
from peer.state.room import WARNING_SHARE, applied, is_histogram, is_nearly_full
from peer.state.schema import STATEMENTS, TYPES, Entries, UserValue, as_text, read
from peer.status.failures import PUBLISHING, SAVING_STATE
from peer.status.notices import Notices

MAX_UNSAVED = 65_536  # changes that wait for a slow disk
TIDY_S = 60.0  # between two searches for documents and values to delete
PUT_PAUSE_S = 1.0  # between two entries from `put`; changes are collected meanwhile
HAND_OVER_LOOK_S = 0.2
DISK_PAUSE_S = 30.0  # after a failed write

TIME_ERROR = 5  # adjtimex(2): the clock is not synchronized
TIMEX_BYTES = 512  # larger than `struct timex` on any architecture; all zeros make the call read-only
_LIBC = ctypes.CDLL(None)
UNITS = (("years", 365 * 86_400), ("days", 86_400), ("h", 3600), ("min", 60))

log = structlog.get_logger()


def is_clock_synced() -> bool:
    """Return whether the kernel reports a synchronized clock (NTP). Always false outside Linux."""
    is_linux = sys.platform == "linux"
    if not is_linux:
        return False
    adjtimex = getattr(_LIBC, "adjtimex", None)
    return adjtimex is not None and 0 <= adjtimex(ctypes.create_string_buffer(TIMEX_BYTES)) < TIME_ERROR


def describe_clock_fault(fault: ClockFault) -> tuple[str, str]:
    """Describe a wrong clock, and the remedy."""
    seconds = abs(fault.ahead_ms) / 1000
    unit, size = next((unit, size) for unit, size in UNITS if seconds >= 2 * size or size == UNITS[-1][1])
    apart = f"{seconds / size:.0f} {unit} {'ahead of' if fault.ahead_ms > 0 else 'behind'}"
    if fault.is_sure:
        return f"This device's clock is {apart} the other members'.", "Correct it, preferably with a time server (NTP)."
    return (
        f"This device's clock is {apart} the other member's: one of the two is wrong.",
        "Set both with a time server (NTP).",
    )


@dataclass(frozen=True)
class WallClock:
    """The computer's time of day, and whether a time server keeps it."""

    now_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000
    is_synced: Callable[[], bool] = is_clock_synced


SYSTEM_CLOCK = WallClock()


class SharedState:
    """The replicated documents, saved in the journal at `path`. `send` queues a message for a linked peer.

    The constructor raises `StoreError` if the disk fails.
    """

    def __init__(
        self,
        swarm: Digest,
        identity: Identity,
        path: Path,
        *,
        rng: random.Random,
        send: Callable[[PeerId, Message], object],
        is_member: Callable[[PublicKey], bool],
        on_misbehaviour: Callable[[PeerId, str], None],
        notices: Notices | None = None,
        offload: Offload = trio.to_thread.run_sync,
        wall_clock: WallClock = SYSTEM_CLOCK,
    ) -> None:
        self._notices = notices or Notices()
        self.values = KeyValues()
        self.documents = DocumentStore(self._note_changes)
        self.clock = HybridClock(
            wall_clock.now_ms, steady_ms=lambda: int(trio.current_time() * 1000), is_set=wall_clock.is_synced
        )
        self.changed = trio.Event()  # set and replaced whenever a document changes
        self.is_leaving = False  # this device has stopped publishing its figures
        self.num_statements = 0  # counts the changes that affect admission
        self._forked_authors: dict[PublicKey, None] = {}
        self._own = identity.public_key
        self._send = send
        self._punish = on_misbehaviour
        self._offload = offload
        self._num_links = 0
        self.retention = Retention(self._own, self.documents, self.values, is_member)
        self._tidy_at = trio.current_time() + TIDY_S
        self._puts: dict[Key, str | None] = {}
        self._has_puts = trio.Event()
        self._unsaved: list[Change] = []
        self._has_unsaved = trio.Event()
        self._is_replaced = False  # the journal was damaged as a whole
        self._journal = open_journal(path, self._note_replaced)
        self.core = ReplicaCore(
            ReplicaConfig(swarm),
            self._own,
            is_authentic=_is_authentic,
            documents=self.documents,
            is_member=self.retention.takes,
            peer_id_of=peer_id_of,
            clock=self.clock,
            rng=rng,
            now=trio.current_time(),
        )
        newest_at = self._load(path)
        self._chain = OwnChain(
            swarm,
            identity,
            self.core,
            self.documents,
            self._journal,
            clock=self.clock,
            num_links=lambda: self._num_links,
            newest_at=newest_at,
            offload=offload,
        )

    def _load(self, path: Path) -> int:
        """Load the journal, and return the time of the newest local entry."""
        forks, entries = self._journal.forks(), self._journal.entries()
        with self.documents.loading() as useless:
            self.core.load(entries, forks)
        for author in useless:
            self.core.forget(author)
        self._forked_authors.update((first.author, None) for first, _ in forks)
        if self._journal.num_damaged and not self._is_replaced:
            self._note_damage(f"{path} has damaged entries ({self._journal.num_damaged})")
        newest_at = max((entry.at for entry in entries if entry.author == self._own), default=0)
        self.clock.resume(newest_at)
        return newest_at

    def _note_replaced(self, reason: str) -> None:
        self._is_replaced = True
        self._note_damage(reason)

    def _note_damage(self, reason: str) -> None:
        says = f"This device's list of members, bans and shared values may be incomplete: {reason}."
        do = "The other members restore it when they are online. This notice ends at the next start."
        self._notices.say("shared state", says, do)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Save changes in the background until cancelled, then save the rest."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._save)
                nursery.start_soon(self._write_puts)
                task_status.started()
        finally:
            self._save_now(self._take_unsaved())
            self.close()

    def close(self) -> None:
        """Close the journal. `run` does that at its end, and a second call does nothing."""
        self._journal.close()

    # Reading and writing ---------------------------------------------------------------------------------------

    async def write(self, changes: Changes) -> None:
        """Change this device's document. `changes` maps (map, key) to JSON (`peer.state.schema`), or to None to delete.

        The entry is durable and queued for sending on return. After `StateError` or `StoreError`, nothing has changed.
        """
        outdated = {key: self._puts[key] for key in changes if key in self._puts}
        await self._write(lambda: changes)
        self._forget_puts(outdated)

    async def _write(self, wanted: Callable[[], Changes]) -> None:
        """Write the result of `wanted()`. It is called late, because members may correct our clock while we wait."""
        _check(wanted())
        try:
            await self._chain.write(wanted)
        except StateError:
            overtaken = self.values.obsolete(self._own, self.clock.timestamp(), needs_room=True)
            if not overtaken:
                raise
            await self._chain.write(lambda: {**{("kv", key): None for key in overtaken}, **wanted()})
        self.act(trio.current_time())

    def put(self, changes: Changes) -> None:
        """Write these changes soon, in a batch with other calls. A failed write is repeated."""
        if not self.is_leaving:
            self._puts.update(changes)
            self._has_puts.set()

    async def set_value(self, key: str, value: Any) -> None:
        """Set one of the user's keys to a JSON value, or delete it with None. Raises the same errors as `write`."""
        await self._write(lambda: {("kv", key): as_text(UserValue(value, self.clock.timestamp()))})

    async def handed_over(self) -> PeerId:
        """Wait until another member has all of this device's entries, and return that member."""
        while not (holders := self.core.holders()):
            self.core.ask_holders(trio.current_time())
            self.act(trio.current_time())
            await trio.sleep(HAND_OVER_LOOK_S)
        return holders[0]

    @property
    def own_entries(self) -> Entries:
        return self.documents.entries(self._own)

    @property
    def planned_entries(self) -> Entries:
        """This device's document with the changes of `put` that are not written yet."""
        return applied(self.own_entries, self._puts)

    def events(self) -> dict[str, int]:
        """Return the event counters, under the names in `peer.status.prometheus.EVENTS`."""
        counts = self.core.counters
        refused = sum(count for name, count in counts.items() if name.startswith("refused_"))
        others = {name: count for name, count in counts.items() if not name.startswith("refused_")}
        return {**others, "entries_refused": refused}

    def entries_by_author(self) -> dict[PublicKey, Entries]:
        return {author: self.documents.entries(author) for author in self.documents.authors()}

    def electors(self) -> list[PublicKey]:
        """Return the authors that may vote: they have joined, and have not been offline for too long."""
        present = set(self.documents.authors()) - self.retention.departed()
        return [author for author in sorted(present) if ("member", "joined") in self.documents.entries(author)]

    def liars(self) -> list[PublicKey]:
        """Return the authors that are proven to have forked their chain."""
        return list(self._forked_authors)

    def outdate_admission(self) -> None:
        """Make the daemon judge its members again, although no statement has changed."""
        self.num_statements += 1
        self._signal_change()

    def timestamp(self) -> int:
        """Return the time of the hybrid logical clock."""
        return self.clock.timestamp()

    # Calls from the node, as in `peer.node.node.ProtocolShell`
    # -----------------------------------------------------------

    @staticmethod
    def handles(message: Message) -> bool:
        match message:
            case RootDigest() | Buckets() | Heads():
                return message.topic == CHAINS
            case _:
                return isinstance(message, chains.Entries | chains.Pull | chains.Fork)

    def link_up(self, peer: PeerId, now: float) -> None:
        self._num_links += 1
        self.core.link_up(peer, now)

    def link_down(self, peer: PeerId, now: float) -> None:  # noqa: ARG002  # same signature as in `ProtocolShell`
        self._num_links -= 1
        self.core.link_down(peer)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        self.core.receive_message(message, sender, now)

    def get_timer(self) -> float:
        return min(self.core.get_timer(), self._tidy_at)

    def handle_timer(self, now: float) -> None:
        self.core.handle_timer(now)
        if now >= self._tidy_at:
            self._tidy_at = now + TIDY_S
            self._tidy()

    def act(self, now: float) -> None:
        while (event := self.core.next_event()) is not None:
            match event:
                case Misbehaved(peer=peer, kind=kind):
                    self._punish(peer, kind)
                case OwnChainStale(seq=seq):
                    log.warning("state_was_an_old_copy", recovered_seq=seq)
                    self._chain.note_recovered()
                case Accepted() | Superseded():
                    self._note(event)
                case Forked(first=first):
                    self._note(event)
                    self._note_fork(first.author)
        for peer, message in self.core.messages_to_send(now):
            self._send(peer, message)
        self._check_clock()

    def _check_clock(self) -> None:
        if self._chain.is_misdated:
            self._has_puts.set()
        fault = self.clock.fault()
        if fault is None:
            self._notices.end("clock")
        else:
            self._notices.say("clock", *describe_clock_fault(fault))

    def _note_fork(self, author: PublicKey) -> None:
        self._forked_authors[author] = None
        self.outdate_admission()
        if author == self._own:
            log.error("this_device_is_banned", reason="two devices have used its key, or an old copy of its files")
        else:
            self._punish(peer_id_of(author), "equivocation")

    def _note_changes(self, author: PublicKey, changes: Changes) -> None:
        for (root, key), text in changes.items():
            if root == "kv":
                self.values.write(author, key, None if text is None else read(root, key, text))
        if author == self._own:
            self._check_room()
        self.num_statements += any(root in STATEMENTS or (root, key) == ("member", "joined") for root, key in changes)
        self._signal_change()

    def _check_room(self) -> None:
        removable = self.values.obsolete(self._own, self.clock.timestamp(), needs_room=True)
        if is_nearly_full(self.own_entries, removable):
            self._notices.say(
                "shared values",
                f"This device's shared values take more than {WARNING_SHARE:.0%} of their size limit.",
                "Delete some: `murmuration kv list` shows all, `murmuration kv delete KEY` deletes one.",
            )
        else:
            self._notices.end("shared values")

    def _signal_change(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def _tidy(self) -> None:
        departed = self.retention.departed()
        for author in self.retention.forget():
            self.core.forget(author)
            self._note(ChainDeleted(author))
        if self.retention.departed() != departed:
            self.outdate_admission()
        if self.values.obsolete(self._own, self.clock.timestamp()):
            self._has_puts.set()
        self._check_room()

    # The disk ----------------------------------------------------------------------------------------------------

    def _note(self, change: Change) -> None:
        if len(self._unsaved) < MAX_UNSAVED:
            self._unsaved.append(change)
            self._has_unsaved.set()

    def _take_unsaved(self) -> list[Change]:
        changes, self._unsaved = self._unsaved, []
        self._has_unsaved = trio.Event()
        return changes

    async def _save(self) -> None:
        while True:
            await self._has_unsaved.wait()
            if error := await self._offload(self._save_now, self._take_unsaved()):
                self._notices.fail(SAVING_STATE, error)
                await trio.sleep(DISK_PAUSE_S)
            else:
                self._notices.recover(SAVING_STATE)

    def _save_now(self, changes: list[Change]) -> StoreError | None:
        is_own = any(isinstance(change, Accepted) and change.envelope.author == self._own for change in changes)
        try:
            self._journal.note(changes, durable=is_own)
        except StoreError as error:
            log.warning("state_not_saved", reason=str(error), num_changes=len(changes))
            return error
        return None

    async def _write_puts(self) -> None:
        while True:
            await self._has_puts.wait()
            await self._chain.ask_others()
            self._has_puts = trio.Event()
            if ("member", "joined") in self.own_entries:  # members may have returned it since the `put`
                self._puts.pop(("member", "joined"), None)
            try:
                await self._write_valid_puts()
            except (StateError, StoreError) as error:
                log.warning("state_not_written", reason=str(error))
                self._notices.fail(PUBLISHING, error)
                self._has_puts.set()
                await trio.sleep(DISK_PAUSE_S)
            else:
                self._notices.recover(PUBLISHING)
            await trio.sleep(PUT_PAUSE_S)

    async def _write_valid_puts(self) -> None:
        """Write all changes of `put`. If they are rejected, write the valid figures and statements separately."""
        try:
            await self._write_batch(dict(self._puts))
        except StateError as error:
            rejection = error
        else:
            return
        valid = {key: text for key, text in self._puts.items() if not _violation(key, text)}
        for roots in (TYPES.keys() - STATEMENTS, STATEMENTS):
            with contextlib.suppress(StateError):
                await self._write_batch({key: text for key, text in valid.items() if key[0] in roots})
        raise rejection

    async def _write_batch(self, puts: Changes) -> None:
        await self._write(partial(self._still_due, puts))
        self._forget_puts(puts)
        self._check_histograms(puts)

    def _still_due(self, puts: Changes) -> Changes:
        """Return the `puts` that no `write` has replaced, and the deletion of this device's obsolete values."""
        obsolete = self.values.obsolete(self._own, self.clock.timestamp())
        due = {key: text for key, text in puts.items() if key in self._puts and not self.is_leaving}
        return {**{("kv", key): None for key in obsolete}, **due}

    def _forget_puts(self, done: Changes) -> None:
        self._puts = {key: text for key, text in self._puts.items() if (key, text) not in done.items()}

    def _check_histograms(self, puts: Changes) -> None:
        if any(map(is_histogram, self.own_entries)):
            self._notices.end("histograms")
        elif any(text and is_histogram(key) for key, text in puts.items()):
            self._notices.say(
                "histograms",
                "This device has no room to publish its histograms, so the swarm's running AUC lacks its samples.",
                "The choice of a version does not depend on them. Fewer shared values or bans would make room.",
            )


def _check(changes: Changes) -> None:
    """Raise `StateError` if a value violates the schema, without waiting for the write."""
    for key, text in changes.items():
        if violation := _violation(key, text):
            raise StateError(violation if key[0] == "kv" else f"{key[1]}: {violation}")


def _violation(key: Key, text: str | None) -> str:
    try:
        if text is not None:
            read(*key, text)
    except ValueError as error:
        return explain_entry_rejection(str(error))
    return ""


def _is_authentic(entry: Envelope | EntryHeader) -> bool:
    return verify(entry.author, entry.signed_part(), entry.signature)
