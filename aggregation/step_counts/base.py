"""The interface of step counts.

A step count is a pure function of the device's state at the start of a round, so it gives the same number after a
crash. That state includes the device's speed. The trainer measures it and saves it in the checkpoint, and a simulator
models it.
"""

from typing import Protocol


class StepCount(Protocol):
    """A rule for the number of local steps of a round."""

    is_timed: bool
    """Whether `steps` uses `step_s`. If not, local steps are not timed. A rule without this attribute is timed."""

    def steps(self, usual: int, rate: float, step_s: float) -> int:
        """Return the number of local steps, at least 1.

        `usual` ≥ 1 is the number from `local_steps` or `local_epochs`, and `rate` is the round's learning rate.
        `step_s` is the duration of a local step in the device's last round. It is 0 before the first step, or if steps
        are not timed.
        """
