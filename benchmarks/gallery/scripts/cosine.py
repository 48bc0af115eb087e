"""A perceptron with SGD and momentum, and a cosine schedule that follows epochs."""

import torch
from torch.optim.lr_scheduler import CosineAnnealingLR

from benchmarks.gallery.disturbed.loop import fit
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.scripts.perceptron import network
from benchmarks.gallery.site import Site


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9)
    fit(site, model, CosineAnnealingLR(optimizer, site.epochs), accuracy)


if __name__ == "__main__":
    train(Site.of_command())
