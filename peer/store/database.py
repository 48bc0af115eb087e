"""SQLite databases that report damage and a full disk as errors of this package."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

from peer.errors import StoreError
from peer.store.record import is_flipped, later_version_error
from peer.system.atomic import DISK_FAILS, DISK_FULL, NO_PERMISSION

_DAMAGE = (
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_ERROR,  # a missing table or column
    sqlite3.SQLITE_IOERR_READ,  # a bad sector
)

_REASONS = {
    sqlite3.SQLITE_FULL: DISK_FULL,
    sqlite3.SQLITE_IOERR: f"{DISK_FAILS}, which may also be full",
    sqlite3.SQLITE_PERM: NO_PERMISSION,
    sqlite3.SQLITE_READONLY: "it cannot be written; check its owner, its permissions and the disk",
    sqlite3.SQLITE_CANTOPEN: "it cannot be opened; check its owner, its permissions and the disk",
    sqlite3.SQLITE_BUSY: "another program is using it; close that program",
}


class DamagedError(StoreError):
    """The database at `path` cannot be read. `detail` is for engineers."""

    def __init__(self, path: Path, detail: object) -> None:
        super().__init__(f"{path} is damaged ({detail})")


class Database:
    """An SQLite database that survives crashes and power failures. It is created if it is missing. Not thread-safe.

    It uses WAL mode. A durable transaction commits with `synchronous = FULL`. Others use `NORMAL`, which saves an fsync
    and may lose the last commits, but never damages the database.

    Methods raise `StoreError` if SQLite or the disk fails. A later version raises `ConfigError` before any write.

    Source: sqlite.org/wal.html, sqlite.org/pragma.html#pragma_synchronous, sqlite.org/rescode.html.
    """

    schema: ClassVar[str]  # statements that make the tables
    schema_version: ClassVar[int]
    check: ClassVar[str] = "quick_check"  # the pragma that looks for damage

    def __init__(self, path: Path) -> None:
        self._path = path
        self._synchronous = ""
        self._settle_version()
        with self._as_store_errors():
            self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
            self._db.text_factory = lambda text: text.decode(errors="replace")  # else a flipped bit stops every query
        try:
            self._open()
        except BaseException:
            self._db.close()
            raise

    def close(self) -> None:
        self._db.close()

    def compact(self) -> None:
        """Return unused space to the file system."""
        with self._as_store_errors():
            self._db.execute("VACUUM")
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def _settle_version(self) -> None:
        """Reject a later version, and repair a flipped bit. Opens read-only, because a normal open writes."""
        known = self.schema_version
        uri = self._path.absolute().as_uri()
        try:
            with contextlib.closing(sqlite3.connect(f"{uri}?mode=ro", uri=True)) as db:
                (version,) = db.execute("PRAGMA user_version").fetchone()
                (num_tables,) = db.execute("SELECT count(*) FROM sqlite_master").fetchone()
            if num_tables and is_flipped(version.to_bytes(4, "big", signed=True), known.to_bytes(4, "big")):
                with contextlib.closing(sqlite3.connect(self._path)) as db:
                    db.execute(f"PRAGMA user_version = {known}")
                return
        except sqlite3.Error, UnicodeDecodeError:  # `_open` reports the exact problem
            return
        if version > known:
            raise later_version_error(self._path)

    def _open(self) -> None:
        try:
            (mode,) = self._db.execute("PRAGMA journal_mode = WAL").fetchone()
            (sound,) = self._db.execute(f"PRAGMA {self.check}(1)").fetchone()
            (version,) = self._db.execute("PRAGMA user_version").fetchone()
            if version == 0:
                self._db.executescript(f"BEGIN;{self.schema}PRAGMA user_version = {self.schema_version};COMMIT;")
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise self._describe_error(error) from error
        if sound != "ok":
            raise DamagedError(self._path, sound)
        if mode != "wal":
            raise StoreError(
                f"cannot use {self._path}: this kind of disk does not support its database (SQLite in WAL mode); "
                "set store.folder in peer.toml to a folder on a local disk"
            )

    def _rows(self, query: str, values: tuple[object, ...] = ()) -> list[tuple[Any, ...]]:
        with self._as_store_errors():
            return self._db.execute(query, values).fetchall()

    @contextlib.contextmanager
    def _transaction(self, *, durable: bool) -> Iterator[None]:
        with self._as_store_errors():
            synchronous = "FULL" if durable else "NORMAL"
            if synchronous != self._synchronous:  # it cannot be changed within a transaction
                self._db.execute(f"PRAGMA synchronous = {synchronous}")
                self._synchronous = synchronous
            self._db.execute("BEGIN IMMEDIATE")
            try:
                yield
                self._db.execute("COMMIT")
            except BaseException:
                with contextlib.suppress(sqlite3.Error):  # sqlite rolls back by itself when the disk is full
                    self._db.execute("ROLLBACK")
                raise

    @contextlib.contextmanager
    def _as_store_errors(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise self._describe_error(error) from error

    def _describe_error(self, error: sqlite3.Error | UnicodeDecodeError) -> StoreError:
        """Distinguish damage from other failures, such as a locked database or a full disk."""
        is_garbled = isinstance(error, UnicodeDecodeError)  # SQLite's message quotes the damaged bytes
        code = getattr(error, "sqlite_errorcode", 0)
        if is_garbled or code in _DAMAGE:
            return DamagedError(self._path, "a garbled name" if is_garbled else error)
        return StoreError(f"cannot use {self._path}: {_REASONS.get(code & 0xFF, error)}")  # the low byte is the kind
