"""Runs local steps in slices, so that other requests fit in between. Imports torch."""

import threading
import time
from collections.abc import Callable
from typing import NamedTuple, Protocol

import torch

from aggregation.store import Store
from peer.train.oracles.base import ProgressHook
from peer.train.trainer.checkpoint import TrainerState
from peer.train.trainer.learner import Learner
from peer.train.trainer.local_steps import OwnSteps
from peer.train.trainer.part import StepsDone


class Work(Protocol):
    """Local steps that run in time slices."""

    @property
    def result(self) -> StepsDone | None:
        """None until the steps are done."""

    def run_for(self, budget_s: float) -> None:
        """Continue for about `budget_s`, and for at least one step. Raises the exception of the steps."""

    def end(self) -> None:
        """Cancel the steps, unless they are done."""


class Sliceable(Protocol):
    """A source of local steps that can pause."""

    def in_slices(self, gossip_step: int, store: Store) -> Work:
        """Prepare the same work as `LocalSteps.run`."""


class FinishedSlices(NamedTuple):
    """Local steps that have led from a copy of the state to `after`."""

    before: TrainerState
    after: Store
    done: StepsDone


class Slices:
    """The local steps of `source` before `gossip_step`. They run on a copy of the state, which may change meanwhile."""

    def __init__(self, learner: Learner, source: Sliceable, gossip_step: int) -> None:
        self.gossip_step = gossip_step
        self.before = learner.state.copy()
        self._state = learner.state
        self._after = learner.state.store.copied()
        self._work = source.in_slices(gossip_step, self._after)

    @property
    def is_done(self) -> bool:
        return self._work.result is not None

    def run_for(self, budget_s: float) -> bool:
        """Continue the steps, and return whether they are done."""
        self._work.run_for(budget_s)
        return self.is_done

    def finish(self) -> FinishedSlices:
        done = self._work.result
        assert done is not None
        self._work.end()
        return FinishedSlices(self.before, self._after, done)

    def drop(self) -> None:
        """Cancel the steps, and restore the tensors that are not exchanged."""
        self._work.end()
        self._state.restore_local(self.before)


class SlicedSteps(OwnSteps):
    """Our local steps, in a thread that pauses. The trainer's `on_progress` must come from `with_pauses`.

    A slice ends early if `is_hurried()`.
    """

    def __init__(self, learner: Learner, is_hurried: Callable[[], bool]) -> None:
        super().__init__(learner)
        self._is_hurried = is_hurried

    def in_slices(self, gossip_step: int, store: Store) -> Work:
        def steps() -> StepsDone:
            torch.set_num_threads(self.learner.config.train.threads)  # this setting is per thread
            return self.run(gossip_step, store)

        return SlicedWork(steps, self._is_hurried)

    def worked_s(self) -> float:
        thread = threading.current_thread()
        return super().worked_s() - (thread.paused_s if isinstance(thread, SlicedWork) else 0.0)


def with_pauses(on_progress: ProgressHook) -> ProgressHook:
    """Return a hook that also pauses the `SlicedWork` that calls it."""

    def note_progress(stage: str, done: int, total: int) -> None:
        on_progress(stage, done, total)
        if isinstance(thread := threading.current_thread(), SlicedWork):
            thread.pause()

    return note_progress


class SliceCancelled(BaseException):
    """Raised inside sliced work to cancel it."""


class SlicedWork(threading.Thread):
    """Runs `steps` in time slices; implements `Work`. They call `pause` wherever they may be interrupted.

    The thread runs only while the caller waits in `run_for`. So the two never run concurrently, and the result does not
    depend on where the work was paused.
    """

    def __init__(self, steps: Callable[[], StepsDone], is_hurried: Callable[[], bool]) -> None:
        super().__init__(name="slices", daemon=True)
        self.result: StepsDone | None = None
        self.paused_s = 0.0
        self._steps = steps
        self._is_hurried = is_hurried
        self._until = 0.0
        self._may_run = threading.Semaphore(0)
        self._has_paused = threading.Semaphore(0)
        self._error: BaseException | None = None
        self._is_cancelled = False

    def run_for(self, budget_s: float) -> None:
        if self.result is None and self._error is None:
            self._until = time.monotonic() + budget_s
            if self.ident is None:
                self.start()
            self._may_run.release()
            self._has_paused.acquire()
        if self._error is not None:
            raise self._error

    def end(self) -> None:
        if self.ident is not None:
            self._is_cancelled = True
            self._may_run.release()
            self.join()

    def pause(self) -> None:
        """End the slice if its time is up, or if the daemon hurries."""
        if not (self._is_hurried() or time.monotonic() >= self._until):
            return
        began = time.monotonic()
        self._has_paused.release()
        self._may_run.acquire()
        if self._is_cancelled:
            raise SliceCancelled
        self.paused_s += time.monotonic() - began

    def run(self) -> None:
        self._may_run.acquire()
        try:
            self.result = self._steps()
        except SliceCancelled:
            return
        except BaseException as error:
            self._error = error
        self._has_paused.release()
