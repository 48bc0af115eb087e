# ruff: noqa: T201  printing is what a team's code does
"""Two ranks train the model `KIND`, and save their final weights in the folder `OUT`. With `ALONE`, one process does.

`evaluate` returns the sum of the trained parameters.
"""

import os
from pathlib import Path

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import murmuration
from tests.train.two_ranks import launch

KIND = os.environ["KIND"]


def build(rank):
    layers = [nn.Conv2d(2, 4, 3), nn.Flatten(), nn.Linear(4, 4), nn.Linear(4, 4)]
    if KIND == "tied-on-rank-1" and rank == 1:
        layers[3].weight = layers[2].weight
    if KIND == "8-bit":
        import bitsandbytes

        layers[2] = bitsandbytes.nn.Linear8bitLt(4, 4, bias=False, has_fp16_weights=False).to("cpu")
    model = nn.Sequential(*layers).to(os.environ.get("DEVICE", "cpu"))
    return torch.jit.script(model) if KIND == "torchscript" else model


def wrap(model):
    if KIND == "inner-ddp":
        return nn.Sequential(DistributedDataParallel(model[:3]), DistributedDataParallel(model[3]))
    if KIND == "fsdp-1":  # Lightning gives a callback the inner module
        from torch.distributed.fsdp import FullyShardedDataParallel

        return FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=True).module
    if KIND == "channels-last":
        model = model.to(memory_format=torch.channels_last)
    is_plain = KIND in ("tied-on-rank-1", "8-bit", "on-gpu")  # all ranks have the same batch
    return model if is_plain else DistributedDataParallel(model)


def total(model):
    return sum(float(one.sum()) for one in model.parameters() if one.is_floating_point())


def train(rank):
    torch.manual_seed(3)
    layers = build(rank)
    model = layers if os.environ.get("ALONE") else wrap(layers)
    inputs = torch.randn(8, 2, 3, 3).to(os.environ.get("DEVICE", "cpu"))
    optimizer = torch.optim.Adam([one for one in model.parameters() if one.requires_grad], lr=0.05)
    if KIND == "other-defaults":
        torch.set_default_device("meta")
        torch.set_default_dtype(torch.bfloat16)
    with murmuration.join(model, samples=8, evaluate=total, keep=[optimizer], batch_size=8) as swarm:
        while True:
            if KIND == "frozen-in-step":
                layers[3].requires_grad_(True)
            loss = (model(inputs) - 1).square().mean()
            optimizer.zero_grad()
            loss.backward()
            with torch.device("cpu"):
                optimizer.step()
            if KIND == "frozen-in-step":
                layers[3].requires_grad_(False)
            swarm.step(loss)
    values = [one.detach().cpu().flatten() for one in layers.parameters() if one.is_floating_point()]
    torch.save(torch.cat(values), Path(os.environ["OUT"], f"{rank}.pt"))
    print(f"final {rank}\n", end="", flush=True)


if os.environ.get("ALONE"):
    train(0)
else:
    launch(train)
