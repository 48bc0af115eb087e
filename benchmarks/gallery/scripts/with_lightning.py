"""The script `one_cycle` with Lightning."""

from functools import partial
from typing import Any

import lightning
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import OneCycleLR

import murmuration
from benchmarks.gallery.disturbed.loop import loader_of
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.scripts import perceptron
from benchmarks.gallery.site import Rows, Site


class Classifier(lightning.LightningModule):
    site: Site

    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = perceptron.network(width)

    def forward(self, images: Tensor) -> Any:
        return self.layers(images)

    def training_step(self, batch: Rows, number: int) -> Tensor:  # noqa: ARG002  the interface
        return cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters())
        schedule = OneCycleLR(optimizer, 3e-3, self.site.epochs * self.site.epoch_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def network(width: int) -> Classifier:
    return Classifier(width)


def train(site: Site) -> None:
    model = site.new_model(network)
    model.site = site
    trainer = lightning.Trainer(
        max_epochs=site.epochs,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[murmuration.lightning_callback(evaluate=partial(accuracy, rows=site.validation))],
    )
    trainer.fit(model, loader_of(site))
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
