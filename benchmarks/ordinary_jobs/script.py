"""A user's script with 600 epochs of one batch. Its loss is flat for most of them."""

import sys

import torch
from torch import nn

import murmuration
from benchmarks.ordinary_jobs import network

EPOCHS = 600
HELD_OUT = 100
LAST_LINE = f"trained {EPOCHS} epochs"


def main(path: str) -> None:
    """Train on the table at `path`."""
    x, y = network.data(path).tensors
    torch.manual_seed(0)
    model = network.model()
    optimizer = torch.optim.Adam(model.parameters(), 0.01, weight_decay=0.01)

    def accuracy(model: nn.Module) -> float:
        return float((model(x[:HELD_OUT]).argmax(dim=1) == y[:HELD_OUT]).float().mean())

    with murmuration.join(model, samples=len(y) - HELD_OUT, evaluate=accuracy, keep=[optimizer]) as swarm:
        for _ in range(swarm.steps, EPOCHS):
            loss = nn.CrossEntropyLoss()(model(x[HELD_OUT:]), y[HELD_OUT:])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            swarm.step(loss)
    print(f"trained {swarm.steps} epochs")


if __name__ == "__main__":
    main(sys.argv[1])
