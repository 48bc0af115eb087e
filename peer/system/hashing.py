"""Hashes a file that is being written, whole or in chunks."""

import hashlib
from typing import NamedTuple

WHOLE, UNHASHED = 0, None  # in place of a chunk's size
_BLOCK_BYTES = 1 << 20  # small enough to be still in the CPU cache between hashing and writing


class ChunkHashes:
    """The SHA-256 of each `chunk_bytes` of a stream."""

    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._digests = bytearray()
        self._hash = hashlib.sha256()  # of the current chunk
        self._filled_bytes = 0  # of that chunk

    def take(self, data: memoryview) -> int:
        """Hash the next bytes from the start of `data`, and return their number."""
        block = data[: self._chunk_bytes - self._filled_bytes]
        self._hash.update(block)
        self._filled_bytes += len(block)
        if self._filled_bytes == self._chunk_bytes:
            self._digests += self._hash.digest()
            self._hash, self._filled_bytes = hashlib.sha256(), 0
        return len(block)

    def digests(self) -> bytes:
        """Return the concatenated hashes. The last chunk may be shorter."""
        return bytes(self._digests) + (self._hash.digest() if self._filled_bytes else b"")


class FileDigest(NamedTuple):
    """Size and hashes of a written file."""

    size_bytes: int
    sha256: bytes  # of the whole file, or of `chunks` if the file was hashed in chunks
    chunks: bytes = b""  # the concatenated SHA-256 of each chunk


class FileHash:
    """Hashes and counts the bytes of a file. `chunk_bytes` is the size of its chunks, `WHOLE` or `UNHASHED`."""

    def __init__(self, chunk_bytes: int | None = WHOLE) -> None:
        self._size_bytes = 0
        self._chunks = ChunkHashes(chunk_bytes) if chunk_bytes else None
        self._whole = None if chunk_bytes is UNHASHED else hashlib.sha256()

    def write(self, data: bytes | memoryview) -> None:
        """Add all of `data`. A subclass may raise `OSError`."""
        view = memoryview(data).cast("B")
        self._size_bytes += len(view)
        while view:
            view = view[self._take(view) :]

    def _take(self, view: memoryview) -> int:
        """Hash the first bytes of `view`, and return their number."""
        if self._chunks is not None:
            return self._chunks.take(view)
        block = view[:_BLOCK_BYTES]
        if self._whole is not None:
            self._whole.update(block)
        return len(block)

    def written(self) -> FileDigest:
        """Return size and hashes."""
        if self._chunks is None:
            return FileDigest(self._size_bytes, self._whole.digest() if self._whole else b"")
        chunks = self._chunks.digests()
        return FileDigest(self._size_bytes, hashlib.sha256(chunks).digest(), chunks)
