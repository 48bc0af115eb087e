"""The task of `benchmarks.gossip`: a perceptron or a small CNN on images of 14 × 14 pixels."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset


def model(convolves: bool = False, hidden: int = 32) -> nn.Module:
    """Return a perceptron, by default with 6,634 parameters, or a convolutional one with 11,178."""
    if not convolves:
        return nn.Sequential(nn.Linear(196, hidden), nn.ReLU(), nn.Linear(hidden, 10))
    first = [nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(2)]
    second = [nn.Conv2d(8, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()]
    return nn.Sequential(*first, *second, nn.Linear(144, 64), nn.ReLU(), nn.Linear(64, 10))


def data(path: str) -> TensorDataset:
    """Return the flat images `x` and the labels `y` of an .npz file."""
    arrays = np.load(path)
    return TensorDataset(torch.tensor(arrays["x"]), torch.tensor(arrays["y"]))
