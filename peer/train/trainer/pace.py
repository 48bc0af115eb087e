"""Limits the share of time in which a trainer computes."""

import time

from peer.train.oracles.base import (
    ProgressHook,
)

PIECE_S = 0.01  # `StepPacer` sleeps in intervals of this length, and reports progress between them
MIN_S = 1e-4
MAX_S = 2 * PIECE_S
"""An interval counts for at most this time, so a process that was suspended still rests after it resumes."""


class StepPacer:
    """A progress hook that stretches each local step to `step_s`, to keep a device cool or to emulate a slow one.

    It forwards all calls to `report`, and also calls it while it sleeps. So an exchange can run during the rest.
    """

    def __init__(self, step_s: float, report: ProgressHook) -> None:
        self._step_s = step_s
        self._report = report
        self._step = -1  # the running step
        self._began = 0.0

    def __call__(self, stage: str, done: int, total: int) -> None:
        """Sleep if a step has ended too early. Exceptions from `report` propagate."""
        is_step = stage == "training" and done < total
        if self._step >= 0 and not (is_step and done == self._step):
            now = time.monotonic()
            left_s = self._began + self._step_s - now
            while left_s > MIN_S:
                time.sleep(min(PIECE_S, left_s))
                self._report(stage, done, total)
                before, now = now, time.monotonic()
                left_s -= min(now - before, MAX_S)
            self._step = -1
        if is_step and self._step < 0:
            self._step, self._began = done, time.monotonic()
        self._report(stage, done, total)
