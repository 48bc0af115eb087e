"""A small script with the habits that its arguments name: SITE RESULT HABIT..."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import murmuration

site, result, habits = int(sys.argv[1]), sys.argv[2], sys.argv[3:]
torch.manual_seed(0)
labels = torch.arange(200) % 4
inputs = torch.randn(4, 8)[labels] * 2 + torch.randn(200, 8)
x, y = inputs[labels // 2 == site], labels[labels // 2 == site]  # each site has two of the four classes

model = plain = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 5 if "five classes" in habits else 4))
model.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(4))
parameters = list(model.parameters())
masters = [one.detach().clone().requires_grad_() for one in parameters]
optimizer = torch.optim.SGD(masters if "masters" in habits else parameters, 0.05)
if "unfreezes" in habits:
    model[0].requires_grad_(False)
if "wrappers" in habits:
    model[0] = torch.compile(model[0], backend="eager")
    model[2] = checkpoint_wrapper(model[2])
    model = nn.DataParallel(model)
if "WORLD_SIZE" in os.environ:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(plain)
if "opacus" in habits:
    from opacus import GradSampleModule

    model = GradSampleModule(model)

with murmuration.join(model, samples=len(x), unfreezes=False if "keeps frozen" in habits else None) as swarm:
    for step in range(60):
        if step == 10:
            model.requires_grad_(True)
        loss = nn.functional.cross_entropy(model(x), y)
        model.zero_grad()
        loss.backward()
        for master, one in zip(masters, parameters, strict=True):
            master.grad = one.grad
        optimizer.step()
        for master, one in zip(masters, parameters, strict=True):
            one.data.copy_(master if "masters" in habits else one)
        own = (plain(inputs).argmax(1) == labels).float().mean().item()
        swarm.step(loss)
if os.environ.get("RANK", "0") == "0":
    torch.save((own, nn.utils.parameters_to_vector(parameters).detach()), result)
    print("saved", flush=True)  # noqa: T201
