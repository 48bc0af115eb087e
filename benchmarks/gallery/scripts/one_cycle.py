"""A perceptron with Adam, and a schedule that follows steps and raises an error after its end."""

import torch
from torch.optim.lr_scheduler import OneCycleLR

from benchmarks.gallery.disturbed.loop import fit
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.scripts.perceptron import network
from benchmarks.gallery.site import Site


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.Adam(model.parameters())
    fit(site, model, OneCycleLR(optimizer, 3e-3, site.epochs * site.epoch_steps), accuracy)


if __name__ == "__main__":
    train(Site.of_command())
