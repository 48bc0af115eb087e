"""Trains on one half of the digits: `train.py HALF [STEP]`. The last rank crashes at STEP."""

import os
import sys
import time

import lightning
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import murmuration

STEP_S = 0.1  # leaves time to cancel the job


class Digits(lightning.LightningModule):
    def __init__(self, fatal_steps):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
        self.fatal_steps = fatal_steps

    def forward(self, x):
        return self.layers(x)

    def on_train_epoch_start(self):
        print(f"rank {self.global_rank} begins epoch {self.current_epoch}.")

    def training_step(self, batch):
        if self.global_step in self.fatal_steps and self.global_rank == self.trainer.world_size - 1:
            raise ValueError("a bad batch")
        time.sleep(STEP_S)
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


def main(half, *fatal_steps):
    x, y = (torch.tensor(one[half::2]) for one in load_digits(return_X_y=True))
    x = x.float() / 16
    tasks = int(os.environ["SLURM_NTASKS"])
    callback = murmuration.lightning_callback(
        evaluate=lambda model: float((model(x[640:]).argmax(1) == y[640:]).float().mean())
    )
    trainer = lightning.Trainer(
        max_epochs=12,
        accelerator="cpu",
        devices=tasks,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[callback],
    )
    trainer.fit(Digits(fatal_steps), DataLoader(TensorDataset(x[:640], y[:640]), batch_size=32 // tasks, shuffle=True))
    trainer.save_checkpoint(f"half-{half}.ckpt")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
