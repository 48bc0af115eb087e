"""The task of `benchmarks.large`, as a team would write it: four matrices. Each step moves most of their entries."""

from pathlib import Path

import torch
from torch import Tensor, nn

SAMPLES = 40
LAYERS = 4


def model(side: int = 2500) -> nn.Module:
    """Return a model of `LAYERS` times `side`² + `side` parameters."""
    return nn.Sequential(*(nn.Linear(side, side) for _ in range(LAYERS)))


def data(path: str) -> list[tuple[Tensor, Tensor]]:
    """Return random pairs. The file contains their width."""
    side = int(Path(path).read_text())
    random = torch.Generator().manual_seed(1)
    inputs, targets = torch.randn(2, SAMPLES, side, generator=random)
    return list(zip(inputs / side**0.5, targets / side**0.5, strict=True))


def loss(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    """Return the squared error. Its mean over outputs would hardly move a weight."""
    inputs, targets = batch
    error: Tensor = model(inputs) - targets
    return error.square().sum(dim=1).mean()
