"""A task of `benchmarks.changes`: a small language model that predicts a letter from the eight before it."""

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

CONTEXT, LETTERS = 8, 128


def model() -> nn.Module:
    """Return a model of 18,624 parameters."""
    hidden = [nn.Linear(CONTEXT * 16, 64), nn.GELU()]
    return nn.Sequential(nn.Embedding(LETTERS, 16), nn.Flatten(), *hidden, nn.Linear(64, LETTERS))


def data(path: str) -> TensorDataset:
    """Return the contexts `x` and the next letters `y` of an .npz file."""
    arrays = np.load(path)
    return TensorDataset(torch.tensor(arrays["x"]), torch.tensor(arrays["y"]))


def metric(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    """Return the typical chance of the right letter: one divided by the perplexity."""
    contexts, letters = batch
    return nn.functional.cross_entropy(model(contexts), letters).neg().exp()
