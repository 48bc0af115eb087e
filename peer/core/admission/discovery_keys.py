"""The secret keys under which the members of a private swarm find each other. A ban replaces the current key."""

import hashlib
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import NamedTuple

import msgspec

from peer.core.messages import (
    Count,
    Digest,
)

FINGERPRINT_BYTES = 12
MAX_KEYS = 8
OLD_KEY_ANNOUNCE_S = 30 * 86_400  # founders and relays stay findable under a replaced key, for offline members


class KeyAnnouncement(NamedTuple):
    """A founder's announcement of a new discovery key.

    Two founders may ban different members during a partition. Each then gives its new key to the member that the other
    banned. `known` reveals this, and a founder who sees it creates another key.
    """

    mark: bytes
    known: bytes = b""  # `digest_of` the other founders' newest keys, as this founder knew them


class DiscoveryKey(msgspec.Struct, frozen=True, array_like=True):
    """A shared secret by which members of a private swarm find and recognise each other. Only grants give access.

    A banned member knows the key, so every ban replaces it. The founder writes the ban and the *mark* of the new key in
    one entry, so a member that knows the mark also knows the ban. Members request the key from each other by its mark.
    A member that was offline may greet with an older key. The first key is always accepted, because all members
    have it.

    `since_s` is the Unix time at which the key came into use, or 0 for the first key.
    """

    key: Digest
    since_s: Count = 0


DiscoveryKeys = tuple[DiscoveryKey, ...]
"""The current key first, the swarm's original key last."""


def key_fingerprint(key: bytes) -> bytes:
    """Return the hash that names a key in documents without revealing it."""
    return hashlib.sha256(b"murmuration/door/1\0" + key).digest()[:FINGERPRINT_BYTES]


def with_current_key(keys: DiscoveryKeys, key: bytes, now_s: int) -> DiscoveryKeys:
    """Return `keys` with `key` as the current one. The original key is always kept."""
    older = tuple(one for one in keys if one.key != key)
    newest = DiscoveryKey(key, now_s)
    return (newest, *older) if len(older) < MAX_KEYS else (newest, *older[: MAX_KEYS - 2], older[-1])


def announced_keys(keys: DiscoveryKeys, now_s: float, *, include_old_keys: bool) -> tuple[bytes, ...]:
    """Return the keys under which a member announces itself. Offline members know only old keys."""
    older = [old.key for new, old in pairwise(keys) if old == keys[-1] or now_s < new.since_s + OLD_KEY_ANNOUNCE_S]
    return (keys[0].key, *(older if include_old_keys else ()))


def digest_of(entries: Iterable[KeyAnnouncement]) -> bytes:
    """Return a hash of the marks of these keys."""
    marks = b"".join(sorted(entry.mark for entry in entries))
    return hashlib.sha256(b"murmuration/doors/1\0" + marks).digest()[:FINGERPRINT_BYTES]


def newest_key_knew_all(entries: Mapping[int, KeyAnnouncement]) -> bool:
    """Return whether the newest key's creator knew the other keys, and thus the bans that came with them."""
    others = dict(entries)
    return not others or others.pop(max(others)).known == digest_of(others.values())


def key_by_fingerprint(mark: bytes, keys: Iterable[DiscoveryKey]) -> bytes | None:
    """Return the key that has this mark."""
    return next((one.key for one in keys if key_fingerprint(one.key) == mark), None)
