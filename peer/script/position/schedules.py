"""Moves the schedulers in a script's `keep` to another point of its loop. Imports torch."""

import contextlib
import copy
import inspect
import os
import warnings
from annotationlib import Format
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler

from peer.core.run.position import Cadence
from peer.script.restoring import update_group
from peer.train.failures import Attempt

SKIPPED = 0.05  # mixed precision may leave a scheduler out in this share of the steps
SCHEDULED = ("lr", "momentum", "betas")  # keys of a group of parameters
IDLE, EACH_EPOCH = Cadence(), Cadence(per_epoch=1)


class Point(NamedTuple):
    """The steps and the whole epochs that a loop has behind it."""

    steps: int
    epochs: int
    is_open: bool = False  # the lines after the last epoch's last step may not have run


class Mark(NamedTuple):
    """A point from which the schedulers are counted."""

    steps: int = 0
    epochs: int = 0
    counters: tuple[int, ...] = ()  # (): all are 0


class Schedules:
    """The schedulers among `kept`. Create it before they get a saved state."""

    def __init__(self, kept: Sequence[object]) -> None:
        self._all = [one for part in kept for one in _schedulers_in(part)]
        self._optimizers = [one for one in kept if isinstance(one, Optimizer)]
        self._first_states = [copy.deepcopy(one.state_dict()) for one in self._all]
        self._first_values = [_scheduled_values(group) for group in self._groups]
        self.start = Mark()  # of the loop's present phase
        self.cadences: list[Cadence | None] = [IDLE] * len(self._all)  # in that phase

    @property
    def counters(self) -> tuple[int, ...]:
        return tuple(one.last_epoch for one in self._all)

    @property
    def most_steps(self) -> int | None:
        """The steps after which a schedule raises an error, as OneCycleLR does."""
        pairs = zip(self._all, self.cadences, strict=True)
        ends = (getattr(one, "total_steps", 0) // how.per_step for one, how in pairs if how and how.per_step)
        return min(filter(None, ends), default=None)

    @property
    def is_one_left_out(self) -> bool:
        """Whether a running scheduler cannot move, or is not kept."""
        if not self._all:
            return any("initial_lr" in group for one in self._optimizers for group in one.param_groups)
        return None in self.cadences

    def seen(self, present: Point, since: Mark) -> list[Cadence | None]:
        """Return the cadences that the counters show. None: a scheduler has stepped at other times."""
        way = Point(present.steps - since.steps, present.epochs - since.epochs, present.is_open)
        return [_cadence_of(now - first, way) for now, first in zip(self.counters, self._at(since), strict=True)]

    def learn(self, present: Point, of_member: Sequence[Cadence | None] = ()) -> None:
        """Choose the cadences for a move. A member is the better witness, because it has taken the skipped steps."""
        self.cadences = self.seen(present, self.start)
        if len(of_member) == len(self._all):
            pairs = zip(self.cadences, of_member, strict=True)
            self.cadences = [own if own is None or theirs == IDLE else theirs for own, theirs in pairs]

    def make_room(self) -> None:
        """Reset only the counters, so that steps beyond a schedule's end raise no error."""
        for scheduler in self._all:
            scheduler.last_epoch = 0

    def advance(self, goal: Point) -> None:
        """Step the schedulers that are behind `goal`."""
        self._step_to(self._due(goal))

    def move(self, goal: Point) -> None:
        """Do the same as `advance`, but also take steps back. Other changes of the rate stay, as on a plateau."""
        counters, due = self.counters, self._due(goal)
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
            self._replay(self.counters)

    def _at(self, mark: Mark) -> tuple[int, ...]:
        return mark.counters or (0,) * len(self._all)

    def _due(self, goal: Point) -> list[int]:
        """Return the counters at `goal`. A scheduler without a cadence keeps its counter."""
        steps, epochs = goal.steps - self.start.steps, goal.epochs - self.start.epochs
        return [
            now if how is None or how == IDLE else first + steps * how.per_step + epochs * how.per_epoch
            for now, first, how in zip(self.counters, self._at(self.start), self.cadences, strict=True)
        ]

    @property
    def _groups(self) -> list[dict[str, Any]]:
        """They are looked up each time, because a script may add some."""
        return [group for one in dict.fromkeys(one.optimizer for one in self._all) for group in one.param_groups]

    def _replay(self, counters: Sequence[int]) -> None:
        for scheduler, state in zip(self._all, self._first_states, strict=True):
            scheduler.load_state_dict(copy.deepcopy(state))
        for group, values in zip(self._groups, self._first_values, strict=False):  # a script may add groups
            update_group(group, _scheduled_values(values))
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


def _cadence_of(calls: int, way: Point) -> Cadence | None:
    """accelerate steps a scheduler once for each process. Some loops step it at an epoch's start."""
    if not calls:
        return IDLE
    for per_step in (1, int(os.environ.get("WORLD_SIZE", "1"))):
        if abs(calls / per_step - way.steps) <= max(1, SKIPPED * way.steps):
            return Cadence(per_step)
    return EACH_EPOCH if way.epochs - way.is_open <= calls <= way.epochs + 1 else None


def _scheduled_values(group: dict[str, Any]) -> dict[str, Any]:
    return {key: copy.deepcopy(group[key]) for key in SCHEDULED if key in group}


def scheduler_of(part: object) -> LRScheduler | None:
    """Return `part` if it is a scheduler of torch, or else the one that it wraps, as accelerate does."""
    found = part if isinstance(part, LRScheduler) else getattr(part, "scheduler", None)
    return found if isinstance(found, LRScheduler) else None


def _schedulers_in(part: object) -> Iterator[LRScheduler]:
    scheduler = scheduler_of(part)
    if isinstance(scheduler, ChainedScheduler):  # it has no counter
        yield from scheduler._schedulers  # noqa: SLF001 - torch has no public list of them
    elif scheduler is not None and _only_counts(scheduler):
        yield scheduler


def _only_counts(scheduler: LRScheduler) -> bool:
    """Return whether it has a counter, and its step needs no argument such as a score."""
    with Attempt():
        inspect.signature(scheduler.step, annotation_format=Format.FORWARDREF).bind()
        return isinstance(scheduler.last_epoch, int)
    return False
