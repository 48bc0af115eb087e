"""The tables of peer discovery: `Candidates` to dial, and the `Registrations` of a rendezvous point.

Candidates come from these sources:

    bootstrap      the operator's list, which is never forgotten
    mdns           devices in this LAN
    rendezvous     devices registered at a rendezvous point under the swarm's name
    dht            devices announced in the DHT under the swarm's topic
    swarm          the records of members, for when all links are lost
    address_book   the records of members from the last run
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, Literal, get_args

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.timers import Backoff, UniformSource

Source = Literal["bootstrap", "mdns", "rendezvous", "dht", "swarm", "address_book"]
SOURCES: Final[tuple[Source, ...]] = get_args(Source)  # most trusted or nearest first
PERMANENT_SOURCES: Final = frozenset(("bootstrap", "address_book"))
FALLBACK_SOURCES: Final = frozenset(("swarm", "address_book"))  # dialed only when the device has no link
NEWS_S: Final = 5.0  # news of a member crosses the swarm within this time
MAX_PER_SOURCE = 64
MAX_FAILURES = 8
MAX_ADDRESS_CHARS = 256


@dataclass(eq=False, slots=True)
class Candidate:
    """A peer that may be a member. For a bare address, `peer` is None until it answers."""

    peer: PeerId | None
    named: dict[Source, tuple[str, ...]] = field(default_factory=dict)
    known_since: float = 0.0
    heard_at: float = 0.0
    num_failures: int = 0
    next_try: float = 0.0
    linked_at: float | None = None
    was_linked: bool = False
    is_called: bool = False

    @property
    def addresses(self) -> tuple[str, ...]:
        """Its distinct addresses, those from the best source first."""
        by_source = [address for source in SOURCES for address in self.named.get(source, ())]
        return tuple(dict.fromkeys(by_source))[: 2 * MAX_ADDRESSES]

    @property
    def rank(self) -> int:
        """The index of its best source in `SOURCES`."""
        return min(SOURCES.index(source) for source in self.named)


class Candidates:
    """Decides which peer to dial next. Strangers supply most entries, so the table is bounded per source.

    Each peer appears once, with the latest addresses from each source. A device without links dials all candidates, by
    fewest failures and then by source. A linked device dials only peers that are not known members (`is_known`) and
    were never linked. This joins two halves of a swarm, and costs nothing otherwise. It first waits `NEWS_S`, because
    the peer may simply have joined a moment ago.

    Each failure doubles the pause. After `MAX_FAILURES`, only the `PERMANENT_SOURCES` sources keep the peer.
    """

    def __init__(
        self,
        own: PeerId,
        backoff: Backoff,
        rng: UniformSource,
        *,
        is_known: Callable[[PeerId], bool],
        is_linked: Callable[[PeerId], bool],
    ) -> None:
        self._own = own
        self._backoff = backoff
        self._rng = rng
        self._is_known = is_known
        self._is_linked = is_linked
        self._by_key: dict[str, Candidate] = {}
        self.num_linked: Counter[Source] = Counter()  # first links, counted for every source that named the peer

    def __len__(self) -> int:
        return len(self._by_key)

    def __iter__(self) -> Iterator[Candidate]:
        return iter(self._by_key.values())

    def num_named(self) -> dict[Source, int]:
        """Return the number of candidates per source."""
        return {source: sum(source in one.named for one in self) for source in SOURCES}

    def add(self, source: Source, peer: PeerId | None, addresses: Iterable[str], now: float) -> bool:
        """Replace the addresses that `source` gives for `peer`. Return whether anything changed."""
        places = tuple(dict.fromkeys(one for one in addresses if len(one) <= MAX_ADDRESS_CHARS))[:MAX_ADDRESSES]
        if peer == self._own or not places:
            return False
        key = peer or places[0]
        candidate = self._by_key.get(key)
        if candidate is not None and candidate.named.get(source) == places:
            candidate.heard_at = now
            return False
        if (candidate is None or source not in candidate.named) and not self._make_room(source):
            return False
        if candidate is None:
            candidate = self._by_key[key] = Candidate(peer, known_since=now)
        else:
            candidate.next_try = min(candidate.next_try, now)  # the new address may work
        candidate.named[source] = places
        candidate.heard_at = now
        return True

    def forget(self, source: Source, keep: Iterable[PeerId]) -> None:
        """Remove the entries of `source`, except for the peers in `keep`."""
        kept = set(keep)
        for key, candidate in list(self._by_key.items()):
            if source in candidate.named and candidate.peer not in kept:
                self._remove_source(key, candidate, source)

    def _make_room(self, source: Source) -> bool:
        """Make room for an entry of `source` by evicting the one with most failures, then the oldest."""
        entries = [(key, one) for key, one in self._by_key.items() if source in one.named]
        if len(entries) < MAX_PER_SOURCE:
            return True
        if source == "bootstrap":
            return False
        key, worst = max(entries, key=lambda pair: (pair[1].num_failures, -pair[1].heard_at))
        self._remove_source(key, worst, source)
        return True

    def _remove_source(self, key: str, candidate: Candidate, source: Source) -> None:
        del candidate.named[source]
        if not candidate.named:
            del self._by_key[key]

    def next_dial(self, now: float, *, has_no_links: bool) -> Candidate | None:
        """Return the candidate to dial now, if any. Report the result with `failed`, `linked` or `postpone`."""
        waiting = (one for one in self if self._is_worth_dialing(one, has_no_links=has_no_links))
        due = [one for one in waiting if _due_at(one, has_no_links=has_no_links) <= now]
        if not due:
            return None
        chosen = min(due, key=lambda one: (one.num_failures, one.rank, -one.heard_at))
        chosen.is_called = True
        return chosen

    def get_timer(self, *, has_no_links: bool) -> float | None:
        """Return when the next dial is due, or None if there is no candidate."""
        waiting = (one for one in self if self._is_worth_dialing(one, has_no_links=has_no_links))
        return min((_due_at(one, has_no_links=has_no_links) for one in waiting), default=None)

    def _is_worth_dialing(self, one: Candidate, *, has_no_links: bool) -> bool:
        if one.is_called or (one.peer is not None and self._is_linked(one.peer)):
            return False
        is_news = not one.was_linked and (one.peer is None or not self._is_known(one.peer))
        return has_no_links or (is_news and not one.named.keys() <= FALLBACK_SOURCES)

    def failed(self, candidate: Candidate, now: float) -> None:
        """Record that the candidate did not answer or rejected this device."""
        candidate.is_called = False
        candidate.next_try = now + self._backoff.delay(candidate.num_failures, self._rng)
        candidate.num_failures += 1
        if candidate.num_failures >= MAX_FAILURES:
            for source in [source for source in candidate.named if source not in PERMANENT_SOURCES]:
                self._forget(candidate, source)

    def _forget(self, candidate: Candidate, source: Source) -> None:
        for key, one in list(self._by_key.items()):
            if one is candidate:
                self._remove_source(key, one, source)

    def postpone(self, candidate: Candidate, until: float) -> None:
        """Record that the candidate is online but must not be dialed before `until`."""
        candidate.is_called = False
        candidate.next_try = until

    def linked(self, candidate: Candidate, peer: PeerId, now: float) -> None:
        candidate.is_called = False
        candidate.peer = peer
        if not candidate.was_linked:
            self.num_linked.update(candidate.named.keys())
        candidate.was_linked = True
        candidate.linked_at = now

    def link_is_down(self, peer: PeerId, now: float, slammed_s: float) -> None:
        """Record the end of a link. Its earlier failures are forgiven if it lasted at least `slammed_s`."""
        for candidate in [one for one in self if one.peer == peer and one.linked_at is not None]:
            lived_s = now - candidate.linked_at if candidate.linked_at is not None else 0.0
            candidate.linked_at = None
            if lived_s >= slammed_s:
                candidate.num_failures = 0
            self.failed(candidate, now)


def _due_at(one: Candidate, *, has_no_links: bool) -> float:
    return one.next_try if has_no_links else max(one.next_try, one.known_since + NEWS_S)
