"""Implements `murmuration.pooled_mean_std`."""

import math
import sys
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from msgspec.msgpack import decode, encode
from numpy.typing import NDArray

from peer.core.pooling.results import PooledMoments
from peer.errors import TrainerError
from peer.script.pooling.columns import Columns, columns_of
from peer.script.pooling.exchange import calling, check_size, result_of

COLUMN_BYTES = 20  # at least, in a value


class _Summary(NamedTuple):
    """The moments of some batches, with the `shape` and the `names` of their result."""

    shape: tuple[int, ...]
    names: tuple[str, ...]
    num_rows: int
    columns: Columns

    def joined(self, other: _Summary) -> _Summary:
        if other.shape != self.shape:
            raise TrainerError(f"one batch has samples of the shape {self.shape}, but another has {other.shape}")
        if other.names != self.names:
            raise TrainerError("the batches have different columns")
        return self._replace(num_rows=self.num_rows + other.num_rows, columns=self.columns.joined(other.columns))


def pooled_mean_std(name: str, x: Any, axis: int | tuple[int, ...] = 0) -> tuple[Any, Any]:
    """Return the mean and the deviation over `axis` of all sites' `x`. Raises `TrainerError`."""
    with calling("pooled_mean_std", name) as call:
        own, num_rows, batch = _moments_of(x, axis)
        # Sites compare and store this text, so its words must not change.
        form = f"the {len(own.names)} columns {', '.join(own.names)}" if own.names else f"rows of the shape {own.shape}"
        content = f"the exact count, mean and variance of {len(own.columns):,} columns, from {num_rows:,} samples"
        pooled = decode(result_of(call, encode(own), form=form, content=content), type=PooledMoments)
        mean, std = np.reshape(pooled.means, own.shape), np.reshape(pooled.deviations, own.shape)
        return _like(batch, mean), _like(batch, np.where(_is_zero(_like(batch, std)), 1.0, std))


def _is_of_pandas(x: object) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(x, pandas.DataFrame | pandas.Series)


def _moments_of(x: Any, axis: int | tuple[int, ...]) -> tuple[PooledMoments, int, Any]:
    """Return the moments, the number of rows, and the last batch."""
    total: _Summary | None = None
    for batch in _batches_in(x):
        try:
            summary = _summary_of(batch, axis)
        except (ValueError, TypeError) as error:
            raise TrainerError(f"pass a dense array, tensor or data frame with only numbers ({error})") from None
        total = summary if total is None else total.joined(summary)
    if total is None:
        raise TrainerError(f"this {type(x).__name__} has no batches")
    columns = list(zip(*(values.tolist() for values in total.columns), strict=True))
    for place, (_, mean, squares) in enumerate(columns):
        if not math.isfinite(mean + squares):
            column = total.names[place] if total.names else place
            raise TrainerError(f"column {column} has an infinite value; replace it with NaN")
    return PooledMoments(total.shape, total.names, columns), total.num_rows, batch


def _batches_in(x: Any) -> Iterator[Any]:
    """Anything that has an index is one batch of rows, also a list."""
    if hasattr(x, "__getitem__") or hasattr(x, "__array__") or not isinstance(x, Iterable):
        yield x
        return
    for batch in x:
        if not hasattr(batch, "__array__"):
            raise TrainerError(
                f"a batch is a tensor, an array or a data frame, and no {type(batch).__name__}; "
                "if a loader also yields labels, pass (x for x, _ in loader)"
            )
        yield batch


def _summary_of(batch: Any, axis: int | tuple[int, ...]) -> _Summary:
    if _is_of_pandas(batch):
        if any(dtype.kind in "mM" for dtype in (batch.dtypes if batch.ndim > 1 else [batch.dtype])):
            raise TypeError("it has dates or times")  # their unit can differ
        check_size(math.prod(batch.shape[1:]) * COLUMN_BYTES)
        rows = batch.to_numpy(np.float64, na_value=np.nan)
    else:
        rows = batch.detach() if isinstance(batch, torch.Tensor) else np.ma.asarray(batch)
    if not rows.ndim:
        raise TypeError(f"this {type(batch).__name__} has no samples")
    axes, names = _axes_of(axis, rows.ndim), tuple(map(str, getattr(batch, "columns", ())))
    if names and axes != (0,):
        raise TrainerError("a data frame has one result for each column, so leave out `axis`")
    shape = tuple(1 if place in axes else size for place, size in enumerate(rows.shape))[1:]
    check_size(math.prod(shape) * COLUMN_BYTES)
    return _Summary(shape, names, len(rows), columns_of(rows, axes))


def _axes_of(axis: int | tuple[int, ...], num_axes: int) -> tuple[int, ...]:
    given = axis if isinstance(axis, tuple | list) else (axis,)
    if not all(isinstance(one, int) and -num_axes <= one < num_axes for one in given):
        raise TrainerError(f"`axis` is {axis!r}, but the data has the axes 0 to {num_axes - 1}")
    axes = tuple(sorted({one % num_axes for one in given}))
    if 0 not in axes:
        raise TrainerError("`axis` must include 0, the axis of the samples; for the channels of images, pass (0, 2, 3)")
    return axes


def _is_zero(values: Any) -> NDArray[np.bool_]:
    return np.asarray((values == 0).cpu() if isinstance(values, torch.Tensor) else np.asarray(values) == 0)


def _like(x: Any, values: NDArray[np.float64]) -> Any:
    """Return `values` in the type that the mean of `x` has."""
    if isinstance(x, torch.Tensor):
        dtype = x.dtype if x.is_floating_point() else torch.get_default_dtype()
        return torch.from_numpy(values).to(dtype).to(x.device)
    if isinstance(x, list | tuple):
        return values.tolist()
    given = np.asarray(x.head(0) if _is_of_pandas(x) else x).dtype
    typed = values.astype(given if given.kind == "f" else np.float64)
    return sys.modules["pandas"].Series(typed, x.columns) if _is_of_pandas(x) and values.ndim else typed[()]
