"""Converts table cells to numbers, dates and categories. Imports pyarrow."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray
from pyarrow import Array, RecordBatch

from peer.advice import add_classes
from peer.config.column_map import UNKNOWN, OwnColumn, code_of, key, numbered
from peer.config.units import SECONDS, duration_s
from peer.errors import ConfigError
from peer.quoting import excerpt
from peer.readers.formats.declared import Declared, declared_in
from peer.readers.meaning import LOCAL_TIME, clock_zone, duration_pattern, offset_days, unit_converter
from peer.readers.numbers import (
    OFFSET,
    Mark,
    Order,
    date_order,
    is_missing,
    marks_of,
    parse_amounts,
    parse_dates,
    unclear,
    unit_of,
    votes_of,
)
from peer.readers.tables import DELIMITER, cell_location

MAX_NUMBER = 1e38
"""A larger number is missing, because it overflows single precision. Stata marks missing values so."""

ROUNDING_MINUTES = 1e-5  # a whole minute may be this much early after it was stored in days
_US_PER_DAY = 86_400_000_000


class Parsed(NamedTuple):
    """Parsed cells, float64 [N] with NaN for missing ones, and the cells that could not be parsed."""

    values: NDArray[np.float64]
    wrong: Any = ()
    unit: str = ""  # as the cells or their file state it


class Cells:
    """Parses the cells of one file. The first unambiguous rows set the decimal mark and the date order for all rows."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self._mark: Mark | None = None
        self._marks: dict[str, Mark | None] = {}
        self._orders: dict[str, Order] = {}
        self._declared: dict[str, Declared] = {}

    def declared(self, name: str) -> Declared:
        """Return the facts that the file states about a column."""
        return self._declared.get(key(name), Declared())

    def look(self, rows: RecordBatch, names: Iterable[str | int]) -> None:
        """Detect the decimal mark in the columns `names`. Call this for each chunk before `amounts`.

        A column with evidence uses its mark. The other columns use that of the majority.
        """
        self._declared = declared_in(rows.schema.metadata)
        if self._mark is not None:
            return
        header = rows.schema.names
        places = [name if isinstance(name, int) else header.index(name) for name in names]
        texts = {header[place]: as_text(rows.column(place)) for place in places if is_text(rows.column(place))}
        votes = dict(zip(texts, votes_of(list(texts.values())), strict=True))
        delimiter = (rows.schema.metadata or {}).get(DELIMITER, b",")  # JSON and typed files have decimal points
        self._mark, marks = marks_of(votes, is_comma_separated=delimiter == b",")
        self._marks.update(marks)

    def question(self, name: str, column: Array) -> str:
        """Return the question that must be settled before a column can be read as numbers, or ""."""
        if self._marks.get(name, self._mark) is not None or not is_text(column):
            return ""
        number = unclear(as_text(column))
        return "" if number is None else unclear_number(self.file, name, number)

    def amounts(self, own: OwnColumn, column: Array) -> Parsed:
        """Parse a column as numbers in the swarm's unit. Raises `ConfigError` for an invalid cell."""
        if question := self.question(own.name, column):
            raise ConfigError(question)
        parsed = self.parsed_numbers(column, own.name, own.meaning.unit)
        if len(parsed.wrong):
            unit = unit_of(as_text(column)) if is_text(column) else ""
            raise ConfigError(no_number(self.file, own.name, str(parsed.wrong[0]), unit))
        return parsed._replace(values=unit_converter(own, parsed.unit, self.file)(parsed.values))

    def days(self, name: str, column: Array, zone: str = "") -> NDArray[np.float64]:
        """Parse a column as days since 1970 in the swarm's `zone`. Raises `ConfigError` for an invalid cell."""
        days = self.parsed_days(name, column)
        if name not in self._orders and is_text(column) and not np.isnan(days.values).all():
            date = column[int(np.flatnonzero(~np.isnan(days.values))[0])].as_py()
            raise ConfigError(unclear_date(self.file, name, date))
        if len(days.wrong):
            raise ConfigError(no_date(self.file, name, str(days.wrong[0])))
        if pyarrow.types.is_temporal(column.type) or self.declared(name).zone:
            clock = clock_zone(zone, self.declared(name))
            return _on_clock(days.values, clock) if clock else days.values
        if zone in ("", LOCAL_TIME):
            return days.values
        offsets = written_offsets(as_text(column))
        return np.where(np.isnan(offsets), days.values, _on_clock(days.values - offsets, zone))

    def classes(self, name: str, column: Array, classes: Sequence[str]) -> NDArray[np.int64]:
        """Return each row's class index, or `ABSENT`. Raises `ConfigError` for an unknown class."""
        found, unknown = codes(column, numbered(classes))
        if unknown:
            strange = next(iter(unknown))
            where = cell_location(self.file, name, strange)
            raise ConfigError(
                f"{where}: column {excerpt(name)}: {excerpt(strange)} is not a class of the swarm, which has "
                f"{', '.join(classes)[:200]}; correct the cell, match it in data.values of peer.toml, "
                f"or {add_classes([strange[:200]])}"
            )
        return found

    def parsed_numbers(self, column: Array, name: str = "", agreed: str = "") -> Parsed:
        """Parse the column `name` as numbers, and collect the invalid cells. The swarm's unit is `agreed`."""
        if pyarrow.types.is_temporal(column.type):
            return Parsed(np.full(len(column), np.nan), column.drop_null())
        if not is_text(column):
            return Parsed(_floats(column), unit=self.declared(name).unit)
        text = as_text(column)
        numbers, unit = parse_amounts(text, self._marks.get(name, self._mark) or ".")
        parsed = _parsed(text, numbers)
        if len(parsed.wrong) and pc.any(pc.match_substring_regex(parsed.wrong, duration_pattern(agreed))).as_py():
            different, places = categories(text)
            seconds = pyarrow.array(map(duration_s, different), pyarrow.float64()).take(places)
            return _parsed(text, seconds)._replace(unit=SECONDS)
        return parsed._replace(unit=unit or self.declared(name).unit)

    def parsed_days(self, name: str, column: Array) -> Parsed:
        """Parse the column `name` as dates, and collect the invalid cells. The column's date order is remembered."""
        if pyarrow.types.is_temporal(column.type):
            return Parsed(_floats(column.cast(pyarrow.timestamp("us"), safe=False).cast(pyarrow.int64())) / _US_PER_DAY)
        text = as_text(column)
        if name not in self._orders and (order := date_order(text)):
            self._orders[name] = order
        return _parsed(text, parse_dates(text, self._orders.get(name, "day first")))


def written_offsets(text: Array) -> NDArray[np.float64]:
    """Return how many days each time is ahead of UTC, [N], or NaN if the cell does not state that."""
    zones = pc.dictionary_encode(pc.struct_field(pc.extract_regex(text, OFFSET), "zone").fill_null(""))
    offsets = [offset_days(zone) if zone else np.nan for zone in zones.dictionary.to_pylist()]
    return np.take(np.array(offsets, dtype=np.float64), np.asarray(zones.indices))


def _on_clock(utc_days: NDArray[np.float64], zone: str) -> NDArray[np.float64]:
    """Return times as the clocks of `zone` show them, to the minute. Clocks change only at a quarter of an hour."""
    minutes = np.floor(utc_days * 1440 + ROUNDING_MINUTES)
    if zone == "UTC":
        return minutes / 1440
    quarters, places = np.unique(np.floor(minutes / 15), return_inverse=True)
    offsets = np.array([offset_days(zone, quarter / 96) for quarter in quarters.tolist()], dtype=np.float64)
    return minutes / 1440 + offsets[places]


def unclear_number(file: Path, name: str, cell: str) -> str:
    """Return the message for a number whose decimal mark is ambiguous."""
    digits, point = re.sub("[.,]", "", cell), cell.replace(",", ".")
    where = cell_location(file, name, cell)
    return f"{where}: column {excerpt(name)}: is {cell} {digits} or {point}? Write {digits} or {point}0"


def unclear_date(file: Path, name: str, cell: str) -> str:
    """Return the message for a date whose order is ambiguous."""
    location = cell_location(file, name, cell)
    return f"{location}: column {excerpt(name)}: is {cell} day or month first? Write dates as 2024-01-31"


def no_number(file: Path, name: str, cell: str, unit: str) -> str:
    """Return the message for an invalid number. `unit` is that of the other cells, or ""."""
    return _invalid(file, name, cell, f"number in {unit}, as others in the column" if unit else "number")


def no_date(file: Path, name: str, cell: str) -> str:
    """Return the message for an invalid date."""
    return _invalid(file, name, cell, "date such as 2024-01-31")


def _invalid(file: Path, name: str, cell: str, what: str) -> str:
    where = cell_location(file, name, cell)
    return f"{where}: column {excerpt(name)}: {excerpt(cell)} is not a {what}; correct it, or empty the cell"


def categories(column: Array) -> tuple[list[str], NDArray[np.int64]]:
    """Return a column's distinct values as text, and each row's index into them, int64 [N]. An empty cell is ""."""
    encoded = pc.dictionary_encode(pc.fill_null(as_text(column), ""))
    return encoded.dictionary.to_pylist(), encoded.indices.to_numpy(zero_copy_only=False).astype(np.int64)


def codes(column: Array, known: Mapping[str, int]) -> tuple[NDArray[np.int64], Counter[str]]:
    """Return each row's code, int64 [N], and the counts of unknown categories.

    A code is the index in `known` (see `numbered`), `UNKNOWN` or `ABSENT`.
    """
    different, places = categories(column)
    found = [code_of(text, known) for text in different]
    counts = np.bincount(places, minlength=len(different)).tolist()
    unknown = {text: count for text, code, count in zip(different, found, counts, strict=True) if code == UNKNOWN}
    return np.array(found, dtype=np.int64)[places], Counter(unknown)


def _parsed(text: Array, numbers: Array) -> Parsed:
    if numbers.null_count == text.null_count:
        return Parsed(_floats(numbers))
    return Parsed(_floats(numbers), text.filter(pc.and_not(numbers.is_null(), is_missing(text))))


def _floats(column: Array) -> NDArray[np.float64]:
    values: NDArray[np.float64] = column.cast(pyarrow.float64(), safe=False).to_numpy(zero_copy_only=False)
    return np.where(np.abs(values) <= MAX_NUMBER, values, np.nan)


def is_text(column: Array) -> bool:
    """Return whether the cells are texts."""
    kind = column.type.value_type if pyarrow.types.is_dictionary(column.type) else column.type
    return bool(pyarrow.types.is_string(kind) or pyarrow.types.is_large_string(kind))


def as_text(column: Array) -> Array:
    """Return the cells as texts."""
    return column.cast(pyarrow.string())
