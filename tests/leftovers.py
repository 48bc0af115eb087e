"""Fail if tests leave a child process, a thread, or garbage that warns, such as an open file.

The check runs after the last test of a process. With `--workers`, that is the end of each file.
"""

import contextlib
import gc
import re
import threading
import time
from collections.abc import Iterator

import psutil
import pytest

PATIENCE_S = 30.0  # for a thread or process that is about to end

# Libraries keep these for their next use. A thread of trio has this name only while it is idle.
KEPT_THREADS = re.compile(r"Trio thread \d+|Dummy-\d+|tqdm_monitor|Dask-Offload_\d+")
KEPT_PROCESSES = re.compile(r"multiprocessing\.(resource_tracker|forkserver)")


@pytest.fixture(autouse=True, scope="session")
def _nothing_is_left() -> Iterator[None]:
    earlier_threads = threading.enumerate()
    yield
    deadline = time.monotonic() + PATIENCE_S
    while True:
        gc.collect()  # pytest reports the warnings of finalizers
        children = _running_children()
        left = [*children.values(), *_running_threads(earlier_threads)]
        if not left:
            return
        if time.monotonic() > deadline:
            break
        time.sleep(0.2)
    for child in children:
        with contextlib.suppress(psutil.Error):
            child.kill()
    pytest.fail("\n  ".join(["This test or an earlier one has left running:", *left]), pytrace=False)


def _running_threads(earlier: list[threading.Thread]) -> list[str]:
    names = [thread.name for thread in threading.enumerate() if thread not in earlier]
    return [f"thread {name}" for name in names if not KEPT_THREADS.fullmatch(name)]


def _running_children() -> dict[psutil.Process, str]:
    try:
        children = psutil.Process().children(recursive=True)
    except psutil.Error, OSError:  # no /proc
        return {}
    running = {}
    for child in children:
        with contextlib.suppress(psutil.Error):
            command = " ".join(child.cmdline())
            if child.status() != psutil.STATUS_ZOMBIE and not KEPT_PROCESSES.search(command):
                running[child] = f"process {child.pid}: {command}"
    return running
