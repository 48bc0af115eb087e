"""The rows and options of one site, which a script of the gallery reads from the file in its command."""

import math
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn

Rows = tuple[Tensor, Tensor]  # inputs and targets


class Site(NamedTuple):
    """One site of a run. It saves its models in `folder`."""

    folder: Path
    number: int
    seed: int
    rows: Rows
    validation: Rows
    epochs: int
    batch_size: int
    width: int
    statistics: Literal["shared", "frozen", "local"]
    stops_at: float = math.inf  # the epoch before which a disturbed script leaves its loop

    @classmethod
    def of_command(cls) -> Site:
        site: Site = torch.load(sys.argv[1], weights_only=False)
        return site

    @property
    def samples(self) -> int:
        return len(self.rows[0])

    @property
    def epoch_steps(self) -> int:
        return -(-self.samples // self.batch_size)

    def new_model[M: nn.Module](self, network: Callable[[int], M]) -> M:
        """Return the first weights, which all sites share. Later random numbers differ between the sites."""
        torch.manual_seed(self.seed)
        model = network(self.width)
        torch.manual_seed(1000 * self.seed + self.number)
        return model

    def batches(self) -> Iterator[Rows]:
        """Yield the batches of one epoch."""
        inputs, targets = self.rows
        for batch in torch.split(torch.randperm(self.samples), self.batch_size):
            yield inputs[batch], targets[batch]

    def path_of(self, name: str) -> Path:
        return self.folder / f"{name}-{self.number}.pt"

    def save(self, model: nn.Module, name: str) -> None:
        torch.save(model.state_dict(), self.path_of(name))
