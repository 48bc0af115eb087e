"""Crash-safe file operations: after a crash at any moment, a file has its old or its new content, never a mix.

`atomic_write` depends on this order:

    1. Write a temporary file in the same folder.
    2. fsync it, so that its bytes are on the disk before the real name points to them.
    3. Rename it over the old name, which is one atomic step.
    4. fsync the folder, so that the new name is on the disk.

A crash before the rename leaves a temporary file, which `is_temporary` recognises.

Source: Pillai et al. 2014, "All File Systems Are Not Created Equal", which lists what goes wrong without each step.
"""

import contextlib
import errno
import fcntl
import os
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from peer.errors import StoreError
from peer.system.hashing import WHOLE, FileDigest, FileHash

DAMAGED = ".damaged"
DISK_FULL = "the disk is full; make room on it"
DISK_FAILS = "the disk reports an input/output error; check the disk"
NO_PERMISSION = "no permission; check the owner and the permissions of the file and its folder"
_MAX_FOUND = 16
_REPLACED = "replaced"
_TEMPORARY = ".tmp"
_REASONS = {
    errno.ENOSPC: DISK_FULL,
    errno.EDQUOT: "the disk quota is used up; delete files, or ask for a larger quota",
    errno.EFBIG: "the file is larger than this process or file system allows",
    errno.EROFS: "the disk is read-only; make it writable, or use a folder on another disk",
    errno.EACCES: NO_PERMISSION,
    errno.EPERM: NO_PERMISSION,
    errno.EIO: DISK_FAILS,
}
_LARGE_BYTES = 1 << 20
_AMPLE_BYTES, _AMPLE_FILES = 1 << 30, 16  # of free disk space
_CANNOT_RESERVE = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)


class Disk:
    """The system calls that change a folder, in one place so that a test can lose power between any two of them."""

    def create(self, path: Path) -> int:
        """Create a new file that only its owner can read, and return its descriptor."""
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)

    def write(self, fd: int, data: memoryview) -> int:
        return os.write(fd, data)

    def allocate(self, fd: int, size_bytes: int) -> None:
        """Give a new file this length, and reserve disk space for it.

        If the system (macOS) or the file system cannot reserve space, this only checks that the space is free now.
        `write_at` may then fail later.
        """
        if not size_bytes:
            return
        if hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(fd, 0, size_bytes)
            except OSError as error:
                if error.errno not in _CANNOT_RESERVE:
                    raise
            else:
                return
        free = os.fstatvfs(fd)
        if size_bytes > free.f_bavail * free.f_frsize:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.ftruncate(fd, size_bytes)

    def write_at(self, fd: int, data: memoryview, offset: int) -> int:
        return os.pwrite(fd, data, offset)

    def fsync(self, fd: int) -> None:
        flush_to_disk(fd)

    def close(self, fd: int) -> None:
        os.close(fd)

    def replace(self, source: Path, target: Path) -> None:
        source.replace(target)

    def unlink(self, path: Path) -> None:
        """Remove the name. A thread frees the blocks of a large file, because that can wait for the disk."""
        held = _held_open(path)
        try:
            path.unlink()
        finally:
            if held is not None:
                threading.Thread(target=held.close, name="unlink", daemon=True).start()

    def fsync_folder(self, folder: Path) -> None:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            flush_to_disk(fd)
        finally:
            os.close(fd)


def _held_open(path: Path) -> BinaryIO | None:
    """Open a large file, unless the next write may need its room."""
    with contextlib.suppress(OSError):
        size_bytes = path.lstat().st_size
        if size_bytes > _LARGE_BYTES and shutil.disk_usage(path).free > max(_AMPLE_BYTES, _AMPLE_FILES * size_bytes):
            return path.open("rb", buffering=0)
    return None


class HashingWriter(FileHash):
    """Also writes the bytes to an open file."""

    def __init__(self, disk: Disk, fd: int, *, chunk_bytes: int | None = WHOLE) -> None:
        super().__init__(chunk_bytes)
        self._disk = disk
        self._fd = fd

    def _take(self, view: memoryview) -> int:
        count = super()._take(view)
        block = view[:count]
        while block:
            block = block[self._disk.write(self._fd, block) :]
        return count


Writer = Callable[[HashingWriter], None]


def atomic_write(
    path: Path,
    content: bytes | Writer,
    *,
    disk: Disk | None = None,
    durable: bool = True,
    chunk_bytes: int | None = WHOLE,
) -> FileDigest:
    """Replace `path` with `content`, atomically and durably.

    `content` is either bytes or a function that writes them in blocks, which avoids a large copy. On any failure the
    old file stays and the temporary one is removed. The function's exceptions propagate.
    `durable=False` skips both fsyncs, so after a power failure the file may be damaged or missing.
    `FileHash` describes `chunk_bytes`.
    Raises `StoreError` with the path and the reason (full disk, no permission, ...).
    """
    disk = disk or Disk()
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}{_TEMPORARY}")
    with as_write_errors(path):
        try:
            written = _write_new(temporary, content, disk, durable, chunk_bytes)
            disk.replace(temporary, path)
        except BaseException:
            with contextlib.suppress(OSError):
                disk.unlink(temporary)
            raise
        if durable:
            disk.fsync_folder(path.parent)
    return written


def sync_file(path: Path, *, disk: Disk | None = None) -> None:
    """Flush an existing file and its name to the disk. Raises `StoreError`."""
    disk = disk or Disk()
    with as_write_errors(path):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            disk.fsync(fd)
        finally:
            disk.close(fd)
        disk.fsync_folder(path.parent)


def flush_to_disk(fd: int) -> None:
    """Wait until an open file or folder would survive a power failure. Raises `OSError`."""
    full_sync = getattr(fcntl, "F_FULLFSYNC", None)  # on macOS, fsync does not flush the disk's cache
    if full_sync is not None:
        with contextlib.suppress(OSError):  # some file systems, such as network disks, do not support it
            fcntl.fcntl(fd, full_sync)
            return
    os.fsync(fd)


def is_temporary(name: str) -> bool:
    """Return whether this is the name of a file that an interrupted `atomic_write` left behind."""
    return name.startswith(".") and name.endswith(_TEMPORARY)


def plain_reason(error: OSError) -> str:
    """Describe an error and its remedy. The text ends a message that names the file."""
    return _REASONS.get(error.errno or 0, error.strerror or str(error))


@contextlib.contextmanager
def as_write_errors(path: Path) -> Iterator[None]:
    """Turn an `OSError` into a one-line `StoreError` with the path."""
    try:
        yield
    except OSError as error:
        raise StoreError(f"cannot write {path}: {plain_reason(error)}") from error


def _write_new(path: Path, content: bytes | Writer, disk: Disk, durable: bool, chunk_bytes: int | None) -> FileDigest:
    fd = disk.create(path)
    try:
        sink = HashingWriter(disk, fd, chunk_bytes=chunk_bytes)
        if callable(content):
            content(sink)
        else:
            sink.write(content)
        if durable:
            disk.fsync(fd)
    finally:
        disk.close(fd)
    return sink.written()


def quarantine(path: Path, *, with_suffixes: tuple[str, ...] = ()) -> Path:
    """Rename a damaged file to `path.damaged`, and return that name. A user may still recover data from it.

    Side files named `path` + suffix move with it. An earlier damaged file of that name is replaced.
    Raises `StoreError`.
    """
    aside = path.with_name(path.name + DAMAGED)
    try:
        path.replace(aside)
        for suffix in with_suffixes:
            aside.with_name(aside.name + suffix).unlink(missing_ok=True)
            with contextlib.suppress(FileNotFoundError):
                path.with_name(path.name + suffix).replace(aside.with_name(aside.name + suffix))
    except OSError as error:
        raise StoreError(f"cannot rename {path}: {plain_reason(error)}") from error
    return aside


def quarantined_in(folder: Path) -> Iterator[Path]:
    """Return a few of the damaged files in `folder` and its subfolders."""
    return islice(folder.rglob(f"*{DAMAGED}"), _MAX_FOUND)


def free_files(folder: Path) -> int | None:
    """Return how many more files fit on the disk of `folder`; None if it has no limit. Raises `OSError`."""
    found = os.statvfs(folder)
    return found.f_favail if found.f_files else None


@contextlib.contextmanager
def atomic_path(target: Path, *, replaces: bool = False) -> Iterator[Path]:
    """Yield a temporary path for a file or folder, and rename it to `target` when the context ends without an error.

    The path is in a hidden folder beside `target`. If a killed writer leaves that folder, the next one empties it.
    Raises `StoreError` if `target` exists and `replaces` is false, or if the disk fails.
    """
    target = target.absolute()
    with as_write_errors(target), _staging_folder(target) as staging:
        if not replaces and is_taken(target):
            raise StoreError(f"{target}: exists already")
        new, old = staging / target.name, staging / _REPLACED
        yield new
        for path in (new, *new.rglob("*")) if new.is_dir() else (new,):
            sync_file(path)
        if target.is_dir():  # cannot be replaced in one step
            target.rename(old)
        try:
            new.rename(target)
        except OSError:
            if old.exists():
                old.rename(target)
            raise
        sync_file(target)


def is_taken(target: Path) -> bool:
    """Return whether writing `target` would overwrite something. An empty folder does not count."""
    if target.is_dir() and not target.is_symlink():
        return any(target.iterdir())
    return os.path.lexists(target)


@contextlib.contextmanager
def _staging_folder(target: Path) -> Iterator[Path]:
    """Create and lock a folder beside `target`, and remove it at the end."""
    folder = target.with_name(f".{target.name}.murmuration-tmp")
    folder.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)  # released however this process ends
    except BlockingIOError:
        os.close(descriptor)
        raise StoreError(f"{target}: another process is writing it") from None
    try:
        if (folder / _REPLACED).exists() and not target.exists():  # a writer was killed between the two renames
            (folder / _REPLACED).rename(target)
        for left in folder.iterdir():
            remove_tree(left)
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(descriptor)


def remove_tree(path: Path) -> None:
    """Delete a file, a link, or a folder with its content. Raises `OSError`."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


class OpenFile:
    """A file descriptor that threads share. It is closed when the last of them is done.

    Closing it during a `pread` would be unsafe, because its number could already belong to another file.
    """

    def __init__(self, fd: int, path: Path) -> None:
        self.path = path
        self._fd = fd
        self._lock = threading.Lock()
        self._num_users = 1  # the opener
        self._is_closed = False

    @contextlib.contextmanager
    def held(self) -> Iterator[int]:
        """Use the descriptor. Raises `StoreError` if the file was closed."""
        with self._lock:
            if self._is_closed:
                raise StoreError(f"{self.path.name} is closed")
            self._num_users += 1
        try:
            yield self._fd
        finally:
            self._leave()

    def close(self) -> None:
        """Reject new users, and close the descriptor after the current ones. May be called again."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
        self._leave()

    def _leave(self) -> None:
        with self._lock:
            self._num_users -= 1
            is_last = not self._num_users
        if is_last:
            os.close(self._fd)


def read_exactly(fd: int, length: int, offset: int) -> bytes:
    """Return `length` bytes at `offset`, fewer only at the end of the file. Raises `OSError`."""
    data = os.pread(fd, length, offset)
    while len(data) < length and (more := os.pread(fd, length - len(data), offset + len(data))):
        data += more
    return data


def write_all_at(disk: Disk, fd: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of `data` at `offset`. Raises `OSError`."""
    view = memoryview(data).cast("B")
    while view:
        count = disk.write_at(fd, view, offset)
        view, offset = view[count:], offset + count
