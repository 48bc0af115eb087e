"""The script `one_cycle`, which saves a moving average of its weights."""

import torch
from torch.optim.lr_scheduler import OneCycleLR
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from benchmarks.gallery.disturbed.loop import fit
from benchmarks.gallery.scores import accuracy
from benchmarks.gallery.scripts.perceptron import network
from benchmarks.gallery.site import Site


def train(site: Site) -> None:
    model = site.new_model(network)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.98))
    optimizer = torch.optim.Adam(model.parameters())
    fit(site, model, OneCycleLR(optimizer, 3e-3, site.epochs * site.epoch_steps), accuracy, average)


if __name__ == "__main__":
    train(Site.of_command())
