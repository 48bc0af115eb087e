"""Records the epochs in which a script's model has lacked other sites, and judges them for a version."""

import math
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.run.course import MAX_OUTAGES, Course, Outage
from peer.core.run.loops import FAR, is_far
from peer.core.run.position import Position
from peer.core.run.roll import FIFTH
from peer.core.run.stages import PostedLoops

LAST_PART = 1 / 3  # of a run; the model forgets a site that has missed most of it
MINORITY = 0.5 + 1e-9  # a side that lacks more of the rows may be the one that was absent

Span = tuple[float, float]


class OutageWatch:
    """Turns the sites that each round lacks into outages. Sites are marks, with their shares of all rows."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}  # the first epoch that has lacked each site
        self._of_minority: set[int] = set()  # the sites that have lacked while most rows did

    def note_skip(self, epoch: float) -> None:
        """Record that the local loop has skipped to `epoch`. It has not trained those epochs without another site."""
        self._since = dict.fromkeys(self._since, epoch)

    def noted(
        self,
        outages: Iterable[Outage],
        absent: Mapping[int, float],
        ended: Mapping[int, float],
        epoch: float,
        least: float,
    ) -> tuple[Outage, ...]:
        """Return `outages` after a round at `epoch`. A site lacks if it is `absent`, or its loop has `ended`.

        It must lack for more than `least` epochs.
        """
        lacking = {**absent, **ended}
        returned = self._of_minority - absent.keys()
        self._since = {site: min(epoch, self._since.get(site, epoch)) for site in lacking.keys() - returned}
        found = []
        for outage in outages:
            if outage.last is not None or outage.site in self._since:
                found.append(outage)
            elif epoch > outage.first + least:
                found.append(replace(outage, last=epoch, is_of_minority=outage.site in returned))
        is_minority = math.fsum(absent.values()) > MINORITY
        self._of_minority = set(absent) if is_minority else self._of_minority - returned
        lasting = {outage.site for outage in found if outage.last is None}
        new = (site for site, since in sorted(self._since.items()) if site not in lasting and epoch > since + least)
        found += [Outage(site, lacking[site], self._since[site]) for site in new]
        return most_important([self._marked(one) if one.last is None else one for one in found])

    def _marked(self, outage: Outage) -> Outage:
        return replace(outage, is_of_minority=outage.site in self._of_minority)


def waits_ahead(other: Position, own: Position) -> bool:
    """Return whether a loop in lockstep waits far ahead of the local one (`peer.core.lockstep`)."""
    return other.follows and other.follows_rows and is_far(other.steps_for(own.pass_steps) - own.steps, own)


def witnessed(courses: Mapping[PeerId, Course]) -> dict[PeerId, list[Outage]]:
    """Return the outages that count, by the site that reports them.

    The model of a side with most rows has gone on without a minority. So a minority's report counts only if the missing
    site was in a minority too, as when all sites are cut from each other, or if that site is lost.
    """
    reports = [(mark_of(peer), one) for peer, course in courses.items() for one in course.outages]

    def counts(witness: int, outage: Outage) -> bool:
        mirrored = (one for site, one in reports if (site, one.site) == (outage.site, witness))
        meanwhile = [one for one in mirrored if max(outage.first, one.first) < min(_end(outage), _end(one))]
        return any(one.is_of_minority for one in meanwhile) if meanwhile else outage.last is None

    return {
        peer: [one for one in course.outages if not one.is_of_minority or counts(mark_of(peer), one)]
        for peer, course in courses.items()
    }


def _end(outage: Outage) -> float:
    return math.inf if outage.last is None else outage.last


def interruptions(loops: PostedLoops) -> list[Outage]:
    """Return the members' outages, except those that begin at the end of a shorter loop."""
    ends = {mark_of(peer): one for peer, one in loops.positions.items() if loops.is_over(peer)}
    outages = witnessed(loops.courses)
    return [
        outage
        for peer, line in loops.positions.items()
        for outage in outages.get(peer, ())
        if outage.site not in ends
        or is_far(ends[outage.site].steps_for(line.pass_steps) - outage.first * line.epoch_steps, line)
    ]


def most_important(outages: list[Outage]) -> tuple[Outage, ...]:
    """Return those that fit into a post."""
    if len(outages) > MAX_OUTAGES:
        outages.sort(key=lambda one: (one.last is None, one.share * (_end(one) - one.first)))
    return tuple(outages[-MAX_OUTAGES:])


def spans_by_site(outages: Iterable[Outage], length: float, least: float = FAR) -> dict[int, list[Span]]:
    """Return the epochs that each site has lacked by any report, if they exceed the share `least` of all `length`."""
    found: dict[int, list[Span]] = {}
    for outage in sorted(outages, key=lambda one: one.first):
        last = length if outage.last is None else min(outage.last, length)
        spans = found.setdefault(outage.site, [])
        if spans and outage.first <= spans[-1][1]:
            spans[-1] = spans[-1][0], max(spans[-1][1], last)
        else:
            spans.append((outage.first, last))
    return {site: spans for site, spans in found.items() if _covered(spans, 0.0) > least * length}


def are_harmful(outages: Iterable[Outage], length: float) -> bool:
    """Return whether a fifth of the rows has missed most of the run, or most of its last third."""
    outages = list(outages)
    shares = {outage.site: outage.share for outage in outages}
    starts = 0.0, (1 - LAST_PART) * length
    missing = (
        site
        for site, spans in spans_by_site(outages, length).items()
        if any(2 * _covered(spans, start) > length - start for start in starts)
    )
    return math.fsum(shares[site] for site in missing) >= FIFTH


def _covered(spans: Iterable[Span], start: float) -> float:
    return math.fsum(max(0.0, last - max(first, start)) for first, last in spans)
