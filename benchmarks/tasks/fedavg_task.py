"""The task of `benchmarks.fedavg`, as a team would write it: LeNet on images of 28 × 28 pixels."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset


def model() -> nn.Module:
    """Return a convolutional network with 44,426 parameters."""
    features = [nn.Conv2d(1, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
    classifier = [nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)]
    return nn.Sequential(*features, nn.Flatten(), *classifier)


def data(path: str) -> TensorDataset:
    """Return the images `x` and the labels `y` of an .npz file."""
    arrays = np.load(path)
    return TensorDataset(torch.tensor(arrays["x"]) / 255.0, torch.tensor(arrays["y"]))
