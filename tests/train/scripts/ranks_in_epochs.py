# ruff: noqa: T201  printing is what a team's code does
"""Two ranks train by `swarm.epochs`, and rank 1 prints its steps. `CASE` is "ddp|fsdp batches|epochs"."""

import os

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import murmuration
from peer.script.position.cursor import Cursor
from tests.train.two_ranks import launch

if "RESTARTS" in os.environ:
    Cursor.can_go_back = False


def train(rank):
    sharding, loop = os.environ["CASE"].split()
    torch.manual_seed(3)
    model, inputs = nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 2)), torch.randn(2, 6, 2, 2)
    if sharding == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 36)
    with murmuration.join(model, 24, keep=[optimizer, schedule], batch_size=4) as swarm:
        for _ in swarm.epochs(6):
            for batch in swarm.batches(inputs[rank]) if loop == "batches" else inputs[rank]:
                loss = (model(batch) - batch.square()).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                schedule.step()
                if rank:
                    print(f"step {swarm.steps} {schedule.get_last_lr()} {loss.item()}\n", end="", flush=True)
                swarm.step(loss)
    if rank:
        print(f"final {swarm.steps}\n", end="", flush=True)


os.environ["MEETING"] += str(os.getpid())  # a restart needs a new file
launch(train)
