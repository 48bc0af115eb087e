"""Finds numbers that are codes: for a missing value, such as -999, or for answers, such as 1 and 2."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from peer.config.column_map import OwnColumn
from peer.readers.meaning import value_options

MAX_CODES, LARGEST_CODE = 12, 99
FIRST_TALLIED, LATER_TALLIED = 4096, 128  # numbers of a column's first chunk, and of each other one
MIN_REPEATS = 3  # of a missing code with fewer than three digits
_NINES = (9, 77, 88, 97, 98, 99, 777, 888, 997, 998, 999, 999.9, 8888, 9998, 9999, 99_999, 999_999, 9_999_999)
MISSING_CODES = (-1, -7, -8, *_NINES, *(-code for code in _NINES))


def as_codes(values: Iterable[object]) -> list[int]:
    """Return numbers or their texts in rising order if they are few, small and whole. Otherwise return nothing."""
    texts = list(map(str, values))
    if len(texts) > MAX_CODES or not all(re.fullmatch(r"-?\d+(\.0+)?", text) for text in texts):
        return []
    numbers = sorted(set(map(float, texts)))
    return list(map(int, numbers)) if all(abs(number) <= LARGEST_CODE for number in numbers) else []


def are_other_codes(own: Sequence[int], agreed: Sequence[int]) -> bool:
    """Return whether a site seems to number the same answers differently. More or fewer answers are no sign of it."""
    if len(own) < 2 or set(own) <= set(agreed) or set(agreed) <= set(own):
        return False
    is_shifted = (own[0] - agreed[0]) * (own[-1] - agreed[-1]) > 0
    return len(own) == len(agreed) == 2 or (is_shifted and abs(len(own) - len(agreed)) <= 1)


def are_shifted_pair(own: Sequence[int], agreed: Sequence[int]) -> bool:
    """Return whether both of two codes are shifted, as 1/2 against 0/1, so that one code has two meanings."""
    if not len(own) == len(agreed) == 2:
        return False
    return own[1] - own[0] == agreed[1] - agreed[0] and (own[0] == agreed[1] or own[1] == agreed[0])


def mapping_advice(name: str, own: Sequence[str], agreed: Sequence[str]) -> str:
    """Return the options that match all of the values `own`. Only the user can know which are right."""
    ask = "ask the founder what the swarm's values mean, and join with"
    if len(own) == len(agreed) == 2:
        ways = [value_options(name, dict(zip(own, order, strict=True))) for order in (agreed, agreed[::-1])]
        return f"{ask} either `{ways[0]}` or `{ways[1]}` (data.values in peer.toml)"
    options = value_options(name, dict.fromkeys(own, "VALUE"))
    return f"{ask} `{options}`, each with the swarm's VALUE (data.values in peer.toml)"


class NumberTally:
    """Counts the possible codes among the converted numbers of the column `own`. It looks at a sample."""

    def __init__(self, own: OwnColumn) -> None:
        self.size = 0
        self._own = own
        self._suspects: Counter[float] = Counter()
        self._others: list[float] = []  # rising; of many, only the lowest ones and the highest
        self._counts: Counter[float] = Counter()  # of all numbers, while they are few

    def add(self, numbers: Any) -> None:
        """Add a list or an array without NaN."""
        stride = (1 + len(numbers) // (LATER_TALLIED if self.size else FIRST_TALLIED)) | 1  # rows may alternate
        sample = numbers[::stride]
        counts = Counter(sample if isinstance(sample, list) else sample.tolist())
        self.size += len(sample)
        if len(counts) <= 2 * MAX_CODES and not self.has_many_values:
            self._counts += counts
        for code in MISSING_CODES:
            if count := counts.pop(self._own.converted(code), 0):
                self._suspects[code] += count
        others = sorted({*self._others, *counts})
        self._others = others[:MAX_CODES] + others[MAX_CODES:][-1:]

    @property
    def has_many_values(self) -> bool:
        return len(self._others) > MAX_CODES

    def missing_codes(self, usual: Collection[float] = ()) -> list[float]:
        """Return the known codes for missing values that are far from all other numbers, and from the `usual` ones."""
        others = {*self._others, *(number for number in usual if number not in MISSING_CODES)}
        if len(others) < 2:
            return []
        low, high = min(others), max(others)
        found = []
        for code, count in sorted(self._suspects.items(), key=lambda pair: abs(pair[0] - low)):
            number = self._own.converted(code)
            is_far = max(low - number, number - high) > high - low or (number < 0 <= low and self.has_many_values)
            if not is_far:
                low, high = min(low, number), max(high, number)
            elif number not in usual and (count >= MIN_REPEATS or abs(code) > LARGEST_CODE):
                found.append(code)
        return found

    def share_of(self, codes: Iterable[int]) -> float:
        """Return the share of the numbers that are some of `codes()`."""
        return sum(self._counts[code] for code in codes) / max(1, self.size)

    def codes(self) -> list[int]:
        """Return `as_codes` of all numbers but the missing ones."""
        return as_codes([*self._others, *self._suspects.keys() - self.missing_codes()])
