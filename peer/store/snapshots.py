"""The folder of a device's snapshots and checkpoints. The device can restart from it after a crash at any moment.

    <kind>-<order>.safetensors   the tensors
    <kind>-<order>.json          the header with their SHA-256; it is written last and commits the file

Order numbers only grow, and no file is overwritten. Only the trainer commits, prunes and cleans. The daemon only reads,
so this module must not import torch.

A device resumes training from a checkpoint. A snapshot is only for neighbours and is not flushed to the disk. A power
failure may therefore damage it, and every reader checks its hash.

Invariants (for checkpoints, they are tested with a power failure at every step):
- After `commit` of a checkpoint returns, `newest_intact` finds it or a later one, even after a crash.
- The result of `newest_intact` matches the hash in its header. Damaged files are set aside, counted and reported.
- `prune` never removes the newest intact checkpoint or the newest snapshot, even if they exceed the limits.
- A file of a later version of Murmuration is neither read nor changed.

`version` must stay 1, because the first release destroys files with another one. Add fields instead, which older
releases ignore.
"""

import contextlib
import hashlib
import os
import re
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, Protocol

import msgspec

from peer.core.messages import Count, decoded_in_threads
from peer.errors import IntegrityError, StoreError
from peer.store.content_folder import make_private
from peer.store.record import is_flipped, is_later, later_version_error
from peer.system.atomic import (
    DAMAGED,
    Disk,
    HashingWriter,
    as_write_errors,
    atomic_write,
    is_temporary,
    plain_reason,
    write_all_at,
)
from peer.system.hashing import FileDigest, FileHash

Kind = Literal["snapshot", "checkpoint"]
KINDS: tuple[Kind, ...] = ("snapshot", "checkpoint")
STORE = "store."  # the prefix of a checkpoint's tensors from the trainer's store
MIXED = "trainer.mixed"  # its model without later local steps, if the store has another one
LOCAL_PREFIX = "local."  # of a checkpoint's tensors that are not exchanged

_NAME = re.compile(r"(snapshot|checkpoint)-(\d{10})")
_TENSORS = ".safetensors"
_HEADER = ".json"
_MAX_HEADER_BYTES = 64 * 1024
_HEADER_ALLOWANCE_BYTES = 4096  # a header takes some 900 bytes, and one block of the disk
_PIECE_BYTES = 1 << 20

Hex32 = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}$")]


@decoded_in_threads
class SnapshotHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a stored file. Hashes are hexadecimal, as `sha256sum` shows them."""

    kind: Kind
    round: Count
    steps: Count  # all local steps of this device so far
    size_bytes: Count
    sha256: Hex32  # of the safetensors file, or with `chunk_bytes` of the concatenated hashes of its chunks
    swarm: Hex32
    space: Hex32  # hash of the ParamSpace layout
    trained: bool = False  # checkpoint: the local steps of `round` are in it already
    version: Literal[1] = 1
    check: int | None = None  # see `checksum`; the first release writes none
    chunk_bytes: Count = 0  # 0: the file is hashed as a whole. The first release treats other files as damaged

    def checksum(self) -> int:
        """Return the CRC-32 of all fields except `check`."""
        *fields, _, chunk_bytes = msgspec.structs.astuple(self)
        return zlib.crc32(msgspec.json.encode([*fields, chunk_bytes] if chunk_bytes else fields))


@decoded_in_threads
class _Format(msgspec.Struct, frozen=True):
    """The fields that decide whether this version can read a header."""

    kind: str = ""
    version: int = 1


class Origin(NamedTuple):
    """The header fields that the caller of `commit` provides. The rest is measured."""

    swarm: bytes
    space: bytes
    round: int
    steps: int
    trained: bool = False


class FileContent(Protocol):
    """The content of a new file."""

    size_bytes: int

    def write(self, sink: HashingWriter) -> None:
        """Write exactly `size_bytes` bytes."""


class StoredSnapshot(NamedTuple):
    """A stored file whose hash has been verified, unless it comes from `committed`."""

    name: str
    path: Path  # of the safetensors file
    header: SnapshotHeader
    chunks: bytes = b""  # the concatenated SHA-256 of each chunk, if `commit` was called with `chunk_bytes`


class Draft(NamedTuple):
    """A checkpoint that can be read, but is not yet hashed or flushed to the disk."""

    path: Path  # of the safetensors file
    commit: Callable[[], StoredSnapshot]  # must be called once, from any thread; raises `StoreError`


class SnapshotStore:
    """The snapshots and checkpoints in `folder`: at most `keep` of each kind and `max_bytes` in all.

    A larger `keep` costs disk space. It gives more fallbacks after damage, and gives slow neighbours more time.
    A new file is rejected if the newest intact checkpoint and the newest snapshot leave no room for it.

    `on_damaged(name, reason)` is called once for each damaged file. Two threads may commit at the same time.
    Every method raises `StoreError` if the disk fails, and `ConfigError` for a file of a later version.
    """

    def __init__(
        self,
        folder: Path,
        *,
        max_bytes: int,
        keep: int = 2,
        on_damaged: Callable[[str, str], None] = lambda _name, _reason: None,
        disk: Disk | None = None,
    ) -> None:
        if keep < 1:
            raise ValueError(f"keep must be at least 1, not {keep}")
        self.folder = folder
        self.num_damaged = 0
        self._max_bytes = max_bytes
        self.keep = dict.fromkeys(KINDS, keep)
        self._on_damaged = on_damaged
        self._disk = disk or Disk()
        self._known_intact: set[str] = set()
        self._lock = threading.RLock()  # protects everything except the contents of files being written
        self._writing: dict[str, int] = {}  # the sizes of those files, by name
        with _as_store_errors(folder):
            make_private(folder)

    def commit(self, kind: Kind, content: FileContent, origin: Origin, *, chunk_bytes: int = 0) -> StoredSnapshot:
        """Make room and write a new file. It is committed when this returns.

        With `chunk_bytes`, each chunk is hashed separately. Raises `StoreError` if the disk or `max_bytes` leaves no
        room, and then no new file remains.
        """
        with contextlib.ExitStack() as on_failure:
            path, durable = self._reserve(kind, content.size_bytes, on_failure), kind == "checkpoint"
            written = atomic_write(path, content.write, disk=self._disk, durable=durable, chunk_bytes=chunk_bytes)
            return self._write_header(path, _header(kind, origin, written, chunk_bytes), written, on_failure)

    def draft(self, pieces: Iterable[memoryview], size_bytes: int, origin: Origin, *, chunk_bytes: int = 0) -> Draft:
        """Write the bytes of a checkpoint, and leave the slow part of `commit` for later. Raises like `commit`."""
        with contextlib.ExitStack() as on_failure:
            path, offset = self._reserve("checkpoint", size_bytes, on_failure), 0
            with as_write_errors(path), contextlib.ExitStack() as closing:
                fd = self._disk.create(path)
                closing.callback(self._disk.close, fd)
                for piece in pieces:
                    write_all_at(self._disk, fd, piece, offset)
                    offset += piece.nbytes
                closing.pop_all()
            return Draft(path, partial(self._commit_draft, path, fd, origin, chunk_bytes, on_failure.pop_all()))

    def _commit_draft(
        self, path: Path, fd: int, origin: Origin, chunk_bytes: int, on_failure: contextlib.ExitStack
    ) -> StoredSnapshot:
        with on_failure:
            with as_write_errors(path):
                try:
                    written = _digest_of(path, chunk_bytes)
                    self._disk.fsync(fd)
                finally:
                    self._disk.close(fd)
                self._disk.fsync_folder(self.folder)
            return self._write_header(path, _header("checkpoint", origin, written, chunk_bytes), written, on_failure)

    def _reserve(self, kind: Kind, size_bytes: int, on_failure: contextlib.ExitStack) -> Path:
        """Make room for a new file, and return its path. `on_failure` removes the file and releases its room."""
        size_bytes += _HEADER_ALLOWANCE_BYTES
        with _as_store_errors(self.folder):
            make_private(self.folder)
        with self._lock:
            self._make_room(size_bytes)
            name = f"{kind}-{self._next_order():010d}"
            self._writing[name] = size_bytes
        on_failure.callback(self._release, name)
        on_failure.callback(self._remove, name)
        return self.folder / (name + _TENSORS)

    def _release(self, name: str) -> None:
        with self._lock:
            del self._writing[name]

    def _write_header(
        self, path: Path, header: SnapshotHeader, written: FileDigest, on_failure: contextlib.ExitStack
    ) -> StoredSnapshot:
        """Commit the complete file at `path`, which `_reserve` has returned."""
        body = msgspec.json.format(msgspec.json.encode(header)) + b"\n"
        atomic_write(path.with_suffix(_HEADER), body, disk=self._disk, durable=header.kind == "checkpoint")
        on_failure.pop_all()
        self._known_intact.add(path.stem)
        self._release(path.stem)
        self.prune()
        return StoredSnapshot(path.stem, path, header, written.chunks)

    def newest_intact(self, kind: Kind) -> StoredSnapshot | None:
        """Return the newest file of `kind` whose bytes match its header, or None.

        This object hashes each file only once. It sets damaged files aside, so the daemon may call this only while no
        trainer runs.
        """
        with self._lock:
            for name in self._committed(kind):
                try:
                    return self._load(name)
                except IntegrityError as error:
                    self._quarantine(name, str(error))
        return None

    def prune(self, *, most_checkpoints: int | None = None) -> None:
        """Remove all but the newest `keep` files of each kind, or `most_checkpoints`, except spared ones."""
        keep = self.keep if most_checkpoints is None else self.keep | {"checkpoint": most_checkpoints}
        with self._lock:
            spared = self._spared()
            for kind in KINDS:
                for name in self._committed(kind)[keep[kind] :]:
                    if name not in spared:
                        self._remove(name)

    def _spared(self) -> set[str]:
        """Return the files that always stay: the newest intact checkpoint, and the newest snapshot (unverified)."""
        sound = self.newest_intact("checkpoint")
        return {*self._committed("snapshot")[:1], *([sound.name] if sound else [])}

    def _make_room(self, size_bytes: int) -> None:
        """Remove the oldest files until `size_bytes` more fit, but none that is spared."""
        limit_bytes = self._max_bytes - size_bytes - sum(self._writing.values())
        if self._size_of(self._settled()) <= limit_bytes:
            return
        names = {name for kind in KINDS for name in self._committed(kind)} - self._spared()
        oldest_first = [(self._unlink, name) for name in self._names() if name.endswith(DAMAGED)]
        oldest_first += [(self._remove, name) for name in sorted(names, key=_order)]
        for remove, name in oldest_first:
            remove(name)
            if self._size_of(self._settled()) <= limit_bytes:
                return
        raise StoreError(
            f"no room in {self.folder}: {size_bytes} bytes more would exceed the {self._max_bytes} of "
            "`store.max_bytes`; raise that setting in peer.toml"
        )

    def clean(self) -> int:
        """Remove the leftovers of interrupted writes, and return their number. Only the writing process may call it."""
        num_removed = 0
        for name in self._names():
            stem = name.removesuffix(_TENSORS).removesuffix(_HEADER)
            orphan = _NAME.fullmatch(stem) and not self._is_whole(stem) and not name.endswith(DAMAGED)
            if orphan or is_temporary(name):
                self._unlink(name)
                num_removed += 1
        return num_removed

    def _settled(self) -> list[str]:
        """Return the names of all files but those that are being written."""
        return [name for name in self._names() if not any(writing in name for writing in self._writing)]

    def _size_of(self, names: list[str]) -> int:
        total = 0
        for name in names:
            with _as_store_errors(self.folder), contextlib.suppress(FileNotFoundError):
                total += (self.folder / name).stat().st_size
        return total

    def _load(self, name: str) -> StoredSnapshot:
        header = _read_header(self.folder / (name + _HEADER))
        path = self.folder / (name + _TENSORS)
        if name not in self._known_intact:
            verify_file(path, header)
            self._known_intact.add(name)
        return StoredSnapshot(name, path, header)

    def _quarantine(self, name: str, reason: str) -> None:
        # Keep only the latest damaged file. One is enough to investigate a failing disk.
        for other in self._names():
            if other.endswith(DAMAGED):
                self._unlink(other)
        for suffix in (_HEADER, _TENSORS):
            path = self.folder / (name + suffix)
            with _as_store_errors(path), contextlib.suppress(FileNotFoundError):
                self._disk.replace(path, path.with_name(path.name + DAMAGED))
        self._known_intact.discard(name)
        self.num_damaged += 1
        self._on_damaged(name, reason)

    def _remove(self, name: str) -> None:
        self._known_intact.discard(name)
        self._unlink(name + _HEADER)  # first, because the header commits the tensors
        self._unlink(name + _TENSORS)

    def _unlink(self, name: str) -> None:
        with _as_store_errors(self.folder / name), contextlib.suppress(FileNotFoundError):
            self._disk.unlink(self.folder / name)

    def _is_whole(self, stem: str) -> bool:
        return all((self.folder / (stem + suffix)).exists() for suffix in (_HEADER, _TENSORS))

    def _names(self) -> list[str]:
        with _as_store_errors(self.folder):
            return sorted(path.name for path in self.folder.iterdir())

    def _committed(self, kind: Kind) -> list[str]:
        """Return the names that have a header, newest first, except files that are still being written."""
        stems = {name.removesuffix(_HEADER) for name in self._names() if name.endswith(_HEADER)} - self._writing.keys()
        return sorted((stem for stem in stems if _NAME.fullmatch(stem) and _kind(stem) == kind), reverse=True)

    def _next_order(self) -> int:
        found = [_NAME.match(name) for name in (*self._names(), *self._writing)]
        return max((int(match[2]) for match in found if match), default=0) + 1


def committed(folder: Path) -> list[StoredSnapshot]:
    """Return the snapshots and checkpoints in `folder`, the newest first, their hashes not verified.

    This changes nothing. The trainer may write and prune meanwhile, so a file may be gone when the caller opens it.
    Raises `StoreError` if the disk fails, and `ConfigError` for a file of a later version.
    """
    with _as_store_errors(folder):
        names = [path.stem for path in folder.glob(f"*{_HEADER}") if _NAME.fullmatch(path.stem)]
    found = []
    for name in sorted(names, key=_order, reverse=True):
        with contextlib.suppress(IntegrityError):  # damaged, or pruned since
            header = _read_header(folder / (name + _HEADER))
            found.append(StoredSnapshot(name, folder / (name + _TENSORS), header))
    return found


def checkpoint_space(folder: Path, swarm: bytes) -> bytes:
    """Return the hash of the layout in the swarm's newest checkpoint, or nothing. Raises as `committed` does."""
    headers = (one.header for one in committed(folder) if one.header.kind == "checkpoint")
    return next((bytes.fromhex(one.space) for one in headers if one.swarm == swarm.hex()), b"")


def _digest_of(path: Path, chunk_bytes: int) -> FileDigest:
    digest, buffer = FileHash(chunk_bytes), memoryview(bytearray(_PIECE_BYTES))
    with path.open("rb", buffering=0) as file:
        while count := file.readinto(buffer):
            digest.write(buffer[:count])
    return digest.written()


def verify_file(path: Path, header: SnapshotHeader) -> None:
    """Raise `IntegrityError` unless `path` has the length and the hash in its header; reads it in pieces."""
    digest = hashlib.sha256()
    with _as_store_errors(path), path.open("rb") as file:
        found_bytes = os.fstat(file.fileno()).st_size
        if found_bytes != header.size_bytes:
            raise IntegrityError(f"{path.name}: {found_bytes} bytes instead of {header.size_bytes}")
        while piece := file.read(header.chunk_bytes or _PIECE_BYTES):
            digest.update(hashlib.sha256(piece).digest() if header.chunk_bytes else piece)
    if digest.hexdigest() != header.sha256:
        raise IntegrityError(f"{path.name}: its SHA-256 is not the one in its header")


def _read_header(path: Path) -> SnapshotHeader:
    try:
        with _as_store_errors(path), path.open("rb") as file:
            content = file.read(_MAX_HEADER_BYTES)
        form = msgspec.json.decode(content, type=_Format)
        if _is_of_later_version(form, _kind(path.name)):
            raise later_version_error(path)
        header = msgspec.json.decode(content, type=SnapshotHeader)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise IntegrityError(f"{path.name}: not a header ({error})") from error
    if header.kind != _kind(path.name):
        raise IntegrityError(f"{path.name}: header of a {header.kind}")
    if header.check not in (None, header.checksum()):
        raise IntegrityError(f"{path.name}: its check does not match its fields")
    return header


def _is_of_later_version(form: _Format, kind: str) -> bool:
    is_known = not form.kind or form.kind in KINDS or is_flipped(form.kind.encode(), kind.encode())
    return is_later(form.version, known=1) or not is_known


def _header(kind: Kind, origin: Origin, written: FileDigest, chunk_bytes: int) -> SnapshotHeader:
    header = SnapshotHeader(
        kind=kind,
        round=origin.round,
        steps=origin.steps,
        size_bytes=written.size_bytes,
        sha256=written.sha256.hex(),
        swarm=origin.swarm.hex(),
        space=origin.space.hex(),
        trained=origin.trained,
        chunk_bytes=chunk_bytes,
    )
    return msgspec.structs.replace(header, check=header.checksum())


def _kind(name: str) -> str:
    return name.partition("-")[0]


def _order(name: str) -> int:
    return int(name.partition("-")[2])


@contextlib.contextmanager
def _as_store_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise IntegrityError(f"{path.name}: missing") from error
    except OSError as error:
        raise StoreError(f"cannot use {path}: {plain_reason(error)}") from error
