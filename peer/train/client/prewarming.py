"""A spare is a trainer process that starts early, so that it imports torch while its command does other work.

    command:  start ── imports, reads data ── trial ── exec `run` ── imports libp2p ── OpenTrainer
    spare:       └──── imports torch ──────── trial ─────────────────────────────────── trainer

A spare first reads its standard input, which has one trial or nothing (`peer.train.client.trial`). Then it serves a
daemon. It ends with its command, also if that is killed, because the socket between them then closes.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from typing import Self

from peer.advice import reader_variables

WORKER = ("-P", "-u", "-m", "peer.train.trainer.worker")
"""Arguments of Python. With -P, a torch.py in the working directory is not imported. -u turns off buffering."""

VARIABLE = "MURMURATION_SPARE"  # describes the spare to the program that replaces this one
STANDARD_ERROR = 2


def environment_for(threads: int) -> dict[str, str]:
    """Return the variables that a trainer needs before it imports torch and numpy."""
    defaults = {
        "PYTORCH_ENABLE_MPS_FALLBACK": "1",  # use the CPU for operations that Apple's GPUs lack
        "USE_HUB_KERNELS": "NO",  # otherwise transformers downloads code from the hub and runs it
        "THP_MEM_ALLOC_ENABLE": "1",  # huge pages save a fifth of the CPU time of large models
    }
    pools = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), str(threads))
    return {name: os.environ.get(name, value) for name, value in defaults.items()} | pools | spin_wait_environment()


def spin_wait_environment() -> dict[str, str]:
    """Return the variable that makes torch's waiting threads sleep soon, unless the user has chosen how they wait.

    By default they spin for milliseconds. On busy cores, training and mixing then take several times as long.
    """
    return {} if os.environ.keys() & {"GOMP_SPINCOUNT", "OMP_WAIT_POLICY"} else {"GOMP_SPINCOUNT": "1000"}


def is_worth_starting() -> bool:
    """Return False inside a program that has torch, such as the tests. It is past its start, so nothing overlaps."""
    return "torch" not in sys.modules


class InheritedChild:
    """A process that this one has started before an exec."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def wait(self) -> int:
        """Wait for its end, and return its exit code. Call this only once."""
        _, status = os.waitpid(self.pid, 0)
        return os.waitstatus_to_exitcode(status)


class PrewarmedTrainer:
    """A running spare. As a context manager, it ends the process at the exit, unless a daemon has taken it.

    `connection` carries commands and reports. `output` is the pipe for its output outside a trial.
    """

    def __init__(
        self, child: subprocess.Popen[bytes] | InheritedChild, connection: socket.socket, output: int, threads: int
    ) -> None:
        self.child, self.connection, self.output, self.threads = child, connection, output, threads
        self.is_ours = True  # False once it has ended, or a daemon has taken it

    @classmethod
    def start(cls, threads: int) -> Self:
        """Start the process in a new session, so that Ctrl-C does not reach it. Raises `OSError`."""
        ours, theirs = socket.socketpair()
        output, its_output = os.pipe()
        terminal = os.dup(STANDARD_ERROR)
        try:
            child = subprocess.Popen(  # noqa: S603  # our program
                [sys.executable, *WORKER, str(theirs.fileno()), str(terminal)],
                stdin=subprocess.PIPE,
                stdout=its_output,
                stderr=its_output,
                pass_fds=[theirs.fileno(), terminal],
                env=os.environ | environment_for(threads) | reader_variables(),
                start_new_session=True,
            )
        except BaseException:
            ours.close()
            os.close(output)
            raise
        finally:
            for descriptor in (theirs.detach(), its_output, terminal):
                os.close(descriptor)
        return cls(child, ours, output, threads)

    @classmethod
    def inherited(cls) -> Self | None:
        """Return the spare that this process had before an exec, or None."""
        if not (described := os.environ.pop(VARIABLE, "")):
            return None
        pid, connection, output, threads = map(int, described.split())
        for descriptor in (connection, output):
            os.set_inheritable(descriptor, False)
        return cls(InheritedChild(pid), socket.socket(fileno=connection), output, threads)

    def for_exec(self) -> dict[str, str]:
        """Keep the connection open across an exec, and return the environment that `inherited` needs."""
        for descriptor in (self.connection.fileno(), self.output):
            os.set_inheritable(descriptor, True)
        return {VARIABLE: f"{self.child.pid} {self.connection.fileno()} {self.output} {self.threads}"}

    def end_input(self, trial: bytes = b"") -> None:
        """Send the trial, if there is one, and close the standard input. An exec also closes it."""
        if isinstance(self.child, subprocess.Popen) and (pipe := self.child.stdin) and not pipe.closed:
            with contextlib.suppress(BrokenPipeError), pipe:
                pipe.write(trial)

    def end(self) -> None:
        """Kill the process and those that it has started."""
        if not self.is_ours:
            return
        self.is_ours = False
        with contextlib.suppress(ProcessLookupError, PermissionError):  # all of them have ended
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()
        self.end_input()
        self.connection.close()
        os.close(self.output)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()
