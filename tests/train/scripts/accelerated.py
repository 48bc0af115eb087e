# ruff: noqa: T201  printing is what a team's code does
"""A loop with accelerate, for `accelerate launch`. Its processes compute on the CPU."""

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, TensorDataset

import murmuration

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model, inputs = torch.nn.Linear(2, 1), torch.randn(32, 2)
loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=4)
model, optimizer, loader = accelerator.prepare(
    model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5), loader
)
with murmuration.join(model, samples=32, keep=[optimizer]) as swarm:
    while True:
        for x, y in loader:
            loss = torch.nn.functional.mse_loss(model(x), y)
            optimizer.zero_grad()
            accelerator.backward(loss)
            optimizer.step()
            swarm.step(loss)
print(f"final of {accelerator.num_processes}", flush=True)
