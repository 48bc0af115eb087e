"""The registrations that a rendezvous point keeps (libp2p specs, rendezvous/README.md)."""

import hashlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from peer.core.messages import PeerId

MAX_NAMESPACE_CHARS: Final = 255
DEFAULT_TTL_S: Final = 2 * 3600
MAX_TTL_S: Final = 72 * 3600
MIN_TTL_S: Final = 60
MAX_ANSWERED: Final = 100
MAX_RECORD_BYTES: Final = 2048
_EPOCH_BYTES, _TAG_BYTES, _NUMBER_BYTES = 8, 4, 8

Refusal = Literal["namespace", "record", "ttl", "cookie", "full"]


class RegistrationError(Exception):
    """A rendezvous request is rejected. `why` names the invalid field, or is `full`."""

    def __init__(self, why: Refusal) -> None:
        super().__init__(why)
        self.why: Refusal = why


@dataclass(frozen=True, slots=True)
class RendezvousConfig:
    """Limits of a rendezvous point. With the defaults, its table takes at most 8 MB."""

    max_per_peer: int = 8
    max_per_place: int = 64
    max_per_namespace: int = 1024
    max_registrations: int = 4096


@dataclass(frozen=True, slots=True)
class Registration:
    """One peer under one namespace."""

    peer: PeerId
    namespace: str
    record: bytes  # signed by the peer
    place: str  # empty if no limit applies
    number: int
    expires_at: float


class Registrations:
    """The table of one rendezvous point [libp2p specs, rendezvous/README.md].

    A registration keeps a peer's signed addresses under a namespace for a limited time. Registrations are numbered, and
    a client's cookie has the last number that it saw, so a repeated query returns only new ones. `epoch` is random for
    each start, which invalidates old cookies.

    Limits apply per peer, place (`addresses.place_of`) and namespace, and in total. A full table rejects newcomers,
    because an attacker would exploit eviction.
    """

    def __init__(self, epoch: bytes, config: RendezvousConfig | None = None) -> None:
        self.config = config or RendezvousConfig()
        self._epoch = epoch[:_EPOCH_BYTES].ljust(_EPOCH_BYTES, b"\0")
        self._namespaces: dict[str, dict[PeerId, Registration]] = {}
        self._per_peer: Counter[PeerId] = Counter()
        self._per_place: Counter[str] = Counter()
        self._number = 0

    def __len__(self) -> int:
        return sum(len(registrations) for registrations in self._namespaces.values())

    def __iter__(self) -> Iterator[Registration]:
        for registrations in self._namespaces.values():
            yield from registrations.values()

    def register(self, peer: PeerId, namespace: str, record: bytes, ttl_s: int, place: str, now: float) -> int:
        """Register or renew, and return the lifetime. A `ttl_s` of 0 means the default. Raises `RegistrationError`."""
        if not 0 < len(namespace) <= MAX_NAMESPACE_CHARS:
            raise RegistrationError("namespace")
        if not 0 < len(record) <= MAX_RECORD_BYTES:
            raise RegistrationError("record")
        ttl_s = ttl_s or DEFAULT_TTL_S
        if not MIN_TTL_S <= ttl_s <= MAX_TTL_S:
            raise RegistrationError("ttl")
        before = self._remove(peer, namespace)
        if not self._has_room(peer, namespace, place):
            self.expire(now)
            if not self._has_room(peer, namespace, place):
                if before is not None:
                    self._put(before)
                raise RegistrationError("full")
        self._number += 1
        self._put(Registration(peer, namespace, record, place, self._number, now + ttl_s))
        return ttl_s

    def unregister(self, peer: PeerId, namespace: str) -> None:
        self._remove(peer, namespace)

    def discover(
        self, namespace: str, cookie: bytes, limit: int, now: float, *, asker: PeerId | None = None
    ) -> tuple[list[Registration], bytes]:
        """Return the registrations after `cookie`, oldest first and without the asker's, and the next cookie.

        An empty cookie starts at the beginning. A `limit` of 0 means the default. Raises `RegistrationError`.
        """
        if not 0 < len(namespace) <= MAX_NAMESPACE_CHARS:
            raise RegistrationError("namespace")
        seen = self._number_in(cookie, namespace)
        here = self._namespaces.get(namespace, {}).values()
        alive = (one for one in here if one.number > seen and one.expires_at > now and one.peer != asker)
        found = sorted(alive, key=lambda one: one.number)[: min(limit or MAX_ANSWERED, MAX_ANSWERED)]
        return found, self._cookie(namespace, found[-1].number if found else seen)

    def cookie_after(self, registration: Registration) -> bytes:
        """Return the cookie that continues after this registration."""
        return self._cookie(registration.namespace, registration.number)

    def expire(self, now: float) -> None:
        for registration in [one for one in self if one.expires_at <= now]:
            self._remove(registration.peer, registration.namespace)

    def _has_room(self, peer: PeerId, namespace: str, place: str) -> bool:
        return (
            self._per_peer[peer] < self.config.max_per_peer
            and (not place or self._per_place[place] < self.config.max_per_place)
            and len(self._namespaces.get(namespace, {})) < self.config.max_per_namespace
            and len(self) < self.config.max_registrations
        )

    def _put(self, registration: Registration) -> None:
        self._namespaces.setdefault(registration.namespace, {})[registration.peer] = registration
        self._per_peer[registration.peer] += 1
        self._per_place[registration.place] += 1

    def _remove(self, peer: PeerId, namespace: str) -> Registration | None:
        registrations = self._namespaces.get(namespace, {})
        registration = registrations.pop(peer, None)
        if registration is None:
            return None
        if not registrations:
            del self._namespaces[namespace]
        _count_down(self._per_peer, peer)
        _count_down(self._per_place, registration.place)
        return registration

    def _cookie(self, namespace: str, number: int) -> bytes:
        return self._epoch + _tag(namespace) + number.to_bytes(_NUMBER_BYTES, "big")

    def _number_in(self, cookie: bytes, namespace: str) -> int:
        if not cookie:
            return 0
        prefix = self._epoch + _tag(namespace)
        if len(cookie) != len(prefix) + _NUMBER_BYTES or not cookie.startswith(prefix):
            raise RegistrationError("cookie")
        return int.from_bytes(cookie[-_NUMBER_BYTES:], "big")


def _count_down[Key](counts: Counter[Key], key: Key) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]  # or old keys would accumulate


def _tag(namespace: str) -> bytes:
    return hashlib.sha256(namespace.encode()).digest()[:_TAG_BYTES]
