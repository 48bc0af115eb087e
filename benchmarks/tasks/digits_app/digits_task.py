"""The model, the data and the local work that the Flower app and the script of `benchmarks.jobs` share."""

from collections.abc import Iterator

import numpy as np
import torch
from torch import nn

BATCH_SIZE = 16

Rows = tuple[torch.Tensor, torch.Tensor]


def network(width: int) -> nn.Module:
    """Return a perceptron. Its first weights depend only on the width."""
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))


def read(path: str) -> Rows:
    """Return the images [N, 64] and their labels."""
    with np.load(path) as arrays:
        return torch.tensor(arrays["x"]).float(), torch.tensor(arrays["y"])


def epoch(model: nn.Module, rows: Rows, rate: float) -> Iterator[torch.Tensor]:
    """Train for one epoch with SGD, and yield the loss after each step."""
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    for images, labels in zip(*(torch.split(column, BATCH_SIZE) for column in rows), strict=True):
        loss = nn.functional.cross_entropy(model(images), labels)
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]  # untyped in torch
        optimizer.step()
        yield loss.detach()


def accuracy(model: nn.Module, rows: Rows) -> float:
    """Return the share of right answers."""
    images, labels = rows
    return float((model(images).argmax(dim=1) == labels).float().mean())
