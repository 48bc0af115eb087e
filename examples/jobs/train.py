"""A training script whose experiments differ in their arguments."""

import argparse

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import murmuration

parser = argparse.ArgumentParser()
parser.add_argument("data")
parser.add_argument("--width", type=int, default=32)
parser.add_argument("--lr", type=float, default=0.003)
parser.add_argument("--epochs", type=int, default=20)
options = parser.parse_args()

arrays = np.load(options.data)
x, y = torch.tensor(arrays["x"]).float() / 16, torch.tensor(arrays["y"])
is_validation = torch.arange(len(x)) % 5 == 0
train_set = TensorDataset(x[~is_validation], y[~is_validation])
loader = DataLoader(train_set, batch_size=32, shuffle=True)

model = nn.Sequential(nn.Linear(64, options.width), nn.ReLU(), nn.Linear(options.width, 10))
optimizer = torch.optim.Adam(model.parameters(), lr=options.lr)


def accuracy(model):
    answers = model(x[is_validation]).argmax(dim=1)
    return (answers == y[is_validation]).float().mean().item()


with murmuration.join(model, samples=len(train_set), evaluate=accuracy, keep=[optimizer]) as swarm:
    for _ in swarm.epochs(options.epochs):
        for inputs, targets in swarm.batches(loader):
            loss = nn.functional.cross_entropy(model(inputs), targets)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            swarm.step(loss)
