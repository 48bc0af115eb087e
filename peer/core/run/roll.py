"""The *roll*: the rounds in which each site was online, was mixed and had steps, as one device has seen them.

One call before each mix updates it. All else is a query:

    absence      when has a site left, and when was it mixed again?
    last_return  when has a fifth of the rows come back?
    gap          which sites have trained before, and lack in the newest rounds?
    lacks_site   may the score of a model be too good, because it lacks a site?

A column lists two kinds of rounds for each site, alternately: when the site has entered it, and when it has left.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Set
from enum import StrEnum
from itertools import pairwise
from typing import NamedTuple

import msgspec

from peer.core.messages import Count, PeerId
from peer.core.run.stages import StepCounts

FIFTH = 0.2 - 1e-9  # of all rows; five equal sites must each have it, in spite of rounding
TOGETHER = 5  # rounds; the links to another side come up one by one
RELEARNING = 25  # rounds; a running mean of eight then has under 4 % of the models without a site
MAX_CHANGES = 32  # of one site in one column; the number is even

ShareOf = Callable[[Set[PeerId]], float]
"""Returns the share of some sites in all rows."""


class Column(StrEnum):
    """The facts that the roll records for each site and round."""

    ONLINE = "online"
    LINKED = "linked"  # a neighbour leaves it with its link, long before the members declare it offline
    MIXED = "mixed"
    TRAINED = "trained"  # the mix has had new steps of the site


class SavedRoll(msgspec.Struct, frozen=True, array_like=True):
    """A roll up to `round`."""

    round: Count = 0
    changes: dict[Column, dict[PeerId, tuple[Count, ...]]] = {}


class MixSites(NamedTuple):
    """The sites of one mix, with the local one. A device that catches up passes several `rounds` in it."""

    own_id: PeerId
    rounds: range
    online: Set[PeerId]
    mixed: Set[PeerId]
    unlinked: Set[PeerId] = frozenset()  # neighbours


class Absence(NamedTuple):
    """The mixes have lacked a site from the round `first` on. The one of the round `end` has had it again."""

    first: int
    end: int | None
    is_new: bool = False  # no mix has had it before


class Gap(NamedTuple):
    """Rounds that have lacked the steps of sites that had trained. Each later round with all makes up for one."""

    length: int = 0
    missing: Set[PeerId] = frozenset()  # in the newest such round


class Roll:
    """Continues a `saved` record."""

    def __init__(self, saved: SavedRoll = SavedRoll()) -> None:  # noqa: B008  # frozen
        self.round = saved.round  # of the newest mix
        self.num_passed = 0  # the rounds of that mix; 0 before the first one
        self.steps = StepCounts[PeerId]()  # the caller notes those of a mix before the mix
        self._changes = {column: dict(saved.changes.get(column, {})) for column in Column}
        self._expected: dict[PeerId, int] = {}  # the round since which each site is known
        self._starters: Set[PeerId] = frozenset()

    @property
    def saved(self) -> SavedRoll:
        return SavedRoll(self.round, {column: dict(sites) for column, sites in self._changes.items()})

    def note_start(self, online: Set[PeerId]) -> None:
        """Record the sites with which the first round begins. A cut may hide them before its mix."""
        self._starters = online

    def note_mix(self, mix: MixSites) -> None:
        """Record the next mix. It replaces earlier ones of its round, and those that a crash has undone."""
        if mix.rounds.start <= self.round:
            self._forget_from(mix.rounds.start)
        round, mixed = mix.rounds[-1], mix.mixed & mix.online
        if len(mix.rounds) > 1:
            mixed -= {mix.own_id}
            for column in (Column.MIXED, Column.TRAINED):
                self._enter(column, self.sites_in(column) - {mix.own_id}, mix.rounds.start)
        self._enter(Column.ONLINE, mix.online, round)
        self._enter(Column.LINKED, (self.sites_in(Column.LINKED) | mix.online) - mix.unlinked, round)
        self._enter(Column.MIXED, mixed, round)
        self._enter(Column.TRAINED, self._trainers(mixed, round), round)
        self.round, self.num_passed = round, len(mix.rounds)

    def note_members(self, sites: Iterable[PeerId], gone: Iterable[PeerId]) -> None:
        """Record the `sites` that have data, online or not. Forget those that are banned or have left."""
        if self.num_passed:
            self._expected = {site: self._expected.get(site, self.round) for site in sites}
        for site in gone:
            for column in self._changes.values():
                column.pop(site, None)

    def sites_in(self, column: Column, round: float = math.inf) -> set[PeerId]:
        """Return the sites that were in a column in `round`, by default in the newest mix."""
        return {site for site, changes in self._changes[column].items() if bisect_right(changes, round) % 2}

    def mixed_sites(self) -> set[PeerId]:
        """Return the sites that any mix has had."""
        return set(self._changes[Column.MIXED])

    # Steps ------------------------------------------------------------------------------------------------------------

    def _trainers(self, present: Set[PeerId], round: int) -> Set[PeerId]:
        """A distant site sends no manifest. It counts as training while a near one does."""
        near = present & self.steps.sites
        trainers = {site for site in near if self._has_steps(site, round)}
        return trainers | (present - near) if trainers else set()

    def _has_steps(self, site: PeerId, round: int) -> bool:
        """Steps count only if the site has taken them since its return, because it may have finished alone."""
        if (trains := self.steps.trains(site, until=round)) is not None:
            return trains
        match self.steps.until(site, round):
            case [(0, steps)]:
                return steps > 0
            case [*_, (earlier, _), _]:
                return self._changes[Column.MIXED][site][-1] <= earlier
        return len(self._changes[Column.TRAINED].get(site, ())) % 2 == 1

    # Gaps -------------------------------------------------------------------------------------------------------------

    def begins_gap(self, round: int) -> bool:
        """Return whether the model before `round` is the last one that all sites have trained."""
        return self._missing(round - 1) == set() and bool(self._missing(round))

    def gap(self, since: int) -> Gap:
        """Return the part of the gaps from the round `since` on that later rounds have not made up for."""
        changes = {round for rounds in self._changes[Column.TRAINED].values() for round in rounds if round > since}
        gap = Gap()
        for first, stop in pairwise(sorted({since, *changes, max(since, self.round + 1)})):
            if missing := self._missing(first):
                gap = Gap(gap.length + stop - first, missing)
            elif missing is not None:
                gap = Gap(max(0, gap.length - stop + first), gap.missing)
        return gap

    def _missing(self, round: int) -> set[PeerId] | None:
        """Return the sites that had trained, and had no steps in `round`. Return None if no site had any."""
        trainers = self.sites_in(Column.TRAINED, round)
        return self._trained_by(round) - trainers if trainers else None

    def _trained_by(self, round: float) -> set[PeerId]:
        return {site for site, changes in self._changes[Column.TRAINED].items() if changes[0] <= round}

    def lacks_site(self, since: int) -> bool:
        """Return whether a mix from the round `since` on has lacked a newcomer, or a site that had begun to train."""
        firsts = {changes[0] for changes in self._changes[Column.MIXED].values()}
        if len(firsts) > 1 and max(firsts) > since:
            return True
        return any(one.end is None or one.end > since for one in self._absences_of_trainers())

    def relearns_site(self, since: int) -> bool:
        """Return whether a mix from the round `since` on has been `relearning` such a site."""
        missed = (range(one.first, one.end) for one in self._absences_of_trainers() if one.end is not None)
        return any(relearning(rounds).stop > since for rounds in missed)

    def _absences_of_trainers(self) -> list[Absence]:
        absences = self.absences({*self._trained_by(math.inf), *self._starters}, Column.MIXED)
        return [one for site, one in absences.items() if not one.is_new or site in self._starters]

    # Returns ----------------------------------------------------------------------------------------------------------

    def absence(self, site: PeerId, cause: Column) -> Absence | None:
        """Return a site's newest absence from the mixes in which it has left the column `cause`, from that round on."""
        changes, losses = self._changes[Column.MIXED].get(site, ()), self._changes[cause].get(site, ())[1::2]
        for first, end in reversed(list(zip(changes[1::2], (*changes[2::2], None), strict=False))):
            if lost := [round for round in losses if first <= round < (end or math.inf)]:
                return Absence(lost[0], end)
        known_at, mixed_at = self._expected.get(site, math.inf), changes[0] if changes else None
        is_awaited = known_at + 1 < (math.inf if mixed_at is None else mixed_at)
        return Absence(self._expected[site] + 1, mixed_at, is_new=True) if is_awaited else None

    def absences(self, sites: Iterable[PeerId], cause: Column) -> dict[PeerId, Absence]:
        """Return the newest `absence` of each of these sites that has one."""
        return {site: absence for site in sites if (absence := self.absence(site, cause))}

    # Changes ----------------------------------------------------------------------------------------------------------

    def _enter(self, column: Column, sites: Set[PeerId], round: int) -> None:
        changes = self._changes[column]
        for site in sites ^ self.sites_in(column):
            rounds_of_site = (*changes.get(site, ()), round)
            if len(rounds_of_site) > MAX_CHANGES:  # the oldest absence goes, and the site's first round stays
                rounds_of_site = (rounds_of_site[0], *rounds_of_site[3:])
            changes[site] = rounds_of_site

    def _forget_from(self, round: int) -> None:
        for column, sites in self._changes.items():
            kept = ((site, changes[: bisect_left(changes, round)]) for site, changes in sites.items())
            self._changes[column] = {site: changes for site, changes in kept if changes}


def last_return(absences: Mapping[PeerId, Absence], share_of: ShareOf) -> range:
    """Return the rounds that a fifth of the rows has missed before its newest return, or none."""
    missed = {site: range(one.first, one.end) for site, one in absences.items() if one.end is not None}
    for end in sorted({rounds.stop for rounds in missed.values()}, reverse=True):
        together = {site for site, rounds in missed.items() if end - TOGETHER < rounds.stop <= end}
        earlier = {site for site in together if missed[site].stop < end}
        if share_of(earlier) < FIFTH <= share_of(together):
            return range(min(missed[site].start for site in together), end)
    return range(0)


def relearning(missed: range) -> range:
    """Return the rounds in which a model learns the sites again that have `missed` some."""
    return range(missed.stop, missed.stop + min(len(missed), RELEARNING))
