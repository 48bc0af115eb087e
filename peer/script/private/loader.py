"""The batches of a private script. No member can predict them, even if it knows the script's seed. Imports torch."""

import math
import random
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch.utils.data import DataLoader

from aggregation.privacy import uniform
from peer.errors import UnsafeScriptError
from peer.train.private import budget

KEPT_OPTIONS = (
    "collate_fn",
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
)


class Drawn(NamedTuple):
    """A batch that waits for its step. A batch without records has one row, which must not count."""

    num_records: int
    num_rows: int


class NoSamplerError(UnsafeScriptError, AttributeError):
    """A script wants to draw the batches itself. `hasattr` takes this for a missing attribute."""


class PrivateLoader:
    """Yields `length` batches of `loader.dataset`. A record is in a batch with the chance `sample_rate`."""

    def __init__(self, loader: DataLoader[Any], sample_rate: float, length: int, on_batch: Callable[[], None]) -> None:
        self.dataset: Any = loader.dataset
        self.batch_size, self.collate_fn = loader.batch_size, loader.collate_fn
        self.fresh: list[Drawn] = []  # of the pass that has given the newest batch, since the last step
        self._on_batch = on_batch
        self._sample_rate, self._length = sample_rate, length
        self._options = {name: getattr(loader, name) for name in KEPT_OPTIONS}

    @property
    def batch_sampler(self) -> NoReturn:
        raise NoSamplerError(
            "the loader of make_private has no batch_sampler, so BatchMemoryManager cannot split it; remove that line,"
            " write `for batch in swarm.batches(loader):`, and lower batch_size if a batch does not fit into memory"
        )

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        samples = [poisson_sample(len(self.dataset), self._sample_rate) for _ in range(self._length)]
        # Many models fail on an empty batch, and members would see that.
        batches = [sample or [0] for sample in samples]
        loader = DataLoader(self.dataset, batch_sampler=batches, **self._options)
        fresh: list[Drawn] = []
        _seed_secretly()  # the workers take their seeds from torch
        for sample, rows, batch in zip(samples, batches, loader, strict=True):
            _seed_secretly()
            fresh.append(Drawn(len(sample), len(rows)))
            self.fresh = fresh
            self._on_batch()
            yield batch


def poisson_sample(num_records: int, rate: float) -> list[int]:
    """Return the places of a Poisson sample. Its gaps are geometric, so the cost follows the size of the sample."""
    if rate in (0, 1):
        return list(range(num_records if rate else 0))
    places: list[int] = []
    last = -1.0
    while last < num_records:
        gaps = np.log(uniform(budget.fresh_seed(), 2 * math.ceil(rate * num_records) + 1)) // math.log1p(-rate) + 1
        found = last + gaps.cumsum()
        places += found[found < num_records].astype(np.int64).tolist()
        last = found[-1]
    return places


def _seed_secretly() -> None:
    """With a known seed, one more record would shift the dropout and the augmentation of all later ones."""
    random.seed(budget.fresh_seed())
    torch.manual_seed(random.getrandbits(63))
    np.random.seed(random.getrandbits(32))  # noqa: NPY002  the script may use the global generator
