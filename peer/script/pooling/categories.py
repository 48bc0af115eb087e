"""Implements `murmuration.pooled_categories`."""

import math
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from msgspec.msgpack import decode, encode

from peer.core.pooling.results import Categories
from peer.errors import TrainerError
from peer.quoting import excerpt, listed
from peer.script.pooling.exchange import calling, result_of


def pooled_categories(name: str, values: Iterable[Any]) -> list[Any]:
    """Return the sorted union of the sites' values. Raises `TrainerError`."""
    with calling("pooled_categories", name) as call:
        if not isinstance(values, Iterable):
            raise TrainerError(f"pass the labels as a list, an array or a tensor, and not as {type(values).__name__}")
        found = set(_categories_in(values))
        kinds = {"texts" if isinstance(one, str) else "numbers" for one in found}
        if len(kinds) > 1:
            raise TrainerError("the values have both texts and numbers; convert them to one type")
        content = f"each of the {len(found):,} distinct values, without counts"
        result = result_of(call, encode(sorted(found)), form="".join(kinds), content=content)
        pooled = decode(result, type=Categories)
        if new := sorted(found.difference(pooled)):
            named = listed([excerpt(one) if isinstance(one, str) else str(one) for one in new])
            raise TrainerError(
                f"the swarm has fixed its categories without {named}; leave these values out or map them to known "
                "ones, or start a new swarm whose --start-members includes this site"
            )
        return pooled


def _categories_in(values: Any) -> Iterator[Any]:
    """Yield the numbers and texts in nested lists, arrays and frames, without the missing ones."""
    if isinstance(values, torch.Tensor):
        values = torch.unique(values).tolist()
    elif hasattr(values, "__array__"):
        array = np.ma.compressed(values) if isinstance(values, np.ndarray) else np.asarray(values, object)
        values = np.unique(array).tolist() if array.dtype.kind in "biufU" else array.ravel()
    for one in values:
        value = one.item() if isinstance(one, np.generic) and one.dtype.kind in "biufU" else one
        if type(value) in (str, int, bool) or (type(value) is float and not math.isnan(value)):
            yield value
        elif isinstance(value, list | set | np.ndarray | torch.Tensor):
            yield from _categories_in(value)
        elif type(value).__name__ not in ("NoneType", "float", "NAType"):
            raise TrainerError(f"a category is a number or a text, and no {type(value).__name__}")
