"""The state that one process of a script needs to resume, besides the model. Imports torch."""

from __future__ import annotations

import copy
import dataclasses
import io
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from peer.train.failures import Attempt
from peer.train.hardware.defaults import script_defaults
from peer.train.script.moving_average import MovingAverage
from peer.train.script.position.cursor import Cursor, Place

MAX_COPIED = 5_000_000  # entries of one object; Adam has two for each parameter


@runtime_checkable
class Stateful(Protocol):
    """An optimizer, a schedule, or another object that saves its state as they do."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class LoopState:
    """The place in the loop, and `parts`. With `is_resumed`, a library has loaded its own checkpoint into those."""

    def __init__(
        self, parts: Sequence[Stateful] = (), averages: Sequence[MovingAverage] = (), *, is_resumed: bool = False
    ) -> None:
        self.parts = [*parts, *averages]
        self.averages = list(averages)
        self.cursor = Cursor(parts)
        self.round = 0  # finished rounds, or cycles with pieces; the trainer saves it
        self.counts_rounds = False  # the script has read a `round` above 0
        self.is_fitted = False  # `method.script_fit` is on
        self._is_resumed = is_resumed
        self._at_start: tuple[Place, list[Any]] | None = None  # of the steps that the trainer's model lacks

    @property
    def steps(self) -> int:
        return self.cursor.place.steps

    def begin_steps(self) -> None:
        """Let `dump` return the present state until `accept_steps`, because a stop drops these steps from the model."""
        with script_defaults():
            self._at_start = dataclasses.replace(self.cursor.place), [_copied(one.state_dict()) for one in self.parts]

    def accept_steps(self) -> None:
        self._at_start = None

    def dump(self) -> bytes:
        file = io.BytesIO()
        with script_defaults():
            place, states = self._at_start or (self.cursor.place, [part.state_dict() for part in self.parts])
            torch.save((place.steps, states, dataclasses.asdict(place)), file)
        return file.getvalue()

    def load(self, dumped: bytes) -> None:
        # Schedules save more than tensors. This device has written the bytes itself.
        steps, states, *place = torch.load(io.BytesIO(dumped), map_location="cpu", weights_only=False)
        num_saved = max(len(states), len(self.parts) - len(self.averages))  # releases before 0.8.0 saved no averages
        if not self._is_resumed:
            for part, state in zip(self.parts[:num_saved], states, strict=True):
                part.load_state_dict(state)
            self.cursor.schedules.restore_rates()
        self.cursor.place = Place(**place[0]) if place else Place(steps)  # releases before 0.9.0 saved only the steps


def tensors_in(state: object) -> Iterator[Tensor]:
    """Yield the tensors in nested dictionaries and lists."""
    if isinstance(state, Tensor):
        yield state
    elif isinstance(state, Mapping | list | tuple):
        for value in state.values() if isinstance(state, Mapping) else state:
            yield from tensors_in(value)


def _copied(state: Any) -> Any:
    """Return a copy. It shares sharded and quantized tensors, and all but the counters of a large state."""
    shared = {id(one): one for one in tensors_in(state)}
    plain = [one for one in shared.values() if type(one) is Tensor]
    is_large = sum(one.numel() for one in plain) > MAX_COPIED
    copies = {id(one): one.detach().clone() for one in plain if one.numel() == 1 or not is_large}
    with Attempt():  # some objects can be saved, but not copied
        return copy.deepcopy(state, shared | copies)
    return state
