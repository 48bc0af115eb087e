# ruff: noqa: T201  printing is what a team's code does
"""Two ranks train, and those in `READERS` print `swarm.score` after each step."""

import os

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import murmuration
from tests.train.two_ranks import launch


def train(rank):
    model = DistributedDataParallel(nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    with murmuration.join(model, samples=16, evaluate=lambda _: 7.0, keep=[optimizer, scheduler]) as swarm:
        while True:
            loss = model(torch.ones(2)).square().sum()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            swarm.step(loss)
            score = swarm.score if str(rank) in os.environ["READERS"] else None
            print(f"rank {rank} {score} {optimizer.param_groups[0]['lr']}\n", end="", flush=True)


launch(train)
