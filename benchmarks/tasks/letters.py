"""A small language model over the letters of a text, as a team would write it: for `benchmarks.codecs --text`."""

from pathlib import Path

import torch
from torch import Tensor, nn

BLOCK = 64
LETTERS = 128


class Letters(nn.Module):
    """A recurrent network that foretells the next letter."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(LETTERS, width)
        self.memory = nn.GRU(width, width, batch_first=True)
        self.head = nn.Linear(width, LETTERS)

    def forward(self, letters: Tensor) -> Tensor:
        """Return scores [N, LETTERS, T] for the letter after each of `letters` [N, T]."""
        scores: Tensor = self.head(self.memory(self.embedding(letters))[0])
        return scores.transpose(1, 2)


def model(width: int = 96) -> nn.Module:
    """Return the model."""
    return Letters(width)


def data(path: str) -> list[tuple[Tensor, Tensor]]:
    """Return blocks of the text, each with the same one a letter later."""
    letters = torch.tensor(list(Path(path).read_bytes())).clamp_max(LETTERS - 1)
    return [(letters[i : i + BLOCK], letters[i + 1 : i + BLOCK + 1]) for i in range(0, len(letters) - BLOCK, BLOCK)]


def metric(model: nn.Module, batch: tuple[Tensor, Tensor]) -> float:
    """Return the typical chance of the right letter: one divided by the perplexity."""
    letters, targets = batch
    return float(nn.functional.cross_entropy(model(letters), targets).neg().exp())
