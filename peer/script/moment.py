"""The saved form of a script's `LoopState`. Imports torch."""

import dataclasses
import io
from functools import partial
from typing import Any, NamedTuple

import torch

from peer.script.copies import copied_to_memory, is_large, tensors_in
from peer.script.position.hyperparameters import Hyperparameters, Numbers
from peer.script.position.place import Place
from peer.script.position.schedules import Mark
from peer.script.restoring import Placement
from peer.script.saved_states import SavedState

NUM_FIELDS = 11  # in the file, before the placement


class Moment(NamedTuple):
    """All that is saved. Releases before 0.10.0 saved only the first two fields."""

    place: Place
    states: list[Any] | None  # None: the script has had no step, so its objects may have no state
    hyperparameters: Hyperparameters | None = None
    at_next_step: Hyperparameters | None = None
    at_epoch_start: Hyperparameters | None = None
    phase_start: Mark = Mark()
    unfinished_loaders: tuple[int, ...] = ()
    trained: tuple[str, ...] = ()
    before_loop: tuple[tuple[Any, float], ...] = ()  # only from release 0.10.0: the end of the first stretch
    stretches: tuple[tuple[Numbers, Numbers], ...] = ()

    @property
    def newest(self) -> Hyperparameters | None:
        """The last record. The earlier ones add the parameters that it omits."""
        records = [one for one in (self.at_epoch_start, self.hyperparameters, self.at_next_step) if one]
        trainable = {name: flag for one in records for name, flag in one.trainable.items()}
        return records[-1]._replace(trainable=trainable) if records else None

    def dumped(self, device: str) -> bytes:
        """Return the saved form. `device` is that of the model."""
        file = io.BytesIO()
        torch.save(self._plain(device), file)
        return file.getvalue()

    def for_later(self, device: str) -> SavedState:
        """Return the saved form. A large state is only copied, and a thread can then serialise it."""
        copy = copied_to_memory(self._plain(device)) if is_large(self.states) else None
        return self.dumped(device) if copy is None else partial(torch.save, copy)

    def _plain(self, device: str) -> tuple[Any, ...]:
        """Return the fields of the file. They name none of our classes, so those can move."""
        place, states, *records = self
        plain = [None if one is None else tuple(one) for one in records]
        fields = place.steps, states, dataclasses.asdict(place), *plain
        # An optimizer moves its moments itself. A second copy of them may not fit on the GPU.
        moments = [one.get("state") for one in states or () if isinstance(one, dict) and "param_groups" in one]
        return *fields, Placement.of(fields, device, on_cpu=tensors_in(moments))._asdict()

    @classmethod
    def loaded(cls, dumped: bytes, device: str) -> Moment:
        # Schedules save more than tensors. This device has written the bytes itself.
        fields = torch.load(io.BytesIO(dumped), map_location="cpu", weights_only=False)
        if len(fields) > NUM_FIELDS:
            fields = Placement(**fields[NUM_FIELDS]).moved(fields[:NUM_FIELDS], device)
        elif device != "cpu":  # releases before 0.11.0 saved no placement
            fields = Placement.in_file(dumped).moved(fields, device)
        steps, states, *rest = fields
        if len(rest) < 2:  # releases before 0.9.0 saved only the steps
            return cls(Place(**rest[0]) if rest else Place(steps), states)
        place, records, phase_start, plain = rest[0], rest[1:4], rest[4], rest[5:]
        now, at_next_step, at_epoch_start = (one and Hyperparameters(*one) for one in records)
        return cls(Place(**place), states, now, at_next_step, at_epoch_start, Mark(*phase_start), *plain)
