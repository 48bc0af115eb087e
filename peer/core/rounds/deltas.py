"""Decides whether a device fetches a snapshot whole, or only its change (`aggregation.codecs.deltas`).

    author ──ChangeOffer──▶ receiver      just before each `Offer` or `SumOffer` of a snapshot that has a change
           ◀─WholeRequest──               if the receiver needs a deferred snapshot itself
           ───WholeOffer──▶               when the author has written and hashed it

Both files give the same values. The receiver fetches the change if it has the same base, and otherwise the snapshot.
So a member that joins, restarts or misses a round needs no message of its own. A lost `ChangeOffer` costs only time.

The author of a *deferred* snapshot has not written it. So its manifest has a `deferred_name` in place of the digest.
Release 0.11.0 cannot ask for such a snapshot, and none is deferred while that release is linked.
"""

import hashlib
from typing import TYPE_CHECKING

from peer.core.messages import Count, Digest, Message, PeerId

if TYPE_CHECKING:
    from peer.core.rounds.hops import HopCore

MAX_OFFERS = 4096  # that are remembered, of all peers together
DEFERRED = bytes(12)  # begins the name of a deferred snapshot
DEFERS_FROM = (0, 12)  # the first release that can fetch one


class ChangeOffer(Message, frozen=True):
    """Names the file `sha256`, which leads from the model `base` to `snapshot`."""

    snapshot: Digest
    gossip_step: Count
    base: Digest
    sha256: Digest
    size_bytes: Count


class WholeRequest(Message, frozen=True):
    """Asks the author of a deferred snapshot for its file. The receiver repeats this until it has the answer."""

    snapshot: Digest


class WholeOffer(Message, frozen=True):
    """Names the file of a deferred snapshot. None: the author cannot write it."""

    snapshot: Digest
    sha256: Digest | None = None


def deferred_name(change: Digest, number: int) -> Digest:
    """Return the name of the snapshot with this change. `number` counts the author's, because a change may repeat."""
    return DEFERRED + hashlib.sha256(change + number.to_bytes(8)).digest()[len(DEFERRED) :]


class ChangeOffers:
    """The newest offers of this device and of other peers."""

    def __init__(self) -> None:
        self._own: dict[Digest, ChangeOffer] = {}  # by snapshot, oldest first
        self._received: dict[tuple[PeerId, Digest], ChangeOffer] = {}  # oldest first

    def add_own(self, offer: ChangeOffer, num_kept: int) -> None:
        self._own[offer.snapshot] = offer
        while len(self._own) > num_kept:
            del self._own[next(iter(self._own))]

    def own(self, snapshot: Digest) -> ChangeOffer | None:
        return self._own.get(snapshot)

    def snapshot_of(self, sha256: Digest) -> Digest | None:
        """Return the local snapshot whose change is the file `sha256`."""
        return next((offer.snapshot for offer in reversed(self._own.values()) if offer.sha256 == sha256), None)

    def receive(self, offer: ChangeOffer, sender: PeerId) -> None:
        self._received[sender, offer.snapshot] = offer
        if len(self._received) > MAX_OFFERS:
            del self._received[next(iter(self._received))]

    def take(self, peer: PeerId, snapshot: Digest) -> ChangeOffer | None:
        """Return the change that `peer` has offered for a snapshot, only once. A second attempt fetches it whole."""
        return self._received.pop((peer, snapshot), None)


def base_is_coming(core: HopCore, peer: PeerId, gossip_step: int) -> bool:
    """Return whether to delay the request for a snapshot of `gossip_step` until the next mix, which gives its base.

    A neighbour may begin its next round while this device still gathers. The delay must not hold up that gathering.
    """
    has_free_requests = len(core.neighbours) <= core.config.max_requests
    is_next = gossip_step == core.gossip_step + 1 and core.gossip_step_of(peer) == core.gossip_step
    return is_next and has_free_requests and not core.has_hops
