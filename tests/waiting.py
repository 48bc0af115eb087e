"""Waiting for what another task, socket or process does: a condition, looked at until it holds."""

from collections.abc import Callable

import psutil
import trio

GUARD_S = 60  # only reached when something hangs
OTHERS_GUARD_S = 600
"""The same for what other processes do: on a busy machine a daemon and its trainer may take a minute to start."""


async def until(condition: Callable[[], object], *, within_s: float = GUARD_S, every_s: float = 0.002) -> None:
    """Return when the condition holds; `TooSlowError` after `within_s`. There is no event: it happens elsewhere."""
    with trio.fail_after(within_s):
        while not condition():  # noqa: ASYNC110  # as said
            await trio.sleep(every_s)


def is_alive(pid: int) -> bool:
    """Say whether a process runs. One that has ended and that nobody has asked for its exit status does not."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
