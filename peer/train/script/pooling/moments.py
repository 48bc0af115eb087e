"""Implements `murmuration.pooled_mean_std`."""

# N rows, C columns

from __future__ import annotations

import math
import sys
from typing import Any

import numpy as np
import torch
from msgspec.msgpack import decode, encode
from numpy.typing import NDArray

from peer.core.pooling.results import PooledMoments
from peer.errors import TrainerError
from peer.train.script.pooling.exchange import calling, check_size, result_of

BLOCK_CELLS = 1 << 22  # are copied to float64 at once, or else one column
COLUMN_BYTES = 20  # at least, in a value


def pooled_mean_std(name: str, x: Any) -> tuple[Any, Any]:
    """Return the mean and the deviation over the first axis of all sites' `x`. Raises `TrainerError`."""
    with calling("pooled_mean_std", name) as call:
        try:
            own = _moments_of(x)
        except (ValueError, TypeError) as error:
            raise TrainerError(f"pass a dense array, tensor or data frame with only numbers ({error})") from None
        form = f"the {len(own.names)} columns {', '.join(own.names)}" if own.names else f"rows of the shape {own.shape}"
        content = f"the exact count, mean and variance of {len(own.columns):,} columns, from {len(x):,} rows"
        pooled = decode(result_of(call, encode(own), form=form, content=content), type=PooledMoments)
        mean, std = np.reshape(pooled.means, own.shape), np.reshape(pooled.deviations, own.shape)
        return _like(x, mean), _like(x, np.where(_is_zero(_like(x, std)), 1.0, std))


def _is_of_pandas(x: object) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(x, pandas.DataFrame | pandas.Series)


def _moments_of(x: Any) -> PooledMoments:
    if _is_of_pandas(x):
        if any(dtype.kind in "mM" for dtype in (x.dtypes if x.ndim > 1 else [x.dtype])):  # their unit can differ
            raise TypeError("it has dates or times")
        rows = x.to_numpy(np.float64, na_value=np.nan)
    else:
        rows = x.detach() if isinstance(x, torch.Tensor) else np.ma.asarray(x)
    if not rows.ndim:
        raise TypeError(f"this {type(x).__name__} has no rows")
    shape = tuple(rows.shape[1:])
    width, step = math.prod(shape), max(1, BLOCK_CELLS // max(1, len(rows)))
    check_size(width * COLUMN_BYTES)
    rows_NC = rows.reshape(len(rows), width)
    columns = [one for first in range(0, width, step) for one in _columns_of(rows_NC[:, first : first + step])]
    names = tuple(map(str, getattr(x, "columns", ())))
    for place, (_, mean, squares) in enumerate(columns):
        if not math.isfinite(mean + squares):
            raise TrainerError(f"column {names[place] if names else place} has an infinite value; replace it with NaN")
    return PooledMoments(shape, names, columns)


def _columns_of(block_NC: Any) -> list[tuple[int, float, float]]:
    if isinstance(block_NC, torch.Tensor):
        block_NC = (block_NC.cpu().double() if block_NC.is_floating_point() else block_NC.cpu()).numpy()
    if block_NC.dtype.kind not in "biufO":
        raise TypeError(f"it has the type {block_NC.dtype}")
    values_CN = np.ascontiguousarray(np.ma.filled(block_NC.astype(np.float64), np.nan).T)  # NumPy sums rows pairwise
    counts_C = np.sum(~np.isnan(values_CN), axis=1)
    with np.errstate(invalid="ignore", over="ignore"):
        means_C = np.nansum(values_CN, axis=1) / np.maximum(counts_C, 1)
        squares_C = np.nansum(np.square(values_CN - means_C[:, None]), axis=1)
    return list(zip(counts_C.tolist(), means_C.tolist(), squares_C.tolist(), strict=True))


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
