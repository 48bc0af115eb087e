"""Reads tables with the standard library alone, for the `predict.py` of an export.

The other readers parse whole columns with pyarrow, which training needs for speed. This one parses single cells, with
their patterns, rules and messages. `tests/train/readers/test_plain.py` compares the results. Formats other than CSV
and JSON need their libraries.
"""

from __future__ import annotations

import csv
import datetime
import functools
import io
import math
import os
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from peer.config.column_map import UNKNOWN, ColumnMap, OwnColumn, code_of, hashed_code, key, numbered
from peer.errors import ConfigError
from peer.train.readers.cells import MAX_NUMBER, no_date, no_number, unclear_date, unclear_number
from peer.train.readers.formats.blocks import MAX_ROW_CHARS, other_width, without_indents
from peer.train.readers.formats.columnar import chooser, columnar_chunks, python_cells, usable
from peer.train.readers.formats.detection import COLUMNAR, delimited, format_of, partition_of, table_files
from peer.train.readers.formats.json_rows import json_records
from peer.train.readers.numbers import (
    ACCOUNTING,
    ANY_UNIT,
    FORMS,
    HAS_MONTH,
    HAS_UNIT,
    LIMIT,
    LIST,
    MISSING,
    MONTHS,
    PACKED_DATE,
    THOUSANDS,
    UNCLEAR,
    WHOLE,
    ZERO,
    DecimalMarkVotes,
    Mark,
    around_number,
    grouped,
    is_measure,
    is_usual,
    marks_of,
    unambiguous,
    ungrouped,
)
from peer.train.readers.tables import column_indices


class Inputs(NamedTuple):
    """The columns that a model takes, in order. `spares` + 1 codes of each column are for unknown categories."""

    numbers: Sequence[str]
    dates: Sequence[str]
    categories: Mapping[str, Sequence[str]]
    spares: int
    missing: Mapping[str, Sequence[str]] = {}  # further words for a missing value, by column


class CellTable(NamedTuple):
    """The cells of one file or data frame, by column. A missing cell is None."""

    file: Path
    names: list[str]
    columns: Sequence[Sequence[Any]]
    delimiter: str = ""


def encoded_rows(data: Any, inputs: Inputs, own: ColumnMap) -> list[list[float]]:
    """Return the model's input for each row: numbers, days since 1970, then the codes of categories.

    `data` is a path, a data frame, or a list of rows as dictionaries. Raises `ConfigError` for an invalid cell.
    """
    columns = _own_columns(inputs, own)
    return [row for table in _tables(data, columns, inputs) for row in _encoded(table, columns, inputs)]


def row_ids(data: Any, name: str, inputs: Inputs, own: ColumnMap) -> list[str]:
    """Return the column `name` as text, with one cell for each of the `encoded_rows`. Raises `ConfigError`."""
    ids: list[str] = []
    for table in _tables(data, [*_own_columns(inputs, own), OwnColumn(name)], inputs):
        (place,) = column_indices([name], table.names, table.file)
        ids += map(_id_text, table.columns[place])
    return ids


def _id_text(cell: Any) -> str:
    if isinstance(cell, float) and cell.is_integer():  # SPSS and spreadsheets store all numbers as floats
        return str(int(cell))
    return "" if cell is None else str(cell)


def _own_columns(inputs: Inputs, own: ColumnMap) -> list[OwnColumn]:
    names = (*inputs.numbers, *inputs.dates, *inputs.categories)
    return [own.own(name, inputs.missing.get(name, ())) for name in names]


def _tables(data: Any, columns: Sequence[OwnColumn], inputs: Inputs) -> list[CellTable]:
    """Return the tables in `data` that have rows."""
    wanted = [column.name for column in columns if column.name]
    if isinstance(data, str | os.PathLike):
        amounts = [column.name for column in columns[: len(inputs.numbers)]]
        tables = [_table_in(file, str(data), wanted, amounts) for file in table_files(str(data))]
    else:
        tables = [_table_of(data)]
    return [table for table in tables if any(table.columns)]


def _table_in(file: Path, path: str, wanted: Sequence[str], amounts: Sequence[str]) -> CellTable:
    partition = partition_of(file, path)
    wanted = [name for name in wanted if key(name) not in map(key, partition)]
    form = format_of(file)
    if form == "JSON":
        table = _table_of(json_records(file))._replace(file=file)
    else:
        table = _typed_table(file, form, wanted) if form in COLUMNAR else _text_table(file, form, wanted, amounts)
    added = [name for name in partition if table.columns and key(name) not in map(key, table.names)]
    constant = [[partition[name]] * len(table.columns[0]) for name in added]
    return table._replace(names=[*added, *table.names], columns=[*constant, *table.columns])


def _typed_table(file: Path, form: str, wanted: Sequence[str]) -> CellTable:
    names: list[str] = []
    columns: list[list[Any]] = []
    for rows in columnar_chunks(file, form, chooser(wanted)):
        names = rows.schema.names
        columns = columns or [[] for _ in names]
        for name, cells, column in zip(names, columns, rows.columns, strict=True):
            try:
                cells.extend(python_cells(usable(column, name, file)))
            except OverflowError:
                raise ConfigError(f"{file}: column {name!r} has a date outside the years 1 to 9999") from None
    return CellTable(file, names, columns)


def _text_table(file: Path, form: str, wanted: Sequence[str], amounts: Sequence[str]) -> CellTable:
    layout, found = delimited(file, form, wanted, amounts)
    delimiter, names = layout.delimiter, layout.names
    usual = csv.field_size_limit(MAX_ROW_CHARS)
    try:
        rows = [row for text, line in found for row in _split(text, delimiter, len(names), file, line)]
    finally:
        csv.field_size_limit(usual)
    while rows and not any(rows[-1]):
        rows.pop()
    return CellTable(file, names, list(zip(*rows, strict=True)), delimiter)


def _split(text: str, delimiter: str, width: int, file: Path, line: int) -> Iterator[list[str | None]]:
    reader = csv.reader(io.StringIO(without_indents(text, delimiter)), delimiter=delimiter)
    for cells in reader:
        if len(cells or [""]) == width:
            yield [cell or None for cell in cells or [""]]
        elif "".join(cells).strip(" "):
            where = f"{file}:{line + reader.line_num - 1}"
            raise ConfigError(other_width(where, delimiter.join(cells), len(cells), width))


def _table_of(data: Any) -> CellTable:
    if hasattr(data, "to_dicts"):  # polars
        data = data.to_dicts()
    if hasattr(data, "columns"):  # pandas
        names = list(data.columns)
        columns = [cells.astype(object).where(cells.notna(), None).tolist() for _, cells in data.items()]
    else:
        records = [data] if isinstance(data, Mapping) else list(data)
        names = list(dict.fromkeys(name for record in records for name in record))
        columns = [[record.get(name) for record in records] for name in names]
    return CellTable(Path("data"), list(map(str, names)), columns)


def _encoded(table: CellTable, columns: Sequence[OwnColumn], inputs: Inputs) -> list[list[float]]:
    places = iter(column_indices([column.name for column in columns if column.name], table.names, table.file))
    cells = [
        _cells(table.columns[next(places)], own) if own.name else [None] * len(table.columns[0]) for own in columns
    ]
    given = list(zip(columns, cells, strict=True))
    first_date, first_category = len(inputs.numbers), len(inputs.numbers) + len(inputs.dates)
    votes = {own.name: _votes(one) for own, one in given[:first_date] if _is_text(one)}
    usual, marks = marks_of(votes, is_comma_separated=table.delimiter in ("", ","))
    found = [
        list(map(own.converted, _numbers(one, marks.get(own.name, usual), table.file, own.name)))
        for own, one in given[:first_date]
    ]
    found += [_days(one, table.file, own.name) for own, one in given[first_date:first_category]]
    for one, names in zip(cells[first_category:], inputs.categories.values(), strict=True):
        found.append(_codes(one, numbered(names), inputs.spares))
    return list(map(list, zip(*found, strict=True)))


def _cells(cells: Sequence[Any], own: OwnColumn) -> Sequence[Any]:
    """Return a column with the swarm's values. If it has any text, all its cells become text."""
    if not own.values and not _is_text(cells):
        return cells
    return [None if cell is None else own.replaced(str(cell)) for cell in cells]


def _is_text(cells: Sequence[Any]) -> bool:
    return any(isinstance(cell, str) for cell in cells)


def _codes(cells: Sequence[Any], known: Mapping[str, int], spares: int) -> list[float]:
    texts = ["" if cell is None else str(cell) for cell in cells]
    found = {text: code_of(text, known) for text in set(texts)}
    return [hashed_code(text, len(known), spares) if found[text] == UNKNOWN else found[text] for text in texts]


@functools.cache
def _pattern(pattern: str) -> re.Pattern[str]:
    """Compile a pattern of pyarrow, which has ASCII classes and one for currency signs."""
    if r"\p{Sc}" in pattern:
        signs = "".join(char for char in map(chr, range(0x20000)) if unicodedata.category(char) == "Sc")
        pattern = pattern.replace(r"\p{Sc}", f"[{signs}]")
    return re.compile(pattern, re.ASCII)


def _matching(pattern: str, cells: Sequence[str | None]) -> list[str]:
    return [cell for cell in cells if cell and _pattern(pattern).search(cell)]


def _unit(cells: Sequence[str | None]) -> str:
    found = _matching(HAS_UNIT, cells)
    unit = str(_pattern(ANY_UNIT).findall(found[0])[0]) if found else ""
    return unit if is_usual(unit, len(found), sum(cell is not None for cell in cells)) else ""


def _amounts(cells: Sequence[str | None]) -> list[str | None]:
    """Normalise spaces, digits and minus signs, and remove the column's common unit."""
    texts = [cell and unicodedata.normalize("NFKC", cell).strip().replace("\u2212", "-") for cell in cells]
    texts = [text and _pattern(ACCOUNTING).sub(r"-\1", text) for text in texts]
    texts = [text and _pattern(LIMIT).sub(r"\1", text) for text in texts]
    unit = _unit(texts)
    if is_measure(unit):
        texts = [text if text and (text.endswith(unit) or _pattern(ZERO).search(text)) else None for text in texts]
    return [text and _pattern(around_number(unit)).sub(r"\1", text) for text in texts] if unit else texts


def _votes(cells: Sequence[str | None]) -> DecimalMarkVotes:
    texts = _amounts(cells)
    votes = DecimalMarkVotes(
        *(len(_matching(pattern, texts)) for pattern in (unambiguous("."), unambiguous(","), UNCLEAR, WHOLE))
    )
    return DecimalMarkVotes(0, 0, 0, 0) if votes.mark and _matching(LIST, texts) else votes


def _numbers(cells: Sequence[Any], mark: Mark | None, file: Path, name: str) -> list[float]:
    if not _is_text(cells) and all(cell is None or hasattr(cell, "__float__") for cell in cells):
        return [math.nan if cell is None else _bounded(float(cell)) for cell in cells]
    cells = [None if cell is None else str(cell) for cell in cells]
    texts = _amounts(cells)
    if mark is None and (unclear := _matching(UNCLEAR, texts)):
        raise ConfigError(unclear_number(file, name, cells[texts.index(unclear[0])]))
    numbers = [_number(text or "", mark or ".") for text in texts]
    if wrong := _first_wrong(cells, numbers):
        raise ConfigError(no_number(file, name, wrong, _unit(cells)))
    return [math.nan if number is None else _bounded(number) for number in numbers]


def _bounded(number: float) -> float:
    return number if abs(number) <= MAX_NUMBER else math.nan


def _number(text: str, mark: Mark) -> float | None:
    if _pattern(grouped(mark)).search(text):
        text = _pattern(THOUSANDS[mark]).sub("", text)
    number = float(text.replace(mark, ".")) if _pattern(ungrouped(mark)).search(text) else math.nan
    return number if math.isfinite(number) else None


def _first_wrong(cells: Sequence[str | None], parsed: Sequence[float | None]) -> str:
    failed = (cell for cell, value in zip(cells, parsed, strict=True) if cell and value is None)
    return next((cell for cell in failed if cell.strip().lower() not in MISSING), "")


def _days(cells: Sequence[Any], file: Path, name: str) -> list[float]:
    if all(cell is None or isinstance(cell, datetime.date) for cell in cells):
        return [math.nan if cell is None else _since_1970(cell) for cell in cells]
    cells = [None if cell is None else str(cell) for cell in cells]
    texts = [(cell or "").strip() for cell in cells]
    if _matching(HAS_MONTH, texts):
        texts = [_pattern(PACKED_DATE).sub(r"\1-\2-\3", text) for text in texts]
        for number, word in enumerate(MONTHS, 1):
            texts = [_pattern(rf"(?i)\b{word}[a-z]*\.?").sub(f"m{number:02}", text, count=1) for text in texts]
    found = {order: [_day(text, form) for text in texts] for order, form in FORMS.items()}
    best = min(found, key=lambda order: found[order].count(None))
    day, month = found["day first"], found["month first"]
    differ = any(None not in pair and pair[0] != pair[1] for pair in zip(day, month, strict=True))
    agree = not differ and any(None not in pair for pair in zip(day, month, strict=True))
    if best != "year first" and day.count(None) == month.count(None) and not agree:
        raise ConfigError(unclear_date(file, name, cells[[value is None for value in day].index(False)]))
    if wrong := _first_wrong(cells, found[best]):
        raise ConfigError(no_date(file, name, wrong))
    return [math.nan if value is None else value for value in found[best]]


def _day(text: str, form: str) -> float | None:
    parts = _pattern(form).search(text)
    if parts is None:
        return None
    try:
        date = datetime.date(int(parts["year"]), int(parts["month"].strip("m-/ ")), int(parts["day"] or 1))
    except ValueError:
        return None
    half, hour = (parts["half"] or "").lower(), int(parts["hour"] or 0)
    hour = (0 if half and hour == 12 else hour) + (12 if half == "p" else 0)
    return _since_1970(date) + hour / 24 + int(parts["minute"] or 0) / (24 * 60)


def _since_1970(date: datetime.date) -> float:
    moment = date if isinstance(date, datetime.datetime) else datetime.datetime(date.year, date.month, date.day)
    return moment.replace(tzinfo=moment.tzinfo or datetime.timezone.utc).timestamp() / 86_400  # noqa: UP017
