"""Runs one step for each job in the background, and repeats a failed one ever more rarely."""

import math
from collections.abc import Awaitable, Callable

import structlog
import trio

from peer.core.timers import Backoff
from peer.errors import NetError, first_error
from peer.node.device_parts import DeviceParts
from peer.status.failures import QUEUEING

RETRY = Backoff(base_s=1.0, cap_s=60.0)

Work = Callable[[], Awaitable[object]]
"""A step for one job. It is repeated later if it raises an error or returns False."""

log = structlog.get_logger()


class BackgroundWork:
    """The steps of the site `parts`, by the ids of their jobs. It calls `on_end` after each one."""

    def __init__(self, parts: DeviceParts, on_end: Callable[[], None]) -> None:
        self.nursery: trio.Nursery | None = None  # the owner sets this while it runs
        self.working: set[bytes] = set()
        self.retries: dict[bytes, tuple[int, float]] = {}  # the failures of a job's work, and its next try
        self._notices, self._rng = parts.notices, parts.rng
        self._on_end = on_end

    def start(self, job_id: bytes, work: Work) -> None:
        """Start `work`, unless the job has some already, or its next try is not due."""
        assert self.nursery is not None
        _, due_at = self.retries.get(job_id, (0, -math.inf))
        if job_id not in self.working and trio.current_time() >= due_at:
            self.working.add(job_id)
            self.nursery.start_soon(self._do, job_id, work)

    async def _do(self, job_id: bytes, work: Work) -> None:
        try:
            is_done = await work() is not False
        except Exception as group:  # boundary: no job may end the site's daemon
            error, is_done = first_error(group), False
            if isinstance(error, Exception) and not isinstance(error, NetError):  # members are often offline
                log.warning("job_step_failed", job=job_id.hex(), error=str(error))
                self._notices.fail(QUEUEING, error, job_id)
        finally:
            self.working.remove(job_id)
        failures, _ = self.retries.pop(job_id, (0, 0.0))
        if is_done:
            self._notices.recover(QUEUEING, job_id)
        else:
            self.retries[job_id] = (failures + 1, trio.current_time() + RETRY.delay(failures, self._rng))
        self._on_end()
