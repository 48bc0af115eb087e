"""Runs a command, and prints its processor seconds: `python .ci/budget.py NAME BUDGET_S COMMAND...`.

The exit status is that of the command. A missed budget is no failure, because machines differ.
"""

import ctypes
import os
import signal
import sys
import time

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


def main(name: str, budget_s: str, *command: str) -> int:
    """Run, print, and return the exit status."""
    began = time.monotonic()
    code = run(list(command))
    times = os.times()
    used_s = times.children_user + times.children_system
    verdict = "within" if used_s <= int(budget_s) else "OVER"
    elapsed_s = time.monotonic() - began
    line = f"{name}: {used_s:.0f} processor seconds, {verdict} the budget of {budget_s}; {elapsed_s:.0f} s by the clock"
    sys.stdout.write(f"{line}\n")
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
