"""Loads a set in batches. Imports torch."""

import contextlib
import multiprocessing
import pickle
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset, get_worker_info

from peer.errors import Cause, TrainerError
from peer.train.data.seeding import all_seeded
from peer.train.failures import summary_of
from peer.train.team.workers import end_with_parent

Collate = Callable[[list[Any]], Any]
MAX_KEPT_BYTES = 1 << 28


class BatchIndices(NamedTuple):
    """The sample indices of a batch, and the seed for their augmentation."""

    numbers: list[int]
    seed: int


def even_picks(num_samples: int, count: int, batch_size: int) -> list[BatchIndices]:
    """Return batches with `count` evenly spaced samples, in order. Sets are often sorted by class."""
    count = min(count, num_samples)
    numbers = [place * num_samples // count for place in range(count)]
    return [BatchIndices(numbers[begin : begin + batch_size], seed=0) for begin in range(0, count, batch_size)]


def picked_loader(
    samples: Any,
    picks: Iterable[BatchIndices],
    collate: Collate,
    *,
    is_stacked: bool = False,
    workers: int = 0,
    is_pinned: bool = False,
) -> DataLoader[Any]:
    """Return a loader for the batches `picks` of an indexable set. Each pass iterates `picks` again.

    `is_stacked` means that `collate` only stacks samples, so rows of tensors can be indexed all at once.
    """
    return _loader(_Picked(_Payload(samples, collate), is_stacked), picks, workers, is_pinned)


def stream_loader(
    samples: Any, batch_size: int, collate: Collate, *, workers: int = 0, is_pinned: bool = False
) -> DataLoader[Any]:
    """Return a loader for a stream. Each pass starts at the stream's beginning."""
    return _loader(_Streamed(_Payload(samples, collate), batch_size), None, min(workers, 1), is_pinned)


def batches_of(loader: DataLoader[Any]) -> Iterator[Any]:
    """Yield the batches of a loader. Raises `TrainerError` if a worker process has failed."""
    for batch in loader:
        if isinstance(batch, _Failure):
            raise TrainerError(f"reading data: {batch.says}", batch.cause)
        yield batch


class CachedBatches:
    """The first batches of a stream, for the evaluation in each round. They are cached if they are small."""

    def __init__(self, samples: Any, count: int, batch_size: int, collate: Collate) -> None:
        self._loader = stream_loader(_Head(samples, count), batch_size, collate)
        self._kept: list[Any] | None = None

    def batches(self) -> Iterator[Any]:
        if self._kept is not None:
            yield from self._kept
            return
        kept, room = [], MAX_KEPT_BYTES
        for batch in batches_of(self._loader):
            room -= bytes_of(batch)
            if room >= 0:
                kept.append(batch)
            yield batch
        if room >= 0:
            self._kept = kept


class _Head(IterableDataset[Any]):
    def __init__(self, samples: Any, count: int) -> None:
        self._samples, self._count = samples, count

    def __iter__(self) -> Iterator[Any]:
        return islice(iter(self._samples), self._count)


def bytes_of(batch: Any) -> int:
    """Return the memory size of a batch."""
    if isinstance(batch, Mapping):
        return sum(map(bytes_of, batch.values()))
    if isinstance(batch, tuple | list):
        return sum(map(bytes_of, batch))
    if isinstance(batch, Tensor):
        return batch.numel() * batch.itemsize
    return batch.nbytes if isinstance(batch, np.ndarray) else sys.getsizeof(batch)


def is_float64(model: torch.nn.Module) -> bool:
    """Return whether the model computes in float64, judged by its first parameter."""
    return any(parameter.dtype == torch.float64 for parameter in islice(model.parameters(), 1))


def to_device(batch: Any, device: torch.device, *, keeps_float64: bool = False) -> Any:
    """Move a nested batch to `device`. By default float64 becomes float32, the type of most models."""
    if isinstance(batch, Tensor):
        narrow = batch.float() if batch.dtype == torch.float64 and not keeps_float64 else batch
        return narrow.to(device, non_blocking=narrow.is_pinned())
    if isinstance(batch, Mapping):
        return {key: to_device(value, device, keeps_float64=keeps_float64) for key, value in batch.items()}
    if hasattr(batch, "to"):  # the object knows which of its parts to move
        return batch.to(device)
    if isinstance(batch, tuple | list):
        parts = [to_device(value, device, keeps_float64=keeps_float64) for value in batch]
        return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)
    return batch


def _loader(
    dataset: Dataset[Any], picks: Iterable[BatchIndices] | None, workers: int, is_pinned: bool
) -> DataLoader[Any]:
    if workers:  # they fork from a server that has no threads and has imported torch once
        multiprocessing.set_forkserver_preload(["torch"])
    return DataLoader(
        dataset,
        batch_size=None,  # the data set yields whole batches
        sampler=picks,
        collate_fn=_for_pinning if is_pinned else _unchanged,
        num_workers=workers,
        multiprocessing_context="forkserver" if workers else None,
        persistent_workers=workers > 0,
        worker_init_fn=_end_with_trainer,
        pin_memory=is_pinned,
        generator=torch.Generator(),  # otherwise it draws from the global generator, more often after a restart
    )


def _end_with_trainer(worker: int) -> None:  # noqa: ARG001  the interface of loaders
    end_with_parent()


class _Unpinned:
    """A batch that the loader's pinning returns as it is."""

    def __init__(self, batch: Any) -> None:
        self._batch = batch

    def pin_memory(self) -> Any:
        return self._batch


def _for_pinning(batch: Any) -> Any:
    return batch if _can_be_pinned(batch) else _Unpinned(batch)


def _can_be_pinned(batch: Any) -> bool:
    """Return whether all tensors are dense and in main memory. A team's code may have moved some to the GPU."""
    if isinstance(batch, Tensor):
        return batch.is_cpu and batch.layout == torch.strided
    if isinstance(batch, Mapping):
        return all(map(_can_be_pinned, batch.values()))
    return not isinstance(batch, tuple | list) or all(map(_can_be_pinned, batch))


def _unchanged(batch: Any) -> Any:
    return batch


class _Payload:
    """Samples and their collate function, for a worker process. It unpickles them late, to report any error."""

    def __init__(self, samples: Any, collate: Collate) -> None:
        self._packed: bytes | None = None
        self._content = samples, collate

    def __getstate__(self) -> bytes:
        try:
            return pickle.dumps(self._content)
        except Exception as error:  # the team's objects may raise anything
            raise TrainerError(
                f"train.workers: the result of data() cannot be sent to other processes ({error}); define classes and"
                " functions at the top of the file, open files when samples are read, or set train.workers = 0"
            ) from error

    def __setstate__(self, packed: bytes) -> None:
        self._packed = packed

    def unpacked(self) -> tuple[Any, Collate]:
        if self._packed is not None:
            self._content, self._packed = pickle.loads(self._packed), None  # noqa: S301  from the trainer
        return self._content


class _Picked(Dataset[Any]):
    """Batches of an indexable set, by `BatchIndices`."""

    def __init__(self, payload: _Payload, is_stacked: bool) -> None:
        self._payload, self._is_stacked = payload, is_stacked

    def __getitem__(self, pick: BatchIndices) -> Any:
        batch = None
        with _catching() as failures:
            samples, collate = self._payload.unpacked()
            batch = _rows(samples, pick.numbers) if self._is_stacked else None
            if batch is None:
                batch = _collated(samples, collate, pick)
        return failures[0] if failures else batch


def _collated(samples: Any, collate: Collate, pick: BatchIndices) -> Any:
    with all_seeded(pick.seed):
        at_once = getattr(samples, "__getitems__", None)
        return collate(at_once(pick.numbers) if at_once else [samples[number] for number in pick.numbers])


def tensors_of(samples: Any) -> tuple[Tensor, ...]:
    """Return the tensors that contain the samples, or nothing if the set is no part of a `TensorDataset`."""
    if isinstance(samples, Subset):
        return tensors_of(samples.dataset)
    return samples.tensors if type(samples) is TensorDataset else ()


def _rows(samples: Any, numbers: list[int]) -> list[Tensor] | None:
    """Return a batch by indexing the tensors of a `TensorDataset`, or None for other sets."""
    if isinstance(samples, Subset):
        return _rows(samples.dataset, [samples.indices[number] for number in numbers])
    if type(samples) is not TensorDataset:
        return None
    index = torch.from_numpy(np.array(numbers, dtype=np.int64))
    return [tensor.index_select(0, index.to(tensor.device)) for tensor in samples.tensors]


class _Streamed(IterableDataset[Any]):
    """Batches of a stream."""

    def __init__(self, payload: _Payload, batch_size: int) -> None:
        self._payload, self._batch_size = payload, batch_size

    def __iter__(self) -> Iterator[Any]:
        with _catching() as failures:
            stream, collate = self._payload.unpacked()
            samples = iter(stream)
            while chosen := list(islice(samples, self._batch_size)):
                yield collate(chosen)
        yield from failures


class _Failure(NamedTuple):
    """An error in a worker process."""

    says: str
    cause: Cause


@contextlib.contextmanager
def _catching() -> Iterator[list[_Failure]]:
    """In a worker process, catch an exception and add its description to the yielded list."""
    failures: list[_Failure] = []
    try:
        yield failures
    except Exception as error:
        if get_worker_info() is None:
            raise
        summary = summary_of(error)
        failures.append(_Failure(str(summary), summary.cause))
