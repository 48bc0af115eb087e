"""Holds all scripts while sites come back from an outage.

A restart or a reconnection takes longer than many epochs of a small script. Without a hold, an outage that ends at an
epoch would last for the rest of the run.
"""

import math
from collections.abc import Sequence

from netsim.emulation.rehearsal.site import RehearsedSite
from netsim.emulation.rehearsal.stage import ScriptWorld

NEWS_S = 2.0  # for the members' posts, after all links are up
RECONNECTING_S = 120.0


class Hold:
    """The scripts of `sites` wait while it `is_on`."""

    def __init__(self, sites: Sequence[RehearsedSite], stage: ScriptWorld) -> None:
        self.is_on = False
        self.warnings: list[str] = []
        self._sites = sites
        self._stage = stage
        self._began_s: float | None = None
        self._connected_s = math.inf

    def begin(self, now_s: float) -> None:
        self.is_on, self._began_s, self._connected_s = True, now_s, math.inf

    def update(self, now_s: float) -> None:
        """End the hold when all sites are ready and connected. Loading may take any time.

        A loop that skips epochs only at its start restarts after the hold, which then begins again.
        """
        if self._began_s is None:
            return
        online = [site for site in self._sites if site.is_online]
        if any(not site.is_ready and (self.is_on or not self._stage.is_offline(site.name)) for site in online):
            self.begin(now_s)
        elif self.is_on and all(map(self._is_connected, online)):
            self._connected_s = min(self._connected_s, now_s)
            self.is_on = now_s <= self._connected_s + NEWS_S
        elif self.is_on and now_s > self._began_s + RECONNECTING_S:
            self.warnings.append(f"The sites had not reconnected after {RECONNECTING_S:.0f} s, so they trained on.")
            self.is_on = False

    def _is_connected(self, site: RehearsedSite) -> bool:
        status = site.device.status
        if status is None or status.num_members < len(self._stage.reached_from(site.device.index)):
            return False
        return status.num_neighbours_linked == status.num_neighbours
