"""Recognises edited samples, so that a new export moves no sample from training to the held-out set.

A sample's *sketch* is `NUM_CELLS` short hashes, most of which survive an edit:

    numbers    one for each column; further columns share the cells
    a text     the least hashes of its words (MinHash)
    a file     hashes of its content and of its name

Two sketches *match* if their equal cells are too rare to be equal by chance. Candidates are found by joining on subsets
of the cells, the largest first.

Sources: [Fellegi, Sunter 1969, "A Theory for Record Linkage"]; [Broder 1997, "On the Resemblance and Containment of
Documents"]. Shapes: N new samples, K earlier samples, S cells, W words or columns.
"""

import hashlib
import io
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

Sketches = NDArray[np.uint16]
"""[N, S]. Saved sketches are compared with later ones, so their hashes must never change."""

NUM_CELLS = 32
MAX_ENTRIES = 256  # of one array in a sample; they are evenly spaced
CONTENT_CELLS = 20  # of a file; they come first, because equal content counts more than an equal name
BLOCK_BYTES = 4096  # from the middle of a file
AT_ONCE = 4096
KEPT = 0.75  # the assumed chance that an edit keeps a cell
MIN_ODDS = 4.0  # of a match against chance
NUM_RANDOM_SUBSETS = 16

_FACTORS = np.frombuffer(hashlib.shake_128(b"sketch").digest(8 * MAX_ENTRIES), dtype="<u8") | np.uint64(1)


def of_numbers(parts: Sequence[NDArray[Any]]) -> Sketches:
    """Return the sketches of N samples from their arrays, each [N, ...]. The type of the numbers does not matter."""
    found = []
    for begin in range(0, len(parts[0]), AT_ONCE):
        numbers_NW = np.column_stack([spaced_entries(part[begin : begin + AT_ONCE]) for part in parts])
        words_NW = numbers_NW.view(np.uint32) * np.resize(_FACTORS, numbers_NW.shape[1])
        padded_NW = np.pad(words_NW, ((0, 0), (0, -words_NW.shape[1] % NUM_CELLS)))
        found.append(_short(padded_NW.reshape(len(padded_NW), -1, NUM_CELLS).sum(axis=1)))
    return np.concatenate(found)


def spaced_entries(part: NDArray[Any]) -> NDArray[np.float32]:
    """Return up to `MAX_ENTRIES` numbers of each sample: [N, ...] -> [N, W]."""
    flat_NW = part.reshape(len(part), -1)
    with np.errstate(over="ignore"):
        return flat_NW[:, :: flat_NW.shape[1] // MAX_ENTRIES + 1].real.astype(np.float32)


def of_texts(texts: Iterable[str]) -> Sketches:
    """Return the sketches of texts. Case, spaces and punctuation do not matter."""
    found = []
    for text in texts:
        words_W = np.array([zlib.crc32(word.encode()) for word in re.findall(r"\w+", text.casefold())] or [0], "u8")
        found.append(_short((words_W[:, None] * _FACTORS[:NUM_CELLS]).min(axis=0) * _FACTORS[-1]))
    return np.stack(found)


def file_marks(stem: str, file: IO[bytes]) -> tuple[int, int]:
    """Return hashes of a block of a file's content, and of its name without the suffix."""
    size_bytes = file.seek(0, io.SEEK_END)
    file.seek(size_bytes // 2)
    return zlib.crc32(b"%d %b" % (size_bytes, file.read(BLOCK_BYTES))), zlib.crc32(stem.encode(errors="replace"))


def of_files(marks: Iterable[tuple[int, int]]) -> Sketches:
    """Return the sketches of files from their `file_marks`."""
    marks_NS = np.array(list(marks), dtype=np.uint64).repeat([CONTENT_CELLS, NUM_CELLS - CONTENT_CELLS], axis=1)
    return _short(marks_NS * _FACTORS[:NUM_CELLS])


def _short(hashes: NDArray[np.uint64]) -> Sketches:
    return (hashes >> np.uint64(48)).astype(np.uint16)


def matches(new_NS: Sketches, earlier_KS: Sketches, all_KS: Sketches) -> NDArray[np.int64]:
    """Return the place of each new sketch's match in `earlier_KS`, or -1. Of equal candidates, the first one wins.

    `all_KS` shows how rare each value is. It includes `earlier_KS`.
    """
    found_N = np.full(len(new_NS), -1)
    if not len(new_NS) or not len(earlier_KS):
        return found_N
    varying = (all_KS != all_KS[0]).any(axis=0)
    new_NS, earlier_KS = new_NS[:, varying], earlier_KS[:, varying]
    weights_KS = _weights(earlier_KS, all_KS[:, varying])
    least = np.log2(MIN_ODDS * len(earlier_KS))
    for subset_S in _subsets(int(varying.sum())):
        waiting = np.flatnonzero(found_N < 0)
        if not len(waiting):
            break
        factors_S = _FACTORS[: len(subset_S)] * subset_S
        known, first = np.unique(earlier_KS @ factors_S, return_index=True)
        wanted = new_NS[waiting] @ factors_S
        places = known.searchsorted(wanted) % len(known)
        is_joined = known[places] == wanted
        waiting, places = waiting[is_joined], first[places[is_joined]]
        evidence = np.where(new_NS[waiting] == earlier_KS[places], weights_KS[places], np.log2(1 - KEPT)).sum(axis=1)
        found_N[waiting] = np.where(evidence >= least, places, -1)
    return found_N


def _weights(earlier_KS: Sketches, all_KS: Sketches) -> NDArray[np.float32]:
    """Return the evidence of each cell if it is equal, in bits."""
    weights_KS = np.empty(earlier_KS.shape, dtype=np.float32)
    for cell, (some, every) in enumerate(zip(earlier_KS.T, all_KS.T, strict=True)):
        chance_K = (np.bincount(every)[some] - 0.5) / len(every)  # the sample itself counts half
        weights_KS[:, cell] = np.log2(KEPT / chance_K + 1 - KEPT)
    return weights_KS


def _subsets(count: int) -> Iterator[NDArray[np.bool_]]:
    """Yield masks of `count` cells: all, all but one, random ones, and ever shorter runs."""
    yield np.ones(count, dtype=np.bool_)
    yield from ~np.eye(count, dtype=np.bool_)
    draws = np.frombuffer(hashlib.shake_128(b"subsets").digest(NUM_RANDOM_SUBSETS * count), dtype=np.uint8)
    for share in (0.75, 0.5):
        yield from draws.reshape(NUM_RANDOM_SUBSETS, count) < 256 * share
    for length in (8, 4, 2, 1):
        yield from (np.arange(count) // length == run for run in range(-(-count // length)))
