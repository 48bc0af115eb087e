"""The state that one process of a script needs to resume, besides the model. Imports torch.

The lines after `swarm.step` belong to that step: they may step a scheduler, or unfreeze a layer after an epoch. So the
state of a round's start is *open* at first. It is copied again when the loop asks for its next turn. If the loop gets
no turns from us, only the hyperparameters are recorded again, just before the optimizer's next step.
"""

from __future__ import annotations

import dataclasses
import io
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch
from torch import nn

from peer.core.messages import Plateau
from peer.core.scores import SwarmScore
from peer.script.copies import copied
from peer.script.moving_average import MovingAverage
from peer.script.observer.optimizers import watch_steps
from peer.script.position.cursor import Cursor
from peer.script.position.hyperparameters import Hyperparameters
from peer.script.position.place import Place
from peer.script.position.plateaus import Plateaus
from peer.script.position.schedules import Mark
from peer.train.hardware.defaults import script_defaults
from peer.train.oracles.base import ignore


@runtime_checkable
class Stateful(Protocol):
    """An optimizer, a schedule, or another object that saves its state as they do."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class _Moment(NamedTuple):
    """All that is saved. Releases before 0.10.0 saved only the first two fields."""

    place: Place
    states: list[Any] | None  # None: the script has had no step, so its objects may have no state
    hyperparameters: Hyperparameters | None = None
    at_next_step: Hyperparameters | None = None
    at_epoch_start: Hyperparameters | None = None
    phase_start: Mark = Mark()
    unfinished_loaders: tuple[int, ...] = ()
    trained: tuple[str, ...] = ()
    before_loop: tuple[tuple[Any, float], ...] = ()  # the items of `Numbers`

    @property
    def newest(self) -> Hyperparameters | None:
        """The last record. The earlier ones add the parameters that it omits."""
        records = [one for one in (self.at_epoch_start, self.hyperparameters, self.at_next_step) if one]
        trainable = {name: flag for one in records for name, flag in one.trainable.items()}
        return records[-1]._replace(trainable=trainable) if records else None

    def dumped(self) -> bytes:
        """The file names none of our classes, so they can move."""
        place, states, *records = self
        plain = [None if one is None else tuple(one) for one in records]
        file = io.BytesIO()
        torch.save((place.steps, states, dataclasses.asdict(place), *plain), file)
        return file.getvalue()

    @classmethod
    def loaded(cls, dumped: bytes) -> _Moment:
        # Schedules save more than tensors. This device has written the bytes itself.
        steps, states, *rest = torch.load(io.BytesIO(dumped), map_location="cpu", weights_only=False)
        if len(rest) < 2:  # releases before 0.9.0 saved only the steps
            return cls(Place(**rest[0]) if rest else Place(steps), states)
        place, records, phase_start, plain = rest[0], rest[1:4], rest[4], rest[5:]
        now, at_next_step, at_epoch_start = (one and Hyperparameters(*one) for one in records)
        return cls(Place(**place), states, now, at_next_step, at_epoch_start, Mark(*phase_start), *plain)


class LoopState:
    """The place in the loop on `model`, and `parts`. With `is_resumed`, a library has loaded its own checkpoint."""

    def __init__(
        self,
        parts: Sequence[Stateful] = (),
        averages: Sequence[MovingAverage] = (),
        *,
        model: nn.Module | None = None,
        is_resumed: bool = False,
    ) -> None:
        self.parts = [*parts, *averages]
        self.averages = list(averages)
        self.cursor = Cursor(model, parts, self._before_turn, self._hold)
        self.plateaus = Plateaus(parts, self.cursor)
        self.score = SwarmScore()  # at the start of this round's steps
        self._untaken: Sequence[Plateau] = ()  # until the round's first step
        self.round = 0  # finished rounds, or cycles with pieces; the trainer saves it
        self.counts_rounds = False  # the script has read a `round` above 0
        self.is_fitted = False  # `method.script_fit` is on
        self.trained: tuple[str, ...] = ()  # the names of the parameters that the last round has trained
        self.wants_encores = False  # as in `Guidance`; only rank 0 knows it
        self.revision = 0  # grows whenever the result of `dump` may change
        self._is_resumed = is_resumed
        self._has_states = False  # the parts have loaded some
        self._loaded: bytes | None = None  # until the first step
        self._at_start: _Moment | bytes | None = None  # of the steps that the trainer's model lacks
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

    def accept_steps(self) -> None:
        self._at_start, self._loaded, self._is_open = None, None, False
        self.revision += 1

    def dump(self) -> bytes:
        moment = self._at_start or self._loaded or self._moment(lambda state: state)
        with script_defaults():
            return moment if isinstance(moment, bytes) else moment.dumped()

    def load(self, dumped: bytes) -> None:
        moment, cursor = _Moment.loaded(dumped), self.cursor
        if moment.states is not None and not self._is_resumed:
            self._restore(moment)
            cursor.saved = moment.newest
            cursor.for_next_step = moment.at_next_step
            cursor.schedules.start, cursor.at_epoch_start = moment.phase_start, moment.at_epoch_start
            cursor.loaders.unfinished = set(moment.unfinished_loaders)
            cursor.before_loop = dict(moment.before_loop)
        cursor.place, self.trained, self._loaded = moment.place, moment.trained, dumped
        self._has_states = moment.states is not None

    def before_optimizer_step(self) -> None:
        """Record the hyperparameters of an open state."""
        self.cursor.before_optimizer_step()
        if self._untaken and not self.cursor.encore.steps:
            self.plateaus.take(self._untaken)
            self._untaken = ()
        if self._is_open and isinstance(moment := self._at_start, _Moment) and moment.at_next_step is None:
            place = dataclasses.replace(moment.place, is_complete=True)
            self._at_start = moment._replace(place=place, at_next_step=self.cursor.recorder.record(is_in_step=True))

    def _restore(self, moment: _Moment) -> None:
        recorder = self.cursor.recorder
        if moment.hyperparameters is not None:
            recorder.restore_groups(moment.hyperparameters)
        if (states := moment.states) is not None:
            # Releases before 0.8.0 saved no averages.
            num_saved = max(len(states), len(self.parts) - len(self.averages))
            for part, state in zip(self.parts[:num_saved], states, strict=True):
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

    def _moment(self, copy: Callable[[Any], Any], *, is_in_step: bool = True) -> _Moment:
        cursor = self.cursor
        place = dataclasses.replace(cursor.place)
        if not (self._has_states or cursor.has_stepped or cursor.encore.num_dropped):
            return _Moment(place, None)
        with script_defaults():
            return _Moment(
                place,
                [copy(one.state_dict()) for one in self.parts],
                cursor.recorder.record(is_in_step=is_in_step),
                at_epoch_start=cursor.at_epoch_start,
                phase_start=cursor.schedules.start,
                unfinished_loaders=tuple(cursor.loaders.unfinished),
                trained=self.trained,
                before_loop=tuple(cursor.before_loop.items()),
            )

    def _before_turn(self) -> Callable[[], None]:
        """A thread that fetches batches ahead is at no certain point of the loop."""
        if threading.get_ident() != self._thread:
            return ignore
        self.plateaus.take(self._untaken)
        if not self._is_open:
            return ignore
        for average in self.averages:  # an update since the mix has had the swarm's weights
            average.accept()
            average.restart_samples()
        return partial(self._complete, self._moment(copied, is_in_step=False))

    def _complete(self, moment: _Moment) -> None:
        moment.place.is_complete = True
        self._at_start, self._is_open = moment, False
