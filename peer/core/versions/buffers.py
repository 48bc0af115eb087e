"""Compares the constant buffers that stay at each site, such as a scale that a script has fitted to its data.

A buffer may hold records, so members see only a checksum of two bytes. Sites compare at most 24 buffers.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

import msgspec

from peer.core.sources import Source

MAX_BUFFERS, MAX_NAME = 24, 160
KEY_BYTES, VALUE_BYTES = 3, 2
ENTRY_BYTES = KEY_BYTES + VALUE_BYTES


class BufferChecksum(NamedTuple):
    """A buffer of the local model. `key` is a hash of its name, shape and type."""

    name: str
    key: bytes
    value: bytes

    @classmethod
    def of(cls, name: str, *, form: str, values: str) -> BufferChecksum:
        key, value = (hashlib.sha256(text.encode()).digest() for text in (name + form, values))
        return cls(name[:MAX_NAME], key[:KEY_BYTES], value[:VALUE_BYTES])


class BufferChecksums(msgspec.Struct, frozen=True, array_like=True):
    """The key and the value of each `BufferChecksum` of a member."""

    entries: Annotated[bytes, msgspec.Meta(max_length=MAX_BUFFERS * ENTRY_BYTES), Source.BUFFER_CHECKSUMS] = b""

    @classmethod
    def of(cls, buffers: Iterable[BufferChecksum]) -> BufferChecksums:
        return cls(b"".join(one.key + one.value for one in buffers))

    def differing(self, own: Sequence[BufferChecksum]) -> list[str]:
        """Return the names of the local buffers that have other values at this member."""
        entries = (self.entries[start : start + ENTRY_BYTES] for start in range(0, len(self.entries), ENTRY_BYTES))
        values = {entry[:KEY_BYTES]: entry[KEY_BYTES:] for entry in entries}
        return [one.name for one in own if values.get(one.key, one.value) != one.value]
