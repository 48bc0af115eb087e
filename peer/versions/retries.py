"""Repeats the steps of versions, and reports one that keeps failing."""

from collections.abc import Awaitable, Callable

import structlog
import trio

from peer.core.timers import Backoff, UniformSource
from peer.errors import NetError, StateError, StoreError, TrainerError
from peer.status.failures import VERSION_STEP, Activity
from peer.status.notices import Notices

RETRY = Backoff(base_s=0.5, cap_s=30.0)

Step = Callable[[], Awaitable[object]]

log = structlog.get_logger()


class Retries:
    """Runs all steps of one device."""

    def __init__(self, notices: Notices, rng: UniformSource) -> None:
        self._notices = notices
        self._rng = rng

    async def repeat(self, step: Step, pause: Callable[[], Awaitable[None]], activity: Activity = VERSION_STEP) -> None:
        """Call `step` until cancelled. `pause` follows it unless it returns true, and a backoff if it fails."""
        while True:
            if await self.until_done(step, activity):
                await trio.lowlevel.checkpoint()
            else:
                await pause()

    async def until_done(self, step: Step, activity: Activity = VERSION_STEP) -> object:
        """Call `step` until it succeeds, and return its result."""
        failures = 0
        try:
            while True:
                try:
                    return await step()
                except (NetError, StateError, StoreError, TrainerError) as error:
                    if failures & (failures - 1) == 0:  # ever more rarely
                        log.info("version_step_failed", error=str(error))
                    self._notices.fail(activity, error, step)
                await trio.sleep(RETRY.delay(failures, self._rng))
                failures += 1
        finally:
            self._notices.recover(activity, step)
