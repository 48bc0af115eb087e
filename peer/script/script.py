"""Describes a training script to its trainer. Imports torch."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from torch import nn

from peer.errors import TrainerError
from peer.script.files import PeftAdapter

Evaluate = Callable[[nn.Module], float]
"""Scores a model. It runs in evaluation mode, without gradients."""


def score_of(model: nn.Module, evaluate: Evaluate) -> float:
    """Call `evaluate`. Raises `TrainerError` unless it returns one number."""
    score = evaluate(model)
    try:
        return float(score)
    except (TypeError, ValueError) as error:
        found = "nothing" if score is None else f"a {type(score).__name__}"
        raise TrainerError(f"`evaluate` has returned {found}; return one number, such as the accuracy") from error


class Script(NamedTuple):
    """The arguments of `murmuration.join`. `metric` is the name of the value that `evaluate` returns."""

    model: nn.Module
    samples: int
    evaluate: Evaluate | None = None
    metric: str = "metric"
    has_parts: bool = False  # its optimizer is saved, too
    by_epochs: bool | None = None  # its loop ends after a number of epochs, not of steps; None: unknown
    unfreezes: bool | None = None
    original: nn.Module | None = None  # the script's model, if `model` is its replica on the CPU
    is_client: bool = False  # of Flower
    batch_size: int | None = None  # the samples of an optimizer step, in all processes; None: unknown
    epoch_steps: int | None = None  # the optimizer steps of an epoch; None: unknown
    higher_is_better: bool | None = None  # of the score; None: not stated
    is_resumed: bool = False  # its library has loaded a checkpoint
    adapter: PeftAdapter | None = None
    function: str = ""  # the name of `evaluate`, if `metric` does not show it
    has_local_statistics: bool = False  # of batch normalisation

    @property
    def trained(self) -> nn.Module:
        """The module that the script's steps change."""
        return self.model if self.original is None else self.original
