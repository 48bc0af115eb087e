# ruff: noqa: T201  printing is what a team's code does
"""A script whose embedding stays in main memory, while its last layer and its loss are on the device `DEVICE`."""

import os

import torch
from torch import nn

import murmuration

device = os.environ["DEVICE"]
torch.manual_seed(0)
model = nn.ModuleList([nn.Embedding(10, 4), nn.Linear(4, 2).to(device)])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)


def loss_of(model):
    return model[1](model[0](torch.arange(8)).to(device)).square().mean()


with murmuration.join(model, samples=8, evaluate=lambda model: -loss_of(model), keep=[optimizer]) as swarm:
    while True:
        loss = loss_of(model)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        swarm.step(loss)
print("final", *(parameter.device.type for parameter in model.parameters()), flush=True)
