"""Runs a command, and prints its processor seconds: `python .ci/budget.py FILE NAME COMMAND...`.

The exit status is that of the command. `--sum FILE BUDGET_S` prints the seconds of all commands.
A missed budget is no failure, because machines differ.
"""

import ctypes
import os
import signal
import sys
import time
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36


def run(command: list[str]) -> int:
    """Return the command's exit status. Collect its orphans too, such as the trainer of a killed daemon: they count."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    child = os.posix_spawnp(command[0], command, os.environ, setsigdef=[signal.SIGPIPE])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the command gets Ctrl-C too, and needs time to clean up
    while True:
        ended, status = os.wait()
        if ended == child:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


def measure(file: str, name: str, *command: str) -> int:
    """Run a command, add its line to `file`, and return its exit status."""
    began = time.monotonic()
    code = run(list(command))
    times = os.times()
    used_s = times.children_user + times.children_system
    elapsed_s = time.monotonic() - began
    line = f"{used_s:5.0f} processor seconds, {elapsed_s:4.0f} s by the clock: {name}{', FAILED' * bool(code)}\n"
    sys.stdout.write(line)
    with Path(file).open("a") as lines:
        lines.write(line)
    return code


def print_sum(file: str, budget_s: str) -> None:
    """Print the lines of all commands, and their sum."""
    lines = Path(file).read_text()
    used_s = sum(int(line.split()[0]) for line in lines.splitlines())
    verdict = "within" if used_s <= int(budget_s) else "OVER"
    sys.stdout.write(f"\n{lines}{used_s:5} processor seconds in all, {verdict} the budget of {budget_s}\n")


if __name__ == "__main__":
    if sys.argv[1] == "--sum":
        print_sum(*sys.argv[2:])
    else:
        sys.exit(measure(*sys.argv[1:]))
