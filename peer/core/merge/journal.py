"""The state of a merge that a device saves before it sends a message."""

import msgspec

from peer.core.merge.messages import (
    MergePart,
)
from peer.core.messages import PeerId, decoded_in_threads
from peer.core.pairs.messages import VectorName


@decoded_in_threads
class GroupJournal(msgspec.Struct, frozen=True, array_like=True):
    """The state that must survive a crash. `joined` is the highest known ballot plus 1."""

    epoch: int = -1
    members: tuple[PeerId, ...] = ()
    vectors: VectorName = b""
    joined: int = 0
    voted: int = 0
    parts: tuple[MergePart, ...] = ()  # the vote in ballot `voted` − 1, or the settled list
    is_settled: bool = False
    is_again: bool = False  # the device has left an earlier group of this epoch
