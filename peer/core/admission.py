"""The data of admission to a private swarm: grants, invitations, tickets, door keys and join messages.

A member has a chain of at most `MAX_GRANTS` grants, each signed by the member before it:

    founder ──grant──▶ member ──grant──▶ member ──grant──▶ ...

The swarm file names the founder, so every device can verify a chain. `judge.py` adds bans and limits on invitations.

A newcomer gets its chain with a `Ticket`, in one request on `/murmuration/join/1`:

    newcomer   Knock ─────────▶ member
               ◀───────────── Welcome     the swarm file, the grants, and addresses of members
               ◀───────────── Elsewhere   the invitation is valid, but other members must admit the newcomer
               ◀───────────── Refused     a key of `FAULTS`
               ◀───────────── TooOld      the newcomer's version cannot follow the swarm's settings

Without an invitation the answer is `not_invited`, even if the peer knows the swarm id.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from peer.core.messages import (
    MAX_ADDRESSES,
    MAX_GRANTS,
    Address,
    Count,
    Digest,
    Grant,
    Grants,
    Message,
    PeerId,
    PublicKey,
    Signature,
    Word,
)

BROKE_A_RULE: Final = "broke_a_rule"
TOLD_TWO_STORIES: Final = "told_two_stories"
WRONG_VERSION: Final = "wrong_version"
SWARM_FULL: Final = "swarm_full"
RAISE_LIMIT: Final = "`murmuration swarm set limits.max_members NUMBER FOUNDER_DIR`"

FAULTS: Final[Mapping[str, str]] = {
    # faults in a peer's grants
    "not_a_member": "they do not know this device as a member",
    "not_invited": "the swarm admits only devices that a member has invited or allowed",
    "banned": "this device is banned from the swarm",
    "invited_by_banned": "it was invited by a member that is now banned; ask for a new ticket",
    "used_up": "the ticket has already been used; ask for a new one",
    "chain_too_long": "the chain of invitations from the founder is too long; ask a member nearer to the founder",
    "issuer_may_not_invite": "the member that admitted this device may not invite; ask for a new ticket",
    "broken_chain": "its proof of membership is damaged or belongs to another device",
    "bad_signature": "its proof of membership is damaged or belongs to another device",
    # faults in a newcomer's invitation
    "expired": "the ticket has expired; ask for a new one",
    "closed": "the ticket was withdrawn; ask for a new one",
    "bad_invitation": "the signature of the ticket is invalid; ask for a new ticket",
    "bad_proof": "the ticket is not valid for this swarm; ask for a new one",
    "not_here": "no member that may admit devices is reachable; try again later",
    "no_room": "the member cannot record the admission, so its disk may be full; ask its owner, or another member",
    "inviter_may_not_invite": "the member that made the ticket may not invite; ask for a new one",
}

OTHER_CAUSES: Final[Mapping[str, str]] = {
    BROKE_A_RULE: "it has broken a rule of the protocol, so it is rejected for a minute",
    TOLD_TWO_STORIES: "its key was used by two devices, so the key is banned permanently",
    WRONG_VERSION: "they run another version of Murmuration",
    SWARM_FULL: "the swarm is full",
}
"""Reasons for rejecting a member whose grants are valid."""


def explain_rejection(fault: str, peer: PeerId, folder: str) -> tuple[str, str]:
    """Return two sentences: why members reject the device `peer` in `folder`, and how to fix that."""
    join = f"`murmuration join TICKET {shlex.quote(folder)}`"
    helps = {
        "banned": f"The member that banned it can run `murmuration swarm unban {peer} DIR`.",
        BROKE_A_RULE: "Install the same version of Murmuration on all devices; the log has details.",
        TOLD_TWO_STORIES: f"{join[:-1]} --new-key` makes this device a member again, with another key.",
        WRONG_VERSION: "Install the same version of Murmuration on all devices.",
        SWARM_FULL: f"This device keeps trying. A founder can raise the limit with {RAISE_LIMIT}.",
    }
    why = FAULTS.get(fault) or OTHER_CAUSES[fault]
    return (
        f"Members reject this device: {why}.",
        helps.get(fault, f"{join} makes it a member again, with a new ticket."),
    )


MARK_BYTES = 12
MAX_KEYS = 8
FOUND_S = 30 * 86_400  # founders and relays stay findable under a replaced key this long, for offline members


class DoorEntry(NamedTuple):
    """A founder's announcement of a new door key.

    Two founders may ban different members during a partition. Each then gives its new key to the member that the other
    banned. `known` reveals this, and a founder who sees it creates another key.
    """

    mark: bytes
    known: bytes = b""  # `digest_of` the other founders' newest keys, as this founder knew them


class DoorKey(msgspec.Struct, frozen=True, array_like=True):
    """A shared secret by which members of a private swarm find and recognise each other. Only grants give access.

    A banned member knows the key, so every ban replaces it. The founder writes the ban and the *mark* of the new key in
    one entry, so a member that knows the mark also knows the ban. Members request the key from each other by its mark.
    A member that was offline may greet with an older key. The first key is always accepted, because version 0.1.0 knows
    no other.

    `since_s` is the Unix time at which the key came into use, or 0 for the first key.
    """

    key: Digest
    since_s: Count = 0


DoorKeys = tuple[DoorKey, ...]
"""The current key first, the swarm's original key last."""


def mark_of_key(key: bytes) -> bytes:
    """Return the hash that names a key in documents without revealing it."""
    return hashlib.sha256(b"murmuration/door/1\0" + key).digest()[:MARK_BYTES]


def replaced(keys: DoorKeys, key: bytes, now_s: int) -> DoorKeys:
    """Return `keys` with `key` as the current one. The original key is always kept."""
    older = tuple(one for one in keys if one.key != key)
    newest = DoorKey(key, now_s)
    return (newest, *older) if len(older) < MAX_KEYS else (newest, *older[: MAX_KEYS - 2], older[-1])


def found_by(keys: DoorKeys, now_s: float, *, by_sleepers: bool) -> tuple[bytes, ...]:
    """Return the keys under which a member announces itself. `by_sleepers` adds older keys, for offline members."""
    older = [old.key for new, old in pairwise(keys) if old == keys[-1] or now_s < new.since_s + FOUND_S]
    return (keys[0].key, *(older if by_sleepers else ()))


def digest_of(entries: Iterable[DoorEntry]) -> bytes:
    """Return a hash of the marks of these keys."""
    marks = b"".join(sorted(entry.mark for entry in entries))
    return hashlib.sha256(b"murmuration/doors/1\0" + marks).digest()[:MARK_BYTES]


def knew_all(entries: Mapping[int, DoorEntry]) -> bool:
    """Return whether the newest key's creator knew the other keys, and thus the bans that came with them."""
    others = dict(entries)
    return not others or others.pop(max(others)).known == digest_of(others.values())


def key_with(mark: bytes, keys: Iterable[DoorKey]) -> bytes | None:
    """Return the key that has this mark."""
    return next((one.key for one in keys if mark_of_key(one.key) == mark), None)


KEY_BYTES = 32

Verify = Callable[[bytes, bytes, bytes], bool]
"""Checks a signature: (public key, message, signature)."""


@dataclass(frozen=True, slots=True)
class AdmissionRules:
    """The admission rules of a swarm file."""

    swarm: bytes  # id
    policy: Literal["open", "invite", "allow-list"] = "open"
    founder: bytes = b""  # public key, which may be empty in an open swarm
    members_invite: bool = False  # otherwise only founders and members whose grant allows it

    @property
    def is_private(self) -> bool:
        return self.policy != "open"


def fault_in_chain(
    charter: AdmissionRules,
    member: bytes,
    grants: Grants,
    verify: Verify,
    is_founder: Callable[[bytes], bool] = lambda key: False,  # noqa: ARG005
) -> str:
    """Return why the grants do not admit the key `member`, as a key of `FAULTS`, or "" if they do.

    `is_founder` recognises members that became founders later. They may invite regardless of their grant.
    """
    if member == charter.founder:
        return ""
    if not grants:
        return "not_invited"
    if len(grants) > MAX_GRANTS:
        return "chain_too_long"
    issuer, issuer_invites = charter.founder, True
    for grant in grants:
        if grant.issuer != issuer or len(grant.inviter) not in (0, KEY_BYTES):
            return "broken_chain"
        if not issuer_invites:
            return "issuer_may_not_invite"
        if not verify(grant.issuer, grant.signed_part(charter.swarm), grant.signature):
            return "bad_signature"
        issuer = grant.member
        issuer_invites = grant.may_invite or charter.members_invite or is_founder(issuer)
    return "" if issuer == member else "broken_chain"


def fault_in_own_chain(charter: AdmissionRules, member: bytes, grants: Grants, verify: Verify) -> str:
    """Like `fault_in_chain`, for a device that checks its grants before it has read the shared state.

    It cannot know the later founders yet, so it assumes that every issuer may invite.
    """
    return fault_in_chain(charter, member, grants, verify, lambda key: True)  # noqa: ARG005


def may_invite(charter: AdmissionRules, member: bytes, grants: Grants, *, is_founder: bool = False) -> bool:
    """Return whether a member with this valid chain may admit others."""
    if member == charter.founder:
        return True
    return len(grants) < MAX_GRANTS and (is_founder or charter.members_invite or grants[-1].may_invite)


def mark_of(grant: Grant) -> bytes:
    """Return a short hash that identifies a grant.

    It has twelve bytes. With eight, an attacker could find two colliding grants and pass one off as the other.
    """
    return hashlib.sha256(grant.signature).digest()[:MARK_BYTES]


def passes_through(grants: Grants) -> set[bytes]:
    """Return the keys of the intermediate members and inviters that a chain depends on."""
    return {grant.member for grant in grants[:-1]} | {grant.inviter for grant in grants if grant.inviter}


class Invitation(msgspec.Struct, frozen=True, array_like=True):
    """The terms of an invitation, signed by `inviter`. The swarm id is signed but not included.

    The inviter creates a key pair for the invitation and puts the private key into a `Ticket`. The newcomer uses it to
    sign `proof_text`. An eavesdropper cannot reuse that proof for another key or at another member.
    """

    key: PublicKey  # its private key is the secret of the ticket
    inviter: PublicKey
    uses: Count = 1  # number of newcomers, or 0 for unlimited
    expires: Count = 0  # Unix seconds on the admitting member's clock, or 0 for never
    may_invite: bool = False  # whether the newcomers may admit others
    grants: Grants = ()  # the inviter's chain
    signature: Signature = b""

    @property
    def id(self) -> bytes:
        """The 16 bytes by which grants refer to this invitation."""
        return hashlib.sha256(self.key).digest()[:16]

    def signed_part(self, swarm: bytes) -> bytes:
        unsigned = msgspec.structs.replace(self, signature=b"", grants=())
        return b"murmuration/invitation/1\0" + swarm + msgspec.msgpack.encode(unsigned)


def proof_text(swarm: bytes, newcomer: bytes, member: bytes) -> bytes:
    """Return the text that the invitation's key signs when `newcomer` asks `member` for admission."""
    return b"murmuration/join/1\0" + swarm + newcomer + member


def fault_in_proof(
    invitation: Invitation, proof: bytes, *, swarm: bytes, newcomer: bytes, member: bytes, now_s: float, verify: Verify
) -> str:
    """Return the fault in an invitation or its proof, or "". This does not check that the inviter may invite."""
    if not verify(invitation.inviter, invitation.signed_part(swarm), invitation.signature):
        return "bad_invitation"
    if not verify(invitation.key, proof_text(swarm, newcomer, member), proof):
        return "bad_proof"
    return "expired" if invitation.expires and now_s >= invitation.expires else ""


MAX_PLACES = 16
MAX_SWARM_FILE_BYTES = 768 * 1024  # a table's file names all columns and categories; versions before 0.4.0 take 32 KiB
MAX_ANSWER_BYTES = MAX_SWARM_FILE_BYTES + 64 * 1024
MAX_TASK_FILES = 68  # four kinds of files, and the modules of the code


class Place(msgspec.Struct, frozen=True, array_like=True):
    """A member and its addresses."""

    member: PublicKey
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(max_length=MAX_ADDRESSES)]  # without `/p2p/<id>`


Places = Annotated[tuple[Place, ...], msgspec.Meta(max_length=MAX_PLACES)]


class Knock(Message, frozen=True):
    """A request to join. `proof` is the signature of `proof_text` by the invitation's key.

    Members send it without invitation and proof to get newer door keys.
    """

    swarm: Digest
    invitation: Invitation | None = None
    proof: Signature = b""
    wants_files: bool = True  # of the swarm's task
    only_looks: bool = False  # only read the settings (an older version admits the device anyway)
    knows_limit: bool = False  # the sender follows a changed `limits.max_members`


class Welcome(Message, frozen=True):
    """Admits the newcomer. `swarm_file` is in canonical form, so its hash is the swarm id.

    The task's files follow this frame, in the order of `peer.config.task_files`. `file_bytes` has their lengths, with 0
    for a file that is not sent. Older versions stop reading before the files.
    """

    swarm_file: Annotated[bytes, msgspec.Meta(max_length=MAX_SWARM_FILE_BYTES)]
    grants: Grants = ()
    door_key: Annotated[bytes, msgspec.Meta(max_length=32)] = b""  # the original key of a private swarm
    places: Places = ()
    file_bytes: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_TASK_FILES)] = ()
    newer_keys: Annotated[tuple[DoorKey, ...], msgspec.Meta(max_length=MAX_KEYS)] = ()  # the current one first


class Elsewhere(Message, frozen=True):
    """Refers the newcomer to members that may admit it."""

    places: Places


class Refused(Message, frozen=True):
    """Rejects the newcomer. `reason` is a key of `FAULTS`, or `busy`.

    A full swarm sends `no_room` and its limit, because older versions ignore a reason that they do not know.
    """

    reason: Word
    max_members: Count = 0  # 0: the swarm is not full


class TooOld(Message, frozen=True):
    """Rejects a newcomer without `Knock.knows_limit`. It cannot decode this, so it asks its user to update."""


JoinAnswer = Welcome | Elsewhere | Refused | TooOld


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
            "replace TICKET with the text that `murmuration swarm ticket` printed"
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
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise TicketError("the ticket is from another version of Murmuration") from None


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(b"murmuration/ticket/1\0" + body).digest()[:_CHECK_BYTES]
