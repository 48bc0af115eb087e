# /// script
# dependencies = ["pandas", "torch"]
# ///
"""Classify the rows of a CSV file by their numeric columns."""

import pandas as pd
import torch
from torch import nn

COLUMNS = ["age", "pressure"]  # to learn from
TARGET = "diagnosis"  # to predict: one of `classes`
classes = ["healthy", "ill"]


def model(hidden=32):
    """Return the model; `--param hidden=64` changes it."""
    return nn.Sequential(
        nn.BatchNorm1d(len(COLUMNS), affine=False),  # scales the columns; members agree on how
        nn.Linear(len(COLUMNS), hidden),
        nn.ReLU(),
        nn.Linear(hidden, len(classes)),
    )


def data(path):
    """Return pairs of numbers and the index of their class."""
    rows = pd.read_csv(path).dropna(subset=[*COLUMNS, TARGET])
    numbers = torch.tensor(rows[COLUMNS].to_numpy(dtype="float32"))
    kinds = torch.tensor([classes.index(kind) for kind in rows[TARGET]])
    return torch.utils.data.TensorDataset(numbers, kinds)


def inputs(path):
    """Return rows without their class, for `murmuration predict`."""
    return [(row,) for row in torch.tensor(pd.read_csv(path)[COLUMNS].to_numpy(dtype="float32"))]
