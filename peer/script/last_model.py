"""Writes the model that a rehearsed script has after its last line, and scores those of all sites. Imports torch.

A site's own score of its last model proves little, because a model that lacks the other sites fits its rows best.
"""

from functools import partial
from pathlib import Path

import torch

from aggregation.param_space import ParamSpace
from peer.script.metrics import metrics_in
from peer.script.process import swapped
from peer.script.rehearsal import RehearsedLoop
from peer.script.script import Script
from peer.system.atomic import atomic_write
from peer.train.failures import Attempt
from peer.train.hardware.defaults import own_defaults
from peer.train.models.modes import rewriting
from peer.train.tensors import tensor_file
from peer.train.trainer.snapshots import merged_model


class LastModel:
    """The tensors in `space` of a script's model. The last lines may have changed its layers, or released its data."""

    def __init__(self, script: Script, space: ParamSpace, rehearsal: RehearsedLoop) -> None:
        self._script = script
        self._space = space
        self._rehearsal = rehearsal

    @own_defaults()
    def write(self) -> bool:
        """Return False if the model no longer has these tensors."""
        x_D = None
        with Attempt():
            x_D = self._space.flatten(self._script.model, out=torch.empty(self._space.width))
        if x_D is not None:
            atomic_write(self._rehearsal.last_model, tensor_file({"x": x_D}).write, durable=False)
        return x_D is not None

    def score_all(self) -> None:
        """Wait for the other sites' last models, and score each. Call this when the daemon needs no more answers."""
        self._rehearsal.score_last_models(self._score)

    @own_defaults()
    def _score(self, path: Path) -> float | None:
        model, evaluate = self._script.model, self._script.evaluate
        assert evaluate is not None
        with Attempt(), torch.no_grad(), swapped(model, partial(self._load, path)):
            return metrics_in(evaluate(model)).score
        return None

    def _load(self, path: Path) -> None:
        with rewriting(self._script.model):
            self._space.unflatten_(self._script.model, merged_model([path], self._space.width))
