"""Repeats the steps of versions, and reports one that keeps failing because of the local disk or store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import structlog
import trio

from peer.core.timers import Backoff, UniformSource
from peer.errors import NetError, StateError, StoreError, TrainerError
from peer.status.notices import Notices

RETRY = Backoff(base_s=0.5, cap_s=60.0)
QUIET_FAILURES = 3  # the store may be full only until a transfer ends
TOPIC = "versions-stuck"

log = structlog.get_logger()


class Retries:
    """Runs all steps of one device."""

    def __init__(self, notices: Notices, rng: UniformSource) -> None:
        self._notices = notices
        self._rng = rng
        self._stuck: set[object] = set()

    async def repeat(self, step: Callable[[], Awaitable[object]], pause: Callable[[], Awaitable[None]]) -> None:
        """Call `step` until cancelled. `pause` follows it unless it returns true, and a backoff if it fails."""
        while True:
            try:
                has_more = await self.until_done(step)
            finally:
                self._stuck.discard(step)
                if not self._stuck:
                    self._notices.end(TOPIC)
            if has_more:
                await trio.lowlevel.checkpoint()
            else:
                await pause()

    async def until_done(self, step: Callable[[], Awaitable[object]]) -> object:
        """Call `step` until it succeeds, and return its result."""
        failures = 0
        while True:
            try:
                return await step()
            except (NetError, StateError, StoreError, TrainerError) as error:
                if failures & (failures - 1) == 0:  # ever more rarely
                    log.info("version_step_failed", error=str(error))
                if isinstance(error, StoreError) and failures >= QUIET_FAILURES and step not in self._stuck:
                    self._stuck.add(step)
                    self._notices.say(TOPIC, f"This device cannot store the files of a version: {error}.")
            await trio.sleep(RETRY.delay(failures, self._rng))
            failures += 1
