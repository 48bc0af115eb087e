"""The state that one process of a script needs to resume, besides the model. Imports torch.

The lines after `swarm.step` belong to that step: they may step a scheduler, or unfreeze a layer after an epoch. So the
state of a round's start is *open* at first. It is copied again when the loop asks for its next turn. If the loop gets
no turns from us, only the hyperparameters are recorded again, just before the optimizer's next step.
"""

import dataclasses
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from torch import nn
from torch.optim import Optimizer

from peer.core.messages import Plateau
from peer.core.scores import SwarmScore
from peer.script.copies import copied
from peer.script.moment import Moment
from peer.script.moving_average import MovingAverage
from peer.script.observer.optimizers import watch_steps
from peer.script.observer.state_dicts import state_dict_only_reads
from peer.script.position.cursor import Cursor
from peer.script.position.loaders import saves_its_pass
from peer.script.position.new_rates import Stretch
from peer.script.position.plateaus import Plateaus
from peer.script.restoring import load_optimizer
from peer.script.saved_states import SavedState
from peer.train.failures import Attempt
from peer.train.hardware.defaults import script_defaults
from peer.train.oracles.base import ignore

if TYPE_CHECKING:
    from peer.script.private.steps import PrivateSteps


@runtime_checkable
class Stateful(Protocol):
    """An optimizer, a schedule, or another object that saves its state as they do."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class LoopState:
    """The place in the loop on `model`, and `parts`. With `is_resumed`, a library has loaded its own checkpoint."""

    def __init__(
        self,
        parts: Sequence[Stateful] = (),
        averages: Sequence[MovingAverage] = (),
        *,
        model: nn.Module | None = None,
        is_resumed: bool = False,
        private: PrivateSteps | None = None,
    ) -> None:
        self.private = private
        self.parts = [*parts, *averages]
        self.averages = list(averages)
        self.cursor = Cursor(model, parts, self._before_turn, self._hold)
        self.cursor.on_phase = self._begin_phase
        if private is not None:
            self.cursor.may_step, self.cursor.on_skip = private.may_step, private.forget_batches
        self.plateaus = Plateaus(parts, self.cursor)
        self.score = SwarmScore()  # at the start of this round's steps
        self._untaken: Sequence[Plateau] = ()  # until the round's first step
        self.round = 0  # finished rounds, or cycles with pieces; the trainer saves it
        self.counts_rounds = False  # the script has read a `round` above 0
        self.is_fitted = False  # `method.script_fit` is on
        self.trained: tuple[str, ...] = ()  # the names of the parameters that the last round has trained
        self.wants_encores = False  # as in `Guidance`; only rank 0 knows it
        self.revision = 0  # grows whenever the result of `dump` may change
        self._model, self._is_resumed = model, is_resumed
        self._phase_start: Moment | None = None  # until `dump_phase_start`
        self._first_states: dict[int, Any] = {}  # of that moment, by the place of the part
        self._has_states = False  # the parts have loaded some
        self._loaded: bytes | None = None  # until the first step
        self._at_start: Moment | bytes | None = None  # of the steps that the trainer's model lacks
        self._is_open = False
        self._thread = threading.get_ident()  # of the last step
        if model is not None:
            watch_steps(self)

    @property
    def steps(self) -> int:
        return self.cursor.place.steps

    @property
    def is_open(self) -> bool:
        """Whether `dump` would lack the effect of the lines after the last `swarm.step`."""
        return self._is_open if self._at_start is not None else self.cursor.has_stepped

    def step(self) -> None:
        self.cursor.step()
        self.revision += 1
        self._is_open, self._loaded = False, None
        self._thread = threading.get_ident()

    def note_score(self, score: SwarmScore) -> None:
        """Call this before a round's steps. The plateaus are offered again when the loop has resumed or skipped."""
        self.score, self._untaken = score, score.plateaus
        if self.cursor.has_stepped:
            self.plateaus.take(score.plateaus)

    def begin_steps(self) -> None:
        """Let `dump` return the present state until `accept_steps`, because a stop drops these steps from the model."""
        self._at_start = self._loaded or self._moment(copied)
        self._is_open = self.cursor.has_stepped

    def take_later_lines(self) -> bool:
        """Add the lines since the last `swarm.step` to an open state. Return whether some of them may be left."""
        if not self.is_open or (isinstance(self._at_start, Moment) and self._at_start.place.is_complete):
            return False
        self.begin_steps()
        self.revision += 1
        return True

    def note_exhausted(self) -> bool:
        """Note that the lines after a whole phase have failed. Return False if the model lacks some of its steps."""
        moment = self._at_start
        if not (self.cursor.is_exhausted and isinstance(moment, Moment) and moment.place.steps == self.steps):
            return False
        moment.place.was_exhausted = True
        self.revision += 1
        return True

    def accept_steps(self) -> None:
        self._at_start, self._loaded, self._is_open = None, None, False
        self.revision += 1

    def dump(self) -> bytes:
        return self._saved(Moment.dumped)

    def dump_later(self) -> SavedState:
        """Do the same as `dump`, but only copy a large state."""
        return self._saved(Moment.for_later)

    def _saved[T](self, save: Callable[[Moment, str], T]) -> T | bytes:
        moment = self._at_start or self._loaded or self._moment(lambda state: state)
        with script_defaults():
            return moment if isinstance(moment, bytes) else save(moment, self._device)

    @property
    def has_phase_start(self) -> bool:
        """Whether `dump_phase_start` has a state of each part."""
        return self._phase_start is not None and len(self._first_states) == len(self.parts)

    def dump_phase_start(self) -> bytes:
        """Return the state at the first turn of the present phase, once. An object may have had none until later."""
        assert self._phase_start is not None
        states = [self._first_states.pop(place) for place in range(len(self.parts))]
        moment, self._phase_start = self._phase_start._replace(states=states), None
        with script_defaults():
            return moment.dumped(self._device)

    def load(self, dumped: bytes) -> None:
        """Continue at the result of `dump`, in a new process or in a loop that goes back."""
        moment, cursor = Moment.loaded(dumped, self._device), self.cursor
        if moment.states is not None and not self._is_resumed:
            self._restore(moment)
            cursor.saved = moment.newest
            cursor.for_next_step = moment.at_next_step
            cursor.schedules.start, cursor.at_epoch_start = moment.phase_start, moment.at_epoch_start
            cursor.loaders.unfinished = set(moment.unfinished_loaders)
            earlier = [Stretch(*one) for one in moment.stretches]
            cursor.new_rates.earlier = earlier or [Stretch({}, dict(moment.before_loop))]
            cursor.new_rates.begin_stretch()
        cursor.resume_at(moment.place)
        self.trained, self._loaded = moment.trained, dumped
        self._at_start, self._is_open = None, False
        self._has_states = moment.states is not None

    def before_optimizer_step(self) -> None:
        """Record the hyperparameters of an open state."""
        self.cursor.before_optimizer_step()
        if self._untaken and not self.cursor.encore.steps:
            self.plateaus.take(self._untaken)
            self._untaken = ()
        if self._is_open and isinstance(moment := self._at_start, Moment) and moment.at_next_step is None:
            place = dataclasses.replace(moment.place, is_complete=True)
            self._at_start = moment._replace(place=place, at_next_step=self.cursor.recorder.record(is_in_step=True))

    def _restore(self, moment: Moment) -> None:
        recorder = self.cursor.recorder
        if moment.hyperparameters is not None:
            recorder.restore_groups(moment.hyperparameters)
        if (states := moment.states) is not None:
            # Releases before 0.8.0 saved no averages.
            num_saved = max(len(states), len(self.parts) - len(self.averages))
            for part, state in zip(self.parts[:num_saved], states, strict=True):
                if isinstance(part, Optimizer):
                    load_optimizer(part, state)
                else:
                    part.load_state_dict(state)
        if (record := moment.newest) is not None:
            recorder.restore(record)
        else:
            self.cursor.schedules.restore_rates()

    def _hold(self) -> Callable[[], None]:
        """Prepare an encore, and return the function that undoes it."""
        moment = self._moment(copied)._replace(hyperparameters=self.cursor.recorder.record())
        self.cursor.schedules.make_room()
        return partial(self._restore, moment)

    @property
    def _device(self) -> str:
        parameters = () if self._model is None else self._model.parameters()
        return next((str(one.device) for one in parameters if not (one.is_cpu or one.is_meta)), "cpu")

    def _begin_phase(self) -> None:
        """Keep the present state if the loop may have to go back to it. Otherwise only a restart leads there."""
        cursor, self._phase_start, self._first_states = self.cursor, None, {}
        if cursor.guidance is not None and cursor.guidance.keeps_phase_start and all(map(_is_readable, self.parts)):
            self._phase_start = self._with_states([], is_in_step=False)
            self._phase_start.place.is_complete = True
            self._take_first_states()

    def _take_first_states(self) -> None:
        """Some objects have a state only after a step. A loader would begin its first pass before the epoch's lines."""
        for place, part in enumerate(self.parts):
            if place not in self._first_states:
                is_unused = saves_its_pass(part) and not (self._has_states or self.cursor.has_stepped)
                with script_defaults(), Attempt():
                    self._first_states[place] = {} if is_unused else copied(part.state_dict())

    def _moment(self, copy: Callable[[Any], Any], *, is_in_step: bool = True) -> Moment:
        cursor = self.cursor
        if not (self._has_states or cursor.has_stepped or cursor.encore.num_dropped):
            return Moment(dataclasses.replace(cursor.place), None)
        with script_defaults():
            return self._with_states([copy(one.state_dict()) for one in self.parts], is_in_step=is_in_step)

    def _with_states(self, states: list[Any], *, is_in_step: bool) -> Moment:
        cursor = self.cursor
        return Moment(
            dataclasses.replace(cursor.place),
            states,
            cursor.recorder.record(is_in_step=is_in_step),
            at_epoch_start=cursor.at_epoch_start,
            phase_start=cursor.schedules.start,
            unfinished_loaders=tuple(cursor.loaders.unfinished),
            trained=self.trained,
            stretches=tuple((one.before, one.after) for one in cursor.new_rates.stretches),
        )

    def _before_turn(self) -> Callable[[], None]:
        """A thread that fetches batches ahead is at no certain point of the loop."""
        if threading.get_ident() != self._thread:
            return ignore
        self.plateaus.take(self._untaken)
        if self._phase_start is not None:
            self._take_first_states()
        if not self._is_open:
            return ignore
        for average in self.averages:  # an update since the mix has had the swarm's weights
            average.accept()
            average.restart_samples()
        return partial(self._complete, self._moment(copied, is_in_step=False))

    def _complete(self, moment: Moment) -> None:
        moment.place.is_complete = True
        self._at_start, self._is_open = moment, False


def _is_readable(part: Stateful) -> bool:
    """Return whether `_take_first_states` certainly leaves the run as it is."""
    return saves_its_pass(part) or state_dict_only_reads(part.copy if isinstance(part, MovingAverage) else part)
