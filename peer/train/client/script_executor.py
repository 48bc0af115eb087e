"""`ScriptExecutor` runs a team's script as the trainer, and judges its end. Imports no torch.

    over       the model is final; the script waits a short time for the version, and then runs its last lines
    release    it has judged the version, so it saves, runs its last lines and ends as in plain Python
    later      our own worker stands in, because a restart of the script could overwrite its files

A script without `with` runs its last lines first. It then answers under `script_runner`, or else in an exit handler.
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

import structlog
import trio
from msgspec.structs import replace

from peer.core.run.position import Directions, Position
from peer.core.scores import SwarmScore
from peer.core.versions.buffers import BufferChecksum
from peer.errors import Cause, ConfigError, StoreError, TrainerError
from peer.store.record import write_record
from peer.train.client import protocol
from peer.train.client.liveness import SilenceTimeout
from peer.train.client.outcome import ScriptEndRecord, ScriptOutcome, ScriptStage
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import AnyRequest, TrainerAck, TrainerOpened
from peer.train.client.script_budget import budget_variables
from peer.train.client.script_runner import with_runner
from peer.train.client.settings import TrainConfig
from peer.train.client.worker_process import Answer, WorkerProcess
from peer.train.failures import BY_SIGNAL, LACKS_GUARD, NO_GUARD, proves_missing_guard, script_error

STAND_IN = ("-P", "-u", "-m", "peer.script.stand_in")
VERSION_WAIT_S = 60.0  # a version may need members that are failing, and the last lines must not wait for those
HANG_IN_LAST_LINES = Cause("a hang in its last lines")

log = structlog.get_logger()


class ScriptExecutor(ProcessExecutor):
    """`script` is a command that calls `murmuration.join`. It runs in `folder`, or else in the daemon's folder.

    `ProcessExecutor` describes the `options`.
    """

    def __init__(
        self,
        config: TrainConfig,
        script: Sequence[str],
        *,
        folder: Path | None = None,
        **options: Any,
    ) -> None:
        super().__init__(config, **options)
        self.position: Position | None = None
        self.on_position: Callable[[], None] = lambda: None  # the loop has made a step at the swarm's position
        self.directions: Callable[[], Directions] = Directions
        self.score: Callable[[], SwarmScore] = SwarmScore
        self.on_score_question: Callable[[int | None], None] = lambda _: self.answer_score(math.nan)
        self.lacks_samples = trio.Event()  # the script has joined with `samples=0`, and waits for `give_role`
        self.role: protocol.RoleAnswer | None = None
        self.steps = 0  # of the loop after its newest round, also if a crash has undone some
        self.num_returns = 0  # how often the script has gone back
        self.constant_buffers: tuple[BufferChecksum, ...] | None = None
        self.is_restarting = False  # the script is on its way to another epoch, so its end is no failure
        self.environment: dict[str, str] = {}  # further variables of the script
        self.socket_folder = config.folder.parent / "script-sockets"
        self.socket_places = (self.socket_folder, config.memory) if config.memory else (self.socket_folder,)
        self._command = tuple(script)
        self._folder = folder
        self._script: WorkerProcess | None = None  # after its release, this is no longer the worker
        self._report = protocol.ScriptReport()
        self._attempt = b""  # of `steps` and `position`
        self._release: protocol.Release | None = None  # until its answer
        self._has_stand_in = False
        self._has_final_model = False
        self._stopped_at: int | None = None  # `total_rounds`, when we ended a loop that had more steps
        self._last_position: Position | None = None  # it counts only if the script has finished
        self._lacks_guard = False
        self._awaits_wrapper = False
        self._hang: TrainerError | None = None  # for which we have killed the last lines
        self.output.watch = self._note_line

    @property
    def pid(self) -> int | None:
        return self._script.pid if self._script else super().pid

    @property
    def stage(self) -> ScriptStage:
        report = self._report
        is_released = self._script not in (None, self._worker)
        if is_released or report.end.has_exited or report.end.has_failed:
            return ScriptStage.JUST_LEFT if report.lacks_exit_code and not self._has_stand_in else ScriptStage.ENDED
        if (self._has_final_model or report.has_begun_last_lines) and self.state != "starting":
            return ScriptStage.OVER
        if self._serving is None:
            return ScriptStage.STARTING
        return ScriptStage.AFTER_LOOP if report.end.has_loop_ended else ScriptStage.IN_LOOP

    @property
    def runs_last_lines(self) -> bool:
        """Whether the script's process runs, although it takes no more commands."""
        script = self._script
        return script is not None and (script is not self._worker or self._awaits_wrapper) and script.returncode is None

    @property
    def end(self) -> ScriptEndRecord:
        return self._report.end

    @property
    def pass_steps(self) -> int:
        return self._report.pass_steps

    @property
    def waypoint(self) -> int | None:
        return self._report.waypoint

    @property
    def attempt(self) -> bytes:
        return self._report.attempt

    @property
    def needs_encore(self) -> bool:
        """Whether the script must start again, because its last lines may have lacked a variable of its loop."""
        return self._report.needs_encore

    @property
    def outcome(self) -> ScriptOutcome:
        report = self._report
        awaits_exit_code = self._script is not None
        has_finished = report.end.has_exited and not awaits_exit_code
        if report.end.has_failed and not report.needs_encore:
            return ScriptOutcome(has_finished, report.failure, report.cause)
        return ScriptOutcome(has_finished)

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Suspend the time limit of the script's start, because it waits for other sites."""
        self._patience_at_start.num_waiting += 1
        try:
            yield
        finally:
            self._patience_at_start.num_waiting -= 1

    def is_release_due(self, *, has_judged: bool) -> bool:
        """Return whether `release` must come before `over`. `has_judged`: no version needs this site's figures."""
        is_released = self.stage >= ScriptStage.ENDED and self._serving is None
        return not is_released and (has_judged or not self._config.has_versions)

    def answer_score(self, value: float) -> None:
        """End the wait that `on_score_question` has reported."""
        if self._script is not None:
            self._script.send(protocol.ScoreAnswer(0, value))

    def give_role(self, *, only_measures: bool) -> None:
        """Decide whether a script without samples only measures. That also applies to its later starts."""
        self.role = protocol.RoleAnswer(0, only_measures)
        self._send_role()

    def _send_role(self) -> None:
        if self._script is not None and self.role is not None:
            self._script.send(self.role)

    async def open(self) -> TrainerOpened:
        await self._complete_release()
        if self._stopped_at not in (None, self._config.total_rounds):  # rounds were added, so the loop continues
            await self.aclose()
            self._report = protocol.ScriptReport()
        if (script := self._serving) is not None and self.stage > ScriptStage.IN_LOOP:
            try:
                return await self._open(script, self._patience)  # it builds a new trainer itself, if need be
            except TrainerError:
                if self.stage < ScriptStage.ENDED:
                    raise
        return await super().open()

    async def forget_end(self) -> bool:
        """Let the next `open` start a script that has ended, instead of its stand-in. Return whether it has ended."""
        if self.stage < ScriptStage.ENDED:
            return False
        await self.aclose()
        self._report = protocol.ScriptReport()
        return True

    async def release(self) -> None:
        """Let the script save and end. `open` then starts the stand-in. Raises `StoreError` or `TrainerError`."""
        if (script := self._serving) is not None:
            self._note_last_round()
            self._release = self._release or protocol.Release(script.next_id())
            await self._complete_release()

    async def over(self) -> None:
        if (script := self._script) is None:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_training, script)
            await script.listen()
            nursery.cancel_scope.cancel()
        if script is self._worker:  # the next command closes its pipes
            self._judge(script.returncode)
        elif script is self._script:
            await self._end_script()

    async def limit_last_lines(self, applies: Callable[[], bool]) -> NoReturn:
        """Kill last lines that hang, at a time when `applies()`. That is their failure.

        They have the limits of `SilenceTimeout`, and their output takes the place of heartbeats.
        """
        idle_s = self._patience.silence_s
        before, began = None, 0.0
        while True:
            await trio.sleep(idle_s)
            if (script := self._script) is None or not self.runs_last_lines:
                before = None
                continue
            work, now = script.usage(), trio.current_time()
            if before is None:
                began = now
            elif applies():
                silent_s = now - max(began, self.output.fed_at or began)
                if not work.is_busy_since(before, idle_s):
                    self._kill_last_lines(script, f"used neither processor nor disk for {idle_s:.0f} s")
                elif silent_s >= self._patience.most_s:
                    self._kill_last_lines(script, f"printed nothing for {silent_s:.0f} s")
            before = work

    def _kill_last_lines(self, script: WorkerProcess, why: str) -> None:
        says = f"the last lines were killed, because they have {why} while another job waited"
        self._hang = TrainerError(f"{says}; if they need longer, raise train.hang_timeout_s", HANG_IN_LAST_LINES)
        script.kill()

    async def aclose(self) -> None:
        try:
            await super().aclose()
            if self._script is not None:  # its last lines still run
                await self._script.until_exit(self._patience.to_end(self._close_timeout_s))
        finally:
            await self._end_script()  # noqa: ASYNC102  # it cannot be cancelled

    @property
    def _serving(self) -> WorkerProcess | None:
        return self._script if self._script is self._worker and self.state != "starting" else None

    async def _start(self) -> WorkerProcess:
        self._has_stand_in = self.stage >= ScriptStage.ENDED
        if self._has_stand_in:
            return await WorkerProcess.start(self.output, STAND_IN)
        self.num_starts += 1
        self.is_restarting = self._lacks_guard = False
        self._hang = None
        self.output.forget()
        self._report, self._has_final_model, self._stopped_at = protocol.ScriptReport(), False, None
        command = with_runner(self._command, self._folder)
        environment = self.environment | budget_variables(self._config)
        self._script = await WorkerProcess.start_script(
            self.output, command, self._config.folder, self.socket_places, self._take_news, environment, self._folder
        )
        return self._script

    async def _open(self, worker: WorkerProcess, patience: SilenceTimeout, handover: bytes = b"") -> TrainerOpened:
        return await super()._open(worker, patience, handover if worker is self._script else self._report.handover)

    async def _call(
        self, worker: WorkerProcess, command: protocol.Command, kind: Any, patience: SilenceTimeout | None = None
    ) -> Any:
        try:
            return await super()._call(worker, command, kind, patience)
        except TrainerError as error:
            if self._lacks_guard and self.stage < ScriptStage.ENDED:
                raise ConfigError(NO_GUARD, LACKS_GUARD) from error  # a restart would fail in the same way
            raise

    def _note_line(self, line: str) -> None:
        """End a script whose workers cannot start, because a Pool would replace them without end."""
        if self._script is not None and not self._lacks_guard and proves_missing_guard(line):
            self._lacks_guard = True
            self._script.kill()

    async def _end_training(self, script: WorkerProcess) -> None:
        total_rounds, self._has_final_model = self._config.total_rounds, True
        if script is self._worker:
            script.send(protocol.EndTraining(0, awaits_version=True))
            await trio.sleep(VERSION_WAIT_S)
        if script is self._worker and total_rounds == self._config.total_rounds:
            self._note_last_round()
            script.send(protocol.EndTraining(0))

    async def _ask_to_close(self, worker: WorkerProcess, command: protocol.Close, patience: SilenceTimeout) -> Answer:
        answer = await super()._ask_to_close(worker, command, patience)
        if (
            worker.is_lost and worker is self._script and self.stage <= ScriptStage.IN_LOOP
        ):  # it may wait between two steps
            worker.is_lost = False
            answer = await worker.call(replace(command, is_urgent=True), self._patience.to_end(self._close_timeout_s))
        return answer

    def _command_for(self, worker: WorkerProcess, request: AnyRequest) -> protocol.RunRequest:
        return replace(super()._command_for(worker, request), directions=self.directions(), score=self.score())

    def _note_last_round(self) -> None:
        self._stopped_at = None if self.end.has_loop_ended else self._config.total_rounds

    async def _complete_release(self) -> None:
        """Wait for the answer to `Release`, also if its caller was cancelled."""
        if self._release is None or (script := self._serving) is None:
            return
        try:
            await self._call(script, self._release, TrainerAck)
        except StoreError:
            self._release = None
            raise
        except TrainerError:
            if self.stage < ScriptStage.ENDED:
                raise
        self._release, self._worker, self.state = None, None, "stopped"

    def _take_news(self, news: protocol.ScriptNews) -> None:
        may_have_failed = self._report.lacks_exit_code and not self._report.has_begun_last_lines
        if isinstance(news, protocol.PositionReport) and may_have_failed:
            self._last_position = news.position
        elif isinstance(news, protocol.PositionReport):
            self._take_position(news.position)
        elif isinstance(news, protocol.BufferReport):
            self.constant_buffers = news.constant
        elif isinstance(news, protocol.ScoreQuestion):
            self.on_score_question(news.round)
        elif isinstance(news, protocol.RoleQuestion):
            self.lacks_samples.set()
            self._send_role()
        elif isinstance(news, protocol.ScriptRestart):
            self.is_restarting = True
            log.info("script_restarts")
        elif isinstance(news, protocol.ScriptReturn):
            self.is_restarting = not news.has_arrived
            self.num_returns += not news.has_arrived
            self.steps, self.position = 0, None
        else:
            self._take_report(news)

    def _take_position(self, position: Position) -> None:
        self.position, self._last_position = position, None
        self.steps = round(position.steps + position.pace * (position.cycle == 1))
        self.on_position()

    def _take_report(self, report: protocol.ScriptReport) -> None:
        before, self._report = self._report.end, report
        if report.attempt != self._attempt:
            self._attempt, self.steps, self.position = report.attempt, 0, None
        if not self.is_restarting:
            self.steps = max(self.steps, report.end.steps)
        if report.end.has_loop_ended and not before.has_loop_ended:
            log.info("script_loop_ended", steps=report.end.steps)
        if report.end.has_failed and not before.has_failed:
            log.warning("script_failed", error=report.failure)

    def _judge(self, returncode: int | None) -> None:
        """Record the exit code of the last lines. It also covers the other ranks. None: we have killed the script."""
        report = self._report
        if report.lacks_exit_code and returncode == 0 and not report.has_begun_last_lines:
            report = replace(report, end=replace(report.end, has_loop_ended=True), has_begun_last_lines=True)
            if self._last_position is not None:
                self._take_position(self._last_position)
        if returncode is None or not report.has_begun_last_lines or report.end.has_failed:
            return
        if report.end.has_exited and self._hang is None and not 0 < returncode < BY_SIGNAL:
            return
        error = self._exit_error(returncode) if returncode else TrainerError(report.failure, report.cause)
        failure = str(error)
        end = replace(report.end, has_exited=not failure, has_failed=bool(failure))
        self._take_report(replace(report, end=end, failure=failure, cause=error.cause))
        if failure and report.lacks_exit_code:  # the script has saved the point from which it must resume
            return
        try:
            write_record(report.end_file, end)
        except StoreError as error:
            self.output.notice("script_not_saved", str(error))

    def _exit_error(self, returncode: int) -> TrainerError:
        if self._hang is not None:
            return self._hang
        if self._lacks_guard:
            return TrainerError(NO_GUARD, LACKS_GUARD)
        if self._report.failure:
            return TrainerError(self._report.failure, self._report.cause)
        if self._report.handover and not returncode:
            return TrainerError("the script has exited while the daemon still needed it")
        return script_error(self._command, returncode, self.output.kept)

    def _unfit_error(self, message: str) -> ConfigError:
        return ConfigError(message)  # a restart would fail in the same way

    async def _end(self) -> None:
        if (script := self._script) is self._worker:
            if script is not None and self._report.lacks_exit_code and not script.is_lost:
                self._awaits_wrapper = True
                try:
                    await script.listen()  # only the end of its wrapper has the code
                finally:
                    self._awaits_wrapper = False
            self._release, self._worker = None, None
            await self._end_script()
        await super()._end()

    async def _end_script(self) -> None:
        if (script := self._script) is not None:
            returncode = script.returncode
            await script.end()
            if script is self._script:
                self._script = None
                self._judge(returncode)
