"""The transformer of `language` in a loop that can resume and skip."""

import torch
from torch.optim.lr_scheduler import OneCycleLR

from benchmarks.gallery.disturbed.loop import fit
from benchmarks.gallery.scores import val_loss
from benchmarks.gallery.scripts.language import network
from benchmarks.gallery.site import Site


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.1)
    fit(site, model, OneCycleLR(optimizer, 3e-3, site.epochs * site.epoch_steps, pct_start=0.1), val_loss)


if __name__ == "__main__":
    train(Site.of_command())
