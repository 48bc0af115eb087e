"""Helpers of the replica (`replica.py`): rate limits per author, requests for missing entries, and gossip."""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from peer.core.messages import Message, PeerId
from peer.core.reconciliation import VersionSet
from peer.core.replication.chains import (
    MAX_BODY_BYTES,
    MAX_PULLED,
    MAX_TAIL_BYTES,
    MAX_TAIL_ENTRIES,
    OVERHEAD_BYTES,
    ChainStore,
    Entries,
    Envelope,
    wire_bytes,
    within_batch,
)

if TYPE_CHECKING:
    from random import Random


BYTES_PER_S = 128.0  # an entry of 250 bytes every two seconds
BURST_BYTES = MAX_BODY_BYTES + MAX_TAIL_BYTES + MAX_TAIL_ENTRIES * OVERHEAD_BYTES
"""At least the longest possible chain, so that a device that was offline can fetch it at once."""


class AuthorRateLimits:
    """Limits the rate at which each author's entries are accepted (generic cell rate algorithm).

    An excess entry is postponed, never rejected. A replica that joined later has not seen the entries that a checkpoint
    replaced, so replicas could not agree on a rejection. An author that writes too fast is simply seen late.
    """

    def __init__(self) -> None:
        self._paid_at: dict[bytes, float] = {}

    def take(self, key: bytes, body_bytes: int, now: float) -> bool:
        """Count an entry and return True, or return False if it must wait."""
        paid_at = max(self._paid_at.get(key, now), now) + (body_bytes + OVERHEAD_BYTES) / BYTES_PER_S
        if paid_at - now > BURST_BYTES / BYTES_PER_S:
            return False
        self._paid_at[key] = paid_at
        return True

    def wait_s(self, key: bytes, num_bytes: int, now: float) -> float:
        """Return the seconds until `num_bytes` of entries, including overhead, would be accepted."""
        return max(0.0, self._paid_at.get(key, now) - now + (num_bytes - BURST_BYTES) / BYTES_PER_S)

    def is_used_up(self, key: bytes, now: float) -> bool:
        """Return whether even the smallest entry of the author would have to wait."""
        return self._paid_at.get(key, now) - now > (BURST_BYTES - OVERHEAD_BYTES) / BYTES_PER_S

    def forget_paid(self, now: float) -> None:
        """Free the memory of authors without debt."""
        self._paid_at = {key: paid_at for key, paid_at in self._paid_at.items() if paid_at > now}


PAUSE_S = 2.0  # an author that writes nothing for this long has paused
QUEUE_FACTOR = 1.25
"""Unpublished entries may grow to this multiple of the document. With 1, each of them would be a checkpoint."""

RESERVE_BYTES = int(QUEUE_FACTOR * MAX_BODY_BYTES)
OWN = b""
PROMPT_BURST, PROMPT_S = 16, 2.0  # so many local entries skip the batching, and then one in this time


class PublishThrottle:
    """Decides when to publish local entries, so that they stay within the other replicas' `AuthorRateLimits`.

    Entries are published at once while the budget allows. The last `RESERVE_BYTES` are saved for the final state, so
    further entries wait until the author pauses or the budget recovers. A checkpoint may replace waiting entries
    (`peer.state.journal`), so that only the latest values are sent. Comparisons and answers hide waiting entries.
    """

    def __init__(self) -> None:
        self._rates = AuthorRateLimits()
        self._written_at = 0.0
        self._prompt_paid_at = -math.inf

    def wrote(self, now: float) -> None:
        self._written_at = now

    def take_prompt(self, now: float) -> bool:
        """Return whether a new entry may skip the batching, and count it if so.

        An agreement is a short series of entries, and each of them waits for those of the other members.
        """
        paid_at = max(self._prompt_paid_at, now) + PROMPT_S
        if paid_at > now + PROMPT_BURST * PROMPT_S:
            return False
        self._prompt_paid_at = paid_at
        return True

    def publish_at(self, unpublished: Sequence[Envelope], now: float) -> float:
        """Return when the entries may be published, if no other follows."""
        num_bytes = wire_bytes(unpublished)
        if not unpublished or not self._rates.wait_s(OWN, num_bytes + RESERVE_BYTES, now):
            return now
        return max(self._written_at + PAUSE_S, now + self._rates.wait_s(OWN, num_bytes, now))

    def published(self, entries: Sequence[Envelope], now: float) -> None:
        for entry in entries:
            self._rates.take(OWN, len(entry.body), now)


MAX_STRANGERS = 4096
MAX_PAUSE_S = 600.0


@dataclass(slots=True)
class _Stranger:
    pause_s: float
    until: float


class UnknownAuthors:
    """Authors that are not known as members, whose chains are not requested for a while.

    A new member's first entry may overtake its record, so the first pause (`pause_s`) is short. Later pauses double,
    because the author may be a former member that other replicas have not forgotten yet.
    """

    def __init__(self, pause_s: float) -> None:
        self._pause_s = pause_s
        self._strangers: dict[bytes, _Stranger] = {}

    def met(self, key: bytes, now: float) -> float:
        """Record a postponed entry, and return when to try again."""
        stranger = self._strangers.get(key)
        if stranger is None:
            if len(self._strangers) >= MAX_STRANGERS:
                return now + MAX_PAUSE_S
            stranger = self._strangers[key] = _Stranger(self._pause_s / 2, now)
        if now >= stranger.until:
            stranger.pause_s = min(2 * stranger.pause_s, MAX_PAUSE_S)
            stranger.until = now + stranger.pause_s
        return stranger.until

    def has(self, key: bytes, now: float) -> bool:
        """Return whether requests for this chain are paused."""
        stranger = self._strangers.get(key)
        return stranger is not None and now < stranger.until

    def tidy(self, now: float) -> None:
        """Forget authors that have not appeared for a long time."""
        self._strangers = {key: one for key, one in self._strangers.items() if now < one.until + MAX_PAUSE_S}


MAX_OFFERS = 2048


@dataclass(slots=True)
class _Request:
    keys: list[bytes]
    deadline: float


class PullScheduler:
    """Decides which chains to request from which peer. `held` returns the local version of a chain, or b"".

    Each peer has at most one open request, and each chain is requested from one peer at a time. So a replica catches up
    from all links in parallel, at their speed. If a peer does not answer or lacks a chain, another one is asked. Until
    a silent peer answers again, its requests do not block others, so it can delay a change only once.

    At most `MAX_OFFERS` offers are kept per link. The next comparison finds the rest.
    """

    def __init__(self, held: Callable[[bytes], bytes], answer_s: float) -> None:
        self._held = held
        self._answer_s = answer_s
        self._offers: dict[PeerId, dict[bytes, bytes]] = {}
        self._requests: dict[PeerId, _Request] = {}
        self._asked: set[bytes] = set()
        self._late: set[PeerId] = set()
        self._ready: dict[PeerId, None] = {}  # peers that may be due for a request

    def offered(self, peer: PeerId, key: bytes, version: bytes) -> None:
        """Record that `peer` has a newer version of `key`."""
        offers = self._offers.setdefault(peer, {})
        if key in offers or len(offers) < MAX_OFFERS:
            offers[key] = version
            self._ready[peer] = None

    def has(self, peer: PeerId, key: bytes, version: bytes) -> bool:
        """Return whether `peer` has offered this version or a newer one."""
        return self._offers.get(peer, {}).get(key, b"") >= version

    def requests(self, now: float) -> Iterator[tuple[PeerId, list[bytes]]]:
        """Yield the peers to ask now with their keys, and record the requests as open."""
        if not self._ready:
            return
        ready, self._ready = self._ready, {}
        for peer in ready:
            keys = self._choose(self._offers[peer]) if peer not in self._requests else None
            if keys:
                self._requests[peer] = _Request(keys, now + self._answer_s)
                if peer not in self._late:
                    self._asked.update(keys)
                yield peer, keys

    def answered(self, peer: PeerId, num_served: int) -> None:
        """Record an answer that is complete for the first `num_served` keys. The peer has no more of those."""
        self._late.discard(peer)
        for key in self._end_request(peer)[:num_served]:
            self._offers[peer].pop(key, None)

    def gone(self, peer: PeerId) -> None:
        self._end_request(peer)
        self._offers.pop(peer, None)
        self._ready.pop(peer, None)
        self._late.discard(peer)

    def get_timer(self) -> float | None:
        return min((request.deadline for request in self._requests.values()), default=None)

    def handle_timer(self, now: float) -> list[PeerId]:
        """Drop overdue requests and the offers of those peers. Return the peers."""
        late = [peer for peer, request in self._requests.items() if request.deadline <= now]
        for peer in late:
            self.gone(peer)
        self._late.update(late)
        return late

    def _end_request(self, peer: PeerId) -> list[bytes]:
        """Close the peer's request and return its keys, which can now be requested from others."""
        request = self._requests.pop(peer, None)
        if request is None:
            return []
        self._asked.difference_update(request.keys)
        self._ready = {other: None for other, offers in self._offers.items() if offers}
        return request.keys

    def _choose(self, offers: dict[bytes, bytes]) -> list[bytes]:
        chosen: list[bytes] = []
        stale: list[bytes] = []
        for key, version in offers.items():
            if self._held(key) >= version:
                stale.append(key)
            elif key not in self._asked:
                chosen.append(key)
                if len(chosen) == MAX_PULLED:
                    break
        for key in stale:
            del offers[key]
        return chosen


@dataclass(slots=True)
class _News:
    before: bytes  # the previous version
    is_own: bool
    holders: set[PeerId]  # peers that already have the new version


class EntryGossip:
    """Pushes new local entries to `fanout` links, and announces all other changes to every link.

    Changes are batched per link. The first after a pause is sent at once, and later ones wait for the end of
    `gossip_s`. A few local entries end that wait early (`PublishThrottle.take_prompt`).
    """

    def __init__(
        self, holdings: ChainStore, versions: VersionSet, pulling: PullScheduler, rng: Random, fanout: int
    ) -> None:
        self._holdings = holdings
        self._versions = versions
        self._pull_scheduler = pulling
        self._rng = rng
        self._fanout = fanout
        self._news: dict[bytes, _News] = {}

    def __bool__(self) -> bool:
        return bool(self._news)

    def add(self, key: bytes, before: bytes, sender: PeerId | None) -> None:
        """Record a change of `key` from version `before`. `sender` is None for a local entry."""
        news = self._news.get(key)
        if news is None:
            self._news[key] = _News(before, sender is None, {sender} if sender else set())
        else:
            news.holders = {sender} if sender else set()

    def add_holder(self, peer: PeerId, keys: Iterable[bytes]) -> None:
        """Record that `peer` already has the local version of these keys."""
        for key in self._news.keys() & keys:
            self._news[key].holders.add(peer)

    def flush(self, links: Collection[PeerId], later: Collection[bytes] = ()) -> Iterator[tuple[PeerId, Message]]:
        """Yield the messages for all changes, except those of the keys in `later`, which stay queued."""
        left = {key: news for key, news in self._news.items() if key in later}
        announced: dict[PeerId, list[bytes]] = {peer: [] for peer in links}
        pushed: dict[PeerId, list[Envelope]] = {}
        for key, news in self._news.items():
            if key in left:
                continue
            version = self._versions.get(key)
            lacking = [p for p in links if p not in news.holders and not self._pull_scheduler.has(p, key, version)]
            chain = self._holdings.chains.get(key) if news.is_own else None
            if chain is not None:
                self._rng.shuffle(lacking)
                for peer in lacking[: self._fanout]:
                    pushed.setdefault(peer, []).extend(chain.after(news.before))
                del lacking[: self._fanout]
            for peer in lacking:
                announced[peer].append(key)
        self._news = left
        for peer, entries in pushed.items():
            yield peer, Entries(tuple(within_batch(entries)))
        for peer, keys in announced.items():
            if keys:
                yield peer, self._versions.announce(keys)
