# ruff: noqa: T201  printing is what a team's code does
"""The Trainer of transformers moves one weight from 0 past the validation's target, by 0.1 in each step.

`ARGUMENTS`: further training arguments as JSON. `PATIENCE`: of early stopping.
"""

import json
import os

import torch
import transformers
from torch import nn

import murmuration


class Point(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.weight - labels).abs().mean()}


usual = {"num_train_epochs": 6, "learning_rate": 0.1, "lr_scheduler_type": "constant", "optim": "sgd"}
settings = transformers.TrainingArguments(
    os.environ["OUT"],
    per_device_train_batch_size=1,
    metric_for_best_model="loss",
    report_to=[],
    use_cpu=True,
    disable_tqdm=True,
    **usual | json.loads(os.environ["ARGUMENTS"]),
)
model = Point()
patience = int(os.environ.get("PATIENCE", "0"))
trainer = transformers.Trainer(
    model,
    settings,
    train_dataset=[{"labels": torch.tensor([9.0])}] * 3,
    eval_dataset=[{"labels": torch.tensor([0.65])}],
    callbacks=[murmuration.callback(), *[transformers.EarlyStoppingCallback(patience)] * bool(patience)],
)
trainer.train()
print("final", model.weight.item(), trainer.state.best_metric, trainer.state.best_global_step)
