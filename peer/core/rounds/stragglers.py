"""Decides the quorum and the wait, for gossip steps and for hops, so that a large or slow site stays in the model.

    a device works ──Working──▶ its neighbours      when a round begins, and three times in each `deadline_s`

*Quorum.* A neighbour is *fresh* if its newest snapshot is from the local gossip step or a later one. Gathering ends
when the share `quorum` of the linked neighbours is fresh. With `counts_rows`, it also needs that share of the rows.
Otherwise many small sites could form the quorum, and run away from one large site. A device without a linked neighbour
has no quorum, so that it does not run ahead while it is isolated.

*Wait.* Without a quorum, gathering lasts until the deadline. It lasts up to `max_wait_s` for a neighbour whose snapshot
is *coming*: the neighbour reports that it works, or its snapshot is being fetched. A device that waits in this way also
reports work, so the whole swarm slows down to its slowest member. A device with nothing to mix also waits for its
running downloads, because a large model on a slow line would otherwise always be late.

*Idleness.* A neighbour whose trainer is dead reports nothing. It costs one deadline, and is then *idle*: nothing waits
for it until it works again. Nothing waits either for a neighbour whose snapshot of this gossip step was rejected,
or for one that is over `max_age_rounds` behind and will skip them. If all neighbours are idle, all count again.

*Start.* A neighbour that reports that it is *starting* counts as idle at once, so it costs no deadline. The exception
is the first gossip step of the local trainer, unless another member has gone on without it. So members that start
together wait for each other.

*Need.* None of this applies to the sites that a script's run needs (`peer.core.run.needs`). A gossip step stays open
until it has their snapshots, also if they are offline.

A check of the quorum costs O(neighbours).
"""

import math
from collections.abc import Callable, Sequence, Set
from typing import NamedTuple

import msgspec

from peer.core.messages import Manifest, PeerId
from peer.core.rounds.attendance import Attendance
from peer.core.rounds.delivery import SnapshotDelivery
from peer.core.rounds.snapshots import MAX_CATCH_UP_STEP, ExchangeConfig
from topology.families.hops import MAX_GROUP

MAX_MATES = MAX_GROUP - 1  # the most sums that one hop adds to the local one, apart from leaves

RowsOf = Callable[[PeerId], float]
"""Returns the rows behind a peer's snapshot. An unknown site has infinitely many, because it may be the largest one."""


class Report(msgspec.Struct, frozen=True):
    """The gossip step in which a peer works."""

    gossip_step: int
    valid_until: float


class Overdue(NamedTuple):
    """Needed peers that report no work, and those for which a gossip step has waited `max_wait_s`."""

    silent: Sequence[PeerId] = ()
    late: Sequence[PeerId] = ()


class Stragglers:
    """The reports of work, the idle peers and the quorum of one core. Others may read its public attributes."""

    def __init__(
        self, config: ExchangeConfig, delivery: SnapshotDelivery, attendance: Attendance, first_gossip_step: int
    ) -> None:
        self.reports: dict[PeerId, Report] = {}  # the newest of each linked peer
        self.rejected: dict[PeerId, Manifest] = {}  # the last such snapshot of each peer that has kept its link
        self.starting: Set[PeerId] = frozenset()  # linked peers whose trainers cannot take part yet
        self.first_gossip_step = first_gossip_step  # of the local trainer
        self.latest = 0  # the highest gossip step that was ever reported
        self.deadline = math.inf  # of the current gathering
        self.are_hops_exact = math.ceil(config.quorum * MAX_MATES) == MAX_MATES  # each group needs all its models
        self._config = config
        self._delivery = delivery
        self._attendance = attendance
        self._idle: dict[PeerId, int] = {}  # the gossip step that each has missed
        self._own_rows = 0.0
        self._began_at = math.inf

    def begin(self, own_rows: float, now: float) -> None:
        """Start to gather. All hops of a gossip step are one gathering."""
        self._own_rows = own_rows
        self._began_at = now
        self.deadline = now + self._config.deadline_s / self._config.gossip_steps

    # Reports and idleness --------------------------------------------------------------------------------------------

    def note_report(self, peer: PeerId, gossip_step: int, now: float) -> None:
        """Record that a peer works. That is valid for `deadline_s`."""
        if peer not in self._delivery.linked:
            return
        gossip_step = min(gossip_step, MAX_CATCH_UP_STEP)
        self.latest = max(self.latest, gossip_step)
        self.reports[peer] = Report(gossip_step, now + self._config.deadline_s)
        if peer in self._idle and gossip_step >= self._config.oldest_to_mix(self._idle[peer] + 1):
            del self._idle[peer]

    def give_up(self, peer: PeerId, gossip_step: int) -> None:
        """Record that this device has waited for a peer in vain."""
        self._idle[peer] = gossip_step

    def note_rejected(self, peer: PeerId, manifest: Manifest) -> None:
        """Record that a peer has sent its snapshot, although it cannot be mixed."""
        if peer in self._delivery.linked:
            self.rejected[peer] = manifest

    def link_down(self, peer: PeerId) -> None:
        self.rejected.pop(peer, None)
        self.reports.pop(peer, None)
        self._idle.pop(peer, None)

    def works(self, peer: PeerId) -> bool:
        """Return whether a peer is linked, has reported work, and is neither idle nor starting."""
        return peer in self.reports and peer not in self._idle and peer not in self.starting

    def reported_steps(self, now: float) -> dict[PeerId, int]:
        """Return the gossip steps of all valid reports."""
        return {peer: report.gossip_step for peer, report in self.reports.items() if report.valid_until > now}

    def skips(self, peer: PeerId, gossip_step: int) -> bool:
        """Return whether a gossip step does not wait for a peer, because that is starting."""
        return peer in self.starting and self._is_under_way(gossip_step)

    def _is_under_way(self, gossip_step: int) -> bool:
        """Return whether the swarm trains already. A peer can be one step ahead by mixing the first local snapshot."""
        if gossip_step > self.first_gossip_step:
            return True
        steps = [(peer, report.gossip_step) for peer, report in self.reports.items()]
        steps += [(peer, feed.newest.round) for peer, feed in self._delivery.feeds.of.items() if feed.newest]
        return any(step > gossip_step + 1 and peer not in self.starting for peer, step in steps)

    # The quorum ------------------------------------------------------------------------------------------------------

    def has_quorum(self, gossip_step: int, now: float) -> bool:
        """Return whether enough of the linked neighbours are fresh. Idle ones do not count, unless all are idle."""
        linked = self._delivery.linked_neighbours()
        if not linked:
            return False
        inbox = self._delivery.inbox
        fresh = [peer for peer in linked if inbox.is_fresh(peer, gossip_step)]
        late = [peer for peer in linked if not inbox.is_fresh(peer, gossip_step)]
        if self.rejected:
            late = self._late(gossip_step)
        if self._idle or self.starting:
            expected = [peer for peer in late if peer not in self._idle or self._coming_until(peer, gossip_step) > now]
            expected = [peer for peer in expected if not self.skips(peer, gossip_step)]
            late = expected if fresh or expected else late
        return self.is_quorum(self._own_rows, fresh, late, self._offered_rows)

    def is_quorum(self, own_rows: float, present: Sequence[PeerId], late: Sequence[PeerId], rows: RowsOf) -> bool:
        """Return whether a gossip step or a hop may end with the snapshots of `present`, without those of `late`."""
        quorum = self._config.quorum
        if len(present) < math.ceil(quorum * (len(present) + len(late))):
            return False
        if not self._config.counts_rows or not quorum or not late:
            return True
        present_rows = own_rows + sum(map(rows, present))
        return present_rows >= quorum * (present_rows + sum(map(rows, late)))

    def _offered_rows(self, peer: PeerId) -> float:
        offer = self._delivery.feeds.of[peer].newest
        return math.inf if offer is None else offer.samples

    # Needed sites ----------------------------------------------------------------------------------------------------

    def lacking(self, gossip_step: int) -> list[PeerId]:
        """Return the needed neighbours whose snapshots a gossip step still waits for."""
        feeds, inbox = self._delivery.feeds, self._delivery.inbox
        needed = (peer for peer in self._delivery.neighbours if peer in feeds.needed)
        late = (peer for peer in needed if not inbox.is_fresh(peer, gossip_step))
        return [peer for peer in late if not feeds.has_taken(peer, gossip_step)]

    def overdue(self, lacking: Sequence[PeerId], now: float) -> Overdue:
        """Return those of these peers that the usual wait would leave out."""
        if now < self.deadline:
            return Overdue()
        coming = self.reported_steps(now).keys() | set(filter(self._delivery.feeds.is_fetching, lacking))
        is_late = now >= self._began_at + self._config.max_wait_s
        return Overdue([peer for peer in lacking if peer not in coming], lacking if is_late else ())

    # The wait of a gossip step ---------------------------------------------------------------------------------------

    def waits_until(self, gossip_step: int, now: float, *, has_slots: bool) -> float:
        """Return how long a gossip step without a quorum stays open after its deadline, unless new reports arrive."""
        coming_by = max((self._coming_until(peer, gossip_step) for peer in self._late(gossip_step)), default=now)
        fetched_by = None if has_slots else self._delivery.feeds.awaited_until()
        return max(min(coming_by, self._began_at + self._config.max_wait_s), fetched_by or now)

    def awaited(self, gossip_step: int, now: float) -> list[PeerId]:
        """Return the neighbours for which a gossip step waits beyond its deadline."""
        if not self._config.max_wait_s or now < self.deadline:
            return []
        return [peer for peer in self._late(gossip_step) if self._coming_until(peer, gossip_step) > now]

    def end(self, gossip_step: int, *, met_quorum: bool) -> None:
        """End a gossip step. Fresh neighbours are no longer idle. Without a quorum, the others become idle."""
        if self._config.max_wait_s:
            idle = (peer for peer in self._late(gossip_step) if peer in self._idle or not met_quorum)
            self._idle = dict.fromkeys(idle, gossip_step)

    def _late(self, gossip_step: int) -> list[PeerId]:
        inbox = self._delivery.inbox
        late = (peer for peer in self._delivery.linked_neighbours() if not inbox.is_fresh(peer, gossip_step))
        return [peer for peer in late if peer not in self.rejected or self.rejected[peer].round < gossip_step]

    def _coming_until(self, peer: PeerId, gossip_step: int) -> float:
        """Return until when a snapshot of `peer` is coming. A neighbour that is far behind must catch up first."""
        oldest = 0 if self._attendance.must_wait_for(peer) else self._config.oldest_to_mix(gossip_step)
        feeds = self._delivery.feeds
        offer = feeds.of[peer].newest
        if feeds.is_fetching(peer) and offer is not None and offer.round >= oldest:
            return math.inf  # the feed has its own timeouts
        report = self.reports.get(peer)
        return report.valid_until if report is not None and report.gossip_step >= oldest else -math.inf

    # The wait of a hop -----------------------------------------------------------------------------------------------

    def sum_offered_by(self, peer: PeerId, gossip_step: int) -> float:
        """Return how long to wait until a source offers its sum. It is -inf if the source is not worth a request."""
        config = self._config
        if peer in self._delivery.feeds.needed and peer in self._delivery.linked:
            return math.inf
        if peer not in self._delivery.linked or peer in self._idle or self.skips(peer, gossip_step):
            return -math.inf
        report = self.reports.get(peer)
        is_behind = report is not None and report.gossip_step < gossip_step - max(1, config.max_age_rounds)
        if is_behind and not self._attendance.must_wait_for(peer):
            return -math.inf  # it has to catch up first
        if not config.max_wait_s:
            return math.inf  # only `hop_ends_at` limits the wait
        return self.deadline if report is None else max(self.deadline, report.valid_until)

    def hop_ends_at(self, hop: int, now: float) -> float:
        """Return the latest end of a hop. Each hop adds a deadline, because its sources may have waited themselves."""
        ends_at = self._began_at + self._config.max_wait_s + (hop + 1) * self._config.deadline_s
        if ends_at > now:
            return ends_at
        return self._delivery.feeds.awaited_until() or now
