"""A perceptron with the Trainer of transformers, which has AdamW and a linear schedule."""

from functools import partial
from typing import Any

import transformers
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import murmuration
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.scripts import perceptron
from benchmarks.gallery.site import Site


class Classifier(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = perceptron.network(width)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Any:
        logits = self.layers(images)
        return logits if labels is None else {"loss": cross_entropy(logits, labels)}


def network(width: int) -> nn.Module:
    return Classifier(width)


def train(site: Site) -> None:
    model = site.new_model(network)
    args = transformers.TrainingArguments(
        str(site.folder),
        num_train_epochs=site.epochs,
        learning_rate=3e-3,
        per_device_train_batch_size=site.batch_size,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    rows = [{"images": image, "labels": label} for image, label in zip(*site.rows, strict=True)]
    callbacks = [murmuration.callback(evaluate=partial(accuracy, rows=site.validation))]
    transformers.Trainer(model, args, train_dataset=rows, callbacks=callbacks).train()
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
