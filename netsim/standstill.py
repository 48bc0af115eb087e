"""Notices that all loops of a run wait for a missing site. No epoch or round passes then, so none can time an event."""

import math
from collections.abc import Sequence

from peer.status.device import Status
from peer.status.waiting import Wait

STANDSTILL_S = 3.0  # a user sees the wait, and a site that has just connected can answer

FOR_OTHER_LOOPS = (Wait.SLOWER_SCRIPTS, Wait.OTHER_SCRIPTS, Wait.LOST_SITES, Wait.MERGE, Wait.NEWS, Wait.TURN)


class Standstill:
    """Measures how long all loops have waited without a break."""

    def __init__(self) -> None:
        self._since_s = math.inf

    def has_lasted(self, statuses: Sequence[Status | None], now_s: float) -> bool:
        """Return True once for each `STANDSTILL_S` of a standstill. `statuses` are those of the running sites."""
        if not (any(map(waits_for_site, statuses)) and all(map(_stands_still, statuses))):
            self._since_s = math.inf
            return False
        self._since_s = min(self._since_s, now_s)
        if now_s < self._since_s + STANDSTILL_S:
            return False
        self._since_s = math.inf
        return True


def waits_for_site(status: Status | None) -> bool:
    """Return whether this site's loop waits for a site that its run needs."""
    return status is not None and status.wait_reason == Wait.MISSING_SITES


def _stands_still(status: Status | None) -> bool:
    if status is None:
        return False
    return waits_for_site(status) or status.wait_reason in FOR_OTHER_LOOPS or status.state == "done"
