"""Finds and ends all processes of a command, also after their parents or their owner have been killed.

Each process inherits a *mark* in its environment. The mark names the owner's folder and one start of the command.
So no stored pid is needed, and a reused pid is never hit.

    the owner ends the command    `ProcessFamily.close`
    the owner is killed           the *guard*, a shell that waits on a pipe, runs this file
    the guard is killed too       `end_families`, before the next start in that folder

A process escapes only if it has neither the mark nor a living ancestor with the mark.
So `env -u MURMURATION_OWNER PROGRAM &` outlasts a script, but only if that script ends by itself.
Processes on other machines are not found.

The guard runs this file by its path, so the file imports nothing of Murmuration.
"""

import contextlib
import os
import secrets
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import psutil

VARIABLE = "MURMURATION_OWNER"
_GUARD = ("/bin/sh", "-c", 'read -r _; exec "$@"', "sh", sys.executable, "-P", __file__)


class ProcessFamily:
    """The processes that get `variables`. It first ends the earlier families of `folder`. Raises `OSError`."""

    def __init__(self, folder: Path) -> None:
        folder.parent.mkdir(parents=True, exist_ok=True)
        end_families([folder])
        self._mark = _prefix_of(folder) + secrets.token_hex(8)
        self.variables = {VARIABLE: self._mark, "SPT_NOENV": "1"}  # otherwise setproctitle overwrites the environment
        self._guard = subprocess.Popen(  # noqa: S603  # our program
            [*_GUARD, self._mark],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def processes(self) -> set[psutil.Process]:
        """Return those on this machine. The processes of a batch queue are among them, but are not our descendants."""
        return _marked((self._mark,))

    def kill(self) -> None:
        _kill((self._mark,))

    def close(self) -> None:
        """Kill the processes and their guard."""
        self.kill()
        with self._guard:
            self._guard.kill()


def end_families(folders: Collection[Path]) -> None:
    """Kill the processes that were started for these folders. The caller must be their only owner."""
    prefixes = tuple(_prefix_of(folder) for folder in folders if folder.parent.exists())
    if prefixes:
        _kill(prefixes)


def _prefix_of(folder: Path) -> str:
    """The parent's inode stays if a device is moved. It also differs between containers that have equal paths."""
    parent = folder.parent.stat()
    return f"{parent.st_dev}/{parent.st_ino}/{folder.name}/"


def _marked(prefixes: tuple[str, ...]) -> set[psutil.Process]:
    """Return the processes whose mark has one of the `prefixes`, and their descendants."""
    found: set[psutil.Process] = set()
    with contextlib.suppress(FileNotFoundError):  # there is no /proc
        for pid in psutil.pids():
            with contextlib.suppress(psutil.Error, OSError):
                process = psutil.Process(pid)
                if process not in found and process.environ().get(VARIABLE, "").startswith(prefixes):
                    found.update([process, *process.children(recursive=True)])
    return {process for process in found if process.pid != os.getpid()}


def _kill(prefixes: tuple[str, ...]) -> None:
    killed: set[psutil.Process] = set()
    while found := _marked(prefixes) - killed:  # a process may have started another one meanwhile
        for process in found:
            with contextlib.suppress(psutil.Error):
                process.kill()  # psutil checks the time of its start
        killed |= found


if __name__ == "__main__":
    _kill((sys.argv[1],))
