"""Reads lists of sample indices."""

import re
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peer.errors import TrainerError
from topology.text import NotTextError, text_of

_BETWEEN = re.compile(r"[\s,;]+")
_NUMBER = re.compile(r"(\d+)(\.0+)?")


def read_sample_indices(path: Path, count: int) -> NDArray[np.int64]:
    """Read the sorted, distinct sample indices in the file of `data.samples`. It may be a table of one column.

    Raises `TrainerError` for an entry that is not an index below `count`.
    """
    numbers = _numbers(path)
    if numbers and numbers[-1] >= count:
        raise TrainerError(f"{path}: the set has samples 0 to {count - 1}, not {numbers[0]} to {numbers[-1]}")
    return np.array(numbers, dtype=np.int64)


def _numbers(path: Path) -> list[int]:
    try:
        lines = text_of(path.read_bytes()).replace('"', "").split("\n")
    except OSError as error:
        raise TrainerError(f"{path}: cannot be read: {error.strerror}") from None
    except NotTextError as error:
        raise TrainerError(f"{path}{error}") from None
    found: set[int] = set()
    for number, line in enumerate(lines, start=1):
        for word in filter(None, _BETWEEN.split(line)):
            digits = _NUMBER.fullmatch(word)
            if digits is None and number == 1 and not found and re.fullmatch(r"[^\W\d][\w ]*", line.strip()):
                break
            if digits is None:
                raise TrainerError(f"{path}:{number}: expected the number of a sample on each line, got {word!r:.40}")
            found.add(int(digits[1]))
    return sorted(found)
