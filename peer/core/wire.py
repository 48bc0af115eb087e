"""The unions of message types that each kind of stream accepts."""

from __future__ import annotations

from peer.core.chains import ReplicationMessage
from peer.core.merge import GroupMessage
from peer.core.messages import Chunks, Get, Goodbye, Hello, Model, Offer, Queued, Records, Refuse, Seen, Want, Working
from peer.core.modest_messages import ModestMessage
from peer.core.pairing_messages import PairMessage
from peer.core.push_sum import MassMessage
from peer.core.stream import Moved
from peer.core.swim import ProbeMessage, RecordsWanted, Suspicions

SwimMessage = ProbeMessage | Records | Suspicions

MemberMessage = SwimMessage | ModestMessage | GroupMessage
"""Messages that members exchange with or without a link."""

LinkMessage = (
    Hello
    | Offer
    | Moved
    | Seen
    | Working
    | PairMessage
    | MassMessage
    | MemberMessage
    | RecordsWanted
    | ReplicationMessage
    | Goodbye
)
"""Messages that are allowed on a link stream."""

AnyMessage = LinkMessage | Want | Model | Refuse | Queued | Get | Chunks
