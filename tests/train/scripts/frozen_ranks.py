# ruff: noqa: T201  printing is what a team's code does
"""Two ranks train with frozen statistics, and print the length of each step. `SHARDING` is ddp or fsdp."""

import os

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import murmuration
from tests.train.two_ranks import launch

HUGE_FROM = 4  # the round


def weights(model):
    return torch.cat(
        [(one.full_tensor() if hasattr(one, "full_tensor") else one).detach().flatten() for one in model.parameters()]
    )


def train(rank):
    torch.manual_seed(3)
    layers = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    model = fully_shard(layers) if os.environ["SHARDING"] == "fsdp" else DistributedDataParallel(layers)
    inputs = torch.randn(8, 2) + rank
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with murmuration.join(model, samples=16, keep=[optimizer], batch_size=16, statistics="frozen") as swarm:
        while True:
            before, means = weights(model), layers[1].running_mean.clone()
            loss = (1e6 if swarm.round >= HUGE_FROM else 1) * (model.train()(inputs) - 1).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            length, is_frozen = float(torch.dist(before, weights(model))), torch.equal(means, layers[1].running_mean)
            print(f"step {rank} {swarm.round} {is_frozen} {length}\n", end="", flush=True)
            swarm.step(loss)


launch(train)
