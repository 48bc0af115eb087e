"""The disturbances of a swarm of real daemons. They hit the last site, or all."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from benchmarks.gallery.disturbed.pacing import Pacing
from benchmarks.gallery.site import Site
from netsim.local_swarm import LocalDaemon, LocalSwarm, SwarmError, log_events

EPOCHS = 30
FIRST, SECOND = EPOCHS // 3, 2 * EPOCHS // 3
MID_EPOCH = FIRST + 0.5
LOOK_S, MAX_WAIT_S = 0.5, 300.0
NEWS_S = 2.0  # for a signal to reach the script, or for the posts to reach a site


def until(is_reached: Callable[[], object], what: str) -> None:
    """Wait for a condition. Raises `SwarmError` after `MAX_WAIT_S`."""
    deadline = time.monotonic() + MAX_WAIT_S
    while not is_reached():
        if time.monotonic() > deadline:
            raise SwarmError(f"waited {MAX_WAIT_S:.0f} s for {what}")
        time.sleep(LOOK_S)


class Events:
    """Each public method starts the swarm, and returns after its disturbance.

    These epochs are far shorter than the start of a process. So the others are held until a site has reconnected.
    """

    def __init__(self, swarm: LocalSwarm, sites: Sequence[Site]) -> None:
        self._swarm, self._last = swarm, swarm.daemons[-1]
        self._pacings = [Pacing(site) for site in sites]

    def none(self) -> None:
        self._swarm.start()

    def late_join(self) -> None:
        self._hold(last=0, others=FIRST)
        self._swarm.daemons.pop()
        try:
            self._swarm.tell(self._last, (self._swarm.start(),))
        finally:
            self._swarm.daemons.append(self._last)
        self._until_others_are_held()
        self._last.start()
        self._continue(num_starts=1)

    def outage(self) -> None:
        self._run_until(last=FIRST, others=SECOND)
        self._stop([self._last])
        self._until_others_are_held()
        self._last.start()
        self._continue(num_starts=2)

    def freeze(self) -> None:
        self._run_until(last=FIRST, others=SECOND)
        self._last.freeze()
        try:
            self._until_others_are_held()
        finally:
            self._last.thaw()
        self._continue(num_starts=1)

    def kill(self) -> None:
        self._run_until(last=MID_EPOCH, others=MID_EPOCH)
        if (status := self._last.status()) is None or not status.trainer.pid:
            raise SwarmError("the last site has no script to kill")
        self._last.signal_trainer(status.trainer.pid, signal.SIGKILL)
        self._continue(num_starts=2)

    def restart(self) -> None:
        self._run_until(last=MID_EPOCH, others=MID_EPOCH)
        self._stop(self._swarm.daemons)
        self._swarm.start()
        until(lambda: all(pacing.is_held for pacing in self._pacings), "the restarted scripts")
        self._continue(num_starts=2)

    def _hold(self, last: float, others: float) -> None:
        for pacing in self._pacings:
            pacing.hold_at(last if pacing is self._pacings[-1] else others)

    def _run_until(self, last: float, others: float) -> None:
        self._hold(last, others)
        self._swarm.start()
        until(lambda: self._pacings[-1].is_held, f"epoch {last} at the last site")

    def _until_others_are_held(self) -> None:
        until(lambda: any(pacing.is_held for pacing in self._pacings[:-1]), "the other sites' epochs")

    def _stop(self, daemons: Sequence[LocalDaemon]) -> None:
        """Stop them as Ctrl-C does. Their next scripts are held at the first step."""
        for daemon in daemons:
            daemon.ask_to_stop()
        time.sleep(NEWS_S)
        for daemon in daemons:
            self._pacings[daemon.index].release()
        until(lambda: not any(daemon.is_running for daemon in daemons), "the stop")
        for daemon in daemons:
            self._pacings[daemon.index].hold_at(0)

    def _continue(self, num_starts: int) -> None:
        daemons = self._swarm.daemons
        until(lambda: len(list(log_events(self._last.log_path, ("trainer_ready",)))) >= num_starts, "the last script")
        until(lambda: all((seen := one.status()) and seen.num_members == len(daemons) for one in daemons), "members")
        time.sleep(NEWS_S)
        for pacing in self._pacings:
            pacing.release()


class Disturbance(NamedTuple):
    """An event, and the epochs that the last site misses by it. With `stops`, its loop ends before them."""

    play: Callable[[Events], None]
    missed: range = range(0)
    num_seeds: int = 1
    stops: bool = False
    start_members: int = 3
    num_kills: int = 0


DISTURBANCES = {
    "none": Disturbance(Events.none, num_seeds=3),
    "late-join": Disturbance(Events.late_join, range(FIRST), start_members=2),
    "outage": Disturbance(Events.outage, range(FIRST, SECOND), num_seeds=3),
    "freeze": Disturbance(Events.freeze, range(FIRST, SECOND)),
    "kill": Disturbance(Events.kill, num_kills=1),
    "early-stop": Disturbance(Events.none, range(FIRST, EPOCHS), num_seeds=3, stops=True),
    "restart": Disturbance(Events.restart),
}
