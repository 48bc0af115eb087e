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
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, NoReturn

ENDING = ("SIGTERM", "SIGINT", "SIGHUP")  # any other signal may be only a warning
ROUTINE = ("SIGCHLD", "SIGCONT", "SIGWINCH", "SIGPIPE", "SIGIO", "SIGPROF", "SIGALRM", "SIGVTALRM")  # no request to end

OnLastLine = Callable[[int, BaseException | None], None]

_after_last_line: dict[int, OnLastLine] = {}  # by process id, because forked children have a copy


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
        with contextlib.suppress(BlockingIOError):
            numbers = [one for one in os.read(self._pipe, 1 << 16) if one not in self._routine]
            names = {one.value: one.name for one in signal.Signals}
            numbers.sort(key=lambda one: names.get(one) in ENDING)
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


def after_last_line(handler: OnLastLine) -> None:
    """Call `handler` with the script's exit code and uncaught error, if `peer.train.client.script_runner` runs it."""
    _after_last_line[os.getpid()] = handler


def note_last_line(code: int, error: BaseException | None) -> None:
    """Call this after the script's last line, and before Python begins to end."""
    if (handler := _after_last_line.pop(os.getpid(), None)) is not None:
        handler(code, error)


def is_main_thread() -> bool:
    """Return whether the caller runs in the thread of the script's top level."""
    return threading.current_thread() is threading.main_thread()


def has_other_threads() -> bool:
    """Return whether Python would wait for a thread before it ends."""
    return any(not one.daemon and one is not threading.current_thread() for one in threading.enumerate())


def uncaught_error() -> BaseException | None:
    """In an exit handler, return the error that has ended the script.

    A library that only prints an error sets `sys.last_value` too. But that traceback lacks the outermost frame.
    """
    traceback = getattr(sys, "last_traceback", None)
    return sys.last_value if traceback is not None and traceback.tb_frame.f_back is None else None


def end_without_unwinding() -> NoReturn:
    """End as Python does after a last line, with code 0. Unlike `SystemExit`, this runs no `except` or `finally`."""
    if is_main_thread():  # any other would wait for that one
        ctypes.pythonapi.Py_Exit(0)
    os._exit(0)


def flush_files() -> None:
    """Flush the files that the script has left open, because its process will not end yet."""
    for file in gc.get_objects():
        if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(OSError, ValueError):  # it is closed
                file.flush()
