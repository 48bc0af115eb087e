"""The iterative Kademlia search for the peers nearest to a key, as a state machine.

The caller sends `next_queries`, and reports each result with `answered` or `failed`. The search is over when the `k`
nearest candidates that did not fail have answered [libp2p specs, kad-dht/README.md, "Peer routing"].

Defences against lying peers:

- The seeds are split over `num_paths` disjoint paths, so a liar misleads only one [Baumgart & Mies 2007, S/Kademlia,
  §4.4].
- An answer adds at most `k` contacts, and a path queries only the nearest `max_per_subnet` of one subnet.
- The number of queries is limited. A slow or invented peer is not waited for, but a late answer still counts.

Distrusting peers whose contacts fail does not help, because all invented contacts are queried before the first fails.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.kademlia import Contact, SubnetLimit


@dataclass(frozen=True, slots=True)
class LookupConfig:
    """The width and limits of a search."""

    k: int = 20
    alpha: int = 3  # concurrent queries per path, not counting slow ones
    num_paths: int = 2
    slow_after_s: float = 2.0
    max_candidates: int = 80  # per path, keeping the nearest
    max_per_subnet: int = 3
    max_queries: int = 150


class _State(Enum):
    WAITING = auto()
    ASKED = auto()
    SLOW = auto()
    ANSWERED = auto()
    FAILED = auto()


@dataclass(slots=True)
class _Candidate:
    contact: Contact
    distance: int
    depth: int  # hops from a seed


class _Path:
    """One of the disjoint searches."""

    def __init__(self) -> None:
        self.candidates: dict[PeerId, _Candidate] = {}
        self.num_in_flight = 0

    def nearest_first(self) -> list[_Candidate]:
        return sorted(self.candidates.values(), key=lambda candidate: candidate.distance)


class Lookup:
    """One search. Distances are XOR to `target`, a position."""

    def __init__(self, own: PeerId, target: int, seeds: Iterable[Contact], config: LookupConfig | None = None) -> None:
        self.config = config or LookupConfig()
        self.target = target
        self.num_queries = 0
        self.depth: dict[PeerId, int] = {}  # hops from a seed, for queried peers
        self._own = own
        self._states: dict[PeerId, _State] = {}
        self._contacts: dict[PeerId, Contact] = {}  # of queried peers
        self._path_of: dict[PeerId, _Path] = {}
        self._asked_at: dict[PeerId, float] = {}
        self._is_stopped = False
        near_first = sorted(seeds, key=lambda contact: contact.position ^ target)
        self._paths = [_Path() for _ in range(max(1, min(self.config.num_paths, len(near_first))))]
        for index, contact in enumerate(near_first):
            self._add(self._paths[index % len(self._paths)], contact, None)
        for path in self._paths:
            self._trim(path)

    def next_queries(self, now: float) -> list[Contact]:
        """Return the contacts to query now."""
        queries: list[Contact] = []
        while not self._is_stopped and self.num_queries < self.config.max_queries:
            before = len(queries)
            for path in self._paths:
                contact = self._next(path)
                if contact is not None and self.num_queries < self.config.max_queries:
                    self._ask(path, contact, now)
                    queries.append(contact)
            if len(queries) == before:
                break
        return queries

    def answered(self, peer: PeerId, closer: Iterable[Contact]) -> None:
        """Record an answer. It is ignored if no query to the peer is open."""
        path = self._finish(peer, _State.ANSWERED)
        if path is None:
            return
        for count, contact in enumerate(closer):
            if count >= self.config.k:
                break
            self._add(path, contact, peer)
        self._trim(path)

    def failed(self, peer: PeerId) -> None:
        """Record that a peer did not answer, or answered wrongly."""
        path = self._finish(peer, _State.FAILED)
        if path is not None:
            path.candidates.pop(peer, None)

    def get_timer(self) -> float | None:
        asked = [at for peer, at in self._asked_at.items() if self._states[peer] is _State.ASKED]
        return min(asked) + self.config.slow_after_s if asked and not self.is_over else None

    def handle_timer(self, now: float) -> None:
        """Stop waiting for slow answers."""
        for peer, at in self._asked_at.items():
            if self._states[peer] is _State.ASKED and at + self.config.slow_after_s <= now:
                self._states[peer] = _State.SLOW
                self._path_of[peer].num_in_flight -= 1

    def stop(self) -> None:
        """End the search early, because enough was found."""
        self._is_stopped = True

    @property
    def is_over(self) -> bool:
        if self._is_stopped:
            return True
        if any(path.num_in_flight for path in self._paths):
            return False
        return self.num_queries >= self.config.max_queries or all(self._next(path) is None for path in self._paths)

    def closest(self, count: int | None = None) -> list[Contact]:
        """Return the `count` (default `k`) nearest peers that answered, nearest first."""
        found = [self._contacts[peer] for peer, state in self._states.items() if state is _State.ANSWERED]
        diverse = SubnetLimit(self.config.max_per_subnet)
        near_first = [contact for contact in sorted(found, key=self._distance) if diverse.admits(contact.addresses)]
        return near_first[: self.config.k if count is None else count]

    def _distance(self, contact: Contact) -> int:
        return contact.position ^ self.target

    def _next(self, path: _Path) -> Contact | None:
        """Return the nearest unqueried candidate among the path's best k, if the path may send another query."""
        if path.num_in_flight >= self.config.alpha:
            return None
        rank = 0
        diverse = SubnetLimit(self.config.max_per_subnet)
        for candidate in path.nearest_first():
            if not diverse.admits(candidate.contact.addresses):
                continue  # queried before nearer peers of its subnet were known, so it has no rank
            state = self._states.get(candidate.contact.peer, _State.WAITING)
            if state is _State.WAITING:
                return candidate.contact
            if state is not _State.SLOW:
                rank += 1
            if rank >= self.config.k:
                return None
        return None

    def _ask(self, path: _Path, contact: Contact, now: float) -> None:
        peer = contact.peer
        self._states[peer] = _State.ASKED
        self._contacts[peer] = contact
        self._path_of[peer] = path
        self._asked_at[peer] = now
        self.depth[peer] = path.candidates[peer].depth
        path.num_in_flight += 1
        self.num_queries += 1

    def _finish(self, peer: PeerId, state: _State) -> _Path | None:
        if self._states.get(peer) not in (_State.ASKED, _State.SLOW):
            return None
        path = self._path_of[peer]
        if self._states[peer] is _State.ASKED:
            path.num_in_flight -= 1
        self._states[peer] = state
        return path

    def _add(self, path: _Path, contact: Contact, source: PeerId | None) -> None:
        if contact.peer == self._own or self._states.get(contact.peer) is _State.FAILED or not contact.addresses:
            return
        depth = 0 if source is None else self.depth[source] + 1
        candidate = path.candidates.setdefault(contact.peer, _Candidate(contact, self._distance(contact), depth))
        if contact.peer not in self._states:
            candidate.contact = _merged(candidate.contact, contact)
            candidate.depth = min(candidate.depth, depth)

    def _trim(self, path: _Path) -> None:
        """Keep the nearest candidates, with only a few per subnet. Every searcher keeps the same ones."""
        diverse = SubnetLimit(self.config.max_per_subnet)
        num_kept = 0
        for candidate in path.nearest_first():
            contact = candidate.contact
            if contact.peer in self._states or (
                num_kept < self.config.max_candidates and diverse.admits(contact.addresses)
            ):
                num_kept += 1
            else:
                del path.candidates[contact.peer]


def _merged(one: Contact, other: Contact) -> Contact:
    """Merge the addresses of two contacts, because the first report of a peer may be wrong."""
    if one.addresses == other.addresses:
        return one
    return Contact(one.peer, tuple(dict.fromkeys((*one.addresses, *other.addresses)))[:MAX_ADDRESSES])
