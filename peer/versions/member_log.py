"""Records joins, outages and new data in the ledger, for the report's learning curve and for versions."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence

import trio

from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.run.course import Outage
from peer.core.run.outages import OutageWatch
from peer.core.run.roll import Absence, Column, Roll
from peer.core.versions.posts import SiteState
from peer.core.versions.survey import Survey
from peer.versions.files import VersionFiles
from peer.versions.ledger import MAX_EVENTS, EventKind, MemberEvent, Partner, Partners

MIN_MISSED = 3  # rounds; a new link may need a moment
MEETING_S = 30.0  # after a start, a member that this device has not met yet does not count as offline


class MemberLog:
    """Compares each survey with the events in the ledger."""

    def __init__(self, files: VersionFiles, own_id: PeerId) -> None:
        self._files = files
        self._own_id = own_id
        self._started_at = trio.current_time()
        self._data: dict[PeerId, SiteState] = {}  # of the members that were online since the start

    async def note(self, survey: Survey, round: int, roll: Roll) -> None:
        """Save the changes since the last call. Raises `StoreError`."""
        saved, absences = self._files.ledger.events, _long_absences(roll, survey.sites)
        events = _without_early_returns(saved, absences)
        newest = {event.peer: event for event in events}
        found = [
            MemberEvent(int(time.time()), since, peer, kind)
            for peer in survey.sites
            for since, kind in self._changes(survey, peer, round, newest.get(peer), absences.get(peer))
        ]
        self._data |= survey.training
        if found or len(events) < len(saved):
            await self._files.update_ledger(events=(*events, *found)[-MAX_EVENTS:])

    async def note_partners(self, survey: Survey) -> None:
        """Save the sites that have trained with this device since the newest version. Raises `StoreError`."""
        known = self._files.ledger.partners
        sites = known.sites if known.era == survey.log.era else {}
        found = {
            peer: Partner(survey.posts[peer].name, site.rows)
            for peer, site in survey.training.items()
            if site.has_contributed and peer not in sites
        }
        if found:
            await self._files.update_ledger(partners=Partners(survey.log.era, sites | found))

    def _changes(
        self, survey: Survey, peer: PeerId, round: int, newest: MemberEvent | None, absence: Absence | None
    ) -> Iterator[tuple[int, EventKind]]:
        """Yield a member's new events with their rounds. An absence shows an outage sooner than the survey does."""
        kind = None if newest is None else newest.kind
        if newest is not None and absence is not None and _reaches(absence, newest.round):
            if kind != "offline":
                kind = "offline"
                yield max(absence.first, newest.round), kind
            if absence.end is None:
                return
            round = absence.end
        if change := self._change(survey, peer, kind):
            yield round, change

    def _change(self, survey: Survey, peer: PeerId, newest: EventKind | None) -> EventKind | None:
        site = survey.training.get(peer)
        if site is None:
            is_missed = peer in self._data or trio.current_time() >= self._started_at + MEETING_S
            return "offline" if is_missed and newest not in (None, "offline") else None
        if newest is None:
            return "joined"
        if newest == "offline":
            return "online"
        if peer == self._own_id and peer not in self._data:
            return "restart"
        before = self._data.get(peer, site)
        return "new data" if before.data != site.data and before.objections == site.objections else None


def outages_in(events: Sequence[MemberEvent], shares: Mapping[PeerId, float], rounds: range) -> tuple[Outage, ...]:
    """Return the outages of the sites with `shares` in these `rounds`, counted from the first one."""
    watch = OutageWatch()
    outages: tuple[Outage, ...] = ()
    absent: dict[int, float] = {}
    for event in sorted(events, key=lambda event: event.round):
        if event.peer in shares:
            at, site = min(max(0, event.round - rounds.start), len(rounds)), mark_of(event.peer)
            outages = watch.noted(outages, absent, {}, at, MIN_MISSED)
            absent.pop(site, None)
            absent |= {site: shares[event.peer]} if event.kind == "offline" else {}
            outages = watch.noted(outages, absent, {}, at, MIN_MISSED)
    return watch.noted(outages, absent, {}, len(rounds), MIN_MISSED)


def _long_absences(roll: Roll, sites: Iterable[PeerId]) -> dict[PeerId, Absence]:
    """Short rounds pass by the dozen before the members declare a site offline. So these begin with its link's end."""
    found = {site: one for site, one in roll.absences(sites, Column.LINKED).items() if not one.is_new}
    return {site: one for site, one in found.items() if (one.end or roll.round + 1) - one.first >= MIN_MISSED}


def _reaches(absence: Absence, round: int) -> bool:
    return absence.end is None or round < absence.end


def _without_early_returns(events: Sequence[MemberEvent], absences: Mapping[PeerId, Absence]) -> list[MemberEvent]:
    """Drop a member's return if its absence has gone on. A daemon reconnects before its trainer sends a model."""
    kept = list(events)
    newest = {event.peer: event for event in events}
    for peer, event in newest.items():
        absence = absences.get(peer)
        is_within = absence is not None and absence.first < event.round and _reaches(absence, event.round)
        if event.kind == "online" and is_within:
            kept.remove(event)
    return kept
