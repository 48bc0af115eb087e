"""Gives saved states back to a script's objects. Imports torch.

A state is loaded into main memory, and its tensors then return to their devices.
A CUDA graph replays on addresses, and a script may keep its rate as a tensor, or a group in a variable. So an optimizer
keeps these objects, and gets only their values.
"""

import copy
import io
import pickle
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, Optimizer

from peer.script.copies import tensors_in
from peer.train.failures import Attempt


class Placement(NamedTuple):
    """The devices of a model, and of the tensors in a state that is saved with it."""

    of_model: str
    of_tensors: tuple[str, ...]

    @classmethod
    def of(cls, state: object, of_model: str, on_cpu: Iterable[Tensor]) -> Placement:
        """The tensors `on_cpu` will not return to their device."""
        if of_model == "cpu":
            return cls(of_model, ())
        staying, tensors = set(map(id, on_cpu)), _TensorSearch(state).found
        return cls(of_model, tuple("cpu" if key in staying else str(one.device) for key, one in tensors.items()))

    @classmethod
    def in_file(cls, dumped: bytes) -> Placement:
        """Read it from the result of `torch.save`. That fails for sharded tensors, which then stay in main memory."""
        devices: dict[int, str] = {}

        def note(storage: Any, device: str) -> Any:
            devices[storage.data_ptr()] = device
            return storage

        with Attempt():
            tensors = _TensorSearch(torch.load(io.BytesIO(dumped), note, weights_only=False)).found.values()
            return cls("", tuple(devices.get(one.untyped_storage().data_ptr(), "cpu") for one in tensors))
        return cls("", ())

    def moved[T](self, state: T, of_model: str) -> T:
        """Return the loaded `state` with its tensors on their devices. They follow a model that is elsewhere now."""
        tensors = _TensorSearch(state).found if self.of_tensors else {}
        if not tensors or len(tensors) != len(self.of_tensors):
            return state
        copies: dict[int, Any] = dict(tensors)
        for (key, tensor), device in zip(tensors.items(), self.of_tensors, strict=True):
            if device != "cpu":
                copies[key] = _on(tensor, device if of_model == self.of_model else of_model)
        return copy.deepcopy(state, copies)


class _TensorSearch(pickle.Pickler):
    """Finds the tensors in any object that can be saved, in the order in which they are saved."""

    def __init__(self, state: object) -> None:
        super().__init__(io.BytesIO())
        self.found: dict[int, Tensor] = {}
        self.dump(state)

    def persistent_id(self, value: object) -> int | None:
        if not isinstance(value, Tensor):
            return None
        self.found[id(value)] = value
        return id(value)


def _on(tensor: Tensor, device: str) -> Tensor:
    values = tensor.detach().to(device)
    if isinstance(tensor, nn.Parameter):
        return nn.Parameter(values, tensor.requires_grad)
    return values.requires_grad_(tensor.requires_grad)


def update_group(group: dict[str, Any], values: dict[str, Any]) -> None:
    """Like `group.update`, but write into the tensors that `group` has."""
    for key, value in values.items():
        present = group.get(key)
        if isinstance(present, Tensor) and isinstance(value, int | float):
            present.detach().fill_(value)
        else:
            group[key] = value if key == "params" else _written(present, value)


def load_optimizer(optimizer: Optimizer, state: Any) -> None:
    """Like `load_state_dict`, but keep the optimizer's groups and tensors."""
    groups = list(getattr(optimizer, "param_groups", ()))
    with Attempt():  # a wrapper may have another form, or no state before its first step
        present = optimizer.state_dict()["state"]
        state = {**state, "state": _zeroed(optimizer, present, state["state"]) | _written(present, state["state"])}
    optimizer.load_state_dict(state)
    for place, (group, loaded) in enumerate(zip(groups, getattr(optimizer, "param_groups", ()), strict=False)):
        if group is not loaded:
            update_group(group, loaded)
            for key in group.keys() - loaded.keys():
                del group[key]
            optimizer.param_groups[place] = group


def _zeroed(optimizer: Optimizer, present: dict[Any, Any], saved: dict[Any, Any]) -> dict[Any, Any]:
    """Reset the states on a GPU that were built after `saved`, if the optimizer begins with zeros. Return them."""
    if not isinstance(optimizer, Adam | SGD) or any(group.get("dampening") for group in optimizer.param_groups):
        return {}
    on_gpu = (key for key, state in present.items() if not all(one.is_cpu for one in tensors_in(state)))
    later = {key: present[key] for key in on_gpu if key not in saved}
    for tensor in tensors_in(later):
        tensor.zero_()
    return later


def _written(present: Any, saved: Any) -> Any:
    """Return `saved`, with the tensors of `present` in place of those that fit into them."""
    are_dense = type(present) is type(saved) is Tensor and present.layout is saved.layout is torch.strided
    if are_dense and (present.shape, present.dtype) == (saved.shape, saved.dtype):
        present.detach().copy_(saved)
        return present
    if isinstance(present, dict) and type(saved) is dict:
        return {key: _written(present.get(key), value) for key, value in saved.items()}
    if type(present) is type(saved) and type(saved) in (list, tuple) and len(present) == len(saved):
        return type(saved)(map(_written, present, saved, strict=False))
    return saved
