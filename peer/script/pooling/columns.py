"""Computes the moments of an array's columns in blocks, so that its size does not decide the memory."""

# N values of a column, C columns

import math
from collections.abc import Iterator
from functools import reduce
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

BLOCK_CELLS = 1 << 20  # are copied to float64 at once


class Columns(NamedTuple):
    """The columns of `PooledMoments`, as arrays."""

    counts: NDArray[np.int64]
    means: NDArray[np.float64]
    squares: NDArray[np.float64]

    def joined(self, other: Columns) -> Columns:
        """Source: [Chan, Golub, LeVeque 1979]."""
        counts = self.counts + other.counts
        shares = other.counts / np.maximum(counts, 1)
        with np.errstate(invalid="ignore", over="ignore"):
            distances = other.means - self.means
            between = self.counts * shares * distances * distances
            return Columns(counts, self.means + shares * distances, self.squares + other.squares + between)


def columns_of(x: Any, axes: tuple[int, ...]) -> Columns:
    """Return the moments over `axes` of a tensor or a masked array. Raises `TypeError` or `ValueError`."""
    return reduce(Columns.joined, (_of_block(block, axes) for block in _blocks(x, axes)))


def _blocks(x: Any, axes: tuple[int, ...]) -> Iterator[Any]:
    """Divide `x` along the first of `axes`, and along the next ones if one slice is too large."""
    num_cells = math.prod(x.shape)
    if num_cells <= BLOCK_CELLS or not axes:
        yield x
        return
    axis, length = axes[0], x.shape[axes[0]]
    step = max(1, BLOCK_CELLS * length // num_cells)
    for first in range(0, length, step):
        index = (slice(None),) * axis + (slice(first, first + step),)
        yield from _blocks(x[index], axes[1:])


def _of_block(block: Any, axes: tuple[int, ...]) -> Columns:
    if isinstance(block, torch.Tensor):
        block = (block.cpu().double() if block.is_floating_point() else block.cpu()).numpy()
    if block.dtype.kind not in "biufO":
        raise TypeError(f"it has the type {block.dtype}")
    kept = [axis for axis in range(block.ndim) if axis not in axes]
    shape = [math.prod(block.shape[axis] for axis in group) for group in (kept, axes)]
    values = np.ma.filled(block.astype(np.float64), np.nan).transpose(*kept, *axes)
    values_CN = np.ascontiguousarray(values).reshape(shape)  # NumPy sums rows pairwise
    counts_C = np.sum(~np.isnan(values_CN), axis=1)
    with np.errstate(invalid="ignore", over="ignore"):
        means_C = np.nansum(values_CN, axis=1) / np.maximum(counts_C, 1)
        squares_C = np.nansum(np.square(values_CN - means_C[:, None]), axis=1)
    return Columns(counts_C, means_C, squares_C)
