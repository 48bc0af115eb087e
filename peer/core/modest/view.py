"""How a MoDeST device chooses members: its view of the swarm, its suspicions, and the search for live candidates.

A view maps each member to (last_round, (idx, status)). Views are replicated without consensus, and merge per field:

    last_round ← max        (idx, status) ← max, where LEAVE > JOIN        an unknown member is copied

So a view is a join-semilattice, and replicas with the same inputs agree in any order. (The paper's code keeps the local
status on equal indices, so two replicas can disagree permanently.)

The active set P_k of round k has the local device and all joined members with last_round ≥ k − Δk. Samples and
aggregators are taken from its `hash_order`.

*Window.* Each of n members is sampled only every n/s rounds, so Δk grows with the swarm:

    Δk = max(activity_window, 5·m/s),   m the largest number of joined members that were all active within Δk rounds

A large swarm thus keeps its members, and a shrunken one forgets those that are gone. A silent member that was inactive
for `activity_window` rounds is marked as left sooner (`give_up`), until it refutes that.

*Refutation.* Other members may have a newer entry for this device, after lost state, a lie or a cancelled leave. The
device then raises its index above that entry, as in SWIM.

*Deltas.* Sending the whole view with every model would cost O(n). So each change has a version, and `delta_for` returns
the changes that a peer has not been sent. A lost delta only delays news, and a peer that lacks much requests the whole
view.

*Limit.* At `max_members`, a newcomer replaces an old entry that has left or is inactive. It is rejected if there is
none, or if it is inactive itself.

Invariants (tests/core/modest/test_view.py): The semilattice laws hold. The view has at most `max_members` entries,
including the local one. No other member can change the local entry.

Source: [de Vos et al. 2023, arXiv 2302.13837, §3.2]. The order of statuses, deltas and refutation are ours.
"""

import enum
import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

import msgspec

from peer.core.messages import PeerId
from peer.core.modest.messages import MAX_DOUBTS, MAX_ENTRIES, NO_ACTIVITY, SuspectedMembers, ViewEntry, ViewStatus
from topology.samplers import hash_order

_MAX_IDX = 2**53
_TURNS = 5  # a live member misses this many expected turns in a row with probability exp(−5)
_LOOKED_AT = 8  # oldest entries that are examined for eviction, so that a flood of names costs O(1) each


def utf8(peer: PeerId) -> bytes:
    """Return the bytes of a peer's name."""
    return peer.encode()


def admit_all(_peer: PeerId) -> bool:
    """Admit every name."""
    return True


@dataclass(slots=True)
class _Known:
    entry: ViewEntry
    version: int  # of the view when the entry last changed
    source: PeerId | None  # the peer that sent the entry, and so does not need it


class ModestView:
    """One device's replica of the view.

    `activity_window` is the smallest Δk, and `sample_size` is s. `id_bytes` maps each peer to distinct bytes for the
    hash order. `admits` decides whether a peer may enter the view at all.
    """

    def __init__(
        self,
        own_id: PeerId,
        *,
        activity_window: int,
        sample_size: int,
        max_members: int,
        first_idx: int = 0,
        id_bytes: Callable[[PeerId], bytes] = utf8,
        admits: Callable[[PeerId], bool] = admit_all,
    ) -> None:
        self.own_id = own_id
        self.num_refused = 0
        self.highest_round = NO_ACTIVITY  # of any peer's activity
        self.window = activity_window  # Δk of the most recently computed order
        self._least_window = activity_window
        self._sample_size = sample_size
        self._max_members = max_members
        self._id_bytes = id_bytes
        self._admits = admits
        self._version = 1
        # Ordered by version, so the changes since any version are a suffix.
        self._known: dict[PeerId, _Known] = {own_id: _Known(ViewEntry(own_id, idx=first_idx), 1, None)}
        self._sent_up_to: dict[PeerId, int] = {}

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._known

    @property
    def own(self) -> ViewEntry:
        return self._known[self.own_id].entry

    def get(self, peer: PeerId) -> ViewEntry | None:
        known = self._known.get(peer)
        return known.entry if known else None

    def entries(self) -> tuple[ViewEntry, ...]:
        """Return the whole view, sorted by peer."""
        return tuple(known.entry for _, known in sorted(self._known.items()))

    # Changes -----------------------------------------------------------------------------------------------------

    def merge(self, entries: Iterable[ViewEntry], source: PeerId | None = None) -> None:
        for entry in entries:
            self._join(entry, source)

    def touch(self, peer: PeerId, round: int) -> None:
        """Record that `peer` was active in `round`. An unknown peer enters as joined."""
        known = self._known.get(peer)
        if known is None or known.entry.last_round < round:
            entry = known.entry if known else ViewEntry(peer)
            self._join(msgspec.structs.replace(entry, last_round=round), None)

    def note_membership(self, peer: PeerId, round: int, idx: int, status: ViewStatus) -> None:
        """Record the peer's status, and that it was active in `round`."""
        self._join(ViewEntry(peer, round, idx, status), None)

    def give_up(self, silent: Iterable[PeerId]) -> None:
        """Mark silent members as left if only the enlarged window of a big swarm keeps them active."""
        since = self.highest_round - self._least_window
        entries = [entry for peer in silent if (entry := self.get(peer)) is not None and entry.last_round < since]
        for entry in entries if self.window > self._least_window else ():
            self._join(msgspec.structs.replace(entry, status=ViewStatus.LEAVE), None)

    def change_own(self, status: ViewStatus) -> None:
        """Join or leave, which raises the local index."""
        self._put(msgspec.structs.replace(self.own, idx=min(self.own.idx + 1, _MAX_IDX), status=status), None)

    def _join(self, entry: ViewEntry, source: PeerId | None) -> None:
        old = self.get(entry.peer)
        if old is None:
            if self._admits(entry.peer) and self._has_room_for(entry):
                self._put(entry, source)
            else:
                self.num_refused += 1
            return
        claimed = (entry.idx, entry.status)
        if entry.last_round <= old.last_round and claimed <= (old.idx, old.status):
            return  # the common case
        if entry.peer == self.own_id and claimed > (old.idx, old.status) and old.status is ViewStatus.JOIN:
            claimed = (min(entry.idx + 1, _MAX_IDX), ViewStatus.JOIN)
            source = None  # the source does not have the refutation
        idx, status = max(claimed, (old.idx, old.status))
        joined = ViewEntry(entry.peer, max(old.last_round, entry.last_round), idx, status)
        self._put(joined, source if joined == entry else None)

    def _has_room_for(self, newcomer: ViewEntry) -> bool:
        if len(self._known) < self._max_members:
            return True
        oldest = (known.entry for known in itertools.islice(self._known.values(), _LOOKED_AT))
        unused = next((entry.peer for entry in oldest if entry.peer != self.own_id and self._is_unused(entry)), None)
        if unused is None or self._is_unused(newcomer):
            return False
        del self._known[unused]
        self._sent_up_to.pop(unused, None)
        return True

    def _is_unused(self, entry: ViewEntry) -> bool:
        return entry.status is ViewStatus.LEAVE or entry.last_round < self.highest_round - self.window

    def _put(self, entry: ViewEntry, source: PeerId | None) -> None:
        self._version += 1
        self._known.pop(entry.peer, None)
        self._known[entry.peer] = _Known(entry, self._version, source)
        self.highest_round = max(self.highest_round, entry.last_round)

    # Samples -----------------------------------------------------------------------------------------------------

    def active(self, round: int | None) -> list[PeerId]:
        """Return P_k sorted by name. With round 0 or None, activity is ignored."""
        return sorted(self._active(round))

    def num_active(self, round: int | None, without: Container[PeerId] = ()) -> int:
        """Return the size of P_k, not counting some."""
        return sum(peer not in without for peer in self._active(round))

    def ordered(self, round: int) -> list[PeerId]:
        """Return P_k in the hash order of the round. O(n log n)."""
        names = {self._id_bytes(peer): peer for peer in self._active(round)}
        return [names[peer_id] for peer_id in hash_order(names, round)]

    def _active(self, round: int | None) -> Iterator[PeerId]:
        since = NO_ACTIVITY
        if round:
            self.window = self._window_of(round)
            since = round - self.window
        for peer, known in self._known.items():
            entry = known.entry
            if peer == self.own_id or (entry.status is ViewStatus.JOIN and entry.last_round >= since):
                yield peer

    def _window_of(self, round: int) -> int:
        joined = (known.entry for known in self._known.values() if known.entry.status is ViewStatus.JOIN)
        last_rounds = sorted(entry.last_round for entry in joined)
        for num_older, last_round in enumerate(last_rounds):
            window = max(self._least_window, _TURNS * (len(last_rounds) - num_older) // self._sample_size)
            if last_round >= round - window:
                return window
        return self._least_window

    # Spreading ---------------------------------------------------------------------------------------------------

    def delta_for(self, peer: PeerId, limit: int = MAX_ENTRIES) -> tuple[ViewEntry, ...]:
        """Return the oldest `limit` (>= 1) changes that `peer` has not been sent, and record them as sent."""
        sent_version = self._sent_up_to.get(peer, 0)
        news = []
        for known in reversed(self._known.values()):
            if known.version <= sent_version:
                break
            if known.source != peer:
                news.append(known)
        sent = news[::-1][:limit]
        if peer in self._known:
            self._sent_up_to[peer] = sent[-1].version if len(sent) < len(news) else self._version
        return tuple(known.entry for known in sent)

    def reset_sent(self, peer: PeerId) -> None:
        """Make the next delta start over, because earlier ones may not have reached `peer`."""
        self._sent_up_to.pop(peer, None)

    def digest(self) -> bytes:
        """Return a 16-byte hash of the whole view. O(n)."""
        return hashlib.blake2b(msgspec.msgpack.encode(self.entries()), digest_size=16).digest()


class ModestSuspects:
    """The members in `view` that may be dead. Each entry lasts `lasts_s`, and 0 turns suspicion off.

    *Suspects* did not answer this device. They come last in its orders, and only one batch of them is tried.

    *Doubted* members are the suspects of other devices (`SuspectedMembers`). They keep their place in the order, or a
    liar could exclude them. They only get a shorter timeout, and the next candidates are pinged at the same time.
    """

    def __init__(self, lasts_s: float, view: ModestView) -> None:
        self.suspects: dict[PeerId, float] = {}  # expiry times, in ascending order
        self.doubted: dict[PeerId, float] = {}
        self._lasts_s = lasts_s
        self._view = view

    def suspect(self, peers: Iterable[PeerId], now: float) -> None:
        self._add(self.suspects, peers, now)

    def doubt(self, peers: Iterable[PeerId], now: float) -> None:
        self._add(self.doubted, peers, now)

    def _add(self, kind: dict[PeerId, float], peers: Iterable[PeerId], now: float) -> None:
        for peer in peers:
            if self._lasts_s and peer in self._view:
                kind.pop(peer, None)
                kind[peer] = now + self._lasts_s

    def clear(self, peer: PeerId) -> None:
        """Clear a member that has sent a message."""
        self.suspects.pop(peer, None)
        self.doubted.pop(peer, None)

    def expire(self, now: float) -> None:
        for kind in (self.suspects, self.doubted):
            while kind and next(iter(kind.values())) <= now:
                del kind[next(iter(kind))]

    def doubts_to_send(self) -> SuspectedMembers:
        """Return the newest suspects as a message."""
        return SuspectedMembers(tuple(itertools.islice(reversed(self.suspects), MAX_DOUBTS)))


MAX_UNDER_WAY = 64  # open pings per search, unless it needs more members than that


class ProbeState(enum.Enum):
    """The state of a candidate."""

    WAITING = enum.auto()
    LIVE = enum.auto()
    DEAD = enum.auto()
    AT_REST = enum.auto()


class ProbeInput(enum.Enum):
    """An input of a candidate's state machine."""

    PONG = enum.auto()
    EXPIRE = enum.auto()
    LOST = enum.auto()
    REST = enum.auto()


_S, _I = ProbeState, ProbeInput

TRANSITIONS: dict[tuple[ProbeState, ProbeInput], ProbeState] = {
    (_S.WAITING, _I.PONG): _S.LIVE,
    (_S.WAITING, _I.EXPIRE): _S.DEAD,
    (_S.WAITING, _I.LOST): _S.DEAD,
    (_S.WAITING, _I.REST): _S.AT_REST,
    (_S.LIVE, _I.PONG): _S.LIVE,
    (_S.LIVE, _I.LOST): _S.DEAD,
    (_S.DEAD, _I.PONG): _S.DEAD,  # too late, because it has been replaced
    (_S.DEAD, _I.LOST): _S.DEAD,
    (_S.DEAD, _I.REST): _S.DEAD,
    (_S.LIVE, _I.REST): _S.AT_REST,
    (_S.AT_REST, _I.PONG): _S.AT_REST,
    (_S.AT_REST, _I.LOST): _S.DEAD,
    (_S.AT_REST, _I.REST): _S.AT_REST,
}


@dataclass(slots=True)
class _Probe:
    state: ProbeState
    reping_at: float | None
    expires_at: float


@dataclass(frozen=True)
class ScanTiming:
    """The timing of pings, from `ModestConfig`."""

    hedge: int
    reping_s: float
    timeout_s: float


class LivenessScan:
    """find(k, c): pings `candidates` in order until `wanted` of them are live. `nonce` marks its pings.

        WAITING ──PONG──▶ LIVE ──LOST──▶ DEAD          WAITING ──EXPIRE──▶ DEAD
                           └──REST──▶ AT_REST

    `wanted` + `hedge` candidates are LIVE or WAITING at a time. With hedging, each DEAD one is replaced by two. So if
    most are dead, the open pings double with each timeout, up to `MAX_UNDER_WAY`. A ping is repeated after `reping_s`
    and fails after `timeout_s`. The local device is live without a ping. `doubted` candidates are pinged in addition,
    and fail after at most two `reping_s`.

    The result is the first live candidates *in order*, not the first to answer. Otherwise devices with equal views
    would choose different aggregators, and none would get enough models. If a chosen candidate is lost later, the
    search continues and the next result has its replacement.

    A search for working members skips those AT_REST, and ends after the first `among` live candidates.
    """

    def __init__(
        self,
        wanted: int,
        candidates: Sequence[PeerId],
        *,
        own_id: PeerId,
        nonce: int,
        pace: ScanTiming,
        doubted: Collection[PeerId] = (),
        among: int | None = None,
    ) -> None:
        self.wanted = wanted
        self.nonce = nonce
        self._candidates = candidates
        self._own_id = own_id
        self._pace = pace
        self._doubted = doubted
        self._among = among
        self._probes: dict[PeerId, _Probe] = {}  # of the first candidates, in their order

    def advance(self, now: float) -> list[PeerId]:
        """Open the probes that are allowed, and return the peers to ping."""
        to_ping = []
        num_waiting = self.num_waiting()
        room = self._room()
        while room > 0 and len(self._probes) < len(self._candidates) and self.result() is None:
            peer = self._candidates[len(self._probes)]
            if peer == self._own_id:
                self._probes[peer] = _Probe(ProbeState.LIVE, None, now)
                room -= 1
                continue
            if num_waiting >= max(MAX_UNDER_WAY, self.wanted + self._pace.hedge):
                break
            is_doubted = peer in self._doubted
            patience_s = min(self._pace.timeout_s, 2 * self._pace.reping_s if is_doubted else self._pace.timeout_s)
            self._probes[peer] = _Probe(ProbeState.WAITING, now + self._pace.reping_s, now + patience_s)
            to_ping.append(peer)
            num_waiting += 1
            room -= not is_doubted
        return to_ping

    def _room(self) -> int:
        """Return the number of probes to open. Doubted candidates count only once they are LIVE."""
        of_state = Counter(probe.state for peer, probe in self._probes.items() if self._counts(peer, probe))
        extra = of_state[ProbeState.DEAD] if self._pace.hedge else 0
        return self.wanted + self._pace.hedge + extra - of_state[ProbeState.LIVE] - of_state[ProbeState.WAITING]

    def _counts(self, peer: PeerId, probe: _Probe) -> bool:
        return probe.state is ProbeState.LIVE or peer not in self._doubted

    def pong(self, peer: PeerId) -> None:
        """Record an answer. It is ignored unless `peer` was pinged."""
        self._apply(peer, ProbeInput.PONG)

    def shorten(self, pace: ScanTiming, now: float) -> None:
        """Switch to `pace` if its timeout is shorter, also for the open pings."""
        if pace.timeout_s < self._pace.timeout_s:
            self._pace = pace
            for probe in self._probes.values():
                probe.expires_at = min(probe.expires_at, now + pace.timeout_s)

    def lost(self, peer: PeerId) -> None:
        """Record that `peer` has left or a transfer to it failed."""
        self._apply(peer, ProbeInput.LOST)

    def rests(self, peer: PeerId) -> None:
        """Record that `peer` answered but is not working."""
        self._apply(peer, ProbeInput.REST)

    def expire(self, now: float) -> tuple[list[PeerId], list[PeerId]]:
        """Handle timeouts. Return the peers to ping again, and those that are now dead."""
        to_ping, dead = [], []
        is_open = self.result() is None
        for peer, probe in self._probes.items():
            if probe.state is not ProbeState.WAITING:
                continue
            if probe.expires_at <= now:
                self._apply(peer, ProbeInput.EXPIRE)
                dead.append(peer)
            elif probe.reping_at is not None and probe.reping_at <= now:
                probe.reping_at = None
                to_ping += [peer] if is_open else []
        return to_ping, dead

    def result(self) -> tuple[PeerId, ...] | None:
        """Return the first live candidates, or fewer if there are no more. Return None while that is undecided."""
        live: list[PeerId] = []
        num_at_rest = 0
        for peer, probe in self._probes.items():
            if probe.state is ProbeState.WAITING:
                return None
            if probe.state is ProbeState.LIVE:
                live.append(peer)
            num_at_rest += probe.state is ProbeState.AT_REST
            if len(live) == self.wanted or len(live) + num_at_rest == self._among:
                return tuple(live)
        return None if len(self._probes) < len(self._candidates) else tuple(live)

    def next_timer(self) -> float | None:
        """Return when to call `expire`. Timeouts matter even after the result, because they reveal dead members."""
        waiting = [probe for probe in self._probes.values() if probe.state is ProbeState.WAITING]
        repings = [probe.reping_at for probe in waiting if probe.reping_at is not None]
        return min(repings + [probe.expires_at for probe in waiting], default=None)

    def num_waiting(self) -> int:
        return sum(probe.state is ProbeState.WAITING for probe in self._probes.values())

    def _apply(self, peer: PeerId, happened: ProbeInput) -> None:
        probe = self._probes.get(peer)
        if probe is not None:
            probe.state = TRANSITIONS[probe.state, happened]
