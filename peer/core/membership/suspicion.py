"""The member table (`Roster`), gossip about it (`Rumors`), and the members under suspicion (`Suspects`).

A member that answers no ping is *suspected* before it is declared dead [SWIM, section 4.2]. The accuser signs a
suspicion that names the suspect's newest record. Any newer record refutes it.

Each device decides for itself. It declares a suspect dead if no refutation arrives in time, and if either its local
ping failed too or there are two accusers. So one hostile member can only cause pings. While there is a single accuser,
linked members ping the suspect at once, and a few unlinked members do so each period.

The time to refute is Lifeguard's dynamic timeout [Dadgar, Phillips, Currey 2018, section IV-B]. It starts long, because
the accuser may be the unhealthy one, and shrinks with each confirmation:

    max(Min, Max − (Max − Min) · log(C + 1) / log(K + 1))       C confirmations, K of them expected

Each accuser has an allowance, and a refuted suspicion costs extra. So a malicious or overloaded accuser is ignored for
a while.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from peer.core.membership.live_members import LiveMembers
from peer.core.membership.swim import MAX_SUSPICIONS, Suspicion, Suspicions
from peer.core.messages import MAX_RECORDS, Message, PeerId, PeerRecord, Records
from peer.core.reconciliation import RECORDS, VersionSet, key_of, version_of
from peer.core.routing.rate_limits import PeerTokenBuckets
from peer.core.timers import Timers

if TYPE_CHECKING:
    from random import Random


NEEDED_ACCUSERS = 2  # to declare a member dead without a local ping
EXPECTED_CONFIRMATIONS = 3  # K, as in the paper
MAX_ACCUSERS = 1 + EXPECTED_CONFIRMATIONS  # kept per suspect, because more do not change the timeout
VOLUNTEERS = 3.0  # unlinked members per period that ping a suspect with one accuser
ACCUSATIONS_BURST = 32  # suspicions per accuser at once, since a hub may lose all its links, then one per period
FALSE_ALARM_COST = 8.0  # allowance that a refuted suspicion costs its accuser
MAX_PART = 2**24 - 1  # largest incarnation or revision in a version
MAX_PUSHED = 32  # records per peer in one round of gossip
MESSAGES_PER_S = 25.0  # of gossip, so that a burst of news does not delay pings and cause more news
MAX_BATCH_BYTES = 32 * 1024  # of records per message: half a frame

Age = tuple[int, int]  # (incarnation, revision) of a record
Subject = tuple[PeerId, PeerId | None]  # the member concerned, and the accuser if the news is a suspicion


@dataclass(slots=True, eq=False)
class RosterEntry:
    """The table entry of another member."""

    record: PeerRecord
    since: float  # when `is_alive` last changed
    is_alive: bool
    accusations: tuple[Suspicion, ...] = ()  # why it was declared dead


def record_order(record: PeerRecord) -> Age:
    """Return the pair that orders the records of one author."""
    return (record.incarnation, record.revision)


def is_newer(one: PeerRecord, other: PeerRecord) -> bool:
    """Compare records of one author. If a dishonest author signed two of one age, the signature breaks the tie."""
    return (record_order(one), one.signature) > (record_order(other), other.signature)


class Roster:
    """The newest record of every other member, and whether it is alive.

    The newest record always wins, so merging is commutative, associative and idempotent. `versions` exposes the live
    members and their numbers of accusers to reconciliation. `members` has the live ones, and the local record too.
    """

    def __init__(self, own_id: PeerId, rng: Random) -> None:
        self.entries: dict[PeerId, RosterEntry] = {}
        self.live: set[PeerId] = set()
        self.versions = VersionSet(RECORDS, rng)
        self.members = LiveMembers(own_id)
        self._gone: dict[PeerId, RosterEntry] = {}  # the entries that are not alive

    def lost(self) -> dict[PeerId, PeerRecord]:
        """Return the members that vanished without a goodbye, most recent first."""
        gone = [(-m.since, peer) for peer, m in self._gone.items() if not m.record.has_left]
        return {peer: self.entries[peer].record for _, peer in sorted(gone)}

    def put(self, peer: PeerId, record: PeerRecord, now: float) -> None:
        """Store a record. Its author counts as alive unless the record has `has_left`."""
        known = self.entries.get(peer)
        is_alive = not record.has_left
        if known is None:
            self.entries[peer] = RosterEntry(record, now, is_alive)
        else:
            known.since = known.since if known.is_alive == is_alive else now
            known.record, known.is_alive, known.accusations = record, is_alive, ()
        if is_alive:
            self.live.add(peer)
            self.members.put(peer, record)
            self._gone.pop(peer, None)
            self.note_version(record, 0)
        else:
            self._not_live(peer, record)

    def note_version(self, record: PeerRecord, num_accusers: int) -> None:
        """Update the member's version, so that reconciliation spreads the change."""
        level = min(num_accusers, NEEDED_ACCUSERS)
        number = min(record.incarnation, MAX_PART) << 24 | min(record.revision, MAX_PART)
        self.versions.put(key_of(record.author), version_of(number, bytes([level]) + record.signature))

    def mark_dead(self, peer: PeerId, accusations: tuple[Suspicion, ...], now: float) -> None:
        """Declare a member dead."""
        member = self.entries[peer]
        member.is_alive, member.since, member.accusations = False, now, accusations
        self._not_live(peer, member.record)

    def forget(self, before: float) -> None:
        """Forget members that left or died before that time."""
        for peer in [peer for peer, member in self._gone.items() if member.since < before]:
            self._forget(peer)

    def make_room(self) -> bool:
        """Forget the member that has been gone longest. Return False if all are alive.

        Otherwise invented members that never answer would lock newcomers out until they expire.
        """
        if not self._gone:
            return False
        self._forget(min(self._gone, key=lambda peer: (self._gone[peer].since, peer)))
        return True

    def remove(self, peer: PeerId) -> None:
        self._not_live(peer, self.entries[peer].record)
        self._forget(peer)

    def _forget(self, peer: PeerId) -> None:
        del self.entries[peer], self._gone[peer]

    def _not_live(self, peer: PeerId, record: PeerRecord) -> None:
        self._gone[peer] = self.entries[peer]
        self.members.put(peer, None)
        self.live.discard(peer)
        self.versions.drop(key_of(record.author))


class Rumors:
    """Gossip: forwards each new record or suspicion once, to the links that may lack it [SWIM, section 4.1].

    News reaches all members in O(log n) hops. The first item is sent at once, and later ones are batched after a pause.
    With more than `MAX_PUSHED` records, as when two partitions rejoin, the core reconciles instead, because the peer
    may already have most of them. Reconciliation also repairs lost gossip.
    """

    def __init__(self, pause_s: float) -> None:
        self._pause_s = pause_s
        self._quiet_until = float("-inf")
        self._news: dict[Subject, tuple[PeerRecord | Suspicion, set[PeerId]]] = {}

    def add(self, subject: Subject, statement: PeerRecord | Suspicion, source: PeerId | None = None) -> None:
        """Queue a statement for all links except `source`. It replaces earlier news on `subject`."""
        self._news[subject] = (statement, set() if source is None else {source})

    def add_holder(self, subject: Subject, statement: PeerRecord | Suspicion, source: PeerId) -> None:
        """Record that `source` already has this statement."""
        waiting = self._news.get(subject)
        if waiting is not None and waiting[0] == statement:
            waiting[1].add(source)

    def get_timer(self) -> float | None:
        return self._quiet_until if self._news else None

    def take(self, links: Iterable[PeerId], now: float) -> list[tuple[PeerId, list[PeerRecord], list[Suspicion]]]:
        """Remove and return the news for each link, unless a pause is running."""
        if not self._news or now < self._quiet_until:
            return []
        news, self._news = list(self._news.values()), {}
        batches = []
        for peer in sorted(links):
            fresh = [statement for statement, has in news if peer not in has]
            if fresh:
                records = [one for one in fresh if isinstance(one, PeerRecord)]
                batches.append((peer, records, [one for one in fresh if isinstance(one, Suspicion)]))
        self._quiet_until = now + max(self._pause_s, len(batches) / MESSAGES_PER_S)
        return batches


def in_messages(records: Sequence[PeerRecord], suspicions: Collection[Suspicion]) -> Iterator[Message]:
    """Pack the statements into messages. Records go first, because suspicions refer to them."""
    batch: list[PeerRecord] = []
    size_bytes = 0
    for record in records:
        record_bytes = len(msgspec.msgpack.encode(record))
        if batch and (len(batch) == MAX_RECORDS or size_bytes + record_bytes > MAX_BATCH_BYTES):
            yield Records(tuple(batch))
            batch, size_bytes = [], 0
        batch.append(record)
        size_bytes += record_bytes
    if batch:
        yield Records(tuple(batch))
    some = tuple(suspicions)
    for start in range(0, len(some), MAX_SUSPICIONS):
        yield Suspicions(some[start : start + MAX_SUSPICIONS])


def timeout_s(least_s: float, most_s: float, num_confirmations: int, num_expected: int) -> float:
    """Return the seconds that a suspect has to refute. If no confirmation is expected, that is `least_s`."""
    if num_expected < 1:
        return least_s
    share = math.log(num_confirmations + 1) / math.log(num_expected + 1)
    return max(least_s, most_s - (most_s - least_s) * share)


@dataclass(slots=True, eq=False)
class Suspect:
    """A member under suspicion."""

    peer: PeerId
    age: Age  # of the record that the accusers name
    since: float
    accusers: dict[PeerId, Suspicion] = field(default_factory=dict)
    check_at: float | None = None  # when to ping it from here
    timer: float | None = None


class SuspicionOutcome(Enum):
    """The meaning of a received suspicion."""

    NOTHING = "nothing"
    NEWS = "news"
    OUTDATED = "outdated"  # already refuted, which the sender does not know
    FORGED = "forged"  # the sender forged it or forwarded it unchecked
    OURS = "ours"  # it accuses this device


class SuspicionTiming(NamedTuple):
    """A suspicion lasts at least `mult` probe intervals (more in a large swarm), and at most `max_mult` times that."""

    interval_s: float
    mult: float
    max_mult: float


class Suspects:
    """The members under suspicion, with their accusers and timeouts."""

    def __init__(
        self,
        own_id: PeerId,
        roster: Roster,
        rumors: Rumors,
        *,
        peer_id_of: Callable[[bytes], PeerId],
        verify: Callable[[bytes, bytes, bytes], bool],
        timing: SuspicionTiming,
        max_members: int,
        rng: Random,
        counters: Counter[str],
    ) -> None:
        self._counters = counters
        self._own_id = own_id
        self._roster, self._rumors = roster, rumors
        self._peer_id_of, self._verify = peer_id_of, verify
        self._interval_s, self._mult, self._max_mult = timing
        self._rng = rng
        self._suspects: dict[PeerId, Suspect] = {}
        self._timers: Timers[Suspect] = Timers()
        self._accusers = PeerTokenBuckets(ACCUSATIONS_BURST, 1 / timing.interval_s, max_members)

    def set_timing(self, interval_s: float, mult: float, max_members: int) -> None:
        self._interval_s, self._mult = interval_s, mult
        self._accusers = PeerTokenBuckets(ACCUSATIONS_BURST, 1 / interval_s, max_members)

    def __len__(self) -> int:
        return len(self._suspects)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._suspects

    def against(self, peer: PeerId) -> tuple[Suspicion, ...]:
        """Return the suspicions against a live member."""
        suspect = self._suspects.get(peer)
        return tuple(suspect.accusers.values()) if suspect is not None else ()

    # Accusations -----------------------------------------------------------------------------------------------

    def receive(
        self, suspicion: Suspicion, own: PeerRecord, sender: PeerId, now: float, links: Container[PeerId]
    ) -> SuspicionOutcome:
        peer, accuser = self._peer_id_of(suspicion.suspect), self._peer_id_of(suspicion.author)
        known = self._roster.entries.get(peer)
        if known is None and peer != self._own_id:
            return SuspicionOutcome.NOTHING
        age, newest = (suspicion.incarnation, suspicion.revision), record_order(own if known is None else known.record)
        if age != newest:  # if it names a newer record, reconciliation brings both
            return SuspicionOutcome.OUTDATED if age < newest else SuspicionOutcome.NOTHING
        if known is None:
            # The accuser may be unknown after a partition, so the sender's allowance pays.
            return self._weigh(suspicion, own.swarm, sender, now) or SuspicionOutcome.OURS
        suspect = self._suspects.get(peer)
        if suspect is not None and (accuser in suspect.accusers or len(suspect.accusers) >= MAX_ACCUSERS):
            self._rumors.add_holder((peer, accuser), suspicion, sender)
        elif known.is_alive and accuser in self._roster.entries:
            verdict = self._weigh(suspicion, own.swarm, accuser, now)
            if verdict is None:
                self._accuse(peer, accuser, suspicion, now, links, sender)
            return verdict or SuspicionOutcome.NEWS
        return SuspicionOutcome.NOTHING

    def _weigh(self, suspicion: Suspicion, swarm: bytes, payer: PeerId, now: float) -> SuspicionOutcome | None:
        """Return why a suspicion does not count, or None if it does. A forged one uses up no allowance."""
        is_signed = self._verify(suspicion.author, suspicion.signed_part(), suspicion.signature)
        if suspicion.swarm != swarm or not is_signed:
            return SuspicionOutcome.FORGED
        if self._accusers.take(payer, now):
            return None
        self._counters["suspicions_ignored"] += 1
        return SuspicionOutcome.NOTHING

    def suspect_locally(
        self, peer: PeerId, own: PeerRecord, sign: Callable[[bytes], bytes], now: float, links: Container[PeerId]
    ) -> None:
        """Accuse a member after a local ping failed, unless it has enough accusers."""
        suspect = self._suspects.get(peer)
        accusers = suspect.accusers if suspect is not None else ()
        if peer not in self._roster.live or self._own_id in accusers or len(accusers) >= MAX_ACCUSERS:
            return
        record = self._roster.entries[peer].record
        plain = Suspicion(own.author, own.swarm, record.author, record.incarnation, record.revision)
        signed = msgspec.structs.replace(plain, signature=sign(plain.signed_part()))
        self._accuse(peer, self._own_id, signed, now, links)

    def _accuse(
        self,
        peer: PeerId,
        accuser: PeerId,
        suspicion: Suspicion,
        now: float,
        links: Container[PeerId],
        sender: PeerId | None = None,
    ) -> None:
        suspect = self._suspects.get(peer)
        if suspect is None:
            self._counters["members_suspected"] += 1
            suspect = self._suspects[peer] = Suspect(peer, (suspicion.incarnation, suspicion.revision), now)
            periods = 0.0 if peer in links else self._rng.uniform(0.0, self._num_live / VOLUNTEERS)
            suspect.check_at = now + periods * self._interval_s
        suspect.accusers[accuser] = suspicion
        if self._is_confirmed_dead(suspect):
            suspect.check_at = None
        self._rumors.add((peer, accuser), suspicion, sender)
        self._roster.note_version(self._roster.entries[peer].record, len(suspect.accusers))
        self._plan(suspect)

    def refuted(self, peer: PeerId, record: PeerRecord, now: float) -> bool:
        """Clear the suspicion if `record` is newer than it. Return whether there was one to clear."""
        suspect = self._suspects.get(peer)
        if suspect is None or record_order(record) <= suspect.age:
            return False
        self.clear(peer)
        if not record.has_left:
            for accuser in suspect.accusers:
                self._accusers.penalize(accuser, FALSE_ALARM_COST, now)
        return True

    def clear(self, peer: PeerId) -> None:
        suspect = self._suspects.pop(peer, None)
        if suspect is not None:
            suspect.timer = None

    # Time ------------------------------------------------------------------------------------------------------

    def get_timer(self) -> float | None:
        return self._timers.heap[0][0] if self._timers.heap else None

    def due_verdicts(self, now: float) -> tuple[list[PeerId], list[PeerId]]:
        """Return the suspects to ping now, and those that were just declared dead."""
        to_ping, dead = [], []
        for suspect in self._timers.due(now):
            is_over = self._ends_at(suspect) <= now
            if is_over and self._is_confirmed_dead(suspect):
                self.clear(suspect.peer)
                self._roster.mark_dead(suspect.peer, tuple(suspect.accusers.values()), now)
                self._counters["members_lost"] += 1
                dead.append(suspect.peer)
                continue
            if is_over:  # one accuser is not enough, so start over
                suspect.since = now
            if is_over or (suspect.check_at is not None and suspect.check_at <= now):
                suspect.check_at = None
                to_ping.append(suspect.peer)
            self._plan(suspect)
        if dead and self._num_expected < EXPECTED_CONFIRMATIONS:  # the timeouts of other suspects have shrunk
            for suspect in self._suspects.values():
                self._plan(suspect)
        return to_ping, dead

    def extend_timeouts(self, slept_s: float) -> None:
        """Extend all timeouts after the process was stalled, because refutations may be waiting unread."""
        for suspect in self._suspects.values():
            suspect.since += slept_s
            self._plan(suspect)

    @property
    def _num_live(self) -> int:
        return len(self._roster.live) + 1

    @property
    def _num_expected(self) -> int:
        """K, limited to the other members that are not suspects themselves."""
        return min(EXPECTED_CONFIRMATIONS, self._num_live - len(self._suspects) - 1)

    def _is_confirmed_dead(self, suspect: Suspect) -> bool:
        """Return whether the evidence is more than one remote accusation."""
        return self._own_id in suspect.accusers or len(suspect.accusers) >= NEEDED_ACCUSERS

    def _ends_at(self, suspect: Suspect) -> float:
        # The suspicion must reach the suspect and the refutation must return, in O(log n) hops each.
        least_s = self._mult * max(1.0, math.log10(self._num_live)) * self._interval_s
        most_s = self._max_mult * least_s
        return suspect.since + timeout_s(least_s, most_s, len(suspect.accusers) - 1, self._num_expected)

    def _plan(self, suspect: Suspect) -> None:
        ends_at = self._ends_at(suspect)
        self._timers.set(suspect, ends_at if suspect.check_at is None else min(ends_at, suspect.check_at))
