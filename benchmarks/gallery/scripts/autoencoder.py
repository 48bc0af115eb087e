"""An autoencoder with AdamW at a low rate, so its loss still falls steadily at the end."""

import math
from functools import partial

import torch
from torch import nn
from torch.nn.functional import mse_loss

import murmuration
from benchmarks.gallery.scores import outputs_of
from benchmarks.gallery.site import Rows, Site


def network(width: int) -> nn.Module:
    encoder = (nn.Flatten(), nn.Linear(196, width), nn.GELU(), nn.Linear(width, 16))
    return nn.Sequential(*encoder, nn.Linear(16, width), nn.GELU(), nn.Linear(width, 196), nn.Sigmoid())


def mse(model: nn.Module, rows: Rows) -> float:
    return float(mse_loss(outputs_of(model, rows[0]), rows[0].flatten(1)))


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-4)
    evaluate, best = partial(mse, rows=site.validation), math.inf
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer]) as swarm:
        for _ in range(site.epochs):
            for images, _labels in site.batches():
                loss = mse_loss(model(images), images.flatten(1))
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(model)) < best:
                    best = score
                    site.save(model, "best")
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
