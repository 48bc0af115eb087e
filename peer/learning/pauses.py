"""Stops training while the user has paused it, or while a condition in `[when]` is not met.

The device then marks itself as not training in its membership record. So the graph leaves it out, and no round waits
for it. The trainer saves and exits. The daemon keeps relaying and keeps the shared state.

Training stops at once. It restarts only after all conditions have been met for `STEADY_S`, because a laptop with a
loose plug would otherwise reload its model again and again. `resume` ends a user's pause at once.

A condition that cannot be checked counts as met, so that a missing service does not stop a device. `status` lists it.

Sources: kernel.org/doc/Documentation/ABI/testing/sysfs-class-power;
networkmanager.dev/docs/api/latest/gdbus-org.freedesktop.NetworkManager.html (Metered: 1 yes, 3 guessed yes);
freedesktop.org/software/systemd/man/org.freedesktop.login1.html (IdleHint, IdleSinceHint).
"""

import datetime
import math
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog
import trio

from peer.config.peer_file import WhenSettings
from peer.core.run.needs import SitePause
from peer.learning.conditions import MachineState, UnmetConditions, check_conditions, read_machine_state
from peer.learning.trainer_supervisor import LearningProgress, TrainerSupervisor
from peer.node.node import Node
from peer.status.waiting import Wait, Waiting
from peer.store.pause import Pause, PauseFile, clock_time

LOOK_S = 15.0
STEADY_S = 180.0
NEXT_CARE_S = 0.5

log = structlog.get_logger()


class TrainingPauses:
    """Decides when this device trains, and stops and restarts the trainer accordingly."""

    def __init__(
        self,
        state: Path,
        when: WhenSettings,
        *,
        look: Callable[[WhenSettings], MachineState] = read_machine_state,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        self._file = PauseFile(state)
        self._when, self._look, self._wall_s = when, look, wall_s
        self._pause = self._file.read()
        self._verdict = UnmetConditions()
        self._unmet_at = -math.inf  # the last time that a condition was not met
        self._changed = trio.Event()
        self._held: TrainerSupervisor | None = None  # set while training is stopped

    @property
    def wait(self) -> Waiting:
        """The thing that training waits for. It is false if this device may train."""
        pause = self._pause
        if pause is not None and (pause.until_s is None or self._wall_s() < pause.until_s):
            end = "(`murmuration resume`)" if pause.until_s is None else f"at {clock_time(pause.until_s)}"
            return Waiting(Wait.PAUSE, end)
        return Waiting(Wait.CONDITION, self._verdict.waits_for) if self._verdict.waits_for else Waiting()

    @property
    def reason(self) -> str:
        """`wait` in words."""
        return self.wait.sentence

    @property
    def unknown(self) -> tuple[str, ...]:
        """The settings in `[when]` that cannot be checked on this device."""
        return self._verdict.unknown

    def set_pause(self, pause: Pause | None) -> None:
        """Start a pause, or end it with None. Raises `StoreError` if that cannot be saved."""
        self._file.write(pause)
        self._pause = pause
        self._news()

    async def run(self, node: Node, supervisor: Callable[[], TrainerSupervisor]) -> None:
        """Stop the trainer whenever there is a reason, until cancelled. `supervisor()` returns the current one."""
        self._held = None  # a site's jobs call this one after the other
        async with trio.open_nursery() as nursery:
            await nursery.start(self.follow_conditions)
            while True:
                if wait := self.wait:
                    log.info("training_held_back", waits_for=wait.sentence)
                    node.announce_training(False)
                    while not await self._hold(supervisor()):  # noqa: ASYNC110  there is no event
                        await trio.sleep(NEXT_CARE_S)  # that supervisor has retired; wait for its successor
                    self._held = None
                    self._news()
                    log.info("training_goes_on")
                    node.announce_training(True)  # only now, or neighbours would wait for the trainer
                    continue
                await self._next_change()

    async def follow_conditions(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep `wait` up to date, until cancelled. Calls `started` after the first check."""
        if self._when == WhenSettings():
            task_status.started()
            return
        await self._poll_once()
        task_status.started()
        while True:
            await trio.sleep(LOOK_S)
            await self._poll_once()

    async def settle(self, supervisor: TrainerSupervisor) -> None:
        """Wait until `supervisor` may be used. During a pause it must be held back first, so that no trainer loads."""
        while self._held is not supervisor and (self._held is not None or self.wait):
            await self._next_change()

    async def _hold(self, supervisor: TrainerSupervisor) -> bool:
        self._held = supervisor
        self._news()
        try:
            return await supervisor.suspend(partial(self._over, supervisor.progress))
        finally:
            supervisor.progress.pause = None

    async def _over(self, progress: LearningProgress) -> None:
        """Wait until the user's pause is over and all conditions have been met for `STEADY_S`."""
        while True:
            steady_at = self._unmet_at + STEADY_S
            if not self.wait and trio.current_time() >= steady_at:
                return
            is_paused = self.wait.reason is Wait.PAUSE
            until_s = self._pause.until_s if self._pause and is_paused else None
            progress.pause = SitePause(int(until_s or 0), has_condition=not is_paused)
            await self._next_change(steady_at if not self.wait else math.inf)

    async def _next_change(self, at_latest: float = math.inf) -> None:
        """Wait for a change, or for the end of the pause."""
        pause, deadline = self._pause, at_latest
        if pause is not None and pause.until_s is not None and (left_s := pause.until_s - self._wall_s()) > 0:
            deadline = min(deadline, trio.current_time() + min(left_s, LOOK_S))  # the clock may be set meanwhile
        with trio.move_on_at(deadline):
            await self._changed.wait()

    async def _poll_once(self) -> None:
        seen = await trio.to_thread.run_sync(self._look, self._when)
        now = datetime.datetime.fromtimestamp(self._wall_s()).astimezone()
        verdict = check_conditions(self._when, seen, now)
        if verdict.waits_for:
            self._unmet_at = trio.current_time()
        if verdict != self._verdict:
            self._verdict = verdict
            self._news()

    def _news(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
