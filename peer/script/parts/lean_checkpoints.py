"""Gives a large script's checkpoint 2.25 times the size of its model, instead of six times. Imports torch.

    exact         the shared model, and the base of the changes
    one byte      the shared squares, and with pieces the copy of Adam's, as powers of two; messages are coarser
    left out      the last mean, the error of the rounding, and the part of the squares that mixing has added

So the first round after a restart has no momentum, as for a member that has missed rounds. One round later, the member
has the others' model again. The last mean stays in the last two rounds, and with a running mean, which would remember
the difference.
"""

from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor

from aggregation.algorithms.coarse_squares import exponents_of, powers_of_two, rounded
from aggregation.algorithms.shared_squares import ADDED, SHARED, SQUARES
from aggregation.codecs.deltas import ERROR
from aggregation.stages.best_model import MEAN, MEANS, MIXES
from aggregation.stages.momentum import LAST_MEAN, NEXT_ROUND
from aggregation.store import SPAN_MARK, Store
from aggregation.vector_pool import in_pieces
from peer.config.peer_file import StoreSettings
from peer.store.snapshots import STORE
from peer.store.tensor_file import TensorData, TensorFile
from peer.train.client.settings import TrainConfig
from peer.train.tensors import tensor_data
from peer.train.trainer.checkpoint import TrainerState, checkpoint_file, checkpoint_tensors
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.saving import is_large_script

# D entries of the model

IN_BYTES = {SQUARES: "lean.squares", SHARED: "lean.shared"}  # the names of their exponents in a checkpoint's store
KEPT = 2  # unless the operator has raised `store.keep`


def most_checkpoints(config: TrainConfig) -> int:
    """Return how many lean checkpoints a device has, with the one that is being written."""
    return KEPT if config.keep <= StoreSettings().keep else config.keep + 1


class _Exponents:
    """Rounds squares [1, D] while they are written; implements `Pieces`."""

    def __init__(self, squares_1D: Tensor) -> None:
        self._squares_D = squares_1D[0]
        self.nbytes = len(self._squares_D)

    def __iter__(self) -> Iterator[memoryview]:
        for piece in in_pieces(slice(0, self.nbytes), device=self._squares_D.device):
            yield exponents_of(rounded(self._squares_D[None, piece], octaves=1))[0].cpu().numpy().data


class LeanCheckpoints(Part):
    """Completes a state from such a checkpoint, and chooses the content of the next ones."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = trainer.learner
        self._writer = trainer.saver.writer
        _expand_squares(self._learner.state.store)
        self._writer.content = self._prepare

    def _prepare(self, state: TrainerState) -> TensorFile:
        """Make room for a checkpoint, and return its content."""
        learner, config = self._learner, self._learner.config
        self._writer.left_out = ()
        if not (config.features.changes and is_large_script(learner)):
            return checkpoint_file(state)
        self._writer.make_room_within(most_checkpoints(config))
        squares = {
            STORE + name: TensorData("U8", tuple(state.store[key].shape), _Exponents(state.store[key]))
            for key, name in IN_BYTES.items()
            if key in state.store
        }
        is_near_end = learner.is_over(state.gossip_step + 2 * learner.turns.count)
        store = Store({name: one for name, one in state.store.items() if name not in (ERROR, ADDED, *IN_BYTES)})
        if not (config.features.running_mean or is_near_end):
            _forget_last_mean(store)
        self._writer.left_out = state.store.keys() - store.keys() - IN_BYTES.keys()
        return TensorFile(tensor_data(checkpoint_tensors(replace(state, store=store))) | squares)


def _forget_last_mean(store: Store) -> None:
    """Remove the last mean and an unused running one, and reset their counters. No tensor changes in place."""
    for name in list(store):
        if name in (LAST_MEAN, MEAN):
            del store[name]
        elif name.partition(SPAN_MARK)[0] in (NEXT_ROUND, MIXES, MEANS):
            store[name] = torch.zeros_like(store[name])


def _expand_squares(store: Store) -> None:
    for key, name in IN_BYTES.items():
        if (exponents_1D := store.pop(name, None)) is None:
            continue
        squares_1D = store.resting(key) if key == SHARED else store.state(key, store["x"])
        for piece in in_pieces(slice(0, exponents_1D.shape[1])):
            squares_1D[:, piece] = powers_of_two(exponents_1D[:, piece])
