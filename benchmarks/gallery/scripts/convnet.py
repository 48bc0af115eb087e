"""A convolutional network with Adam, which keeps its most accurate checkpoint."""

from functools import partial

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import murmuration
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.site import Site


def network(width: int) -> nn.Module:
    first = (nn.Conv2d(1, width, 3), nn.ReLU(), nn.MaxPool2d(2))
    second = (nn.Conv2d(width, 2 * width, 3), nn.ReLU(), nn.Flatten())
    return nn.Sequential(*first, *second, nn.Linear(32 * width, 64), nn.ReLU(), nn.Linear(64, 10))


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    evaluate, best = partial(accuracy, rows=site.validation), -1.0
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer]) as swarm:
        for _ in range(site.epochs):
            for images, labels in site.batches():
                loss = cross_entropy(model(images), labels)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(model)) > best:
                    best = score
                    site.save(model, "best")
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
