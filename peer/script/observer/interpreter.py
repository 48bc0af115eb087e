"""Observes a script's signals, variables and end. It replaces none of Python's functions, or the script's handlers."""

import atexit
import contextlib
import ctypes
import dis
import gc
import inspect
import io
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from functools import partial
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import Any, NoReturn

import psutil

from peer.train.client.liveness import process_tree

ENDING = ("SIGTERM", "SIGINT", "SIGHUP")  # any other signal may be only a warning
ROUTINE = ("SIGCHLD", "SIGCONT", "SIGWINCH", "SIGPIPE", "SIGIO", "SIGURG", "SIGPROF", "SIGALRM", "SIGVTALRM")
"""These are no request to end."""
LOOK_S = 0.5  # between two looks of `interrupt_when`
ARRIVAL_S = 1.0  # of a signal at its handler
POOL_S = 2.0  # a pool's task may never end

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


class MainCall:
    """The call of the script's top level, or of the target of its process. Create it inside that call."""

    def __init__(self) -> None:
        frames = list(_callers(inspect.currentframe())) if is_main_thread() else []
        targets = [one for one in frames if one.f_code is BaseProcess.run.__code__]  # its caller always exits
        self._frames = targets or frames[-1:]

    def has_returned(self) -> bool:
        """In an exit handler, return once whether the call has run to its end, without `sys.exit` or an error."""
        frames, self._frames = self._frames, []  # they would keep the script's files open
        return any(dis.opname[one.f_code.co_code[one.f_lasti]].startswith("RETURN") for one in frames)


def interrupt_when(is_due: Callable[[], bool], handler: Callable[[], None], outside: str) -> None:
    """Call `handler` in the main thread once `is_due`, even during a wait, unless the module `outside` is running.

    That takes SIGURG, which a process ignores by default. Nothing happens if the script has a handler for it.
    """
    if not is_main_thread() or signal.getsignal(signal.SIGURG) is not signal.SIG_DFL:
        return
    main_thread, is_sent, has_arrived = threading.get_ident(), threading.Event(), threading.Event()

    def handle(_number: int, frame: FrameType | None) -> None:
        has_arrived.set()
        modules = (one.f_globals.get("__name__") for one in (frame, *_callers(frame)) if one)
        if is_sent.is_set() and outside not in modules:
            handler()

    def watch() -> None:
        with contextlib.suppress(OSError):  # the daemon has ended
            while not is_due():
                time.sleep(LOOK_S)
            is_sent.set()
            if signal.getsignal(signal.SIGURG) is not handle:
                return
            has_arrived.clear()
            signal.pthread_kill(main_thread, signal.SIGURG)
            if not has_arrived.wait(ARRIVAL_S):  # `os.system` returns only when its command ends
                for child in process_tree(os.getpid())[1:]:
                    with contextlib.suppress(psutil.Error):
                        child.terminate()

    signal.signal(signal.SIGURG, handle)
    threading.Thread(target=watch, daemon=True).start()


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
    """Run the exit handlers, and end with code 0. Unlike `SystemExit`, this runs no `except` or `finally`.

    The script's threads may wait for such a line. Python waits for no thread if it finds no module `threading`.
    """
    flush_files()  # the running functions keep theirs open
    _shut_down_pools()
    atexit.register(sys.modules.setdefault, "threading", sys.modules.pop("threading"))  # before all other handlers
    ctypes.pythonapi.Py_Exit(0)
    os._exit(0)


def _shut_down_pools() -> None:
    """Do that in place of `threading`, because multiprocessing's exit handler waits for the workers of a pool."""
    for pool in (one for one in gc.get_objects() if issubclass(type(one), Executor)):
        closing = threading.Thread(target=partial(pool.shutdown, cancel_futures=True), daemon=True)
        closing.start()
        closing.join(POOL_S)


def flush_files() -> None:
    """Flush the files that the script has left open, because its process will not end yet."""
    for file in gc.get_objects():
        if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(OSError, ValueError):  # it is closed
                file.flush()
