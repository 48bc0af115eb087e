# ruff: noqa: T201  printing is what a team's code does
"""A line with two metrics and a test. `LOOP` chooses the kind of loop, and `PLAIN` leaves only one number."""

import logging
import os

import torch
from torch import nn

import murmuration
from tests.train.two_ranks import launch

LOOP = os.environ["LOOP"]
inputs = torch.eye(2).repeat(4, 1)


class Line(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 1, bias=False)
        nn.init.zeros_(self.layer.weight)

    def forward(self, inputs):
        return {"loss": (self.layer(inputs) - 2.0).square().mean()}


def error(model):
    return float(model(inputs)["loss"])


def evaluate(model):
    print("evaluate\n", end="", flush=True)
    return error(model) if os.environ.get("PLAIN") else {"val_loss": error(model), "twice": 2 * error(model)}


def test_error(model):
    print("test\n", end="", flush=True)
    return error(model)


functions = {"evaluate": evaluate} | ({} if os.environ.get("PLAIN") else {"test": test_error})


def own_loop(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with murmuration.join(model, samples=8, keep=[optimizer], batch_size=8, **functions) as swarm:
        for _ in range(3) if LOOP == "plain" else swarm.range(3):
            optimizer.zero_grad()
            (loss := model(inputs)["loss"]).backward()
            optimizer.step()
            swarm.step(loss)
    return model


def with_transformers():
    import transformers

    settings = transformers.TrainingArguments(
        os.environ["OUT"], learning_rate=0.1, save_strategy="no", report_to=[], use_cpu=True, disable_tqdm=True
    )
    samples, callbacks = [{"inputs": one} for one in inputs], [murmuration.callback(**functions)]
    trainer = transformers.Trainer(Line(), settings, train_dataset=samples, callbacks=callbacks)
    trainer.train()
    return trainer.model


def with_lightning():
    import lightning

    logging.disable()  # a forked handler may print an error for each line, and the daemon then drops later lines

    class Module(Line, lightning.LightningModule):
        def training_step(self, batch):
            return self(batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    model, callbacks = Module(), [murmuration.lightning_callback(**functions)]
    trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", barebones=True, callbacks=callbacks)
    trainer.fit(model, torch.utils.data.DataLoader(inputs, batch_size=8))
    return model


def finish(model):
    with torch.no_grad():
        print(f"final {error(model):.5f}\n", end="", flush=True)


if LOOP == "ranks":
    launch(lambda _: finish(own_loop(nn.parallel.DistributedDataParallel(Line()))))
else:
    finish({"transformers": with_transformers, "lightning": with_lightning}.get(LOOP, lambda: own_loop(Line()))())
