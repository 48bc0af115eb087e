"""The messages of a merge, and their limits. `group.py` describes the protocol."""

import hashlib
from collections.abc import Iterable
from typing import Annotated

import msgspec

from peer.core.messages import Count, Digest, Message, PeerId
from peer.core.pairs.messages import VectorName

MAX_GROUP = 256  # members of one group
HIGHEST_BALLOT = 2**39  # half of the wire's range, so that a liar cannot make the next ballots overflow

Ballot = Annotated[int, msgspec.Meta(ge=0, le=2**40)]
Member = Annotated[PeerId, msgspec.Meta(min_length=1, max_length=64)]
Members = Annotated[tuple[Member, ...], msgspec.Meta(max_length=MAX_GROUP)]


class MergePart(msgspec.Struct, frozen=True, array_like=True):
    """One member's contribution, by name."""

    peer: Member
    vectors: VectorName
    rows: Count = 0  # its weight in the mean; 0: all parts have the same weight


Parts = Annotated[tuple[MergePart, ...], msgspec.Meta(max_length=MAX_GROUP)]


class MergePrepare(Message, frozen=True, tag="Gather"):
    """Starts a ballot and ends all lower ones. Members that are ready answer with `MergePromise`."""

    group: Digest
    ballot: Ballot
    epoch: Count
    members: Members


class MergePromise(Message, frozen=True, tag="Joined"):
    """Names the sender's part, and promises to ignore ballots below `ballot`.

    `parts` is its last vote, cast in ballot `voted` − 1. A `voted` of 0 means no vote. If `ballot` is higher than the
    one in `MergePrepare`, that one is over.
    """

    group: Digest
    ballot: Ballot
    vectors: VectorName
    voted: Ballot = 0
    parts: Parts = ()
    rows: Count = 0  # as in `MergePart`


class MergeProposal(Message, frozen=True, tag="Together"):
    """Proposes a list of parts. A member votes for it once it has fetched them all."""

    group: Digest
    ballot: Ballot
    parts: Parts


class MergeVote(Message, frozen=True, tag="Holds"):
    """Votes for the list. The sender has all parts and can serve them."""

    group: Digest
    ballot: Ballot


class PartsMissing(Message, frozen=True, tag="Lacks"):
    """Rejects the list, because the parts of `peers` cannot be fetched."""

    group: Digest
    ballot: Ballot
    peers: Members


class MergeDecided(Message, frozen=True, tag="Settled"):
    """Announces the final list, which a majority voted for."""

    group: Digest
    parts: Parts


GroupMessage = MergePrepare | MergePromise | MergeProposal | MergeVote | PartsMissing | MergeDecided


def group_of(epoch: int, members: Iterable[PeerId]) -> bytes:
    """Return the id of the group of these members in this epoch."""
    return hashlib.sha256(b"\0".join([b"murmuration/group/1", str(epoch).encode(), *map(str.encode, members)])).digest()


def fits_wire(message: GroupMessage) -> bool:
    """Return whether messages that repeat this one's ballot and names would fit the wire format."""
    names: Iterable[PeerId] = ()
    match message:
        case MergePrepare(members=members):
            names = members
        case MergePromise(parts=parts) | MergeProposal(parts=parts) | MergeDecided(parts=parts):
            names = (part.peer for part in parts)
    is_in_reach = isinstance(message, MergeDecided) or message.ballot <= HIGHEST_BALLOT
    return is_in_reach and "".join(names).isascii()  # peer ids are ASCII, and other text takes up to 4 times the room
