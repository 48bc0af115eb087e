"""A device's credentials in a private swarm: its membership card and its discovery keys."""

import os
import random
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import msgspec
import structlog
import trio
from msgspec import UNSET, UnsetType

from peer.core.admission.discovery_keys import (
    DiscoveryKey,
    DiscoveryKeys,
    announced_keys,
    key_by_fingerprint,
    with_current_key,
)
from peer.core.admission.messages import JoinAccepted
from peer.core.messages import Digest, Grants, PeerId
from peer.errors import ConfigError, NetError, StoreError
from peer.identity import Identity
from peer.net.admission.joining import ask_again
from peer.net.transport import Transport
from peer.status.failures import DISCOVERY_KEY
from peer.status.notices import Notices
from peer.store.record import is_intact, with_check
from peer.system.atomic import atomic_write, plain_reason
from peer.system.platforms import ignores_chmod
from topology.text import NotTextError, text_of

MAX_CARD_BYTES = 64 * 1024
FIRST_PAUSE_S, LAST_PAUSE_S = 1.0, 600.0  # between two requests for a new discovery key, doubling
ASKED = 3  # members per request

log = structlog.get_logger()


class MembershipCard(msgspec.Struct, frozen=True, kw_only=True):
    """The file that makes this device a member of a private swarm. Its discovery keys are secret, so it has mode 0600.

    The founder has no grants. The signatures of the grants name the swarm.
    """

    door_key: Digest  # the first one
    grants: Grants = ()
    newer_keys: DiscoveryKeys | UnsetType = UNSET  # omitted while there are none, so that older checksums stay valid
    check: str = ""

    @property
    def keys(self) -> DiscoveryKeys:
        """All discovery keys, the current one first."""
        newer = () if isinstance(self.newer_keys, UnsetType) else self.newer_keys
        return (*newer, DiscoveryKey(self.door_key))

    def __repr__(self) -> str:
        return f"MembershipCard({len(self.grants)} grants, door_key=<hidden>)"


def card_of(welcome: JoinAccepted) -> MembershipCard:
    """Return the card of a device that was just admitted."""
    return MembershipCard(door_key=welcome.door_key, grants=welcome.grants, newer_keys=welcome.newer_keys or UNSET)


def read_card(path: Path) -> MembershipCard | None:
    """Return the card at `path`, or None if there is none. Raises `ConfigError` if it is unusable."""
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            content = file.read(MAX_CARD_BYTES)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {plain_reason(error)}") from error
    if mode & 0o077 and not ignores_chmod(path.resolve().parent):  # without its key, a card admits no device
        raise ConfigError(f"{path}: others may read this secret (mode {mode:04o}); run: chmod 600 {path}")
    try:
        card = msgspec.json.decode(text_of(content), type=MembershipCard)
    except msgspec.DecodeError, NotTextError, RecursionError:
        card = None
    if card is None or not is_intact(card):
        raise ConfigError(
            f"{path}: this device's proof of membership is damaged; put a copy of it back, or join again with a ticket"
        )
    return msgspec.structs.replace(card, check="")


def write_card(path: Path, card: MembershipCard) -> None:
    """Write or replace the card, readable only by its owner. Raises `StoreError`."""
    atomic_write(path, msgspec.json.format(msgspec.json.encode(with_check(card))) + b"\n")


def derive_discovery_key(maker: Identity, at: int) -> bytes:
    """Derive the discovery key that a founder creates at time `at`.

    A restored founder can derive the same key again.
    """
    return maker.secret_for(f"door/{at}")


class Keyring:
    """This device's membership card, kept up to date when founders replace the discovery key.

        a founder publishes the new key's mark ─▶ `set_fingerprints` ─▶ `ask` requests the key ─▶ `take` saves the card

    The first members get the key from the founder, and the rest get it from them. `now_s` is the swarm's Unix time.
    """

    def __init__(self, path: Path, card: MembershipCard, identity: Identity) -> None:
        self._path = path
        self._card = card
        self._identity = identity
        self._fingerprints: Mapping[int, bytes] = {}
        self._news = trio.Event()

    @property
    def grants(self) -> Grants:
        return self._card.grants

    @property
    def keys(self) -> DiscoveryKeys:
        """All discovery keys, the current one first."""
        return self._card.keys

    def words(self) -> Sequence[bytes]:
        """Return the keys that are valid in greetings."""
        return [one.key for one in self._card.keys]

    def names(self, now_s: float, *, include_old_keys: bool) -> tuple[bytes, ...]:
        """Return the keys from which this device derives its discovery names."""
        return announced_keys(self._card.keys, now_s, include_old_keys=include_old_keys)

    def renew(self, grants: Grants) -> None:
        """Replace the grants."""
        self._write(msgspec.structs.replace(self._card, grants=grants))

    def set_fingerprints(self, marks: Mapping[int, bytes], now_s: float) -> None:
        """Record the marks of the discovery keys that founders have published, by their time."""
        self._fingerprints = marks
        if marks:
            self.take(
                [DiscoveryKey(derive_discovery_key(self._identity, max(marks)))], now_s
            )  # matches if this device created the key
        self._news.set()

    @property
    def _lacks(self) -> bytes | None:
        """The mark of the current key, if this device does not use that key yet."""
        mark = self._fingerprints[max(self._fingerprints)] if self._fingerprints else None
        return None if mark is None or key_by_fingerprint(mark, self._card.keys[:1]) else mark

    def take(self, offered: Iterable[DiscoveryKey], now_s: float) -> bool:
        """Switch to the current key if it is among `offered`, and return whether that happened."""
        mark = self._lacks
        key = key_by_fingerprint(mark, [*offered, *self._card.keys]) if mark is not None else None
        if key is None:
            return False
        *newer, _ = with_current_key(self._card.keys, key, int(now_s))
        self._write(msgspec.structs.replace(self._card, newer_keys=tuple(newer)))
        log.info("door_key_taken")
        return True

    async def ask(
        self,
        transport: Transport,
        swarm: bytes,
        linked: Callable[[], Sequence[PeerId]],
        now_s: Callable[[], float],
        on_key: Callable[[], None],
        rng: random.Random,
        notices: Notices,
    ) -> None:
        """Request each new key from linked members, until cancelled. `on_key()` is called when it arrives."""
        pause_s = FIRST_PAUSE_S
        while True:
            self._news = trio.Event()
            if self._lacks is None:
                notices.recover(DISCOVERY_KEY)
                pause_s = FIRST_PAUSE_S
                await self._news.wait()
            await trio.sleep(pause_s * rng.uniform(0.5, 1.0))
            members = linked()
            pause_s = min(2 * pause_s, LAST_PAUSE_S) if members else FIRST_PAUSE_S
            for member in rng.sample(members, min(ASKED, len(members))):
                welcome = await ask_again(transport, member, swarm) if self._lacks is not None else None
                if welcome is not None and self.take(welcome.newer_keys, now_s()):
                    on_key()
            if members and self._lacks is not None:
                notices.fail(DISCOVERY_KEY, NetError("the linked members have not sent it"))

    def _write(self, card: MembershipCard) -> None:
        self._card = card
        try:
            write_card(self._path, card)
        except StoreError as error:  # members can send the key again
            log.warning("membership_card_not_written", reason=str(error))
