"""A team's own file as a task, and the trainer that learns it on data of its own."""

import textwrap
from pathlib import Path

from peer.config.peer_file import DataSettings
from peer.train.client.settings import TrainConfig
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from tests.train.samples import ON_CPU, SWARM, changed
from topology.registry import ComponentSpec

HEADER = """
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

def model():
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))

def pairs(n=64, seed=1):
    x = torch.randn(n, 4, generator=torch.Generator().manual_seed(seed))
    return x, (x.sum(1) > 0).long()
"""


def team(folder: Path, source: str, **changes: object) -> TrainConfig:
    """A device that learns from what `data(path)` of a team's file returns; `source` comes after `HEADER`."""
    folder.mkdir(parents=True, exist_ok=True)
    file = folder / "task.py"
    file.write_text(HEADER + textwrap.dedent(source))
    config = TrainConfig(
        swarm=SWARM,
        seed=7,
        node="peer-0",
        task=ComponentSpec("file", {"file": str(file)}),
        step=ComponentSpec("sgd", {"lr": 0.1}),
        selector=ComponentSpec("trained"),
        data=DataSettings(path=folder),
        batch_size=8,
        train=ON_CPU,
        folder=folder / "state",
    )
    return changed(config, **changes)


def opened(config: TrainConfig) -> Trainer:
    trainer = new_trainer(config)
    trainer.open()
    return trainer
