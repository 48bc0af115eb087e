"""The worker processes that run simulations on this machine.

Imports take longer than a small simulation. So on Linux, a command forks its workers, and they inherit its modules.
A process with threads or with torch cannot fork safely, so it starts new interpreters.
"""

import contextlib
import importlib
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor, Future, ProcessPoolExecutor
from pathlib import Path
from types import ModuleType

from peer.system.imports import long_lived_objects

ONE_THREAD = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")


@contextlib.contextmanager
def environment(values: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables for this block."""
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


@contextlib.contextmanager
def command_imports() -> Iterator[None]:
    """Import the modules of a command so that it can fork. Otherwise numpy starts a thread for each core."""
    with long_lived_objects(), _one_thread():
        yield


def import_simulator() -> None:
    """Import the simulator, with torch."""
    with long_lived_objects():
        importlib.import_module("netsim.virtual.run")


@contextlib.contextmanager
def local_workers(count: int, *, is_command: bool = True) -> Iterator[Executor]:
    """Yield `count` worker processes, each with one thread. On Linux they end with this process.

    Only a command imports torch for its workers. In a user's program, that torch would keep its single thread.
    """
    from peer.system.platforms import die_with_parent

    with _one_thread():  # the runs are parallel already
        forks = "torch" not in sys.modules and _has_one_thread()
        if forks and count > 1 and is_command:
            import_simulator()
            forks = _has_one_thread()
        pool = _Processes(
            max_workers=count,
            mp_context=multiprocessing.get_context("fork" if forks else "spawn"),
            initializer=die_with_parent,
        )
        try:
            if forks:
                pool.submit(int)  # forks all workers now, before a progress bar starts its thread
            yield pool
        finally:
            pool.shutdown(cancel_futures=True)


def _one_thread() -> contextlib.AbstractContextManager[None]:
    """Give one thread to libraries that load in this block, unless the user has chosen a number."""
    return environment({name: os.environ.get(name, "1") for name in ONE_THREAD})


def _has_one_thread() -> bool:
    """Return whether this is a Linux process with a single thread. Threads of C libraries count too."""
    return sys.platform == "linux" and len(list(Path("/proc/self/task").glob("*"))) == 1


def end_workers(executor: Executor) -> None:
    """Kill the local worker processes of `executor`, and wait for them."""
    processes = list((getattr(executor, "_processes", None) or {}).values())  # there is no public way
    for process in processes:
        process.kill()
    for process in processes:
        process.join()


@contextlib.contextmanager
def _without_main() -> Iterator[None]:
    """Keep new worker processes from importing the main script.

    Otherwise a script without `if __name__ == "__main__"` would start its simulation again in each worker.
    """
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


class _Processes(ProcessPoolExecutor):
    """Worker processes that ignore Ctrl-C. A terminal sends it to all processes, and workers would print tracebacks."""

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Submit a call. Processes that this starts ignore SIGINT from their first moment."""
        with _without_main(), contextlib.ExitStack() as restore:
            with contextlib.suppress(ValueError):  # only the main thread may set a handler
                restore.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.SIG_IGN))
            return super().submit(fn, *args, **kwargs)
