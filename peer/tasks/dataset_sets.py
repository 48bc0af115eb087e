"""The data of `DatasetTask`. Imports torch.

Images and texts stay bytes, which takes a quarter of the memory. The model's first layer converts them.

Shapes: N samples, C colour channels, T characters.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from peer.config.column_map import key
from peer.errors import TrainerError
from peer.readers.public_sets import (
    FORMS,
    ColumnSamples,
    Rows,
    Splits,
    cifar_splits,
    hub_splits,
    idx_splits,
    leaf_splits,
    saved_splits,
    speech_splits,
)
from peer.tasks.prompts import TARGETS, listed, named
from peer.train.task import Data

if TYPE_CHECKING:
    from peer.tasks.public_sets import DatasetTask


INPUTS = ("image", "img", "x", "text", "pixels")
LABELS = (*TARGETS, "character", "fine_label")  # column names in well-known sets
_SPLIT_SEED = 1998


class DatasetSplits(NamedTuple):
    """The data of a task. `persons` [N] is the owner of each training sample, if the set has owners."""

    train: Data
    test: Data
    persons: NDArray[np.int64] | None
    num_classes: int

    @property
    def described(self) -> str:
        of = "" if self.persons is None else f" of {len(np.unique(self.persons)):,} persons"
        return f"{len(self.train.targets):,} samples{of} to train on, {len(self.test.targets):,} to test on"


def read_sets(config: DatasetTask.Config) -> DatasetSplits:
    """Load a data set. Raises `ConfigError` or `TrainerError` if it does not match `config`."""
    source = config.hub or config.path
    splits = hub_splits(config.hub, config.subset, config.revision) if config.hub else splits_in(Path(config.path))
    parts = [part for part in splits if part is not None]
    names = splits.train.names
    label, person = _chosen(config.label, names, LABELS, "label", source), None
    texts = _chosen(config.input, names, INPUTS, "input", source)
    if config.person:
        person = _chosen(config.person, names, (), "person", source)
    classes, numbers = np.unique(np.concatenate([part.column(label) for part in parts]), return_inverse=True)
    labels = np.split(numbers.astype(np.int64), [len(splits.train.column(label))])
    if len(classes) < 2:
        raise TrainerError(f"{source}: column {label!r} has only one value, so there is nothing to predict")
    owners = None
    if person is not None:
        _, owners = np.unique(splits.train.column(person), return_inverse=True)
    rows = _of_persons(owners, config.persons, len(labels[0]))
    train = _data(splits.train, texts, labels[0], rows, config)
    if splits.test is not None:
        tested = np.arange(len(labels[1]))
        return DatasetSplits(
            train, _data(splits.test, texts, labels[1], tested, config), _at(owners, rows), len(classes)
        )
    # RandomState gives the same numbers in every version of numpy, so all devices get the same split.
    order = np.random.RandomState(_SPLIT_SEED).permutation(len(rows))
    num_tests = max(1, round(len(rows) * config.test_share))
    if num_tests == len(rows):
        raise TrainerError(f"{source}: a single sample cannot be split into training and test set")
    tested, kept = np.sort(order[:num_tests]), np.sort(order[num_tests:])
    return DatasetSplits(_taken(train, kept), _taken(train, tested), _at(owners, rows[kept]), len(classes))


def splits_in(path: Path) -> Splits:
    """Read a file or a folder in any known format. Raises `TrainerError`."""
    if not path.exists():
        raise TrainerError(f"{path}: no such file or folder")
    if path.suffix.lower() == ".txt":
        return speech_splits(path)
    found = (idx_splits(path) if path.is_dir() else None) or cifar_splits(path) or leaf_splits(path)
    if found is None and path.is_file() and path.suffix.lower() not in FORMS:
        raise TrainerError(
            f"{path}: is not a data set in a known format; `murmuration methods dataset` lists the forms"
        )
    return found or saved_splits(path)


def _chosen(given: str, names: Sequence[str], usual: Sequence[str], parameter: str, source: str) -> str:
    """Return the column `given`, or else one with a `usual` name. Raises `TrainerError` with the choices."""
    found = named(names, [key(given)] if given else usual)
    if found is None:
        what = f"has no column {given!r}" if given else f"which column is the {parameter} is not clear"
        raise TrainerError(f"{source}: {what}; task.{parameter} can be: {listed(names)}")
    return found


def _of_persons(owners: NDArray[np.int64] | None, count: int, num_samples: int) -> Rows:
    """Return the indices of all samples, or of those of the `count` persons with the most samples."""
    if owners is None or not count:
        return np.arange(num_samples)
    sizes = np.bincount(owners)
    if count > len(sizes):
        raise TrainerError(f"task.persons = {count}: the set has {len(sizes)}")
    return np.flatnonzero(np.isin(owners, np.argsort(-sizes, kind="stable")[:count]))


def _data(
    samples: ColumnSamples, column: str, labels: NDArray[np.int64], rows: Rows, config: DatasetTask.Config
) -> Data:
    inputs = torch.from_numpy(np.ascontiguousarray(samples.inputs(column, rows)))
    if config.model == "perceptron" and inputs.dtype == torch.uint8:
        inputs = inputs.flatten(1).float() / 255.0
    return Data(inputs, torch.from_numpy(labels[rows]))


def _taken(data: Data, rows: Rows) -> Data:
    chosen = torch.from_numpy(rows)
    return Data(data.inputs[chosen], data.targets[chosen])


def _at(values: NDArray[Any] | None, rows: Rows) -> NDArray[Any] | None:
    return None if values is None else values[rows]
