"""The index of the content store: an SQLite database of objects, chunks, partials and pins.

    object   one row per complete file: root block, location, last use
    chunk    SHA-256 of a chunk -> object and offset, so that a chunk that is already here is never downloaded
    partial  one row per unfinished file
    pin      (digest, reason); a pinned object or partial is never evicted

New models arrive in every round. To spare the disk, their rows are kept in a second database, `memory`, which has the
same tables. Queries see both databases through views. `close` moves the remaining rows to the disk, where such objects
are `volatile` and valid until the machine reboots (table `boot`). If the process is killed, their files become partials
at the next start (`content_objects.open_index`).

Everything except the pins can be rebuilt from the files. The pins have a spare copy (`PinCopy`).

The index is not thread-safe. The store calls it under its lock.
"""

import contextlib
import hashlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from peer.store.dag import parse_root_cid, root_cid
from peer.store.database import DamagedError, Database

# Reasons for pins. A user's pin stays until the user removes it.
PROVIDED = "provided"  # the file is public and announced
FETCHED = "fetched"  # a user fetched it
# A protocol's pin stays as long as the protocol needs the file.
POINTED = "pointed"  # a snapshot that the swarm's pointer names, or named recently
EXCHANGE = "exchange"  # a model in transit between members
LAST_EXCHANGE = "last exchange"  # the same, in the final merge
VERSION_LOG = "version log"  # this and the following ones are explained in `peer.versions.files`
PROVISIONAL_VERSION = "provisional version"
PROPOSED_VERSION = "proposed version"
NEXT_VERSION = "next version"
MERGED_MODEL = "being merged"
BEST_MODEL = "best so far"
JOINT_MODEL = "last model of all sites"
OPEN_CANDIDATES = "awaits a lost site"
FIRST_WEIGHTS = "first weights"
LAST_MIX_MODEL = "last mix"  # for a site that has started again
POOLED_VALUES = "pooled values"  # see `peer.pooling.files`
_OF_PROTOCOLS = (
    POINTED,
    EXCHANGE,
    LAST_EXCHANGE,
    VERSION_LOG,
    PROVISIONAL_VERSION,
    PROPOSED_VERSION,
    NEXT_VERSION,
    MERGED_MODEL,
    BEST_MODEL,
    JOINT_MODEL,
    OPEN_CANDIDATES,
    FIRST_WEIGHTS,
    LAST_MIX_MODEL,
    POOLED_VALUES,
)
_NEWEST = ": newest"


def newest_for(purpose: str) -> str:
    """Return the pin reason for the newest model that is kept for `purpose`."""
    return purpose + _NEWEST


def is_user_pin(reason: str) -> bool:
    """Return whether this is a user's pin, so that the loss of the file must be reported."""
    return reason not in _OF_PROTOCOLS and not reason.endswith(_NEWEST)


class Pin(NamedTuple):
    """A file and the reason to keep it."""

    digest: bytes
    reason: str


class PinCopy:
    """A spare copy of the pins. It is not flushed to the disk, because it only adds pins that the index lacks.

    Its first line is the SHA-256 of the second, in hex. The second is `{"<cid>": ["<reason>", ...], ...}`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> list[Pin] | None:
        """Return the pins, or None if the copy is missing or damaged."""
        try:
            checksum, _, text = self._path.read_bytes().partition(b"\n")
            if checksum.decode() != hashlib.sha256(text).hexdigest():
                return None
            reasons = msgspec.json.decode(text, type=dict[str, list[str]])
            return [Pin(parse_root_cid(cid), reason) for cid in reasons for reason in reasons[cid]]
        except OSError, ValueError, msgspec.DecodeError:
            return None

    def write(self, pins: list[Pin]) -> bool:
        """Replace the copy, and return whether that succeeded."""
        reasons: dict[str, list[str]] = {}
        for pin in pins:
            reasons.setdefault(root_cid(pin.digest), []).append(pin.reason)
        text = msgspec.json.encode(reasons)
        new = self._path.with_name(self._path.name + ".tmp")
        with contextlib.suppress(OSError):
            new.write_bytes(hashlib.sha256(text).hexdigest().encode() + b"\n" + text)
            new.replace(self._path)
            return True
        return False


_SCHEMA = """
CREATE TABLE object (
    id INTEGER PRIMARY KEY,
    digest BLOB NOT NULL UNIQUE,
    root BLOB NOT NULL,
    elsewhere TEXT,
    mtime_ns INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL,
    volatile INTEGER NOT NULL,
    added_s REAL NOT NULL,
    used_s REAL NOT NULL,
    uses INTEGER NOT NULL
);
CREATE TABLE chunk (
    digest BLOB NOT NULL,
    object INTEGER NOT NULL,
    offset INTEGER NOT NULL,
    length INTEGER NOT NULL,
    PRIMARY KEY (digest, object)
) WITHOUT ROWID;
CREATE INDEX chunk_of_object ON chunk (object);
CREATE TABLE partial (
    digest BLOB PRIMARY KEY,
    root BLOB NOT NULL,
    size_bytes INTEGER NOT NULL,
    touched_s REAL NOT NULL
) WITHOUT ROWID;
CREATE TABLE pin (digest BLOB NOT NULL, reason TEXT NOT NULL, PRIMARY KEY (digest, reason)) WITHOUT ROWID;
CREATE TABLE boot (id TEXT NOT NULL);
"""
_IN_MEMORY = _SCHEMA.replace("CREATE TABLE ", "CREATE TABLE memory.").replace("CREATE INDEX ", "CREATE INDEX memory.")
_VIEWS = "".join(
    f"CREATE TEMP VIEW {table} AS SELECT * FROM main.{table} UNION ALL SELECT * FROM memory.{table};"  # noqa: S608
    for table in ("object", "partial", "pin")
)
_WRONG_ROWS = """
SELECT 'object' FROM object WHERE typeof(digest) <> 'blob' OR typeof(root) <> 'blob'
    OR typeof(elsewhere) NOT IN ('null', 'text') OR typeof(mtime_ns) <> 'integer' OR typeof(size_bytes) <> 'integer'
    OR volatile NOT IN (0, 1) OR NOT added_s BETWEEN 0 AND 1e11 OR NOT used_s BETWEEN 0 AND 1e11
    OR typeof(uses) <> 'integer'
UNION ALL SELECT 'partial' FROM partial WHERE typeof(digest) <> 'blob' OR length(digest) <> 32 OR typeof(root) <> 'blob'
    OR typeof(size_bytes) <> 'integer' OR NOT touched_s BETWEEN 0 AND 1e11
UNION ALL SELECT 'pin' FROM pin WHERE typeof(digest) <> 'blob' OR length(digest) <> 32 OR typeof(reason) <> 'text'
UNION ALL SELECT c.object + c.offset + c.length + o.id + b.id FROM chunk c, object o, boot b WHERE 0
"""
_NEXT_NUMBER = """
SELECT 1 + max((SELECT coalesce(max(id), 0) FROM main.object), (SELECT coalesce(max(id), 0) FROM memory.object))
"""
_PLACES = """
SELECT o.id, o.digest, c.offset, c.length FROM {0}.chunk c JOIN {0}.object o ON o.id = c.object WHERE c.digest = ?
"""
_KEYS = {  # the condition that selects the rows of one file in each table
    "chunk": "object = (SELECT id FROM memory.object WHERE digest = ?)",
    "object": "digest = ?",
    "partial": "digest = ?",
    "pin": "digest = ?",
}
_OBJECT_COLUMNS = "digest, root, elsewhere, mtime_ns, size_bytes, volatile, added_s, used_s, uses"


class ObjectRow(NamedTuple):
    """A whole file."""

    digest: bytes
    root: bytes
    elsewhere: str | None  # absolute path of a file that is registered in place; None: in the store's folder
    mtime_ns: int  # of a file in place, to detect a change
    size_bytes: int
    volatile: bool
    added_s: float
    used_s: float
    uses: int


class PartialRow(NamedTuple):
    """An unfinished file."""

    digest: bytes
    root: bytes
    size_bytes: int
    touched_s: float


class ChunkLocation(NamedTuple):
    """The location of a chunk."""

    object_digest: bytes
    offset: int
    length: int


class ContentIndex(Database):
    """The index at `path`, created if it is missing. Methods raise `StoreError` if SQLite or the disk fails."""

    schema = _SCHEMA
    schema_version = 1
    check = "integrity_check"
    _pin_copy: PinCopy | None = None
    _copied: list[Pin] | None = None
    _is_closed = False

    def _open(self) -> None:
        super()._open()
        with self._as_store_errors():
            self._db.execute("ATTACH ':memory:' AS memory")
            self._db.executescript(_IN_MEMORY + _VIEWS)

    def close(self) -> None:
        """Move the rows in memory to the disk, and close the database. May be called again."""
        if self._is_closed:
            return
        self._is_closed = True
        try:
            with self._transaction(durable=False):
                for (digest,) in self._rows("SELECT digest FROM memory.object UNION SELECT digest FROM memory.partial"):
                    self._persist(digest)
        finally:
            super().close()

    def check_rows(self) -> None:
        """Raise `DamagedError` for an impossible row. SQLite itself does not notice a flipped bit."""
        for (table,) in self._rows(_WRONG_ROWS):
            raise DamagedError(self._path, f"an invalid row in the table `{table}`")
        for digest, root in self._rows("SELECT digest, root FROM object"):
            if hashlib.sha256(root).digest() != digest:
                raise DamagedError(self._path, "a root block does not match its hash")

    def copy_pins_to(self, copy: PinCopy) -> None:
        """Keep `copy` up to date from now on."""
        self._pin_copy = copy
        self._copy_pins()

    def _copy_pins(self) -> None:
        if self._pin_copy is not None and self._copied != (pins := self.all_pins()):
            self._copied = pins if self._pin_copy.write(pins) else None

    @contextlib.contextmanager
    def _transaction(self, *, durable: bool) -> Iterator[None]:
        with super()._transaction(durable=durable):
            yield
        self._copy_pins()

    # Objects ---------------------------------------------------------------------------------------------------

    def add_object(
        self, row: ObjectRow, chunks: Iterable[tuple[bytes, int, int]], *, is_written: bool | None = None
    ) -> None:
        """Add or replace an object with the `(digest, offset, length)` of its chunks, and delete its partial.

        `is_written` puts the rows on the disk rather than in memory. By default, only volatile rows stay in memory.
        """
        is_written = not row.volatile if is_written is None else is_written
        with self._transaction(durable=not row.volatile):
            if is_written:
                self._persist(row.digest)
            self._delete_object(row.digest)
            self._delete("partial", row.digest)
            home = "main" if is_written else "memory"
            (number,) = self._db.execute(_NEXT_NUMBER).fetchone()
            marks = ", ".join("?" * len(row))
            columns = f"id, {_OBJECT_COLUMNS}"
            self._db.execute(f"INSERT INTO {home}.object ({columns}) VALUES (?, {marks})", (number, *row))  # noqa: S608
            self._db.executemany(
                f"INSERT OR IGNORE INTO {home}.chunk VALUES (?, ?, ?, ?)",  # noqa: S608
                ((digest, number, offset, length) for digest, offset, length in chunks),
            )

    def make_durable(self, digest: bytes) -> None:
        with self._transaction(durable=True):
            self._persist(digest)
            self._db.execute("UPDATE main.object SET volatile = 0 WHERE digest = ?", (digest,))

    def drop_object(self, digest: bytes, *, keep_pins: bool = False) -> None:
        """Delete an object's rows. This is durable for a durable object, or a power failure would report it as lost."""
        is_durable = self._rows("SELECT volatile FROM object WHERE digest = ?", (digest,)) == [(0,)]
        with self._transaction(durable=is_durable):
            self._delete_object(digest)
            if not keep_pins:
                self._delete("pin", digest)

    def demote(self, row: PartialRow) -> None:
        """Turn an object into a partial. Its pins stay."""
        with self._transaction(durable=True):
            self._persist(row.digest)
            self._delete_object(row.digest)
            self._db.execute("INSERT OR REPLACE INTO main.partial VALUES (?, ?, ?, ?)", row)

    def object_of(self, digest: bytes) -> ObjectRow | None:
        rows = self._rows(f"SELECT {_OBJECT_COLUMNS} FROM object WHERE digest = ?", (digest,))  # noqa: S608
        return ObjectRow(*rows[0]) if rows else None

    def objects(self, pin: str | None = None) -> list[ObjectRow]:
        """Return all objects, or those with this pin, the oldest first."""
        pinned = "? IS NULL OR digest IN (SELECT digest FROM pin WHERE reason = ?)"
        query = f"SELECT {_OBJECT_COLUMNS} FROM object WHERE {pinned} ORDER BY id"  # noqa: S608
        return [ObjectRow(*row) for row in self._rows(query, (pin, pin))]

    def ranks(self) -> list[tuple[bytes, int, float, int]]:
        """Return `(digest, size_bytes, used_s, uses)` of the unpinned objects that are not in place."""
        return self._rows(
            "SELECT digest, size_bytes, used_s, uses FROM object WHERE elsewhere IS NULL "
            "AND digest NOT IN (SELECT digest FROM pin) ORDER BY id"
        )

    def owned_bytes(self) -> int:
        """Return the bytes of all files in the store's folder. Partials count at their full length."""
        (row,) = self._rows(
            "SELECT (SELECT coalesce(sum(size_bytes + length(root)), 0) FROM object WHERE elsewhere IS NULL)"
            " + (SELECT coalesce(sum(size_bytes + length(root)), 0) FROM partial)"
        )
        return int(row[0])

    def places(self, chunk: bytes) -> list[ChunkLocation]:
        """Return up to four locations of a chunk, the newest first."""
        both = f"{_PLACES.format('main')} UNION ALL {_PLACES.format('memory')}"
        query = f"SELECT digest, offset, length FROM ({both}) ORDER BY id DESC LIMIT 4"  # noqa: S608
        return [ChunkLocation(*row) for row in self._rows(query, (chunk, chunk))]

    def note_uses(self, uses: Sequence[tuple[float, int, bytes]]) -> None:
        """Record uses, each as `(used_s, count, digest)`."""
        with self._transaction(durable=False):
            for home in ("main", "memory"):
                query = f"UPDATE {home}.object SET used_s = max(used_s, ?), uses = uses + ? WHERE digest = ?"  # noqa: S608
                self._db.executemany(query, uses)

    # Partials --------------------------------------------------------------------------------------------------

    def put_partial(self, row: PartialRow, *, pinned: str | None = None, durable: bool = False) -> None:
        """Add or update a partial. `pinned` is the reason for an additional pin."""
        with self._transaction(durable=durable):
            if durable:
                self._persist(row.digest)
            home = "main" if durable or self._is_written(row.digest) else "memory"
            self._db.execute(f"INSERT OR REPLACE INTO {home}.partial VALUES (?, ?, ?, ?)", row)  # noqa: S608
            if pinned is not None:
                self._db.execute(f"INSERT OR IGNORE INTO {home}.pin VALUES (?, ?)", (row.digest, pinned))  # noqa: S608

    def drop_partial(self, digest: bytes, *, keep_pins: bool = False) -> None:
        with self._transaction(durable=False):
            self._delete("partial", digest)
            if not keep_pins:
                self._delete("pin", digest)

    def partial_of(self, digest: bytes) -> PartialRow | None:
        rows = self._rows("SELECT * FROM partial WHERE digest = ?", (digest,))
        return PartialRow(*rows[0]) if rows else None

    def partials(self) -> list[PartialRow]:
        """Return all partials, the longest unused first."""
        return [PartialRow(*row) for row in self._rows("SELECT * FROM partial ORDER BY touched_s, digest")]

    # Pins and the rest -----------------------------------------------------------------------------------------

    def pin(self, digest: bytes, reason: str, *, durable: bool = True) -> None:
        with self._transaction(durable=durable):
            if durable:
                self._persist(digest)
            home = "main" if durable or self._is_written(digest) else "memory"
            self._db.execute(f"INSERT OR IGNORE INTO {home}.pin VALUES (?, ?)", (digest, reason))  # noqa: S608

    def add_pins(self, pins: Iterable[Pin]) -> None:
        with self._transaction(durable=True):
            self._db.executemany("INSERT OR IGNORE INTO main.pin VALUES (?, ?)", pins)

    def unpin(self, digest: bytes, reason: str | None) -> None:
        """Remove the pin with this reason, or all pins if `reason` is None."""
        with self._transaction(durable=False):
            for home in ("main", "memory"):
                query = f"DELETE FROM {home}.pin WHERE digest = ? AND reason = coalesce(?, reason)"  # noqa: S608
                self._db.execute(query, (digest, reason))

    def pins(self, digest: bytes) -> tuple[str, ...]:
        """Return the reasons, sorted."""
        rows = self._rows("SELECT DISTINCT reason FROM pin WHERE digest = ? ORDER BY reason", (digest,))
        return tuple(reason for (reason,) in rows)

    def all_pins(self) -> list[Pin]:
        """Return the pins that are on the disk, sorted."""
        return [Pin(*row) for row in self._rows("SELECT digest, reason FROM main.pin ORDER BY digest, reason")]

    def lost(self) -> list[bytes]:
        """Return the digests that a user has pinned and that have no object."""
        rows = self._rows(
            "SELECT digest, reason FROM pin WHERE digest NOT IN (SELECT digest FROM object) ORDER BY digest"
        )
        return list(dict.fromkeys(digest for digest, reason in rows if is_user_pin(reason)))

    def swap_boot(self, boot: str) -> str:
        """Store the machine's boot id, and return the previous one."""
        before = self._rows("SELECT id FROM main.boot")
        with self._transaction(durable=True):
            self._db.execute("DELETE FROM main.boot")
            self._db.execute("INSERT INTO main.boot VALUES (?)", (boot,))
        return str(before[0][0]) if before else boot

    def _is_written(self, digest: bytes) -> bool:
        query = "SELECT 1 FROM main.object WHERE digest = ?1 UNION ALL SELECT 1 FROM main.partial WHERE digest = ?1"
        return bool(self._rows(query, (digest,)))

    def _persist(self, digest: bytes) -> None:
        """Move the rows of an object or partial from memory to the disk."""
        for table, key in _KEYS.items():
            where = f"WHERE {key}"
            self._db.execute(f"INSERT OR REPLACE INTO main.{table} SELECT * FROM memory.{table} {where}", (digest,))  # noqa: S608
        for table, key in reversed(_KEYS.items()):
            self._db.execute(f"DELETE FROM memory.{table} WHERE {key}", (digest,))  # noqa: S608

    def _delete(self, table: str, digest: bytes) -> None:
        for home in ("main", "memory"):
            self._db.execute(f"DELETE FROM {home}.{table} WHERE digest = ?", (digest,))  # noqa: S608

    def _delete_object(self, digest: bytes) -> None:
        for home in ("main", "memory"):
            number = f"(SELECT id FROM {home}.object WHERE digest = ?)"  # noqa: S608
            self._db.execute(f"DELETE FROM {home}.chunk WHERE object = {number}", (digest,))  # noqa: S608
        self._delete("object", digest)
