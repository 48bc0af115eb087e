"""A perceptron with Adam, which keeps its checkpoint with the lowest validation loss."""

import math
from functools import partial

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import murmuration
from benchmarks.gallery.scores import val_loss
from benchmarks.gallery.site import Site


def network(width: int) -> nn.Module:
    hidden = (nn.Linear(196, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU())
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(width, 10))


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    evaluate, best = partial(val_loss, rows=site.validation), math.inf
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer]) as swarm:
        for _ in range(site.epochs):
            for images, labels in site.batches():
                loss = cross_entropy(model(images), labels)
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
