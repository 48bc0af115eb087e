"""A swarm of real daemons from its start until all have done all rounds."""

import signal
import time
from collections.abc import Callable, Sequence

from netsim.local_swarm import LocalDaemon, LocalSwarm
from peer.cli.terminal import EXIT_INTERRUPTED
from tests.waiting import OTHERS_GUARD_S


def run_to_the_end(swarm: LocalSwarm) -> None:
    """Start the daemons, and return when all are done; they go on serving."""
    swarm.start()
    until_done(swarm.daemons, swarm)
    for daemon in swarm.daemons:
        status = daemon.status()
        assert status is not None
        assert status.round == swarm.swarm.rounds.total


def is_done(daemon: LocalDaemon) -> bool:
    """Say whether a daemon has done all its rounds."""
    status = daemon.status()
    return status is not None and status.state == "done"


def until_done(daemons: Sequence[LocalDaemon], swarm: LocalSwarm) -> None:
    """Wait until these daemons have done all rounds. It asks seldom, because each status costs processor time."""
    until(lambda: all(map(is_done, daemons)), swarm, every_s=0.4)


def until(condition: Callable[[], object], swarm: LocalSwarm, *, every_s: float = 0.05) -> None:
    """Wait for something that other processes do; fail if one of them has ended by itself with an error."""
    deadline = time.monotonic() + OTHERS_GUARD_S
    while not condition():
        for daemon in swarm.daemons:
            assert not has_failed(daemon), f"exit code {daemon.process.returncode}:\n{daemon.log_tail(50)}"
        assert time.monotonic() < deadline, "\n".join(daemon.log_tail(10) for daemon in swarm.daemons)
        time.sleep(every_s)


def has_failed(daemon: LocalDaemon) -> bool:
    """Say whether a daemon has ended with an error. One that a test has killed or stopped has not."""
    return daemon.process is not None and daemon.process.poll() not in (None, 0, EXIT_INTERRUPTED, -signal.SIGKILL)
