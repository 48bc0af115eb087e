"""Moves the schedulers in a script's `keep` to another point of its loop. Imports torch."""

from __future__ import annotations

import contextlib
import copy
import inspect
import os
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler

from peer.core.versions.position import Cadence
from peer.train.failures import Attempt

SKIPPED = 0.05  # mixed precision may leave a scheduler out in this share of the steps
SCHEDULED = ("lr", "momentum", "betas")  # keys of a group of parameters
UNKNOWN, EACH_EPOCH = Cadence(), Cadence(per_epoch=1)


class Point(NamedTuple):
    """The steps and the whole epochs that a loop has behind it."""

    steps: int
    epochs: int

    def due(self, cadence: Cadence) -> int:
        """Return the counter of a scheduler at this point."""
        return self.steps * cadence.per_step + self.epochs * cadence.per_epoch


class Schedules:
    """The schedulers among `kept`. Create it before they get a saved state."""

    def __init__(self, kept: Sequence[object]) -> None:
        self._all = [one for part in kept for one in _schedulers_in(part)]
        self._optimizers = [one for one in kept if isinstance(one, Optimizer)]
        self._first_states = [copy.deepcopy(one.state_dict()) for one in self._all]
        self._first_values = [_scheduled_values(group) for group in self._groups]
        self.cadences = [UNKNOWN] * len(self._all)

    @property
    def most_steps(self) -> int | None:
        """The steps after which a schedule raises an error, as OneCycleLR does."""
        pairs = zip(self._all, self.cadences, strict=True)
        ends = (getattr(one, "total_steps", 0) // cadence.per_step for one, cadence in pairs if cadence.per_step)
        return min(filter(None, ends), default=None)

    @property
    def is_one_left_out(self) -> bool:
        """Whether a running scheduler cannot move, or is not kept."""
        if not self._all:
            return any("initial_lr" in group for one in self._optimizers for group in one.param_groups)
        return any(one.last_epoch > 0 and how == UNKNOWN for one, how in zip(self._all, self.cadences, strict=True))

    def learn(self, present: Point, of_member: Sequence[Cadence] = ()) -> None:
        """Read the cadences from the counters. A member shows those of schedulers that have had no chance to step."""
        for place, scheduler in enumerate(self._all):
            if (scheduler.last_epoch > 0 and present.steps) or present.epochs > 1:
                self.cadences[place] = _cadence_of(scheduler.last_epoch, present)
            elif len(of_member) == len(self._all):
                self.cadences[place] = of_member[place]
            elif present.epochs:  # the step after the first epoch comes later than the checkpoint
                self.cadences[place] = EACH_EPOCH

    def advance(self, goal: Point) -> None:
        """Step the schedulers that are behind `goal`."""
        self._step_to([goal.due(cadence) for cadence in self.cadences])

    def move(self, goal: Point) -> None:
        """Do the same as `advance`, but also take steps back. Other changes of the rate stay, as on a plateau."""
        counters = [one.last_epoch for one in self._all]
        due = [now if how == UNKNOWN else goal.due(how) for now, how in zip(counters, self.cadences, strict=True)]
        if all(now <= then for now, then in zip(counters, due, strict=True)):
            self._step_to(due)
            return
        rates = [float(group["lr"]) for group in self._groups]
        self._replay(counters)
        pairs = zip(rates, self._groups, strict=True)
        factors = [rate / float(group["lr"]) if group["lr"] else 1.0 for rate, group in pairs]
        self._replay(due)
        for group, factor in zip(self._groups, factors, strict=True):
            group["lr"] *= factor

    def restore_rates(self) -> None:
        """Call this after the saved states are loaded. The rate is part of an optimizer, which `keep` may lack."""
        if not self._optimizers:
            self._replay([one.last_epoch for one in self._all])

    @property
    def _groups(self) -> list[dict[str, Any]]:
        """They are looked up each time, because `load_state_dict` replaces them."""
        return [group for one in dict.fromkeys(one.optimizer for one in self._all) for group in one.param_groups]

    def _replay(self, counters: Sequence[int]) -> None:
        for scheduler, state in zip(self._all, self._first_states, strict=True):
            scheduler.load_state_dict(copy.deepcopy(state))
        for group, values in zip(self._groups, self._first_values, strict=False):  # a script may add groups
            group.update(_scheduled_values(values))
        self._step_to(counters)

    def _step_to(self, counters: Sequence[int]) -> None:
        """Let the schedulers take turns, because they may share a rate."""
        missing = [max(0, counter - one.last_epoch) for one, counter in zip(self._all, counters, strict=True)]
        most = max(missing, default=0)
        # torch warns of steps without the optimizer, and OneCycleLR raises an error beyond the loop's end.
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(ValueError):
            for turn in range(most):
                for scheduler, number in zip(self._all, missing, strict=True):
                    if (turn + 1) * number // most > turn * number // most:
                        scheduler.step()


def _cadence_of(counter: int, present: Point) -> Cadence:
    """accelerate steps a scheduler once for each process."""
    for per_step in (1, int(os.environ.get("WORLD_SIZE", "1"))):
        if counter and abs(counter / per_step - present.steps) <= max(1, SKIPPED * present.steps):
            return Cadence(per_step)
    return EACH_EPOCH if abs(counter - present.epochs) <= 1 else UNKNOWN


def _scheduled_values(group: dict[str, Any]) -> dict[str, Any]:
    return {key: copy.deepcopy(group[key]) for key in SCHEDULED if key in group}


def _schedulers_in(part: object) -> Iterator[LRScheduler]:
    part = part if isinstance(part, LRScheduler) else getattr(part, "scheduler", None)  # as in accelerate's wrapper
    if isinstance(part, ChainedScheduler):  # it has no counter
        yield from part._schedulers
    elif isinstance(part, LRScheduler) and _only_counts(part):
        yield part


def _only_counts(scheduler: LRScheduler) -> bool:
    """Return whether it has a counter, and its step needs no argument such as a score."""
    with Attempt():
        inspect.signature(scheduler.step).bind()
        return isinstance(scheduler.last_epoch, int)
    return False
