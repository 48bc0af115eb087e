"""A small CNN for Fashion-MNIST, as a team's Python file and as a training script, for `benchmarks.scripts`.

python scripts_task.py DATA STEPS OPTIMIZER OUTPUT      OPTIMIZER is a `method.step` in JSON
"""

import json
import sys
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

BATCH = 32


def model() -> nn.Module:
    """Return a network for images of 14 x 14 pixels."""
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(8, 16, 3), nn.ReLU(), nn.Flatten()),
        *(nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 10)),
    )


def data(path: str) -> TensorDataset:
    """Return the images and labels of a site."""
    return TensorDataset(*torch.load(path))


def optimizer_like(step: dict[str, Any], network: nn.Module) -> torch.optim.Optimizer:
    """Return torch's optimizer for the local step of a Python file."""
    rate, decay = step.get("lr", 0.001), step.get("weight_decay", 0.0)
    if step["name"] == "adam":
        return torch.optim.AdamW(network.parameters(), rate, weight_decay=decay)
    if step["name"] == "momentum":  # a running mean of the gradients
        return torch.optim.SGD(network.parameters(), rate * (1 - step["beta"]), step["beta"], weight_decay=decay)
    return torch.optim.SGD(network.parameters(), rate, step.get("momentum", 0.0), weight_decay=decay)


def train(path: str, steps: int, step: dict[str, Any], output: str) -> None:
    """Train in the swarm, without a common seed, and save the final model."""
    import murmuration

    images, labels = data(path).tensors
    network = model()
    optimizer = optimizer_like(step, network)

    def closure() -> Any:
        optimizer.zero_grad()
        loss: Any = nn.functional.cross_entropy(network(images[batch]), labels[batch])
        loss.backward()
        return loss

    with murmuration.join(network, samples=len(labels), keep=[optimizer], by_epochs=False) as swarm:
        for _ in range(swarm.steps, steps):
            batch = torch.randint(len(labels), (BATCH,))
            swarm.step(optimizer.step(closure))
    torch.save(network.state_dict(), output)


if __name__ == "__main__":
    train(sys.argv[1], int(sys.argv[2]), json.loads(sys.argv[3]), sys.argv[4])
