"""Follows the waits of a run for its missing sites, and cuts them short.

all loops wait ─▶ an event at a later epoch, round or share brings a site back ─▶ it happens now
                  a later second or a session of churn may bring one back     ─▶ the loops keep waiting
                  no site returns                                             ─▶ the wait expires now

With `rounds.needs = "none"`, no loop waits here. An isolated site then waits `rounds.deadline_s` in each round, as a
real one does, so a lower deadline shortens such a rehearsal.
"""

import contextlib
from collections.abc import Sequence

from msgspec.structs import replace

from netsim.emulation.rehearsal.progress import ProgressTimeline, time_of
from netsim.emulation.rehearsal.results import Waits
from netsim.emulation.rehearsal.site import RehearsedSite
from netsim.emulation.rehearsal.stage import ScriptWorld
from netsim.standstill import Standstill, waits_for_site
from peer.control.calls import CONTINUE
from peer.control.client import NoAnswerError, RequestRefusedError, http_post


class ShortWaits:
    """The waits of `sites`, which the events of `timeline` can end."""

    def __init__(self, sites: Sequence[RehearsedSite], stage: ScriptWorld, timeline: ProgressTimeline) -> None:
        self._sites = sites
        self._stage = stage
        self._timeline = timeline
        self._standstill = Standstill()
        self._waits = Waits()
        self._counted_s = 0.0  # each earlier moment was counted, or was no wait
        self._num_steps = 0

    @property
    def result(self) -> Waits:
        has_expired = any(site.script.has_wait_ended for site in self._sites)
        return replace(self._waits, seconds=round(self._waits.seconds, 1), has_expired=has_expired)

    def update(self, now_s: float, *, awaits_return: bool) -> None:
        """Count the time of a wait, and end one that has lasted. `awaits_return`: the clock may bring a site back."""
        online = [site for site in self._sites if site.is_online]
        waiting = [site for site in online if waits_for_site(site.device.status)]
        self._count(waiting, now_s)
        statuses = [site.device.status if self._sees_its_side(site) else None for site in online]
        if not (self._standstill.has_lasted(statuses, now_s) and self._stage.is_disturbed):
            return
        if (entry := self._timeline.return_early(self._stage.faults)) is not None:
            early = f"The event {entry.event.name} came at {now_s:.0f} s, before {time_of(entry)}."
            self._waits = replace(self._waits, early_returns=(*self._waits.early_returns, early))
        elif not awaits_return:
            for site in waiting:
                _end_wait(site)

    def _count(self, waiting: Sequence[RehearsedSite], now_s: float) -> None:
        """A wait counts from the last step, because a daemon reports a cut only some seconds later."""
        num_steps = sum(site.progress.num_steps for site in self._sites)
        if waiting:
            names = tuple(site.name for site in self._sites if site in waiting or site.name in self._waits.sites)
            self._waits = replace(self._waits, sites=names, seconds=self._waits.seconds + now_s - self._counted_s)
        if waiting or num_steps != self._num_steps or not any(site.is_ready for site in self._sites):
            self._counted_s, self._num_steps = now_s, num_steps

    def _sees_its_side(self, site: RehearsedSite) -> bool:
        """A site that has returned needs some seconds to connect, and the wait for it must not expire meanwhile."""
        status = site.device.status
        return status is not None and status.num_members >= len(self._stage.reached_from(site.device.index))


def _end_wait(site: RehearsedSite) -> None:
    """Do as `murmuration continue`, which has the effect of an expiry. Another site's call may have ended the wait."""
    with contextlib.suppress(RequestRefusedError, NoAnswerError):
        http_post(site.device.daemon.folder / "control.sock", CONTINUE.path, b"{}")
