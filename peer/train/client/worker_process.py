"""One trainer process, with its socket and its output. Imports no torch."""

import contextlib
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import trio

from peer.advice import reader_variables
from peer.errors import NO_CAUSE, Cause, TrainerError
from peer.system.process_family import ProcessFamily
from peer.train.client import protocol
from peer.train.client.liveness import ResourceUsage, SilenceTimeout, process_tree, usage_of
from peer.train.client.output import OutputSplitter
from peer.train.client.prewarming import WORKER, PrewarmedTrainer, spin_wait_environment
from peer.train.client.script_socket import ALL_CORES_VARIABLE, SOCKET_VARIABLE, ScriptSocket
from peer.train.failures import describe_exit

_READ_BYTES = 1 << 16
_DRAIN_S = 0.5  # limit for reading a dead process's pipe, which its children may keep open
_LAUNCHER_S = 60.0  # from the end of rank 0 to that of its launcher; torchrun gives the other ranks 30 s
_REAP_S = 5.0  # SIGKILL is immediate, except in a system call that hangs (a dead network disk)

HANG = Cause("a hang")

Answer = protocol.CommandDone | protocol.CommandFailed | str


def search_path(python: Path) -> str:
    """Return a PATH that begins with the programs of an interpreter's environment."""
    return os.pathsep.join([str(python.parent), os.environ.get("PATH", os.defpath)])


def _for_script(address: Path) -> dict[str, str]:
    """Return the extra environment of a script. Its `python` is the daemon's interpreter."""
    path = search_path(Path(sys.executable))
    cores = {} if "OMP_NUM_THREADS" in os.environ else {ALL_CORES_VARIABLE: "1"}
    return {SOCKET_VARIABLE: str(address), "PYTHONUNBUFFERED": "1", "PATH": path} | cores | spin_wait_environment()


class _AdoptedProcess:
    """Gives a spare the methods of `trio.Process` that we use. trio cannot adopt a running process."""

    def __init__(self, prewarmed: PrewarmedTrainer) -> None:
        self.pid = prewarmed.child.pid
        self.stdout = trio.lowlevel.FdStream(prewarmed.output)
        self.stderr = None  # it is in `stdout`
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


async def _open_process(command: Sequence[str], variables: Mapping[str, str], **options: Any) -> trio.Process:
    """Start a process in a new session, so that Ctrl-C in the terminal does not reach it."""
    streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    options["env"] = {**os.environ, **reader_variables(), **variables}
    process: trio.Process = await trio.lowlevel.open_process(command, start_new_session=True, **streams | options)
    return process


@contextlib.contextmanager
def _starting() -> Iterator[contextlib.ExitStack]:
    """Yield a stack that is closed only if the start fails. Raises `TrainerError`."""
    try:
        with contextlib.ExitStack() as stack:
            yield stack
            stack.pop_all()
    except OSError as error:
        raise TrainerError(f"cannot start the trainer process: {error}") from error


class WorkerProcess:
    """A running `python -m peer.train.trainer.worker`, or a script. Always call `end`.

    It has no background task. The output is read, and an exit is noticed, only during a command or `listen`. In
    between, output waits in the pipe. If the pipe is full (64 kB), the trainer's printing thread blocks.
    """

    def __init__(
        self,
        process: trio.Process | _AdoptedProcess,
        connection: socket.socket | ScriptSocket,
        output: OutputSplitter,
        on_report: Callable[[protocol.ScriptNews], None] = lambda _: None,
        family: ProcessFamily | None = None,
    ) -> None:
        self.pid = process.pid
        self.progress: protocol.CommandProgress | None = None
        self.is_lost = False  # it hangs or has broken the protocol
        self.cause = NO_CAUSE  # of that
        self._process = process
        self._family = family
        self._script_socket = connection if isinstance(connection, ScriptSocket) else None
        self._connection = None if isinstance(connection, ScriptSocket) else _stream_of(connection)
        self._output = output
        self._on_report = on_report
        self._frames = protocol.FrameDecoder()
        self._answer: protocol.CommandDone | protocol.CommandFailed | None = None  # the newest one
        self._beside: dict[int, Answer] = {}  # by the id of a `call_beside`; "" until the answer
        self._last_id = self._num_reads = 0
        self._unsent = bytearray()  # frames that the socket has not taken yet
        self._reading, self._receiving = trio.Lock(), trio.Lock()

    @classmethod
    async def start(cls, output: OutputSplitter, worker: Sequence[str] = WORKER) -> WorkerProcess:
        """Start Python with the arguments `worker`. Raises `TrainerError`."""
        ours, theirs = socket.socketpair()
        with theirs, _starting() as undo:
            undo.callback(ours.close)
            command = [sys.executable, *worker, str(theirs.fileno())]
            process = await _open_process(command, {}, pass_fds=[theirs.fileno()])
        return cls(process, ours, output)

    @classmethod
    async def start_script(
        cls,
        output: OutputSplitter,
        script: Sequence[str],
        owner: Path,
        folders: Sequence[Path],
        on_report: Callable[[protocol.ScriptNews], None],
        environment: Mapping[str, str],
        working_folder: Path | None = None,
    ) -> WorkerProcess:
        """Start the only script of the folder `owner`. Its socket may be in one of `folders`. Raises `TrainerError`."""
        with _starting() as undo:
            listening = ScriptSocket(*folders)
            undo.callback(listening.close)
            family = ProcessFamily(owner)
            undo.callback(family.close)
            variables = _for_script(listening.path) | dict(environment) | family.variables
            errors = subprocess.PIPE if output.splits_errors else subprocess.STDOUT
            process = await _open_process(list(script), variables, cwd=working_folder, stderr=errors)
        return cls(process, listening, output, on_report, family)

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
        except OSError, IndexError, ValueError:
            return None
        return pages * os.sysconf("SC_PAGE_SIZE")

    def usage(self) -> ResourceUsage:
        """Return the work that the process and its descendants have done."""
        return usage_of(self.pid, self._family.processes() if self._family else ())

    async def call(self, command: protocol.Command, patience: SilenceTimeout) -> Answer:
        """Send `command` and return its answer. If the process ends, hangs or misbehaves, return the reason."""
        why = await self._watched(partial(self._ask, command, patience))
        return self._answer if self._answer is not None and self._answer.id == command.id else why

    async def call_beside(self, command: protocol.Command) -> Answer:
        """Do the same as `call` for a command that overlaps with others. Only those detect a hang."""

        async def ask() -> None:
            self.send(command)
            while not self._beside[command.id]:
                await self._receive(SilenceTimeout(math.inf))

        self._beside[command.id] = ""
        why = await self._watched(ask)
        return self._beside.pop(command.id) or why  # a cancelled call keeps its id, for its late answer

    async def until_exit(self, patience: SilenceTimeout) -> None:
        """Forward the output and the reports until the process ends or hangs."""
        await self._watched(partial(self._receive_all, patience))

    async def listen(self) -> None:
        """Forward the output and the reports until the process ends, however long that takes. Calls may overlap."""
        await self.until_exit(SilenceTimeout(math.inf))
        async with trio.open_nursery() as nursery:  # a wrapper may go on after the script
            nursery.start_soon(self._read_output)
            await self._process.wait()
            nursery.cancel_scope.cancel()

    def send(self, command: protocol.Command) -> None:
        """Send `command` after all earlier ones, and wait for nothing."""
        self._unsent += protocol.encode_frame(command)
        self._flush()

    def _flush(self) -> None:
        """Write as much as the socket takes now."""
        if self._connection is None or not self._unsent:
            return
        try:
            del self._unsent[: os.write(self._connection.socket.fileno(), self._unsent)]
        except BlockingIOError:
            return
        except OSError:  # the process is ending, but its last reports may still be unread
            self._unsent.clear()

    def kill(self) -> None:
        """Kill the process and its descendants, if it still runs."""
        if self.returncode is not None:
            return
        tree = process_tree(self.pid)
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left
            os.killpg(self.pid, signal.SIGKILL)  # it leads a session, so the group has no other processes
        for process in tree:  # some have a separate session, such as torchrun's workers
            with contextlib.suppress(psutil.Error):
                process.kill()
        if self._family is not None:
            self._family.kill()

    async def end(self) -> int | None:
        """Kill the process and its descendants, read its last output, and close the pipes. Cannot be cancelled."""
        with trio.CancelScope(shield=True):
            if self.returncode is None:
                self.kill()
                with trio.move_on_after(_REAP_S):
                    await self._process.wait()
            with trio.move_on_after(_DRAIN_S):
                await self._read_output()
            if self._family is not None:  # only now, so that helpers such as `tee` can end by themselves
                self._family.close()
            self._output.finish()
            for pipe in filter(None, (self._process.stdout, self._process.stderr)):
                await pipe.aclose()
            if self._connection is not None:
                await self._connection.aclose()
            elif self._script_socket is not None and self._script_socket.listener.fileno() >= 0:
                trio.lowlevel.notify_closing(self._script_socket.listener)
                self._script_socket.close()
        return self.returncode

    async def _watched(self, work: Callable[[], Awaitable[None]]) -> str:
        """Run `work` and forward the output. Return the reason in case that it has not ended by itself."""
        why = ""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_output)
            nursery.start_soon(self._notice_end, nursery.cancel_scope)
            try:
                await work()
            except trio.BrokenResourceError, trio.ClosedResourceError:  # the process will exit soon
                with trio.move_on_after(_LAUNCHER_S if self._script_socket else _REAP_S):
                    await self._process.wait()
            except TrainerError as error:
                why, self.cause = str(error), error.cause
                self.is_lost = True
            nursery.cancel_scope.cancel()
        return why or ("closed its pipe" if self.returncode is None else describe_exit(self.returncode))

    async def _ask(self, command: protocol.Command, patience: SilenceTimeout) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        self.send(command)
        while self._connection is None:
            await self._receive(patience)
        while self._unsent:
            await self._connection.wait_send_all_might_not_block()
            self._flush()
        while self._answer is None or self._answer.id != command.id:  # the caller of another one was cancelled
            await self._receive(patience)

    async def _receive_all(self, patience: SilenceTimeout) -> None:
        while True:
            await self._receive(patience)

    async def _receive(self, patience: SilenceTimeout) -> None:
        """Return when any task has read from the process. Raises `TrainerError` if it hangs."""
        num_reads = self._num_reads
        began = trio.current_time()
        most_s = patience.most_s
        half_s = patience.silence_s / 2
        before: ResourceUsage | None = None
        while True:
            with trio.move_on_after(half_s):
                async with self._receiving:
                    if num_reads == self._num_reads:
                        await self._read_reports()
                        self._num_reads += 1
                patience.note(trio.current_time() - began)
                return
            if patience.num_waiting:
                began, before = trio.current_time(), None
                continue
            work = self.usage()
            silent_s = trio.current_time() - began
            if before is not None:
                silence = f"no sign of life for {silent_s:.0f} s"
                if not work.is_busy_since(before, half_s):
                    raise TrainerError(f"{silence}{self._stage()}", HANG)
                if silent_s >= most_s:
                    patience.note_ended(silent_s)
                    raise TrainerError(f"{silence}, though it is busy{self._stage()}", HANG)
                self._output.notice(patience.event, f"{silence}, but it is busy{self._stage()}: {patience.advice}")
            before = work

    async def _read_reports(self) -> None:
        if self._connection is None:
            assert self._script_socket is not None
            if self._script_socket.listener.fileno() < 0:
                raise trio.ClosedResourceError
            await trio.lowlevel.wait_readable(self._script_socket.listener)
            self._connection = _stream_of(self._script_socket.listener.accept()[0])
            self._script_socket.close()
            return
        self._flush()
        if not (data := await self._connection.receive_some(_READ_BYTES)):
            raise trio.BrokenResourceError
        for report in map(protocol.decode_report, self._frames.feed(bytes(data))):
            if isinstance(report, protocol.CommandProgress):
                self.progress = report
            elif isinstance(report, protocol.WorkerNotice):
                self._output.notice(report.event, report.detail)
            elif isinstance(report, protocol.ScriptNews):
                self._on_report(report)
            elif report.id in self._beside:
                self._beside[report.id] = report
            else:
                self._answer = report

    def _stage(self) -> str:
        return f" (it was {self.progress.stage})" if self.progress else ""

    async def _notice_end(self, scope: trio.CancelScope) -> None:
        await self._process.wait()
        scope.relative_deadline = _DRAIN_S

    async def _read_output(self) -> None:
        async with self._reading, trio.open_nursery() as nursery:
            for pipe in filter(None, (self._process.stdout, self._process.stderr)):
                nursery.start_soon(self._read_pipe, pipe)

    async def _read_pipe(self, pipe: trio.abc.ReceiveStream) -> None:
        with contextlib.suppress(trio.ClosedResourceError):
            while data := await pipe.receive_some(_READ_BYTES):
                self._output.feed(bytes(data), trio.current_time(), is_error=pipe is self._process.stderr)


def _stream_of(connection: socket.socket) -> trio.SocketStream:
    return trio.SocketStream(trio.socket.from_stdlib_socket(connection))
