# ruff: noqa: T201  printing is what a team's code does
"""Keeps a moving average with the decay 0.9. Each site's data move only one of the two weights.

`HOW`: "average" or "keep" is its argument of `join`; "first" or "last" is the place of the callback for Lightning.
"""

import os

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import murmuration

how, point = os.environ["HOW"], torch.eye(2)[int(os.environ["SITE"])]
torch.manual_seed(3)
layer = nn.Linear(2, 1)


def loss_of(batch):
    return (layer(batch) - 2.0).square().mean()


def with_own_loop():
    average = AveragedModel(layer, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.05)
    with murmuration.join(layer, 5, keep=[average], average=average if how == "average" else None) as swarm:
        for _ in range(15):
            optimizer.zero_grad()
            loss_of(point).backward()
            optimizer.step()
            average.update_parameters(layer)
            swarm.step()
    return average.module


def with_lightning():
    import lightning

    class Line(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def training_step(self, batch):
            return loss_of(batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.05)

    callbacks = [lightning.pytorch.callbacks.EMAWeightAveraging(decay=0.9)]
    callbacks.insert(how == "last", murmuration.lightning_callback())
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", callbacks=callbacks, **quiet)
    trainer.fit(Line(), torch.utils.data.DataLoader([point] * 5))
    return layer


result = with_own_loop() if how in ("average", "keep") else with_lightning()
print("final", *result.weight[0].tolist())
