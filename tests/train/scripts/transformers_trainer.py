# ruff: noqa: T201  printing is what a team's code does
"""The Trainer of transformers: 4 epochs of 3 steps. `SITE` chooses the data, and `KILL` a step that never ends.

`VALIDATES`: an evaluation follows each step, with early stopping.
`STATISTICS`: that argument of the callback. The model then also has BatchNorm.
"""

import os

import torch
import transformers
from torch import nn

import murmuration

statistics = os.environ.get("STATISTICS")


class Line(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 1)
        self.norm = nn.BatchNorm1d(2) if statistics else None

    def forward(self, inputs, labels):
        if str(trainer.state.global_step) == os.environ.get("KILL"):
            os.kill(os.getpid(), 9)
        if not self.training:
            print("validated", self.layer.weight.sum().item())
        if self.norm and inputs.ndim > 1:
            inputs = inputs + self.norm(inputs)
        return {"loss": nn.functional.mse_loss(self.layer(inputs), labels)}


torch.manual_seed(3)
model = Line()
point = torch.eye(2)[int(os.environ["SITE"])]
samples = [{"inputs": point, "labels": torch.tensor([2.0])}] * 24
validates = bool(os.environ.get("VALIDATES"))
settings = transformers.TrainingArguments(
    os.environ["OUT"],
    num_train_epochs=4,
    learning_rate=0.1,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    save_strategy="no",
    **({"eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss"} if validates else {}),
    report_to=[],
    use_cpu=True,
    disable_tqdm=True,
)
callbacks = [
    murmuration.callback(statistics=statistics or "shared"),
    *[transformers.EarlyStoppingCallback(1)] * validates,
]
trainer = transformers.Trainer(model, settings, train_dataset=samples, eval_dataset=samples[:1], callbacks=callbacks)
print("loss", model(point, torch.tensor([2.0]))["loss"].item())
trainer.train()
adam = trainer.optimizer.state[model.layer.weight]
print(
    "final",
    trainer.state.global_step,
    int(adam["step"]),
    trainer.lr_scheduler.last_epoch,
    *model.layer.weight[0].tolist(),
)
