# ruff: noqa: T201  printing is what a team's code does
"""As `transformers_trainer.py`, in a loop with accelerate."""

import os

import torch
from accelerate import Accelerator
from torch import nn

import murmuration

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
torch.manual_seed(3)
model = nn.ModuleDict({"layer": nn.Linear(2, 1)})
adam = torch.optim.Adam(model.parameters(), 0.1)
linear = torch.optim.lr_scheduler.LinearLR(adam, 1.0, 0.0, 12)
loader = torch.utils.data.DataLoader([torch.eye(2)[int(os.environ["SITE"])]] * 24, batch_size=4)
model, optimizer, schedule, loader = accelerator.prepare(model, adam, linear, loader)
with murmuration.join(model, samples=24, keep=[optimizer, schedule], batch_size=8) as swarm:
    for _ in range(4):
        for batch in loader:
            with accelerator.accumulate(model):
                loss = ((model.layer(batch) - 2.0) ** 2).mean()
                accelerator.backward(loss)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                swarm.step(loss)
weight = model.layer.weight
print("final", swarm.steps, int(adam.state[weight]["step"]), linear.last_epoch, *weight[0].tolist())
