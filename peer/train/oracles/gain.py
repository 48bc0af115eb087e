"""Compares the swarm's table model with the best one that a site could train alone. Imports torch.

The gain is not measured with MoDeST or a secret merge. For a large table, the site's models train beside the rounds,
so an early version may lack the gain.
"""

import threading
from collections.abc import Callable, Iterable
from concurrent import futures
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from peer.status.device import GainStatus
from peer.train.batches import Answers
from peer.train.local_task import LocalTask, SoloModel
from peer.train.oracles.local import LocalOracle

MAX_TESTED = 10_000  # rows
MAX_QUICK = 100_000  # cells times classes; a larger table can take minutes, in which the site would miss rounds


class TableGain:
    """Trains the alternatives on the rows of `oracle`. They are compared on the test set `test_name`.

    A large table trains in a thread, on a copy of its rows.
    """

    def __init__(self, oracle: LocalOracle, test_name: str, test_batches: list[Any]) -> None:
        self._oracle = oracle
        self._test_name = test_name
        self._test_batches = test_batches
        self._alternatives: futures.Future[SoloModel] = futures.Future()
        fit, size = oracle.task.solo_training(oracle.training_batches, test_batches)
        if size <= MAX_QUICK:
            self._alternatives.set_result(fit())
        else:
            threading.Thread(target=self._fit, args=(fit,), name="alone", daemon=True).start()

    def _fit(self, fit: Callable[[], SoloModel]) -> None:
        try:
            self._alternatives.set_result(fit())
        except Exception as error:  # `gain` raises it
            self._alternatives.set_exception(error)

    def wait(self, limit_s: float | None) -> bool:
        """Wait for the end of their training, and return whether it has come."""
        return bool(futures.wait([self._alternatives], limit_s).done)

    @classmethod
    def of(cls, oracle: LocalOracle) -> TableGain | None:
        """Return the comparison on the common test set or the held-out rows, or None if there are none."""
        test_name, test_batches = oracle.test_batches(MAX_TESTED)
        return cls(oracle, test_name, test_batches) if test_batches and oracle.num_samples else None

    def gain(self, x: Tensor) -> GainStatus | None:
        """Compare the model `x` [D] with the best alternative."""
        task = self._oracle.task
        answers = self._oracle.at(x, task.answers, self._test_batches)
        return self._alternatives.result().gain(as_array(task, answers), self._test_name)


def as_array(task: LocalTask, batches: Iterable[Answers]) -> NDArray[Any]:
    """Return a model's answers as probabilities [N, C] or amounts [N]."""
    scores = torch.cat([scores.cpu() for scores, _ in batches]).double()
    return (scores.softmax(1) if task.classes else scores).numpy()
