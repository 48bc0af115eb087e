"""Keeps the trainer running: one request at a time, and a new trainer after each crash.

Callers take turns in the order of their calls. After a crash, the next call waits and then opens a new trainer. The
wait grows with each crash since `reset_backoff`. A trainer that cannot use the device's data restarts when its files
change. One that keeps running out of memory restarts only once an hour.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from peer.core.rounds.round_time import RoundTime
from peer.core.rounds.snapshots import RoundReady
from peer.core.run.needs import SitePause
from peer.core.timers import Backoff, UniformSource
from peer.errors import NO_CAUSE, Cause, ConfigError, StoreError, TrainerError, UnfitDataError
from peer.evaluation.metrics import EvaluationResult
from peer.learning.run_owner import RunOwner
from peer.status.device import State
from peer.status.waiting import Wait, Waiting
from peer.system.file_changes import stamps_of
from peer.train.client import requests
from peer.train.client.outcome import ScriptOutcome, ScriptStage
from peer.train.client.requests import Executor, Mixed, SavedCheckpoint, SnapshotWritten, TrainerOpened, TrainerRequest
from peer.train.client.script_executor import ScriptExecutor
from peer.train.out_of_memory import OUT_OF_MEMORY

MEMORY_RETRY_S = 3600.0  # after two shortages of memory in a row; another program may free some by then
LOOK_S = 5.0  # between two checks of data files that need a correction
MAX_TRIES = 2  # of a request that crashes the trainer
DISK_RETRY = Backoff(base_s=1.0, cap_s=60.0)

type Work[T] = TrainerRequest[T] | Callable[[], Awaitable[T]]
"""A request, or a function whose requests must not be interleaved with others."""

log = structlog.get_logger()


async def wait_for_correction(paths: Sequence[Path], ask: Callable[[], None]) -> None:
    """Call `ask`, then return when a file changes, appears or disappears. `paths` are files, folders or patterns."""
    look = partial(trio.to_thread.run_sync, stamps_of, paths, abandon_on_cancel=True)
    before = await look()
    ask()  # only now, because a quick correction would otherwise be missed
    while await look() == before:  # noqa: ASYNC110  # files raise no event
        await trio.sleep(LOOK_S)


@dataclass
class LearningProgress:
    """The last known state of the learning, for the status and the metrics."""

    state: State = "starting"
    wait: Waiting = Waiting()  # noqa: RUF009  # frozen
    opened: TrainerOpened | None = None
    trained: SnapshotWritten | None = None
    mixed: Mixed | None = None
    ready: RoundReady | None = None
    accuracy: float | None = None  # of the current model
    own_accuracy: EvaluationResult | None = None  # the same on this device's held-out data
    saved_round: int | None = None
    saved_at: float | None = None  # trio clock
    save_error: str = ""
    num_crashes: int = 0
    num_failures: int = 0  # crashes since `reset_backoff`
    last_error: str = ""
    last_cause: Cause = NO_CAUSE
    round_s: float = 0.0  # duration of the last round
    round_time: RoundTime | None = None  # of the last exchange after local steps, under the protocol `rounds`
    ahead_s: float = 0.0  # of the next round's local steps that have run during this exchange
    round_began: float = -math.inf
    rest_s: float = 0.0  # from the start of this round to the start of the next, while the model does not improve
    first_round: int = 0  # at which the loop begins; set only in a swarm with versions, whose loops may wait long
    has_version: bool = False  # all members, also new ones, continue from a version
    model_file: Path | None = None  # the swarm's newest model, if that is not the trainer's
    has_contributed: bool | None = None  # the model has kept local steps of this loop; None: not so far
    trainer_round: int = 0  # the gossip step of the trainer's model, which a crash takes back
    pause: SitePause | None = None
    num_breaks: int = 0  # how often the trainer was stopped for a pause
    on_done: Callable[[], None] = lambda: None  # when the state becomes "done"

    def enter(self, state: State) -> None:
        """Begin an activity, which ends any wait."""
        if state == "done" and self.state != "done":
            self.on_done()
        self.state, self.wait = state, Waiting()

    def wait_for(self, reason: Wait, detail: str = "") -> None:
        self.state, self.wait = "waiting", Waiting(reason, detail)

    def note_trained(self, written: SnapshotWritten) -> None:
        """Record the result of local steps."""
        self.trained = written
        self.accuracy = written.accuracy
        if written.samples and self.opened is not None and not self.samples:  # the local steps had failed so far
            self.opened = msgspec.structs.replace(self.opened, samples=written.samples)

    def note_exchange(self, ready: RoundReady, mixed: Mixed) -> None:
        """Record the end of a gossip step."""
        has_failed = self.trained is not None and self.trained.samples == 0
        if not (ready.catches_up or has_failed):  # a device that catches up discards its local steps
            self.has_contributed = True
        self.ready = ready
        self.note_mixed(mixed)
        self.round_s = trio.current_time() - self.round_began

    def note_mixed(self, mixed: Mixed) -> None:
        """Record the figures of the model that a mix, a merge or a version has left."""
        self.mixed, self.trainer_round = mixed, mixed.round
        self.accuracy = mixed.accuracy
        self.own_accuracy = mixed.own_accuracy

    @property
    def waiting_for(self) -> str:
        """The wait in words, for people."""
        return self.wait.sentence

    @property
    def samples(self) -> int:
        """The size of the local training set; 0 until the trainer is open."""
        return 0 if self.opened is None else self.opened.samples

    @property
    def num_pieces(self) -> int:
        """The rounds that send the model once."""
        return 1 if self.opened is None else self.opened.num_pieces

    @property
    def main_metric(self) -> float | None:
        """The local figure by which progress is judged: from the held-out loss, unless there is a common test set."""
        has_common_test = self.opened is not None and self.opened.has_common_test
        return self.accuracy if has_common_test or self.own_accuracy is None else self.own_accuracy.progress

    @property
    def auc_field(self) -> dict[str, float]:
        """The log's field for the AUC on local held-out rows, if their classes are unequal."""
        ranked = None if self.own_accuracy is None else self.own_accuracy.ranked
        return {} if ranked is None else {"auc": round(ranked.auc.value, 4)}

    @property
    def metric(self) -> str:
        """The name of the metric in `accuracy`."""
        found = self.own_accuracy or self.opened
        return "metric" if found is None else found.metric


class TrainerSupervisor:
    """Restarts `executor` after crashes, with the delays of `restart`, and reports its state in `progress`.

    `has_checkpoints` is false if the device does not resume from the trainer's checkpoints.
    """

    def __init__(
        self, executor: Executor, *, restart: Backoff, rng: UniformSource, has_checkpoints: bool = True
    ) -> None:
        self.progress = LearningProgress()
        self._has_checkpoints = has_checkpoints
        self.executor = executor
        self._restart = restart
        self._rng = rng
        self._is_open = False
        self._unfit: UnfitDataError | None = None
        self._num_shortages = 0  # the last crashes in a row that lacked memory
        self._turn = trio.Lock()
        self._makes_way = False  # of the running call
        self._calling = trio.CancelScope()
        self._break = trio.CancelScope()
        self._is_closed = False
        self._heartbeat: object = None  # the trainer's last one at the previous `has_worked`
        self.run = RunOwner(executor, self._end_script)
        self.on_open: Callable[[], None] = lambda: None  # before a new trainer gets its first request
        self.on_loss: Callable[[], None] = lambda: None  # after a crash or for a pause, so a new trainer must load
        self.hands_over = False  # the next learning loop takes over the running trainer

    async def open(self) -> TrainerOpened:
        """Open the trainer for the first time, retrying until it works."""
        async with self._turn:
            if self._is_open and self.progress.opened is not None:  # a pause at the start has opened it
                return self.progress.opened
            return await self._open()

    async def open_again(self) -> TrainerOpened:
        """Like `open`, but start a script again that has run its last lines."""
        async with self._turn:
            if isinstance(self.executor, ScriptExecutor) and await self.executor.forget_end():
                self._is_open = False
        return await self.open()

    async def call[T](self, work: Work[T], *, makes_way: bool = False) -> T:
        """Run `work`, opening the trainer first if necessary.

        With `makes_way`, the work ends early when other calls wait, and the caller repeats it. Work that a pause
        interrupts is repeated afterwards. After `aclose`, calls block until they are cancelled. Raises `TrainerError`,
        already logged, if the trainer crashed, and passes on `StoreError`.
        """
        while True:
            if self._makes_way:
                self.executor.hurry()
            async with self._turn:
                with trio.CancelScope() as self._calling:
                    if not self._is_open:
                        await self._open()
                    self._makes_way = makes_way
                    if makes_way and self._turn.statistics().tasks_waiting:
                        self.executor.hurry()
                    try:
                        return await (self.executor.do(work) if isinstance(work, TrainerRequest) else work())
                    except TrainerError as error:
                        self._is_open = False
                        self.on_loss()
                        self._note_crash(error)
                        raise
                    finally:
                        self._makes_way = False

    async def retry_until_done[T](self, work: Work[T]) -> T:
        """Run `work` until it succeeds, through trainer crashes and a full disk."""
        save_error = self.progress.save_error
        failures = 0
        while True:
            try:
                result = await self.call(work)
            except TrainerError:
                continue  # already logged; the next try opens a new trainer
            except StoreError as error:
                await self.wait_for_disk(error, failures)
                failures += 1
            else:
                if failures:
                    self.progress.save_error = save_error
                return result

    async def wait_for_disk(self, error: StoreError, failures: int) -> None:
        """Report a failed write, and wait until the next try is due. `failures` counts the earlier tries."""
        progress = self.progress
        before = (progress.state, progress.wait)
        progress.wait_for(Wait.DISK, str(error))
        progress.save_error = str(error)
        log.warning("snapshot_not_saved", error=str(error))
        await trio.sleep(DISK_RETRY.delay(failures, self._rng))
        if progress.wait.reason is Wait.DISK:  # otherwise another task has gone on meanwhile
            progress.state, progress.wait = before

    async def attempt[T](self, work: Work[T]) -> T | None:
        """Run `work`, or return None if it crashes the trainer `MAX_TRIES` times."""
        for _ in range(MAX_TRIES):
            with contextlib.suppress(TrainerError):
                return await self.call(work)
        return None

    async def save(self) -> None:
        """Write a checkpoint now, unless the trainer is closed and so has saved. Raises as `call` does."""
        if self._is_open and self._has_checkpoints:
            await self.call(requests.Save())

    @property
    def is_script_in_loop(self) -> bool:
        """Whether the trainer is a script that has steps left."""
        return getattr(self.executor, "stage", ScriptStage.ENDED) <= ScriptStage.IN_LOOP and not self.run.has_loop_ended

    @property
    def script_attempt(self) -> bytes:
        """The `ScriptFiles.attempt` of an open script."""
        return getattr(self.executor, "attempt", b"")

    @property
    def script_outcome(self) -> ScriptOutcome:
        """How the last lines of a script have ended."""
        return getattr(self.executor, "outcome", ScriptOutcome())

    async def _end_script(self, has_judged: bool) -> None:
        """Give a script the final model, let its process end if that is due, and log its output until then."""
        executor = self.executor
        if not isinstance(executor, ScriptExecutor):
            if not has_judged:
                await executor.over()
            return
        is_due = executor.is_release_due(has_judged=has_judged)
        if is_due:
            await self.retry_until_done(partial(self._release, executor))
            self.reset_backoff()
        await executor.over()
        if executor.needs_encore and (is_due or has_judged):
            await self.open_again()
            await self._end_script(has_judged)

    async def _release(self, executor: ScriptExecutor) -> None:
        self._is_open = False  # as in a pause; the next call opens the stand-in
        self.progress.num_breaks += 1
        await executor.release()

    def has_worked(self) -> bool:
        """Return whether a sound trainer is busy, and has shown progress since the previous call."""
        before = self._heartbeat
        self._heartbeat = getattr(self.executor, "progress", object())  # only `ProcessExecutor` has heartbeats
        is_busy = self.progress.state in ("training", "mixing")
        is_silent = self.progress.opened is not None and not self.progress.opened.has_heartbeats
        shows_progress = is_silent or self._heartbeat is not before
        return is_busy and self._is_open and not self.progress.num_failures and shows_progress

    @property
    def is_open(self) -> bool:
        """Whether the trainer runs, and has not crashed since its start."""
        return self._is_open and not self._is_closed

    @property
    def is_free(self) -> bool:
        """Whether a sound trainer waits for its next request."""
        return not self._turn.locked() and not self.progress.num_failures

    @property
    def can_answer(self) -> bool:
        """Whether a sound trainer is free, or does only work that makes way for other requests."""
        return self.is_free or (self._makes_way and not self.progress.num_failures)

    def reset_backoff(self) -> None:
        """Reset the restart delay."""
        self.progress.num_failures = self._num_shortages = 0

    def note_saved(self, saved: SavedCheckpoint | None) -> bool:
        """Record the result of a checkpoint (None if none was due), and return whether one was written."""
        if saved is None:
            return False
        self.progress.save_error = saved.error
        if saved.error:
            log.warning("checkpoint_not_saved", newest_round=saved.round, error=saved.error)
            return False
        self.progress.saved_round = saved.round
        self.progress.saved_at = trio.current_time() - saved.age_s
        return True

    async def suspend(self, until: Callable[[], Awaitable[None]]) -> bool:
        """Save and stop the trainer, and open a new one when `until` returns. Calls wait meanwhile.

        Returns False if the supervisor was closed instead.
        """
        if self._is_closed:
            return False
        self._calling.cancel()
        with trio.CancelScope() as self._break:
            async with self._turn:
                self.progress.num_breaks += self._is_open
                self._is_open = False
                self.on_loss()
                with trio.CancelScope(shield=True):  # as in `aclose`
                    await self.executor.aclose()  # also one that was just starting
                await until()
                await self._open()
                return True
        return False

    async def aclose(self) -> None:
        """Save and stop the trainer, unless it is handed over. This cannot be cancelled."""
        self.progress.enter("stopping")
        self._is_closed = True
        self._break.cancel()
        # The executor has its own deadlines: it requests a stop, waits, and kills.
        with trio.CancelScope(shield=True):
            self._calling.cancel()
            await self._turn.acquire()  # never released, because tasks of the node may still call
            if not self.hands_over:
                await self.executor.aclose()

    async def _open(self) -> TrainerOpened:
        """Open the trainer, waiting longer after each crash."""
        before = (self.progress.state, self.progress.wait)
        while True:
            if self._unfit is not None:
                ask = partial(self.progress.wait_for, Wait.CORRECTION, str(self._unfit))
                await wait_for_correction(self._unfit.files, ask)
                log.info("data_changed")
                self._unfit = None
                self.progress.num_failures = 0
            if self._num_shortages >= MAX_TRIES:
                self.progress.wait_for(Wait.MEMORY, self.progress.last_error)
                await trio.sleep(MEMORY_RETRY_S)
            elif num_failures := self.progress.num_failures:
                delay_s = self._restart.delay(num_failures - 1, self._rng)
                self.progress.wait_for(Wait.TRAINER_RESTART, f"{delay_s:.1f} s")
                await trio.sleep(delay_s)
            self.progress.enter("starting")
            try:
                opened = await self.executor.open()
            except TrainerError as error:
                self._note_crash(error)
                continue
            break
        if self.progress.opened is not None and opened.space != self.progress.opened.space:
            raise ConfigError("the model's layers have changed while this device was running; start it again")
        self._is_open = True
        self.progress.opened, self.progress.trainer_round = opened, opened.round
        self.progress.accuracy = opened.accuracy
        self.progress.own_accuracy = opened.own_accuracy
        if self._has_checkpoints:  # the previous trainer may have saved when it stopped
            self.progress.saved_round = self.progress.saved_at = None
            self.note_saved(opened.saved)
        self.progress.state, self.progress.wait = before
        log.info(
            "trainer_ready",
            device=opened.device,
            width=opened.width,
            samples=opened.samples,
            round=opened.round,
            resumed=opened.resumed,
        )
        self.on_open()
        return opened

    def _note_crash(self, error: TrainerError) -> None:
        script = self.executor
        if isinstance(script, ScriptExecutor) and (script.is_restarting or script.stage is ScriptStage.JUST_LEFT):
            self.progress.num_breaks += 1
            return
        self.progress.num_failures += 1
        self.progress.num_crashes += 1
        self.progress.last_error = str(error)
        self.progress.last_cause = error.cause
        self._num_shortages = self._num_shortages + 1 if error.cause.kind == OUT_OF_MEMORY else 0
        self._unfit = error if isinstance(error, UnfitDataError) else None
        log.warning("trainer_failed", error=str(error), num_crashes=self.progress.num_crashes)

    def retire(self) -> None:
        """Hand the trainer to another supervisor. `suspend` returns False from now on."""
        self._is_closed = True
        self._break.cancel()
