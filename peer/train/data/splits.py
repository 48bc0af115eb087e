"""Splits a device's local data into a training set and a held-out set, and loads them in batches. Imports torch.

The trainer loads batches itself or with worker processes (`train.workers`). The number of workers does not change any
result, because each batch has a separate seed for augmentation. A stream has at most one worker, because every worker
would yield the whole stream.
"""

import array
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import compress, count
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset
from torch.utils.data.sampler import BatchSampler, RandomSampler, SequentialSampler

from peer.config.editions import Edition
from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.train.batches import targets_of
from peer.train.data.equal_rows import MIN_DIFFERENT
from peer.train.data.fingerprints import (
    hashes_of,
    mixed_bits,
    present_samples,
)
from peer.train.data.partition import split
from peer.train.data.sample_lists import read_sample_indices
from peer.train.data.saved_split import PresentSamples, SavedSplit
from peer.train.local_task import LocalTask

HASHED_AT_ONCE = 4096
WANTED = "a Dataset, an IterableDataset, a list of samples or a DataLoader"
MAX_DOUBT = 0.05  # the share of the held-out samples that a model may have trained on without a warning


class LocalSets(NamedTuple):
    """A device's data. Each set is indexable or a stream."""

    train: Any
    held_out: Any | None  # for evaluation
    loader: DataLoader[Any] | None = None  # the team's, whose batch size and collate function apply
    unseen: Any | None = None  # local samples that are not trained on, for `LocalTask.fit`
    split: SavedSplit = SavedSplit()  # the trainer saves it
    folder: Path | None = None  # the trainer's, with the history of `peer.train.oracles.releases`
    unseen_keys: NDArray[np.uint64] | None = None  # as from `sample_keys`, if they are known
    has_unmatched_samples: bool = False  # an earlier model may have trained on `held_out`
    has_equal_records: bool = False  # a table whose equal rows are no copies
    copied_share: float = 0.0  # of `held_out` that equals a training sample, as far as it is known

    @property
    def is_stream(self) -> bool:
        return not is_indexable(self.train)


def is_indexable(samples: Any) -> bool:
    """Return whether `samples` has a length and supports indexing."""
    return hasattr(samples, "__getitem__") and hasattr(samples, "__len__") and not isinstance(samples, IterableDataset)


def split_data(task: LocalTask, settings: DataSettings, edition: Edition, folder: Path | None = None) -> LocalSets:
    """Read `data.path`, and hold out a share of the samples. The `SavedSplit` in the trainer's `folder` has priority.

    If `data.test` names a test set, samples are held out only if the task needs them for `fit`. Raises `TrainerError`
    for unusable data. Exceptions from the team's code propagate.
    """
    if settings.path is None:
        raise TrainerError("data.path is missing in peer.toml; write the file or folder with this device's data there")
    samples, loader = unwrapped(task.data(str(settings.path)))
    share = settings.holdout if settings.test is None or task.needs_unseen else 0.0
    held_out = None if settings.test is None else unwrapped(task.data(str(settings.test)))[0]
    earlier = SavedSplit.read(folder)
    saved = earlier.without_sketches()  # they may show deleted samples
    if not is_indexable(samples):
        if share and task.has_own("groups"):
            raise TrainerError("groups() needs data with a length; data() returns a stream, so set data.test instead")
        if settings.samples is not None or settings.of > 1:
            raise TrainerError("data.samples and data.of need data with a length; data() returns a stream")
        if share:
            own_test: Any = StreamSplit(samples, share, held_out=True)
            part = StreamSplit(samples, share, held_out=False)
            return LocalSets(part, own_test if held_out is None else held_out, loader, own_test, saved)
        return LocalSets(samples, held_out, loader, split=saved)
    if not len(samples):
        raise TrainerError(f"{settings.path}: no samples")
    own = own_indices(task, samples, settings)
    mask, present = fresh_split(task, str(settings.path), samples, share, edition)
    unseen_keys, doubt = None, 0.0
    if folder is not None and present is not None:
        saved = earlier.extended(present, mask, share)
        unseen_keys = present.keys[own[mask[own]]]
        doubt = saved.doubt(own[mask[own]])
    train, unseen = split_held_out(samples, own, mask[own])
    has_records = unseen is not None and getattr(samples, "has_equal_records", False)
    sets = LocalSets(train, held_out, loader, unseen, saved, folder, unseen_keys, has_equal_records=has_records)
    if held_out is not None:
        return sets
    copied = 0.0 if present is None else _copied_share(present.groups[own], mask[own])
    return sets._replace(held_out=unseen, has_unmatched_samples=doubt > MAX_DOUBT, copied_share=copied)


def fresh_split(
    task: LocalTask, path: str, samples: Any, share: float, edition: Edition
) -> tuple[NDArray[np.bool_], PresentSamples | None]:
    """Return the mask of the held-out samples on a new device, and what recognises the samples later, if anything.

    The samples of one of the task's `groups` stay together. Without groups, each copy follows its first sample.
    """
    if not share or getattr(samples, "is_held_out", None) is not None:
        return held_out_mask(samples, share), None
    present = present_samples(samples)
    if (named := _named_groups(task, path, len(samples))) is not None:
        return _lowest_share(named, share), present and present._replace(groups=named)
    if edition.splits_equal_rows and present is not None and hasattr(samples, "split_ranking"):
        rank, groups = samples.split_ranking()
        return _lowest_share(rank, share), present._replace(groups=groups, has_guessed_groups=True)
    rank = _ranks(samples)
    if present is not None:
        _, first, group = np.unique(present.groups, return_index=True, return_inverse=True)
        if len(first) >= MIN_DIFFERENT:
            rank = rank[first[group]]
    return _lowest_share(rank, share), present


def _named_groups(task: LocalTask, path: str, num_samples: int) -> NDArray[np.uint64] | None:
    """Return a hash of each sample's group, if the task names groups. Raises `TrainerError`."""
    given = task.groups(path)
    if given is None:
        return None
    names = [str(name.tolist() if hasattr(name, "tolist") else name) for name in given]
    if len(names) != num_samples:
        raise TrainerError(f"groups() returns {len(names):,} names for {num_samples:,} samples; return one for each")
    if len(set(names)) == 1 < num_samples:
        raise TrainerError(f"{path}: all samples are in one group, so none can be held out; set data.test instead")
    return hashes_of(name.encode(errors="replace") for name in names)


def _copied_share(groups: NDArray[np.uint64], is_held_out: NDArray[np.bool_]) -> float:
    return float(np.isin(groups[is_held_out], groups[~is_held_out]).mean()) if is_held_out.any() else 0.0


def split_held_out(samples: Any, own: NDArray[np.int64], is_held_out: NDArray[np.bool_]) -> tuple[Any, Any | None]:
    """Split the samples with the indices `own` into a training set and a held-out set, which may be None."""
    if is_held_out.all():  # with very few samples, training has priority
        is_held_out = np.zeros_like(is_held_out)
    kept = own[~is_held_out]
    unseen = subset_of(samples, own[is_held_out]) if is_held_out.any() else None
    return samples if len(kept) == len(samples) else subset_of(samples, kept), unseen


def subset_of(samples: Any, numbers: NDArray[np.int64]) -> Subset[Any]:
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
    return _lowest_share(_ranks(samples), share) if share else np.zeros(len(samples), dtype=np.bool_)


def _ranks(samples: Any) -> NDArray[np.uint64]:
    own_hashes: Callable[[], NDArray[np.uint64]] | None = getattr(samples, "hashes", None)
    return mixed_bits(np.arange(len(samples), dtype=np.uint64)) if own_hashes is None else own_hashes()


def _lowest_share(rank: NDArray[np.uint64], share: float) -> NDArray[np.bool_]:
    if len(rank) < 2:
        return np.zeros(len(rank), dtype=np.bool_)
    mask: NDArray[np.bool_] = rank < np.uint64(int(share * (2**64 - 1)))
    if not mask.any():
        mask = rank == rank.min()
    if mask.all():
        mask = rank < rank.max()
    if not mask.any():  # all samples are equal
        mask[-1] = True
    return mask


def own_indices(task: LocalTask, samples: Any, settings: DataSettings) -> NDArray[np.int64]:
    """Return the sorted indices of this device's samples. These are all, unless the settings select a share."""
    count = len(samples)
    if settings.samples is not None:
        return read_sample_indices(settings.samples, count)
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


class StreamSplit(IterableDataset[Any]):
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
