"""Keeps copies of the neighbours' models current by sending only differences (delivery STREAM).

Each device i has a public copy x̂_i of its model, and each neighbour j keeps a replica of it. When x̂_i changes, i
offers the new state both as a whole snapshot and as the last few differences.

    i   x̂ ──+q──▶ x̂' ──+q'──▶ x̂''        DeltaOffer(x̂'', steps = [x̂ + q, x̂' + q'])
    j   has x̂' ───────────────────────▶  fetches q', or all of x̂'' if its state is unknown

A state is named by the hash of its bytes, and a difference names the state that it applies to. So lost, repeated or
reordered differences are never misapplied. Unlike sequence numbers, hashes also stay correct when a sender restarts
from an old checkpoint. The receiver hashes its result, and uses it only if it matches the sender's.

The receiver fetches the whole copy if it is more than `MAX_STEPS` behind, has lost its copy, or cannot fetch a
difference. After one mismatch it fetches only whole copies from that sender, whose processor may round differently.

All devices start from the same model, which is also the first replica of every neighbour. The exchange core
(`exchange.py`) decides when to offer, request and mix. It treats a public copy like any other snapshot.

Invariant (tests/core/rounds/test_stream_properties.py): Despite loss, duplicates, reordering and restarts, a replica
always matches its hash. A receiver that keeps getting offers reaches the newest state.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Collection
from typing import Annotated

import msgspec

from peer.core.messages import Count, Digest, FileRequest, Manifest, Message, Offer, PeerId

MAX_STEPS = 8  # differences per offer, and thus how far a receiver may lag without a whole copy
MAX_OFFERS = 4096  # peers whose newest offer is kept: neighbours, and peers that may become neighbours
MAX_WHOLES = 16  # requests per peer for one whole copy, which allows for broken transfers
MAX_FAILURES = 2  # failed fetches of differences before the whole copy is fetched


class StreamDelta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A difference in the content store, and the state that it applies to."""

    base: Digest  # SHA-256 of that state's snapshot file
    sha256: Digest  # of the difference's root block
    size_bytes: Count


class DeltaOffer(Message, frozen=True, tag="Moved"):
    """Replaces `Offer`. `manifest` describes the whole new `state`, and `steps` lead to it, oldest first.

    The answer is `BatchResult`, or a `FileRequest` for the newest difference or the whole copy.
    """

    manifest: Manifest
    state: Digest  # SHA-256 of the snapshot file
    steps: Annotated[tuple[StreamDelta, ...], msgspec.Meta(max_length=MAX_STEPS)] = ()


class FetchPlan(msgspec.Struct, frozen=True):
    """A plan for reaching a neighbour's state: apply `steps` to the replica, or fetch the whole copy if None."""

    base: bytes  # the replica's state
    state: bytes  # the target, or empty if the neighbour did not name it
    steps: tuple[StreamDelta, ...] | None
    size_bytes: int  # total to fetch


class StreamCore:
    """Tracks the local public copy and the replicas. `initial` is the hash of the common first model."""

    def __init__(self, initial: Digest) -> None:
        self.counters: Counter[str] = Counter()
        self._initial = initial
        self._state = initial
        self._steps: deque[StreamDelta] = deque(maxlen=MAX_STEPS)
        self._whole: bytes = b""  # root hash of the local copy in the content store
        self._asked: Counter[PeerId] = Counter()  # requests for it, per peer
        self._offers: OrderedDict[PeerId, DeltaOffer] = OrderedDict()
        self._held: dict[PeerId, bytes] = {}
        self._failures: Counter[PeerId] = Counter()
        self._strays: set[PeerId] = set()  # peers whose differences gave a wrong result

    # The local copy -------------------------------------------------------------------------------------------------

    def move(self, manifest: Manifest, state: Digest, step: StreamDelta) -> None:
        """Record that `step` changed the local copy to `state`. Call this before offering `manifest`."""
        if step.base != self._state:  # the copy was replaced, so older differences no longer lead to it
            self._steps.clear()
        self._steps.append(step)
        self._state = state
        self._whole = manifest.sha256
        self._asked.clear()

    def offer(self, offer: Offer) -> DeltaOffer:
        """Convert an offer of the newest state to the message that is sent."""
        return DeltaOffer(offer.manifest, self._state, tuple(self._steps))

    def resolve_request(self, want: FileRequest) -> FileRequest:
        """Convert a request for the newest difference into one for the snapshot, so that it acknowledges the offer."""
        if self._steps and want.sha256 == self._steps[-1].sha256:
            return FileRequest(want.request_id, self._whole)
        return want

    def may_fetch_whole(self, peer: PeerId) -> bool:
        """Count a request for the whole copy. Return False if the peer has made too many."""
        self.counters["copies_served"] += 1
        self._asked[peer] += 1
        return self._asked[peer] <= MAX_WHOLES

    # Replicas -------------------------------------------------------------------------------------------------------

    def receive(self, moved: DeltaOffer, sender: PeerId) -> Offer:
        """Record a neighbour's offer, and convert it for the exchange core."""
        before = self._offers.pop(sender, None)
        if before is not None and before.manifest.seq > moved.manifest.seq:  # late or repeated
            self._offers[sender] = before
        else:
            self._offers[sender] = moved
        if len(self._offers) > MAX_OFFERS:
            self._offers.popitem(last=False)
        return Offer(moved.manifest)

    def way(self, peer: PeerId, want: FileRequest, whole_bytes: int) -> FetchPlan:
        """Plan how to fetch the state that the exchange core wants. Its whole copy has `whole_bytes`."""
        moved = self._offers.get(peer)
        if moved is None or moved.manifest.sha256 != want.sha256:
            return FetchPlan(b"", b"", None, whole_bytes)
        held = self.held(peer)
        steps = self._steps_from(held, moved)
        if steps is not None and peer not in self._strays and self._failures[peer] < MAX_FAILURES:
            size_bytes = sum(step.size_bytes for step in steps)
            if size_bytes < whole_bytes:
                return FetchPlan(held, moved.state, steps, size_bytes)
        return FetchPlan(held, moved.state, None, whole_bytes)

    def _steps_from(self, held: bytes, moved: DeltaOffer) -> tuple[StreamDelta, ...] | None:
        if held == moved.state:
            return ()
        for place in range(len(moved.steps) - 1, -1, -1):
            if moved.steps[place].base == held:
                return moved.steps[place:]
        return None

    def held(self, peer: PeerId) -> bytes:
        """Return the hash of the replica of `peer`, or b"" if there is none."""
        return self._held.get(peer, self._initial)

    def arrived(self, peer: PeerId, way: FetchPlan, state: bytes) -> bool:
        """Report that `way` resulted in `state`. Return whether it is accepted, or else keep the old replica."""
        if way.steps is not None and state != way.state:
            self.counters["copies_strayed"] += 1
            if self.held(peer) == way.base:  # otherwise the replica changed meanwhile, and the sender is not at fault
                self._strays.add(peer)
            return False
        self.counters["copies_fetched" if way.steps is None else "copies_moved"] += 1
        self._held[peer] = state
        del self._failures[peer]
        return True

    def failed(self, peer: PeerId) -> None:
        self._failures[peer] += 1

    def keep(self, peers: Collection[PeerId]) -> list[PeerId]:
        """Drop the replicas of all other peers, and return those peers."""
        gone = sorted(self._held.keys() - set(peers))
        for peer in gone:
            del self._held[peer]
            del self._failures[peer]
            self._strays.discard(peer)
        return gone
