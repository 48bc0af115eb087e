"""A perceptron with dropout and AdamW that overfits its few rows. Each site stops by its validation loss."""

import math
from functools import partial

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import murmuration
from benchmarks.gallery.scores import val_loss
from benchmarks.gallery.site import Site

PATIENCE = 5  # epochs


def network(width: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, width), nn.ReLU(), nn.Dropout(0.1), nn.Linear(width, 10))


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    evaluate, best, best_epoch = partial(val_loss, rows=site.validation), math.inf, 0
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer]) as swarm:
        for epoch in range(site.epochs):
            for images, labels in site.batches():
                loss = cross_entropy(model(images), labels)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(model)) < best:
                    best, best_epoch = score, epoch
                    site.save(model, "best")
            if epoch == best_epoch + PATIENCE:
                break
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
