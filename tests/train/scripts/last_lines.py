# ruff: noqa: T201  printing is what a team's code does
"""Two phases of six steps, whose later lines read `loss`. `LOOP` chooses the loop, and SIGUSR1 comes at `SIGNAL`."""

import os
import signal

import torch

import murmuration

signal.signal(signal.SIGUSR1, lambda *_: None)
model = torch.nn.Linear(1, 1)


def train(steps):
    for _ in steps:
        loss = model.bias.item()
        model.bias.data += 1
        if str(swarm.steps) == os.environ.get("SIGNAL"):
            signal.raise_signal(signal.SIGUSR1)
        swarm.step(loss)
        with swarm.shared():
            print("shared", swarm.steps, model.bias.item())
    return loss


with murmuration.join(model, samples=160) as swarm:
    first = model.bias.item()
    if os.environ["LOOP"] == "range":
        for _ in range(2):
            train(swarm.range(6))
    else:
        train(range(swarm.steps, 12))
print("final", round(model.bias.item() - first))
