"""A training script of one's own; the three lines that mention `murmuration` or `swarm` make it part of a swarm."""

import sys

import pandas as pd
import torch
from torch import nn

import murmuration

KINDS = ["Barolo", "Grignolino", "Barbera"]


def read(path):
    table = pd.read_csv(path)
    kinds = torch.tensor([KINDS.index(name) for name in table.pop("cultivar")])
    return torch.tensor(table.to_numpy()).float(), kinds


def accuracy(model):
    return float((model(test_x).argmax(1) == test_y).float().mean())


x, y = read(sys.argv[1])
test_x, test_y = read(sys.argv[2])
torch.manual_seed(1)
model = nn.Sequential(nn.BatchNorm1d(13, affine=False), nn.Linear(13, 16), nn.ReLU(), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

swarm = murmuration.join(model, samples=len(y), evaluate=accuracy)
while True:
    chosen = torch.randint(len(y), (16,))
    loss = nn.functional.cross_entropy(model(x[chosen]), y[chosen])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    swarm.step(loss)
