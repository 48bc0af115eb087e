"""Ends the processes that a demo leaves behind, even if the demo is killed.

A daemon cannot do that alone. A script notices its daemon's death only after `join`, and its children may outlive it.
So a watchdog process notes the sessions of the demo's descendants, and kills their members when its input closes.
"""

import contextlib
import ctypes
import os
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

import psutil

LOOK_S = 0.25
END_S = 5.0  # SIGKILL is immediate, except in a system call that hangs
_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


@contextlib.contextmanager
def ending_leftovers() -> Iterator[None]:
    """At the block's end, kill this process's descendants in other sessions, and the orphans of these sessions."""
    command = [sys.executable, "-P", __file__, str(os.getpid()), str(os.getsid(0))]
    _adopt_orphans(adopts=True)  # otherwise a script that fails between two looks would leave unknown children
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True):  # noqa: S603  our own command
            yield
    finally:
        _adopt_orphans(adopts=False)


def _adopt_orphans(*, adopts: bool) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(adopts))


class _Entry(NamedTuple):
    process: psutil.Process
    parent: int
    session: int


def _living(since_s: float) -> Iterator[_Entry]:
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process.create_time() >= since_s and process.status() != psutil.STATUS_ZOMBIE:
                yield _Entry(process, process.ppid(), os.getsid(process.pid))


def _family(demo: int, sessions: set[int], spared: set[int], since_s: float = 0.0) -> list[_Entry]:
    """Return the members of `sessions`, and of all sessions that they or the process `demo` have started.

    Processes from before the Unix time `since_s` are skipped, which keeps frequent looks cheap.
    """
    entries = [entry for entry in _living(since_s) if entry.session not in spared]
    family: list[_Entry] = []
    while True:
        parents = {demo, *(entry.process.pid for entry in family)}
        sessions = sessions | {entry.session for entry in entries if entry.parent in parents}
        before, family = family, [entry for entry in entries if entry.session in sessions]
        if family == before:
            return family


def _watch(demo: int, demo_session: int) -> None:
    spared = {demo_session, os.getsid(0)}
    sessions: set[int] = set()
    since_s = psutil.Process().create_time()
    while not select.select([sys.stdin], [], [], LOOK_S)[0]:
        family = _family(demo, sessions, spared, since_s)
        sessions = {entry.session for entry in family}  # an empty one's number may be reused
    deadline = time.monotonic() + END_S
    while (family := _family(demo, sessions, spared)) and time.monotonic() < deadline:
        sessions = {entry.session for entry in family}
        for entry in family:
            with contextlib.suppress(psutil.Error):
                entry.process.kill()
        time.sleep(LOOK_S / 10)


if __name__ == "__main__":
    _watch(*map(int, sys.argv[1:]))
