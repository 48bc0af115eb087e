"""`ProcessExecutor` runs the trainer in a child process and supervises it. Imports no torch.

    stopped ──open──▶ starting ──answer──▶ ready ◀──▶ busy       open again: other settings
       ▲                  │                  │          │
       └──────────────────┴── crash, hang, exit, error ─┘   each raises a TrainerError, after the process has ended

After any failure, the next `open` starts a new process, which resumes from the newest valid checkpoint. The caller
decides when to retry (`peer.core.timers`).
"""

from collections.abc import Callable, Mapping
from typing import Any, Literal

import msgspec
import structlog
import trio

from peer.core.messages import Digest
from peer.errors import NO_CAUSE, StoreError, TrainerError, UnfitDataError
from peer.train.client import protocol
from peer.train.client.liveness import SilenceTimeout
from peer.train.client.notices import NoticeHook, Topic
from peer.train.client.output import OutputSplitter
from peer.train.client.prewarming import PrewarmedTrainer
from peer.train.client.requests import AnyRequest, OutgoingFile, TrainerOpened, TrainerRequest
from peer.train.client.settings import TrainConfig, can_reconfigure
from peer.train.client.worker_process import Answer, WorkerProcess
from peer.train.failures import cause_of_exit, describe_exit

State = Literal["stopped", "starting", "ready", "busy"]
KILL_S = 10.0  # more than `WorkerProcess.end` ever takes
log = structlog.get_logger()


def _log_line(line: str) -> None:
    log.info("trainer_output", line=line)


def _log_notice(event: Topic | str, detail: str) -> None:
    log.warning(str(event), detail=detail)


class ProcessExecutor:
    """An `Executor` that runs the trainer in a child process.

    A process that is silent and idle for `hang_timeout_s` is killed (see `SilenceTimeout`). It sends a heartbeat with
    every local step, at most five per second. `start_timeout_s` applies while it starts, when it may wait for a slow
    server. `close_timeout_s` applies while it finishes its step and saves. `prewarmed` becomes the first process.
    """

    def __init__(
        self,
        config: TrainConfig,
        *,
        hang_timeout_s: float = 120.0,
        start_timeout_s: float = 120.0,
        close_timeout_s: float = 10.0,
        prewarmed: PrewarmedTrainer | None = None,
        on_line: Callable[[str], None] = _log_line,
        on_notice: NoticeHook = _log_notice,
    ) -> None:
        self.state: State = "stopped"
        self.num_starts = 0
        self.last_error = ""
        self._last_cause = NO_CAUSE
        self.output = OutputSplitter(on_line, on_notice)
        self._config = self._worker_config = config
        self._prewarmed = prewarmed
        self._patience = SilenceTimeout(hang_timeout_s)
        self._patience_at_start = SilenceTimeout(max(start_timeout_s, hang_timeout_s))
        self._close_timeout_s = close_timeout_s
        self._worker: WorkerProcess | None = None

    @property
    def pid(self) -> int | None:
        return self._worker.pid if self._worker else None

    @property
    def progress(self) -> protocol.CommandProgress | None:
        return self._worker.progress if self._worker else None

    def resident_bytes(self) -> int | None:
        return self._worker.resident_bytes() if self._worker else None

    def configure(self, changes: Mapping[str, Any]) -> None:
        self._config = msgspec.structs.replace(self._config, **changes)

    async def open(self) -> TrainerOpened:
        if self._worker is not None and self.state != "starting":
            if can_reconfigure(self._worker_config, self._config):
                return await self._open(self._worker, self._patience)
            await self._close()
        await self._end()
        self.state = "starting"
        try:
            self._worker = await self._start()
        except TrainerError as error:
            self.state = "stopped"
            self.last_error, self._last_cause = str(error), error.cause
            raise
        return await self._open(self._worker, self._patience_at_start)

    def _command_for(self, worker: WorkerProcess, request: AnyRequest) -> protocol.RunRequest:
        return protocol.RunRequest(worker.next_id(), request)

    async def _start(self) -> WorkerProcess:
        self.num_starts += 1
        self.output.forget()
        return self._adopted() or await WorkerProcess.start(self.output)

    def _adopted(self) -> WorkerProcess | None:
        """Return the spare as a worker, or None if there is none or it was used before."""
        return (
            WorkerProcess.adopt(self._prewarmed, self.output) if self._prewarmed and self._prewarmed.is_ours else None
        )

    async def _open(self, worker: WorkerProcess, patience: SilenceTimeout, handover: bytes = b"") -> TrainerOpened:
        self._worker_config = self._config
        command = protocol.OpenTrainer(worker.next_id(), self._config, handover)
        opened: TrainerOpened = await self._call(worker, command, TrainerOpened, patience)
        return opened

    async def do[A](self, request: TrainerRequest[A]) -> A:
        if self._worker is None:
            raise TrainerError(self.last_error or "the trainer is not open", self._last_cause)
        command = self._command_for(self._worker, request)
        answer: A = await self._call(self._worker, command, request.answer_type())
        return answer

    async def write_whole(self, snapshot: Digest) -> OutgoingFile:
        if (worker := self._worker) is None or self.state == "starting":
            raise StoreError("the trainer has stopped")
        answer = await worker.call_beside(protocol.WriteWhole(worker.next_id(), snapshot))
        if not isinstance(answer, protocol.CommandDone):
            raise StoreError(f"the trainer {answer}" if isinstance(answer, str) else answer.message)
        file: OutgoingFile = protocol.decode_result(answer.result, OutgoingFile)
        return file

    def hurry(self) -> None:
        if self._worker is not None and self.state != "starting":
            self._worker.send(protocol.Hurry(0))

    async def over(self) -> None:
        if self._worker is not None:
            await self._worker.listen()

    async def aclose(self) -> None:
        """Save and stop. If the process hangs, kill it and log that. Also kill it if the caller is cancelled."""
        await self._close()

    async def _close(self) -> None:
        worker = self._worker = self._worker or self._adopted()  # a paused device frees the spare's memory too
        try:
            if worker is not None and self.state in ("ready", "busy"):  # any other has nothing to save
                patience = self._patience.to_end(self._close_timeout_s)
                why = await self._ask_to_close(worker, protocol.Close(worker.next_id()), patience)
                if isinstance(why, protocol.CommandDone):
                    await worker.until_exit(patience)
                elif worker.is_lost or worker.returncode:
                    self.output.notice("stopped_unsaved", f"{why}; the next start resumes from the previous checkpoint")
        finally:
            with trio.move_on_after(KILL_S, shield=True):
                await self._end()

    async def _ask_to_close(self, worker: WorkerProcess, command: protocol.Close, patience: SilenceTimeout) -> Answer:
        return await worker.call(command, patience)

    async def _call(
        self, worker: WorkerProcess, command: protocol.Command, kind: Any, patience: SilenceTimeout | None = None
    ) -> Any:
        if self.state != "starting":
            self.state = "busy"
        answer = await worker.call(command, patience or self._patience)
        if isinstance(answer, protocol.CommandDone):
            self.state = "ready"
            return protocol.decode_result(answer.result, kind)
        cause = worker.cause
        if failed := isinstance(answer, protocol.CommandFailed):
            if answer.is_disk:
                self.state = "ready"
                raise StoreError(answer.message)
            if answer.traceback:
                self.output.notice("trainer_traceback", answer.traceback)
            if answer.is_unfit and (error := self._unfit_error(answer.message)):
                await self._end()
                self.last_error, self._last_cause = answer.message, answer.cause
                raise error
            cause, answer = answer.cause, answer.message
        returncode = worker.returncode
        await self._end()  # also reads its last output
        if returncode is not None and not (failed or worker.is_lost):
            ending = self._exit_error(returncode)
            answer, cause = str(ending), ending.cause
        asked = command.request if isinstance(command, protocol.RunRequest) else command
        stage = "open" if isinstance(asked, protocol.OpenTrainer) else type(asked).__name__.lower()
        self.last_error, self._last_cause = f"trainer {stage}: {answer}", cause
        raise TrainerError(self.last_error, cause)

    def _exit_error(self, returncode: int) -> TrainerError:
        return TrainerError(describe_exit(returncode), cause_of_exit(returncode))

    def _unfit_error(self, message: str) -> Exception | None:
        files = self._config.data.files
        return UnfitDataError(message, files) if files else None

    async def _end(self) -> None:
        worker = self._worker
        self._worker = None
        self.state = "stopped"
        if worker is not None:
            await worker.end()
