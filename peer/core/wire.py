"""The unions of message types that each kind of stream accepts."""

from peer.core.membership.swim import ProbeMessage, RecordsWanted, Suspicions
from peer.core.merge.messages import GroupMessage
from peer.core.messages import (
    ChunkRequest,
    Chunks,
    FileHeader,
    FileRefused,
    FileRequest,
    Goodbye,
    Hello,
    LocalRate,
    LoopProgress,
    Offer,
    OfferAck,
    Queued,
    Records,
    Scores,
    Side,
    SumMessage,
    Working,
)
from peer.core.modest.messages import ModestMessage
from peer.core.pairs.messages import PairMessage
from peer.core.push_sum import MassMessage
from peer.core.replication.chains import ReplicationMessage
from peer.core.rounds.deltas import ChangeOffer, WholeOffer, WholeRequest
from peer.core.rounds.stream import DeltaOffer

SwimMessage = ProbeMessage | Records | Suspicions

MemberMessage = SwimMessage | ModestMessage | GroupMessage
"""Messages that members exchange with or without a link."""

LinkMessage = (
    Hello
    | Offer
    | DeltaOffer
    | ChangeOffer
    | WholeRequest
    | WholeOffer
    | OfferAck
    | Working
    | Side
    | LocalRate
    | Scores
    | LoopProgress
    | SumMessage
    | PairMessage
    | MassMessage
    | MemberMessage
    | RecordsWanted
    | ReplicationMessage
    | Goodbye
)
"""Messages that are allowed on a link stream."""

AnyMessage = LinkMessage | FileRequest | FileHeader | FileRefused | Queued | ChunkRequest | Chunks
