"""A training script of one's own; the five lines that mention `murmuration` or `swarm` make it part of a swarm."""

import sys

import pandas as pd
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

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
loader = DataLoader(TensorDataset(x, y), batch_size=16, shuffle=True, drop_last=True)

with murmuration.join(model, samples=len(y), evaluate=accuracy, keep=[optimizer]) as swarm:
    for _ in swarm.epochs(1000):  # or until a founder types `murmuration swarm finish`
        for inputs, kinds in swarm.batches(loader):
            loss = nn.functional.cross_entropy(model(inputs), kinds)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            swarm.step(loss)
