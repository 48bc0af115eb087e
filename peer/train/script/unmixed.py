"""Finds the parameters and the moving averages that a script has not passed to `join`. Imports torch."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from peer.train.failures import Attempt
from peer.train.models.master_weights import MasterWeights, live_optimizers
from peer.train.models.watch import fingerprint_of, named
from peer.train.script.moving_average import MovingAverage, is_copy_of, is_named_average, weights_in


class UnmixedWatch:
    """Watches the parameters of all optimizers that belong to none of the `known` modules.

    Create it after the first step, when the optimizers exist. Only a change of their values proves that they train.
    """

    def __init__(self, known: Iterable[nn.Module]) -> None:
        own = {parameter for module in known for parameter in module.parameters()}
        groups = (group for optimizer in live_optimizers() for group in optimizer.param_groups)
        others = (one for group in groups for one in group["params"] if type(one) is nn.Parameter and one not in own)
        self._first = {parameter: fingerprint_of(parameter) for parameter in others}

    def check(self, masters: MasterWeights) -> str:
        """Return a sentence that names the changed parameters, or "". It returns a sentence only once."""
        changed = [one for one, first in self._first.items() if not torch.equal(fingerprint_of(one), first)]
        if not changed:
            return ""
        self._first = {}
        trained = [one for one in changed if not masters.has(one)]
        names = dict(_names_in_script())
        listed = named([names.get(one, f"a tensor of shape {list(one.shape)}") for one in trained])
        count = sum(one.numel() for one in trained)
        return f"An optimizer of the script trains {count:,} parameters that no site mixes: {listed}." if count else ""


class LocalAverageWatch:
    """Watches the copies of `model` that no optimizer trains, except the `followed` ones.

    They are among the `kept` objects, or in variables whose name or class suggests an average.
    """

    def __init__(self, model: nn.Module, kept: Sequence[object], followed: Sequence[MovingAverage]) -> None:
        names = {id(value): name for name, value in _variables()}
        alike = [value for name, value in _variables() if is_named_average(name, value)]
        copies = [one for one in (*kept, *alike) if is_copy_of(one, model)]
        optimizers = live_optimizers() if copies else ()
        known = {one for found in optimizers for group in found.param_groups for one in group["params"]}
        known.update(one for average in followed for one in weights_in(average.copy, model))
        self._model = model
        self._watched = {
            f"{names.get(id(one), 'object')} ({type(one).__name__})": (one, self._sample(one))
            for one in copies
            if known.isdisjoint(weights_in(one, model))
        }

    def check(self) -> str:
        """Return a sentence that names the changed copies, or "". It returns a sentence only once."""
        changed = [name for name, (one, first) in self._watched.items() if not torch.equal(self._sample(one), first)]
        if not changed:
            return ""
        self._watched = {}
        return f"The script's {named(changed)} seems to be a moving average, and it follows only the local model."

    def _sample(self, copy: object) -> Tensor:
        return torch.cat([torch.empty(0), *map(fingerprint_of, weights_in(copy, self._model))])


def _names_in_script() -> Iterator[tuple[Tensor, str]]:
    """Yield the parameters in the script's variables."""
    for name, value in _variables():
        if issubclass(type(value), nn.Module):
            with Attempt():  # its `__init__` may still be running
                yield from ((parameter, path) for path, parameter in value.named_parameters(prefix=name))
        elif type(value) is nn.Parameter:
            yield value, name


def _variables() -> Iterator[tuple[str, Any]]:
    """Yield the variables of all running functions. The outermost function comes last."""
    frame = inspect.currentframe()
    while (frame := frame and frame.f_back) is not None:
        yield from list(frame.f_locals.items())
