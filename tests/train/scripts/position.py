# ruff: noqa: T201  printing is what a team's code does
"""Six epochs of five steps, which print their state. `LOOP` chooses the loop, and `NAN` and `SLOW` name a step."""

import os
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import swa_utils

import murmuration

torch.manual_seed(0)
model = nn.Linear(2, 1)
ema = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
optimizer = getattr(torch.optim, os.environ.get("OPTIMIZER", "Adam"))(model.parameters())
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=30, cycle_momentum=False)
loader = torch.utils.data.DataLoader(torch.randn(22, 2), batch_size=4, drop_last=True)
trained = model
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    trained = nn.parallel.DistributedDataParallel(model)


def train(epoch, batches):
    for batch in batches:
        loss = (trained(batch) - 2).square().mean() * (torch.nan if str(swarm.steps) == os.environ.get("NAN") else 1)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        ema.update_parameters(model)
        print(
            f"step {swarm.steps} {epoch} {schedule.last_epoch} {model.bias.item()} {ema.module.bias.item()}\n", end=""
        )
        schedule.step()
        time.sleep(str(swarm.steps) == os.environ.get("SLOW"))
        swarm.step(loss)


with murmuration.join(
    trained, 22 * int(os.environ.get("WORLD_SIZE", "1")), keep=[optimizer, schedule], average=ema
) as swarm:
    if os.environ.get("LOOP") == "range":
        for epoch in range(swarm.steps // len(loader), 6):
            train(epoch, loader)
    else:
        for epoch in swarm.epochs(6):
            train(epoch, swarm.batches(loader))
print("final")
