"""The reading half of the content store (`ContentObjects`), and its recovery at each start (`open_index`).

A damaged object is reported once and becomes a partial, which keeps its intact chunks and its pins. A file in place is
never modified. If it has vanished or changed, its object is dropped without a report.

Recovery trusts the files and makes the index agree with them. It deletes a file only if that is known to be volatile.
A root block beside a file proves that it is durable, even if the index disagrees.

    bytes    root block  index     result
    present  any         durable   an object; its root block is rewritten if necessary
    present  intact      volatile  an object, durable from now on
    present  none        volatile  an object until the next reboot; then forgotten, unless pinned and intact
    present  intact      -         hashed; an object again, or a partial if its bytes are wrong
    present  none        -         a partial: a received model, or a file whose root block is lost
    missing  any         durable   reported as lost; its pins stay for the next download
    missing  any         volatile  forgotten
    missing  any         -         an interrupted operation, or lost if it is pinned

A file whose length differs from its root block also becomes a partial.

An index with any damage, even in one row, is set aside and rebuilt in this way. The pins are restored from their copy.
If that is lost too, every object is pinned as `recovered`. An index of a later version is an error and stays unchanged.
`murmuration store unpin CID --reason recovered` releases such an object.
"""

import hashlib
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from functools import partial as bind
from pathlib import Path

import msgspec

from peer.errors import IntegrityError, RootError, StoreError
from peer.store.chunks import ChangedError, FileState, Reader, VerifiedTimes
from peer.store.content_folder import ContentFolder, as_store_errors
from peer.store.content_index import ChunkLocation, ContentIndex, ObjectRow, PartialRow, PinCopy
from peer.store.dag import Root, decode_root, root_cid
from peer.store.database import DamagedError
from peer.store.record import SIDE_FILES
from peer.system.atomic import Disk, OpenFile, quarantine, read_exactly

INDEX = "index.sqlite"
PINS = "index.sqlite.pins"
RECOVERED = "recovered"
MAX_REASON_LENGTH = 256
MAX_UNSAVED_USES = 1024
MAX_DECODED_ROOTS = 64  # above the files of recent rounds, so that listing them decodes none
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def open_index(
    folder: Path, files: ContentFolder, clock: Callable[[], float], on_damaged: Callable[[str, str], None]
) -> ContentIndex:
    """Open the index of the store in `folder`, and make it agree with the files. Raises `StoreError`."""
    path = folder / INDEX
    damage = ""
    reported = set()

    def report(cid: str, reason: str) -> None:
        reported.add(cid)
        on_damaged(cid, reason)

    try:
        index = _checked_index(path)
    except DamagedError as error:
        damage = str(error)
        quarantine(path, with_suffixes=SIDE_FILES)
        index = ContentIndex(path)
    try:
        copy = PinCopy(folder / PINS)
        num_regained = _Recovery(index, files, copy, clock(), report).run()
        index.copy_pins_to(copy)  # only now, or an interruption could leave an incomplete copy that looks valid
        for cid in map(root_cid, index.lost()):
            if cid not in reported:
                on_damaged(cid, "it was lost in an earlier run, and is still pinned")
    except BaseException:
        index.close()
        raise
    if damage or num_regained:
        on_damaged(INDEX, damage or f"it lacked {num_regained} of the stored files; they are listed again")
    return index


def _checked_index(path: Path) -> ContentIndex:
    index = ContentIndex(path)
    try:
        index.check_rows()
    except BaseException:
        index.close()
        raise
    return index


class _Recovery:
    """Makes `index` agree with `files`."""

    def __init__(
        self,
        index: ContentIndex,
        files: ContentFolder,
        copy: PinCopy,
        now: float,
        on_damaged: Callable[[str, str], None],
    ) -> None:
        self._index, self._files = index, files
        self._now = now
        self._on_damaged = on_damaged
        pins = copy.read()
        self._knows_pins = pins is not None
        if missing := set(pins or ()) - set(index.all_pins()):
            index.add_pins(missing)

    def run(self) -> int:
        """Return the number of objects that were missing from the index."""
        self._files.remove_temporary()
        has_rebooted = self._has_rebooted()
        rows = {row.digest: self._with_true_size(row) for row in self._index.objects() if row.elsewhere is None}
        for row in rows.values():
            if row.volatile:
                self._compare_volatile(row, has_rebooted=has_rebooted)
            else:
                self._compare_durable(row)
        found = self._files.found()
        unknown = (found.data | found.roots) - rows.keys()
        num_regained = sum([self._adopt(digest) for digest in sorted(unknown)])
        self._compare_partials()
        return num_regained

    def _has_rebooted(self) -> bool:
        try:
            boot = _BOOT_ID.read_text().strip()
        except OSError:  # not Linux, so assume a reboot each time
            boot = ""
        return self._index.swap_boot(boot) != boot or not boot

    def _with_true_size(self, row: ObjectRow) -> ObjectRow:
        """Correct the row's size from its root block."""
        if self._files.size_of(row.digest) == row.size_bytes:
            return row
        root = decode_root(row.root)
        if root.size_bytes != row.size_bytes:
            row = row._replace(size_bytes=root.size_bytes)
            self._index.add_object(row, root.places())
        return row

    def _compare_volatile(self, row: ObjectRow, *, has_rebooted: bool) -> None:
        if self._files.size_of(row.digest) != row.size_bytes:
            self._forget(row)
        elif self._files.root_of(row.digest) is not None:
            self._index.make_durable(row.digest)
        elif has_rebooted:
            if self._index.pins(row.digest) and not self._wrong_bytes(row.digest, decode_root(row.root)):
                self._files.settle(row.digest, row.root)
                self._index.make_durable(row.digest)
            else:
                self._forget(row)

    def _forget(self, row: ObjectRow) -> None:
        self._index.drop_object(row.digest)
        self._files.remove_object(row.digest)

    def _compare_durable(self, row: ObjectRow) -> None:
        size_bytes = self._files.size_of(row.digest)
        if size_bytes == row.size_bytes:
            if self._files.root_of(row.digest) is None:
                self._files.write_root(row.digest, row.root)
        elif size_bytes is not None:
            self._make_partial(row.digest, row.root, row.size_bytes, "its file has the wrong size")
        elif self._files.partial_size(row.digest) is not None:  # killed while it became a partial
            self._index.demote(PartialRow(row.digest, row.root, row.size_bytes, self._now))
        else:
            self._index.drop_object(row.digest, keep_pins=True)
            self._files.remove_object(row.digest)
            self._on_damaged(root_cid(row.digest), "its file is missing")

    def _adopt(self, digest: bytes) -> bool:
        """Handle a file that the index lacks, and return whether it is an object again."""
        size_bytes, block = self._files.size_of(digest), self._files.root_of(digest)
        if size_bytes is None:
            self._files.remove_object(digest)
            if self._is_wanted(digest):
                self._on_damaged(root_cid(digest), "its file is missing")
            return False
        if block is None:
            self._adopt_without_root(digest, size_bytes)
            return False
        try:
            root = decode_root(block)
        except RootError as error:  # a later version may be able to read it
            self._on_damaged(root_cid(digest), f"this version cannot read its description ({error})")
            return False
        if reason := self._wrong_bytes(digest, root):
            self._make_partial(digest, block, root.size_bytes, reason)
            return False
        if not self._knows_pins:
            self._index.pin(digest, RECOVERED)
        row = ObjectRow(digest, block, None, 0, root.size_bytes, False, self._now, self._now, 1)
        self._index.add_object(row, root.places())
        return True

    def _adopt_without_root(self, digest: bytes, size_bytes: int) -> None:
        known = self._index.partial_of(digest)
        if known is not None:  # killed while it became an object
            self._files.demote(digest, known.size_bytes)
            return
        self._files.demote(digest, size_bytes)
        self._index.put_partial(PartialRow(digest, b"", size_bytes, self._now))
        if self._is_wanted(digest):
            self._on_damaged(root_cid(digest), "its checksums are lost, so it cannot be verified")

    def _compare_partials(self) -> None:
        found = self._files.found()
        rows = {row.digest for row in self._index.partials()}
        for digest in rows - found.partials:
            self._index.drop_partial(digest)
        for digest in found.partials - rows:
            if digest in found.data:  # the complete file exists
                self._files.remove_partial(digest)
            else:
                size_bytes = self._files.partial_size(digest) or 0
                self._index.put_partial(PartialRow(digest, b"", size_bytes, self._now))

    def _is_wanted(self, digest: bytes) -> bool:
        return not self._knows_pins or bool(self._index.pins(digest))

    def _make_partial(self, digest: bytes, block: bytes, size_bytes: int, reason: str) -> None:
        self._files.demote(digest, size_bytes)
        self._index.demote(PartialRow(digest, block, size_bytes, self._now))
        self._on_damaged(root_cid(digest), reason)

    def _wrong_bytes(self, digest: bytes, root: Root) -> str:
        """Describe the damage in an object's bytes, or return "" if there is none."""
        path = self._files.data_path(digest)
        if self._files.size_of(digest) != root.size_bytes:
            return "its file has the wrong size"
        try:
            with as_store_errors(path), path.open("rb") as file:
                for index, chunk in enumerate(root.chunks):
                    data = read_exactly(file.fileno(), root.chunk_size(index), index * root.chunk_bytes)
                    if hashlib.sha256(data).digest() != chunk:
                        return f"the bytes of chunk {index} do not match its hash"
        except StoreError as error:  # a bad sector, ...
            return str(error)
        return ""


class StoredObject(msgspec.Struct, frozen=True, kw_only=True):
    """An object of the store."""

    digest: bytes  # SHA-256 of its root block, which is its name in the rest of the code
    root: Root
    path: Path
    in_place: bool
    volatile: bool  # not flushed to the disk, so it is forgotten after a reboot
    pins: tuple[str, ...]
    added_s: float  # Unix time
    used_s: float
    uses: int

    @property
    def cid(self) -> str:
        return root_cid(self.digest)


class ContentObjects:
    """Reads and pins the objects in `folder`. Its subclass `ContentStore` adds files and explains the arguments."""

    def __init__(
        self,
        folder: Path,
        disk: Disk,
        on_damaged: Callable[[str, str], None],
        clock: Callable[[], float] = time.time,
        memory: Path | None = None,
    ) -> None:
        self.folder = folder
        self.num_damaged = 0
        self._on_damaged = on_damaged
        self._clock = clock
        self._lock = threading.RLock()  # protects everything except the contents of files
        self._num_open: dict[bytes, int] = {}  # readers by object
        self._checked: dict[bytes, VerifiedTimes] = {}
        self._uses: dict[bytes, tuple[float, int]] = {}  # not yet in the index
        self._roots: OrderedDict[bytes, Root] = OrderedDict()  # recently decoded
        self._files = ContentFolder(folder, disk, memory)
        self._index: ContentIndex = open_index(folder, self._files, clock, self._note_damage)

    def root(self, digest: bytes) -> bytes | None:
        """Return an object's root block, or None if the object is missing."""
        with self._lock:
            row = self._intact_row(digest)
        return row.root if row else None

    def info(self, digest: bytes) -> StoredObject | None:
        with self._lock:
            row = self._intact_row(digest)
            return self._stored(row) if row else None

    def get(self, digest: bytes) -> StoredObject:
        """Like `info`, but raises `StoreError` if the object is missing."""
        stored = self.info(digest)
        if stored is None:
            raise StoreError(f"{root_cid(digest)} is not in the store")
        return stored

    def size_bytes(self) -> int:
        """Return the bytes in the store's folder. Partials count at their full length."""
        with self._lock:
            return self._index.owned_bytes()

    def objects(self, pin: str | None = None) -> list[StoredObject]:
        """Return all objects, or those with this pin, the oldest first. Each one is decoded, so a pin saves time."""
        with self._lock:
            self._flush_uses()
            return [self._stored(row) for row in self._index.objects(pin) if self._is_there(row)]

    def lost(self) -> list[bytes]:
        """Return the digests of files that a user has pinned and that are damaged or missing."""
        with self._lock:
            return self._index.lost()

    def places(self, chunk: bytes) -> list[ChunkLocation]:
        with self._lock:
            return self._index.places(chunk)

    def reader(self, digest: bytes, *, is_use: bool = True) -> Reader:
        """Open an object. Raises `StoreError` if it is missing or cannot be opened."""
        with self._lock:
            row = self._intact_row(digest)
            if row is None:
                raise StoreError(f"{root_cid(digest)} is not in the store")
            path = Path(row.elsewhere) if row.elsewhere else self._files.data_path(digest)
            with as_store_errors(path):
                file = OpenFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), path)
            root = self._decoded(row)
            with file.held() as fd:
                state = FileState.of(fd)
            checked = self._checked.get(digest)
            if checked is None or checked.state != state:
                self._checked[digest] = checked = VerifiedTimes(state, len(root.chunks))
            self._num_open[digest] = self._num_open.get(digest, 0) + 1
            if is_use:
                self.touch(digest)
        return Reader(
            digest,
            root,
            file,
            checked,
            clock=self._clock,
            in_place=row.elsewhere is not None,
            report=bind(self._quarantine, digest, inode=state.inode),
            release=bind(self._reader_closed, digest),
        )

    def check(self, digest: bytes, on_progress: Callable[[int], None] = lambda _done: None) -> bytes:
        """Verify every chunk of an object, and return the SHA-256 of the whole file. Calls `on_progress(done_bytes)`.

        Raises `IntegrityError` if a chunk is damaged, which also removes the object.
        """
        whole = hashlib.sha256()
        with self.reader(digest, is_use=False) as reader:
            for index in range(len(reader.root.chunks)):
                whole.update(reader.read(index, check_again=True))
                on_progress(min((index + 1) * reader.root.chunk_bytes, reader.root.size_bytes))
        return whole.digest()

    def _reader_closed(self, digest: bytes) -> None:
        with self._lock:
            self._num_open[digest] -= 1
            if not self._num_open[digest]:
                del self._num_open[digest]

    def _intact_row(self, digest: bytes) -> ObjectRow | None:
        row = self._index.object_of(digest)
        return row if row is not None and self._is_there(row) else None

    def _is_there(self, row: ObjectRow) -> bool:
        """Return whether an object's file exists and has the right length. If not, drop the object."""
        if row.elsewhere is None:
            if self._files.size_of(row.digest) == row.size_bytes:
                return True
            self._quarantine(row.digest, IntegrityError("its file is missing or has the wrong size"))
            return False
        try:
            status = Path(row.elsewhere).stat()
        except OSError:
            status = None
        if status is not None and (status.st_size, status.st_mtime_ns) == (row.size_bytes, row.mtime_ns):
            return True
        self._drop(row.digest)
        return False

    def _decoded(self, row: ObjectRow) -> Root:
        root = self._roots.pop(row.digest, None) or decode_root(row.root)
        self._remember(row.digest, root)
        return root

    def _remember(self, digest: bytes, root: Root) -> None:
        self._roots[digest] = root
        if len(self._roots) > MAX_DECODED_ROOTS:
            self._roots.popitem(last=False)

    def _stored(self, row: ObjectRow) -> StoredObject:
        used_s, uses = self._uses.get(row.digest, (row.used_s, 0))
        return StoredObject(
            digest=row.digest,
            root=self._decoded(row),
            path=Path(row.elsewhere) if row.elsewhere else self._files.data_path(row.digest),
            in_place=row.elsewhere is not None,
            volatile=row.volatile,
            pins=self._index.pins(row.digest),
            added_s=row.added_s,
            used_s=used_s,
            uses=row.uses + uses,
        )

    # Pins and use ----------------------------------------------------------------------------------------------

    def pin(self, digest: bytes, reason: str, *, durable: bool = True) -> None:
        """Protect an object from eviction until the pin with this reason is removed.

        A durable pin also makes a volatile object durable. With `durable=False`, a power failure may lose the pin.
        Raises `StoreError` if the object is missing.
        """
        with self._lock:
            stored, block = self.get(digest), self.root(digest)
        if durable and stored.volatile and not stored.in_place and block is not None:
            self._files.settle(digest, block)
            with self._lock:
                self._index.make_durable(digest)
        with self._lock:
            self.get(digest)
            self._index.pin(digest, reason[:MAX_REASON_LENGTH], durable=durable)

    def unpin(self, digest: bytes, reason: str | None = None) -> None:
        """Remove the pin with this reason, if it exists. Without a reason, remove all pins."""
        with self._lock:
            self._index.unpin(digest, reason)

    def touch(self, digest: bytes) -> None:
        """Count a use of an object. Uses are written to the index in batches."""
        with self._lock:
            _, uses = self._uses.get(digest, (0.0, 0))
            self._uses[digest] = (self._clock(), uses + 1)
            if len(self._uses) > MAX_UNSAVED_USES:
                self._flush_uses()

    def _flush_uses(self) -> None:
        if self._uses:
            self._index.note_uses([(used_s, uses, digest) for digest, (used_s, uses) in self._uses.items()])
            self._uses.clear()

    # Damage ----------------------------------------------------------------------------------------------------

    def _quarantine(self, digest: bytes, error: IntegrityError, *, inode: int | None = None) -> None:
        """Take a damaged object out of the index and report it. A changed file in place is not reported.

        `inode` identifies the damaged file, because a new copy may have replaced it by now.
        """
        with self._lock:
            row = self._index.object_of(digest)
            if row is None:
                return  # another reader was first
            if row.elsewhere is None and inode is not None and self._files.inode_of(digest) not in (inode, None):
                return
            if row.elsewhere is not None:
                self._drop(digest)
                if isinstance(error, ChangedError):
                    return
            else:
                self._checked.pop(digest, None)
                if self._files.size_of(digest) is None:
                    self._index.drop_object(digest, keep_pins=True)
                else:
                    self._files.demote(digest, row.size_bytes)
                    self._index.demote(PartialRow(digest, row.root, row.size_bytes, self._clock()))
        self._note_damage(root_cid(digest), str(error))

    def _note_damage(self, cid: str, reason: str) -> None:
        self.num_damaged += 1
        self._on_damaged(cid, reason)

    def _drop(self, digest: bytes) -> None:
        self._checked.pop(digest, None)
        self._uses.pop(digest, None)
        self._index.drop_object(digest)
