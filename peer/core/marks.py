"""Short hashes of contents and members, for posts."""

import hashlib
from collections.abc import Iterable
from typing import Annotated

import msgspec

from peer.core.messages import PeerId

Stamp = Annotated[bytes, msgspec.Meta(max_length=32)]
"""A short hash that changes with a member's data, or with the swarm's settings."""

Marks = frozenset[int]
"""Members, by short hashes of their ids. A post has room for about 25 ids, but for the marks of all voters."""


def stamp_of(content: bytes) -> bytes:
    """Return the `Stamp` of any bytes."""
    return hashlib.sha256(content).digest()[:8]


def mark_of(peer: PeerId) -> int:
    """Return a member's entry in `Marks`."""
    return int.from_bytes(stamp_of(peer.encode())[:4])


def marks_of(peers: Iterable[PeerId]) -> Marks:
    """Return the `Marks` of these members."""
    return frozenset(map(mark_of, peers))
