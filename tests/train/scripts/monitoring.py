# ruff: noqa: T201  printing is what a team's code does
"""The trainer of `LIBRARY` stops early by the metric swarm_score. An epoch has five steps."""

import json
import os

import torch
from torch import nn

import murmuration

SAMPLES = [{"inputs": torch.ones(2), "labels": torch.ones(1)}] * 5


def with_transformers():
    import transformers

    class Line(nn.Linear):
        def forward(self, inputs, labels):
            return {"loss": nn.functional.mse_loss(super().forward(inputs), labels)}

    settings = transformers.TrainingArguments(
        os.environ["OUT"],
        num_train_epochs=9,
        per_device_train_batch_size=1,
        save_strategy="no",
        eval_strategy="epoch",
        metric_for_best_model="swarm_score",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    callbacks = [transformers.EarlyStoppingCallback(2), murmuration.callback(evaluate=lambda _: 7.0)]
    trainer = transformers.Trainer(
        Line(2, 1), settings, train_dataset=SAMPLES, eval_dataset=SAMPLES, callbacks=callbacks
    )
    trainer.train()
    return trainer.state.global_step, trainer.state.best_metric


def with_lightning():
    import lightning

    class Line(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(2, 1)

        def training_step(self, batch):
            return nn.functional.mse_loss(self.layer(batch["inputs"]), batch["labels"])

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "swarm_score"}}

    stopping = lightning.pytorch.callbacks.EarlyStopping("swarm_score", patience=2, mode="max")
    options = json.loads(os.environ.get("CHECKPOINTS", "{}"))
    saving = lightning.pytorch.callbacks.ModelCheckpoint(os.environ["OUT"], None, "swarm_score", mode="max", **options)
    trainer = lightning.Trainer(
        max_epochs=9,
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        callbacks=[stopping, saving, murmuration.lightning_callback(evaluate=lambda _: 7.0)],
    )
    trainer.fit(Line(), torch.utils.data.DataLoader(SAMPLES))
    return trainer.global_step, *{float(stopping.best_score), float(saving.best_model_score)}  # one, if they agree


print("final", *(with_lightning if os.environ["LIBRARY"] == "lightning" else with_transformers)())
