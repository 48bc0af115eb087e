# ruff: noqa: T201  printing is what a team's code does
"""A CNN in `channels_last`, with or without torchrun: SITE FOLDER. Each site has two of four classes.

Rank 1 kills itself in step 20 of its first run.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import murmuration

site, folder = int(sys.argv[1]), Path(sys.argv[2])
rank, num_ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
torch.manual_seed(0)
patterns = torch.randn(4, 3, 6, 6)
torch.manual_seed(1 + site)
network = nn.Sequential(nn.Conv2d(3, 8, 3), nn.ReLU(), nn.Conv2d(8, 8, 3), nn.ReLU(), nn.Flatten(), nn.Linear(32, 4))
model = network = network.to(memory_format=torch.channels_last)
if num_ranks > 1:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(network)
torch.manual_seed(10 + 2 * site + rank)
optimizer = torch.optim.Adam(model.parameters(), lr=0.003)


def images_of(labels):
    return (patterns[labels] + 0.3 * torch.randn(len(labels), 3, 6, 6)).to(memory_format=torch.channels_last)


with murmuration.join(model, samples=128, keep=[optimizer], by_epochs=False) as swarm:
    for step in range(swarm.steps, 120):
        labels = torch.randint(2, (16 // num_ranks,)) + 2 * site
        loss = nn.functional.cross_entropy(model(images_of(labels)), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if (rank, step) == (1, 20) and not (folder / "killed").exists():
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        swarm.step(loss)
torch.save(network.state_dict(), folder / f"{site}-{rank}.pt")
labels = torch.arange(400) % 4
print(f"accuracy {(network(images_of(labels)).argmax(1) == labels).float().mean():.3f}\n", end="", flush=True)
