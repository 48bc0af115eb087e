"""Prepares the processes that `multiprocessing` starts, such as the workers of a DataLoader or a Pool.

Unless such a worker is forked, it has none of its parent's modules. It imports the main script again, and then
unpickles its `Process`: first the settings that all processes inherit, and then its target.

Each worker runs the top level of the task's file again. So that level must start no workers, and a worker does not see
later changes of global variables.
"""

import multiprocessing
import multiprocessing.forkserver
import os
import threading
import time
from collections.abc import Callable
from typing import Any

BOOT_S = 0.1  # between two looks whether a worker has started

Call = tuple[Callable[..., object], tuple[Any, ...]]


class _Inherited:
    """A setting whose unpickling makes a call."""

    def __init__(self, next_call: Callable[[], Call]) -> None:
        self._next_call = next_call

    def __reduce__(self) -> Call:
        return self._next_call()


def call_in_new_workers(next_call: Callable[[], Call]) -> object:
    """Let each new worker call a function before it unpickles its target. `next_call` gives it, with its arguments.

    Return the setting that does so. The function's result replaces that setting in the worker.
    """
    settings = vars(multiprocessing.current_process())["_config"]  # no public hook reaches the team's own pools
    return settings.setdefault(next_call.__qualname__, _Inherited(next_call))


def end_with_parent() -> None:
    """End this worker when the process that has started it dies. torch watches only the fork server."""

    def watch() -> None:
        while (parent := multiprocessing.parent_process()) is None:
            time.sleep(BOOT_S)
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, name="end with parent", daemon=True).start()


def end_workers_with_this_process() -> None:
    """Let each new worker call `end_with_parent`."""
    call_in_new_workers(lambda: (end_with_parent, ()))


def forget_fork_server() -> None:
    """Call this in a forked process. Otherwise it cannot start workers, because the server is its parent's child."""
    vars(multiprocessing.forkserver)["_forkserver"].__init__()


def is_importing_script() -> bool:
    """Return whether this process is a worker or a fork server that imports the main script again."""
    return getattr(multiprocessing.current_process(), "_inheriting", False)  # Python's own check of the guard
