"""The content store: files that are named by the digest of their root block, and that are transferred in chunks.

A root block (`dag.py`) lists the SHA-256 of each chunk of a file. A complete file is called an *object*, and an
unfinished one a *partial*. A *pin* protects a file from eviction. A *volatile* object was not flushed to the disk.

    content/objects/<cid>.data     an object, in one piece so that the trainer can memory-map it
    content/objects/<cid>.root     a spare copy of its root block, to rebuild the index
    content/partial/<cid>.part     a partial
    content/index.sqlite           the index of objects, chunks and pins
    content/index.sqlite.pins      a spare copy of the pins

A file enters the store in one of two ways:
- `add_file` copies a local file, or registers it *in place*, as for the trainer's snapshots. A file in place is
  forgotten at its next use if it has changed or vanished.
- `begin` starts a download. Chunks that any object already contains are copied locally, as in git's packs and the
  filestore of IPFS. The caller writes the rest (`chunks.IncomingFile`) and commits.

This file adds, evicts and removes files. `content_objects.py` reads and pins them, and recovers from a crash.
`content_folder.py` handles the files on disk, and `content_index.py` the database.

Invariants, tested with a power failure and a killed process at every step:
- An object is in the index only after all its bytes were verified and, unless it is volatile, flushed to the disk.
- A reader returns only bytes that match the root block. A damaged object is reported and becomes a partial, so its
  intact chunks need not be downloaded again.
- Opening the store never deletes an intact durable object, even if the index is lost.
- The files in the store's folder never exceed `max_bytes`.

All methods block and are thread-safe, and the daemon calls them in threads. File contents are hashed, read and written
outside the lock. Reads use `pread`, not `mmap`, because truncating a mapped file kills the process, and because a
mapped model would count as the daemon's memory.
"""

import contextlib
import hashlib
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial as bind
from pathlib import Path

import msgspec

from peer.errors import IntegrityError, StoreError
from peer.identity import Identity
from peer.store.chunks import FileState, IncomingFile, LocalChunks, PartialFile, VerifiedTimes
from peer.store.content_folder import ContentFolder, as_store_errors
from peer.store.content_index import PROVIDED, ContentIndex, ObjectRow, PartialRow, is_user_pin
from peer.store.content_objects import ContentObjects, StoredObject
from peer.store.dag import (
    DIGEST_BYTES,
    Root,
    chunk_bytes_for,
    decode_root,
    encode_root,
    root_cid,
    root_digest,
    sign_root,
)
from peer.store.tensor_file import layout_of
from peer.system.atomic import Disk, read_exactly, write_all_at

LINKED_BYTES = 16 << 20  # a smaller file is copied, so that one damaged block harms only one object
MAX_PARTIALS = 16
PARTIAL_EXPIRES_S = 7 * 86_400.0
RANK_PER_USE_S = 3600.0
MAX_RANKED_USES = 24

Describe = Callable[[Root], Root]
"""Completes a root that has only sizes, chunks and layout: it adds name, kind and signature."""


class GcReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a garbage collection."""

    num_objects: int  # removed
    num_partials: int  # removed
    freed_bytes: int
    size_bytes: int  # left
    max_bytes: int


class Damage(msgspec.Struct, frozen=True, kw_only=True):
    """A damaged object."""

    cid: str
    reason: str


class VerifyReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of hashing all objects."""

    num_objects: int
    size_bytes: int
    damaged: tuple[Damage, ...] = ()


class Eviction:
    """Keeps the store below `max_bytes`. It removes files in this order:

    1. Partials, the longest unused first. After a week they are removed even if there is room.
    2. Objects, the longest unused first. Each use counts as one hour more recent, up to a day.

    Pinned files, open files and files in place are never removed. Room is reserved before anything is written, so the
    limit also holds during concurrent downloads. `drop(digest)` removes an object from the index, but not its files.
    """

    def __init__(
        self,
        index: ContentIndex,
        files: ContentFolder,
        lock: threading.RLock,
        *,
        max_bytes: int,
        is_open: Callable[[bytes], bool],
        drop: Callable[[bytes], None],
        note_uses: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._index = index
        self._files = files
        self._lock = lock
        self.max_bytes = max_bytes
        self._is_open = is_open
        self._drop = drop
        self._note_uses = note_uses
        self._clock = clock
        self._reserved_bytes = 0

    @contextlib.contextmanager
    def reserved(self, size_bytes: int) -> Iterator[None]:
        """Reserve room for `size_bytes`. Before the context ends, the caller must index these bytes or delete them.

        Raises `StoreError` if pinned and open files leave no room.
        """
        with self._lock:
            self._make_room(size_bytes)
            self._reserved_bytes += size_bytes
        try:
            yield
        finally:
            with self._lock:
                self._reserved_bytes -= size_bytes

    def collect(self, target_bytes: int | None) -> GcReport:
        """Remove expired partials, then evict files until at most `target_bytes` are left, if possible."""
        with self._lock:
            before = self._index.owned_bytes()
            num_partials = self.forget_old_partials(keep=MAX_PARTIALS)
            num_objects = 0
            for is_partial, digest in self._least_useful_first():
                if self._index.owned_bytes() <= (self.max_bytes if target_bytes is None else target_bytes):
                    break
                self._remove(is_partial, digest)
                num_partials += is_partial
                num_objects += not is_partial
            self._index.compact()
            after = self._index.owned_bytes()
            return GcReport(
                num_objects=num_objects,
                num_partials=num_partials,
                freed_bytes=before - after,
                size_bytes=after,
                max_bytes=self.max_bytes,
            )

    def forget_old_partials(self, *, keep: int = MAX_PARTIALS - 1) -> int:
        """Remove expired partials and the oldest ones beyond `keep`. Return how many were removed.

        Raises `StoreError` if more than `keep` are open.
        """
        partials = self._index.partials()
        surplus = len(partials) - keep
        num_removed = 0
        for row in partials:
            is_expired = self._clock() - row.touched_s > PARTIAL_EXPIRES_S
            if (is_expired or num_removed < surplus) and not self._is_open(row.digest):
                self.remove_partial(row.digest, keep_pins=any(map(is_user_pin, self._index.pins(row.digest))))
                num_removed += 1
        if num_removed < surplus:
            raise StoreError(f"{len(partials)} files are being fetched, which is the limit")
        return num_removed

    def remove_partial(self, digest: bytes, *, keep_pins: bool = False) -> None:
        self._index.drop_partial(digest, keep_pins=keep_pins)
        self._files.remove_partial(digest)

    def _make_room(self, size_bytes: int) -> None:
        limit_bytes = self.max_bytes - self._reserved_bytes - size_bytes
        if self._index.owned_bytes() <= limit_bytes:
            return
        for is_partial, digest in self._least_useful_first() if limit_bytes >= 0 else ():
            self._remove(is_partial, digest)
            if self._index.owned_bytes() <= limit_bytes:
                return
        raise StoreError(
            f"no room in {self._files.folder}: {size_bytes} bytes more would exceed the {self.max_bytes} of "
            "`store.content_bytes`, and the rest is pinned or in use; raise that setting in peer.toml"
        )

    def _least_useful_first(self) -> list[tuple[bool, bytes]]:
        """Return `(is_partial, digest)` of the files that may be evicted."""
        self._note_uses()
        partials = [(True, row.digest) for row in self._index.partials() if not self._index.pins(row.digest)]
        ranked = sorted(
            (used_s + RANK_PER_USE_S * min(uses, MAX_RANKED_USES), digest)
            for digest, _, used_s, uses in self._index.ranks()
        )
        candidates = partials + [(False, digest) for _, digest in ranked]
        return [(is_partial, digest) for is_partial, digest in candidates if not self._is_open(digest)]

    def _remove(self, is_partial: bool, digest: bytes) -> None:
        if is_partial:
            self.remove_partial(digest)
        else:
            self._drop(digest)
            self._files.remove_object(digest)


class ContentStore(ContentObjects):
    """The store in `folder`. `max_bytes` does not count the index and files in place.

    Only one process may use a folder at a time. Every method raises `StoreError` if the disk fails.
    `on_damaged(cid, reason)` is called for each damaged file, in the thread that found it.
    `memory` is an optional folder in RAM for small volatile objects.
    """

    def __init__(
        self,
        folder: Path,
        *,
        max_bytes: int,
        disk: Disk | None = None,
        on_damaged: Callable[[str, str], None] = lambda _cid, _reason: None,
        clock: Callable[[], float] = time.time,
        memory: Path | None = None,
    ) -> None:
        super().__init__(folder, disk or Disk(), on_damaged, clock, memory)
        self.max_bytes = max_bytes
        self._disk = disk or Disk()
        self._incoming: dict[bytes, IncomingFile | None] = {}  # files being added; None reserves the digest
        self._eviction = Eviction(
            self._index,
            self._files,
            self._lock,
            max_bytes=max_bytes,
            is_open=self._is_open,
            drop=self._drop,
            note_uses=self._flush_uses,
            clock=clock,
        )

    def grow_to(self, max_bytes: int) -> None:
        """Raise the limit to at least `max_bytes`."""
        self.max_bytes = self._eviction.max_bytes = max(self.max_bytes, max_bytes)

    def close(self) -> None:
        """Save the usage counts and close the index. Close all readers and downloads first."""
        with self._lock:
            self._flush_uses()
            self._index.close()

    # Adding ----------------------------------------------------------------------------------------------------

    def add_file(
        self,
        path: Path,
        describe: Describe = lambda outline: outline,
        *,
        in_place: bool,
        pinned: str | None = None,
        durable: bool = True,
        chunk_bytes: int | None = None,
        chunks: bytes = b"",
        is_final: bool = False,
    ) -> StoredObject:
        """Add the file at `path` as an object: a copy, or with `in_place` the file itself.

        `pinned` is the reason for a pin. With `durable=False` the object is volatile.
        `is_final` promises that the file never changes again, so a hard link can replace the copy.
        `chunks` are the concatenated hashes of the chunks, if the caller has just written the file and knows them.
        The file is read once, or not at all if `chunks` is given and no copy is needed.

        Raises `StoreError` if the file changes meanwhile or there is no room, and `RootError` if `describe` returns an
        invalid root.
        """
        with as_store_errors(path):
            source = path.open("rb")
        with source, contextlib.ExitStack() as stack:
            with as_store_errors(path):
                state = FileState.of(source.fileno())
                layout = layout_of(source)
            copy = link = None
            if not in_place:
                stack.enter_context(self._eviction.reserved(state.size_bytes))
                copy = link = stack.enter_context(self._files.linked(path)) if is_final else None
                copy = copy or stack.enter_context(self._files.temporary())
            chunk_bytes = chunk_bytes or chunk_bytes_for(state.size_bytes)
            if chunks and (in_place or link):
                hashes = tuple(chunks[i : i + DIGEST_BYTES] for i in range(0, len(chunks), DIGEST_BYTES))
            else:
                copy_to = copy[0] if copy and not link else None
                hashes = self._hash(path, source.fileno(), state, chunk_bytes, copy_to=copy_to)
            outline = Root(size_bytes=state.size_bytes, chunk_bytes=chunk_bytes, chunks=hashes, layout=layout)
            root = describe(outline)
            block = encode_root(root)
            if (root.size_bytes, root.chunk_bytes, root.chunks) != (state.size_bytes, chunk_bytes, hashes):
                raise ValueError("`describe` may not change sizes and chunks")
            if chunks and (in_place or link):
                with self._lock:
                    self._checked[root_digest(block)] = VerifiedTimes(state, len(hashes), self._clock())
            if copy is not None:
                stack.enter_context(self._eviction.reserved(len(block)))
                return self._add_copy(copy, block, root, pinned, durable=durable)
            return self._add_in_place(path.absolute(), state, block, root, pinned, durable=durable)

    def _hash(
        self, path: Path, fd: int, state: FileState, chunk_bytes: int, *, copy_to: int | None
    ) -> tuple[bytes, ...]:
        chunks = []
        with as_store_errors(path):
            for offset in range(0, state.size_bytes, chunk_bytes):
                data = read_exactly(fd, min(chunk_bytes, state.size_bytes - offset), offset)
                chunks.append(hashlib.sha256(data).digest())
                if copy_to is not None:
                    with as_store_errors(self._files.folder):  # a full disk is the store's, not the source's
                        write_all_at(self._disk, copy_to, data, offset)
            if FileState.of(fd) != state:
                raise StoreError(f"{path} changed while it was read; try again when it is complete")
        return tuple(chunks)

    def _add_in_place(
        self, path: Path, state: FileState, block: bytes, root: Root, pinned: str | None, *, durable: bool
    ) -> StoredObject:
        digest = root_digest(block)
        with self._lock:
            known = self.info(digest)
            if known is None or known.in_place:
                if self._index.partial_of(digest) is not None and digest not in self._incoming:
                    self._eviction.remove_partial(digest, keep_pins=True)
                self._add_row(digest, block, root, str(path), state.mtime_ns, durable=False, is_written=durable)
            return self._pinned(digest, pinned, durable=durable)

    def _add_copy(
        self, copy: tuple[int, Path], block: bytes, root: Root, pinned: str | None, *, durable: bool
    ) -> StoredObject:
        """Move a temporary copy into place. It replaces an existing object, because that one may be damaged."""
        digest = root_digest(block)
        fd, path = copy
        with self._lock:
            known = self.info(digest)
            if digest in self._incoming:
                raise StoreError(f"{root_cid(digest)} is being fetched")
            self._incoming[digest] = None
        is_known = known is not None and not known.in_place
        durable = durable or (known is not None and is_known and not known.volatile)
        try:
            self._files.place(path, fd, digest, block, durable=durable)
            with self._lock:
                if self._index.partial_of(digest) is not None:
                    self._eviction.remove_partial(digest, keep_pins=True)
                try:
                    self._add_row(digest, block, root, None, 0, durable=durable)
                except StoreError:
                    if not is_known:
                        self._files.remove_object(digest)
                    raise
                return self._pinned(digest, pinned, durable=durable)
        finally:
            with self._lock:
                del self._incoming[digest]

    # Downloading -----------------------------------------------------------------------------------------------

    def begin(self, root_block: bytes, *, pinned: str | None = None, durable: bool = True) -> IncomingFile:
        """Start or resume the download of the file that `root_block` describes.

        Intact chunks from an earlier attempt or from any object count as received. If the file is already here and
        intact, no chunk is missing. With `durable=False` the commit does not wait for the disk, and the object is
        forgotten when the machine reboots.

        Raises `RootError` for an invalid block, and `StoreError` if the download is already open or there is no room.
        """
        root = decode_root(root_block)
        digest = root_digest(root_block)
        if self.info(digest) is None and root.size_bytes >= LINKED_BYTES and encode_root(root) == root_block:
            self._link_same_bytes(root, durable=durable)
        if self.info(digest) is not None:
            with contextlib.suppress(IntegrityError):
                self.check(digest)
        with self._lock:
            if digest in self._incoming:
                raise StoreError(f"{root_cid(digest)} is being fetched already")
            if self.info(digest) is not None:
                self._pinned(digest, pinned, durable=durable)
                return IncomingFile(digest, root, None, commit=bind(self.get, digest), release=lambda: None)
            self._incoming[digest] = None
        try:
            partial = self._open_partial(digest, root, root_block, pinned, durable=durable)
        except BaseException:
            with self._lock:
                del self._incoming[digest]
            raise
        commit = bind(self._commit, digest, root_block, partial, durable=durable)
        incoming = IncomingFile(digest, root, partial, commit=commit, release=bind(self._release, digest, partial))
        with self._lock:
            self._incoming[digest] = incoming
        return incoming

    def _link_same_bytes(self, root: Root, *, durable: bool) -> None:
        """Add the object `root` as a link to one with the same bytes, if there is one. Members often have one model."""
        with self._lock:
            places = self._index.places(root.chunks[0])
        for other in filter(None, (self.info(digest) for digest, _, _ in places)):
            if other.root.chunks == root.chunks and other.root.chunk_bytes == root.chunk_bytes and not other.in_place:
                add = bind(self.add_file, in_place=False, is_final=True, durable=durable, chunk_bytes=root.chunk_bytes)
                with contextlib.suppress(StoreError, ValueError):  # it is gone or damaged, so the download goes on
                    add(other.path, lambda _: root)
                return

    def _open_partial(
        self, digest: bytes, root: Root, block: bytes, pinned: str | None, *, durable: bool
    ) -> PartialFile:
        with self._lock:
            old = self._index.partial_of(digest)
            is_lost = durable and self._files.is_in_memory(digest)  # it is small, so download it again to the disk
            if old is None or is_lost or self._files.partial_size(digest) != root.size_bytes:
                old = None
                self._eviction.forget_old_partials()
            new_bytes = len(block) - len(old.root) if old else root.size_bytes + len(block)
            with self._eviction.reserved(new_bytes) if new_bytes else contextlib.nullcontext():
                if old is None:
                    self._files.create_partial(digest, root.size_bytes, durable=durable)
                row = PartialRow(digest, block, root.size_bytes, self._clock())
                self._index.put_partial(row, pinned=pinned, durable=durable)
            fd = self._files.open_partial(digest)
        partial = PartialFile(self._files.partial_path(digest), fd, root, self._disk)
        try:
            if old is not None:
                with contextlib.suppress(StoreError):  # after a bad sector, the unread chunks count as missing
                    partial.recover()
            with LocalChunks(self) as local:
                partial.fill(local.find)
        except BaseException:
            partial.file.close()
            raise
        return partial

    def _commit(self, digest: bytes, block: bytes, partial: PartialFile, *, durable: bool) -> StoredObject:
        root = partial.root
        if missing := partial.missing():
            raise StoreError(f"{len(missing)} chunks of {root_cid(digest)} are missing")
        with partial.file.held() as fd:
            self._files.place(partial.file.path, fd, digest, block, durable=durable)
            with self._lock:
                try:
                    self._add_row(digest, block, root, None, 0, durable=durable)
                except StoreError:
                    self._files.demote(digest, root.size_bytes)  # make it a partial again
                    raise
        self._release(digest, partial)
        return self.get(digest)

    def _release(self, digest: bytes, partial: PartialFile) -> None:
        partial.file.close()
        with self._lock:
            if self._incoming.pop(digest, None) is None:
                return
            row = self._index.partial_of(digest)
            if row is not None:
                self._index.put_partial(row._replace(touched_s=self._clock()))
            else:  # committed, or added in another way meanwhile
                self._files.remove_partial(digest)

    def _add_row(
        self,
        digest: bytes,
        block: bytes,
        root: Root,
        elsewhere: str | None,
        mtime_ns: int,
        *,
        durable: bool,
        is_written: bool | None = None,
    ) -> None:
        now = self._clock()
        row = ObjectRow(digest, block, elsewhere, mtime_ns, root.size_bytes, not durable, now, now, 1)
        self._index.add_object(row, root.places(), is_written=is_written)
        self._remember(digest, root)

    def _pinned(self, digest: bytes, reason: str | None, *, durable: bool = True) -> StoredObject:
        if reason is not None:
            self.pin(digest, reason, durable=durable)
        return self.get(digest)

    # Removing and checking -------------------------------------------------------------------------------------

    def remove(self, digest: bytes) -> bool:
        """Remove an object or partial, even a pinned one. Return whether it existed.

        Open readers keep working. A file in place is forgotten, not deleted. Raises `StoreError` during its download.
        """
        with self._lock:
            if digest in self._incoming:
                raise StoreError(f"{root_cid(digest)} is being fetched")
            row = self._index.object_of(digest)
            partial = self._index.partial_of(digest)
            if row is not None:
                self._drop(digest)
                if row.elsewhere is None:
                    self._files.remove_object(digest)
            if partial is not None:
                self._eviction.remove_partial(digest)
            return row is not None or partial is not None

    def gc(self, target_bytes: int | None = None) -> GcReport:
        """Evict files until at most `target_bytes` (default: `max_bytes`) are left, as far as pins allow."""
        with self._lock:
            self.objects()  # forgets files in place that have vanished
            return self._eviction.collect(target_bytes)

    def verify(self, on_progress: Callable[[int, int], None] = lambda _done, _total: None) -> VerifyReport:
        """Hash every object, and turn damaged ones into partials. Calls `on_progress(done_bytes, total_bytes)`."""
        objects = self.objects()
        total_bytes = sum(stored.root.size_bytes for stored in objects)
        done_bytes = 0
        damaged = []

        def note(num_bytes: int) -> None:
            on_progress(done_bytes + num_bytes, total_bytes)

        for stored in objects:
            try:
                self.check(stored.digest, note)
            except StoreError as error:  # it may also have been removed meanwhile
                if isinstance(error, IntegrityError):
                    damaged.append(Damage(cid=stored.cid, reason=str(error)))
            done_bytes += stored.root.size_bytes
        return VerifyReport(num_objects=len(objects), size_bytes=total_bytes, damaged=tuple(damaged))

    def _is_open(self, digest: bytes) -> bool:
        return digest in self._num_open or digest in self._incoming


def add_provided(store: ContentStore, path: Path, name: str, identity: Identity) -> StoredObject:
    """Copy a file into `store`, sign it and pin it as provided. `name` defaults to the file's name. Blocks."""

    def describe(outline: Root) -> Root:
        return sign_root(identity, msgspec.structs.replace(outline, kind="file", name=name or path.name))

    return store.add_file(path, describe, in_place=False, pinned=PROVIDED)
