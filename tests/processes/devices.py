"""Devices in folders, driven by the command line as a user drives them."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from peer.control.client import NoAnswerError, http_get
from peer.status.device import Status
from tests.waiting import OTHERS_GUARD_S as GUARD_S

COMMAND = [sys.executable, "-m", "peer.cli.main"]
TICKET = r"murmuration join (\S+) "  # in an invitation
LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/0")


class Devices:
    """Folders with a device each, and the processes that run in them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def does(self, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command to its end."""
        return subprocess.run(
            [*COMMAND, *words],
            cwd=self.folder,
            input=given,
            capture_output=True,
            text=True,
            check=False,
            timeout=GUARD_S,
        )

    def starts(self, name: str, *words: str, given: str = "") -> None:
        """Start a command that goes on."""
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*COMMAND, *words],
                cwd=self.folder,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        assert process.stdin is not None
        process.stdin.write(given.encode())
        process.stdin.close()
        self.processes[name] = process

    def status(self, name: str) -> Status | None:
        with suppress(NoAnswerError, msgspec.DecodeError):
            return msgspec.json.decode(http_get(self.folder / name / "control.sock", "/status"), type=Status)
        return None

    def until(self, condition: Callable[[], object]) -> None:
        """Wait for the condition. It asks less often as time passes, because each status costs processor time."""
        deadline, pause_s = time.monotonic() + GUARD_S, 0.2
        while not condition():
            is_hopeless = time.monotonic() > deadline or any(one.poll() is not None for one in self.processes.values())
            assert not is_hopeless, "\n".join(self.log(name)[-1500:] for name in self.processes)
            time.sleep(pause_s)
            pause_s = min(1.0, 1.2 * pause_s)

    def printed(self, name: str, pattern: str) -> str:
        """Wait until a running command prints `pattern`, and return its first group."""
        self.until(lambda: re.search(pattern, self.log(name)))
        return re.search(pattern, self.log(name))[1]

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def kill(self) -> None:
        """End all processes, and those that they have started."""
        for process in self.processes.values():
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
