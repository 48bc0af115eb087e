"""Infers the type of each column from its values. Imports pyarrow."""

import functools
import itertools
import math
import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray
from pyarrow import Array

from peer.config.column_map import category_key, key
from peer.config.disclosure import MIN_GROUP
from peer.errors import ConfigError
from peer.readers.cells import MAX_NUMBER, Cells, as_text
from peer.readers.files import MOSTLY, note_once
from peer.readers.formats.columnar import why_unusable
from peer.readers.identifiers import MIN_ROWS, Numbering, are_serial_numbers, hint_of
from peer.readers.numbers import (
    is_missing,
    parse_numbers,
)
from peer.readers.tables import read_table

MAX_DIFFERENT = 50_000
"""The most distinct values that are counted. A column with more is not categorical."""

MAX_RARE = 1000  # a column with more distinct values is categorical only if most rows have common ones
MAX_COUNTED_BYTES = 1 << 23
MAX_MISSING_WORDS = 5

MAX_DECIMALS = 20
"""A numeric column with at most this number of distinct values may have fractional classes, such as 3.5 stars."""

SEVERAL = 3
"""Repeated cells with this average number of words are texts. Names of categories are shorter."""

COMMON = MIN_GROUP
"""A value in fewer rows may describe a single person."""

_REMARKS = re.compile(r"(.*[\W_])?(remark|comment|note|memo|free[\W_]?text)s?([\W_]*\d+)?", re.IGNORECASE)

_CODE = r"^\s*[A-Z]{1,2}\d[\dA-Z.]*\s*$"  # such as V57 among the diagnoses 428 and 250.01
_ANSWERS = frozenset({"m", "f", "w", "y", "n", "t", "j", "x", "no", "ja", "si", "ok"})  # people type them in any case
MAX_CODE_CHARS = 4
FEW = 12  # so few distinct values identify nobody

Content = Literal["nothing", "numbers", "dates", "categories", "text"]


class ValueCounts:
    """Counts the rows of each distinct cell, until there are too many. Then `is_whole` is false."""

    def __init__(self) -> None:
        self.is_whole = True
        self._cells = [pyarrow.array([], pyarrow.string())]
        self._counts: list[NDArray[Any]] = [np.zeros(0)]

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


def _differ(spellings: Mapping[str, int]) -> bool:
    """Return whether spellings of one word are different values, as the genotypes Aa and aa, or long numeric codes."""
    if len(spellings) < 2:
        return False
    if all(text.isdecimal() for text in spellings):
        return len({text.lstrip("0") for text in spellings}) > 1
    if all(re.fullmatch(r"\d+\.0*[1-9]\d*", text) for text in spellings):  # the diagnoses 250.1 and 250.10
        return sum(count >= COMMON for count in spellings.values()) > 1
    first = next(iter(spellings))
    if key(first) in _ANSWERS or sum(count >= COMMON for count in spellings.values()) < 2:
        return False
    is_irregular = any(text not in (text.lower(), text.upper(), text.title(), text.capitalize()) for text in spellings)
    return sum(map(str.isalpha, first)) in (1, 2) or (is_irregular and len(first) <= MAX_CODE_CHARS)


def _are_rounded(numbers: NDArray[np.float64], column: Array) -> bool:
    """Return whether numbers such as 6.02e23 are whole only because they are large. Ids have all their digits."""
    if not (np.abs(numbers) > 2**53).any():
        return False
    return bool(pc.any(pc.match_substring_regex(as_text(column), r"\d[eE]\+?\d")).as_py())


def _are_too_large(column: Array) -> bool:
    """Return whether a column without usable numbers has more different ones than marks for missing values do."""
    return bool(pc.count_distinct(parse_numbers(as_text(column), ".")).as_py() > FEW)


def _plain_name(text: str) -> str:
    """Return a category's name. pandas writes 1 as 1.0 if the column has a gap."""
    if re.fullmatch(r"-?\d(\.\d+)?[eE][+-]\d\d", text):  # as NumPy writes it
        return category_key(text)
    return re.sub(r"^(-?\d+)(\.|,(?!000$))0+$", r"\1", text) if text.endswith("0") else text


class ColumnProfile:
    """The inferred type and statistics of one column.

    `example` is its first non-numeric cell, and `longest` is the length of the longest one. `question` is as in
    `Cells.question`. `fault` tells why the cells are unusable, if they are.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._num_filled = self._num_numbers = self._num_dates = self._num_codes = 0
        self.longest = 0
        self.example = self.question = self.fault = ""
        self.numbering = Numbering()
        self._sum = self._sum_of_squares = 0.0
        self.hint = hint_of(name)
        self._has_fractions = False
        self._is_factor = False  # the file declares the column as categorical
        self._tally, self._words = ValueCounts(), ValueCounts()  # all cells, and those that are no numbers

    def add(self, column: Array, cells: Cells) -> None:
        self.fault = self.fault or why_unusable(column)
        if self.fault:
            return
        self._is_factor |= pyarrow.types.is_dictionary(column.type)
        if pyarrow.types.is_boolean(column.type) or pyarrow.types.is_dictionary(column.type):
            column = as_text(column)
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
            self.longest = max(self.longest, pc.max(pc.utf8_length(as_text(parsed.wrong))).as_py())
            self.example = self.example or as_text(parsed.wrong)[0].as_py()
            self._words.add(as_text(parsed.wrong), MAX_RARE)
        self._has_fractions |= bool((numbers % 1).any()) or _are_rounded(numbers, column)
        if not (self._num_filled or len(numbers) or len(parsed.wrong)) and _are_too_large(column):
            self.fault = f"has only numbers beyond {MAX_NUMBER:g}, which mark missing values"
        self.numbering.add(cells.file, numbers)
        self.question = self.question or cells.question(self.name, column)
        self._num_filled += len(numbers) + len(parsed.wrong)
        self._num_numbers += len(numbers)
        self._sum += float(numbers.sum())
        self._sum_of_squares += float(np.square(numbers).sum())

    @functools.cached_property
    def content(self) -> Content:
        """The column's type, ignoring a few wrong cells."""
        if self.fault or not self._num_filled:
            return "nothing"
        num_filled = self._num_filled - sum(self._repeated_words.values())
        if self._num_numbers >= MOSTLY * num_filled and not (self._has_codes or self._has_ranges):
            return "numbers"
        if self._num_dates >= MOSTLY * self._num_filled:
            return "dates"
        return "categories" if self._tally.is_whole and (self.num_different <= MAX_RARE or self.repeats) else "text"

    @functools.cached_property
    def _repeated_words(self) -> dict[str, int]:
        """The few words that recur between many different numbers, such as "refused", and the rows of each."""
        cells, counts = self._words.counted()
        if not len(cells) or not self._words.is_whole or self.num_different - len(cells) <= MAX_DECIMALS:
            return {}
        words = zip(cells.to_pylist(), counts.tolist(), strict=True)
        found = {word: count for word, count in words if count >= COMMON and not re.search(r"\d", word)}
        return found if len(found) <= MAX_MISSING_WORDS else {}

    @property
    def missing_words(self) -> list[str]:
        """The words that mean a missing number in this column, besides the usual ones."""
        return sorted({word.strip() for word in self._repeated_words}) if self.content == "numbers" else []

    @property
    def _has_ranges(self) -> bool:
        """Whether cells such as >2 are among few values. They are categories then, and no detection limits."""
        return self.num_different <= FEW and any(re.match(r"\s*[<>≤≥]", cell) for cell in self.counts())

    @property
    def share_of_numbers(self) -> float:
        """The share of the filled cells that are numbers."""
        return self._num_numbers / max(1, self._num_filled)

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
    def is_numerous(self) -> bool:
        """Whether the values are short and repeat, but are too many to be counted."""
        cells, counts = self._tally.counted()
        return (
            self.content == "text"
            and not self._tally.is_whole
            and int(counts.sum()) >= 2 * len(cells) > cells.nbytes / 20
        )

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
        """Whether the numbers are repeated codes, as in `ward_id`, `zip` or a factor of R."""
        return self.content == "numbers" and (self._is_factor or self.hint in ("code", "id")) and self.is_common

    @property
    def has_texts(self) -> bool:
        """Whether the column has free text and not categories: most cells differ or have several words."""
        if self.content != "categories":
            return self.content == "text"
        counts = self.counts()
        num_words = sum(len(text.split()) * count for text, count in counts.items())
        return not self.repeats or num_words >= SEVERAL * sum(counts.values())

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
        return {_plain_name(next(iter(same))): sum(same.values()) for same in self.spellings}

    @functools.cached_property
    def spellings(self) -> list[dict[str, int]]:
        """The rows of each spelling of each category, the most common first."""
        if not self._tally.is_whole:
            return []
        cells, counts = self._tally.counted()
        groups: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for text, count in zip(cells.to_pylist(), counts.tolist(), strict=True):
            if name := category_key(text):
                groups[name][text.strip()] += count
        found: list[dict[str, int]] = []
        for group in groups.values():
            same = dict(group.most_common())
            found += [{text: count} for text, count in same.items()] if _differ(same) else [same]
        return found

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


def profiles(path: str, max_chunks: int | None = None) -> list[ColumnProfile]:
    """Profile each named column from all rows, or from the first `max_chunks` chunks.

    Raises `ConfigError` if `path` is not a table or has no rows.
    """
    found: dict[str, ColumnProfile] = {}
    cells: dict[Path, Cells] = {}
    for file, rows in itertools.islice(read_table(path), max_chunks):
        reader = cells.setdefault(file, Cells(file))
        reader.look(rows, range(rows.num_columns))
        for place, (name, column) in enumerate(zip(rows.schema.names, rows.columns, strict=True)):
            if not name and place and column.null_count < len(column):  # the first one numbers the rows
                note_once(f"{file}: column {place + 1} has no name, and is left out")
            if name and len(column):
                if key(name) not in found:
                    found[key(name)] = ColumnProfile(name)
                found[key(name)].add(column, reader)
    if not found:
        raise ConfigError(f"{path}: has no rows")
    return list(found.values())
