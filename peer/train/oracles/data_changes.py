"""Finds sharp differences between a device's samples before and after a reload, because they may be mistakes.

Shapes: K columns with numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from peer.config.column_map import on_one_line
from peer.train.oracles.base import GradientOracle
from peer.train.oracles.local import LocalOracle
from peer.train.tasks.table.task import TableTask

MIN_KEPT, MAX_GROWTH = 0.7, 3.0  # of the number of samples
RANGE_FACTOR = 5.0  # by which a column's range may grow or shrink, and the ranges by which it may move
MAX_ROWS = 1_000_000  # that are compared
MAX_NAMED = 5  # columns


def sharp_changes(before: GradientOracle, after: GradientOracle) -> Iterator[str]:
    """Yield a phrase for each sharp change: of the number of samples, and of the range or fit of a table's columns."""
    if not MIN_KEPT * before.num_samples <= after.num_samples <= MAX_GROWTH * before.num_samples:
        yield f"{after.num_samples:,} training samples, {before.num_samples:,} before"
    if isinstance(before, LocalOracle) and isinstance(after, LocalOracle) and isinstance(after.task, TableTask):
        config = after.task.config
        names = (*config.numbers, *([] if config.classes else [config.target]))
        ranges = zip(names, _ranges(before, len(config.numbers)), _ranges(after, len(config.numbers)), strict=False)
        changed = {one.column.meaning.name: one.says.partition("; ")[0] for one in after.task.new_misfits()}
        changed |= {
            name: f"{_describe(new)}, {_describe(old)} before" for name, old, new in ranges if _differ(old, new)
        }
        yield from (f"{on_one_line(name)} {change}" for name, change in islice(changed.items(), MAX_NAMED))


def _ranges(oracle: LocalOracle, num_numbers: int) -> NDArray[np.float64]:
    """Return the lowest and the highest value of each number and of the target, [K + 1, 2]. NaN without values."""
    low_K = high_K = np.full(num_numbers + 1, np.nan)
    for inputs, targets in oracle.training_batches(MAX_ROWS):
        values = np.column_stack([inputs[:, :num_numbers].cpu(), targets.cpu()])
        low_K = np.fmin(low_K, np.fmin.reduce(values))
        high_K = np.fmax(high_K, np.fmax.reduce(values))
    return np.column_stack([low_K, high_K])


def _differ(old: NDArray[np.float64], new: NDArray[np.float64]) -> bool:
    if np.isnan(old[0]) or np.isnan(new[0]):
        return bool(np.isnan(old[0]) != np.isnan(new[0]))
    both = max(old[1], new[1]) - min(old[0], new[0])
    narrower = min(np.ptp(old), np.ptp(new)) if np.ptp(old) else max(abs(old[0]), 1.0)  # a flag may be set at last
    return bool(both > RANGE_FACTOR * narrower)


def _describe(bounds: NDArray[np.float64]) -> str:
    return "empty" if np.isnan(bounds[0]) else f"from {bounds[0]:.7g} to {bounds[1]:.7g}"
