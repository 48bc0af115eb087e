"""Trainer processes that are forked from the tests' own one, where torch is imported already.

Each is a process as in the daemon: with its own pid, its end of the socket, its output in a pipe, killed in the same
ways. Only the start of a new Python is left out: that takes two seconds, and `test_process.py` and
`tests/system/daemons/test_local_swarm.py` have it.
"""

import ctypes
import importlib
import os
import runpy
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

import pyarrow
import pytest
import trio

import peer.train.trainer.rounds  # noqa: F401  imports torch, for all processes
from peer.train.client import script_runner
from tests.forked_program import become, end_forked

# Otherwise the first CSV file that a test reads makes pyarrow keep a pipe, which it closes and reopens at each fork.
pyarrow.enable_signal_handlers(False)


def fork_trainers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have `WorkerProcess.start` fork from now on."""
    monkeypatch.setattr(trio.lowlevel, "open_process", partial(_open_process, trio.lowlevel.open_process))


async def _open_process(start: Any, command: Sequence[str], **options: Any) -> trio.Process:
    if command[1:-2] == ["-P", "-u", "-m"]:
        connection = int(command[-1])
        work = partial(
            become, partial(importlib.import_module(command[-2]).main, [str(connection)]), keeps=[connection]
        )
    elif command[1:3] == ["-P", "-c"]:  # the trainer of a Flower app needs a new Python
        work = None
    else:
        work = partial(become, partial(_run_script, list(command[1:]), options["env"]))
    process: trio.Process = await start(command, **options, preexec_fn=work)
    return process


def _run_script(arguments: list[str], environment: dict[str, str]) -> int:
    os.environ.update(environment)
    sys.argv = arguments
    ctypes.pythonapi.Py_Exit = end_forked  # the real one would finalize the objects of the tests
    if arguments[0] == script_runner.__file__:
        sys.path.insert(0, "")  # the runner replaces it
        script_runner.main()
    else:  # the command names a wrapper
        (script,) = arguments
        runpy.run_path(script, run_name="__main__")
    return 0
