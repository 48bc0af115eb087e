"""Reads tables with the standard library alone, for the `predict.py` of an export.

The other readers parse whole columns with pyarrow, which training needs for speed. This one parses single cells, with
their patterns and messages. Both leave meanings to `meaning.py`, and codes and checks to `fit.py`.
`tests/train/readers/test_plain.py` compares the results. Formats other than CSV and JSON need their libraries.
"""

import csv
import datetime
import functools
import io
import math
import os
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from peer.config.column_map import ColumnMap, OwnColumn, key
from peer.config.spelling import other_spellings
from peer.config.units import DAYS, SECONDS, duration_s
from peer.errors import ConfigError
from peer.readers.cells import MAX_NUMBER, ROUNDING_MINUTES, no_date, no_number, unclear_date, unclear_number
from peer.readers.fit import ColumnFit, Usual, misfits_of
from peer.readers.formats.blocks import MAX_ROW_CHARS, other_width, without_indents
from peer.readers.formats.columnar import chooser, columnar_chunks, python_cells, usable
from peer.readers.formats.declared import Declared, by_name, declared_in
from peer.readers.formats.detection import COLUMNAR, delimited, format_of, partition_of, table_files
from peer.readers.formats.json_rows import json_records
from peer.readers.formats.statistics import Uses
from peer.readers.meaning import (
    LOCAL_TIME,
    Inputs,
    clock_zone,
    duration_pattern,
    offset_days,
    translator,
    unit_converter,
)
from peer.readers.numbers import (
    ACCOUNTING,
    ANY_UNIT,
    FORMS,
    HAS_MONTH,
    HAS_UNIT,
    LIMIT,
    LIST,
    MISSING,
    MONTHS,
    OFFSET,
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
from peer.readers.tables import column_indices
from peer.train.local_task import note


class CellTable(NamedTuple):
    """The cells of one file or data frame, by column. A missing cell is None."""

    file: Path
    names: list[str]
    columns: Sequence[Sequence[Any]]
    delimiter: str = ""
    declared: Mapping[str, Declared] = {}


def encoded_rows(
    data: Any, inputs: Inputs, own: ColumnMap, usual: Mapping[str, Usual] | None = None
) -> list[list[float]]:
    """Return the model's input for each row: numbers, days since 1970, then the codes of categories.

    `data` is a path, a data frame, or a list of rows as dictionaries. Raises `ConfigError` for an invalid cell.
    Columns that do not fit are named on standard error. `usual` has the sizes of the swarm's numbers.
    """
    columns = inputs.own_columns(own)
    rows: list[list[float]] = []
    all_fits: list[ColumnFit] = []
    for table in _tables(data, columns, inputs):
        fits = [ColumnFit(table.file, column, (usual or {}).get(column.meaning.name)) for column in columns]
        rows += _encoded(table, columns, inputs, fits)
        all_fits += fits
    for misfit in misfits_of(all_fits):
        note(misfit.line)
    return rows


def row_ids(data: Any, name: str, inputs: Inputs, own: ColumnMap) -> list[str]:
    """Return the column `name` as text, with one cell for each of the `encoded_rows`. Raises `ConfigError`."""
    ids: list[str] = []
    for table in _tables(data, [OwnColumn(one.name) for one in inputs.own_columns(own)] + [OwnColumn(name)], inputs):
        (place,) = column_indices([name], table.names, table.file)
        ids += map(_id_text, table.columns[place])
    return ids


def _id_text(cell: Any) -> str:
    if isinstance(cell, float) and cell.is_integer():  # SPSS and spreadsheets store all numbers as floats
        return str(int(cell))
    return "" if cell is None else str(cell)


def _tables(data: Any, columns: Sequence[OwnColumn], inputs: Inputs) -> list[CellTable]:
    """Return the tables in `data` that have rows."""
    wanted = [column.name for column in columns if column.name]
    if isinstance(data, str | os.PathLike):
        amounts = [column.name for column in columns[: len(inputs.numbers)]]
        uses = Uses(amounts, [column.name for column in columns if column.meaning.words is not None])
        tables = [_table_in(file, str(data), wanted, uses) for file in table_files(str(data))]
    else:
        tables = [_table_of(_only(data, wanted))]
    return [table for table in tables if any(table.columns)]


def _table_in(file: Path, path: str, wanted: Sequence[str], uses: Uses) -> CellTable:
    partition = partition_of(file, path)
    wanted = [name for name in wanted if key(name) not in map(key, partition)]
    form = format_of(file)
    if form == "JSON":
        table = _table_of(json_records(file))._replace(file=file)
    else:
        table = _typed_table(file, form, wanted) if form in COLUMNAR else _text_table(file, form, wanted, uses)
    added = [name for name in partition if table.columns and key(name) not in map(key, table.names)]
    constant = [[partition[name]] * len(table.columns[0]) for name in added]
    return table._replace(names=[*added, *table.names], columns=[*constant, *table.columns])


def _typed_table(file: Path, form: str, wanted: Sequence[str]) -> CellTable:
    names: list[str] = []
    columns: list[list[Any]] = []
    declared: dict[str, Declared] = {}
    for rows in columnar_chunks(file, form, chooser(wanted)):
        declared = declared_in(rows.schema.metadata)
        names = rows.schema.names
        columns = columns or [[] for _ in names]
        for name, cells, column in zip(names, columns, rows.columns, strict=True):
            try:
                cells.extend(python_cells(usable(column, name, file)))
            except OverflowError:
                raise ConfigError(f"{file}: column {name!r} has a date outside the years 1 to 9999") from None
    return CellTable(file, names, columns, declared=declared)


def _text_table(file: Path, form: str, wanted: Sequence[str], uses: Uses) -> CellTable:
    layout, found = delimited(file, form, wanted, uses)
    delimiter, names = layout.delimiter, layout.names
    usual = csv.field_size_limit(MAX_ROW_CHARS)
    try:
        rows = [row for text, line in found for row in _split(text, delimiter, len(names), file, line)]
    finally:
        csv.field_size_limit(usual)
    while rows and not any(rows[-1]):
        rows.pop()
    return CellTable(file, names, list(zip(*rows, strict=True)), delimiter, layout.declared)


def _split(text: str, delimiter: str, width: int, file: Path, line: int) -> Iterator[list[str | None]]:
    reader = csv.reader(io.StringIO(without_indents(text, delimiter)), delimiter=delimiter)
    for cells in reader:
        if len(cells or [""]) == width:
            yield [cell or None for cell in cells or [""]]
        elif "".join(cells).strip(" "):
            where = f"{file}:{line + reader.line_num - 1}"
            raise ConfigError(other_width(where, delimiter.join(cells), len(cells), width))


def _only(data: Any, wanted: Sequence[str]) -> Any:
    """Return a data frame without its unused columns, whose types may have no Python values."""
    names = list(map(str, getattr(data, "column_names", getattr(data, "columns", ()))))
    is_wanted = chooser(wanted)
    places = [place for place, name in enumerate(names) if is_wanted(name)]
    if not places or len(places) < len(set(wanted)):  # the error lists all columns
        return data
    if hasattr(data, "iloc"):
        return data.iloc[:, places]
    return data.select(places) if hasattr(data, "column_names") else data[:, places]


def _table_of(data: Any) -> CellTable:
    if hasattr(data, "to_dicts"):  # polars
        data = data.to_dicts()
    if hasattr(data, "to_pylist"):  # Arrow
        data = data.to_pylist()
    if hasattr(data, "columns"):  # pandas
        names = list(data.columns)
        columns = [_pandas_cells(cells) for _, cells in data.items()]
    else:
        records = [data] if isinstance(data, Mapping) else list(data)
        names = list(dict.fromkeys(name for record in records for name in record))
        columns = [[record.get(name) for record in records] for name in names]
    names = list(map(str, names))
    durations = [
        place for place, cells in enumerate(columns) if any(isinstance(one, datetime.timedelta) for one in cells)
    ]
    declared = by_name(names, dict.fromkeys(durations, Declared(unit=DAYS)))
    return CellTable(Path("data"), names, [list(map(_frame_cell, cells)) for cells in columns], declared=declared)


def _pandas_cells(series: Any) -> list[Any]:
    if str(series.dtype) == "float32":  # 0.1 stays 0.1, because it may be a category
        series = series.astype(str).astype(float)
    return list(series.astype(object).where(series.notna(), None))


def _frame_cell(cell: Any) -> Any:
    """Return a duration as days, and a time as text, which keeps both its clock and its offset."""
    if isinstance(cell, datetime.timedelta):
        return cell.total_seconds() / 86_400
    return str(cell) if isinstance(cell, datetime.datetime) else cell


def _encoded(
    table: CellTable, columns: Sequence[OwnColumn], inputs: Inputs, fits: Sequence[ColumnFit]
) -> list[list[float]]:
    places = iter(column_indices([column.name for column in columns if column.name], table.names, table.file))
    num_rows = len(table.columns[0])
    cells = [_cells(table, next(places), own) if own.name else [None] * num_rows for own in columns]
    given = list(zip(columns, cells, fits, strict=True))
    first_date, first_category = len(inputs.numbers), len(inputs.numbers) + len(inputs.dates)
    votes = {own.name: _votes(one) for own, one, _ in given[:first_date] if _is_text(one)}
    usual, marks = marks_of(votes, is_comma_separated=table.delimiter in ("", ","))
    found: list[Sequence[float]] = []
    for own, one, fit in given[:first_date]:
        numbers, unit = _numbers(one, marks.get(own.name, usual), table.file, own)
        unit = unit or _declared(table, own).unit
        numbers = list(map(unit_converter(own, unit, table.file), numbers))
        fit.add_numbers([number for number in numbers if not math.isnan(number)], num_rows, unit)
        factor = inputs.factors.get(own.meaning.name, 1.0)
        found.append([_bounded(number * factor) for number in numbers])
    for own, one, fit in given[first_date:first_category]:
        found.append(_times(one, table, own))
        fit.add_numbers([day for day in found[-1] if not math.isnan(day)], num_rows)
    found += [_codes(one, fit, inputs.spares) for _, one, fit in given[first_category:]]
    return list(map(list, zip(*found, strict=True)))


def _declared(table: CellTable, own: OwnColumn) -> Declared:
    spellings = other_spellings([own.name], table.names) if table.declared else {}
    return table.declared.get(key(spellings.get(own.name, own.name)), Declared())


def _cells(table: CellTable, place: int, own: OwnColumn) -> Sequence[Any]:
    """Return a column with the swarm's values. If it has any text, all its cells become text."""
    cells = table.columns[place]
    translate = translator(own, _declared(table, own).labels, table.file)
    if translate is None and not _is_text(cells):
        return cells
    return [None if cell is None else (translate or own.replaced)(str(cell)) for cell in cells]


def _is_text(cells: Sequence[Any]) -> bool:
    return any(isinstance(cell, str) for cell in cells)


def _codes(cells: Sequence[Any], fit: ColumnFit, spares: int) -> list[float]:
    texts = ["" if cell is None else str(cell) for cell in cells]
    counts = Counter(texts)
    found = dict(zip(counts, fit.add_categories(counts, spares), strict=True))
    return [found[text] for text in texts]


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


def _amounts(cells: Sequence[str | None]) -> tuple[list[str | None], str]:
    """Normalise spaces, digits and minus signs, and split off the column's common unit."""
    texts = [cell and unicodedata.normalize("NFKC", cell).strip().replace("\u2212", "-") for cell in cells]
    texts = [text and _pattern(ACCOUNTING).sub(r"-\1", text) for text in texts]
    texts = [text and _pattern(LIMIT).sub(r"\1", text) for text in texts]
    unit = _unit(texts)
    if is_measure(unit):
        texts = [text if text and (text.endswith(unit) or _pattern(ZERO).search(text)) else None for text in texts]
    return [text and _pattern(around_number(unit)).sub(r"\1", text) for text in texts] if unit else texts, unit


def _votes(cells: Sequence[str | None]) -> DecimalMarkVotes:
    texts, _ = _amounts(cells)
    votes = DecimalMarkVotes(
        *(len(_matching(pattern, texts)) for pattern in (unambiguous("."), unambiguous(","), UNCLEAR, WHOLE))
    )
    return DecimalMarkVotes(0, 0, 0, 0) if votes.mark and _matching(LIST, texts) else votes


def _numbers(cells: Sequence[Any], mark: Mark | None, file: Path, own: OwnColumn) -> tuple[list[float], str]:
    """Return the numbers, and the unit that the cells state or ""."""
    if not _is_text(cells) and all(cell is None or hasattr(cell, "__float__") for cell in cells):
        return [math.nan if cell is None else _bounded(float(cell)) for cell in cells], ""
    cells = [None if cell is None else str(cell) for cell in cells]
    texts, unit = _amounts(cells)
    if mark is None and (unclear := _matching(UNCLEAR, texts)):
        raise ConfigError(unclear_number(file, own.name, cells[texts.index(unclear[0])]))
    numbers = [_number(text or "", mark or ".") for text in texts]
    if _matching(duration_pattern(own.meaning.unit), cells):
        numbers, unit = [duration_s(cell or "") for cell in cells], SECONDS
    if wrong := _first_wrong(cells, numbers):
        raise ConfigError(no_number(file, own.name, wrong, _unit(cells)))
    return [math.nan if number is None else _bounded(number) for number in numbers], unit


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


def _times(cells: Sequence[Any], table: CellTable, own: OwnColumn) -> list[float]:
    """Return the days since 1970 in the swarm's zone."""
    zone = own.meaning.zone
    are_typed = all(cell is None or isinstance(cell, datetime.date) for cell in cells)
    if are_typed:
        days = [math.nan if cell is None else _since_1970(cell) for cell in cells]
    else:
        days = _days(cells, table.file, own.name)
    if are_typed or _declared(table, own).zone:
        clock = clock_zone(zone, _declared(table, own))
        return [_on_clock(day, clock) for day in days] if clock else days
    if zone in ("", LOCAL_TIME):
        return days
    offsets = (_pattern(OFFSET).search(str(cell)) for cell in cells)
    return [
        _on_clock(day - offset_days(one["zone"]), zone) if one else day for day, one in zip(days, offsets, strict=True)
    ]


def _on_clock(utc_days: float, zone: str) -> float:
    whole = (utc_days * 1440 + ROUNDING_MINUTES) // 1 / 1440
    return whole + offset_days(zone, whole)


def _days(cells: Sequence[Any], file: Path, name: str) -> list[float]:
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
