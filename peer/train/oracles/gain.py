"""Compares the swarm's table model with the best one that a site could train alone. Imports torch and scikit-learn."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from peer.status.device import GainStatus
from peer.train.evaluation.alone import MAX_CELLS, MAX_TESTED, Array, LocalBaselines, TableArrays
from peer.train.local_task import Answers, LocalTask
from peer.train.oracles.local import LocalOracle
from peer.train.tasks.table.task import TableTask


class TableGain:
    """Trains the alternatives on the rows of `oracle`. They are compared on the test set `test_name`."""

    def __init__(self, oracle: LocalOracle, test_name: str, test_batches: list[Any]) -> None:
        self.alternatives = baselines_for(oracle.task, oracle.training_batches, test_batches)
        self._oracle = oracle
        self._test_name = test_name
        self._test_batches = test_batches

    @classmethod
    def of(cls, oracle: LocalOracle) -> TableGain | None:
        """Return the comparison on the common test set or the held-out rows, or None if there are none."""
        test_name, test_batches = oracle.test_batches(MAX_TESTED)
        return cls(oracle, test_name, test_batches) if test_batches and oracle.num_samples else None

    def gain(self, x: Tensor) -> GainStatus | None:
        """Compare the model `x` [D] with the best alternative."""
        task = self._oracle.task
        answers = self._oracle.at(x, task.answers, self._test_batches)
        return self.alternatives.gain(as_array(task, answers), self._test_name)


def baselines_for(
    task: LocalTask, training_batches: Callable[[int], Iterable[Any]], test_batches: list[Any]
) -> LocalBaselines:
    """Train the alternatives of a table. `training_batches` gives up to a number of the site's rows."""
    assert isinstance(task, TableTask)
    config = task.config
    num_numbers = len(config.numbers) + len(config.dates)
    train = training_batches(MAX_CELLS // (num_numbers + len(config.categories)))
    return LocalBaselines(_table(train), _table(test_batches), num_numbers, len(config.classes))


def as_array(task: LocalTask, batches: Iterable[Answers]) -> Array:
    """Return a model's answers as probabilities [N, C] or amounts [N]."""
    scores = torch.cat([scores.cpu() for scores, _ in batches]).double()
    return (scores.softmax(1) if task.classes else scores).numpy()


def _table(batches: Iterable[Any]) -> TableArrays:
    return TableArrays(*(torch.cat(parts).cpu().numpy() for parts in zip(*batches, strict=True)))
