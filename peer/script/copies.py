"""Copies the weights and the states of a script's objects. Imports torch."""

import copy
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from peer.train.failures import Attempt
from peer.train.models.layout import local_part
from peer.train.models.modes import rewriting
from peer.train.models.watch import trained_parameters

MAX_COPIED = 5_000_000  # entries of one object; Adam has two for each parameter


class SavedWeights:
    """A copy in main memory of the tensors that training changes in `model`, or of their local shards."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._tensors = [*trained_parameters(model), *model.buffers()]
        self._values = [local_part(tensor).to("cpu", copy=True) for tensor in self._tensors]

    def restore(self) -> None:
        with rewriting(self._model):
            for tensor, values in zip(self._tensors, self._values, strict=True):
                local_part(tensor).copy_(values)


def tensors_in(state: object) -> Iterator[Tensor]:
    """Yield the tensors in nested dictionaries and lists."""
    if isinstance(state, Tensor):
        yield state
    elif isinstance(state, Mapping | list | tuple):
        for value in state.values() if isinstance(state, Mapping) else state:
            yield from tensors_in(value)


def copied(state: Any) -> Any:
    """Return a copy. It shares sharded and quantized tensors, and all but the counters of a large state."""
    shared = {id(one): one for one in tensors_in(state)}
    plain = [one for one in shared.values() if type(one) is Tensor]
    is_large = sum(one.numel() for one in plain) > MAX_COPIED
    copies = {id(one): one.detach().clone() for one in plain if one.numel() == 1 or not is_large}
    with Attempt():  # some objects can be saved, but not copied
        return copy.deepcopy(state, shared | copies)
    return state
