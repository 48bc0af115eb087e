"""Reads objects (`Reader`) and receives files (`IncomingFile`) chunk by chunk.

Every chunk is checked against its hash.
"""

import contextlib
import errno
import hashlib
import math
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Self

from peer.errors import IntegrityError, StoreError
from peer.store.dag import Root
from peer.system.atomic import Disk, OpenFile, as_write_errors, plain_reason, read_exactly, write_all_at

if TYPE_CHECKING:
    from peer.store.content_objects import ContentObjects, StoredObject


FRESH_S = 600.0
MAX_OPEN = 8  # readers of one `LocalChunks`


class FileState(NamedTuple):
    """Identifies a file and its version."""

    inode: int
    size_bytes: int
    mtime_ns: int

    @classmethod
    def of(cls, fd: int) -> FileState:
        status = os.fstat(fd)
        return cls(status.st_ino, status.st_size, status.st_mtime_ns)


class VerifiedTimes:
    """The time at which each chunk was last verified, for one version of a file."""

    def __init__(self, state: FileState, num_chunks: int, at_s: float = -math.inf) -> None:
        self.state = state
        self.times_s = [at_s] * num_chunks


class ChangedError(IntegrityError):
    """A file that was registered in place has changed."""


class Reader:
    """An open object, which the store does not evict. Thread-safe.

    A disk can corrupt a file without changing its modification time, so each read is hashed. The exception is a chunk
    that was verified within `FRESH_S`: it comes from the page cache, and several neighbours often fetch the same model.
    """

    def __init__(
        self,
        digest: bytes,
        root: Root,
        file: OpenFile,
        checked: VerifiedTimes,
        *,
        clock: Callable[[], float],
        in_place: bool,
        report: Callable[[IntegrityError], None],
        release: Callable[[], None],
    ) -> None:
        self.digest = digest
        self.root = root
        self._file = file
        self._checked = checked
        self._clock = clock
        self._in_place = in_place
        self._report = report
        self._release: Callable[[], None] | None = release

    def read(self, index: int, *, check_again: bool = False) -> bytes:
        """Return the verified chunk `index`.

        Raises `IntegrityError` if it is damaged, which also removes the object. Raises `StoreError` if the disk fails.
        """
        if not 0 <= index < len(self.root.chunks):
            raise IndexError(f"no chunk {index} among {len(self.root.chunks)}")
        try:
            return self._read(index, check_again)
        except IntegrityError as error:
            self._report(error)
            raise
        except OSError as error:
            if error.errno == errno.EIO:  # a bad sector: reading it again does not help
                self._report(damage := IntegrityError(f"{self._file.path.name}: the disk cannot read chunk {index}"))
                raise damage from error
            raise StoreError(f"cannot read {self._file.path}: {plain_reason(error)}") from error

    def read_cached(self, index: int) -> memoryview | None:
        """Return the verified chunk `index` if it needs neither a hash nor the disk. Otherwise call `read`.

        This never blocks, so the caller needs no thread. It always returns None on systems other than Linux.
        """
        if not hasattr(os, "RWF_NOWAIT") or not self._is_fresh(index, self._clock()):
            return None
        data = bytearray(self.root.chunk_size(index))
        with contextlib.suppress(OSError), self._file.held() as fd:  # `read` reports a fault of the disk
            num_bytes = os.preadv(fd, [data], index * self.root.chunk_bytes, os.RWF_NOWAIT)
            if num_bytes == len(data) and FileState.of(fd) == self._checked.state:
                return memoryview(data)
        return None

    def close(self) -> None:
        """Close the file. May be called again."""
        release, self._release = self._release, None
        if release is not None:
            self._file.close()
            release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _read(self, index: int, check_again: bool) -> bytes:
        name = self._file.path.name
        with self._file.held() as fd:
            is_same = FileState.of(fd) == self._checked.state
            if self._in_place and not is_same:
                raise ChangedError(f"{name}: changed since it was added")
            data = read_exactly(fd, self.root.chunk_size(index), index * self.root.chunk_bytes)
        now = self._clock()
        if check_again or not (is_same and self._is_fresh(index, now)):
            if hashlib.sha256(data).digest() != self.root.chunks[index]:
                raise IntegrityError(f"{name}: the bytes of chunk {index} do not match its hash")
            if is_same:
                self._checked.times_s[index] = now
        return data

    def _is_fresh(self, index: int, now: float) -> bool:
        return abs(now - self._checked.times_s[index]) < FRESH_S


class LocalChunks:
    """Finds the chunks of a download in existing objects. As a context manager, it closes the readers it opened."""

    def __init__(self, objects: ContentObjects) -> None:
        self._objects = objects
        self._readers: dict[bytes, Reader] = {}  # neighbouring chunks mostly come from one object

    def find(self, chunk: bytes, length: int) -> bytes | None:
        """Return the chunk with this digest, freshly verified, or None if there is no intact copy."""
        for place in self._objects.places(chunk):
            if place.length == length:
                with contextlib.suppress(StoreError):  # removed or damaged meanwhile, so try the next copy
                    reader = self._reader(place.object_digest)
                    index = place.offset // reader.root.chunk_bytes
                    if reader.root.chunks[index : index + 1] == (chunk,):  # the index may be wrong
                        return reader.read(index, check_again=True)
        return None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for reader in self._readers.values():
            reader.close()

    def _reader(self, digest: bytes) -> Reader:
        if digest not in self._readers:
            if len(self._readers) >= MAX_OPEN:
                self._readers.pop(next(iter(self._readers))).close()
            self._readers[digest] = self._objects.reader(digest, is_use=False)
        return self._readers[digest]


class PartialFile:
    """A preallocated, unfinished file. Several threads may fill it in any order.

    A chunk counts as present only if this process has hashed it. After an interruption, `recover` hashes the file
    again and skips its holes. So the disk has no bitmap that could be wrong.
    A chunk that occurs several times in the file is received only once.
    """

    def __init__(self, path: Path, fd: int, root: Root, disk: Disk) -> None:
        self.file = OpenFile(fd, path)
        self.root = root
        self._disk = disk
        self._lock = threading.Lock()
        self._present = bytearray(len(root.chunks))
        self._indices: dict[bytes, list[int]] = {}
        for index, digest in enumerate(root.chunks):
            self._indices.setdefault(digest, []).append(index)

    def missing(self) -> list[int]:
        """Return the lowest index of each distinct missing chunk, sorted."""
        with self._lock:
            return [indices[0] for indices in self._indices.values() if not all(self._present[i] for i in indices)]

    def have_bytes(self) -> int:
        with self._lock:
            return sum(self.root.chunk_size(index) for index, is_present in enumerate(self._present) if is_present)

    def write(self, index: int, data: bytes | memoryview) -> None:
        if not 0 <= index < len(self.root.chunks):
            raise IndexError(f"no chunk {index} among {len(self.root.chunks)}")
        digest = self.root.chunks[index]
        missing = self._absent(digest)
        if not missing:
            return
        if memoryview(data).nbytes != self.root.chunk_size(index) or hashlib.sha256(data).digest() != digest:
            raise IntegrityError(f"chunk {index} of {self.file.path.stem}: not the bytes of its digest")
        self._put(missing, data)

    def _put(self, missing: list[int], data: bytes | memoryview) -> None:
        with as_write_errors(self.file.path), self.file.held() as fd:
            for place in missing:
                write_all_at(self._disk, fd, data, place * self.root.chunk_bytes)
        self._mark(missing)

    def recover(self) -> None:
        """Mark the chunks that are already correct. Raises `StoreError` if the file cannot be read."""
        chunk_bytes = self.root.chunk_bytes
        try:
            with self.file.held() as fd:
                for begin, end in _data_ranges(fd, self.root.size_bytes):
                    for index in range(begin // chunk_bytes, -(-end // chunk_bytes)):
                        self._recover_chunk(fd, index)
        except OSError as error:
            raise StoreError(f"cannot read {self.file.path}: {plain_reason(error)}") from error

    def fill(self, find: Callable[[bytes, int], bytes | None]) -> None:
        """Fill missing chunks from `find(digest, length)`, which must return verified bytes or None."""
        for index in self.missing():
            digest = self.root.chunks[index]
            data = find(digest, self.root.chunk_size(index))
            if data is not None:
                self._put(self._absent(digest), data)

    def _recover_chunk(self, fd: int, index: int) -> None:
        if not self._present[index]:
            data = read_exactly(fd, self.root.chunk_size(index), index * self.root.chunk_bytes)
            if hashlib.sha256(data).digest() == self.root.chunks[index]:
                self._mark([index])

    def _absent(self, digest: bytes) -> list[int]:
        with self._lock:
            return [index for index in self._indices[digest] if not self._present[index]]

    def _mark(self, indices: list[int]) -> None:
        with self._lock:
            for index in indices:
                self._present[index] = 1


class IncomingFile:
    """A download from `ContentStore.begin`: write the missing chunks, then commit."""

    def __init__(
        self,
        digest: bytes,
        root: Root,
        partial: PartialFile | None,
        *,
        commit: Callable[[], StoredObject],
        release: Callable[[], None],
    ) -> None:
        self.digest = digest
        self.root = root
        self.partial = partial  # None: the file is already complete
        self._commit = commit
        self._release = release

    def missing(self) -> list[int]:
        """Return one index for each distinct missing chunk, sorted."""
        return self.partial.missing() if self.partial else []

    @property
    def have_bytes(self) -> int:
        return self.partial.have_bytes() if self.partial else self.root.size_bytes

    def write(self, index: int, data: bytes | memoryview) -> None:
        """Verify and store a chunk, in any order and from any thread. A chunk that is already present is ignored.

        Raises `IntegrityError` for wrong bytes, and `StoreError` if the disk fails.
        """
        if self.partial:
            self.partial.write(index, data)

    def commit(self) -> StoredObject:
        """Make the file an object of the store. Raises `StoreError` if chunks are missing or the disk fails."""
        return self._commit()

    def close(self) -> None:
        """End the download. Without a commit, the received chunks stay for a later `begin`. May be called again."""
        self._release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _data_ranges(fd: int, size_bytes: int) -> list[tuple[int, int]]:
    """Return the byte ranges that are not holes, or the whole file if the system cannot report holes."""
    if not hasattr(os, "SEEK_DATA"):
        return [(0, size_bytes)]
    ranges = []
    end = 0
    while end < size_bytes:
        try:
            begin = os.lseek(fd, end, os.SEEK_DATA)
            hole = os.lseek(fd, begin, os.SEEK_HOLE)
        except OSError as error:
            if error.errno != errno.ENXIO:  # the file system does not report holes
                return [(0, size_bytes)]
            break  # a hole up to the end
        end = min(hole, size_bytes)
        ranges.append((begin, end))
    return ranges
