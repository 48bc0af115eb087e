"""Measures the columns of a site's loaded rows, for the notices about its data.

Shapes: K columns with numbers.
"""

import numpy as np

from peer.tasks.table.config import TableTaskConfig
from peer.tasks.table.statistics import CORRELATED_CELLS, condition_of
from peer.train.local_task import TrainingBatches

MAX_ROWS = 1_000_000  # that are compared
VERY_CORRELATED = 10_000.0  # from this `condition_of` on, a model without ridge regressions may be far behind


def ranges_of(config: TableTaskConfig, training_batches: TrainingBatches) -> dict[str, tuple[float, float]]:
    """Return the lowest and the highest value of each number, and of a target that is an amount. NaN without values."""
    num_numbers = len(config.numbers)
    low_K = high_K = np.full(num_numbers + 1, np.nan)
    for inputs, targets in training_batches(MAX_ROWS):
        values = np.column_stack([inputs[:, :num_numbers].cpu(), targets.cpu()])
        low_K = np.fmin(low_K, np.fmin.reduce(values))
        high_K = np.fmax(high_K, np.fmax.reduce(values))
    names = config.numbers if config.classes else (*config.numbers, config.target)
    return {name: (float(low_K[place]), float(high_K[place])) for place, name in enumerate(names)}


def suffers_from_correlation(config: TableTaskConfig, training_batches: TrainingBatches) -> bool:
    """Return whether the numbers are too strongly correlated for a linear part that learns by gradients."""
    count = len(config.numbers + config.dates)
    if count <= 1 or not config.with_linear or config.scales or config.correlated:
        return False
    parts = [inputs[:, :count].cpu() for inputs, _ in training_batches(CORRELATED_CELLS // count)]
    return bool(parts) and condition_of(np.concatenate(parts)) >= VERY_CORRELATED
