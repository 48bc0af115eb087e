# ruff: noqa: T201  printing is what a team's code does
"""Trains an encoder and a head. `HOW` says how it passes them to `join`."""

import os

import torch

import murmuration

how = os.environ["HOW"]
encoder, head = torch.nn.Linear(2, 3), torch.nn.Linear(3, 1)
unused = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=0.1)
optimizers = [torch.optim.SGD(module.parameters(), lr=0.1) for module in (encoder, head)]
model = {"list": [encoder, head], "dictionary": {"encoder": encoder, "head": head}}
with murmuration.join(model.get(how, encoder), samples=8, keep=[head] if how == "personal" else []) as swarm:
    while True:
        loss = head(encoder(torch.ones(4, 2))).square().mean()
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        swarm.step(loss)
if how == "twice":
    murmuration.join(head, samples=8).step()
print("final")
