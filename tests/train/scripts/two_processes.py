# ruff: noqa: T201  printing is what a team's code does
"""A site of two processes that train one model with torch's own means, started by `torchrun`, or as it does it.

`SHARDING`: ddp or fsdp. `FAULT`: a rank that is killed after the fourth step. `STEPS`: the length of the loop.
`WRAPPERS`: one block has activation checkpointing, and one is compiled. `FITTED`: Adam with a closure, and
a validation on rank 0 alone.
"""

import os
import signal

import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import murmuration
from tests.train.two_ranks import launch


def train(rank):
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    model[0].requires_grad_(False)
    if os.environ.get("WRAPPERS"):
        model[1] = checkpoint_wrapper(model[1])
        model[3] = torch.compile(model[3], backend="eager")
    if os.environ["SHARDING"] == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    inputs = torch.randn(24, 2)
    targets = inputs.sum(dim=1, keepdim=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    if os.environ.get("FITTED"):
        optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    own = slice(rank * 12, rank * 12 + 12)

    def score(model):
        return 1 / (1 + nn.functional.mse_loss(model(inputs), targets))

    def closure():
        loss = nn.functional.mse_loss(model(inputs[own]), targets[own])
        optimizer.zero_grad()
        loss.backward()
        return loss

    def checksum(tensors):
        return sum(float((one.to_local() if hasattr(one, "to_local") else one).detach().sum()) for one in tensors)

    with murmuration.join(model, samples=24, evaluate=score, keep=[optimizer]) as swarm:
        for number in range(swarm.steps, int(os.environ.get("STEPS", "10000"))):
            loss = optimizer.step(closure)
            if os.environ.get("FAULT") == str(rank) and number == 3:
                os.kill(os.getpid(), signal.SIGKILL)
            if os.environ.get("FITTED"):
                if rank == 0:
                    with swarm.shared():
                        print(f"shared {checksum(model.parameters())}\n", end="", flush=True)
                squares = checksum(state["exp_avg_sq"] for state in optimizer.state.values())
                print(f"step {number}: {checksum(model.parameters())} {squares}\n", end="", flush=True)
            swarm.step(loss)
    with torch.no_grad():
        print(f"rank {rank}: {float(score(model.eval())):.6f}\n", end="", flush=True)  # one write to the shared pipe


launch(train)
