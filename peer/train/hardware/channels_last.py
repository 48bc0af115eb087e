"""Gives a convolutional model its images in the memory format that a CPU computes fastest. Imports torch.

Only the input changes, and each layer passes the format on. So the parameters keep their order in the flat vector.
"""

from typing import Any

import torch
from torch import Tensor, nn


def gains_from_it(model: nn.Module, device: torch.device) -> bool:
    """Return whether the model convolves images on a CPU."""
    return device.type == "cpu" and any(isinstance(layer, nn.Conv2d) for layer in model.modules())


def converted(batch: Any) -> Any:
    """Return a pair of images [N, C, H, W] and targets with the same values. Other batches stay as they are."""
    match batch:
        case [Tensor(ndim=4) as images, targets] if type(batch) is list and images.is_floating_point():
            # `contiguous` would leave images with one channel unchanged.
            return [torch.empty_like(images, memory_format=torch.channels_last).copy_(images), targets]
    return batch
