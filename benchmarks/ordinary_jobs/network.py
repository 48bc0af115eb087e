"""A user's Python file: a small network for a table of 20 numbers and two classes."""

import pandas as pd
import torch
from torch import nn
from torch.utils.data import TensorDataset

classes = ["class-00", "class-01"]


def model() -> nn.Module:
    """Return the untrained network."""
    return nn.Sequential(nn.Linear(20, 16), nn.ReLU(), nn.Dropout(0.5), nn.Linear(16, 2))


def data(path: str) -> TensorDataset:
    """Read the rows with their classes."""
    table = pd.read_csv(path)
    labels = torch.tensor([classes.index(name) for name in table.pop("target")])
    return TensorDataset(torch.tensor(table.to_numpy()).float(), labels)
