"""Scheduling of file transfers, without I/O. `now` is in seconds of any monotonic clock.

- `TransferCore` downloads one file from several providers, and decides which chunk to request from which.
- `UploadSlots` limits the number of concurrent uploads, and queues the rest.
- `UplinkCore` limits the upload rate, and shares it fairly between receivers.
"""

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush

from peer.core.messages import ChunkRequest, Chunks, PeerId

HORIZON_S = 0.5
MIN_PIPELINE = 2  # one chunk is in transit while the next is requested
MAX_PIPELINE = 32
MAX_RUN = 16  # chunks in one request
MAX_HOLDERS = 2
PATIENCE_S = 1.0  # assumed time per chunk for a provider that has not delivered one yet
LOOK_AGAIN_S = 0.1
SMOOTHING = 0.3  # weight of the newest interval in the speed


@dataclass(slots=True)
class _Provider:
    since: float  # time of the last arrival, or of the request that ended an idle period
    speed_bytes_s: float | None = None
    asked: deque[tuple[int, int]] = field(default_factory=deque)  # open requests as (first, count)
    owed: deque[int] = field(default_factory=deque)  # requested chunks that have not arrived


class TransferCore:
    """Assigns the `missing` chunks of one file to providers. Each chunk has about `chunk_bytes`.

        free ──requests──▶ asked ──arrived──▶ arrived (hash is being checked) ──stored──▶ done
          ▲                  │                   │
          └──provider_down───┴──────spoiled──────┘

    Each provider has a *pipeline* of requested chunks, which is refilled as chunks arrive. So a provider that is ten
    times faster gets ten times the work. Its speed is a moving average, measured between arrivals.

    A pipeline covers `HORIZON_S` at that speed. This exceeds the round trip of common paths, so the provider never
    idles. It is capped at the provider's share of the remaining chunks, or the first to answer would get them all.

    In the *endgame* no chunk is free. An idle provider then duplicates the request of another one if it is likely to
    deliver first [Cohen 2003, "Incentives Build Robustness in BitTorrent", section 2.4.3]. The estimate for a silent
    provider keeps growing, so its chunks are fetched elsewhere long before it times out.

    Invariants (tests/core/test_transfer.py): A chunk is requested from at most `MAX_HOLDERS` distinct providers at
    once. No pipeline exceeds `MAX_PIPELINE`. Every missing chunk is free, asked or arrived.
    """

    def __init__(self, missing: Iterable[int], chunk_bytes: int) -> None:
        self._missing = set(missing)
        self._free = list(self._missing)
        heapify(self._free)
        self._arrived: set[int] = set()
        self._holders: dict[int, list[PeerId]] = {}
        self._providers: dict[PeerId, _Provider] = {}
        self._chunk_bytes = chunk_bytes
        self.num_wasted = 0  # duplicate chunks received

    @property
    def is_done(self) -> bool:
        return not self._missing

    @property
    def num_missing(self) -> int:
        return len(self._missing)

    @property
    def num_arrived(self) -> int:
        return len(self._arrived)

    def providers(self) -> tuple[PeerId, ...]:
        return tuple(self._providers)

    def num_owed(self, peer: PeerId) -> int:
        """Return the number of chunks that were requested from `peer` and have not arrived."""
        provider = self._providers.get(peer)
        return len(provider.owed) if provider is not None else 0

    def provider_up(self, peer: PeerId, now: float) -> None:
        self._providers[peer] = _Provider(now)

    def provider_down(self, peer: PeerId) -> None:
        """Remove a provider and free its outstanding chunks."""
        provider = self._providers.pop(peer, None)
        if provider is not None:
            for index in provider.owed:
                self._release(index, peer)

    def requests(self, peer: PeerId, now: float) -> list[ChunkRequest]:
        """Return the next requests for `peer`, in order, and add them to its pipeline."""
        provider = self._providers.get(peer)
        if provider is None:
            return []
        room = self._room(provider)
        gets = []
        while room > 0 and (run := self._take_run(min(room, MAX_RUN))):
            gets.append(ChunkRequest(run[0], len(run)))
            room -= len(run)
        if not gets and not provider.owed and (late := self._late_chunk(peer, provider, now)) is not None:
            gets.append(ChunkRequest(late, 1))
        for get in gets:
            self._ask(peer, provider, get, now)
        return gets

    def take_unasked(self, peer: PeerId, now: float) -> None:
        """Count the only chunk of a small file as requested, because it follows the root block automatically."""
        if self._free:
            heappop(self._free)
        self._ask(peer, self._providers[peer], ChunkRequest(0, 1), now)
        self._providers[peer].asked.clear()

    def next_request_at(self, peer: PeerId, now: float) -> float:
        """Return when to call `requests` again for an idle provider."""
        provider = self._providers.get(peer)
        return now + max(LOOK_AGAIN_S, self._chunk_s(provider) if provider is not None else 0.0)

    def announced(self, peer: PeerId, chunks: Chunks) -> bool:
        """Handle the header of an answer. Return False if it does not match the oldest request.

        Requested chunks that the answer omits become free again.
        """
        provider = self._providers.get(peer)
        if provider is None or not provider.asked:
            return False
        first, count = provider.asked[0]
        if chunks.first != first or chunks.count > count:
            return False
        provider.asked.popleft()
        for index in range(first + chunks.count, first + count):
            provider.owed.remove(index)
            self._release(index, peer)
        return True

    def arrived(self, peer: PeerId, index: int, now: float) -> bool:
        """Record a complete chunk from `peer`. Return False if it is a duplicate."""
        provider = self._providers[peer]
        assert provider.owed[0] == index, "answers come in the order of the requests"
        provider.owed.popleft()
        speed = self._chunk_bytes / max(now - provider.since, 1e-6)
        known = provider.speed_bytes_s
        provider.speed_bytes_s = speed if known is None else known + SMOOTHING * (speed - known)
        provider.since = now
        self._remove_holder(index, peer)
        if index not in self._missing or index in self._arrived:
            self.num_wasted += 1
            return False
        self._arrived.add(index)
        return True

    def stored(self, index: int) -> None:
        """Record that an arrived chunk matched its hash and was stored."""
        self._arrived.discard(index)
        self._missing.discard(index)

    def corrupted(self, index: int) -> None:
        """Record that an arrived chunk failed its hash check and must be fetched again."""
        self._arrived.discard(index)
        if index in self._missing and index not in self._holders:
            heappush(self._free, index)

    def _room(self, provider: _Provider) -> int:
        """Return the number of chunks to add. A pipeline is refilled only when half empty, to get longer runs."""
        length = self._pipeline(provider)
        owed = len(provider.owed)
        return length - owed if 2 * owed <= length else 0

    def _pipeline(self, provider: _Provider) -> int:
        if provider.speed_bytes_s is None:
            return MIN_PIPELINE
        chunks = min(provider.speed_bytes_s * HORIZON_S / self._chunk_bytes, MAX_PIPELINE)
        known = [other.speed_bytes_s for other in self._providers.values() if other.speed_bytes_s is not None]
        total = sum(known) * len(self._providers) / len(known)  # unmeasured providers count as average
        share = len(self._missing) * provider.speed_bytes_s / total
        return max(MIN_PIPELINE, math.ceil(min(chunks, share)))

    def _take_run(self, at_most: int) -> list[int]:
        run: list[int] = []
        while self._free and len(run) < at_most and (not run or self._free[0] == run[-1] + 1):
            run.append(heappop(self._free))
        return run

    def _ask(self, peer: PeerId, provider: _Provider, get: ChunkRequest, now: float) -> None:
        if not provider.owed:
            provider.since = now
        provider.asked.append((get.first, get.count))
        for index in range(get.first, get.first + get.count):
            provider.owed.append(index)
            self._holders.setdefault(index, []).append(peer)

    def _late_chunk(self, peer: PeerId, idle: _Provider, now: float) -> int | None:
        """Return the outstanding chunk that is expected last, if `peer` is likely to deliver it sooner."""
        found, latest_s = None, self._chunk_s(idle)
        for other, provider in self._providers.items():
            if other == peer:
                continue
            chunk_s = max(self._chunk_s(provider), now - provider.since)
            for place, index in enumerate(provider.owed, 1):
                is_open = len(self._holders[index]) < MAX_HOLDERS and index in self._missing
                if is_open and index not in self._arrived and place * chunk_s > latest_s:
                    found, latest_s = index, place * chunk_s
        return found

    def _chunk_s(self, provider: _Provider) -> float:
        speed = provider.speed_bytes_s
        return PATIENCE_S if speed is None else self._chunk_bytes / speed

    def _release(self, index: int, peer: PeerId) -> None:
        self._remove_holder(index, peer)
        if index not in self._holders and index in self._missing and index not in self._arrived:
            heappush(self._free, index)

    def _remove_holder(self, index: int, peer: PeerId) -> None:
        holders = self._holders[index]
        holders.remove(peer)
        if not holders:
            del self._holders[index]
