"""Compares the real trainer on a GPU with the same trainer on the CPU. Imports torch."""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from peer.config.peer_file import DataSettings, TrainSettings
from peer.train.client.settings import TrainConfig
from peer.train.hardware.precision import Precision, has_bfloat16
from peer.train.tensors import map_snapshot
from peer.train.trainer.rounds import Trainer
from topology.registry import ComponentSpec

ROUNDS, STEPS = 2, 4
LIMITS: dict[Precision, float] = {"float32": 0.02, "bfloat16": 0.2}
"""Differences that rounding explains. Even in float32, NVIDIA's convolutions keep only 11 bits of their inputs."""


class GpuComparison(NamedTuple):
    """`difference` is the distance between both trained models, as a share of the distance that training moved them."""

    precision: Precision
    difference: float

    @property
    def agrees(self) -> bool:
        return self.difference <= LIMITS[self.precision]


def comparisons(device: torch.device) -> Iterator[GpuComparison]:
    """Train in each precision that the current GPU `device` has, and compare with float32 on the CPU."""
    _, expected = _trained("cpu", "float32")
    for precision in LIMITS:
        if precision == "float32" or has_bfloat16(device):
            initial, found = _trained(str(device), precision)
            yield GpuComparison(precision, float((found - expected).norm() / (expected - initial).norm()))


def _trained(device: str, precision: Precision) -> tuple[Tensor, Tensor]:
    """Return the model before and after the rounds. Each round has a new trainer, which resumes from a checkpoint."""
    models = []
    with tempfile.TemporaryDirectory(prefix="murmuration-") as folder:
        config = TrainConfig(
            swarm=bytes(32),
            seed=0,
            node="check",
            task=ComponentSpec("file", {"file": str(Path(__file__).with_name("check_task.py"))}),
            step=ComponentSpec("adam", {"lr": 0.01, "epsilon": 0.001}),  # a tiny epsilon would magnify rounding errors
            local_steps=STEPS,
            data=DataSettings(path=Path(folder)),
            train=TrainSettings(device=device, precision=precision),
            folder=Path(folder, "state"),
        )
        for number in range(ROUNDS):
            trainer = Trainer(config)
            width = trainer.open().width
            models.append(map_snapshot(trainer.snapshot().path, width).clone())
            models.append(map_snapshot(trainer.train(number).path, width).clone())
            trainer.mix(number, number + 1, 0, [])
            trainer.close()
    return models[0], models[-1]
