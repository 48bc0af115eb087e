"""Evaluates the usual max pooling of 2 × 2 pixels faster on a CPU, with the same values. Imports torch.

torch's layer also finds the place of each maximum, which only a backward pass needs. In a small network, that can take
as long as the convolutions.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn


def halving_layers(model: nn.Module) -> list[nn.Module]:
    """Return the layers that equal `nn.MaxPool2d(2)`."""
    plain = (layer for layer in model.modules() if type(layer) is nn.MaxPool2d and "forward" not in vars(layer))
    return [layer for layer in plain if _halves(layer)]


@contextlib.contextmanager
def without_places(layers: Sequence[nn.Module]) -> Iterator[None]:
    """Make these `halving_layers` compute only the maxima."""
    for layer in layers:
        vars(layer)["forward"] = _halved
    try:
        yield
    finally:
        for layer in layers:
            del vars(layer)["forward"]


def _halves(layer: nn.MaxPool2d) -> bool:
    has_options = layer.padding != 0 or layer.dilation != 1 or layer.ceil_mode or layer.return_indices
    return layer.kernel_size in (2, (2, 2)) and layer.stride in (2, (2, 2)) and not has_options


def _halved(input: Tensor) -> Tensor:  # noqa: A002  the name in torch's layer
    if input.requires_grad or input.ndim != 4 or any(size % 2 for size in input.shape[2:]):
        return torch.max_pool2d(input, 2)
    rows = torch.maximum(input[:, :, 0::2], input[:, :, 1::2])
    return torch.maximum(rows[..., 0::2], rows[..., 1::2])
