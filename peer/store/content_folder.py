"""The files of the content store, and the order in which they reach the disk. This module never uses the index.

    objects/<cid>.data, objects/<cid>.root, partial/<cid>.part, and temporary files during a copy

A durable object is written in this order: fsync its bytes, write its root block, rename it, fsync the folder. Only then
is it added to the index. So a file with a root block beside it is complete and durable.

Small volatile files have the same names, but are kept in `memory_folder` if there is one.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from peer.errors import RootError, StoreError
from peer.store.dag import MAX_ROOT_BYTES, decode_root, parse_root_cid, root_cid, root_digest
from peer.system.atomic import Disk, atomic_write, is_temporary, plain_reason

MAX_BYTES = 1024**2  # the largest file that is kept in memory
MIN_FREE_BYTES = 48 * 1024**2
_MEMORY = Path("/dev/shm")  # noqa: S108  `_make_folder` checks the owner
_LOCK = "daemon.lock"
_DATA, _ROOT, _PART = ".data", ".root", ".part"


@contextlib.contextmanager
def memory_folder(state: Path, memory: Path = _MEMORY) -> Iterator[Path | None]:
    """Yield a temporary folder in RAM for the state folder `state`, so that short-lived models do not wear out a disk.

        /dev/shm/murmuration.<user>.<hash of the state folder>/

    Yields None if the system has no such place (macOS) or too little room in it (containers).
    Containers may share /dev/shm without seeing each other's state folders. So each daemon locks its folder, and
    removes the folders that are not locked.
    """
    folder, lock = None, -1
    with contextlib.suppress(OSError):
        folder = _make_folder(state.absolute(), memory)
        if folder is not None:
            lock = _lock(folder, os.O_CREAT)
    try:
        yield folder if lock >= 0 else None
    finally:
        if folder is not None and lock >= 0:
            shutil.rmtree(folder, ignore_errors=True)
            os.close(lock)


def make_private(folder: Path) -> None:
    """Create `folder` and its missing parents for this user only. A logout may have emptied /dev/shm."""
    if not folder.is_dir():
        make_private(folder.parent)
        folder.mkdir(mode=0o700, exist_ok=True)


def _make_folder(state: Path, memory: Path) -> Path | None:
    if _is_in_memory(state, memory):
        return None
    free = os.statvfs(memory)
    if free.f_bavail * free.f_frsize < MIN_FREE_BYTES:
        return None
    _remove_orphans(memory)
    found = state.stat()  # in two containers, two folders may have one path
    name = hashlib.sha256(f"{found.st_dev} {found.st_ino} ".encode() + os.fsencode(state)).hexdigest()[:16]
    folder = memory / f"murmuration.{os.geteuid()}.{name}"
    folder.mkdir(mode=0o700, exist_ok=True)
    status = folder.lstat()
    is_ours = status.st_uid == os.geteuid() and status.st_mode == 0o040700  # not another user's, and not a link
    return folder if is_ours else None


def _is_in_memory(state: Path, memory: Path) -> bool:
    return state.stat().st_dev == memory.stat().st_dev


def _lock(folder: Path, flags: int = 0) -> int:
    """Return a descriptor that holds the lock of `folder`. Raises `OSError` when a daemon has it."""
    lock = os.open(folder / _LOCK, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | flags, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        raise
    return lock


def _remove_orphans(memory: Path) -> None:
    """Remove the folders of killed daemons."""
    for folder in memory.glob(f"murmuration.{os.geteuid()}.*"):
        with contextlib.suppress(OSError):
            if folder.lstat().st_uid == os.geteuid():
                lock = _lock(folder)
                shutil.rmtree(folder, ignore_errors=True)
                os.close(lock)


class FilesOnDisk(NamedTuple):
    """The digests of the files on disk, by kind."""

    data: set[bytes]
    roots: set[bytes]
    partials: set[bytes]


def object_file(folder: Path, digest: bytes) -> Path:
    """Return the file of a durable object of the store in `folder`, for a reader that does not open the store."""
    return folder / "objects" / (root_cid(digest) + _DATA)


def root_file(path: Path) -> Path:
    """Return the spare copy of the root block beside an `object_file`."""
    return path.with_suffix(_ROOT)


def space_of_object(path: Path) -> bytes:
    """Return the hash of the layout of the model in an `object_file`. It is empty if that is unknown."""
    try:
        return decode_root(root_file(path).read_bytes()).space
    except OSError, RootError:
        return b""


class ContentFolder:
    """The files in `folder`, and the small volatile ones in `memory`. Methods raise `StoreError` if the disk fails."""

    def __init__(self, folder: Path, disk: Disk, memory: Path | None = None) -> None:
        self.folder = folder
        self._disk = disk
        self._objects, self._partials = folder / "objects", folder / "partial"
        self._memory = memory
        self._in_memory: set[bytes] = set()
        with as_store_errors(folder):
            for each in (folder, self._objects, self._partials):
                each.mkdir(mode=0o700, parents=True, exist_ok=True)
            for path in _files_in(memory) if memory is not None and memory.exists() else ():
                path.unlink()  # of an earlier run

    def data_path(self, digest: bytes) -> Path:
        return self._home(digest, self._objects) / (root_cid(digest) + _DATA)

    def partial_path(self, digest: bytes) -> Path:
        return self._home(digest, self._partials) / (root_cid(digest) + _PART)

    def _home(self, digest: bytes, on_disk: Path) -> Path:
        return self._memory if self._memory is not None and digest in self._in_memory else on_disk

    def size_of(self, digest: bytes) -> int | None:
        """Return the length of an object's file, or None if it is missing."""
        return _size(self.data_path(digest))

    def inode_of(self, digest: bytes) -> int | None:
        with as_store_errors(path := self.data_path(digest)), contextlib.suppress(FileNotFoundError):
            return path.stat().st_ino
        return None

    def partial_size(self, digest: bytes) -> int | None:
        return _size(self.partial_path(digest))

    @contextlib.contextmanager
    def temporary(self) -> Iterator[tuple[int, Path]]:
        """Create a temporary file among the objects. At the end it is closed, and deleted unless it was renamed."""
        path = self._objects / f".{secrets.token_hex(8)}.tmp"
        with as_store_errors(path):
            fd = self._disk.create(path)
        try:
            yield fd, path
        finally:
            self._disk.close(fd)
            self._unlink(path)

    @contextlib.contextmanager
    def linked(self, source: Path) -> Iterator[tuple[int, Path] | None]:
        """Like `temporary`, but as a hard link to `source`. Yields None if no link can be made."""
        path = self._objects / f".{secrets.token_hex(8)}.tmp"
        try:
            path.hardlink_to(source)
        except OSError:  # on another file system, or on one without links
            yield None
            return
        fd = -1
        try:
            with as_store_errors(path):
                fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            yield fd, path
        finally:
            if fd >= 0:
                os.close(fd)
            self._unlink(path)

    def create_partial(self, digest: bytes, size_bytes: int, *, durable: bool = True) -> None:
        """Create a partial at its full length. A small volatile one is kept in memory if there is room."""
        self.remove_partial(digest)
        if self._memory is not None and not durable and size_bytes <= MAX_BYTES and self.size_of(digest) is None:
            self._in_memory.add(digest)
            with contextlib.suppress(StoreError):
                self._create(self.partial_path(digest), size_bytes)
                return
            self._in_memory.discard(digest)
        self._create(self.partial_path(digest), size_bytes)

    def _create(self, path: Path, size_bytes: int) -> None:
        with as_store_errors(path):
            make_private(path.parent)
            fd = self._disk.create(path)
            try:
                self._disk.allocate(fd, size_bytes)
            except OSError:
                self._unlink(path)
                raise
            finally:
                self._disk.close(fd)

    def open_partial(self, digest: bytes) -> int:
        path = self.partial_path(digest)
        with as_store_errors(path):
            return os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)

    def place(self, source: Path, fd: int, digest: bytes, root_block: bytes, *, durable: bool) -> None:
        """Rename the finished file `source`, which is open as `fd`, to its name as an object."""
        is_on_disk = source.parent != self._memory
        target = self._objects / self.data_path(digest).name if is_on_disk else self.data_path(digest)
        with as_store_errors(target):
            if durable:
                self._disk.fsync(fd)
                atomic_write(target.with_suffix(_ROOT), root_block, disk=self._disk)
            self._disk.replace(source, target)
            if is_on_disk:
                self._leave_memory(digest)
            if durable:
                self._disk.fsync_folder(self._objects)

    def settle(self, digest: bytes, root_block: bytes) -> None:
        """Make a volatile object durable."""
        if digest in self._in_memory:
            self._copy_to_disk(digest)
        path = self.data_path(digest)
        with as_store_errors(path):
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                self._disk.fsync(fd)
            finally:
                os.close(fd)
        self.write_root(digest, root_block)

    def write_root(self, digest: bytes, root_block: bytes) -> None:
        atomic_write(self.data_path(digest).with_suffix(_ROOT), root_block, disk=self._disk)

    def root_of(self, digest: bytes) -> bytes | None:
        """Return the spare copy of an object's root block, or None if it is missing or damaged."""
        path = self.data_path(digest).with_suffix(_ROOT)
        with as_store_errors(path):
            try:
                block = path.read_bytes() if path.stat().st_size <= MAX_ROOT_BYTES else b""
            except OSError as error:
                if error.errno in (errno.ENOENT, errno.EIO):
                    return None
                raise
        return block if root_digest(block) == digest else None

    def demote(self, digest: bytes, size_bytes: int) -> None:
        """Turn an object into a partial of `size_bytes`. Missing bytes become a hole."""
        source, target = self.data_path(digest), self.partial_path(digest)
        with as_store_errors(source):
            self._disk.replace(source, target)
            if target.stat().st_size != size_bytes:
                os.truncate(target, size_bytes)
        self._unlink(source.with_suffix(_ROOT))

    def remove_object(self, digest: bytes) -> None:
        self._unlink(self.data_path(digest).with_suffix(_ROOT))
        self._unlink(self.data_path(digest))
        if self._memory is not None:
            self._unlink(self._memory / self.data_path(digest).name)  # a copy that was left for open readers
        self._update_location(digest)

    def remove_partial(self, digest: bytes) -> None:
        self._unlink(self.partial_path(digest))
        self._update_location(digest)

    def is_in_memory(self, digest: bytes) -> bool:
        return digest in self._in_memory

    def _update_location(self, digest: bytes) -> None:
        """Reset a digest's location to the disk once it has no file in memory."""
        if digest in self._in_memory and self.size_of(digest) is None and self.partial_size(digest) is None:
            self._in_memory.discard(digest)

    def _leave_memory(self, digest: bytes) -> None:
        """Use the file on the disk from now on. A copy in memory stays, because readers may have its path."""
        if digest in self._in_memory:
            self._unlink(self.partial_path(digest))
            self._in_memory.discard(digest)

    def _copy_to_disk(self, digest: bytes) -> None:
        """Copy an object from memory to the disk. The old file stays, because readers may have its path.

        The location changes only after the copy, because other threads may look for the object meanwhile.
        """
        source = self.data_path(digest)
        with as_store_errors(source):
            atomic_write(self._objects / source.name, source.read_bytes(), disk=self._disk)
        self._in_memory.discard(digest)

    def remove_temporary(self) -> None:
        """Remove the leftovers of interrupted copies."""
        for path in _files_in(self._objects):
            if is_temporary(path.name):
                self._unlink(path)

    def found(self) -> FilesOnDisk:
        """List the store's files. Foreign files are ignored."""
        objects, partials = _files_in(self._objects), _files_in(self._partials)
        return FilesOnDisk(_digests(objects, _DATA), _digests(objects, _ROOT), _digests(partials, _PART))

    def _unlink(self, path: Path) -> None:
        with as_store_errors(path), contextlib.suppress(FileNotFoundError):
            self._disk.unlink(path)


@contextlib.contextmanager
def as_store_errors(path: Path) -> Iterator[None]:
    """Turn an `OSError` into a `StoreError`."""
    try:
        yield
    except OSError as error:
        raise StoreError(f"cannot use {path}: {plain_reason(error)}") from error


def _size(path: Path) -> int | None:
    with as_store_errors(path):
        try:
            return path.lstat().st_size
        except FileNotFoundError:
            return None


def _files_in(folder: Path) -> list[Path]:
    with as_store_errors(folder):
        return sorted(path for path in folder.iterdir() if path.is_file())


def _digests(paths: list[Path], suffix: str) -> set[bytes]:
    found = set()
    for path in paths:
        if path.suffix == suffix:
            with contextlib.suppress(ValueError):  # a foreign file
                found.add(parse_root_cid(path.stem))
    return found
