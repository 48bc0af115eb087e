"""A perceptron with plain SGD. The script validates and saves a moving average of its weights."""

from functools import partial

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import murmuration
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.site import Site


def network(width: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, width), nn.ReLU(), nn.Linear(width, 10))


def train(site: Site) -> None:
    model = site.new_model(network)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.99))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    evaluate, best = partial(accuracy, rows=site.validation), -1.0
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer], average=average) as swarm:
        for _ in range(site.epochs):
            for images, labels in site.batches():
                loss = cross_entropy(model(images), labels)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                average.update_parameters(model)
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(average.module)) > best:
                    best = score
                    site.save(average.module, "best")
    site.save(average.module, "last")


if __name__ == "__main__":
    train(Site.of_command())
