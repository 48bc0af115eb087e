# ruff: noqa: T201  printing is what a team's code does
"""As `transformers_trainer.py`, with Lightning."""

import os

import lightning
import torch
from torch import nn

import murmuration

statistics = os.environ.get("STATISTICS")


class Line(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 1)
        self.norm = nn.BatchNorm1d(2) if statistics else None

    def training_step(self, batch):
        if str(trainer.global_step) == os.environ.get("KILL"):
            os.kill(os.getpid(), 9)
        if self.norm and batch.ndim > 1:
            batch = batch + self.norm(batch)
        return ((self.layer(batch) - 2.0) ** 2).mean()

    def validation_step(self, batch):
        print("validated", self.layer.weight.sum().item())
        self.log("loss", ((self.layer(batch) - 2.0) ** 2).mean())

    def configure_optimizers(self):
        self.schedule = torch.optim.lr_scheduler.LinearLR(torch.optim.Adam(self.parameters(), 0.1), 1.0, 0.0, 12)
        return [self.schedule.optimizer], [{"scheduler": self.schedule, "interval": "step"}]


torch.manual_seed(3)
model = Line()
point = torch.eye(2)[int(os.environ["SITE"])]
validates = bool(os.environ.get("VALIDATES"))
stopping = lightning.pytorch.callbacks.EarlyStopping("loss", patience=1)
trainer = lightning.Trainer(
    max_epochs=4,
    min_epochs=0 if validates else 4,
    val_check_interval=2,
    limit_val_batches=int(validates),
    num_sanity_val_steps=0,
    accumulate_grad_batches=2,
    accelerator="cpu",
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    callbacks=[murmuration.lightning_callback(statistics=statistics or "shared"), *[stopping] * validates],
)
print("loss", model.training_step(point).item())
trainer.fit(model, torch.utils.data.DataLoader([point] * 24, batch_size=4), torch.utils.data.DataLoader([point]))
adam = model.schedule.optimizer.state[model.layer.weight]
print("final", trainer.global_step, int(adam["step"]), model.schedule.last_epoch, *model.layer.weight[0].tolist())
