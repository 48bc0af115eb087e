"""Runs local steps in slices, so that other requests fit in between. Imports torch."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Unpack

import torch

from aggregation.store import Store
from peer.train.client import data_requests, requests, version_requests
from peer.train.client.requests import TrainerOpened
from peer.train.client.settings import TrainConfig
from peer.train.oracles.base import ProgressHook
from peer.train.trainer.checkpoint import TrainerState
from peer.train.trainer.learner import TrainerOptions
from peer.train.trainer.rounds import Trainer


class SliceCancelled(BaseException):
    """Raised inside sliced work to cancel it."""


class SlicedWork:
    """Runs `work` in time slices. `work` calls `pause` wherever it may be interrupted.

    The work has a thread, but runs only while the caller waits in `reconfigure`. So the two never run concurrently, and
    the result does not depend on where the work was paused.
    """

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work
        self._until = 0.0
        self._go = threading.Semaphore(0)
        self._stop = threading.Semaphore(0)
        self._error: BaseException | None = None
        self._is_dropped = False
        self.is_done = False
        self._thread = threading.Thread(target=self._run, name="slices", daemon=True)

    def run_for(self, budget_s: float) -> bool:
        """Run until the first `pause` after `budget_s`. Return whether the work is done, or raise its exception."""
        if not self.is_done:
            self._until = time.monotonic() + budget_s
            if self._thread.ident is None:
                self._thread.start()
            self._go.release()
            self._stop.acquire()
        if self._error is not None:
            raise self._error
        return self.is_done

    def drop(self) -> None:
        """Cancel the work."""
        if self._thread.ident is not None and not self.is_done:
            self._is_dropped = True
            self._go.release()
            self._thread.join()

    def pause(self, is_hurried: Callable[[], bool]) -> float:
        """End the slice if its time is up or `is_hurried()`. Return the length of the pause in seconds.

        Calls from other threads than the work's have no effect.
        """
        if threading.current_thread() is not self._thread or not (is_hurried() or time.monotonic() >= self._until):
            return 0.0
        began = time.monotonic()
        self._stop.release()
        self._go.acquire()
        if self._is_dropped:
            raise SliceCancelled
        return time.monotonic() - began

    def _run(self) -> None:
        self._go.acquire()
        try:
            self._work()
            self.is_done = True
        except SliceCancelled:
            return
        except BaseException as error:
            self._error = error
            self.is_done = True
        self._stop.release()


class SlicedTrainer(Trainer):
    """A trainer that can pause its local steps. They run on a copy of the state."""

    def __init__(self, config: TrainConfig, **options: Unpack[TrainerOptions]) -> None:
        self._slices: SlicedWork | None = None
        self._begun: tuple[TrainerState, Store] | None = None  # the state before the running steps, and their store
        self._done: tuple[float, int] = (0.0, 0)  # their mean loss and their number
        self._paused_s = 0.0  # total length of the pauses
        super().__init__(config, **options)

    def reconfigure(self, config: TrainConfig) -> TrainerOpened:
        """Drop unfinished local steps, so that they are repeated with the new settings."""
        self._drop_slices()
        return super().reconfigure(config)

    def reload(self, version: str) -> data_requests.Reloaded:
        """Drop unfinished local steps, so that they are repeated with the new data."""
        self._drop_slices()
        return super().reload(version)

    def do(self, request: requests.TrainerRequest[requests.A]) -> requests.A:
        """Drop unfinished local steps before the evaluation of a version, because it needs their module."""
        if type(request) is version_requests.EvaluateModel:
            self._drop_slices()
        return super().do(request)

    def _begin_slices(self, round: int) -> None:
        """Begin the local steps of `round` on a copy of the state."""
        before, after = self._state.copy(), self._state.store.copied()
        self._begun = before, after

        def work() -> None:
            self._done = self._local_steps(round, after)

        self._slices = self._sliced(work)

    def _drop_slices(self) -> None:
        """Cancel unfinished local steps, and restore the tensors that are not exchanged."""
        if self._slices is not None:
            self._slices.drop()
        if self._begun is not None:
            self._state.restore_local(self._begun[0])
        self._slices = self._begun = None

    def _sliced(self, work: Callable[[], None]) -> SlicedWork:
        def in_thread() -> None:
            torch.set_num_threads(self._config.train.threads)  # this setting is per thread
            work()

        return SlicedWork(in_thread)

    def _step_hook(self) -> ProgressHook:
        return self._note_progress

    def _note_progress(self, stage: str, done: int, total: int) -> None:
        self._heartbeat(stage, done, total)
        if self._slices is not None:
            self._paused_s += self._slices.pause(self.is_hurried)

    def _worked_s(self) -> float:
        return self.clock() - self._paused_s
