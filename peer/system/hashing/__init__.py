"""Hashes the chunks of a file that is being written.

Many servers with GPUs have processors without instructions for SHA. Hashing is then half of an exchange's cost, and
hashlib cannot hash several chunks at once. `lanes.c` does that. Readers always verify with hashlib.
"""

from __future__ import annotations

import ctypes
import hashlib

LANES, BLOCK_BYTES, DIGEST_BYTES = 16, 64, 32  # as in lanes.c
MIN_LANES = 3  # hashlib is faster for fewer chunks

_library: ctypes.CDLL | None = None


def use(library: ctypes.CDLL | None) -> None:
    """Use this compiled `lanes.c` from now on. With None, hashlib does all the work."""
    global _library
    _library = library


class ChunkHashes:
    """The SHA-256 of each `chunk_bytes` of a stream."""

    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._digests = bytearray()
        self._hash = hashlib.sha256()  # of the current chunk
        self._filled_bytes = 0  # of that chunk

    def take(self, data: memoryview) -> int:
        """Hash the next bytes from the start of `data`, and return their number."""
        size = self._chunk_bytes
        count = 0 if self._filled_bytes or size % BLOCK_BYTES else min(LANES, len(data) // size)
        if _library is not None and count >= MIN_LANES and not data.readonly:  # ctypes needs a writable buffer
            digests = ctypes.create_string_buffer(count * DIGEST_BYTES)
            _library.hash_chunks(ctypes.byref(ctypes.c_char.from_buffer(data)), count, size, digests)
            self._digests += digests.raw
            return count * size
        piece = data[: size - self._filled_bytes]
        self._hash.update(piece)
        self._filled_bytes += len(piece)
        if self._filled_bytes == size:
            self._digests += self._hash.digest()
            self._hash, self._filled_bytes = hashlib.sha256(), 0
        return len(piece)

    def digests(self) -> bytes:
        """Return the concatenated hashes. The last chunk may be shorter."""
        return bytes(self._digests) + (self._hash.digest() if self._filled_bytes else b"")
