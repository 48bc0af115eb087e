"""The work of local steps, in gradients of single samples, and the budgets that end a run."""

import math
from collections import Counter
from collections.abc import Callable

from aggregation.steps import registry as steps
from aggregation.steps import scheduled
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.event_queue import EventQueue

IDLE_S = 600.0  # a budget is given up if none of it is used for this long, and for half of the run


def passes_of(scenario: Scenario) -> float:
    """Return how many gradients of its batch a local step computes."""
    step = scheduled(scenario.method.step, scenario.rounds.total)
    return float(getattr(steps.build(step.name, step.params), "passes", 1))


def samples_in(num_steps: int, num_samples: int, batch_size: int) -> int:
    """Return the samples in the batches of a round. The last batch of an epoch may be smaller."""
    epochs, rest = divmod(num_steps, math.ceil(num_samples / batch_size) or 1)
    return epochs * num_samples + rest * batch_size


def counts_work(scenario: Scenario) -> bool:
    """Return whether gradients are counted. That slows the C exchange, so runs without faults or variants do not."""
    is_needed = scenario.stop.has_budget or scenario.figure.x == "gradients"
    return bool(scenario.variant or scenario.timeline or scenario.churn or is_needed)


def has_work_limit(scenario: Scenario) -> bool:
    """Return whether a budget may end the run in the middle of a round, whose work then must not count."""
    return scenario.stop.has_budget or bool(scenario.variant and scenario.stop.time_s)


class Workload:
    """Counts the gradients of all peers, and calls `stop(reason)` when a budget is used up."""

    def __init__(
        self, scenario: Scenario, queue: EventQueue, bytes_sent: Callable[[], int], stop: Callable[[str], None]
    ) -> None:
        self.gradients = 0.0
        self._budget = scenario.stop
        self._has_limit = has_work_limit(scenario)
        self._has_other_end = bool(scenario.rounds.total or scenario.stop.time_s)
        self._queue = queue
        self._bytes_sent = bytes_sent
        self._stop = stop
        self._lives: Counter[int] = Counter()
        self._used = 0.0  # share of the budget
        self._used_at = 0.0
        self._round_s = scenario.rounds.interval_s  # the longest one

    def begin_steps(self, peer: int, gradients: float, duration_s: float) -> None:
        """Note local steps that begin now."""
        if self._has_limit:
            self._round_s = max(self._round_s, duration_s)
            self._queue.after(duration_s, self._end_steps, peer, self._lives[peer], gradients)
        else:
            self.gradients += gradients

    def drop_steps(self, peer: int) -> None:
        """Keep the unfinished steps of a peer that goes offline out of the budget."""
        self._lives[peer] += 1

    def _end_steps(self, peer: int, life: int, gradients: float) -> None:
        if life == self._lives[peer]:
            self.gradients += gradients
            self.check()

    def check(self) -> None:
        """Stop the run if its budget is used up, or will never be."""
        budget, now = self._budget, self._queue.now
        if not budget.has_budget:
            return
        used, reason = max(
            (budget.gradients and self.gradients / budget.gradients, "gradients"),
            (budget.bytes and self._bytes_sent() / budget.bytes, "bytes"),
        )
        if used > self._used:
            self._used, self._used_at = used, now
        if used >= 1:
            self._stop(reason)
        elif not self._has_other_end and now > 2 * (self._used_at + self._round_s) + IDLE_S:
            self._stop("no more work")
