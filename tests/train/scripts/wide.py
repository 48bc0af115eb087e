# ruff: noqa: T201  printing is what a team's code does
"""A million random weights without a seed, of which each step changes very little: STEPS."""

import hashlib
import sys

import torch

import murmuration

model = torch.nn.Linear(1000, 1001)
optimizer = torch.optim.Adam(model.parameters(), lr=1e-5)
inputs = torch.randn(2, 1000)


def digest():
    return hashlib.sha256(model.weight.detach().numpy().data).hexdigest()


with murmuration.join(model, samples=2, keep=[optimizer], by_epochs=False) as swarm:
    print("first", digest(), flush=True)
    for _ in range(swarm.steps, int(sys.argv[1])):
        loss = model(inputs).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        swarm.step(loss)
print("final", digest(), flush=True)
