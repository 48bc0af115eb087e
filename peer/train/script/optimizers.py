"""Finds the optimizers of a script, and reads and writes the mean squared gradients of Adam. Imports torch."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from peer.train.failures import Attempt
from peer.train.models.layout import is_quantized
from peer.train.models.master_weights import live_optimizers

SQUARES = "exp_avg_sq"


class AdamState(NamedTuple):
    """The state of one parameter in Adam or one of its relatives."""

    parameter: nn.Parameter
    squares: Tensor  # the optimizer's own tensor
    steps: int
    beta2: float

    @property
    def filled(self) -> float:
        """Adam's bias correction."""
        return 1.0 - self.beta2 ** max(1, self.steps)


class ScriptOptimizers:
    """The torch optimizers that train `model`. A search takes long, so its result is kept."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._found: list[weakref.ref[Optimizer]] = []

    def search(self) -> None:
        own = set(self._model.parameters())
        self._found = [weakref.ref(one) for one in live_optimizers() if not own.isdisjoint(_parameters_of(one))]

    @property
    def are_outdated(self) -> bool:
        """Whether the script has dropped one of them since the search."""
        return any(found() is None for found in self._found)

    @property
    def have_momentum(self) -> bool:
        """Whether the updates follow a mean of gradients. An optimizer that was not found may well do that."""
        groups = [group for one in self.alive() for group in one.param_groups]
        return not groups or any(group.get("momentum") or any(_betas(group)[:1]) for group in groups)

    @property
    def adam_names(self) -> list[str]:
        """The classes of those with Adam's squares."""
        return sorted({type(one).__name__ for one in self.alive() if any(_adam_states(one))})

    def are_several(self, kept: Sequence[object]) -> bool:
        """Return whether two optimizers train separate parameters, as in a GAN. Those among `kept` count too.

        A wrapper has the parameters of its inner optimizer, and a later phase usually has those of an earlier one.
        """
        optimizers = [*self.alive(), *(one for one in kept if isinstance(one, Optimizer))]
        trained = [parameters for one in optimizers if (parameters := set(_parameters_of(one)))]
        return any(one.isdisjoint(other) for one, other in combinations(trained, 2))

    def adam_states(self) -> list[AdamState]:
        """Return the states of the parameters that Adam has trained, in the order of the model."""
        states = {state.parameter: state for one in self.alive() for state in _adam_states(one)}
        return [states[parameter] for parameter in self._model.parameters() if parameter in states]

    def alive(self) -> list[Optimizer]:
        return [optimizer for found in self._found if (optimizer := found()) is not None]


def _parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [one for group in getattr(optimizer, "param_groups", ()) for one in group["params"]]


def _betas(group: dict[str, Any]) -> list[float]:
    with Attempt():  # an optimizer may use this name for anything
        return [float(beta or 0.0) for beta in group.get("betas", ())]
    return []


def _adam_states(optimizer: Optimizer) -> Iterator[AdamState]:
    if any(is_quantized(state.get(SQUARES)) for state in optimizer.state.values()):
        return  # only its small tensors have plain squares
    for group in optimizer.param_groups:
        if len(betas := _betas(group)) < 2 or group.get("amsgrad"):  # its maximum would keep the local squares
            continue
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            squares = state.get(SQUARES)
            if type(squares) is Tensor and squares.shape == parameter.shape and "step" in state:
                yield AdamState(parameter, squares, int(state["step"]), betas[1])
