"""The reasons for which a member rejects a device, and their explanations for people."""

import shlex
from collections.abc import Mapping
from typing import Final

from peer.core.messages import (
    PeerId,
)

PROTOCOL_VIOLATION: Final = "broke_a_rule"
EQUIVOCATED: Final = "told_two_stories"
WRONG_VERSION: Final = "wrong_version"
SWARM_FULL: Final = "swarm_full"
RAISE_LIMIT: Final = "`murmuration swarm set limits.max_members NUMBER FOUNDER_DIR`"

REJECTION_REASONS: Final[Mapping[str, str]] = {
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
    "no_room": (
        "the member cannot record the admission, so its disk may be full, or its list of bans and tickets; "
        "ask its owner, or another member"
    ),
    "inviter_may_not_invite": "the member that made the ticket may not invite; ask for a new one",
}

OTHER_CAUSES: Final[Mapping[str, str]] = {
    PROTOCOL_VIOLATION: "it has broken a rule of the protocol, so it is rejected for a minute",
    EQUIVOCATED: "its key was used by two devices, so the key is banned permanently",
    WRONG_VERSION: "they run another version of Murmuration",
    SWARM_FULL: "the swarm is full",
}
"""Reasons for rejecting a member whose grants are valid."""


def explain_rejection(fault: str, peer: PeerId, folder: str) -> tuple[str, str]:
    """Return two sentences: why members reject the device `peer` in `folder`, and how to fix that."""
    join = f"`murmuration join TICKET {shlex.quote(folder)}`"
    helps = {
        "banned": f"The member that banned it can run `murmuration swarm unban {peer} DIR`.",
        PROTOCOL_VIOLATION: "Install the same version of Murmuration on all devices; the log has details.",
        EQUIVOCATED: f"{join[:-1]} --new-key` makes this device a member again, with another key.",
        WRONG_VERSION: "Install the newest release of Murmuration on this device, and start it again.",
        SWARM_FULL: f"This device keeps trying. A founder can raise the limit with {RAISE_LIMIT}.",
    }
    why = REJECTION_REASONS.get(fault) or OTHER_CAUSES[fault]
    return (
        f"Members reject this device: {why}.",
        helps.get(fault, f"{join} makes it a member again, with a new ticket."),
    )
