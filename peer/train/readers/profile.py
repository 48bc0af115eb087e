"""Infers the type of each column from its values. Imports pyarrow."""

from __future__ import annotations

import functools
import itertools
import math
import re
from collections import Counter
from pathlib import Path
from typing import Literal

import numpy as np
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray
from pyarrow import Array

from peer.errors import ConfigError
from peer.train.readers.cells import Cells, as_text
from peer.train.readers.column_map import category_key, key
from peer.train.readers.files import MOSTLY
from peer.train.readers.identifiers import MIN_ROWS, Numbering, are_serial_numbers, hint_of
from peer.train.readers.numbers import (
    is_missing,
    parse_numbers,
)
from peer.train.readers.tables import read_table

MAX_DIFFERENT = 50_000
"""The most distinct values that are counted. A column with more is not categorical."""

MAX_RARE = 1000  # a column with more distinct values is categorical only if most rows have common ones
MAX_COUNTED_BYTES = 1 << 23

MAX_DECIMALS = 20
"""A numeric column with at most this number of distinct values may have fractional classes, such as 3.5 stars."""

SEVERAL = 3
"""Repeated cells with this average number of words are texts. Names of categories are shorter."""

COMMON = 5
"""A value in fewer rows may describe a single person."""

_REMARKS = re.compile(r"(.*[\W_])?(remark|comment|note|memo|free[\W_]?text)s?([\W_]*\d+)?", re.IGNORECASE)

_CODE = r"^\s*[A-Z]{1,2}\d[\dA-Z.]*\s*$"  # such as V57 among the diagnoses 428 and 250.01
FEW = 12  # so few distinct values identify nobody

Content = Literal["nothing", "numbers", "dates", "categories", "text"]


class Tally:
    """Counts the rows of each distinct cell, until there are too many. Then `is_whole` is false."""

    def __init__(self) -> None:
        self.is_whole = True
        self._cells = [pyarrow.array([], pyarrow.string())]
        self._counts = [np.zeros(0)]

    def add(self, text: Array, most: int) -> None:
        if not self.is_whole:
            return
        self._cells.append(text.drop_null())
        self._counts.append(np.ones(len(self._cells[-1])))
        if sum(map(len, self._cells)) > 2 * len(self._cells[0]):  # so the time is linear
            cells, _ = self.counted()
            self.is_whole = len(cells) <= most and cells.nbytes <= MAX_COUNTED_BYTES

    def counted(self) -> tuple[Array, NDArray[np.int64]]:
        """Return the distinct cells, and the number of rows of each."""
        if len(self._cells) > 1:
            encoded = pc.dictionary_encode(pyarrow.concat_arrays(self._cells))
            self._counts = [np.bincount(encoded.indices.to_numpy(), np.concatenate(self._counts))]
            self._cells = [encoded.dictionary]
        return self._cells[0], self._counts[0].astype(np.int64)


class Profile:
    """The inferred type and statistics of one column.

    `example` is its first non-numeric cell, and `longest` is the length of the longest one. `question` is as in
    `Cells.question`.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._num_filled = self._num_numbers = self._num_dates = self._num_codes = 0
        self.longest = 0
        self.example = self.question = ""
        self.numbering = Numbering()
        self._sum = self._sum_of_squares = 0.0
        self.hint = hint_of(name)
        self._has_fractions = False
        self._tally = Tally()

    def add(self, column: Array, cells: Cells) -> None:
        self._tally.add(as_text(column), MAX_DIFFERENT // 10 if self._has_fractions else MAX_DIFFERENT)
        if self._num_filled and not self._num_numbers and not self._num_dates:  # a text column, so skip parsing
            self._num_filled += len(column) - column.null_count
            return
        parsed = cells.parsed_numbers(column, self.name)
        numbers = parsed.values[~np.isnan(parsed.values)]
        if len(parsed.wrong) and self._num_dates == self._num_filled:  # only while all cells so far were dates
            self._num_dates += int(np.isfinite(cells.parsed_days(self.name, column).values).sum())
        if len(parsed.wrong):
            self._num_codes += pc.sum(pc.match_substring_regex(as_text(parsed.wrong), _CODE)).as_py()
        self._has_fractions |= bool((numbers % 1).any())
        self.numbering.add(cells.file, numbers)
        self.question = self.question or cells.question(self.name, column)
        self.example = self.example or str(next(iter(parsed.wrong), ""))
        self._num_filled += len(numbers) + len(parsed.wrong)
        self._num_numbers += len(numbers)
        self._sum += float(numbers.sum())
        self._sum_of_squares += float(np.square(numbers).sum())
        self.longest = max([self.longest, *(len(str(cell)) for cell in parsed.wrong[:MAX_RARE])])

    @functools.cached_property
    def content(self) -> Content:
        """The column's type, ignoring a few wrong cells."""
        if not self._num_filled:
            return "nothing"
        if self._num_numbers >= MOSTLY * self._num_filled and not self._has_codes:
            return "numbers"
        if self._num_dates >= MOSTLY * self._num_filled:
            return "dates"
        return "categories" if self._tally.is_whole and (self.num_different <= MAX_RARE or self.is_common) else "text"

    @property
    def _has_codes(self) -> bool:
        """Whether the cells between the numbers are codes, and not slips."""
        num_others = self._num_filled - self._num_numbers
        return self._num_codes >= max(1 if self.hint else 2, MOSTLY * num_others)

    @property
    def num_different(self) -> int:
        """The number of distinct cells, or a lower bound."""
        return len(self._tally.counted()[0])

    @property
    def is_common(self) -> bool:
        """Whether at least half of the rows have a value that `COMMON` rows share."""
        counts = self.counts().values()
        return 2 * sum(count for count in counts if count >= COMMON) >= sum(counts) > 0

    @functools.cached_property
    def _filled(self) -> tuple[Array, NDArray[np.int64]]:
        """The counted cells that are not missing, and the number of rows of each."""
        cells, counts = self._tally.counted()
        is_filled = ~is_missing(cells).to_numpy(zero_copy_only=False)
        return cells.filter(is_filled), counts[is_filled]

    @property
    def has_ties(self) -> bool:
        """Whether some rows share a value."""
        return bool((self._filled[1] > 1).any())

    @functools.cached_property
    def identifies(self) -> bool:
        """Whether the values identify rows or persons."""
        if self.content in ("nothing", "dates") or (self.content == "numbers" and self._has_fractions):
            return False
        cells = self._filled[0]
        if self.hint == "person id":
            return True
        if self.hint in ("person", "id"):  # `member` may be yes or no, and a few values of `id` may be sites
            return len(cells) > FEW or not self.has_ties
        if self.content != "numbers":
            return not self.is_common and self._are_keys
        if self.hint == "code":
            return not self.is_common and len(cells) > FEW
        return self._are_serials or (self.hint == "number" and len(cells) >= MIN_ROWS and not self.has_ties)

    @property
    def _are_serials(self) -> bool:
        cells, counts = self._filled
        numbers = parse_numbers(cells, ".").to_numpy(zero_copy_only=False)
        order = np.argsort(numbers)[: np.isfinite(numbers).sum()]
        return are_serial_numbers(numbers[order], counts[order])

    @property
    def _are_keys(self) -> bool:
        """Whether there are many values, which are single words with digits and have about the same length."""
        cells = self._filled[0]
        if len(cells) <= FEW or not pc.all(pc.match_substring_regex(cells, r"^\s*[\w-]*\d[\w-]*\s*$")).as_py():
            return False
        return bool(np.ptp(pc.utf8_length(cells).to_numpy()) <= 3)

    @property
    def is_coded(self) -> bool:
        """Whether the numbers are repeated codes, as in `ward_id` or `zip`."""
        return self.content == "numbers" and self.hint in ("code", "id") and self.is_common

    @property
    def has_texts(self) -> bool:
        """Whether the column has free text and not categories: most cells differ or have several words."""
        counts = self.counts()
        num_words = sum(len(text.split()) * count for text, count in counts.items())
        return self.content == "text" or (
            self.content == "categories" and (not self.repeats or num_words >= SEVERAL * sum(counts.values()))
        )

    @property
    def has_rare_texts(self) -> bool:
        """Whether some values look like remarks on single persons, even if most cells are as short as "none"."""
        if self.content != "categories":
            return self.content == "text"
        counts = self.counts()
        num_single = sum(count == 1 for count in counts.values())
        has_sentence = any(count < COMMON and len(text.split()) >= SEVERAL for text, count in counts.items())
        return has_sentence or (num_single >= SEVERAL and 2 * num_single > len(counts))

    @property
    def is_remarks(self) -> bool:
        """Whether most of the column is free text, or its name shows that."""
        return self.has_texts or (self.content == "categories" and _REMARKS.fullmatch(self.name) is not None)

    @property
    def has_free_text(self) -> bool:
        """Whether any of the column looks like free text."""
        return self.is_remarks or self.has_rare_texts

    @property
    def may_be_classes(self) -> bool:
        """Whether the values can be classes, unlike dates and amounts."""
        if self.content == "numbers" and self.num_different > MAX_RARE and not self.is_common:
            return False
        names = list(map(category_key, self.counts()))
        is_amount = len(names) > MAX_DECIMALS and not all(name.lstrip("-").isdigit() for name in names)
        return bool(names) and (self.content == "categories" or (self.content == "numbers" and not is_amount))

    @property
    def repeats(self) -> bool:
        """Whether each value occurs at least twice on average."""
        counts = self.counts()
        return 0 < 2 * len(counts) <= sum(counts.values())

    def counts(self) -> dict[str, int]:
        """Count the rows of each category, under its most common spelling. Empty if there are too many categories."""
        return self._categories

    @functools.cached_property
    def _categories(self) -> dict[str, int]:
        if not self._tally.is_whole:
            return {}
        cells, counts = self._tally.counted()
        order = np.argsort(-counts, kind="stable")
        spellings: dict[str, str] = {}
        found: Counter[str] = Counter()
        for text, count in zip(cells.take(order).to_pylist(), counts[order].tolist(), strict=True):
            if name := category_key(text):
                found[spellings.setdefault(name, text.strip())] += count
        return dict(found)

    @property
    def mean(self) -> float:
        return self._sum / max(1, self._num_numbers)

    @property
    def spread(self) -> float:
        """The standard deviation of the numbers."""
        return math.sqrt(max(0.0, self._sum_of_squares / max(1, self._num_numbers) - self.mean**2))


def counts_in(path: str, column: str) -> dict[str, int]:
    """Count the values in a column. Empty if `path` is "" or the table lacks the column."""
    found = (profile.counts() for profile in profiles(path) if key(profile.name) == key(column)) if path else ()
    return next(iter(found), {})


def profiles(path: str, max_pieces: int | None = None) -> list[Profile]:
    """Profile each named column from all rows, or from the first `max_pieces` pieces.

    Raises `ConfigError` if `path` is not a table or has no rows.
    """
    found: dict[str, Profile] = {}
    cells: dict[Path, Cells] = {}
    for file, rows in itertools.islice(read_table(path), max_pieces):
        reader = cells.setdefault(file, Cells(file))
        reader.look(rows, range(rows.num_columns))
        for name, column in zip(rows.schema.names, rows.columns, strict=True):
            if name:
                found.setdefault(key(name), Profile(name)).add(column, reader)
    if not found:
        raise ConfigError(f"{path}: has no rows")
    return list(found.values())
