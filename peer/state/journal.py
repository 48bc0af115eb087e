"""The shared state on disk: the chains of entries that this device has, and the proofs against authors who forked.

    entry   (author, seq) -> one signed entry, as it was sent
    fork    author -> two headers that cannot belong to one chain

A local entry is flushed to the disk before it is sent. Otherwise the device could reuse its number after a power
failure, which counts as a fork. Entries of other members are written in batches, because they can be fetched again.

Each row has a checksum, because a corrupted entry would look like a fork. One flipped bit is repaired. If the database
itself is damaged, its readable rows are copied into a new one. The local chain has a spare copy (`.own`), because a
device that is alone cannot fetch it. That copy is written at each checkpoint and at the end of a run.

Methods that write are thread-safe.
"""

import contextlib
import sqlite3
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import structlog

from peer.core.messages import PublicKey, decoded_in_threads
from peer.core.replication.chains import Accepted, EntryHeader, Envelope, Forked, Superseded
from peer.errors import StoreError
from peer.identity import verify
from peer.store.database import DamagedError, Database
from peer.store.record import SIDE_FILES, read_record, repair_bit_flip, write_record
from peer.system.atomic import quarantine


class ChainDeleted(msgspec.Struct, frozen=True):
    """The chain of `author` was deleted, because it is no longer a member."""

    author: PublicKey


@decoded_in_threads
class OwnCopy(msgspec.Struct, frozen=True, array_like=True):
    """This device's chain, from its newest checkpoint on."""

    entries: tuple[Envelope, ...] = ()


Change = Accepted | Superseded | Forked | ChainDeleted
log = structlog.get_logger()

_CHECKSUM_BYTES = 4
_ENTRIES = "SELECT rowid, CAST(entry AS BLOB) FROM entry NOT INDEXED ORDER BY rowid"
_FORKS = "SELECT rowid, CAST(first AS BLOB), CAST(second AS BLOB) FROM fork NOT INDEXED ORDER BY rowid"


class Journal(Database):
    """The journal at `path`, created if it is missing. Methods raise `StoreError` if SQLite or the disk fails."""

    schema = """
CREATE TABLE entry (author BLOB NOT NULL, seq INTEGER NOT NULL, entry BLOB NOT NULL, PRIMARY KEY (author, seq));
CREATE TABLE fork (author BLOB PRIMARY KEY, first BLOB NOT NULL, second BLOB NOT NULL);
"""
    schema_version = 1
    check = "integrity_check"  # this also compares tables with their indices
    num_damaged = 0  # unreadable rows

    def __init__(self, path: Path) -> None:
        self._lock = threading.Lock()
        self._own: list[Envelope] = []  # of this run, from the newest checkpoint on
        self._own_path = path.with_suffix(".own")
        super().__init__(path)
        for file in (path, *(path.with_name(f"{path.name}{suffix}") for suffix in SIDE_FILES)):
            with contextlib.suppress(OSError):  # a side file may not exist
                file.chmod(0o600)  # documents may contain tickets

    def close(self) -> None:
        if len(self._own) > 1:
            self._copy_own()
        self._own = []
        super().close()

    def add_own(self, entry: Envelope) -> None:
        """Add a local entry durably. A checkpoint replaces all earlier entries."""
        with self._transaction(durable=True):
            self._add(entry)
            if entry.is_checkpoint:
                self._delete_below(entry.author, entry.seq)
        if entry.is_checkpoint:
            self._own = [entry]
            self._copy_own()
        elif self._own:
            self._own.append(entry)

    def withdraw(self, entry: Envelope) -> None:
        """Delete a local entry that was never sent."""
        self._own = []
        with contextlib.suppress(OSError):
            self._own_path.unlink()
        with self._transaction(durable=True):
            self._db.execute("DELETE FROM entry WHERE author = ? AND seq = ?", (entry.author, entry.seq))

    def note(self, changes: Sequence[Change], *, durable: bool = False) -> None:
        """Write changes in order. Unless `durable` is set, a power failure may lose them."""
        with self._transaction(durable=durable):
            for change in changes:
                match change:
                    case Accepted(envelope=entry):
                        self._add(entry)
                    case Superseded(author=author, below_seq=seq):
                        self._delete_below(author, seq)
                    case ChainDeleted(author=author):
                        self._db.execute("DELETE FROM entry WHERE author = ?", (author,))
                    case Forked(first=first, second=second):
                        self._db.execute("DELETE FROM entry WHERE author = ?", (first.author,))
                        self._add_fork(first, second)

    def entries(self) -> list[Envelope]:
        """Return all entries, sorted by author and number. Damaged rows are repaired or removed."""
        found: dict[tuple[PublicKey, int], Envelope] = {}
        damaged, lacking = [], []
        for rowid, row in self._rows(_ENTRIES):
            entry = self._unpack(row, Envelope)
            if entry is not None:
                found[entry.author, entry.seq] = entry
            if not _is_sound(row):
                damaged.append(rowid)
                lacking += [entry] if entry is not None else []
        if lost := self._lost_of_own(found):
            log.warning("own_entries_regained", path=str(self._path), num_entries=len(lost), out_of=self._own_path.name)
            lacking += lost
            found.update({(entry.author, entry.seq): entry for entry in lost})
        if damaged or lacking:
            with contextlib.suppress(StoreError):  # if the disk is full, the next start repairs them
                self._repair(damaged, lacking)
        return [found[place] for place in sorted(found)]

    def _lost_of_own(self, found: dict[tuple[PublicKey, int], Envelope]) -> list[Envelope]:
        """Return the local entries that only the spare copy has, except those before the database's checkpoint."""
        copy = read_record(self._own_path, OwnCopy) or OwnCopy()
        author = copy.entries[0].author if copy.entries else b""
        begins = max((seq for (who, seq), entry in found.items() if who == author and entry.is_checkpoint), default=0)
        return [entry for entry in copy.entries if entry.seq >= begins and (author, entry.seq) not in found]

    def _repair(self, damaged: Sequence[int], lacking: Sequence[Envelope]) -> None:
        with self._transaction(durable=True):
            self._db.executemany("DELETE FROM entry WHERE rowid = ?", [(rowid,) for rowid in damaged])
            for entry in lacking:
                self._add(entry)

    def forks(self) -> list[tuple[EntryHeader, EntryHeader]]:
        """Return all proofs of forks."""
        found = [
            (self._unpack(first, EntryHeader), self._unpack(second, EntryHeader))
            for _, first, second in self._rows(_FORKS)
        ]
        proofs = [(first, second) for first, second in found if first is not None and second is not None]
        return sorted(proofs, key=lambda proof: proof[0].author)

    def take(self, entries: Sequence[tuple[object, ...]], forks: Sequence[tuple[object, ...]]) -> None:
        """Import the intact rows of a damaged journal."""
        found = [entry for (row,) in entries if (entry := self._unpack(row, Envelope)) is not None]
        with self._transaction(durable=True):
            for entry in found:
                self._add(entry)
            for first, second in forks:
                one, other = self._unpack(first, EntryHeader), self._unpack(second, EntryHeader)
                if one is not None and other is not None:
                    self._add_fork(one, other)

    @contextlib.contextmanager
    def _transaction(self, *, durable: bool) -> Iterator[None]:
        with self._lock, super()._transaction(durable=durable):
            yield

    def _unpack[T: (Envelope, EntryHeader)](self, row: object, kind: type[T]) -> T | None:
        """Decode a row and repair one flipped bit. For worse damage, count the row and return None."""
        if isinstance(row, bytes):
            data, checksum = row[:-_CHECKSUM_BYTES], int.from_bytes(row[-_CHECKSUM_BYTES:], "big")
            sound = repair_bit_flip(data, checksum)
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                what = msgspec.msgpack.decode(sound or b"", type=kind)
                if sound == data or verify(what.author, what.signed_part(), what.signature):
                    return what
        self.num_damaged += 1
        return None

    def _copy_own(self) -> None:
        with contextlib.suppress(StoreError):  # the older copy stays
            write_record(self._own_path, OwnCopy(tuple(self._own)))

    def _add(self, entry: Envelope) -> None:
        self._db.execute("INSERT OR REPLACE INTO entry VALUES (?, ?, ?)", (entry.author, entry.seq, _pack(entry)))

    def _add_fork(self, first: EntryHeader, second: EntryHeader) -> None:
        proof = (first.author, _pack(first), _pack(second))
        self._db.execute("INSERT OR REPLACE INTO fork VALUES (?, ?, ?)", proof)

    def _delete_below(self, author: PublicKey, seq: int) -> None:
        self._db.execute("DELETE FROM entry WHERE author = ? AND seq < ?", (author, seq))


def open_journal(path: Path, on_damaged: Callable[[str], None]) -> Journal:
    """Open the journal at `path`. If it is damaged or missing, rebuild it and call `on_damaged(reason)`.

    Raises `ConfigError` for a journal of a later version.
    """
    is_empty = path.exists() and not path.stat().st_size
    if not path.exists() and path.with_suffix(".own").exists():
        on_damaged(f"{path} was missing")
    try:
        if is_empty:  # SQLite would treat it as a new database
            raise DamagedError(path, "it is empty")
        return Journal(path)
    except DamagedError as error:
        entries, forks = ([], []) if is_empty else (_readable(path, _ENTRIES), _readable(path, _FORKS))
        aside = quarantine(path, with_suffixes=SIDE_FILES)
        journal = Journal(path)
        journal.take(entries, forks)
        journal.num_damaged = 1
        on_damaged(f"{error}, and was renamed to {aside.name}")
        return journal


def _readable(path: Path, query: str) -> list[tuple[object, ...]]:
    """Return the readable rows of a damaged database. It is read from both ends up to the damage."""
    rows: dict[int, tuple[object, ...]] = {}
    with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(path)) as db:
        for order in ("", " DESC"):
            with contextlib.suppress(sqlite3.Error):
                for rowid, *row in db.execute(query + order):
                    rows[rowid] = tuple(row)
    return list(rows.values())


def _is_sound(row: object) -> bool:
    return isinstance(row, bytes) and row[-_CHECKSUM_BYTES:] == _checksum(row[:-_CHECKSUM_BYTES])


def _pack(what: Envelope | EntryHeader) -> bytes:
    data = msgspec.msgpack.encode(what)
    return data + _checksum(data)


def _checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(_CHECKSUM_BYTES, "big")


# Writes this device's entries: each is signed, flushed to the disk, and only then sent.
#
# Two entries with the same number prove a fork, which bans the device permanently. But the disk may hold an old copy of
# the chain, such as a restored backup. The device cannot detect that, and cannot trust others to report it. So the
# first entry after each start is a checkpoint whose number is far above all earlier ones: the seconds since 1970 times
# 65,536, plus a random offset. The offset separates two starts within the same second of a stopped clock.
#
# *Lost entries.* Before its first entry, the device waits until linked members confirm that they have no newer entry of
# it, or until it has been alone for a while. Members return the entries that it lacks. Background writes wait longer
# for links to open. Otherwise a restored device would overwrite everything that it wrote after the backup.
#
# *A wrong clock.* When the device's time is corrected, a checkpoint corrects the timestamps that it wrote. Otherwise
# members would reject values from the future, and any other value would beat one from 1970. All these timestamps move
# by the same amount, so their order stays.
