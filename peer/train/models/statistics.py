"""Finds the counters and statistics among a script's parameters. Imports torch.

They follow the size and the units of a site's data, so their distance to the local ones is no sign of an attack.
A client of Flower sends them among its weights, often without names.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

from numpy.typing import NDArray
from torch import nn

from aggregation.param_space import ParamSpace

MAX_COUNT = 2.0**62  # fits into int64
MAX_STATISTIC = 1e28  # a sum of them, weighted by rows, fits into float32

_WEIGHT = re.compile(r"(weights?|bias|kernel|gamma|beta|coef|intercept)(_|:0)?$", re.IGNORECASE)
_STATISTIC = re.compile(r"(\b|_)(running|moving|mean|var|variance|std|counts?|counter|num|seen|steps?)(\b|_)[^./]*$")


class TrainsWithAverages(nn.Module):
    """A layer whose `norm` uses the members' averaged statistics also in training, so it needs no recalibration."""

    norm: nn.BatchNorm1d | None


class BoundedSpace(ParamSpace):
    """The layout `space`, in which the tensors of `bounds` count as buffers. Their entries must be within the bounds.

    It serves only to judge models. Members agree on the hash of `space`.
    """

    def __init__(self, space: ParamSpace, bounds: Mapping[str, float]) -> None:
        super().__init__([replace(one, kind="buffer") if one.name in bounds else one for one in space.segments])
        self.bounds = [(one.span, bounds[one.name]) for one in space.segments if one.name in bounds and one.size]
        self.by_name = bounds

    def part(self, span: slice) -> BoundedSpace:
        return BoundedSpace(super().part(span), self.by_name)


def bounds_in_module(model: nn.Module, space: ParamSpace) -> dict[str, float]:
    """Return the bound of each buffer, and of each frozen parameter that is no weight. Masks have none."""
    tensors = dict(chain(model.named_parameters(), model.named_buffers()))
    bounds = {}
    for segment in space.segments:
        tensor = tensors[segment.name]
        is_statistic = segment.kind == "buffer" or not (tensor.requires_grad or _WEIGHT.search(segment.name))
        if is_statistic and bool((tensor.float().abs() <= MAX_STATISTIC).all()):
            bounds[segment.name] = MAX_STATISTIC
    return bounds


def bounds_in_arrays(arrays: Mapping[str, NDArray[Any]]) -> dict[int, float]:
    """Return the bound of each counter and statistic, by its place. Shapes decide where names do not."""
    shapes = [array.shape for array in arrays.values()]
    bounds = {}
    for place, (name, array) in enumerate(arrays.items()):
        if array.dtype.kind != "f":
            bounds[place] = MAX_COUNT
        elif not _WEIGHT.search(name) and (_STATISTIC.search(name) or not _has_shape_of_weights(shapes, place)):
            bounds[place] = MAX_STATISTIC
    return bounds


def _has_shape_of_weights(shapes: Sequence[tuple[int, ...]], place: int) -> bool:
    """Return whether an array is a kernel, the bias behind one, or the first array of a model without kernels."""
    shape = shapes[place]
    if len(shape) > 1:
        return True
    if not place:
        return max(map(len, shapes)) <= 1
    before = shapes[place - 1]
    is_mean = list(shapes[place + 1 : place + 3]) == [shape, ()]  # a variance and a counter follow
    return len(before) > 1 and shape in (before[:1], before[-1:]) and not is_mean
