"""The serving side of hops: keeps the local sums, and answers the requests for them."""

from collections import deque

from peer.core.messages import Digest, Manifest, NoSum, PeerId, SumOffer, SumRequest

MAX_WEIGHT = 2.0**53


class LocalSums:
    """The sums that this device has published, oldest first, and the requests that wait for later ones."""

    def __init__(self) -> None:
        self.waiting: dict[PeerId, SumRequest] = {}
        self.final: Manifest | None = None  # the model after the last round, which answers all requests
        self._sums: deque[tuple[SumOffer, int]] = deque()

    def make_room(self, num_kept: int) -> None:
        """Forget the sums that the caller has dropped for a new snapshot."""
        while len(self._sums) >= num_kept:
            self._sums.popleft()

    def add(self, offer: SumOffer, last_hop: int) -> None:
        """Keep a sum. It stays the same until `last_hop`."""
        self._sums.append((offer, last_hop))

    def manifest_of(self, sha256: Digest) -> Manifest | None:
        return next((one.manifest for one, _ in self._sums if one.manifest.sha256 == sha256), None)

    def answer(self, request: SumRequest, own_gossip_step: int, first_open: int) -> SumOffer | NoSum | None:
        """Return the answer, or None if it has to wait. Gossip steps before `first_open` get no further sum."""
        for offer, last_hop in self._sums:
            if offer.hop <= request.hop <= last_hop and offer.manifest.round == request.round:
                return offer
        if self.final is not None and request.round <= self.final.round:
            return SumOffer(self.final, request.hop, MAX_WEIGHT)
        if request.round < first_open or self.final is not None:
            return NoSum(request.round, own_gossip_step)
        return None
