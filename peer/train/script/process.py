"""The process of a training script: its model, and the state that it needs to resume. Imports torch."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from typing import Any, Protocol, runtime_checkable

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from peer.train.script.script import Evaluate


class RankCommand(IntEnum):
    """The commands that rank 0 broadcasts to the other processes of a script."""

    CONTINUE = 0  # run the next step
    START = 1  # receive the model from rank 0, then run the next step
    GATHER = 2  # send the model's shards to rank 0
    EVALUATE = 3  # receive the model and evaluate it
    OVER = 4  # receive the final model and leave the loop
    LEAVE = 5  # exit
    SAVE = 6  # send the `LoopState` to rank 0
    RESUME = 7  # receive a `LoopState` from rank 0


@runtime_checkable
class Stateful(Protocol):
    """An optimizer, a schedule, or another object that saves its state as they do."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class LoopState:
    """What one process of a script needs to resume, besides the model: its number of steps, and `parts`."""

    def __init__(self, parts: Sequence[Stateful] = ()) -> None:
        self.parts = parts
        self.steps = 0
        self.round = 0  # finished rounds; the trainer saves it

    def dump(self) -> bytes:
        file = io.BytesIO()
        torch.save((self.steps, [part.state_dict() for part in self.parts]), file)
        return file.getvalue()

    def load(self, dumped: bytes) -> None:
        # Schedules save more than tensors. This device has written the bytes itself.
        steps, states = torch.load(io.BytesIO(dumped), map_location="cpu", weights_only=False)
        for part, state in zip(self.parts, states, strict=True):
            part.load_state_dict(state)
        self.steps = steps


class ScriptProcess:
    """The process of a single-process script. The trainer reads and writes `model`."""

    def __init__(self, model: nn.Module, state: LoopState) -> None:
        self.model = unwrap_model(model)
        self.state = state

    def dump_states(self) -> list[bytes]:
        """Return the different loop states of the script's processes."""
        return [self.state.dump()]

    def load_states(self, states: Sequence[bytes]) -> None:
        """Load the result of `dump_states` into all processes."""
        (dumped,) = states
        self.state.load(dumped)

    def update_alone(self) -> bool:
        """Bring `model` up to date without the script's other processes. Return False if that is impossible."""
        return True

    def evaluated(self, evaluate: Evaluate) -> Evaluate:
        """Wrap `evaluate` so that it runs in evaluation mode and returns a float."""

        def evaluator(model: nn.Module) -> float:
            with evaluating(model):
                return float(evaluate(model))

        return evaluator

    def broadcast(self, command: RankCommand) -> None:
        """Make all processes of the script run a command. A single process has nothing to do."""


def is_distributed() -> bool:
    """Return whether several processes train this script's model."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def unwrap_model(model: nn.Module) -> nn.Module:
    """Remove the wrappers of DDP and `torch.compile`, so that tensor names match those on other devices."""
    while True:
        if isinstance(model, DistributedDataParallel):
            model = model.module
        elif isinstance(compiled := getattr(model, "_orig_mod", None), nn.Module):
            model = compiled
        else:
            return model


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Switch all layers to evaluation mode, and restore each layer's mode afterwards."""
    modes = {layer: layer.training for layer in model.modules()}
    model.eval()
    try:
        yield
    finally:
        for layer, mode in modes.items():
            layer.training = mode
