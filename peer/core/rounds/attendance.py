"""Records whose work the local model contains, and decides how a device catches up with peers in a later round.

A device's *side* is itself and its *mates*: the sites that its newest mix has had. A round's number does not show whose
work a model contains, so the sides decide:

    this device                                        its model                        its number
    was stopped                                        is dropped                       is the latest one
    was stopped with others, and they have more rows   stays, and both mix by rows      is the latest one
    has trained apart from a side with more rows       is dropped                       is the latest one
    has trained apart from any other side              stays, and both mix by rows      is the latest one
    is only slower than most of its neighbours         is dropped, with one exception   is their median
    is slower than a few of them                       stays                            stays, or is the latest one

`_behind_mates` has that exception. A device that keeps its model takes no number if rounds are limited, because it
would lose those rounds. It then leaves the other side's models out, until it has reached their round.

Links come up one by one, so a device announces its side to each stranger (`Side`). It also passes on the side whose
number it has taken, so that its mates decide alike.
"""

from collections.abc import Callable, Collection, Mapping, Set
from statistics import median_low
from typing import NamedTuple

from peer.core.messages import MAX_MISSING, PeerId, Side
from peer.core.rounds.snapshots import MAX_CATCH_UP_STEP, ExchangeConfig

Lead = Callable[[Set[PeerId], Set[PeerId]], float]
"""Returns by how much the first sites count more than this device and the second ones."""


Members = Callable[[], Set[PeerId] | None]
"""Returns the other online sites, or None if the caller knows only the neighbours."""


def lead_in_sites(others: Set[PeerId], mates: Set[PeerId]) -> float:
    """The `Lead` if all sites count the same."""
    return len(others) - len(mates) - 1


def _side(gossip_step: int, sites: Set[PeerId]) -> Side:
    return Side(gossip_step, tuple(sorted(sites)[:MAX_MISSING]))


class CatchUp(NamedTuple):
    """A device continues at the others' `gossip_step`."""

    gossip_step: int
    keeps_model: bool = False
    mates: frozenset[PeerId] | None = None  # that are behind for the same reason; None: the device is only slow
    others: frozenset[PeerId] = frozenset()  # the side that is ahead


class Attendance:
    """The record of one core. Others may read its public attributes."""

    def __init__(self, config: ExchangeConfig, lead: Lead, first_step: int) -> None:
        self.mates: set[PeerId] = set()
        self.late: set[PeerId] = set()  # the last mix has waited for them in vain, and has taken their older models
        self.has_mixed = False  # since the trainer's start
        self.has_kept_pace = False  # the last mix has needed no catching up
        self.left_out: set[PeerId] = set()  # peers of another side, whose round this device has yet to reach
        self.last_catch_up: CatchUp | None = None
        self._config = config
        self._lead = lead
        self._first_step = first_step  # of the local trainer
        self._met: set[PeerId] = set()  # since then
        self._mixed: frozenset[PeerId] = frozenset()  # the peers whose models the last mix has had
        self._sides: dict[PeerId, Side] = {}
        self._passed_on: CatchUp | None = None

    def note_mix(self, gossip_step: int, met: Set[PeerId], absent: Set[PeerId], members: Set[PeerId] | None) -> None:
        """Record a mix that had the models of `met`, and lacked those of `absent`.

        Distant `members` become mates only if no neighbour is missing, and no side that is ahead has named them.
        """
        if gossip_step < self._first_step:
            return
        if members is not None:
            ahead = {site for side in self._sides.values() if side.round > gossip_step for site in side.sites}
            self.mates = self.mates & members if absent else set(members) - (ahead - self.mates)
        self._mixed = frozenset(met)
        self.mates = (self.mates | met) - absent
        self._met |= self.mates
        self._sides = {peer: side for peer, side in self._sides.items() if peer not in met or side.round > gossip_step}
        self.has_mixed = True

    def note_restart(self, first_step: int) -> None:
        """Record that the local trainer was stopped, and continues with that gossip step."""
        self._first_step = first_step
        self.mates.clear()
        self._met.clear()
        self.has_mixed = False

    def note_side(self, peer: PeerId, side: Side) -> None:
        """Record an announcement. A distant member may have counted as a mate only because it was online again."""
        self._sides[peer] = side
        strangers = {peer} if peer in side.sites else set(side.sites)  # its own side may wrongly include local mates
        self.mates -= strangers - self._mixed

    def side_for(self, peer: PeerId, own_id: PeerId, gossip_step: int) -> Side | None:
        """Return the announcement for a newly linked peer, or None if that is no stranger."""
        return _side(gossip_step, self.mates | {own_id}) if self.has_mixed and peer not in self.mates else None

    def sides_to_pass_on(self, linked: Set[PeerId], gossip_step: int) -> list[tuple[PeerId, Side]]:
        """Return the announcements for the linked mates, once after each mix that has taken another side's number."""
        last, passed_on = self.last_catch_up, self._passed_on
        self._passed_on = last
        if last is None or last is passed_on or not last.mates or not last.others:
            return []
        side = _side(gossip_step, last.others)
        return [(peer, side) for peer in sorted(last.mates & linked)]

    def link_down(self, peer: PeerId, *, is_neighbour: bool) -> None:
        self._sides.pop(peer, None)
        self.left_out.discard(peer)
        if is_neighbour:
            self.mates.discard(peer)

    def must_wait_for(self, peer: PeerId) -> bool:
        """Return whether a peer is on a side that will not skip rounds for this one, however far behind it is."""
        side = self._sides.get(peer)
        if side is None or not self._config.total_rounds or peer in self.mates:
            return False
        return self._lead(frozenset(side.sites) - self.mates, self.mates) >= 0

    def catch_up(self, own_step: int, steps: Mapping[PeerId, int], in_reach: int) -> CatchUp | None:
        """Return how to catch up with the peers' gossip `steps`, or None to stay. It can mix those up to `in_reach`."""
        self.left_out -= {peer for peer, step in steps.items() if step <= own_step}
        steps = {peer: step for peer, step in steps.items() if peer not in self.left_out}
        ahead = {peer for peer, step in steps.items() if step > in_reach}
        if not ahead:
            return None
        median = min(median_low(steps.values()), MAX_CATCH_UP_STEP)
        by_median = CatchUp(median) if median > in_reach else None
        if not self._config.weighs_sides:
            return by_median
        others, latest = self._side_of(ahead), self._latest(steps.values())
        if by_median and (kept := self._just_kept) and not kept.others.isdisjoint(ahead):
            return CatchUp(latest, True, kept.mates)  # only once, because this device may be slow too
        if latest <= self._config.newest_to_mix(own_step):
            return by_median
        if not others:
            return self._behind_mates(steps.keys() - ahead, ahead, latest, by_median)
        was_stopped = own_step <= self._config.newest_to_mix(self._first_step) and self._met.isdisjoint(others)
        mates = self._stopped_with(own_step, steps, others) if was_stopped else frozenset(self.mates)
        lead = self._lead(others, mates)
        if lead > 0 or (was_stopped and (lead == 0 or not mates)):
            return CatchUp(latest, False, mates, others)
        if self._config.total_rounds:
            self.left_out |= ahead - self.mates
            return None
        return CatchUp(latest, True, mates, others)

    @property
    def _just_kept(self) -> CatchUp | None:
        """The last mix, if it has kept the model. The other side may begin its next round before it has that model."""
        last = self.last_catch_up
        return last if last is not None and last.keeps_model and not self.has_kept_pace else None

    def _behind_mates(
        self, near: Set[PeerId], ahead: Set[PeerId], latest: int, by_median: CatchUp | None
    ) -> CatchUp | None:
        """Return how to catch up with peers that the last mix has had.

        A cut may end before its links close, and within one round of this device. So the rows decide here too, unless
        the device has had to catch up in its last mix as well.
        """
        if self._config.total_rounds:
            return by_median
        followers = {peer for peer in ahead if peer in self._sides and peer not in self._sides[peer].sites}
        others = frozenset(ahead - followers)
        has_most = self.has_kept_pace and self._lead(others, near | followers) <= 0
        keeps_model = self._config.waits_for_all if by_median is None else has_most
        return CatchUp(latest, True, frozenset(self.mates - others), others) if keeps_model else by_median

    def _stopped_with(self, own_step: int, steps: Mapping[PeerId, int], others: Set[PeerId]) -> frozenset[PeerId]:
        """Return the peers that resume from the same rounds as this device. A newcomer has none."""
        near = range(self._config.oldest_to_mix(own_step), self._config.newest_to_mix(own_step) + 1)
        return frozenset(peer for peer, step in steps.items() if self._first_step and step in near) - others

    def _side_of(self, ahead: Set[PeerId]) -> frozenset[PeerId]:
        """Return the strangers behind the number of those peers."""
        announced = (site for peer in ahead if peer in self._sides for site in self._sides[peer].sites)
        return frozenset(announced).union(ahead) - self.mates

    def _latest(self, steps: Collection[int]) -> int:
        """Return the highest gossip step, or one that over a third of the sites have reached if some may lie."""
        config = self._config
        trusts_each = not config.is_robust or (config.waits_for_all and not config.total_rounds)
        num_doubted = 0 if trusts_each else (len(steps) + 1) // 3  # this device is a site too
        return min(sorted(steps, reverse=True)[num_doubted], MAX_CATCH_UP_STEP)
