"""Trains with Lightning. One callback makes it part of a swarm.

murmuration run DIR -- python with_lightning.py TRAIN.csv TEST.csv OUT.ckpt
"""

import sys

import lightning
import pandas as pd
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import murmuration

KINDS = ["Barolo", "Grignolino", "Barbera"]


class Wines(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(13, 16), nn.ReLU(), nn.Linear(16, 3))

    def forward(self, x):
        return self.layers((x - mean) / deviation)

    def training_step(self, batch):
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs)]


def read(path):
    table = pd.read_csv(path)
    kinds = torch.tensor([KINDS.index(name) for name in table.pop("cultivar")])
    return torch.tensor(table.to_numpy()).float(), kinds


def accuracy(model):
    return float((model(test_x).argmax(1) == test_y).float().mean())


test_x, test_y = read(sys.argv[2])
mean, deviation = test_x.mean(0), test_x.std(0)  # the same scale on every device
loader = DataLoader(TensorDataset(*read(sys.argv[1])), batch_size=8, shuffle=True)
lightning.seed_everything(1)
model = Wines()
trainer = lightning.Trainer(
    max_epochs=20,
    accelerator="cpu",
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    callbacks=[murmuration.lightning_callback(evaluate=accuracy)],
)
trainer.fit(model, loader)
trainer.save_checkpoint(sys.argv[3])
print(f"accuracy {accuracy(model):.3f}")
