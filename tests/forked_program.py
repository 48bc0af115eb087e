"""What a process does that was forked from the tests' one, in place of starting a Python of its own."""

import atexit
import contextlib
import faulthandler
import gc
import os
import signal
import sys
import traceback
import warnings
from collections.abc import Callable, Sequence
from typing import NoReturn

MAX_DESCRIPTORS = 4096


def become(program: Callable[[], int], *, keeps: Sequence[int] = ()) -> NoReturn:
    """Run `program` to its end, with its exit code, as Python does with `-u`; of open files 0 to 2 and `keeps` remain.

    For `preexec_fn` of a `Popen`: it is called when the descriptors are in place, and as it never returns, no other
    program is executed.
    """
    gc.freeze()  # garbage of the tests must not run its finalizers here
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # `Popen` has just undone that
        atexit._clear()
        warnings.resetwarnings()
        _release_inherited_files(keeps)
        sys.stdin = open(0, closefd=False)  # noqa: SIM115  for as long as this lives, as the next two
        sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115
        sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
        faulthandler.enable(sys.stderr)
        code = program()
    except SystemExit as end:
        code = end.code or 0
        if not isinstance(code, int):
            print(code, file=sys.stderr)  # noqa: T201
            code = 1
    except BaseException as error:  # a panic in Rust code is one, and so is a group with an interrupt in it
        traceback.print_exception(error)
    finally:
        end_forked(code)


def end_forked(code: int) -> NoReturn:
    """Run the program's exit handlers, and end. Python's own end would finalize the objects of the tests."""
    atexit._run_exitfuncs()
    os._exit(code)


def _release_inherited_files(keeps: Sequence[int]) -> None:
    """Point inherited descriptors at /dev/null, also the pipe that `Popen` waits for.

    Their numbers stay taken, because inherited objects and native libraries may still close them.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for fd in _open_descriptors():
        if fd > 2 and fd not in (*keeps, null):
            os.dup2(null, fd, inheritable=False)


def _open_descriptors() -> list[int]:
    """Try each number, because /dev/fd needs /proc on Linux."""
    found = []
    for fd in range(MAX_DESCRIPTORS):
        with contextlib.suppress(OSError):
            os.fstat(fd)
            found.append(fd)
    return found
