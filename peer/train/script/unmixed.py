"""Finds the parameters that a script trains beside the model that it has passed to `join`. Imports torch."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn

from peer.train.models.master_weights import MasterWeights, live_optimizers
from peer.train.models.watch import named, sample_of


class UnmixedWatch:
    """Watches the parameters of all optimizers that belong to none of the `known` modules.

    Create it after the first step, when the optimizers exist. Only a change of their values proves that they train.
    """

    def __init__(self, known: Iterable[nn.Module]) -> None:
        own = {parameter for module in known for parameter in module.parameters()}
        groups = (group for optimizer in live_optimizers() for group in getattr(optimizer, "param_groups", ()))
        others = (one for group in groups for one in group["params"] if type(one) is nn.Parameter and one not in own)
        self._first = {parameter: sample_of(parameter) for parameter in others}

    def check(self, masters: MasterWeights) -> str:
        """Return a sentence that names the changed parameters, or "". It returns a sentence only once."""
        changed = [one for one, first in self._first.items() if not torch.equal(sample_of(one), first)]
        if not changed:
            return ""
        self._first = {}
        trained = [one for one in changed if not masters.has(one)]
        names = dict(_names_in_script())
        listed = named([names.get(one, f"a tensor of shape {list(one.shape)}") for one in trained])
        count = sum(one.numel() for one in trained)
        return f"An optimizer of the script trains {count:,} parameters that no site mixes: {listed}." if count else ""


def _names_in_script() -> Iterator[tuple[Tensor, str]]:
    """Yield the parameters in the variables of all running functions. The outermost function comes last."""
    frame = inspect.currentframe()
    while (frame := frame and frame.f_back) is not None:
        for name, value in list(frame.f_locals.items()):
            if issubclass(type(value), nn.Module):
                yield from ((parameter, path) for path, parameter in value.named_parameters(prefix=name))
            elif type(value) is nn.Parameter:
                yield value, name
