"""Splits a device's local data into a training set and a held-out set, and loads them in batches. Imports torch.

The trainer loads batches itself or with worker processes (`train.workers`). The number of workers does not change any
result, because each batch has a separate seed for augmentation. A stream has at most one worker, because every worker
would yield the whole stream.
"""

from __future__ import annotations

import array
import contextlib
import multiprocessing
import os
import pickle
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import compress, count, islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset, get_worker_info
from torch.utils.data.sampler import BatchSampler, RandomSampler, SequentialSampler

from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.store.record import read_record, write_record
from peer.train.local_task import LocalTask, targets_of
from peer.train.partition import split
from peer.train.protocol import describe_error
from peer.train.readers.files import sample_numbers
from peer.train.team.running import TeamFile, files_named_in, run_team_file

Collate = Callable[[list[Any]], Any]
MAX_KEPT_BYTES = 1 << 28


class Pick(NamedTuple):
    """The sample indices of a batch, and the seed for their augmentation."""

    numbers: list[int]
    seed: int


def even_picks(num_samples: int, count: int, batch_size: int) -> list[Pick]:
    """Return batches with `count` evenly spaced samples, in order. Sets are often sorted by class."""
    count = min(count, num_samples)
    numbers = [place * num_samples // count for place in range(count)]
    return [Pick(numbers[begin : begin + batch_size], seed=0) for begin in range(0, count, batch_size)]


def picked_loader(
    samples: Any,
    picks: Iterable[Pick],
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
            raise TrainerError(f"reading data: {batch.cause}")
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


def moved(batch: Any, device: torch.device, *, keeps_float64: bool = False) -> Any:
    """Move a nested batch to `device`. By default float64 becomes float32, the type of most models."""
    if isinstance(batch, Tensor):
        narrow = batch.float() if batch.dtype == torch.float64 and not keeps_float64 else batch
        return narrow.to(device, non_blocking=narrow.is_pinned())
    if isinstance(batch, Mapping):
        return {key: moved(value, device, keeps_float64=keeps_float64) for key, value in batch.items()}
    if hasattr(batch, "to"):  # the object knows which of its parts to move
        return batch.to(device)
    if isinstance(batch, tuple | list):
        parts = [moved(value, device, keeps_float64=keeps_float64) for value in batch]
        return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)
    return batch


def _loader(dataset: Dataset[Any], picks: Iterable[Pick] | None, workers: int, is_pinned: bool) -> DataLoader[Any]:
    if workers:  # they fork from a server that has no threads and has imported torch once
        multiprocessing.set_forkserver_preload(["torch"])
    return DataLoader(
        dataset,
        batch_size=None,  # the data set yields whole batches
        sampler=picks,
        collate_fn=_unchanged,
        num_workers=workers,
        multiprocessing_context="forkserver" if workers else None,
        persistent_workers=workers > 0,
        worker_init_fn=_end_with_trainer,
        pin_memory=is_pinned,
        generator=torch.Generator(),  # otherwise it draws from the global generator, more often after a restart
    )


def _end_with_trainer(worker: int) -> None:  # noqa: ARG001  the interface of loaders
    """End this worker when the trainer dies. torch watches only the fork server."""

    def watch() -> None:
        trainer = multiprocessing.parent_process()
        assert trainer is not None
        trainer.join()
        os._exit(1)

    threading.Thread(target=watch, name="end with trainer", daemon=True).start()


def _unchanged(batch: Any) -> Any:
    return batch


class _Payload:
    """Samples and their collate function, for a worker process. The worker runs the team's files before unpickling."""

    def __init__(self, samples: Any, collate: Collate) -> None:
        self._packed: tuple[list[TeamFile], bytes] | None = None
        self._content = samples, collate

    def __getstate__(self) -> tuple[list[TeamFile], bytes]:
        try:
            content = pickle.dumps(self._content)
        except Exception as error:  # the team's objects may raise anything
            raise TrainerError(
                f"train.workers: the result of data() cannot be sent to other processes ({error}); define classes and"
                " functions at the top of the file, open files when samples are read, or set train.workers = 0"
            ) from error
        return files_named_in(content), content

    def __setstate__(self, packed: tuple[list[TeamFile], bytes]) -> None:
        self._packed = packed

    def unpacked(self) -> tuple[Any, Collate]:
        if self._packed is not None:
            files, content = self._packed
            for file in files:
                run_team_file(*file)
            self._content, self._packed = pickle.loads(content), None  # noqa: S301  from the trainer
        return self._content


class _Picked(Dataset[Any]):
    """Batches of an indexable set, by `Pick`."""

    def __init__(self, payload: _Payload, is_stacked: bool) -> None:
        self._payload, self._is_stacked = payload, is_stacked

    def __getitem__(self, pick: Pick) -> Any:
        batch = None
        with _catching() as failures, torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(pick.seed)
            samples, collate = self._payload.unpacked()
            batch = _rows(samples, pick.numbers) if self._is_stacked else None
            if batch is None:
                at_once = getattr(samples, "__getitems__", None)
                batch = collate(at_once(pick.numbers) if at_once else [samples[number] for number in pick.numbers])
        return failures[0] if failures else batch


def _rows(samples: Any, numbers: list[int]) -> list[Tensor] | None:
    """Return a batch by indexing the tensors of a `TensorDataset`, or None for other sets."""
    if isinstance(samples, Subset):
        return _rows(samples.dataset, [samples.indices[number] for number in numbers])
    return [tensor[numbers] for tensor in samples.tensors] if type(samples) is TensorDataset else None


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

    cause: str


@contextlib.contextmanager
def _catching() -> Iterator[list[_Failure]]:
    """In a worker process, catch an exception and add its description to the yielded list."""
    failures: list[_Failure] = []
    try:
        yield failures
    except Exception as error:
        if get_worker_info() is None:
            raise
        failures.append(_Failure(describe_error(error)))


HASHED_AT_ONCE = 4096
WANTED = "a Dataset, an IterableDataset, a list of samples or a DataLoader"


SPLIT_FILE = "split"  # in the folder of snapshots
MAX_HASHED = 100_000  # samples that are read one by one to recognise them later
MIN_REMEMBERED = 1 << 20  # samples of earlier versions of the data; large sets keep twice their size


class Split(msgspec.Struct, frozen=True, array_like=True):
    """The saved split of a device's data. It keeps each sample in its set, even if the files are sorted anew."""

    version: str = ""  # of the files (`peer.train.data_files`)
    since_s: float = 0.0  # Unix time at which that version was first loaded
    share: float = 0.0  # that is held out; another share discards the rest
    keys: bytes = b""  # uint64 for each known sample (`sample_keys`), those of the newest version first
    is_held_out: bytes = b""  # bool for each key

    @classmethod
    def read(cls, folder: Path | None) -> Split:
        """Return the split that is saved in `folder`, or an empty one. Raises `StoreError`."""
        return (None if folder is None else read_record(folder / SPLIT_FILE, cls)) or cls()

    def write(self, folder: Path) -> None:
        """Save the split in `folder`. Raises `StoreError`."""
        write_record(folder / SPLIT_FILE, self)

    def of_version(self, version: str) -> Split:
        """Return the split with the version of the files that were just loaded."""
        return self if version == self.version else msgspec.structs.replace(self, version=version, since_s=time.time())

    def extended(self, keys: NDArray[np.uint64], mask: NDArray[np.bool_], share: float) -> Split:
        """Put known samples into their earlier set by changing `mask`. Return the split with all samples."""
        known = np.frombuffer(self.keys if share == self.share else b"", dtype="<u8")
        was_held_out = np.frombuffer(self.is_held_out, dtype=np.bool_)[: len(known)]
        _, now, earlier = np.intersect1d(keys, known, return_indices=True)
        mask[now] = was_held_out[earlier]
        if mask.all():  # training has priority
            mask[0] = False
        gone = np.delete(np.arange(len(known)), earlier)[: max(MIN_REMEMBERED, 2 * len(keys))]
        return msgspec.structs.replace(
            self,
            share=share,
            keys=np.concatenate([keys, known[gone]]).astype("<u8").tobytes(),
            is_held_out=np.concatenate([mask, was_held_out[gone]]).tobytes(),
        )


class Sets(NamedTuple):
    """A device's data. Each set is indexable or a stream."""

    train: Any
    held_out: Any | None  # for evaluation
    loader: DataLoader[Any] | None = None  # the team's, whose batch size and collate function apply
    unseen: Any | None = None  # local samples that are not trained on, for `LocalTask.fit`
    split: Split = Split()  # the trainer saves it

    @property
    def is_stream(self) -> bool:
        return not is_indexable(self.train)


def is_indexable(samples: Any) -> bool:
    """Return whether `samples` has a length and supports indexing."""
    return hasattr(samples, "__getitem__") and hasattr(samples, "__len__") and not isinstance(samples, IterableDataset)


def split_data(task: LocalTask, settings: DataSettings, folder: Path | None = None) -> Sets:
    """Read `data.path`, and hold out a share of the samples. The `Split` in the trainer's `folder` has priority.

    If `data.test` names a test set, samples are held out only if the task needs them for `fit`. Raises `TrainerError`
    for unusable data. Exceptions from the team's code propagate.
    """
    if settings.path is None:
        raise TrainerError("data.path is missing in peer.toml; write the file or folder with this device's data there")
    samples, loader = unwrapped(task.data(str(settings.path)))
    share = settings.holdout if settings.test is None or task.needs_unseen else 0.0
    held_out = None if settings.test is None else unwrapped(task.data(str(settings.test)))[0]
    saved = Split.read(folder)
    if not is_indexable(samples):
        if settings.samples is not None or settings.of > 1:
            raise TrainerError("data.samples and data.of need data with a length; data() returns a stream")
        if share:
            own_test: Any = Part(samples, share, held_out=True)
            part = Part(samples, share, held_out=False)
            return Sets(part, own_test if held_out is None else held_out, loader, own_test, saved)
        return Sets(samples, held_out, loader, split=saved)
    if not len(samples):
        raise TrainerError(f"{settings.path}: no samples")
    own, mask = own_numbers(task, samples, settings), held_out_mask(samples, share)
    if (
        share
        and folder is not None
        and getattr(samples, "is_held_out", None) is None
        and (keys := sample_keys(samples)) is not None
    ):
        saved = saved.extended(keys, mask, share)
    train, unseen = parted(samples, own, mask[own])
    return Sets(train, unseen if held_out is None else held_out, loader, unseen, saved)


def parted(samples: Any, own: NDArray[np.int64], is_held_out: NDArray[np.bool_]) -> tuple[Any, Any | None]:
    """Split the samples with the indices `own` into a training set and a held-out set, which may be None."""
    if is_held_out.all():  # with very few samples, training has priority
        is_held_out = np.zeros_like(is_held_out)
    kept = own[~is_held_out]
    unseen = _subset(samples, own[is_held_out]) if is_held_out.any() else None
    return samples if len(kept) == len(samples) else _subset(samples, kept), unseen


def _subset(samples: Any, numbers: NDArray[np.int64]) -> Subset[Any]:
    """Return these samples. An array of the standard library needs a fifth of a list's memory, and gives plain ints."""
    return Subset(samples, array.array("q", numbers.astype(np.int64).tobytes()))


def held_out_mask(samples: Any, share: float) -> NDArray[np.bool_]:
    """Return a mask of the held-out samples. Both parts get at least one sample, if there are two.

    A hash decides: that of the sample's content or file if the set has `hashes()`, else that of its index. So a
    held-out sample stays held out when others are added, and samples with the same hash stay together. A set may
    instead have its own mask, `is_held_out`.
    """
    if (marks := getattr(samples, "is_held_out", None)) is not None:
        return np.array(marks, dtype=np.bool_)
    count = len(samples)
    if not share or count < 2:
        return np.zeros(count, dtype=np.bool_)
    own_hashes: Callable[[], NDArray[np.uint64]] | None = getattr(samples, "hashes", None)
    rank = mixed_bits(np.arange(count, dtype=np.uint64)) if own_hashes is None else own_hashes()
    mask: NDArray[np.bool_] = rank < np.uint64(int(share * (2**64 - 1)))
    if not mask.any():
        mask = rank == rank.min()
    if mask.all():
        mask = rank < rank.max()
    if not mask.any():  # all samples are equal
        mask[-1] = True
    return mask


def sample_keys(samples: Any) -> NDArray[np.uint64] | None:
    """Return a hash of each sample's content. Equal samples are numbered. None: reading all would take too long."""
    if hasattr(samples, "hashes"):
        hashes = np.asarray(samples.hashes(), dtype=np.uint64)
    elif type(samples) is TensorDataset:
        columns = [_bits(tensor).reshape(len(samples), -1) for tensor in samples.tensors]
        hashes = hashes_of(b"".join(map(bytes, row)) for row in zip(*columns, strict=True))
    elif isinstance(files := getattr(samples, "samples", None), list) and len(files) == len(samples):
        hashes = hashes_of(map(_content, files))  # as in torchvision's ImageFolder
    else:
        with torch.random.fork_rng(devices=[]):
            if len(samples) > MAX_HASHED or len(samples) * bytes_of(samples[0]) > MAX_KEPT_BYTES:
                return None
            hashes = hashes_of(_content(_with_fixed_seed(samples, place)) for place in range(len(samples)))
    order = hashes.argsort(kind="stable")
    repeats = np.empty(len(hashes), dtype=np.uint64)
    repeats[order] = np.arange(len(hashes)) - hashes[order].searchsorted(hashes[order])
    return hashes ^ mixed_bits(repeats)


def _with_fixed_seed(samples: Any, place: int) -> Any:
    torch.default_generator.manual_seed(0)  # for augmentation
    return samples[place]


def _content(sample: Any) -> bytes:
    if isinstance(sample, Mapping):
        return _content(list(sample.values()))
    if isinstance(sample, tuple | list):
        return b",".join(map(_content, sample))
    if isinstance(sample, Tensor):
        return _bits(sample).tobytes()
    if hasattr(sample, "tobytes"):
        return bytes(sample.tobytes())
    text = repr(sample)
    return b"" if " at 0x" in text else text.encode()  # an address differs in each process


def _bits(tensor: Tensor) -> NDArray[np.uint8]:
    flat = tensor.detach().cpu().to_dense().flatten()
    return (flat if flat.stride() == (1,) else flat.new_empty(len(flat)).copy_(flat)).view(torch.uint8).numpy()


def own_numbers(task: LocalTask, samples: Any, settings: DataSettings) -> NDArray[np.int64]:
    """Return the sorted indices of this device's samples. These are all, unless the settings select a share."""
    count = len(samples)
    if settings.samples is not None:
        return sample_numbers(settings.samples, count)
    if settings.of == 1:
        return np.arange(count)
    if settings.of > count:
        raise TrainerError(f"{settings.path}: {count} samples cannot be split into data.of = {settings.of} shares")
    labels = labels_of(task, samples) if settings.how == "dirichlet" else None
    labels = np.zeros(count, dtype=np.int64) if labels is None else labels
    return split(labels, settings.of, how=settings.how, alpha=settings.alpha, seed=settings.seed)[settings.index]


def labels_of(task: LocalTask, samples: Any) -> NDArray[np.int64] | None:
    """Return the label of each sample, or None unless each has a single integer label."""
    found = np.empty(len(samples), dtype=np.int64)
    for place in range(len(samples)):
        label = targets_of(task.collate([samples[place]]))
        if label is None or label.is_floating_point() or label.numel() != 1:
            return None
        found[place] = int(label)
    return found


class Part(IterableDataset[Any]):
    """The held-out samples of a stream, or the rest. The stream must have the same order each time."""

    def __init__(self, samples: Any, share: float, *, held_out: bool) -> None:
        self._samples = samples
        self._least = np.uint64(int(share * (2**64 - 1)))
        self._held_out = held_out

    def __iter__(self) -> Iterator[Any]:
        return compress(self._samples, self._selected())

    def _selected(self) -> Iterator[bool]:
        for begin in count(0, HASHED_AT_ONCE):
            ranks = mixed_bits(np.arange(begin, begin + HASHED_AT_ONCE, dtype=np.uint64))
            yield from ((ranks < self._least) == self._held_out).tolist()


def unwrapped(given: Any) -> tuple[Any, DataLoader[Any] | None]:
    """Return the samples in the result of `data()`, and its DataLoader if it is one.

    The trainer rebuilds a loader's batches, so that they repeat after a restart. So a custom sampler raises
    `TrainerError`, as does a result without samples.
    """
    if not isinstance(given, DataLoader):
        return _checked(given), None
    has_own_choice = type(given.batch_sampler) not in (BatchSampler, type(None)) or (
        type(given.sampler) not in (RandomSampler, SequentialSampler) and is_indexable(given.dataset)
    )
    if has_own_choice:
        raise TrainerError(
            "data() returns a DataLoader with a custom sampler; return its dataset, or an IterableDataset that"
            " gives the samples in that order"
        )
    if given.batch_size is None:  # each sample is already a batch
        given = DataLoader(given.dataset, batch_size=1, collate_fn=_SingleBatch(given.collate_fn))
    return _checked(given.dataset), given


def _checked(given: Any) -> Any:
    """Return `given` if it is a set of samples. A tuple of tensors or arrays, such as (x, y), becomes one."""
    if isinstance(given, tuple) and given and all(isinstance(part, Tensor | np.ndarray) for part in given):
        if len({len(part) for part in given}) > 1:
            raise TrainerError(f"data() returns tensors of {' and '.join(str(len(part)) for part in given)} samples")
        return TensorDataset(*map(torch.as_tensor, given))
    if isinstance(given, Iterator):
        raise TrainerError(f"data() returns a {type(given).__name__}, which can be read once only; return {WANTED}")
    is_table = hasattr(given, "iloc")  # a pandas table, whose [0] is a column
    has_samples = hasattr(given, "__getitem__") or isinstance(given, Iterable)
    if is_table or not has_samples or isinstance(given, str | bytes | Mapping):
        raise TrainerError(f"data() returns a {type(given).__name__}; return {WANTED}")
    return given


class _SingleBatch:
    """Collates a single sample that is already a batch."""

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._collate = collate

    def __call__(self, samples: list[Any]) -> Any:
        return self._collate(samples[0])


def hashes_of(contents: Iterable[bytes]) -> NDArray[np.uint64]:
    """Return a 64-bit hash of each sample's content or name."""
    digests = b"".join(blake2b(content, digest_size=8).digest() for content in contents)
    return np.frombuffer(digests, dtype="<u8").astype(np.uint64)


def mixed_bits(numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return a well-mixed 64-bit hash of each number (splitmix64's finaliser)."""
    with np.errstate(over="ignore"):
        z = numbers + np.uint64(0x9E3779B97F4A7C15)
        z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        return z ^ (z >> np.uint64(31))
