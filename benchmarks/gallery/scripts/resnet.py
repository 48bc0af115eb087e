"""A residual network with BatchNorm, SGD and a cosine schedule."""

from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import murmuration
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.site import Site


def convolution(before: int, after: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(before, after, 3, stride, 1, bias=False), nn.BatchNorm2d(after))


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.body = nn.Sequential(convolution(width, width), nn.ReLU(), convolution(width, width))

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(x + self.body(x))


def network(width: int) -> nn.Module:
    first = (convolution(1, width, 2), nn.ReLU(), Block(width))
    second = (convolution(width, 2 * width, 2), nn.ReLU(), Block(2 * width))
    return nn.Sequential(*first, *second, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(2 * width, 10))


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, site.epochs * site.epoch_steps)
    evaluate, best = partial(accuracy, rows=site.validation), -1.0
    with murmuration.join(
        model, site.samples, evaluate, keep=[optimizer, schedule], statistics=site.statistics
    ) as swarm:
        for _ in range(site.epochs):
            for images, labels in site.batches():
                loss = cross_entropy(model(images), labels)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                schedule.step()
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(model)) > best:
                    best = score
                    site.save(model, "best")
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
