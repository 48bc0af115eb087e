"""Compares a stored table model with the best one that its site could train alone. Imports torch and scikit-learn."""

from typing import Any

import torch

from peer.config.peer_file import PeerFile
from peer.evaluation.gain import Gain
from peer.inference.model import StoredModel, in_order
from peer.train.data.splits import split_data
from peer.train.oracles.gain import MAX_TESTED, as_array

BATCH_SIZE = 1024


@torch.no_grad()
def gain_on(stored: StoredModel, samples: Any, peer: PeerFile) -> Gain | None:
    """Train the alternatives on the device's training rows, and compare on `samples`. None if these cannot tell."""

    def batches(rows: Any, at_most: int) -> list[Any]:
        return list(in_order(stored, rows, BATCH_SIZE, lambda _: None, at_most))

    task = stored.task
    train = split_data(task, peer.data, stored.edition, peer.store.folder / "snapshots").train
    tested = batches(samples, MAX_TESTED)
    baselines = task.solo_training(lambda count: batches(train, count), tested).run()
    return baselines.compare(as_array(task, [task.answers(stored.model, batch) for batch in tested]))
