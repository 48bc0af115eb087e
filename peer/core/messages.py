"""The basic wire messages, and the interface that all cores share.

    link stream     (one per pair)   Hello first, then Offer, OfferAck, Working, Records and Goodbye in any order
    content stream  (one per file)   FileRequest ─▶ FileHeader + raw bytes, or Queued, or FileRefused;
                                     then ChunkRequest ─▶ Chunks + raw bytes

An author only offers a snapshot, and the receiver requests it, like Bitcoin's inv/getdata. So the receiver alone
decides how its bandwidth is used. Other protocols define their messages beside their cores, and `wire.py` lists them.

Messages are msgspec structs, encoded as MessagePack arrays and tagged with their class name. A newer version may append
fields, because a reader skips unknown fields and uses defaults for missing ones. Every field of variable length has a
bound, so decoding never costs more than the size of the frame.
"""

from typing import Annotated, NamedTuple, NewType

import msgspec

from peer.core.sources import Source

PeerId = NewType("PeerId", str)
"""A libp2p peer id in base58: the identity multihash of the peer's Ed25519 public key."""

PROTOCOL_VERSION = 1
MAX_ADDRESSES = 8
MAX_RECORDS = 64  # per message, so a longer list needs several
MAX_MISSING = 128  # members that a `SumOffer` or a `Side` names
MAX_RATE = 1e9  # in a `LocalRate`
MAX_SCORES, MAX_PLATEAUS = 2048, 8  # in `Scores`
MAX_GROUPS = 256  # of parameters, in a `Plateau`
MAX_TRANSFER_S = 1e6  # that an `Arrival` reports
MAX_GRANTS = 4  # longest chain from the founder of a private swarm to a member

Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
PublicKey = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
Signature = Annotated[bytes, msgspec.Meta(max_length=64)]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
Word = Annotated[str, msgspec.Meta(max_length=64)]
Address = Annotated[str, msgspec.Meta(max_length=256)]
Instance = Annotated[bytes, msgspec.Meta(max_length=16)]
"""Identifies one start of a daemon (`peer.core.membership.view`). Empty if the remote program sends none."""


class Manifest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The signed header of a snapshot. Mixing rules know nothing else about a snapshot's author.

    `seq` strictly increases over all snapshots of one author, even across restarts, so receivers can reject replays.
    `degree` is the author's number of neighbours at publication, which Metropolis weights need. `signature` is the
    author's Ed25519 signature of `signed_part()`, or empty before signing.
    """

    swarm: Annotated[Digest, Source.PUBLIC]  # SHA-256 of the canonical swarm file
    space: Annotated[Digest, Source.PUBLIC]  # hash of the ParamSpace layout
    author: Annotated[PublicKey, Source.PUBLIC]
    seq: Annotated[Count, Source.PUBLIC]
    round: Annotated[Count, Source.PUBLIC]  # counts exchanges; a method's round may have several (`gossip_steps`)
    steps: Annotated[Count, Source.STEPS]  # local steps that the author has done in total
    samples: Annotated[Count, Source.SIZE]  # of the author's training set; 0: the swarm hides it
    degree: Annotated[Count, Source.PUBLIC]
    size_bytes: Annotated[Count, Source.PUBLIC]
    sha256: Annotated[Digest, Source.MODEL]  # of the safetensors file
    channel: Annotated[Word, Source.PUBLIC] = "x"
    codec: Annotated[Word, Source.PUBLIC] = "f32"
    produced_ms: Annotated[Count, Source.PUBLIC] = 0  # author's Unix time, for display only
    signature: Annotated[Signature, Source.PUBLIC] = b""

    def signed_part(self) -> bytes:
        return b"murmuration/manifest/1\0" + msgspec.msgpack.encode(msgspec.structs.replace(self, signature=b""))


class Grant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`issuer` admits `member` to a private swarm. A chain of grants leads from the founder to each member.

    The swarm id is signed but not included, so a leaked grant does not reveal its swarm.
    """

    issuer: PublicKey
    member: PublicKey
    may_invite: bool
    at: Count  # the issuer's hybrid logical clock
    invitation: Annotated[bytes, msgspec.Meta(max_length=16)] = b""  # empty if the member was admitted by name
    uses: Count = 0  # allowed by the invitation, or 0 for unlimited
    inviter: Annotated[bytes, msgspec.Meta(max_length=32)] = b""  # key of its creator, if that is not the issuer
    signature: Signature = b""

    def signed_part(self, swarm: bytes) -> bytes:
        unsigned = msgspec.structs.replace(self, signature=b"")
        return b"murmuration/grant/1\0" + swarm + msgspec.msgpack.encode(unsigned)


Grants = Annotated[tuple[Grant, ...], msgspec.Meta(max_length=MAX_GRANTS)]
"""A chain of grants, starting with the founder's."""


class PeerRecord(msgspec.Struct, frozen=True, array_like=True):
    """A member's signed description of itself, spread by peer exchange.

    `incarnation` counts the starts of the daemon, and `revision` the changes since. The pair only increases.
    """

    author: PublicKey
    swarm: Digest
    incarnation: Count
    revision: Count
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(max_length=MAX_ADDRESSES)] = ()
    has_left: bool = False
    trains: bool = True  # false for a relay or bootstrap device, which is a member but never a neighbour
    relays: bool = False  # is publicly reachable and relays for members that are not (circuit relay v2)
    grants: Grants = ()  # admit the author to a private swarm
    signature: Signature = b""

    def signed_part(self) -> bytes:
        return b"murmuration/record/1\0" + msgspec.msgpack.encode(msgspec.structs.replace(self, signature=b""))


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """Base class of all frames. Messages contain no reference cycles, so the garbage collector can ignore them."""


class Hello(Message, frozen=True):
    """The first message on a link, in both directions. A different `swarm` or `version` closes the link."""

    swarm: Digest  # in a private swarm, a token for this pair of peers only (`peer.net.admission.joining`)
    version: Count = PROTOCOL_VERSION
    agent: Word = ""
    credentials: Annotated[bytes, msgspec.Meta(max_length=2048)] = b""  # in a private swarm, the encrypted grants
    instance: Instance = b""
    since_ms: Count = 0  # Unix time at which `instance` started


class Offer(Message, frozen=True):
    """Announces a snapshot of the sender that the receiver can fetch."""

    manifest: Manifest


class OfferAck(Message, frozen=True, tag="Seen"):
    """Acknowledges the offer with this `seq`, so that the author stops repeating it."""

    seq: Count


class Working(Message, frozen=True):
    """Reports that the sender works on this round, so that its neighbours wait for it."""

    round: Count


class Side(Message, frozen=True):
    """The `sites` that have trained together until `round` (`rounds.attendance`)."""

    round: Count
    sites: Annotated[tuple[Annotated[PeerId, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=MAX_MISSING)]


class SumRequest(Message, frozen=True):
    """Requests the snapshot that the receiver has before this hop (`rounds.hops`)."""

    round: Count
    hop: Count


class SumOffer(Message, frozen=True):
    """Answers `SumRequest`. The snapshot is a mean of models with the total `weight`, without those of `missing`."""

    manifest: Manifest
    hop: Count
    weight: Annotated[float, msgspec.Meta(ge=0, le=2**53)]
    missing: Annotated[
        tuple[Annotated[PeerId, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=MAX_MISSING)
    ] = ()


class NoSum(Message, frozen=True):
    """Rejects the `SumRequest` for `round`. The sender is in `own_round`."""

    round: Count
    own_round: Count


class Arrival(Message, frozen=True):
    """Reports how long the receiver's last snapshot took (`rounds.pace`)."""

    took_s: Annotated[float, msgspec.Meta(ge=0, le=MAX_TRANSFER_S)]


class LocalRate(Message, frozen=True):
    """The learning rate after a script's newest round."""

    rate: Annotated[float, msgspec.Meta(ge=0, le=MAX_RATE)]
    momentum_from: Count = 0  # the sender has missed rounds, so no member uses momentum before this round


class Plateau(NamedTuple):
    """The state of a script's `ReduceLROnPlateau`. A full message keeps the states with the most steps."""

    steps: Count  # of the scheduler
    rates: Annotated[tuple[Annotated[float, msgspec.Meta(ge=0, le=MAX_RATE)], ...], msgspec.Meta(max_length=MAX_GROUPS)]
    best: float
    num_bad: Count
    cooldown: Count
    number: Count  # among the script's plateau schedulers
    position: Count  # of the loop
    in_epochs: bool  # otherwise in steps, because all sites take the same ones


class Scores(Message, frozen=True):
    """The sites' scores of the model that `round` has begun with (`scores.py`)."""

    round: Annotated[Count, Source.PUBLIC]
    scores: Annotated[
        tuple[tuple[Count, float], ...], msgspec.Meta(max_length=MAX_SCORES), Source.HELD_OUT_SCORE
    ] = ()  # by the mark of each site
    plateaus: Annotated[tuple[Plateau, ...], msgspec.Meta(max_length=MAX_PLATEAUS), Source.HELD_OUT_SCORE] = ()
    is_question: Annotated[bool, Source.PUBLIC] = False  # the sender waits for the other scores


class LoopProgress(Message, frozen=True):
    """The epochs before a script's newest round. Only asynchronous swarms send it."""

    epochs: Annotated[float, msgspec.Meta(ge=0)]


SumMessage = SumRequest | SumOffer | NoSum | Arrival


class FileRequest(Message, frozen=True, tag="Want"):
    """Requests the file whose root block has this hash. The requester never reuses a `request_id`."""

    request_id: Count
    sha256: Digest


class FileHeader(Message, frozen=True, tag="Model"):
    """Answers `FileRequest`. The root block follows this frame as `root_bytes` raw bytes.

    A file of at most one chunk follows immediately, so a small model takes a single round trip.
    """

    request_id: Count
    sha256: Digest
    size_bytes: Count  # of the whole file
    root_bytes: Count = 0


class FileRefused(Message, frozen=True, tag="Refuse"):
    """Rejects `FileRequest`, either for now (`busy`) or because the sender does not have the file (`unknown`)."""

    request_id: Count
    reason: Word


class Queued(Message, frozen=True):
    """Answers `FileRequest` with a position in the upload queue. It is repeated until the upload starts."""

    request_id: Count
    place: Count


class ChunkRequest(Message, frozen=True, tag="Get"):
    """Requests `count` chunks of the file, starting at index `first`."""

    first: Count
    count: Count


class Chunks(Message, frozen=True):
    """Answers the oldest `ChunkRequest`. The raw bytes follow. `count` may be less than requested, or even 0."""

    first: Count
    count: Count


class Records(Message, frozen=True):
    """Peer exchange: some of the newest records that the sender has. An empty list is a ping."""

    records: Annotated[tuple[PeerRecord, ...], msgspec.Meta(max_length=MAX_RECORDS)]
    asks: Instance = b""  # another instance that uses the receiver's key, so the receiver must prove that it runs
    answer: Signature = b""  # that proof, in reply to `asks` (see `peer.core.membership.view`)
    is_starting: bool | None = None  # in a ping: news of the sender's trainer


class Goodbye(Message, frozen=True):
    """Closes the link on purpose (`leaving`, `wrong_swarm`, `duplicate_link`, ...).

    With `key_in_use`, another device has run with the receiver's key at `address` since `since_ms`. `answer` is that
    device's proof.
    """

    reason: Word = ""
    address: Address = ""
    since_ms: Count = 0
    answer: Signature = b""


def decoded_in_threads[S: msgspec.Struct](kind: type[S]) -> type[S]:
    """Class decorator for structs that worker threads decode. It prepares the decoder at import time.

    msgspec otherwise prepares it on first use, and crashes the process if two threads do that at once.
    """
    msgspec.msgpack.Decoder(kind)
    return kind


NOT_A_MEMBER = "not_a_member"  # a kind of fault, and the reason in a Goodbye


HARMLESS_FAULTS = frozenset({"unknown_protocol", NOT_A_MEMBER, "stalled", "handshake", "negotiation"})
"""Faults that honest peers also cause: when they join, try a protocol that we lack, or lose their connection."""
