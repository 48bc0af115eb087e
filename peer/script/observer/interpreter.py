"""Observes a script's signals, variables and end. It replaces none of Python's functions or handlers."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import inspect
import io
import os
import signal
import sys
import warnings
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType
from typing import Any

ROUTINE = ("SIGCHLD", "SIGCONT", "SIGWINCH", "SIGPIPE", "SIGIO", "SIGPROF", "SIGVTALRM")  # no request to end
COPY_LIMIT_S = 60


class SignalWatch:
    """Sees the signals that a Python handler gets, whenever the script has set it. Other signals kill the process."""

    def __init__(self) -> None:
        self._routine = {getattr(signal, name) for name in ROUTINE}
        self._pipe, written = os.pipe()
        for end in (self._pipe, written):
            os.set_blocking(end, False)
        with contextlib.suppress(ValueError):  # only the main thread gets signals
            of_event_loop = signal.set_wakeup_fd(written, warn_on_full_buffer=False)
            if of_event_loop >= 0:
                signal.set_wakeup_fd(of_event_loop)
            else:  # a pool ends its workers with SIGTERM
                os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))

    def take(self) -> str:
        """Return the name of a signal that has asked for the end since the last call, or ""."""
        if any(signal.getitimer(signal.ITIMER_REAL)):  # the script has set its own alarm
            self._routine.add(signal.SIGALRM)
        with contextlib.suppress(BlockingIOError):
            numbers = [one for one in os.read(self._pipe, 1 << 16) if one not in self._routine]
            names = {one.value: one.name for one in signal.Signals}
            return names.get(numbers[-1], f"signal {numbers[-1]}") if numbers else ""
        return ""


def running_variables() -> Iterator[tuple[str, Any]]:
    """Yield the variables of all running functions. The outermost function comes last."""
    for frame in _callers(inspect.currentframe()):
        yield from list(frame.f_locals.items())


def running_modules() -> Iterator[str]:
    """Yield the name of each running function's module."""
    for frame in _callers(inspect.currentframe()):
        yield frame.f_globals.get("__name__", "")


def _callers(frame: FrameType | None) -> Iterator[FrameType]:
    while (frame := frame and frame.f_back) is not None:
        yield frame


def at_exit(handler: Callable[[], None]) -> None:
    """Call `handler` when this process ends, and not when its forked children do."""
    pid = os.getpid()
    atexit.register(lambda: handler() if os.getpid() == pid else None)


def with_exit_code(handler: Callable[[int | None, BaseException | None], None]) -> None:
    """Call `handler` with the code and the error with which Python is ending. Call this last in an exit handler.

    Python shows no exit handler the code of a `SystemExit`. So a forked copy of the process ends first, and shows it.
    The code is None if that copy fails.
    """
    _flush_files()
    if (error := getattr(sys, "last_value", None)) is not None:
        handler(1, error)
        return
    code = -1
    with contextlib.suppress(OSError, RuntimeError), warnings.catch_warnings(action="ignore"):  # of other threads
        if not (copy := os.fork()):
            _end_without_effects()
            return
        code = os.waitstatus_to_exitcode(os.waitpid(copy, 0)[1])
    handler(code if code >= 0 else None, None)


def _end_without_effects() -> None:
    """Keep the end of this copy from running exit handlers, finalizers or the destructors of native libraries."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(COPY_LIMIT_S)
    gc.unfreeze()
    kept = gc.get_objects()
    kept += [object.__getattribute__(one, "__dict__").copy() for one in kept if issubclass(type(one), ModuleType)]
    kept.append(kept)
    gc.freeze()  # so nothing frees that cycle
    atexit._clear()
    sys.stdout = sys.stderr = None
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # only glibc has it
        libc.on_exit(libc._exit, None)


def _flush_files() -> None:
    """Flush the files that the script has left open, because the handler may delay Python's end."""
    for file in gc.get_objects():
        if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(OSError, ValueError):  # it is closed
                file.flush()
