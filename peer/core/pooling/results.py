"""Combines the sites' values into a result. Values and results are MessagePack.

function            a site's value        the result
all_gather          any                   a list of the values' bytes
pooled_categories   a sorted list         the sorted union
pooled_mean_std     `PooledMoments`       the same for all rows
"""

import hashlib
import math
from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from peer.core.messages import Count, PeerId, decoded_in_threads
from peer.core.pooling.posts import PoolCall, PoolFunction

MAX_VALUE_BYTES = 16_000_000  # of one site
MAX_TOTAL_BYTES = 128_000_000  # of all results
MAX_RESULTS = 100  # each costs a member two posts, and members limit the rate of posts
ROUNDING = 1e-14  # a deviation below this share of the mean is an error of float64

Categories = list[bool | int | float | str]


@decoded_in_threads
class PooledMoments(msgspec.Struct, frozen=True, array_like=True):
    """For each column, the number of its values, their mean, and the sum of their squared distances from it."""

    shape: tuple[Count, ...]  # of a row
    names: tuple[str, ...]  # of a data frame's columns
    columns: list[tuple[Count, float, Annotated[float, msgspec.Meta(ge=0)]]]

    @property
    def means(self) -> list[float]:
        return [mean for _, mean, _ in self.columns]

    @property
    def deviations(self) -> list[float]:
        """The standard deviations. A constant or empty column has 1."""
        found = ((mean, math.sqrt(squares / max(count, 1))) for count, mean, squares in self.columns)
        return [deviation if deviation > ROUNDING * abs(mean) else 1.0 for mean, deviation in found]


class PoolResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of a call. `inputs` has the `input_stamp` of each site in it. With an `error`, it has no value."""

    call: PoolCall
    inputs: dict[PeerId, bytes]
    value: bytes = b""
    error: str = ""


def next_result(earlier: Sequence[PoolResult], call: PoolCall, values: Mapping[PeerId, bytes]) -> PoolResult:
    """Return the result that follows `earlier`. A failure is a result too, so that no site waits forever."""
    try:
        inputs = {peer: input_stamp(call.function, value) for peer, value in values.items()}
        value = combined(call.function, list(values.values()))
    except ValueError, TypeError:
        return PoolResult(call, {}, error="the value of a site was invalid")
    if len(value) + sum(len(result.value) for result in earlier) > MAX_TOTAL_BYTES:
        return PoolResult(call, {}, error=f"all results together would exceed {MAX_TOTAL_BYTES // 10**6} MB")
    return PoolResult(call, inputs, value)


def combined(function: PoolFunction, values: Sequence[bytes]) -> bytes:
    """Return the result of these values. Raises `ValueError` or `TypeError` if they do not fit together."""
    if function == "all_gather":
        return encode(values)
    if function == "pooled_categories":
        return encode(sorted({category for value in values for category in decode(value, type=Categories)}))
    parts = [decode(value, type=PooledMoments) for value in values]
    by_column = zip(*(part.columns for part in parts), strict=True)
    return encode(replace(parts[0], columns=list(map(_joined, by_column))))


def _joined(parts: Sequence[tuple[int, float, float]]) -> tuple[int, float, float]:
    """Source: [Chan, Golub, LeVeque 1979]. Sorted parts give the same bits in each order of the sites."""
    total, mean, squares = 0, 0.0, 0.0
    for count, part_mean, part_squares in sorted(part for part in parts if part[0]):
        distance, share = part_mean - mean, count / (total + count)
        squares += part_squares + total * share * distance * distance
        mean += share * distance
        total += count
    return total, mean, squares


def distance_of_means(value: bytes, result: bytes) -> float:
    """Return how many of the result's deviations the farthest mean of a site's `value` is from the result's."""
    own, pooled = decode(value, type=PooledMoments), decode(result, type=PooledMoments)
    columns = zip(own.columns, pooled.means, pooled.deviations, strict=True)
    return max((abs(mean - centre) / deviation for (count, mean, _), centre, deviation in columns if count), default=0)


def input_stamp(function: PoolFunction, value: bytes) -> bytes:
    """Return a short hash of a site's value. Moments are rounded, because their last bits depend on the rows' order."""
    if function == "pooled_mean_std":
        moments = decode(value, type=PooledMoments)
        columns = zip(moments.columns, moments.deviations, strict=True)
        value = encode([f"{count} {round(mean / std, 6) + 0:.6g} {std:.6g}" for (count, mean, _), std in columns])
    return hashlib.sha256(value).digest()[:8]
