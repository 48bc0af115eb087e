"""Keeps the newest snapshots in memory, and writes one only when a member needs it. Imports torch.

In a healthy swarm, all members fetch only the change (`peer.core.rounds.deltas`).
"""

import contextlib
import secrets
import shutil
import threading
from dataclasses import dataclass, field
from pathlib import Path

from peer.core.rounds.snapshots import KEPT
from peer.errors import StoreError
from peer.store.content_folder import as_store_errors
from peer.store.dag import chunk_bytes_for
from peer.store.tensor_file import TensorFile
from peer.system.atomic import atomic_write
from peer.train.client.requests import OutgoingFile

FOLDER = "wholes"  # inside the trainer's folder


@dataclass
class _Snapshot:
    content: TensorFile
    file: OutgoingFile | None = None
    writing: threading.Lock = field(default_factory=threading.Lock)


class DeferredSnapshots:
    """The snapshots of the trainer with `folder`. Only `write` may be called from another thread."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / FOLDER
        self._kept: dict[bytes, _Snapshot] = {}  # oldest first
        self._count = KEPT
        shutil.rmtree(self._folder, ignore_errors=True)  # those of an earlier process

    def keep_sums(self, count: int) -> None:
        """Keep at least `count` further snapshots from now on, because a round has one for each hop."""
        self._count = max(self._count, KEPT + count)

    def make_room(self) -> None:
        """Forget the oldest snapshot if need be, so that the next one can use its memory."""
        while len(self._kept) >= self._count:
            self._remove_file(self._kept.pop(next(iter(self._kept))))

    def keep(self, content: TensorFile) -> bytes:
        """Keep a snapshot whose tensors never change. Return 32 bytes that name it."""
        name = secrets.token_bytes(32)
        self._kept[name] = _Snapshot(content)
        return name

    def write(self, name: bytes) -> OutgoingFile:
        """Return the file of a snapshot, and write it if that is the first call. Raises `StoreError`."""
        if (snapshot := self._kept.get(name)) is not None:
            with snapshot.writing:
                file = snapshot.file = snapshot.file or self._written(snapshot.content, name.hex())
            if name in self._kept:
                return file
            self._remove_file(snapshot)
        raise StoreError("the trainer no longer has this snapshot")

    def _written(self, content: TensorFile, name: str) -> OutgoingFile:
        path = self._folder / name
        with as_store_errors(path):
            self._folder.mkdir(mode=0o700, exist_ok=True)
        written = atomic_write(path, content.write, durable=False, chunk_bytes=chunk_bytes_for(content.size_bytes))
        return OutgoingFile(path, written.size_bytes, written.chunks)

    def _remove_file(self, snapshot: _Snapshot) -> None:
        if snapshot.file is not None:
            with contextlib.suppress(OSError):  # the next process removes it
                snapshot.file.path.unlink()
