"""Detects that another device uses this device's key, and decides which of the two gives way."""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from peer.core.messages import Goodbye, Hello, PeerId, Signature

KEY_IN_USE = "key_in_use"


@dataclass(frozen=True, slots=True)
class OtherDevice:
    """Another device that runs with the local key, as reported by a member. `since_s` is Unix time."""

    address: str
    since_s: float
    told_by: PeerId


class DuplicateKeyDetector:
    """Detects two running devices with one key, such as a copied folder.

    Each start of a daemon has a random 8-byte `instance`, which is in its `Hello`. If a member is linked to a key and
    gets a `Hello` from another instance of it, the member asks the older instance whether it still runs:

        older                       member                         newer
          │◀──────── link ─────────────▶│◀──────────────── Hello{instance} ┤
          │◀─ Records{asks: instance} ──┤
          ├─ Records{asks, answer} ────▶├─ Goodbye{key_in_use, answer} ───▶│ stops

    The answer is a signature of the newer instance, so no member can forge or replay it. A device that merely
    restarted, woke up or moved is never stopped, because no older instance answers. The instance that started first
    always wins, even if it reconnects later.

    `sign` and `verify` use the local key. Without `sign`, this instance yields to any other.
    """

    def __init__(
        self,
        instance: bytes,
        since_ms: int,
        *,
        sign: Callable[[bytes], Signature] | None,
        verify: Callable[[bytes, Signature], bool],
    ) -> None:
        self._instance = instance
        self._since_ms = since_ms
        self._sign = sign
        self._verify = verify

    def shown_in(self, hello: Hello) -> Hello:
        """Return `hello` with this instance added."""
        return msgspec.structs.replace(hello, instance=self._instance, since_ms=self._since_ms)

    def answer_to(self, asked: bytes) -> Signature:
        """Return the proof for the instance `asked` that this one runs, or b"" if it is this one."""
        return b"" if self._sign is None or asked == self._instance else self._sign(_signed_part(asked))

    def other_in(self, goodbye: Goodbye, by: PeerId) -> OtherDevice | None:
        """Return the other device if `goodbye` proves that one runs with the local key."""
        if goodbye.reason != KEY_IN_USE or not self._verify(_signed_part(self._instance), goodbye.answer):
            return None
        return OtherDevice(goodbye.address, goodbye.since_ms / 1000, by)


def is_other_instance(one: Hello, other: Hello) -> bool:
    """Return whether two greetings are from different instances. A greeting may name none."""
    return bool(one.instance and other.instance) and one.instance != other.instance


def started_later(one: Hello, than: Hello) -> bool:
    """Return whether `one` must yield to `than`. All members decide alike."""
    return (one.since_ms, one.instance) > (than.since_ms, than.instance)


def _signed_part(instance: bytes) -> bytes:
    return b"murmuration/key-in-use/1\0" + instance
