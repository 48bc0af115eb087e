"""A ticket: the text that invites a device, and tells it where the members are."""

import base64
import binascii
import hashlib
import re
from typing import Annotated, Final

import msgspec

from peer.core.admission.grants import Invitation
from peer.core.admission.messages import Places
from peer.core.messages import (
    Address,
    Digest,
    Word,
)

PREFIX: Final = "murmur1"
MAX_CHARACTERS: Final = 8192
SHORT_ID: Final = re.compile("[0-9a-f]{6,32}")  # a ticket's id as people type it, which no whole ticket matches
_CHECK_BYTES = 4


class TicketError(ValueError):
    """A ticket cannot be read. The message explains why."""


MAX_PUBLIC_NODES = 3


class PublicEntry(msgspec.Struct, frozen=True, array_like=True):
    """How a newcomer finds the ticket's first member in the public network (`peer.net.public`)."""

    secret: Annotated[bytes, msgspec.Meta(max_length=32)] = b""  # of the member's note; empty: the swarm id
    nodes: Annotated[tuple[Address, ...], msgspec.Meta(max_length=MAX_PUBLIC_NODES)] = ()  # empty: the well-known ones


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """Everything a newcomer needs to join. `secret` is the invitation's private key, so any holder can join."""

    swarm: Digest
    name: Word  # of the swarm, for display
    places: Places  # members to contact first
    invitation: Invitation | None = None  # None if the swarm is open or admits by name
    secret: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    public: PublicEntry | None = None  # omitted from the text if None; older versions ignore it

    def __repr__(self) -> str:
        return f"Ticket({self.name!r}, secret=<hidden>)"


_decoder = msgspec.msgpack.Decoder(Ticket)


def ticket_text(ticket: Ticket) -> str:
    """Encode a ticket as one secret word: `PREFIX`, then base32 of a 4-byte checksum and the MessagePack.

    Base32 ignores case and has no look-alike characters. In capitals, a QR code needs only 5.5 bits per character. The
    checksum misses one typing error in four billion.
    """
    fields = msgspec.structs.astuple(ticket)
    body = msgspec.msgpack.encode(fields[:-1] if ticket.public is None else fields)
    return PREFIX + base64.b32encode(_checksum(body) + body).decode("ascii").rstrip("=").lower()


def read_ticket(text: str) -> Ticket:
    """Decode a ticket, ignoring whitespace. Raises `TicketError`, which never quotes the secret text."""
    word = re.sub(r"\s", "", text[: 2 * MAX_CHARACTERS]).lower()
    if not word.startswith(PREFIX):
        if re.match(r"murmur\d", word):
            raise TicketError("the ticket is from another version of Murmuration")
        raise TicketError(
            f"not a ticket: a ticket begins with {PREFIX}; "
            "replace TICKET with the text that `murmuration invite` printed"
        )
    body = word.removeprefix(PREFIX)
    if len(word) > MAX_CHARACTERS:
        raise TicketError("this is too long for a ticket")
    if strange := re.search(r"[^a-z2-7]", body):
        place = len(PREFIX) + strange.start() + 1
        raise TicketError(f"character {place} of the ticket is invalid; copy the ticket again")
    try:
        data = base64.b32decode(body.upper() + "=" * (-len(body) % 8))
    except binascii.Error:
        raise TicketError("incomplete ticket: copy all of it, from its first character to its last") from None
    if data[:_CHECK_BYTES] != _checksum(data[_CHECK_BYTES:]):
        raise TicketError("the ticket is damaged: a character is wrong or missing; copy it again")
    try:
        return _decoder.decode(data[_CHECK_BYTES:])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise TicketError("the ticket is from another version of Murmuration") from None


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(b"murmuration/ticket/1\0" + body).digest()[:_CHECK_BYTES]
