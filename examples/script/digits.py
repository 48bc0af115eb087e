"""A loop that counts steps, and resumes after a crash. The site `north` has the digits 0 to 4, and `south` the rest.

murmuration demo --sites north,south --kill-one -- python examples/script/digits.py {site}
"""

import os
import sys

import torch
from sklearn.datasets import load_digits
from torch import nn

import murmuration

site = sys.argv[1]
digits = load_digits()
images = torch.tensor(digits.data / 16).float()
labels = torch.tensor(digits.target)
is_test = torch.arange(len(labels)) % 5 == 0
is_local = labels < 5 if site == "north" else labels >= 5
x, y = images[is_local & ~is_test], labels[is_local & ~is_test]


def accuracy(model):
    answers = model(images[is_test]).argmax(dim=1)
    return (answers == labels[is_test]).float().mean().item()


model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)

with murmuration.join(model, samples=len(y), evaluate=accuracy, keep=[optimizer]) as swarm:
    print(f"process {os.getpid()} starts at step {swarm.steps}", flush=True)
    for _ in swarm.range(2000):
        batch = torch.randint(len(y), (32,))
        loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        swarm.step(loss)

torch.save(model.state_dict(), f"{site}.pt")
print(f"accuracy on all ten digits: {accuracy(model):.1%}", flush=True)
