"""The place of one process in its script's loop. All ranks of a script move alike. Imports torch."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from torch.utils.data import DataLoader, RandomSampler

from peer.core.versions.position import Position
from peer.errors import TrainerError
from peer.train.failures import Attempt
from peer.train.script.position.schedules import Point, Schedules

T = TypeVar("T")


class Moves(Enum):
    """When a loop can move to another position."""

    NEVER = auto()
    AT_START = auto()
    ALWAYS = auto()


@dataclass
class Place:
    """The saved part of a cursor. Only `epochs` and `batches` keep the fields after `has_company` up to date."""

    steps: int = 0
    missed: int = 0  # steps
    pass_steps: int = 0  # as in `Position`; 0: unknown
    has_company: bool = False  # the loop has not begun after the end of all others
    epoch: int = 0
    epoch_start: int = 0  # in steps
    epoch_steps: int = 0  # of the last whole epoch; 0: unknown
    batches: int = 0  # of this epoch so far
    accumulated: int = 0  # the batches of a step; 0: unknown
    is_last_batch: bool = False


class Guidance(NamedTuple):
    """Rank 0 sends this to all processes before a round."""

    goal: Position | None = None  # of the swarm, if this site may be behind
    pass_steps: int = 0
    is_guess: bool = False  # `pass_steps` assumes a member's batches, because this script has taken no step yet


class Cursor:
    """Counts the steps of a loop, and moves it and the schedulers among `kept`."""

    def __init__(self, kept: Sequence[object] = ()) -> None:
        self.place = Place()
        self.schedules = Schedules(kept)
        self.moves = Moves.NEVER
        self.guidance: Guidance | None = None
        self.stride = 1  # a loop that moves at its start begins at a multiple of these steps
        self.has_stepped = False  # in this process
        self._kept = kept
        self._shown_epoch = 0  # its steps, as the script's code or loader shows them
        self._num_epochs = 0  # of all calls of `epochs`
        self._given: int | None = None  # the batches of this epoch in this process; None outside an epoch
        self._is_whole = False  # nothing of this epoch was skipped

    @property
    def counts_epochs(self) -> bool:
        return self.moves is Moves.ALWAYS or self.stride > 1

    @property
    def epoch_steps(self) -> int:
        goal, pass_steps, _ = self.guidance or Guidance()
        if goal is not None and not goal.has_whole_passes:
            pass_steps = goal.epoch_steps
        return self.place.epoch_steps or self._shown_epoch or pass_steps or self.place.pass_steps or 1

    @property
    def goal_steps(self) -> int:
        """The swarm's position in this site's steps, or 0."""
        goal, pass_steps, is_guess = self.guidance or Guidance()
        if goal is None:
            return 0
        return goal.steps_for(self.epoch_steps if is_guess and goal.has_whole_passes else pass_steps)

    @property
    def point(self) -> Point:
        place = self.place
        return Point(place.steps, place.epoch + (place.steps - place.epoch_start) // self.epoch_steps)

    def step(self) -> None:
        place = self.place
        place.steps += 1
        self.has_stepped = True
        if self._is_whole and place.steps == place.epoch_start + 1:
            place.accumulated = place.batches

    def start(self, epoch_steps: int | None, *, repeats_epoch: bool) -> None:
        """Move a loop that is about to begin at `place.steps`.

        With `epoch_steps`, it can skip only whole epochs; 0 means that their length is unknown. It `repeats_epoch` if
        it cannot resume inside one.
        """
        self.moves = Moves.AT_START
        if epoch_steps == 0 and not self.place.pass_steps:
            return
        if epoch_steps is not None:
            self.stride = self._shown_epoch = epoch_steps or self.place.pass_steps
        steps = max(self.place.steps, self.goal_steps) // self.stride * self.stride
        steps = steps if repeats_epoch else max(steps, self.place.steps)
        self._learn_cadences()
        self._go_to(steps)
        self.schedules.move(self.point)

    def epochs(self, number: int) -> Iterator[int]:
        """Yield the epochs that are left. A further call counts further epochs from 0."""
        place, first = self.place, self._num_epochs
        self._num_epochs += number
        if self.moves is not Moves.ALWAYS:
            self.moves = Moves.ALWAYS
            self._resume_epoch()
        if place.epoch < first:  # the script has left the last call early
            self._begin_epoch(first)
        while True:
            self._skip_epochs()
            if place.epoch >= first + number:
                return
            self._given, self._is_whole = 0, not place.batches
            yield place.epoch - first
            self._given = None
            self._end_epoch()

    def batches(self, loader: Iterable[T]) -> Iterator[T]:
        """Yield the batches that are left of this epoch."""
        if self._given is None:
            raise TrainerError("swarm.batches(loader) belongs inside `for epoch in swarm.epochs(N)`")
        place, length, goal = self.place, length_of(loader), self._goal
        if length and not (place.epoch_steps or self._given) and (goal is None or goal.has_whole_passes):
            self._show_epoch(math.ceil(length / self._accumulated))
        end = self._given + length if length else sys.maxsize
        is_random = type(loader) is DataLoader and type(loader.sampler) is RandomSampler  # so any batches will do
        if any(loader is one for one in self._kept):  # it resumes by itself
            self._given = place.batches
        source = iter(loader)
        while self._skip_steps():
            skipped = min(place.batches, end) - self._given
            self._given += skipped if is_random else sum(1 for _ in islice(source, skipped))
            has_all_steps = 0 < place.epoch_steps <= place.steps - place.epoch_start
            if not self._is_whole and (has_all_steps or self._given >= end):
                return
            if not (taken := list(islice(source, 1))):
                return
            place.batches = self._given = self._given + 1
            place.is_last_batch = self._given == end
            yield taken.pop()

    @property
    def _goal(self) -> Position | None:
        return None if self.guidance is None else self.guidance.goal

    @property
    def _accumulated(self) -> int:
        return self.place.accumulated or (self._goal.accumulated if self._goal else 1)

    def _resume_epoch(self) -> None:
        """Skip the rest of an epoch that has had all its steps. Without `batches`, repeat an unfinished one."""
        place = self.place
        if not place.steps:
            return
        done = place.steps - place.epoch_start
        only_loader_knows = place.batches and not place.epoch_steps
        if place.is_last_batch if only_loader_knows else done == self.epoch_steps:
            self._begin_epoch(place.epoch + 1)
        self._learn_cadences()
        if not place.batches:
            place.steps = place.epoch_start
        self.schedules.move(Point(place.steps, place.epoch))

    def _skip_epochs(self) -> None:
        place = self.place
        if not self._epochs_behind:
            return
        self._learn_cadences()
        if not place.steps and (most := self.schedules.most_steps):  # a wrong guess must not pass the schedule's end
            self._shown_epoch = min(self.epoch_steps, most // self._num_epochs)
        skipped = self._epochs_behind
        self._go_to(place.epoch_start + skipped * self.epoch_steps)
        self._begin_epoch(place.epoch + skipped)
        self.schedules.move(self.point)

    @property
    def _epochs_behind(self) -> int:
        place = self.place
        if self.goal_steps <= place.steps:
            return 0
        return max(0, min((self.goal_steps - place.epoch_start) // self.epoch_steps, self._num_epochs - place.epoch))

    def _skip_steps(self) -> bool:
        """Move to the goal if it is in this epoch. Return False if it is in a later one."""
        place, goal_steps = self.place, self.goal_steps
        if goal_steps <= place.steps:
            return True
        self._is_whole = False
        if self._epochs_behind:
            return not self._given  # the code after the loop may need a batch
        self._learn_cadences()
        place.batches += (goal_steps - place.steps) * self._accumulated
        self._go_to(goal_steps)
        self.schedules.advance(Point(place.steps, place.epoch))
        return True

    def _end_epoch(self) -> None:
        place = self.place
        if self._is_whole and place.steps > place.epoch_start:
            if not place.epoch_steps:
                self._show_epoch(place.steps - place.epoch_start)
            place.epoch_steps = place.steps - place.epoch_start
        if self._is_whole or not self._epochs_behind:  # otherwise the next jump starts in this epoch
            self._begin_epoch(place.epoch + 1)

    def _show_epoch(self, epoch_steps: int) -> None:
        """Note the length of an epoch. A newcomer has had to assume it for the epochs that it has skipped."""
        place, self._shown_epoch = self.place, epoch_steps
        error = place.epoch * epoch_steps - place.epoch_start
        if error and place.missed == place.epoch_start:
            place.steps += error
            place.missed = place.epoch_start = place.epoch_start + error
            self.schedules.move(self.point)

    def _begin_epoch(self, epoch: int) -> None:
        place = self.place
        place.epoch, place.epoch_start = epoch, place.steps
        place.batches, place.is_last_batch = 0, False

    def _go_to(self, steps: int) -> None:
        self.place.missed += max(0, steps - self.place.steps)
        self.place.steps = steps

    def _learn_cadences(self) -> None:
        goal, point = self._goal or Position(), self.point
        knows_more = not point.epochs or goal.steps >= 2 * goal.epoch_steps
        self.schedules.learn(point, goal.cadences if knows_more else ())


def length_of(loader: Any) -> int:
    """Return the number of batches, or 0 for a stream."""
    with Attempt():
        return len(loader)
    return 0
