"""Moves one process through its script's loop. All ranks of a script move alike. Imports torch.

A *turn* is one epoch, batch or number that the loop gets from here. A *phase* is one call of `epochs` or `range`.
"""

import math
import sys
import threading
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice, takewhile

from torch import nn
from torch.utils.data import DataLoader, RandomSampler

from peer.core.run.position import Position
from peer.errors import TrainerError
from peer.script.copies import SavedWeights
from peer.script.position.encore import Encore, Hold
from peer.script.position.hyperparameters import Hyperparameters, Recorder
from peer.script.position.loaders import KeptLoaders, length_of, new_pass
from peer.script.position.new_rates import NewRates
from peer.script.position.place import Guidance, Moves, Place
from peer.script.position.schedules import Mark, Point, Schedules
from peer.script.position.way_back import WayBack
from peer.train.oracles.base import ignore

BeforeTurn = Callable[[], Callable[[], None]]
"""Is called when the loop asks for a turn. Its result is called if there is one."""


class Cursor:
    """Counts the steps of a loop on `model`, and moves it and the schedulers among `kept`."""

    def __init__(self, model: nn.Module | None, kept: Sequence[object], before_turn: BeforeTurn, hold: Hold) -> None:
        self.place = Place()
        self.schedules = Schedules(kept)
        self.loaders = KeptLoaders(kept)
        self.recorder = Recorder(model, kept)
        self.encore = Encore(model, hold)
        self.saved: Hyperparameters | None = None  # until the loop has reached the saved place
        self.at_epoch_start: Hyperparameters | None = None
        self.for_next_step: Hyperparameters | None = None  # an earlier process has recorded them at that point
        self.new_rates = NewRates(self.recorder.numbers)
        self.moves = Moves.NEVER
        self.guidance: Guidance | None = None
        self.stride = 1  # a loop that moves at its start begins at a multiple of these steps
        self.has_stepped = False  # in this process
        self.is_exhausted = False  # the last phase has given all its turns, and no step has followed
        self.num_phases = 0
        self.turned_at: int | None = None  # the steps from which this phase has first gone back in this process
        self.num_epochs_begun = 0  # in this process
        self.on_phase: Callable[[], None] = ignore  # at its first turn, before any skip
        self.on_skip: Callable[[], None] = ignore  # after it has taken batches that the loop does not get
        self.may_step: Callable[[], bool] = lambda: True  # False ends the loop, because its privacy budget is spent
        self.way_back: WayBack | None = None  # until the loop asks for its next turn
        self._model, self._before_turn = model, before_turn
        self._giving: tuple[int, int] | None = None  # the number and the thread of the phase that still gives turns
        self._weights: SavedWeights | None = None  # while the lines between finished phases run a second time
        self._has_resumed = False
        self._before_head: Hyperparameters | None = None  # if the lines before this epoch's batches run a second time
        self._shown_epoch = 0  # its steps, as the script's code or loader shows them
        self._shown_batches = 0  # of that loader
        self._longest_epoch = 0  # its steps, in this phase and process
        self._num_epochs = self._num_numbers = 0  # of all phases so far
        self._stated_turns = 0  # of a loop that moves at its start, in strides
        self._first_number = 0  # of this phase
        self._numbers_left = 0  # that this phase would have left if it had never gone back
        self._given: int | None = None  # the batches of this epoch in this process; None outside an epoch
        self._running: weakref.ref[Iterator[int]] | None = None  # the result of `epochs`, until the script drops it
        self._is_whole = False  # nothing of this epoch was skipped
        self._is_cut = False  # the script has left this epoch early

    @property
    def steps(self) -> int:
        """The steps that the script sees."""
        return self.encore.steps.start if self.encore.steps else self.place.steps

    @property
    def may_start(self) -> bool:
        """Whether a loop that begins at `steps` may still follow."""
        has_begun = self.moves is not Moves.NEVER or self.has_stepped or self.encore.num_dropped
        return self.guidance is not None and not has_begun

    @property
    def is_at_end(self) -> bool:
        """Whether the loop has had all turns that the script has stated."""
        return self.is_exhausted or (self.moves is Moves.AT_START and 0 < self.length <= self.place.steps)

    @property
    def may_lack_items(self) -> bool:
        """Whether an unfinished loop may have used up an iterator that has an item for each of its numbers."""
        return self.moves is Moves.IN_STEPS and self.turned_at is not None and self._numbers_left <= 0

    @property
    def can_go_back(self) -> bool:
        """Whether the calling thread will ask the present phase for a further turn."""
        return self._giving == (self.num_phases, threading.get_ident())

    @property
    def counts_epochs(self) -> bool:
        return self.moves is Moves.IN_EPOCHS or self.stride > 1

    @property
    def epoch_steps(self) -> int:
        guidance = self.guidance or Guidance()
        pass_steps = guidance.pass_steps
        if guidance.goal is not None and not guidance.goal.has_whole_passes:
            pass_steps = guidance.goal.epoch_steps
        shown = self._shown_epoch
        if guidance.goal is not None and self._shown_batches:
            shown = math.ceil(self._shown_batches / self._accumulated)  # that was unknown before the first step
        return self.place.epoch_steps or shown or pass_steps or self.place.pass_steps or 1

    @property
    def done_epochs(self) -> float:
        """The epochs so far, with a part of the present one. A loop without epochs counts its passes."""
        place = self.place
        if self.moves is not Moves.IN_EPOCHS:
            return place.steps / self.epoch_steps
        return place.epoch + min(1.0, (place.steps - place.epoch_start) / self.epoch_steps)

    @property
    def length(self) -> int:
        """The steps of all phases so far, or 0 if the script has not stated them."""
        if self.moves is Moves.AT_START:
            return self._stated_turns * self.stride
        return self._num_epochs * self.epoch_steps + math.ceil(self._num_numbers / self._accumulated)

    @property
    def goal_steps(self) -> int:
        """The swarm's position in this site's steps, or 0."""
        guidance = self.guidance or Guidance()
        if guidance.goal is None:
            return 0
        takes_epoch = guidance.is_guess and guidance.goal.has_whole_passes
        return guidance.goal.steps_for(self.epoch_steps if takes_epoch else guidance.pass_steps)

    @property
    def point(self) -> Point:
        place = self.place
        epochs, rest = divmod(place.steps - place.epoch_start, self.epoch_steps)
        return Point(place.steps, place.epoch + epochs, is_open=epochs > 0 and not rest)

    def step(self) -> None:
        place = self.place
        self.encore.end()
        place.steps += 1
        place.is_complete = place.was_exhausted = self.is_exhausted = False
        self.has_stepped = self._has_resumed = True
        self.for_next_step = None
        if self.stride > 1 and not place.steps % self.stride:
            self.at_epoch_start = None
        if self.moves is Moves.IN_STEPS:
            numbers, steps = place.numbers - self._first_number, place.steps - self.schedules.start.steps
            place.accumulated = max(1, round(numbers / steps))
        elif self._is_whole and place.steps == place.epoch_start + 1:
            place.accumulated = place.batches

    def resume_at(self, place: Place) -> None:
        """Take a saved `place`, as a process that has had no step."""
        vars(self.place).update(vars(place))  # the running generators refer to it
        self.has_stepped = self._has_resumed = False
        self._shown_epoch = self._shown_batches = self._longest_epoch = 0
        self.loaders.forget_use()

    def before_optimizer_step(self) -> None:
        """This is the only certain point in a loop that gets no turns from here."""
        if self.encore.steps:
            return
        self.encore.end()
        if not self.new_rates.stretches:
            self.new_rates.end_stretch()
        if self.for_next_step is not None:
            self._keep_new_rates()
            self.recorder.restore(self.for_next_step)
            self.for_next_step = None
        if self.stride > 1 and not self.place.steps % self.stride:
            self.at_epoch_start = self.recorder.record(is_in_step=True)

    def start(self, epoch_steps: int | None, *, repeats_epoch: bool, turns: int = 0) -> None:
        """Move a loop that is about to begin at `place.steps`.

        With `epoch_steps`, it can skip only whole epochs; 0 means that their length is unknown. It `repeats_epoch` if
        it cannot resume inside one. `turns` are its epochs, or else its steps, if they are known.
        """
        place = self.place
        self.moves, self._stated_turns = Moves.AT_START, max(0, turns)
        self.encore.end()
        self.new_rates.end_stretch()
        self._restore_saved()
        if epoch_steps == 0 and not place.pass_steps:
            return
        if epoch_steps is not None:
            self.stride = self._shown_epoch = epoch_steps or place.pass_steps
        if self._is_over:
            return
        steps = max(place.steps, self.goal_steps) // self.stride * self.stride
        if not repeats_epoch or self.loaders.give_epoch:
            steps = max(steps, place.steps)
        if self.stride > 1 and self.point.is_open:
            self.loaders.end_passes(self.stride)
        if steps < place.steps and self.at_epoch_start is not None:
            self._go_to(steps)
            self.recorder.restore(self.at_epoch_start)
            self.for_next_step = self.at_epoch_start
        elif steps != place.steps or not place.is_complete:
            self._learn_cadences()
            self._go_to(steps)
            self.schedules.move(self.point)

    def prevent_empty_loop(self) -> None:
        """Give a loop that begins at `steps` an encore, if it may have no step left. Its end is unknown."""
        place, goal = self.place, self._goal
        taken = max(0, place.steps - place.missed - 1) // self.stride * self.stride  # the loop has had that step
        if self._has_loop_ended and not self._wants_encores:
            return
        if self._is_over:
            self.encore.begin(range(taken, taken + self.stride))
        elif self.moves is Moves.AT_START and place.missed and self._wants_encores:
            self.encore.begin(range(taken, place.steps))
        elif self.moves is Moves.AT_START and goal and goal.has_ended and self.goal_steps >= place.steps > 0:
            end = place.steps if self.stride > 1 else min(place.steps, round(goal.steps))  # either may be its length
            self.encore.begin(range(max(0, end - self.stride), place.steps))

    def leave(self) -> None:
        """Note that the script has left its loop."""
        self.encore.end()
        self.guidance = None

    def epochs(self, number: int) -> Iterator[int]:
        """Yield the epochs that are left. A further call counts further epochs from 0."""
        epochs = self._epochs(number)
        self._running = weakref.ref(epochs)
        return epochs

    def _epochs(self, number: int) -> Iterator[int]:
        place, first = self.place, self._num_epochs
        has_turns = self._begin_phase(Moves.IN_EPOCHS, epochs=number)
        needs_encore = (has_turns and not place.was_exhausted) or self._wants_encores
        with self._giving_turns():
            while has_turns:
                self._skip_epochs()
                if place.epoch >= first + number or not self.may_step():
                    break
                self._is_whole = not place.batches and place.steps == place.epoch_start
                if self._is_whole:
                    self.at_epoch_start = self.recorder.record()
                    self._before_turn()()
                self._given, self._is_cut, needs_encore = 0, False, False
                self.num_epochs_begun += 1
                yield place.epoch - first
                if not self._go_back():
                    self._end_epoch()
        if needs_encore:
            self._given = 0
            self.num_epochs_begun += 1
            yield from self._repeat(min(place.epoch - first, number - 1))
        self._given, self.is_exhausted = None, not self._is_cut

    def numbers(self, number: int) -> Iterator[int]:
        """Yield the rest of `range(number)`. A further call counts further numbers from 0."""
        if self._given is not None and self._running and self._running():  # inside an epoch
            yield from self.batches(range(number))
            return
        place, first = self.place, self._num_numbers
        has_turns = self._begin_phase(Moves.IN_STEPS, numbers=number)
        needs_encore = (has_turns and not place.was_exhausted) or self._wants_encores
        with self._giving_turns():
            while has_turns:
                self._skip_numbers()
                if place.numbers >= first + number or not self.may_step():
                    break
                self._before_turn()()
                place.numbers += 1
                self._numbers_left -= 1
                needs_encore = False
                yield place.numbers - 1 - first
                self._go_back()
        if needs_encore:
            yield from self._repeat(min(place.numbers - first, number) - 1)
        self.is_exhausted = True

    def batches[T](self, loader: Iterable[T]) -> Generator[T]:
        """Yield the batches that are left of this epoch."""
        if self._given is None:
            raise TrainerError("swarm.batches(loader) belongs inside `for epoch in swarm.epochs(N)`")
        if self.encore.steps:
            before, source = self.encore.num_dropped, new_pass(loader)
            yield from takewhile(lambda _: self.encore.num_dropped == before, source)
            return
        if self._before_head is not None:
            self.recorder.restore(self._before_head)
            self._before_head = None
        place, length, goal = self.place, length_of(loader), self._goal
        if length and not (place.epoch_steps or self._given) and (goal is None or goal.has_whole_passes):
            self._shown_batches = length
            self._show_epoch(math.ceil(length / self._accumulated))
        end = self._given + length if length else sys.maxsize
        is_random = type(loader) is DataLoader and type(loader.sampler) is RandomSampler  # so any batches will do
        source = self.loaders.batches_of(loader, is_new_pass=place.batches == self._given)
        if loader in self.loaders:  # it resumes by itself
            self._given = place.batches
        while self.way_back is None and self._skip_steps():
            skipped = min(place.batches, end) - self._given
            self._given += skipped if is_random else sum(1 for _ in islice(source, skipped))
            if skipped:
                self.on_skip()
            if not self._is_whole and (self._has_all_steps or self._given >= end):
                break
            if self._given < end and not self.may_step():
                self._is_whole = False
                break
            place.is_last_batch = self._given >= end
            note_turn = self._before_turn() if self._given < end else None
            if not (taken := list(islice(source, 1))):
                break
            if note_turn is not None:
                note_turn()
            place.batches = self._given = self._given + 1
            place.is_last_batch = self._given == end
            self._is_cut = not place.is_last_batch
            yield taken.pop()
        self._is_cut = False

    @property
    def _goal(self) -> Position | None:
        return None if self.guidance is None else self.guidance.goal

    @property
    def _is_over(self) -> bool:
        return self.guidance is not None and self.guidance.is_over

    @property
    def _has_loop_ended(self) -> bool:
        return self.guidance is not None and self.guidance.has_loop_ended

    @property
    def _wants_encores(self) -> bool:
        return self.guidance is not None and self.guidance.wants_encores

    @property
    def _accumulated(self) -> int:
        return self.place.accumulated or (self._goal.accumulated if self._goal else 1)

    @property
    def _has_all_steps(self) -> bool:
        """Whether this epoch has had its usual steps. A loop that was saved before a further batch still gets it."""
        place = self.place
        return 0 < place.epoch_steps <= place.steps - place.epoch_start and not place.is_complete

    def _begin_phase(self, moves: Moves, *, epochs: int = 0, numbers: int = 0) -> bool:
        """Return whether the phase has turns left."""
        place, first_epoch, first_number = self.place, self._num_epochs, self._num_numbers
        if self.way_back is not None:
            self.way_back.give_up()
        self.encore.end()
        self.new_rates.end_stretch()
        self.moves, self.is_exhausted, self.turned_at, self._numbers_left = moves, False, None, numbers
        self._given, self._is_cut, self._longest_epoch = None, False, 0
        self.num_phases += 1
        self._num_epochs += epochs
        self._num_numbers += numbers
        self._first_number = first_number
        if self._has_loop_ended:
            return False
        place.numbers = max(place.numbers, first_number)  # the script may have left the last phase early
        place.left_epochs += max(0, first_epoch - place.epoch - (place.steps > place.epoch_start))
        place.epoch = max(place.epoch, first_epoch)
        if place.epoch >= self._num_epochs and place.numbers >= self._num_numbers:
            if self.saved is not None and self._model is not None:
                self._weights = self._weights or SavedWeights(self._model)
            return False
        is_fresh = not place.steps and self.saved is None
        if self._has_resumed or is_fresh:
            self._begin_epoch(place.epoch)
        else:
            self._resume()
        self._has_resumed = True
        if is_later := place.phase != first_epoch + first_number:
            place.phase = first_epoch + first_number
            self.schedules.start = Mark(place.steps, self.point.epochs, self.schedules.counters)
        if is_later or is_fresh:
            self.on_phase()
        return True

    @contextmanager
    def _giving_turns(self) -> Iterator[None]:
        giving = self._giving = self.num_phases, threading.get_ident()
        try:
            yield
        finally:
            if self._giving is giving:  # a phase that the script has left may be freed late
                self._giving = None
                self.new_rates.begin_stretch()

    def _go_back(self) -> bool:
        """Continue at an earlier place if that is due, as a new process would. Return whether it was."""
        if self.way_back is None:
            return False
        self.turned_at = self.turned_at or self.place.steps
        while (way_back := self.way_back) is not None:  # a newer call may follow at once
            self.way_back = None
            way_back.arrive()
        self._given, self._is_cut, self._before_head = None, False, None
        self._resume()
        self._has_resumed = True
        self.recorder.clear_gradients()
        return True

    def _repeat(self, last: int) -> Iterator[int]:
        """Yield the `last` turn as an encore, if this process has had no step."""
        if last >= 0 and not self.has_stepped:
            steps = max(1, self.place.steps)
            self.encore.begin(range(steps - 1, steps), counts_steps=False)
            yield last
            self.encore.end()

    def _keep_new_rates(self) -> None:
        """Call this before a saved record is restored."""
        new = self.new_rates.found()
        for record in filter(None, (self.saved, self.at_epoch_start, self.for_next_step)):
            record.update(new)

    def _restore_saved(self) -> None:
        """The lines between `join` and the loop have run a second time."""
        if self.saved is not None:
            self._keep_new_rates()
            self.recorder.restore(self.saved)
        if self._weights is not None:
            self._weights.restore()
        self.saved = self._weights = None

    def _resume(self) -> None:
        """Continue at the saved place. An unfinished epoch is repeated, unless its batches can resume."""
        place, is_in_epochs = self.place, self.moves is Moves.IN_EPOCHS
        self._restore_saved()
        self._learn_cadences()
        if is_in_epochs and self._is_at_end_of_epoch:
            if not place.batches:
                self.loaders.end_passes(place.steps - place.epoch_start)
            self._begin_epoch(place.epoch + 1)
        is_inside = is_in_epochs and place.steps > place.epoch_start
        resumes_batches = place.batches or self.loaders.give_epoch
        repeats_epoch = is_inside and not (resumes_batches or self._epochs_behind)
        if repeats_epoch:
            self._go_to(place.epoch_start)
        if repeats_epoch and self.at_epoch_start is not None:
            self.recorder.restore(self.at_epoch_start)
        elif repeats_epoch or not place.is_complete:
            self.schedules.move(Point(place.steps, place.epoch) if is_in_epochs else self.point)
        if place.batches:
            self._before_head = self.recorder.record()

    @property
    def _is_at_end_of_epoch(self) -> bool:
        place = self.place
        if place.is_complete or (place.batches and not place.epoch_steps):
            return place.is_last_batch
        return place.steps - place.epoch_start == self.epoch_steps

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

    def _skip_numbers(self) -> None:
        place, per_step = self.place, self._accumulated
        steps = min(self.goal_steps - place.steps, math.ceil((self._num_numbers - place.numbers) / per_step))
        if steps > 0:
            self._learn_cadences()
            place.numbers = min(self._num_numbers, place.numbers + steps * per_step)
            self._go_to(place.steps + steps)
            self.schedules.advance(self.point)

    def _end_epoch(self) -> None:
        place, self._given = self.place, None
        if not place.batches:
            self._is_cut = place.steps - place.epoch_start < (self._longest_epoch or self.epoch_steps - 1)
        self._longest_epoch = max(self._longest_epoch, place.steps - place.epoch_start)
        if self._is_whole and place.steps > place.epoch_start:
            if not place.epoch_steps:
                self._show_epoch(place.steps - place.epoch_start, is_counted=True)
            place.epoch_steps = place.steps - place.epoch_start
        if self._is_whole or not self._epochs_behind:  # otherwise the next jump starts in this epoch
            self._begin_epoch(place.epoch + 1)

    def _show_epoch(self, epoch_steps: int, *, is_counted: bool = False) -> None:
        """Note the length of an epoch. A newcomer has had to assume it for the epochs that it has skipped."""
        place, self._shown_epoch = self.place, epoch_steps
        error = place.epoch * epoch_steps - place.epoch_start
        is_reliable = is_counted or self._goal is not None  # a member's post has the batches of a step
        is_guided = self.guidance is not None and not self._is_over
        has_assumed = is_reliable and is_guided and place.missed and not place.phase  # despite some steps
        if error and (has_assumed or place.missed == place.epoch_start):
            place.steps += error
            place.epoch_start += error
            place.missed = max(0, place.missed + error)
            self.schedules.move(self.point)

    def _begin_epoch(self, epoch: int) -> None:
        place = self.place
        place.epoch, place.epoch_start = epoch, place.steps
        place.batches, place.is_last_batch = 0, False
        self._before_head = None

    def _go_to(self, steps: int) -> None:
        self.place.missed += max(0, steps - self.place.steps)
        self.place.steps, self.place.is_complete = steps, False
        self.for_next_step = None

    def _learn_cadences(self) -> None:
        goal = self._goal or Position()
        is_in_same_phase = goal.phase == self.num_phases and goal.phase_cadences
        self.schedules.learn(self.point, goal.phase_cadences if is_in_same_phase else goal.cadences)
