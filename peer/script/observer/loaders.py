"""Reads the length of an epoch from the DataLoaders through which a script is iterating. Imports torch.

A sampler of the script is never asked for its length, which may fail, take long or draw random numbers.
"""

import gc
import math
import weakref
from typing import NamedTuple

from torch.utils.data import BatchSampler
from torch.utils.data.dataloader import _BaseDataLoaderIter as Batches

from peer.train.failures import Attempt

KNOWN_SAMPLERS = ("builtins", "torch", "accelerate", "transformers", "lightning", "pytorch_lightning")  # packages


class Epoch(NamedTuple):
    """The samples of an optimizer's step in all processes, and the steps of an epoch."""

    batch_size: int
    steps: int


class _Loader(NamedTuple):
    batches: weakref.ref[Batches]  # a reference would keep its workers alive
    batch_size: int  # in all processes
    length: int
    first: int  # the batches that it had given after the first step

    @property
    def given(self) -> int:
        batches = self.batches()
        return 0 if batches is None else batches._num_yielded  # noqa: SLF001 - torch has no public count


class LoaderWatch:
    """Follows the training loader: the running one whose epoch has the script's `samples`."""

    def __init__(self, samples: int, num_processes: int) -> None:
        self._samples, self._num_processes = samples, num_processes
        self._loaders: list[_Loader] = []
        self._most = self._accumulated = 1  # batches of a step

    def after_step(self, step: int, total: int, num_calls: int) -> Epoch | None:
        """Return the epoch if this step shows it. The first step has trained on `num_calls` of the model; 0: unknown.

        A loop may fetch ahead, or call its model twice for a batch. So the second step corrects the first one.
        `total` also counts the steps before this process.
        """
        if step == 1:
            self._loaders = list(filter(None, map(self._as_training_loader, _running())))
            self._most = num_calls or self._samples
        if step <= 2:
            taken = {one: one.given - one.first * (step - 1) for one in self._loaders}
            self._loaders = [one for one, batches in taken.items() if batches > 0]
            if step == 1 or all(one.given < one.length for one in self._loaders):  # the last step may be shorter
                self._accumulated = min([self._most, *(taken[one] for one in self._loaders)])
        if len({(one.batch_size, one.length) for one in self._loaders}) != 1:
            return None
        loader = self._loaders[0]
        steps = math.ceil(loader.length / self._accumulated)
        if total == steps and loader.length % self._accumulated and loader.given != loader.length:
            steps = max(1, steps - 1)  # the last batches of the epoch have had no step of their own
        elif step > 2:
            return None
        return Epoch(loader.batch_size * self._accumulated, steps)

    def _as_training_loader(self, batches: Batches) -> _Loader | None:
        with Attempt():  # a stream has no length
            sampler, dataset = batches._index_sampler, batches._dataset  # noqa: SLF001 - no public way to its loader
            length = _length_of(batches, self._samples // self._num_processes)
            size = (getattr(sampler, "batch_size", 0) or 0) * self._num_processes
            if not (size and _is_known(sampler)) and len(dataset) != self._samples:  # type: ignore[arg-type]
                return None
            if length and (not size or abs(length * size - self._samples) < size):
                size = size or math.ceil(self._samples / length)
                return _Loader(weakref.ref(batches), size, length, batches._num_yielded)  # noqa: SLF001 - as in `given`
        return None


def running_epochs(samples: int) -> set[int]:
    """Return the number of batches of each DataLoader through which this process, with `samples`, is iterating."""
    return {_length_of(one, samples) for one in _running()}


def _running() -> list[Batches]:
    """Find the iterators by their references to their classes, which is faster than a look at each object."""
    return [one for one in gc.get_referrers(*_with_subclasses(Batches)) if issubclass(type(one), Batches)]


def _with_subclasses(kind: type[Batches]) -> list[type[Batches]]:
    return [kind, *(one for child in kind.__subclasses__() for one in _with_subclasses(child))]


def _length_of(batches: Batches, samples: int) -> int:
    """Return the batches of an epoch, or 0 if they are unknown."""
    sampler = vars(batches).get("_index_sampler")
    if _is_known(sampler):
        with Attempt():  # a stream has no length
            return len(batches)
    elif type(sampler) is BatchSampler:
        return samples // sampler.batch_size if sampler.drop_last else math.ceil(samples / sampler.batch_size)
    return 0


def _is_known(sampler: object) -> bool:
    """Return whether a sampler, and those that it wraps, are from a common library."""
    if type(sampler).__module__.partition(".")[0] not in KNOWN_SAMPLERS:
        return False
    return all(_is_known(getattr(sampler, name)) for name in ("sampler", "batch_sampler") if hasattr(sampler, name))
