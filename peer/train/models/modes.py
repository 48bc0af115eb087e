"""Switches a team's model between training and evaluation mode. Imports torch.

A layer may override `train`. loralib's layers merge their adapter into the frozen weight in `eval()` and take it out
in `train()`, and others keep a cache during evaluation. So setting the attribute `training` is not enough.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn


@contextmanager
def in_mode(model: nn.Module, *, is_training: bool) -> Iterator[None]:
    """Switch all layers to one mode. Afterwards each layer gets `train(mode)` with its former mode."""
    modes = [(layer, layer.training) for _, layer in model.named_modules(remove_duplicate=False)]
    model.train(is_training)
    try:
        yield
    finally:
        for layer, mode in modes:  # parents come first, and each call reaches their children
            if layer.training != mode:
                layer.train(mode)
                layer.training = mode  # an override may ignore the call


@contextmanager
def rewriting(model: nn.Module) -> Iterator[None]:
    """Write other weights into `model` in this block. Layers and autocast then renew their caches."""
    layers = nn.ModuleList(layer for layer in model.modules() if _may_have_cache(layer))
    with in_mode(layers, is_training=True), torch.no_grad():
        yield
    torch.clear_autocast_cache()


def _may_have_cache(layer: nn.Module) -> bool:
    if layer.training or type(layer).train is nn.Module.train:
        return False
    return any(one.requires_grad for one in layer.parameters(recurse=False))
