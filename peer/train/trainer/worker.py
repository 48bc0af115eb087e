"""The trainer process, `python -m peer.train.trainer.worker <fd>`. It answers the daemon's commands.

Standard output and error belong to the team's code, and the daemon logs them. SIGINT is ignored, because the daemon
handles Ctrl-C. If the daemon dies, its socket closes, and this process ends together with its children.

torch is imported after the first command, when the number of threads is known. A spare (`peer.train.client.prewarming`)
imports it at once. It has a second argument: the descriptor for the output of a trial.
"""

import contextlib
import gc
import importlib
import math
import multiprocessing
import os
import select
import shutil
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from peer.errors import ConfigError, StoreError
from peer.system.imports import long_lived_objects
from peer.train.client import protocol
from peer.train.client.notices import Topic
from peer.train.client.prewarming import environment_for
from peer.train.client.trial import TrialRequest
from peer.train.failures import describe_error, summary_of, traceback_tail
from peer.train.team.workers import end_workers_with_this_process

if TYPE_CHECKING:
    from peer.train.client.requests import OutgoingFile, TrainerOpened, TrainerRequest
    from peer.train.client.settings import TrainConfig


class Served(Protocol):
    """A trainer, as the daemon's commands use it."""

    def open(self) -> TrainerOpened: ...

    def reconfigure(self, config: TrainConfig) -> TrainerOpened: ...

    def do(self, request: TrainerRequest[Any]) -> Any: ...

    def write_whole(self, snapshot: bytes) -> OutgoingFile: ...

    def close(self) -> None: ...


PROGRESS_INTERVAL_S = 0.2  # frequent enough for any hang timeout, and rare enough to cost nothing
SCORE_WAIT_S = 30.0  # the daemon answers earlier, unless it no longer reads from this process


class InterruptedCommand(Exception):  # noqa: N818  not an error
    """The daemon has stopped waiting for the answer and has sent another command, usually `Close`."""


class DaemonChannel:
    """The worker's blocking end of the socket."""

    def __init__(self, connection: socket.socket) -> None:
        self.on_write_whole: Callable[[protocol.WriteWhole], None] = lambda _: None  # runs in a thread of its own
        self._socket = connection
        self._sending = threading.Lock()  # another thread may send heartbeats
        self._polling = threading.Lock()  # it also looks for commands
        self._readable = select.poll()  # `select` ends at descriptor 1023
        self._readable.register(connection, select.POLLIN)
        self._next_progress_at = 0.0
        self._stage = ""
        self._in_command = False
        self._frames = protocol.FrameDecoder()
        self._waiting: deque[protocol.AnyCommand] = deque()
        self._is_hurried = self._must_close = False
        self._score: float | None = None
        self._role: protocol.RoleAnswer | None = None

    def commands(self) -> Iterator[protocol.AnyCommand]:
        """Yield commands until the daemon closes its end."""
        while self._waiting or self._read():
            while self._waiting:
                self._in_command = True
                yield self._waiting.popleft()
                with self._polling:
                    self._in_command = False

    def _read(self) -> bool:
        """Wait for data from the daemon, and queue its commands. Return False if it has closed the socket."""
        data = self._socket.recv(1 << 16)
        for body in self._frames.feed(data):
            self._take(protocol.decode_command(body))
        return bool(data)

    def _take(self, command: protocol.AnyCommand) -> None:
        if isinstance(command, protocol.Hurry):
            self._is_hurried = True
        elif isinstance(command, protocol.WriteWhole):
            self._start(partial(self.on_write_whole, command))
        elif isinstance(command, protocol.ScoreAnswer):
            self._score = command.value
        elif isinstance(command, protocol.RoleAnswer):
            self._role = command
        elif isinstance(command, protocol.Close) and command.is_urgent:
            self._must_close = True
        else:
            self._waiting.append(command)

    def _start(self, work: Callable[[], None]) -> None:
        threading.Thread(target=work, name="whole snapshot", daemon=True).start()

    def _pause(self, most_s: float) -> None:
        self._readable.poll(1000 * most_s)

    def _poll(self) -> None:
        with self._polling:
            while self._in_command and self._readable.poll(0) and self._read():
                pass

    def is_hurried(self) -> bool:
        """Return whether the daemon has sent `Hurry` since the previous call."""
        self._poll()
        is_hurried, self._is_hurried = self._is_hurried, False
        return is_hurried

    def is_closing(self) -> bool:
        """Return whether a `Close` waits."""
        self._poll()
        return any(isinstance(one, protocol.Close) for one in list(self._waiting))

    def must_close(self) -> bool:
        """Return whether an urgent `Close` has arrived. Any thread may ask."""
        self._poll()
        return self._must_close

    def wait_for_command(self, most_s: float) -> bool:
        """Return whether a command has arrived in that time."""
        return self._wait_until(lambda: bool(self._waiting), most_s)

    def _wait_until(self, condition: Callable[[], bool], most_s: float) -> bool:
        for _ in range(math.ceil(most_s / PROGRESS_INTERVAL_S)):
            self._poll()
            if condition():
                return True
            self._pause(PROGRESS_INTERVAL_S)
        return False

    def ask_for_score(self, round: int | None) -> float | None:
        """Return the sites' mean score, or None if the daemon stops this process or does not answer."""
        self._score = None
        self.send(protocol.ScoreQuestion(round))
        self._wait_until(lambda: self._score is not None or self.is_closing(), SCORE_WAIT_S)
        return self._score

    def ask_whether_to_measure(self) -> bool:
        """Return whether a script without samples only measures. Raises `InterruptedCommand`."""
        self.send(protocol.RoleQuestion())
        while self._role is None:
            self.progress("joining")
            self._pause(PROGRESS_INTERVAL_S)
            self._poll()
        return self._role.only_measures

    def send(self, report: protocol.WorkerMessage) -> None:
        with self._sending:
            self._socket.sendall(protocol.encode_frame(report))

    def notice(self, event: Topic | str, detail: str) -> None:
        self.send(protocol.WorkerNotice(event, detail[: protocol.MAX_TEXT]))

    def progress(self, stage: str, done: int = 0, total: int = 0) -> None:
        """Send a heartbeat, at most one per `PROGRESS_INTERVAL_S` and stage. Raises `InterruptedCommand`."""
        now = time.monotonic()
        if now < self._next_progress_at and stage == self._stage:
            return
        self._stage = stage
        self._next_progress_at = now + PROGRESS_INTERVAL_S
        self.send(protocol.CommandProgress(stage, done, total))
        if self._in_command:
            self._poll()
            if not all(isinstance(command, protocol.EndTraining) for command in list(self._waiting)):
                raise InterruptedCommand


NewTrainer = Callable[[DaemonChannel, protocol.OpenTrainer], Served]


def main(arguments: list[str], new_trainer: NewTrainer | None = None) -> int:
    """Serve the daemon at the other end of the descriptor in `arguments`; return the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    connection = socket.socket(fileno=int(arguments[0]))
    connection.set_inheritable(False)
    temporary: list[Path] = []
    end_with_daemon(connection, temporary)
    multiprocessing.set_forkserver_preload(["torch"])  # so that the team's workers start at once
    end_workers_with_this_process()
    channel = DaemonChannel(connection)
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # the daemon has ended while we were answering
        if len(arguments) > 1:
            _start_prewarmed(channel, int(arguments[1]), temporary)
        _serve(channel, new_trainer or _new_trainer)
    return 0


def end_with_daemon(connection: socket.socket, temporary: Sequence[Path] = ()) -> None:
    """End this process and its children when the daemon closes its end of `connection`, and remove `temporary` folders.

    A thread waits for that, because the main thread may be inside a training step. PR_SET_PDEATHSIG does not work here:
    it fires when the parent *thread* ends, and the daemon starts processes from trio's thread pool.
    The thread has its own descriptor, because Python may close `connection` before it has ended.
    """
    threading.Thread(target=_wait_and_end, args=(os.dup(connection.fileno()), temporary), daemon=True).start()


def _wait_and_end(fd: int, temporary: Sequence[Path]) -> None:
    poller = select.poll()
    poller.register(fd, 0)  # POLLHUP and POLLERR are always reported
    while not poller.poll():
        pass
    for folder in temporary:
        shutil.rmtree(folder, ignore_errors=True)
    if os.getpgrp() == os.getpid():
        with contextlib.suppress(PermissionError):
            os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(1)


class CommandServer[T: Served]:
    """Answers the daemon's commands. The first command creates the trainer with `new_trainer`.

    Exceptions of the types in `fatal` are not reported. They end this process. `on_open` is called once, when the
    trainer is open.
    """

    def __init__(
        self,
        channel: DaemonChannel,
        new_trainer: Callable[[protocol.OpenTrainer], T],
        fatal: tuple[type[Exception], ...] = (),
        on_open: Callable[[TrainerOpened], None] = lambda _: None,
    ) -> None:
        self.trainer: T | None = None  # set when it is open
        self._channel = channel
        self._new_trainer = new_trainer
        self._fatal = fatal
        self._on_open = on_open
        channel.on_write_whole = self._answer_beside

    def answer(self, command: protocol.Command) -> None:
        """Run `command` and send the answer, unless the daemon has stopped waiting for it."""
        result = self.attempt(command, partial(self._result, command))
        if result is not None:
            self._channel.send(protocol.CommandDone(command.id, protocol.encode_result(result)))

    def _answer_beside(self, command: protocol.WriteWhole) -> None:
        with contextlib.suppress(OSError):  # the daemon has ended
            self.answer(command)

    def attempt[R](self, command: protocol.Command, operation: Callable[[], R]) -> R | None:
        """Return the result of `operation`. If it fails, report that as the answer to `command` and return None."""
        try:
            return operation()
        except InterruptedCommand:
            return None
        except self._fatal:
            raise
        except Exception as error:  # the team's code may raise anything; the daemon then ends this process
            summary = summary_of(error)
            failed = protocol.CommandFailed(
                command.id,
                str(summary)[: protocol.MAX_TEXT],
                is_disk=isinstance(error, StoreError),
                traceback=traceback_tail(error, protocol.MAX_TEXT),
                is_unfit=isinstance(error, ConfigError),
                cause=summary.cause,
            )
        self._channel.send(failed)
        return None

    def close(self) -> None:
        """Save a checkpoint, and report a failure as a log event."""
        if self.trainer is not None:
            self._channel.progress("saving")
            try:
                self.trainer.close()
            except StoreError as error:
                self._channel.notice("checkpoint_not_saved", str(error))

    def _result(self, command: protocol.Command) -> msgspec.Struct:
        if isinstance(command, protocol.OpenTrainer) and self.trainer is not None:
            return self.trainer.reconfigure(command.config)
        if isinstance(command, protocol.OpenTrainer):
            opening = self._new_trainer(command)
            opened = opening.open()
            self.trainer = opening
            self._on_open(opened)
            return opened
        assert self.trainer is not None, "the first command is Open"
        if isinstance(command, protocol.WriteWhole):
            return self.trainer.write_whole(command.snapshot)
        assert isinstance(command, protocol.RunRequest), f"no answer to {command!r}"
        answer: msgspec.Struct = self.trainer.do(command.request)
        return answer


@cache
def _import_torch() -> Exception | None:
    """Import torch and the trainer. Return the error, if any, because a second attempt would fail in another way."""
    try:
        with long_lived_objects():
            importlib.import_module("peer.train.trainer.kinds")
    except Exception as error:  # a broken installation may raise anything
        return error
    return None


def _start_prewarmed(channel: DaemonChannel, terminal: int, temporary: list[Path]) -> None:
    """Import torch, and run the trial on standard input if there is one. Its folder is in `temporary` meanwhile."""
    os.set_inheritable(terminal, False)
    _import_torch()
    if given := sys.stdin.buffer.read():
        request: TrialRequest = protocol.decode_result(msgspec.Raw(given), TrialRequest)
        temporary.append(request.temporary)
        pipe = os.dup(1)
        _print_to(terminal)
        report = _tried(request)
        _print_to(pipe)
        channel.send(report)
        temporary.clear()
        gc.collect()  # frees the trial's model and data
    else:
        os.close(terminal)


def _tried(request: TrialRequest) -> protocol.WorkerMessage:
    if (error := _import_torch()) is not None:
        return protocol.CommandFailed(1, describe_error(error)[: protocol.MAX_TEXT])
    from peer.train.trainer.trial_worker import report_on

    return report_on(request)


def _print_to(descriptor: int) -> None:
    """Move `descriptor` to standard output and error."""
    for stream in (1, 2):
        os.dup2(descriptor, stream)
    os.close(descriptor)


def _serve(channel: DaemonChannel, new_trainer: NewTrainer) -> None:
    service = CommandServer(channel, partial(new_trainer, channel))
    channel.progress("starting")
    for command in channel.commands():
        if isinstance(command, protocol.Close):
            service.close()
            return
        service.answer(command)


def _new_trainer(channel: DaemonChannel, command: protocol.OpenTrainer) -> Served:
    config = command.config
    os.environ.update(environment_for(config.train.threads))
    if (error := _import_torch()) is not None:
        raise error
    from peer.train.trainer.kinds import new_trainer

    return new_trainer(config, on_progress=channel.progress, on_notice=channel.notice, is_hurried=channel.is_hurried)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
