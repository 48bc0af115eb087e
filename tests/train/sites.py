"""Several devices that learn from data of their own, in one process: every one mixes with all others."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from peer.config.peer_file import DataSettings
from peer.train.client.settings import TrainConfig
from peer.train.task import tasks
from peer.train.trainer.kinds import new_trainer
from tests.train.samples import ON_CPU, SWARM, changed, slot_of
from topology.registry import ComponentSpec


def site(task: ComponentSpec, data: Path, folder: Path, **changes: Any) -> TrainConfig:
    """A device that learns `task` as a new swarm does, from all that is in `data`."""
    config = TrainConfig(
        swarm=SWARM,
        seed=7,
        node=folder.name,
        task=task,
        step=tasks.piece(task.name).step,
        selector=ComponentSpec("trained"),
        data=DataSettings(path=data, holdout=0.0),
        batch_size=8,
        train=ON_CPU,
        folder=folder,
    )
    return changed(config, **changes)


def accuracies(configs: Sequence[TrainConfig], rounds: int) -> Iterator[list[float]]:
    """Yield how good the devices' models are on the common test set: at first, then after each round."""
    trainers = [new_trainer(config) for config in configs]
    opened = [trainer.open() for trainer in trainers]
    yield [each.accuracy for each in opened]
    for round in range(rounds):
        trained = [trainer.train(round) for trainer in trainers]
        slots = [
            slot_of(opened[place], trained[place], round, author=bytes([97 + place]), degree=len(trainers) - 1)
            for place in range(len(trainers))
        ]
        mixed = [
            trainer.mix(round, round + 1, len(slots) - 1, [slot for slot in slots if slot is not own])
            for trainer, own in zip(trainers, slots, strict=True)
        ]
        yield [each.accuracy for each in mixed]
