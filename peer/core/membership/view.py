"""One device's view of which members exist and are alive: signed records, and SWIM with Lifeguard.

Each member signs a `PeerRecord` with its addresses and an increasing pair (incarnation, revision). Members forward new
records by gossip. Only the author can sign a newer one, so any path may carry it, and no clocks are compared.

*Failure detection.* Members ping each other (`swim.py`). A silent member is first suspected, and is declared dead only
if it does not refute that with a newer record (`suspicion.py`). This is SWIM [Das, Gupta, Motivala 2002] with Lifeguard
[Dadgar, Phillips, Currey 2018]. The pair takes the place of their incarnation number.

*Repair.* Two members compare their tables periodically and on every new link (`reconciliation.py`). A peer that sends
an outdated record gets the current one in reply.

*Return.* A device that receives a newer record of itself has lost its state, and emits `IncarnationBehind`. A member
that was wrongly declared dead gets the accusations from the first member it meets, and refutes them. A member that
vanishes without a goodbye stays in `lost` for `forget_s`, so that the shell keeps dialing it after a partition.

*Limits.* The table has one record per author, and rejects newcomers when `max_members` are alive. Each author's records
are forwarded at a limited rate, so a flood affects only its direct links.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from peer.core.interface import QueuedCore
from peer.core.membership.live_members import LiveMembers
from peer.core.membership.suspicion import (
    MAX_PUSHED,
    Roster,
    RosterEntry,
    Rumors,
    Suspects,
    SuspicionOutcome,
    SuspicionTiming,
    in_messages,
    is_newer,
    record_order,
)
from peer.core.membership.swim import (
    MAX_WANTED,
    Ack,
    FailureDetector,
    Nack,
    Ping,
    PingFor,
    RecordsWanted,
    Suspicion,
    Suspicions,
)
from peer.core.messages import Digest, Message, PeerId, PeerRecord, PublicKey, Records
from peer.core.reconciliation import KEY_BYTES, RECORDS, Buckets, Heads, ReconciliationMessage, RootDigest, key_of
from peer.core.routing.rate_limits import PeerTokenBuckets

if TYPE_CHECKING:
    from random import Random


NEWS_BURST = 8  # records of one author that are forwarded at once, and after that one per period
CHECKS_AT_ONCE, CHECKS_PER_S = 4096, 100.0  # signatures checked per sender, 0.13 ms each (repair finds the rest)
MAX_LOST_DIALED = 16
"""How many lost members are dialed at once, most recently seen first. This is enough to heal a partition, but too few
for forged addresses to turn the swarm into a flood of connections."""


@dataclass(frozen=True)
class MembershipConfig:
    """Settings of the membership protocol, as documented for `swarm.toml`."""

    swarm: Digest
    probe_interval_s: float = 2.0
    probe_timeout_s: float = 1.0
    indirect_probes: int = 3
    suspicion_mult: float = 4.0
    suspicion_max_mult: float = 6.0
    gossip_s: float = 0.2
    sync_s: float = 30.0
    forget_s: float = 3600.0
    max_members: int = 1024


@dataclass(frozen=True)
class ViewChanged:
    """Event: the set of live members or the record of one of them has changed."""


@dataclass(frozen=True)
class IncarnationBehind:
    """Event: other members know a larger incarnation of this device. Continue above `seen`."""

    seen: int


@dataclass(frozen=True)
class BadRecord:
    """Event: `peer` forwarded a statement that is forged or from another swarm."""

    peer: PeerId
    kind: str


MembershipEvent = ViewChanged | IncarnationBehind | BadRecord


def _facts(record: PeerRecord) -> tuple[object, ...]:
    return (record.incarnation, record.addresses, record.has_left, record.trains, record.relays)


class MembershipCore(QueuedCore[MembershipEvent]):
    """One device's table of members. Its messages use a link if there is one, and otherwise a separate stream.

    `author_of` returns the peer id of a record's author, or None if the signature is invalid or the author is not
    allowed. It must be a pure function, like `sign` and `verify`.
    """

    def __init__(
        self,
        config: MembershipConfig,
        own: PeerRecord,
        *,
        own_id: PeerId,
        sign: Callable[[bytes], bytes],
        verify: Callable[[bytes, bytes, bytes], bool],
        author_of: Callable[[PeerRecord], PeerId | None],
        peer_id_of: Callable[[bytes], PeerId],
        rng: Random,
        now: float,
    ) -> None:
        super().__init__()
        self.config = config
        self.own_id = own_id
        self.watchers_of: Callable[[PeerId], Iterable[PeerId]] = lambda peer: ()  # noqa: ARG005
        """Returns the peers that probably have a link to a member: its neighbours in the graph. Set by the shell."""
        self.rejection_reason: Callable[[PeerRecord], str] = lambda record: ""  # noqa: ARG005
        """Returns why the author of an authentic record does not belong to the swarm, or "". Set by the shell."""
        self._sign, self._author_of = sign, author_of
        self._peer_id_of = peer_id_of
        self._rng = rng
        self._roster = Roster(own_id, rng)
        self._links: set[PeerId] = set()
        self._rumors = Rumors(config.gossip_s)
        self._suspects = Suspects(
            own_id,
            self._roster,
            self._rumors,
            peer_id_of=peer_id_of,
            verify=verify,
            timing=SuspicionTiming(config.probe_interval_s, config.suspicion_mult, config.suspicion_max_mult),
            max_members=config.max_members,
            rng=rng,
            counters=self.counters,
        )
        self._detector = FailureDetector(
            self,
            interval_s=config.probe_interval_s,
            timeout_s=config.probe_timeout_s,
            num_helpers=config.indirect_probes,
            rng=rng,
            now=now,
        )
        self._news = PeerTokenBuckets(NEWS_BURST, 1 / config.probe_interval_s, config.max_members)
        self._checks = PeerTokenBuckets(CHECKS_AT_ONCE, CHECKS_PER_S, config.max_members)
        self._next_sync = now + rng.uniform(0.0, config.sync_s)
        self._events.append(ViewChanged())
        self._set_own(own)

    # Calls from the shell --------------------------------------------------------------------------------------------

    def link_up(self, peer: PeerId, now: float) -> None:  # noqa: ARG002  the `Linked` interface
        """Send the local record to a newly linked peer, and compare tables with it."""
        self._links.add(peer)
        known = self._roster.entries.get(peer)
        self._send_news(peer, [self.own_record], known.accusations if known is not None else ())
        if self.own_id < peer:  # only one end starts
            self._queue.append((peer, self._roster.versions.compare()))

    def link_down(self, peer: PeerId, now: float, *, has_broken: bool = True) -> None:
        """Record the end of a link. If it broke, `peer` is pinged at once."""
        self._links.discard(peer)
        if has_broken and self.is_alive(peer):
            self._detector.ping(peer, now)

    def unreachable(self, peer: PeerId, now: float) -> None:
        """Report that a message to an unlinked peer could not be delivered."""
        self._detector.unreachable(peer, now)

    def update_own(self, **changes: object) -> None:
        """Change fields of the local record and spread it, unless they already have these values.

        Without `changes`, only the revision increases.
        """
        if changes and all(getattr(self.own_record, name) == value for name, value in changes.items()):
            return
        if changes.get("trains") and not self.own_record.trains:  # a graph from during the pause lacks this device
            self._events.append(ViewChanged())
        self._set_own(msgspec.structs.replace(self.own_record, **changes, revision=self.own_record.revision + 1))
        self._rumors.add((self.own_id, None), self.own_record)

    def set_timing(self, config: MembershipConfig) -> None:
        """Apply new settings for pings, suspicions and the number of members."""
        self.config = config
        self._news = PeerTokenBuckets(NEWS_BURST, 1 / config.probe_interval_s, config.max_members)
        self._checks = PeerTokenBuckets(CHECKS_AT_ONCE, CHECKS_PER_S, config.max_members)
        self._suspects.set_timing(config.probe_interval_s, config.suspicion_mult, config.max_members)
        self._detector.set_timing(config.probe_interval_s, config.probe_timeout_s, config.indirect_probes)

    def leave(self) -> None:
        """Announce that this device leaves the swarm."""
        self.update_own(has_left=True)

    def evict_rejected(self) -> list[PeerId]:
        """Remove and return the members that `rejection_reason` now rejects."""
        expelled = [peer for peer, member in self._roster.entries.items() if self.rejection_reason(member.record)]
        for peer in expelled:
            self._suspects.clear(peer)
            self._roster.remove(peer)
        if expelled:
            self._events.append(ViewChanged())
        return sorted(expelled)

    # The `Core` interface --------------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if sender in self._links:
            self._detector.receive_any(sender)
        match message:
            case Records(records=records):
                for record in records:
                    self._merge(record, sender, now)
            case Suspicions(suspicions=suspicions):
                for suspicion in suspicions:
                    self._receive_suspicion(suspicion, sender, now)
            case Ping() | PingFor():
                self._answer(message, sender, now)
            case Ack(number=number):
                self._detector.receive_ack(number, sender)
            case Nack(number=number):
                self._detector.receive_nack(number, sender, now)
            case RootDigest() | Buckets() | Heads() if sender in self._links:
                self._reconcile(message, sender, now)
            case RecordsWanted(keys=keys) if sender in self._links:
                self._send_records(keys, sender)

    @staticmethod
    def handles(message: Message) -> bool:
        """Return whether a message belongs to this core."""
        if isinstance(message, RootDigest | Buckets | Heads):
            return message.topic == RECORDS
        return isinstance(message, Records | Suspicions | Ping | PingFor | Ack | Nack | RecordsWanted)

    def messages_to_send(self, now: float) -> list[tuple[PeerId, Message]]:
        for peer, records, suspicions in self._rumors.take(self._links, now):
            if len(records) > MAX_PUSHED:
                self._queue.append((peer, self._roster.versions.compare()))
                records = []
            self._send_news(peer, records, suspicions)
        probes, self._detector.outbox = self._detector.outbox, []
        self._queue.extend((peer, self._introduced(peer, message)) for peer, message in probes)
        return super().messages_to_send(now)

    def get_timer(self) -> float:
        others = (self._rumors.get_timer(), self._suspects.get_timer())
        return min(self._next_sync, self._detector.get_timer(), *(timer for timer in others if timer is not None))

    def handle_timer(self, now: float) -> None:
        slept_s = now - self._detector.get_timer()
        if slept_s > self.config.probe_timeout_s:
            self._detector.extend_timeouts(now)
            self._suspects.extend_timeouts(slept_s)
        self._detector.handle_timer(now)
        failed, self._detector.failed = self._detector.failed, []
        for peer in failed:
            self._suspects.suspect_locally(peer, self.own_record, self._sign, now, self._links)
        to_ping, dead = self._suspects.due_verdicts(now)
        for peer in to_ping:
            self._detector.ping(peer, now)
        if dead:
            self._events.append(ViewChanged())
        if now >= self._next_sync:
            self._next_sync = now + self._rng.uniform(0.5, 1.5) * self.config.sync_s
            self._roster.forget(now - self.config.forget_s)
            if self._links:
                peer = self._rng.choice(sorted(self._links))
                self._queue.append((peer, self._roster.versions.compare()))

    # The view ------------------------------------------------------------------------------------------------

    def members(self) -> LiveMembers:
        """Return the live members sorted by id, including this device unless it has left."""
        return self._roster.members

    def is_alive(self, peer: PeerId) -> bool:
        """Return whether `peer` is a live member other than this device."""
        return peer in self._roster.live

    def has_room_for(self, peer: PeerId) -> bool:
        """Return whether the table has `peer` or could take it."""
        return peer in self._roster.entries or len(self._roster.live) < self.config.max_members - 1

    def addresses_of(self, peer: PeerId) -> tuple[str, ...]:
        """Return the addresses in a member's record, or none for an unknown peer."""
        known = self._roster.entries.get(peer)
        return known.record.addresses if known is not None else ()

    def learners(self) -> list[PeerId]:
        """Return the live members that train, sorted. They form the swarm's graph."""
        return self._roster.members.learners()

    def lost(self) -> dict[PeerId, PeerRecord]:
        """Return the members that vanished without a goodbye, most recent first."""
        return self._roster.lost()

    def known(self) -> Mapping[PeerId, RosterEntry]:
        """Return all other known members, alive or not."""
        return self._roster.entries

    # The `MemberTable` interface, for `FailureDetector`
    # ----------------------------------------------------------------------

    def live(self) -> Collection[PeerId]:
        return self._roster.live

    def linked(self) -> Collection[PeerId]:
        return self._links

    def is_suspected(self, peer: PeerId) -> bool:
        return peer in self._suspects

    def key_of(self, peer: PeerId) -> PublicKey:
        return self._roster.entries[peer].record.author

    # Records ---------------------------------------------------------------------------------------------------

    def _set_own(self, record: PeerRecord) -> None:
        unsigned = msgspec.structs.replace(record, signature=b"")
        self.own_record = msgspec.structs.replace(unsigned, signature=self._sign(unsigned.signed_part()))
        self._roster.note_version(self.own_record, 0)
        self._roster.members.put(self.own_id, None if record.has_left else self.own_record)

    def _merge(self, record: PeerRecord, sender: PeerId, now: float) -> None:
        peer = self._peer_id_of(record.author)
        known = self._roster.entries.get(peer)
        if peer == self.own_id:
            self._receive_own_record(record, sender)
        elif known is not None and not is_newer(record, known.record):
            self._rumors.add_holder((peer, None), record, sender)
            self._correct(sender, record, known)
        elif self._may_check(sender, now) and self._is_admitted(record, peer, known, sender):
            self._accept(record, peer, known, sender, now)

    def _receive_own_record(self, record: PeerRecord, sender: PeerId) -> None:
        if record_order(record) > record_order(self.own_record):
            if self._author_of(record) == self.own_id:
                self._events.append(IncarnationBehind(record.incarnation))
        elif record_order(record) < record_order(self.own_record):
            self._send_news(sender, [self.own_record], ())

    def _correct(self, sender: PeerId, record: PeerRecord, known: RosterEntry) -> None:
        """Send `sender` a newer record than its `record`, or the accusations against the member."""
        if is_newer(known.record, record):
            self._send_news(sender, [known.record], known.accusations)
        elif known.accusations:
            self._send_news(sender, [], known.accusations)

    def _is_admitted(self, record: PeerRecord, peer: PeerId, known: RosterEntry | None, sender: PeerId) -> bool:
        if record.swarm != self.config.swarm:
            self._events.append(BadRecord(sender, "wrong_swarm"))
            return False
        if self._author_of(record) != peer:
            self._events.append(BadRecord(sender, "bad_record"))
            return False
        if self.rejection_reason(record):  # not the fault of `sender`, which may not know yet
            self.counters["records_not_admitted"] += 1
            return False
        if known is not None:
            return True
        if record.has_left:
            return False
        if len(self._roster.entries) >= self.config.max_members - 1 and not self._roster.make_room():
            self.counters["members_refused"] += 1
            return False
        return True

    def _accept(self, record: PeerRecord, peer: PeerId, known: RosterEntry | None, sender: PeerId, now: float) -> None:
        is_refutation = self._suspects.refuted(peer, record, now)
        if known is None or not known.is_alive or _facts(record) != _facts(known.record):
            self._events.append(ViewChanged())
        self._roster.put(peer, record, now)
        # Always forward a refutation, or accusers could suppress it by exhausting the member's allowance.
        if self._news.take(peer, now) or is_refutation:
            self._rumors.add((peer, None), record, sender)

    # Suspicions ------------------------------------------------------------------------------------------------

    def _may_check(self, sender: PeerId, now: float) -> bool:
        """Return whether `sender` has allowance left for a signature check. Valid signatures count too."""
        if self._checks.take(sender, now):
            return True
        self.counters["news_unread"] += 1
        return False

    def _receive_suspicion(self, suspicion: Suspicion, sender: PeerId, now: float) -> None:
        if not self._may_check(sender, now):
            return
        match self._suspects.receive(suspicion, self.own_record, sender, now, self._links):
            case SuspicionOutcome.OUTDATED:
                known = self._roster.entries.get(self._peer_id_of(suspicion.suspect))
                self._send_news(sender, [self.own_record if known is None else known.record], ())
            case SuspicionOutcome.FORGED:
                self._events.append(BadRecord(sender, "bad_suspicion"))
            case SuspicionOutcome.OURS:
                self._refute(sender)
            case SuspicionOutcome.NEWS | SuspicionOutcome.NOTHING:
                pass

    def _refute(self, sender: PeerId) -> None:
        self.counters["suspicions_refuted"] += 1
        self._detector.health.add(1)
        self.update_own()
        if sender not in self._links:
            self._send_news(sender, [self.own_record], ())

    # Pings -----------------------------------------------------------------------------------------------------------

    def _answer(self, message: Ping | PingFor, sender: PeerId, now: float) -> None:
        if message.record is not None:
            self._merge(message.record, sender, now)
        if sender not in self._links and not self.is_alive(sender):
            return  # a stranger
        if isinstance(message, Ping):
            if message.suspicion is not None:
                self._receive_suspicion(message.suspicion, sender, now)
            self._queue.append((sender, Ack(message.number)))
        elif self.is_alive(target := self._peer_id_of(message.target)):
            self._detector.ping_for(sender, message.number, target, now)

    def _introduced(self, peer: PeerId, message: Message) -> Message:
        """Add the local record to a ping for an unlinked peer, and a suspicion that the target can refute."""
        record = None if peer in self._links else self.own_record
        if isinstance(message, Ping):
            return Ping(message.number, record, next(iter(self._suspects.against(peer)), None))
        return PingFor(message.number, message.target, record) if isinstance(message, PingFor) else message

    # Repair ----------------------------------------------------------------------------------------------------------

    def _reconcile(self, message: ReconciliationMessage, sender: PeerId, now: float) -> None:
        found = self._roster.versions.receive(message)
        if found.reply is not None:
            self._queue.append((sender, found.reply))
        if found.newer_there:
            wanted = list(found.newer_there)[:MAX_WANTED]
            self._queue.append((sender, RecordsWanted(b"".join(wanted))))
        if len(found.newer_there) > MAX_WANTED:
            self._next_sync = min(self._next_sync, now + self.config.probe_interval_s)

    def _send_records(self, keys: bytes, sender: PeerId) -> None:
        wanted = {keys[start : start + KEY_BYTES] for start in range(0, len(keys), KEY_BYTES)}
        found = [peer for peer, member in self._roster.entries.items() if key_of(member.record.author) in wanted]
        records = [self._roster.entries[peer].record for peer in found]
        if key_of(self.own_record.author) in wanted:
            records.append(self.own_record)
        self._send_news(sender, records, [suspicion for peer in found for suspicion in self._suspects.against(peer)])

    def _send_news(self, peer: PeerId, records: Sequence[PeerRecord], suspicions: Collection[Suspicion]) -> None:
        self._queue.extend((peer, message) for message in in_messages(records, suspicions))
