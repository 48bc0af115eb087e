"""Seeds the global generators that a team's code may draw from: those of torch, `random` and `numpy.random`."""

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from aggregation.seeding import torch_seeded


@contextmanager
def all_seeded(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Seed all three generators in a block, and restore them afterwards."""
    of_python, of_numpy = random.getstate(), np.random.get_state()  # noqa: NPY002
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002
    try:
        with torch_seeded(seed, device):
            yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)  # noqa: NPY002
