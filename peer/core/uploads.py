"""Shares the uplink among those who download. `now` is in seconds of any monotonic clock."""

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

from peer.core.messages import PeerId

BURST_S = 0.1  # a bucket stores the tokens of this period
FORGET_S = 1.0  # an idle receiver's tag expires after this time


class TokenBucket:
    """Gains `bytes_per_s` tokens per second, where 0 means unlimited. It may go into debt by one piece."""

    def __init__(self, bytes_per_s: float, now: float) -> None:
        self.rate = float(bytes_per_s) or math.inf
        self._level = self._most = self.rate * BURST_S
        self._at = now

    def wait_s(self, now: float) -> float:
        """Return the seconds until the debt is paid."""
        self._fill(now)
        # A debt below one byte is a rounding error, and such a short wait might not advance the clock.
        return 0.0 if self._level > -1.0 else -self._level / self.rate

    def take(self, size: int, now: float) -> None:
        self._fill(now)
        self._level -= size

    def is_full(self, now: float) -> bool:
        """Return whether the bucket is like a new one, so that it can be discarded."""
        self._fill(now)
        return self._level >= self._most

    def _fill(self, now: float) -> None:
        if self.rate < math.inf:
            self._level = min(self._most, self._level + (now - self._at) * self.rate)
        self._at = now


@dataclass(slots=True, eq=False)
class SendRequest:
    """One piece of data that waits to be sent."""

    peer: PeerId
    size: int
    start: float = 0.0
    is_granted: bool = False


@dataclass(slots=True)
class _Receiver:
    bucket: TokenBucket
    end: float  # tag at which its last piece ends
    at: float = 0.0  # time of its last turn
    waiting: deque[SendRequest] = field(default_factory=deque)


class UplinkCore:
    """Decides which piece is sent next. Its memory is proportional to the number of active receivers.

    A piece takes one token per byte from its receiver's bucket and from the shared bucket. A bucket's debt must be paid
    before the next piece, so the rate holds for pieces of any size.

    Among receivers with tokens, the piece with the smallest *start tag* goes first: start-time fair queueing [Goyal,
    Vin, Cheng 1996, section 2]. Virtual time is the tag of the piece in service. A new piece's tag is the maximum of
    that time and the end of its receiver's previous piece. So busy receivers get equal bytes, others can use a slow
    receiver's share, and idle time earns no credit. Unlike in deficit round robin, a queue that is briefly empty loses
    nothing.
    """

    def __init__(self, bytes_per_s: float, bytes_per_s_per_peer: float, now: float) -> None:
        self._total = TokenBucket(bytes_per_s, now)
        self._per_peer = bytes_per_s_per_peer
        self._receivers: dict[PeerId, _Receiver] = {}
        self._virtual = 0.0

    @property
    def is_limited(self) -> bool:
        return self._total.rate < math.inf or bool(self._per_peer)

    def join(self, peer: PeerId, size: int, now: float) -> SendRequest:
        receiver = self._receivers.get(peer)
        if receiver is None:
            receiver = self._receivers[peer] = _Receiver(TokenBucket(self._per_peer, now), self._virtual)
        turn = SendRequest(peer, size, max(self._virtual, receiver.end))
        receiver.end = turn.start + size
        receiver.waiting.append(turn)
        return turn

    def leave(self, turn: SendRequest) -> None:
        """Cancel a turn that has not been granted."""
        receiver = self._receivers.get(turn.peer)
        if receiver is not None and not turn.is_granted and turn in receiver.waiting:
            receiver.waiting.remove(turn)
            receiver.end -= turn.size
            for later in receiver.waiting:
                if later.start > turn.start:
                    later.start -= turn.size

    def grant(self, now: float) -> list[SendRequest]:
        """Return the turns that may be sent now."""
        granted = []
        while self._total.wait_s(now) == 0.0 and (receiver := self._next(now)) is not None:
            turn = receiver.waiting.popleft()
            self._total.take(turn.size, now)
            receiver.bucket.take(turn.size, now)
            self._virtual = turn.start
            receiver.at = now
            turn.is_granted = True
            granted.append(turn)
        self._forget_idle(now)
        return granted

    def wait_s(self, now: float) -> float:
        """Return the seconds until `grant` may return a turn, or infinity if none is waiting."""
        ready_s = [receiver.bucket.wait_s(now) for receiver in self._receivers.values() if receiver.waiting]
        return max(self._total.wait_s(now), min(ready_s)) if ready_s else math.inf

    def _next(self, now: float) -> _Receiver | None:
        ready = [r for r in self._receivers.values() if r.waiting and r.bucket.wait_s(now) == 0.0]
        return min(ready, key=lambda receiver: receiver.waiting[0].start, default=None)

    def _forget_idle(self, now: float) -> None:
        idle = [
            peer
            for peer, receiver in self._receivers.items()
            if not receiver.waiting and now - receiver.at >= FORGET_S and receiver.bucket.is_full(now)
        ]
        for peer in idle:
            del self._receivers[peer]


@dataclass(frozen=True, slots=True)
class UploadLimits:
    """Limits on running and queued uploads."""

    num_places: int = 8
    num_places_per_peer: int = 2
    num_places_for_guests: int = 4
    max_waiting: int = 32
    max_waiting_per_peer: int = 4


@dataclass(eq=False, slots=True)
class Upload:
    """The upload of one file to one peer."""

    peer: Hashable
    is_guest: bool


class UploadSlots:
    """A limited number of upload slots, and a queue for them. Guests may fill at most half of the queue.

    A free slot goes to members before guests, then to the peer with the fewest running uploads, then to the oldest
    request. So a peer that requests ten files cannot block another peer's first request.
    """

    def __init__(self, bounds: UploadLimits) -> None:
        self._bounds = bounds
        self._running: list[Upload] = []
        self._waiting: list[Upload] = []  # oldest first

    @property
    def num_active(self) -> int:
        return len(self._running)

    def join(self, peer: Hashable, *, is_guest: bool) -> Upload | None:
        """Start or queue an upload. Return None if the queue is full."""
        upload = Upload(peer, is_guest)
        if not self._waiting and len(self._running) < self._bounds.num_places and self._may_start(upload):
            self._running.append(upload)
            return upload
        self._waiting.append(upload)
        self._fill()
        if upload in self._waiting and self._exceeds_queue(upload):
            self._waiting.remove(upload)
            return None
        return upload

    def leave(self, upload: Upload) -> None:
        """End a running or queued upload."""
        (self._waiting if upload in self._waiting else self._running).remove(upload)
        self._fill()

    def num_before(self, upload: Upload) -> int:
        """Return the position in the queue, counted from 1, or 0 if the upload may run."""
        return self._waiting.index(upload) + 1 if upload in self._waiting else 0

    def _exceeds_queue(self, upload: Upload) -> bool:
        bounds = self._bounds
        num_own = sum(other.peer == upload.peer for other in self._waiting)
        num_guests = sum(other.is_guest for other in self._waiting)
        return (
            len(self._waiting) > bounds.max_waiting
            or num_own > bounds.max_waiting_per_peer
            or (upload.is_guest and num_guests > bounds.max_waiting // 2)
        )

    def _fill(self) -> None:
        while self._waiting and len(self._running) < self._bounds.num_places:
            found = [upload for upload in self._waiting if self._may_start(upload)]
            if not found:
                return
            chosen = min(found, key=lambda upload: (upload.is_guest, self._num_of(upload.peer)))
            self._waiting.remove(chosen)
            self._running.append(chosen)

    def _may_start(self, upload: Upload) -> bool:
        if upload.is_guest and sum(other.is_guest for other in self._running) >= self._bounds.num_places_for_guests:
            return False
        return self._num_of(upload.peer) < self._bounds.num_places_per_peer

    def _num_of(self, peer: Hashable) -> int:
        return sum(upload.peer == peer for upload in self._running)
