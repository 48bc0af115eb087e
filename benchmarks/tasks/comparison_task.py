"""The task of `benchmarks.comparison`: a perceptron on images of 8 × 8 pixels, as a team would write it."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset


def model() -> nn.Module:
    """Return a perceptron with 2,410 parameters."""
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def data(path: str) -> TensorDataset:
    """Return the flat images `x` and the labels `y` of an .npz file."""
    arrays = np.load(path)
    return TensorDataset(torch.tensor(arrays["x"]), torch.tensor(arrays["y"]))
