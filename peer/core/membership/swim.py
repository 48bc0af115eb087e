"""SWIM's failure detector: which member to ping, when, and through which helpers [Das, Gupta, Motivala 2002].

    asker                helper               target
      ├─ Ping ────────────────────────────────▶│       DIRECT, then REPEATED if there is a link
      │  (no Ack in time)                      ╳
      ├─ PingFor ─────────▶├─ Ping ───────────▶│       INDIRECT
      │◀──────────── Ack ──┤◀──────────── Ack ─┤       or, if the target stays silent:
      │◀─────────── Nack ──┤                           the helper and the path to it work (Lifeguard)

Each period, a member pings one other in shuffled round-robin order [SWIM, sections 3.1 and 4.3]. So no target waits
longer than two passes, and the load does not depend on the size of the swarm. Targets are mostly linked peers, because
those pings are cheap. Every `STRANGER_EVERY` periods the target is an unlinked member, because all its links may have
died. Such a ping needs a dial and a separate stream (`peer.net.probes`), so its timeout is longer.

Helpers are linked peers. For an unlinked target its neighbours in the graph are preferred, so that a member behind a
strict NAT is not declared dead. A target that answers neither directly nor through a helper has `failed`.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Annotated, Protocol

import msgspec

from peer.core.messages import Count, Digest, Message, PeerId, PeerRecord, PublicKey, Signature
from peer.core.reconciliation import KEY_BYTES
from peer.core.timers import Timers

if TYPE_CHECKING:
    from random import Random


MAX_SUSPICIONS = 64  # per message
MAX_WANTED = 512  # records requested at once
MAX_SCORE = 8  # S in the Lifeguard paper, so periods and timeouts grow up to ninefold
STRANGER_EVERY = 16  # periods, because a dial costs kilobytes and a ping over a link a hundred bytes
ALERT_EVERY, ALERT_PERIODS = 2, 16  # failures cluster, so after one, unlinked members are pinged more often for a while
DIAL_FACTOR = 4.0  # multiplies the timeout for an unlinked peer
INDIRECT_FACTOR = 2.0  # the indirect stage lasts two timeouts, for two consecutive pings
NACK_SHARE = 0.8  # of the time that the asker waits (memberlist's choice)
MAX_ERRANDS = 256  # concurrent pings on behalf of others
MAX_ERRANDS_EACH = 8  # on behalf of one member


class Suspicion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`author` got no answer from `suspect`, whose newest record had this age. A newer record refutes it."""

    author: PublicKey
    swarm: Digest
    suspect: PublicKey
    incarnation: Count
    revision: Count
    signature: Signature = b""

    def signed_part(self) -> bytes:
        return b"murmuration/suspicion/1\0" + msgspec.msgpack.encode(msgspec.structs.replace(self, signature=b""))


class Ping(Message, frozen=True):
    """Asks for an `Ack` with the same `number`.

    `record` introduces the sender to an unlinked target. `suspicion` gives the target a chance to refute it.
    """

    number: Count
    record: PeerRecord | None = None
    suspicion: Suspicion | None = None


class PingFor(Message, frozen=True):
    """Asks a helper to ping `target` (ping-req in the paper)."""

    number: Count
    target: PublicKey
    record: PeerRecord | None = None


class Ack(Message, frozen=True):
    """Answers `Ping` or `PingFor`: the target is alive."""

    number: Count


class Nack(Message, frozen=True):
    """Answers `PingFor`: the helper is alive, but the target has not answered yet."""

    number: Count


class Suspicions(Message, frozen=True):
    """Forwards suspicions."""

    suspicions: Annotated[tuple[Suspicion, ...], msgspec.Meta(max_length=MAX_SUSPICIONS)]


class RecordsWanted(Message, frozen=True):
    """Requests the newest records of some members. `keys` are concatenated keys of `reconciliation.py`."""

    keys: Annotated[bytes, msgspec.Meta(max_length=MAX_WANTED * KEY_BYTES)]


ProbeMessage = Ping | PingFor | Ack | Nack


class LocalHealth:
    """Lifeguard's Local Health Multiplier [Dadgar, Phillips, Currey 2018, section IV-A]. A score of 0 is healthy.

    A member that lacks CPU or bandwidth reads answers late, and would suspect healthy members. Failed pings, helpers
    that send no `Nack`, and suspicions against the member itself raise its score. Answered pings lower it. All its
    periods and timeouts are multiplied by score + 1.

    Source: Lifeguard: Local Health Awareness for More Accurate Failure Detection.
    """

    __slots__ = ("score",)

    def __init__(self) -> None:
        self.score = 0

    def add(self, evidence: int) -> None:
        self.score = min(MAX_SCORE, max(0, self.score + evidence))

    def scale(self, duration_s: float) -> float:
        return duration_s * (self.score + 1)


class PingStage(Enum):
    """The progress of a ping."""

    DIRECT = "direct"
    REPEATED = "repeated"
    INDIRECT = "indirect"
    ERRAND = "errand"  # on behalf of another member
    LATE_ERRAND = "late errand"  # `Nack` was sent, but an answer is still forwarded


@dataclass(slots=True, eq=False)
class PendingPing:
    """An unanswered ping. It has an `asker` if it is on behalf of another member."""

    number: int
    target: PeerId
    stage: PingStage
    helpers: set[PeerId] = field(default_factory=set)
    nacks: set[PeerId] = field(default_factory=set)
    is_cut_off: bool = False  # the target cannot be dialed from here
    asker: PeerId | None = None
    their_number: int = 0
    timer: float | None = None


class ShuffledRoundRobin:
    """A round-robin order that is shuffled for each pass."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._waiting: list[PeerId] = []

    def next(self, among: Callable[[], Iterable[PeerId]], is_in: Callable[[PeerId], bool]) -> PeerId | None:
        """Return the next peer. `among` lists the peers for a new pass, and `is_in` filters out those that left."""
        for _ in range(2):
            while self._waiting:
                peer = self._waiting.pop()
                if is_in(peer):
                    return peer
            self._waiting = sorted(among())
            self._rng.shuffle(self._waiting)
        return None


class MemberTable(Protocol):
    """The queries that `FailureDetector` makes to `MembershipCore`."""

    def live(self) -> Collection[PeerId]:
        """Return the other live members, including suspects."""

    def linked(self) -> Collection[PeerId]:
        """Return the linked peers."""

    def is_alive(self, peer: PeerId) -> bool:
        """Return whether `peer` is in `live`."""

    def is_suspected(self, peer: PeerId) -> bool:
        """Return whether `peer` is under suspicion."""

    def watchers_of(self, peer: PeerId) -> Iterable[PeerId]:
        """Return the members that probably have a link to `peer`."""

    def key_of(self, peer: PeerId) -> PublicKey:
        """Return the public key of a live member."""


class FailureDetector:
    """The pings of one member. `MembershipCore` empties `outbox` and `failed`."""

    def __init__(
        self, table: MemberTable, *, interval_s: float, timeout_s: float, num_helpers: int, rng: Random, now: float
    ) -> None:
        self.health = LocalHealth()
        self.outbox: list[tuple[PeerId, Message]] = []
        self.failed: list[PeerId] = []  # answered neither directly nor through a helper
        self._table = table
        self._interval_s, self._timeout_s, self._num_helpers = interval_s, timeout_s, num_helpers
        self._rng = rng
        self._linked, self._strangers = ShuffledRoundRobin(rng), ShuffledRoundRobin(rng)
        self._num_periods = rng.randrange(STRANGER_EVERY)  # members that start together dial at different times
        self._alert_until = 0
        self._next_period = now + rng.uniform(0.0, interval_s)
        self._count = 0
        self._probes: dict[int, PendingPing] = {}
        self._targets: dict[PeerId, PendingPing] = {}  # probes without an asker
        self._relayed_pings: Counter[PeerId] = Counter()
        self._timers: Timers[PendingPing] = Timers()

    def set_timing(self, interval_s: float, timeout_s: float, num_helpers: int) -> None:
        """Apply new settings from the next period on."""
        self._interval_s, self._timeout_s, self._num_helpers = interval_s, timeout_s, num_helpers

    # Time ------------------------------------------------------------------------------------------------------

    def get_timer(self) -> float:
        heap = self._timers.heap
        return min(self._next_period, heap[0][0]) if heap else self._next_period

    def handle_timer(self, now: float) -> None:
        for probe in self._timers.due(now):
            match probe.stage:
                case PingStage.DIRECT if probe.target in self._table.linked():
                    self._repeat(probe, now)
                case PingStage.DIRECT | PingStage.REPEATED:
                    self._ask_helpers(probe, now)
                case PingStage.INDIRECT:
                    self._fail(probe)
                case PingStage.ERRAND:
                    self._send_nack(probe, now)
                case PingStage.LATE_ERRAND:
                    self._end(probe)
        if now >= self._next_period:
            self._next_period = now + self.health.scale(self._interval_s)
            self._num_periods += 1
            peer = self._next_target()
            if peer is not None:
                self.ping(peer, now)

    def extend_timeouts(self, now: float) -> None:
        """Extend due probes after the process was stalled, because their answers may be waiting unread."""
        self.health.add(1)
        for probe in self._timers.due(now):
            self._timers.set(probe, now + self._timeout_s)

    def _next_target(self) -> PeerId | None:
        is_alert = self._num_periods < self._alert_until
        if self._num_periods % (ALERT_EVERY if is_alert else STRANGER_EVERY):
            return self._next_linked() or self._next_stranger()
        return self._next_stranger() or self._next_linked()

    def _next_linked(self) -> PeerId | None:
        table = self._table
        return self._linked.next(table.linked, lambda peer: table.is_alive(peer) and peer in table.linked())

    def _next_stranger(self) -> PeerId | None:
        table = self._table
        return self._strangers.next(table.live, lambda peer: table.is_alive(peer) and peer not in table.linked())

    # Local pings -----------------------------------------------------------------------------------------------

    def ping(self, peer: PeerId, now: float) -> None:
        """Ping a live member now, unless a ping to it is open."""
        if peer in self._targets:
            return
        probe = self._targets[peer] = self._begin(peer, PingStage.DIRECT)
        self.outbox.append((peer, Ping(probe.number)))
        self._timers.set(probe, now + self._timeout_for(peer, self._timeout_s))

    def unreachable(self, peer: PeerId, now: float) -> None:
        """Stop waiting for `peer`, which could not be dialed."""
        for probe in [one for one in self._probes.values() if peer == one.target or peer in one.helpers]:
            if peer == probe.target:
                probe.is_cut_off = True
            else:
                probe.nacks.add(peer)  # its silence is no evidence of local ill health
            self._hurry(probe, now)

    def _hurry(self, probe: PendingPing, now: float) -> None:
        """End the stage now if no answer can arrive."""
        if probe.is_cut_off and (probe.stage is not PingStage.INDIRECT or probe.nacks >= probe.helpers):
            self._timers.set(probe, now)

    def _repeat(self, probe: PendingPing, now: float) -> None:
        probe.stage = PingStage.REPEATED
        self.outbox.append((probe.target, Ping(probe.number)))
        self._timers.set(probe, now + self._timeout_for(probe.target, self._timeout_s))

    def _ask_helpers(self, probe: PendingPing, now: float) -> None:
        target, table = probe.target, self._table
        if not table.is_alive(target):
            self._end(probe)
            return
        probe.stage = PingStage.INDIRECT
        is_linked = target in table.linked()
        probe.helpers.update(self._draw_helpers(target, is_linked))
        self.outbox += [(peer, PingFor(probe.number, table.key_of(target))) for peer in sorted(probe.helpers)]
        if is_linked:
            self.outbox.append((target, Ping(probe.number)))
        self._timers.set(probe, now + self._timeout_for(target, INDIRECT_FACTOR * self._timeout_s))
        self._hurry(probe, now)

    def _draw_helpers(self, target: PeerId, is_linked: bool) -> list[PeerId]:
        """Draw helpers from the linked peers. For an unlinked target, prefer its watchers."""
        table = self._table
        found: list[PeerId] = []
        for group in (table.linked(),) if is_linked else (table.watchers_of(target), table.linked()):
            able = {p for p in group if p != target and table.is_alive(p) and not table.is_suspected(p)}
            left = sorted(able.difference(found))
            found += self._rng.sample(left, min(len(left), self._num_helpers - len(found)))
        return found

    def _fail(self, probe: PendingPing) -> None:
        self._end(probe)
        self._alert_until = self._num_periods + ALERT_PERIODS
        self.health.add(len(probe.helpers - probe.nacks) if probe.helpers else 1)
        self.failed.append(probe.target)

    # Answers ---------------------------------------------------------------------------------------------------

    def receive_ack(self, number: int, sender: PeerId) -> None:
        """Handle an `Ack` from the target or from a helper."""
        probe = self._probes.get(number)
        if probe is None or (sender != probe.target and sender not in probe.helpers):
            return
        self._end(probe)
        if probe.asker is None:
            self.health.add(-1)
        else:
            self.outbox.append((probe.asker, Ack(probe.their_number)))

    def receive_any(self, peer: PeerId) -> None:
        """Count any message over a link as an `Ack`, because a busy peer may answer the ping late."""
        probe = self._targets.get(peer)
        if probe is not None:
            self.receive_ack(probe.number, peer)

    def receive_nack(self, number: int, sender: PeerId, now: float) -> None:
        probe = self._probes.get(number)
        if probe is not None and sender in probe.helpers:
            probe.nacks.add(sender)
            self._hurry(probe, now)

    # For others ------------------------------------------------------------------------------------------------

    def ping_for(self, asker: PeerId, number: int, target: PeerId, now: float) -> None:
        if self._relayed_pings[asker] >= MAX_ERRANDS_EACH or self._relayed_pings.total() >= MAX_ERRANDS:
            return
        errand = self._begin(target, PingStage.ERRAND)
        errand.asker, errand.their_number = asker, number
        self._relayed_pings[asker] += 1
        self.outbox.append((target, Ping(errand.number)))
        self._timers.set(errand, now + NACK_SHARE * INDIRECT_FACTOR * self._timeout_s)

    def _send_nack(self, errand: PendingPing, now: float) -> None:
        assert errand.asker is not None
        self.outbox.append((errand.asker, Nack(errand.their_number)))
        errand.stage = PingStage.LATE_ERRAND
        self._timers.set(errand, now + self._timeout_for(errand.target, self._timeout_s))

    def _timeout_for(self, peer: PeerId, duration_s: float) -> float:
        return self.health.scale(duration_s) * (1.0 if peer in self._table.linked() else DIAL_FACTOR)

    def _begin(self, target: PeerId, stage: PingStage) -> PendingPing:
        self._count += 1
        probe = self._probes[self._count] = PendingPing(self._count, target, stage)
        return probe

    def _end(self, probe: PendingPing) -> None:
        del self._probes[probe.number]
        probe.timer = None
        if probe.asker is None:
            del self._targets[probe.target]
        elif self._relayed_pings[probe.asker] > 1:
            self._relayed_pings[probe.asker] -= 1
        else:
            del self._relayed_pings[probe.asker]
