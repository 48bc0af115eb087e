"""`ProcessExecutor` runs the trainer in a child process and supervises it. Imports no torch.

    stopped ──open──▶ starting ──answer──▶ ready ◀──▶ busy       open again: other settings
       ▲                  │                  │          │
       └──────────────────┴── crash, hang, exit, error ─┘   each raises a TrainerError, after the process has ended

After any failure, the next `open` starts a new process, which resumes from the newest valid checkpoint. The caller
decides when to retry (`peer.core.timers`).
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec
import psutil
import structlog
import trio

from peer.errors import ConfigError, StoreError, TrainerError, UnfitDataError
from peer.train.client import protocol
from peer.train.client.liveness import ResourceUsage, SilenceTimeout, process_tree, usage_of
from peer.train.client.output import OutputSplitter
from peer.train.client.prewarming import WORKER, PrewarmedTrainer, spin_wait_environment
from peer.train.client.requests import A, TrainerOpened, TrainerRequest
from peer.train.client.settings import TrainConfig, can_reconfigure
from peer.train.failures import describe_exit, describe_script_end

SOCKET_VARIABLE = "MURMURATION_TRAINER"  # environment variable with the descriptor that connects a script to its daemon
_READ_BYTES = 1 << 16
_DRAIN_S = 0.5  # limit for reading a dead process's pipe, which its children may keep open
_SEND_S = 0.05  # between two checks whether a command has been sent
_REAP_S = 5.0  # SIGKILL is immediate, except in a system call that hangs (a dead network disk)


def _for_script() -> dict[str, str]:
    """Return the extra environment of a script. Its `python` is the daemon's interpreter."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
    return {SOCKET_VARIABLE: "0", "PYTHONUNBUFFERED": "1", "PATH": path} | spin_wait_environment()


class _AdoptedProcess:
    """Gives a spare the methods of `trio.Process` that we use. trio cannot adopt a running process."""

    def __init__(self, prewarmed: PrewarmedTrainer) -> None:
        self.pid = prewarmed.child.pid
        self.stdout = trio.lowlevel.FdStream(prewarmed.output)
        self._returncode: int | None = None
        self._ended = trio.Event()
        token = trio.lowlevel.current_trio_token()

        def reap() -> None:
            self._returncode = int(prewarmed.child.wait())
            with contextlib.suppress(trio.RunFinishedError):
                token.run_sync_soon(self._ended.set)

        threading.Thread(target=reap, name="trainer", daemon=True).start()

    def poll(self) -> int | None:
        return self._returncode

    async def wait(self) -> None:
        await self._ended.wait()


class WorkerProcess:
    """A running `python -m peer.train.trainer.worker`. Create it with `start` or `adopt`, and always call `end`.

    It has no background task. The output is read, and an exit is noticed, only during a command. In between, output
    waits in the pipe. If the pipe is full (64 kB), the trainer's printing thread blocks.
    """

    def __init__(
        self, process: trio.Process | _AdoptedProcess, connection: socket.socket, output: OutputSplitter
    ) -> None:
        self.pid = process.pid
        self.progress: protocol.CommandProgress | None = None
        self.is_lost = False  # it hangs or has broken the protocol
        self.has_loop_ended = False  # see `protocol.LoopEnded`
        self._process = process
        self._connection = trio.SocketStream(trio.socket.from_stdlib_socket(connection))
        self._output = output
        self._frames = protocol.FrameDecoder()
        self._last_id = 0
        self._is_sending = False
        self._reading = trio.Lock()

    @classmethod
    async def start(cls, output: OutputSplitter, script: Sequence[str] = ()) -> WorkerProcess:
        """Start the process in a new session, so that Ctrl-C in the terminal does not reach it.

        `script` is a command that replaces our worker. Its standard input is the socket, because launchers pass that on
        to their children. Raises `TrainerError` if the process cannot start.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                process = await trio.lowlevel.open_process(
                    list(script) or [sys.executable, *WORKER, str(theirs.fileno())],
                    stdin=theirs.fileno() if script else subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    pass_fds=[] if script else [theirs.fileno()],
                    env={**os.environ, **_for_script()} if script else None,
                    start_new_session=True,
                )
            except OSError as error:
                ours.close()
                raise TrainerError(f"cannot start the trainer process: {error}") from error
            except BaseException:
                ours.close()
                raise
        return cls(process, ours, output)

    @classmethod
    def adopt(cls, prewarmed: PrewarmedTrainer, output: OutputSplitter) -> WorkerProcess:
        """Take a process that was started early."""
        prewarmed.end_input()
        prewarmed.is_ours = False
        return cls(_AdoptedProcess(prewarmed), prewarmed.connection, output)

    def next_id(self) -> int:
        self._last_id += 1
        return self._last_id

    @property
    def returncode(self) -> int | None:
        """None while the process runs."""
        return self._process.poll()

    def resident_bytes(self) -> int | None:
        """Return the resident memory of the process. Only Linux reports it."""
        try:
            pages = int(Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        except (OSError, IndexError, ValueError):
            return None
        return pages * os.sysconf("SC_PAGE_SIZE")

    async def call(
        self, command: protocol.Command, patience: SilenceTimeout
    ) -> protocol.CommandDone | protocol.CommandFailed | str:
        """Send `command` and return its answer. If the process ends, hangs or misbehaves, return the reason."""
        frame = protocol.encode_frame(command)
        answer: protocol.CommandDone | protocol.CommandFailed | str = ""
        async with trio.open_nursery() as nursery:
            scope = trio.CancelScope()
            nursery.start_soon(self._read_output)
            nursery.start_soon(self._notice_end, scope)
            with scope:
                try:
                    self._is_sending = True
                    await self._connection.send_all(frame)
                    self._is_sending = False
                    answer = await self._receive(command.id, patience)
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    # The process has closed its socket and will exit soon. `_notice_end` then cancels this wait.
                    with trio.move_on_after(_REAP_S):
                        await trio.sleep_forever()
                except TrainerError as error:
                    answer = str(error)
                    self.is_lost = True
            nursery.cancel_scope.cancel()
        if answer:
            return answer
        returncode = self.returncode
        return "closed its pipe" if returncode is None else describe_exit(returncode)

    def send_nowait(self, command: protocol.Command) -> None:
        """Send a small command that has no answer. It is lost if the socket is full."""
        if self._is_sending:
            return  # it would corrupt the frame that is being sent
        with contextlib.suppress(OSError):
            os.write(self._connection.socket.fileno(), protocol.encode_frame(command))

    async def over(self) -> None:
        """Send `Over`, and forward the output until the process ends, because no command may follow for a long time."""
        while self._is_sending:  # noqa: ASYNC110  # rare and short
            await trio.sleep(_SEND_S)
        self.send_nowait(protocol.EndTraining(0))
        with contextlib.suppress(trio.ClosedResourceError):
            await self._read_output()

    async def end(self) -> int | None:
        """Kill the process and its descendants, read its last output, and close the pipes. Cannot be cancelled."""
        with trio.CancelScope(shield=True):
            if self.returncode is None:
                family = process_tree(self.pid)
                with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left
                    os.killpg(self.pid, signal.SIGKILL)  # it leads a session, so the group has no other processes
                for process in family:  # some have a separate session, such as torchrun's workers
                    with contextlib.suppress(psutil.Error):
                        process.kill()
                with trio.move_on_after(_REAP_S):
                    await self._process.wait()
            with trio.move_on_after(_DRAIN_S):
                await self._read_output()
            self._output.finish()
            assert self._process.stdout is not None
            await self._process.stdout.aclose()
            await self._connection.aclose()
        return self.returncode

    async def _receive(
        self, command_id: int, patience: SilenceTimeout
    ) -> protocol.CommandDone | protocol.CommandFailed:
        while data := await self._next_bytes(patience):
            for body in self._frames.feed(data):
                report = protocol.decode_report(body)
                if isinstance(report, protocol.CommandDone | protocol.CommandFailed):
                    if report.id == command_id:
                        return report
                    continue  # the answer to a command whose caller was cancelled
                self._note(report)
        raise trio.BrokenResourceError

    async def _next_bytes(self, patience: SilenceTimeout) -> bytes:
        """Return the next bytes from the process. Raises `TrainerError` if it hangs."""
        began = trio.current_time()
        most_s = patience.most_s
        half_s = patience.silence_s / 2
        before: ResourceUsage | None = None
        while True:
            with trio.move_on_after(half_s):
                data = bytes(await self._connection.receive_some(_READ_BYTES))
                patience.note(trio.current_time() - began)
                return data
            work = usage_of(self.pid)
            silent_s = trio.current_time() - began
            if before is not None:
                silence = f"no sign of life for {silent_s:.0f} s"
                if not work.is_busy_since(before, half_s):
                    raise TrainerError(f"{silence}{self._stage()}")
                if silent_s >= most_s:
                    patience.note_ended(silent_s)
                    raise TrainerError(f"{silence}, though it is busy{self._stage()}")
                self._output.notice(patience.event, f"{silence}, but it is busy{self._stage()}: {patience.advice}")
            before = work

    def _note(self, report: protocol.CommandProgress | protocol.WorkerNotice | protocol.LoopEnded) -> None:
        if isinstance(report, protocol.CommandProgress):
            self.progress = report
        elif isinstance(report, protocol.LoopEnded):
            if not self.has_loop_ended:
                log.info("script_loop_ended", steps=report.steps)
            self.has_loop_ended = True
        else:
            self._output.notice(report.event, report.detail)

    def _stage(self) -> str:
        return f" (it was {self.progress.stage})" if self.progress else ""

    async def _notice_end(self, scope: trio.CancelScope) -> None:
        await self._process.wait()
        scope.cancel()

    async def _read_output(self) -> None:
        assert self._process.stdout is not None
        async with self._reading:
            while data := await self._process.stdout.receive_some(_READ_BYTES):
                self._output.feed(bytes(data), trio.current_time())


State = Literal["stopped", "starting", "ready", "busy"]
KILL_S = 10.0  # more than `WorkerProcess.end` ever takes
log = structlog.get_logger()


def _log_line(line: str) -> None:
    log.info("trainer_output", line=line)


def _log_notice(event: str, detail: str) -> None:
    log.warning(event, detail=detail)


class ProcessExecutor:
    """An `Executor` that runs the trainer in a child process.

    A process that is silent and idle for `hang_timeout_s` is killed (see `SilenceTimeout`). It sends a heartbeat with
    every local step, at most five per second. `start_timeout_s` applies while it starts, when it may wait for a slow
    server. `close_timeout_s` applies while it finishes its step and saves. `script` is a command that replaces our
    worker (see `murmuration.join`). `prewarmed` becomes the first process.
    """

    def __init__(
        self,
        config: TrainConfig,
        *,
        hang_timeout_s: float = 120.0,
        start_timeout_s: float = 120.0,
        close_timeout_s: float = 10.0,
        script: Sequence[str] = (),
        prewarmed: PrewarmedTrainer | None = None,
        on_line: Callable[[str], None] = _log_line,
        on_notice: Callable[[str, str], None] = _log_notice,
    ) -> None:
        self.state: State = "stopped"
        self.num_starts = 0
        self.last_error = ""
        self.output = OutputSplitter(on_line, on_notice)
        self._config = self._worker_config = config
        self._script = tuple(script)
        self._prewarmed = prewarmed
        self._patience = SilenceTimeout(hang_timeout_s)
        self._patience_at_start = SilenceTimeout(max(start_timeout_s, hang_timeout_s))
        self._close_timeout_s = close_timeout_s
        self._worker: WorkerProcess | None = None
        self._was_stopped = False  # `over` has ended the script's loop, so more rounds need a new process

    @property
    def pid(self) -> int | None:
        return self._worker.pid if self._worker else None

    @property
    def progress(self) -> protocol.CommandProgress | None:
        return self._worker.progress if self._worker else None

    @property
    def has_loop_ended(self) -> bool:
        """Whether the script has left its training loop by itself."""
        return self._worker is not None and self._worker.has_loop_ended

    def resident_bytes(self) -> int | None:
        return self._worker.resident_bytes() if self._worker else None

    def configure(self, changes: Mapping[str, Any]) -> None:
        self._config = msgspec.structs.replace(self._config, **changes)

    async def open(self) -> TrainerOpened:
        if self._worker is not None and self.state != "starting":
            if can_reconfigure(self._worker_config, self._config) and not self._was_stopped:
                return await self._open(self._worker, self._patience)
            await self.aclose()
        await self._end()
        self.state = "starting"
        self._was_stopped = False
        self.num_starts += 1
        self.output.kept.clear()
        try:
            self._worker = self._adopted() or await WorkerProcess.start(self.output, self._script)
        except TrainerError as error:
            self.state = "stopped"
            self.last_error = str(error)
            raise
        return await self._open(self._worker, self._patience_at_start)

    def _adopted(self) -> WorkerProcess | None:
        """Return the spare as a worker, or None if there is none or it was used before."""
        return (
            WorkerProcess.adopt(self._prewarmed, self.output) if self._prewarmed and self._prewarmed.is_ours else None
        )

    async def _open(self, worker: WorkerProcess, patience: SilenceTimeout) -> TrainerOpened:
        self._worker_config = self._config
        command = protocol.OpenTrainer(worker.next_id(), self._config)
        opened: TrainerOpened = await self._call(worker, command, TrainerOpened, patience)
        return opened

    async def do(self, request: TrainerRequest[A]) -> A:
        if self._worker is None:
            raise TrainerError(self.last_error or "the trainer is not open")
        answer: A = await self._call(
            self._worker, protocol.RunRequest(self._worker.next_id(), request), request.answer_type()
        )
        return answer

    def hurry(self) -> None:
        if self._worker is not None and self.state != "starting":
            self._worker.send_nowait(protocol.Hurry(0))

    async def over(self) -> None:
        if self._worker is not None:
            self._was_stopped = bool(self._script) and not self.has_loop_ended
            await self._worker.over()

    async def aclose(self) -> None:
        """Save and stop. If the process hangs, kill it and log that. Also kill it if the caller is cancelled."""
        worker = self._worker = self._worker or self._adopted()  # a paused device frees the spare's memory too
        try:
            if worker is not None and self.state in ("ready", "busy"):  # any other has nothing to save
                patience = self._patience.to_end(self._close_timeout_s)
                why = await worker.call(protocol.Close(worker.next_id()), patience)
                if worker.is_lost or worker.returncode:
                    self.output.notice("stopped_unsaved", f"{why}; the next start resumes from the previous checkpoint")
        finally:
            with trio.move_on_after(KILL_S, shield=True):
                await self._end()

    async def _call(
        self, worker: WorkerProcess, command: protocol.Command, kind: Any, patience: SilenceTimeout | None = None
    ) -> Any:
        if self.state != "starting":
            self.state = "busy"
        answer = await worker.call(command, patience or self._patience)
        if isinstance(answer, protocol.CommandDone):
            self.state = "ready"
            return protocol.decode_result(answer.result, kind)
        if failed := isinstance(answer, protocol.CommandFailed):
            if answer.is_disk:
                self.state = "ready"
                raise StoreError(answer.message)
            if answer.traceback:
                self.output.notice("trainer_traceback", answer.traceback)
            if answer.is_unfit and self._script:  # a restart would fail in the same way
                await self._end()
                raise ConfigError(answer.message)
            if answer.is_unfit and (files := self._config.data.files):
                await self._end()
                self.last_error = answer.message
                raise UnfitDataError(answer.message, files)
            answer = answer.message
        returncode = worker.returncode
        await self._end()  # also reads its last output
        if self._script and returncode is not None and not failed:
            answer = describe_script_end(self._script, returncode, self.output.kept)
        asked = command.request if isinstance(command, protocol.RunRequest) else command
        stage = "open" if isinstance(asked, protocol.OpenTrainer) else type(asked).__name__.lower()
        self.last_error = f"trainer {stage}: {answer}"
        raise TrainerError(self.last_error)

    async def _end(self) -> None:
        worker = self._worker
        self._worker = None
        self.state = "stopped"
        if worker is not None:
            await worker.end()
