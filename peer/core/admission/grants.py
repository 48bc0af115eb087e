"""The data of admission to a private swarm: grants, invitations, tickets, discovery keys and join messages.

A member has a chain of at most `MAX_GRANTS` grants, each signed by the member before it:

    founder ──grant──▶ member ──grant──▶ member ──grant──▶ ...

The swarm file names the founder, so every device can verify a chain. `policy.py` adds bans and limits on invitations.

A newcomer gets its chain with a `Ticket`, in one request on `/murmuration/join/1`:

    newcomer   JoinRequest ──▶ member
               ◀───────────── JoinAccepted   the swarm file, the grants, and addresses of members
               ◀───────────── JoinRedirect   the invitation is valid, but other members must admit the newcomer
               ◀───────────── JoinRejected   a key of `FAULTS`

Without an invitation the answer is `not_invited`, even if the peer knows the swarm id.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import msgspec

from peer.core.admission.discovery_keys import FINGERPRINT_BYTES
from peer.core.messages import (
    MAX_GRANTS,
    Count,
    Grant,
    Grants,
    PublicKey,
    Signature,
)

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


def chain_rejection(
    rules: AdmissionRules,
    member: bytes,
    grants: Grants,
    verify: Verify,
    is_founder: Callable[[bytes], bool] = lambda key: False,  # noqa: ARG005
) -> str:
    """Return why the grants do not admit the key `member`, as a key of `FAULTS`, or "" if they do.

    `is_founder` recognises members that became founders later. They may invite regardless of their grant.
    """
    if member == rules.founder:
        return ""
    if not grants:
        return "not_invited"
    if len(grants) > MAX_GRANTS:
        return "chain_too_long"
    issuer, issuer_invites = rules.founder, True
    for grant in grants:
        if grant.issuer != issuer or len(grant.inviter) not in (0, KEY_BYTES):
            return "broken_chain"
        if not issuer_invites:
            return "issuer_may_not_invite"
        if not verify(grant.issuer, grant.signed_part(rules.swarm), grant.signature):
            return "bad_signature"
        issuer = grant.member
        issuer_invites = grant.may_invite or rules.members_invite or is_founder(issuer)
    return "" if issuer == member else "broken_chain"


def own_chain_rejection(rules: AdmissionRules, member: bytes, grants: Grants, verify: Verify) -> str:
    """Like `chain_rejection`, for a device that checks its grants before it has read the shared state.

    It cannot know the later founders yet, so it assumes that every issuer may invite.
    """
    return chain_rejection(rules, member, grants, verify, lambda key: True)  # noqa: ARG005


def may_invite(rules: AdmissionRules, member: bytes, grants: Grants, *, is_founder: bool = False) -> bool:
    """Return whether a member with this valid chain may admit others."""
    if member == rules.founder:
        return True
    return len(grants) < MAX_GRANTS and (is_founder or rules.members_invite or grants[-1].may_invite)


def grant_fingerprint(grant: Grant) -> bytes:
    """Return a short hash that identifies a grant.

    It has twelve bytes. With eight, an attacker could find two colliding grants and pass one off as the other.
    """
    return hashlib.sha256(grant.signature).digest()[:FINGERPRINT_BYTES]


def issuers_of(grants: Grants) -> set[bytes]:
    """Return the keys of the issuers and inviters that a chain depends on, from the first founder on."""
    return {grant.issuer for grant in grants} | {grant.inviter for grant in grants if grant.inviter}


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


def proof_rejection(
    invitation: Invitation, proof: bytes, *, swarm: bytes, newcomer: bytes, member: bytes, now_s: float, verify: Verify
) -> str:
    """Return the fault in an invitation or its proof, or "". This does not check that the inviter may invite."""
    if not verify(invitation.inviter, invitation.signed_part(swarm), invitation.signature):
        return "bad_invitation"
    if not verify(invitation.key, proof_text(swarm, newcomer, member), proof):
        return "bad_proof"
    return "expired" if invitation.expires and now_s >= invitation.expires else ""
