"""Finds held-out samples that repeat training samples, as copies or as overlapping windows. Imports torch.

A window overlaps another one if its end is the other's start, or the reverse. Hashes of all ends and starts find such
pairs in any order. Series with few different values also match by chance. The same search with reversed held-out
series measures that chance.

The search needs equal values, so it misses windows that are scaled one by one.
It reads at most the first 2,000 samples, and finds only overlaps of at least a quarter of a window.

Shapes: N samples, L steps of a series.
"""

from itertools import islice
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from peer.train.data.fingerprints import leaves, mixed_bits, sample_hashes, shows_content
from peer.train.data.loaders import bytes_of
from peer.train.data.splits import LocalSets, is_indexable

MAX_TRAINING, MAX_HELD_OUT = 1800, 200  # the first samples of each set are compared
MAX_BYTES = 1 << 23  # of those of the training set
MIN_HELD_OUT = 10
MAX_COPIED, MAX_OVERLAPPING = 0.05, 0.3  # shares of the held-out samples that get no warning
MIN_OVERLAP = 0.25  # of a window's length
MIN_CHANGES, MIN_WHOLE_CHANGES = 2, 8  # from one step to the next within an overlap, of fractions and of whole numbers
MAX_SERIES = 8  # of a sample, one for each axis of each array

_BASE = np.uint64(0x9E3779B97F4A7C15)


def leak_in(sets: LocalSets, *, reads_samples: bool) -> str:
    """Return how the held-out samples repeat training samples, or "". Without `reads_samples`, only hashes count."""
    copied, overlapping = sets.copied_share, 0.0
    if reads_samples and sets.held_out is not None and not sets.has_equal_records:
        with torch.random.fork_rng(devices=[]):
            training = _first_of(sets.train, MAX_TRAINING, MAX_BYTES)
            held_out = _first_of(sets.held_out, MAX_HELD_OUT, MAX_BYTES * MAX_HELD_OUT // MAX_TRAINING)
        if training and len(held_out) >= MIN_HELD_OUT:
            copied = max(copied, _share_of_copies(held_out, training))
            overlapping = _share_of_overlaps(held_out, training)
    if overlapping > MAX_OVERLAPPING:
        return f"{overlapping:.0%} of the held-out samples overlap with training samples"
    return f"{copied:.0%} of the held-out samples are copies of training samples" if copied > MAX_COPIED else ""


def _first_of(samples: Any, count: int, room_bytes: int) -> list[Any]:
    found = []
    for sample in islice(map(samples.__getitem__, range(len(samples))) if is_indexable(samples) else samples, count):
        found.append(sample)
        room_bytes -= bytes_of(sample)
        if room_bytes < 0:
            break
    return found


def _share_of_copies(held_out: list[Any], training: list[Any]) -> float:
    if not shows_content(held_out[0]):
        return 0.0
    own, others = sample_hashes(held_out), sample_hashes(training)
    return 0.0 if own is None or others is None else float(np.isin(own, others).mean())


def _share_of_overlaps(held_out: list[Any], training: list[Any]) -> float:
    """Return the largest share, over all axes, of the held-out samples that overlap a training sample."""
    own, others = list(map(_series_in, held_out)), list(map(_series_in, training))
    shares = [0.0]
    for place, first in enumerate(own[0]):
        own_NL, others_NL = (_of_length(part, place, len(first)) for part in (own, others))
        if len(first) > MIN_CHANGES + 1 and len(own_NL) >= MIN_HELD_OUT and len(others_NL):
            shares.append(_share_matched(own_NL, others_NL) - _share_matched(own_NL[:, ::-1], others_NL))
    return max(shares)


def _series_in(sample: Any) -> list[NDArray[Any]]:
    """Return the line through the middle of each array along each of its axes."""
    found = []
    for array in leaves(sample):
        for axis in range(0 if isinstance(array, str) or not array.size else array.ndim):
            middle = (slice(None) if other == axis else size // 2 for other, size in enumerate(array.shape))
            found.append(array[tuple(middle)].real)
    return found[:MAX_SERIES]


def _of_length(samples: list[list[NDArray[Any]]], place: int, length: int) -> NDArray[np.float64]:
    series = [one[place] for one in samples if len(one) > place and len(one[place]) == length]
    return np.array(series, dtype=np.float64).reshape(len(series), length)


def _share_matched(own_NL: NDArray[np.float64], others_NL: NDArray[np.float64]) -> float:
    are_whole = bool((others_NL == others_NL.round()).all())
    least = MIN_WHOLE_CHANGES if are_whole else MIN_CHANGES
    own_starts, own_ends = _starts_and_ends(own_NL, least)
    starts, ends = _starts_and_ends(others_NL, least)
    is_matched = np.isin(own_starts, ends[ends > 0]) | np.isin(own_ends, starts[starts > 0])
    return float(is_matched.any(axis=1).mean())


def _starts_and_ends(series_NL: NDArray[np.float64], min_changes: int) -> tuple[NDArray[np.uint64], NDArray[np.uint64]]:
    """Return hashes of the first and of the last k steps for each possible overlap k. A flat part has the hash 0."""
    length = series_NL.shape[1]
    overlaps = np.arange(max(1, int(MIN_OVERLAP * length)), length)
    powers_L = np.cumprod(np.full(length, _BASE))
    sums_NL = np.cumsum(mixed_bits(np.ascontiguousarray(series_NL).view(np.uint64)) * powers_L, axis=1)
    changes_NL = np.cumsum(np.diff(series_NL, prepend=series_NL[:, :1]) != 0, axis=1)
    starts = sums_NL[:, overlaps - 1] * powers_L[length - overlaps - 1]  # as if they were at the end
    ends = sums_NL[:, -1:] - sums_NL[:, length - overlaps - 1]
    starts[changes_NL[:, overlaps - 1] < min_changes] = 0
    ends[changes_NL[:, -1:] - changes_NL[:, length - overlaps] < min_changes] = 0
    return starts, ends
