"""A task of `benchmarks.pieces`: a perceptron whose layers have similar sizes, on images of 14 × 14 pixels."""

from itertools import pairwise

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

WIDTHS = (196, 32, 128, 48, 96, 48)


def model() -> nn.Module:
    """Return a perceptron with five hidden layers."""
    hidden = [layer for widths in pairwise(WIDTHS) for layer in (nn.Linear(*widths), nn.ReLU())]
    return nn.Sequential(*hidden, nn.Linear(WIDTHS[-1], 10))


def data(path: str) -> TensorDataset:
    """Return the flat images `x` and the labels `y` of an .npz file."""
    arrays = np.load(path)
    return TensorDataset(torch.tensor(arrays["x"]), torch.tensor(arrays["y"]))
