"""The request of a device that wants to join, and the possible answers."""

from typing import Annotated

import msgspec

from peer.core.admission.discovery_keys import MAX_KEYS, DiscoveryKey
from peer.core.admission.grants import Invitation
from peer.core.messages import (
    MAX_ADDRESSES,
    Address,
    Count,
    Digest,
    Grants,
    Message,
    PublicKey,
    Signature,
    Word,
)

MAX_PLACES = 16
MAX_NAMES = 32  # the offline members come first
MAX_NAME = 64  # characters, as in a `Word`
MAX_SWARM_FILE_BYTES = 768 * 1024  # a table's file names all columns and categories
MAX_ANSWER_BYTES = MAX_SWARM_FILE_BYTES + 64 * 1024
MAX_TASK_FILES = 68  # four kinds of files, and the modules of the code


class MemberAddress(msgspec.Struct, frozen=True, array_like=True):
    """A member and its addresses."""

    member: PublicKey
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(max_length=MAX_ADDRESSES)]  # without `/p2p/<id>`


Places = Annotated[tuple[MemberAddress, ...], msgspec.Meta(max_length=MAX_PLACES)]


class JoinRequest(Message, frozen=True, tag="Knock"):
    """A request to join. `proof` is the signature of `proof_text` by the invitation's key.

    Members send it without invitation and proof to get newer discovery keys.
    """

    swarm: Digest
    invitation: Invitation | None = None
    proof: Signature = b""
    wants_files: bool = True  # of the swarm's task
    only_looks: bool = False  # only read the settings
    knows_limit: bool = False  # without it, release 0.11.0 rejects a newcomer after a change of the limit


class JoinAccepted(Message, frozen=True, tag="Welcome"):
    """Admits the newcomer. `swarm_file` is in canonical form, so its hash is the swarm id.

    The task's files follow this frame, in the order of `peer.train.team.task_files`. `file_bytes` has their lengths,
    with 0 for a file that is not sent.
    """

    swarm_file: Annotated[bytes, msgspec.Meta(max_length=MAX_SWARM_FILE_BYTES)]
    grants: Grants = ()
    door_key: Annotated[bytes, msgspec.Meta(max_length=32)] = b""  # the original key of a private swarm
    places: Places = ()
    file_bytes: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_TASK_FILES)] = ()
    newer_keys: Annotated[tuple[DiscoveryKey, ...], msgspec.Meta(max_length=MAX_KEYS)] = ()  # the current one first
    names: Annotated[tuple[tuple[PublicKey, Word], ...], msgspec.Meta(max_length=MAX_NAMES)] = ()  # of other members


class JoinRedirect(Message, frozen=True, tag="Elsewhere"):
    """Refers the newcomer to members that may admit it."""

    places: Places


class JoinRejected(Message, frozen=True, tag="Refused"):
    """Rejects the newcomer. `reason` is a key of `FAULTS`, or `busy`.

    A full swarm sends `no_room` and its limit.
    """

    reason: Word
    max_members: Count = 0  # 0: the swarm is not full


JoinAnswer = JoinAccepted | JoinRedirect | JoinRejected
