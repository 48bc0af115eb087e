"""Copies the weights and the states of a script's objects. Imports torch."""

import copy
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from aggregation.vector_pool import copies_in_memory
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


def is_large(state: object) -> bool:
    """Return whether the distinct plain tensors in `state` are too many to copy in each round."""
    return sum({id(one): one.numel() for one in tensors_in(state) if type(one) is Tensor}.values()) > MAX_COPIED


def copied_to_memory(state: Any) -> Any:
    """Return a complete copy whose tensors are in main memory. None: the copy of a tensor would differ."""
    tensors = {id(one): one for one in tensors_in(state) if one.numel()}
    if all(map(_is_plain_data, tensors.values())):
        with Attempt():  # some objects can be saved, but not copied
            return copy.deepcopy(state, dict(zip(tensors, copies_in_memory([*tensors.values()]), strict=True)))
    return None


def _is_plain_data(tensor: Tensor) -> bool:
    is_dense = type(tensor) is Tensor and tensor.layout is torch.strided
    return is_dense and not (tensor.is_quantized or tensor.requires_grad)


def copied(state: Any) -> Any:
    """Return a copy. It shares sharded and quantized tensors, and all but the counters of a large state."""
    shared = {id(one): one for one in tensors_in(state)}
    plain = [one for one in shared.values() if type(one) is Tensor]
    is_small = not is_large(state)
    copies = {id(one): one.detach().clone() for one in plain if one.numel() == 1 or is_small}
    with Attempt():  # some objects can be saved, but not copied
        return copy.deepcopy(state, shared | copies)
    return state
