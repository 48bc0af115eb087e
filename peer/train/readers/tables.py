"""Reads tables from CSV, Parquet and JSON files, and detects their format from the content. Imports pyarrow.

For CSV, it also detects the delimiter and the header line. Titles above the table are skipped. Without a header, the
columns are called `column 1`, `column 2` and so on.
"""

from __future__ import annotations

import csv
import functools
import io
import itertools
import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute as pc
from pyarrow import RecordBatch
from pyarrow import csv as arrow_csv

from peer.errors import ConfigError
from peer.train.readers.column_map import key, on_one_line
from peer.train.readers.files import TABLE_SUFFIXES, files_of, lines_of, text_pieces
from peer.train.readers.numbers import MISSING

DELIMITERS = "\t;|,"
HEAD_CHARS = (1 << 16, 1 << 20, 1 << 24)
"""The lengths of the text in which the layout is detected. The next one is tried below `MIN_HEAD_LINES` lines."""

MIN_HEAD_LINES, MAX_HEAD_LINES = 4, 100

_VALUE = re.compile(r"[^\W\d_]{0,3}[^\w]*\d([\d\W]|[eE][+-]?\d)*")  # an amount or a date, perhaps with a currency
_LETTERS = re.compile(r"[^\W\d_]*")
_NUMBERED = re.compile(r"column \d+")
_YEARS = range(1800, 2101)


class Layout(NamedTuple):
    """The layout of a CSV file. `start` is the offset of its first data row."""

    delimiter: str
    names: list[str]
    start: int


class _Line(NamedTuple):
    """The cells of a line, and its offsets in the text."""

    cells: list[str]
    start: int
    end: int


def layout_in(pieces: Iterator[str], path: Path, wanted: Collection[str] = ()) -> tuple[Layout, str]:
    """Detect the layout at the start of `pieces`. Return it with the text that was consumed.

    `wanted` are the expected column names. Raises `ConfigError` if there is no table.
    """
    text, is_whole = "", False
    for size in HEAD_CHARS:
        while len(text) < size and not is_whole:
            piece = next(pieces, None)
            text, is_whole = text + (piece or ""), piece is None
        if text.count("\n", 0, size) >= MIN_HEAD_LINES:
            break
    return _layout(text[:size], path, set(map(key, wanted)), is_whole=is_whole and len(text) <= size), text


def _layout(head: str, path: Path, wanted: set[str], *, is_whole: bool) -> Layout:
    found = {delimiter: _lines(head, delimiter, is_whole=is_whole) for delimiter in DELIMITERS}
    delimiter = max(DELIMITERS, key=lambda candidate: _regularity(found[candidate]))
    lines = found[delimiter]
    if not lines:
        cause = "is empty" if not head.strip() else f"its first line has more than {len(head)} characters"
        raise ConfigError(f"{path}: {cause}")
    width = _usual_width(lines)
    for line in lines:
        if wanted and wanted <= set(map(key, line.cells)):
            return Layout(delimiter, _names(line, lines, width), line.end)
    filled = max(_num_filled(line.cells) for line in lines if len(line.cells) == width)
    place = next(place for place, line in enumerate(lines) if len(line.cells) <= width and _is_full(line.cells, filled))
    first, below = lines[place], [line.cells for line in lines[place + 1 :]]
    if (wanted and all(map(_NUMBERED.fullmatch, wanted))) or _is_data(first.cells, below):
        return Layout(delimiter, [f"column {number}" for number in range(1, width + 1)], first.start)
    return Layout(delimiter, _names(first, lines, width), first.end)


def _names(line: _Line, lines: Sequence[_Line], width: int) -> list[str]:
    """Return a name for each column. R omits the first name, and other programs omit trailing empty ones."""
    names = list(map(on_one_line, line.cells))
    missing = [""] * (width - len(names))
    rows = [other.cells for other in lines if other.start >= line.end and len(other.cells) == width]
    has_row_names = len(missing) == 1 and len({row[0] for row in rows}) == len(rows) and any(row[-1] for row in rows)
    return missing + names if has_row_names else names + missing


def _is_data(first: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Return whether the first row has values like the rows below it, and so is not a header."""
    if [cell for cell in first if cell] in ([str(n + base) for n in range(len(first))] for base in (0, 1)):
        return False  # pandas numbers the columns
    numbers, does_recur = [], False
    for place, top in enumerate(first):
        cells = [row[place] for row in below if place < len(row) and row[place].lower() not in MISSING]
        if not cells or top.lower() in MISSING:
            continue
        num_values = sum(1 for cell in cells if _VALUE.fullmatch(cell))
        currency = _LETTERS.match(top)[0]  # type: ignore[index]  # it matches every text
        is_value = bool(_VALUE.fullmatch(top)) and any(cell.startswith(currency) for cell in cells)  # `x1` is a name
        if (is_value and not num_values) or (not is_value and num_values > 0.9 * len(cells)):
            return False
        if num_values > 0.9 * len(cells):
            numbers.append((top, cells))
        else:
            does_recur |= top in cells
    return does_recur or (bool(numbers) and not _are_steps(numbers))


def _are_steps(columns: Sequence[tuple[str, Sequence[str]]]) -> bool:
    """Return whether the first cells of numeric columns rise evenly, like years or wavelengths in a header."""
    try:
        tops = [float(top) for top, _ in columns]
    except ValueError:
        return False
    steps = {round(after - before, 6) for before, after in itertools.pairwise(tops)}
    if len(steps) > 1 or min(steps, default=1) <= 0:
        return False
    are_years = all(top in _YEARS for top in tops) and not any(
        cell.isdecimal() and int(cell) in _YEARS for _, cells in columns for cell in cells
    )
    return are_years or len(tops) > 2


def _lines(head: str, delimiter: str, *, is_whole: bool) -> list[_Line]:
    """Return the first non-empty lines, without a truncated last one."""
    text = io.StringIO(head, newline="")
    found, start = [], 0
    usual = csv.field_size_limit(HEAD_CHARS[-1])  # a process-wide setting, so it is restored below
    try:
        for cells in itertools.islice(csv.reader(text, delimiter=delimiter, skipinitialspace=True), MAX_HEAD_LINES):
            end = text.tell()
            if _num_filled(cells) and (is_whole or end < len(head)):
                found.append(_Line([cell.strip() for cell in cells], start, end))
            start = end
    finally:
        csv.field_size_limit(usual)
    return found


def _regularity(lines: Sequence[_Line]) -> float:
    """Score how table-like the lines are: many cells, and the same number in each line."""
    if not lines:
        return 0.0
    width = _usual_width(lines)
    return (width - 1) * (sum(1 for line in lines if len(line.cells) == width) / len(lines)) ** 2


def _usual_width(lines: Sequence[_Line]) -> int:
    widths = Counter(len(line.cells) for line in lines)
    return max(widths, key=lambda width: (widths[width], width))


def _num_filled(cells: Sequence[str]) -> int:
    return sum(1 for cell in cells if cell.strip())


def _is_full(cells: Sequence[str], filled: int) -> bool:
    """Return whether most cells are filled, unlike in a title. pandas leaves the name of its index column empty."""
    count = _num_filled(cells)
    return count * 2 > filled or (count == filled - 1 and not cells[0])


MAX_ROW_CHARS = 1 << 26
DELIMITER = b"delimiter"  # the metadata key for the delimiter of the rows


class Block(NamedTuple):
    """Whole rows, and the number of their first line."""

    text: str
    line: int


def read_delimited(path: Path, wanted: Collection[str] = ()) -> Iterator[RecordBatch]:
    """Yield the rows of a CSV file in pieces. Every cell is text, or null if it is empty. Unnamed columns are "".

    `wanted` names identify the header line. Trailing empty rows, which spreadsheets add, are dropped. Python reads the
    file and passes whole rows to pyarrow. pyarrow's streaming reader uses a thread, which hangs a program that exits
    before the end of the file.
    """
    pieces = text_pieces(path)
    layout, text = layout_in(pieces, path, wanted)
    about = {DELIMITER: layout.delimiter}
    empty: list[RecordBatch] = []
    for block in blocks(text, layout.start, pieces, layout.delimiter, path):
        columns = _columns(block, layout.delimiter, len(layout.names), path)
        rows = pyarrow.RecordBatch.from_arrays(columns, names=layout.names, metadata=about)
        end = _end(columns)
        if end:
            yield from [*empty, rows.slice(0, end)]
            empty = []
        if end < len(rows):
            empty.append(rows.slice(end))


def place_of(path: Path, column: str, cell: str) -> str:
    """Return "file:line" of the first such cell in a column, for messages. For other formats, return the file."""
    try:
        layout, _ = layout_in(text_pieces(path), path, [column])
        place = list(map(key, layout.names)).index(key(column))
        lines = csv.reader(lines_of(text_pieces(path)), delimiter=layout.delimiter, skipinitialspace=True)
        for cells in lines:
            if len(cells) > place and cells[place].strip() == cell.strip():
                return f"{path}:{lines.line_num}"
    except (ConfigError, ValueError, csv.Error):  # not a CSV file
        pass
    return str(path)


def _end(columns: Sequence[Any]) -> int:
    """Return the number of rows up to the last non-empty one."""
    if any(len(column) and column[-1].is_valid for column in columns):
        return len(columns[0])
    filled = functools.reduce(pc.or_, [column.is_valid() for column in columns])
    places = np.flatnonzero(filled.to_numpy(zero_copy_only=False))
    return int(places[-1]) + 1 if len(places) else 0


def blocks(text: str, start: int, pieces: Iterator[str], delimiter: str, path: Path) -> Iterator[Block]:
    """Split a text into blocks of whole rows. Raises `ConfigError` for an unclosed quote."""
    rows = _rows(delimiter)
    line = text.count("\n", 0, start) + 1
    text = text[start:]
    while len(text) <= MAX_ROW_CHARS and (piece := next(pieces, None)) is not None:
        text += piece
        end = _end_of(rows, text) if '"' in text else text.rfind("\n") + 1
        if end:
            yield Block(text[:end], line)
            line += text.count("\n", 0, end)
            text = text[end:]
    if not text:
        return
    if not text.endswith("\n"):
        text += "\n"
    end = _end_of(rows, text)
    if end == len(text):
        yield Block(text, line)
        return
    where, row = f"{path}:{line + text.count(chr(10), 0, end)}", text[end : end + 60]
    raise ConfigError(f"{where}: a quote begins in {row!r} and does not end; remove it, or write it twice")


def _end_of(rows: re.Pattern[str], text: str) -> int:
    """Return where the last whole row ends."""
    found = rows.match(text)
    assert found is not None, "there may be no row"
    return found.end()


@functools.cache
def _rows(delimiter: str, blanks: str = " *+") -> re.Pattern[str]:
    """Return the pattern of whole rows. A quote inside an unquoted cell is an ordinary character.

    `blanks` is the pattern that may precede a cell's opening quote. Repeated groups are atomic, because Python before
    3.11.5 keeps the position of a failed last repetition otherwise.
    """
    cell = rf'(?:(?:{blanks}"[^"]*+(?>""[^"]*+)*+")|(?! *+"))[^{re.escape(delimiter)}\n]*+'
    return re.compile(rf"(?>{cell}(?>{re.escape(delimiter)}{cell})*+\n)*+")


@functools.cache
def _quoted(delimiter: str) -> re.Pattern[str]:
    """Return the pattern of a quoted cell with its leading spaces, which pyarrow does not accept."""
    return re.compile(rf'(?<![^{re.escape(delimiter)}\n]) *+("[^"]*+(?>""[^"]*+)*+")')


def without_indents(text: str, delimiter: str) -> str:
    """Remove the spaces before the quoted cells of whole rows."""
    if ' "' in text and _end_of(_rows(delimiter, blanks=""), text) < len(text):
        return _quoted(delimiter).sub(r"\1", text)
    return text


def other_width(where: str, row: str, num_cells: int, width: int) -> str:
    """Return the message for a row that has more or fewer cells than the table."""
    return f"{where}: a row has {num_cells} cells, but the header has {width}: {row[:60]!r}; correct or remove it"


def _columns(block: Block, delimiter: str, width: int, path: Path) -> list[Any]:
    """Return the cells of a block as text. Raises `ConfigError` for a row of another width."""
    wrong: list[Any] = []

    def on_other_width(row: Any) -> str:
        if not row.text.strip(f" {delimiter}"):
            return "skip"
        wrong.append(row)
        return "error"

    names = [str(place) for place in range(width)]
    text = without_indents(block.text, delimiter)
    content = text.encode()
    try:
        table = arrow_csv.read_csv(
            pyarrow.BufferReader(content),
            read_options=arrow_csv.ReadOptions(column_names=names, block_size=len(content) + 1, use_threads=False),
            parse_options=arrow_csv.ParseOptions(
                delimiter=delimiter,
                newlines_in_values=True,
                invalid_row_handler=on_other_width,
                ignore_empty_lines=width > 1,  # with one column, an empty line is an empty cell
            ),
            convert_options=arrow_csv.ConvertOptions(
                column_types=dict.fromkeys(names, pyarrow.string()), null_values=[""], strings_can_be_null=True
            ),
        )
    except pyarrow.ArrowInvalid as error:
        if not wrong:
            raise ConfigError(f"{path}:{block.line}: {str(error).splitlines()[0]}") from None
        row = wrong[0]
        line = block.line + text.count("\n", 0, f"\n{text}".find(f"\n{row.text}"))
        raise ConfigError(other_width(f"{path}:{line}", row.text, row.actual_columns, width)) from None
    return [column.combine_chunks() for column in table.columns]


PIECE_ROWS = 65_536


class Piece(NamedTuple):
    """Some rows of a file."""

    file: Path
    rows: RecordBatch


def read_table(path: str, columns: Sequence[str] | None = None, optional: Sequence[str] = ()) -> Iterator[Piece]:
    """Yield the rows of one or several files in pieces, with all columns or only `columns`.

    Columns are matched by name, in any case and order. Empty rows are kept, except at the end. Raises `ConfigError` if
    a column is missing. The `optional` columns follow the others, and are empty in a file that lacks them.
    """
    for file in files_of(path, TABLE_SUFFIXES):
        for rows in _pieces(file, columns, optional):
            yield Piece(file, rows if columns is None else _chosen(rows, columns, optional, file))


def format_of(file: Path) -> Literal["parquet", "json", "csv"]:
    """Detect the format of a table. Raises `ConfigError` if the file cannot be read."""
    try:
        with file.open("rb") as opened:
            head = opened.peek(4)[:4]
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read: {error.strerror}") from None
    if head == b"PAR1":
        return "parquet"
    if head[:1] in (b"{", b"[") or file.name.lower().removesuffix(".gz").endswith((".jsonl", ".ndjson", ".json")):
        return "json"
    return "csv"


def _pieces(file: Path, columns: Sequence[str] | None, optional: Sequence[str]) -> Iterator[RecordBatch]:
    form = format_of(file)
    if form == "parquet":
        return _read_parquet(file, columns and [*columns, *optional])
    return _read_json(file) if form == "json" else read_delimited(file, columns or ())


def _chosen(batch: RecordBatch, columns: Sequence[str], optional: Sequence[str], file: Path) -> RecordBatch:
    """Return the requested columns, in the requested order and spelling."""
    chosen = [batch.column(place) for place in places_of(columns, batch.schema.names, file)]
    for name in optional:
        same = (
            cells for other, cells in zip(batch.schema.names, batch.columns, strict=True) if key(other) == key(name)
        )
        chosen.append(next(same, pyarrow.nulls(len(batch), pyarrow.string())))
    return pyarrow.RecordBatch.from_arrays(chosen, names=[*columns, *optional], metadata=batch.schema.metadata)


def places_of(columns: Sequence[str], names: Sequence[str], file: Path) -> list[int]:
    """Return the index of each of `columns` in a table's `names`. Raises `ConfigError` unless there is exactly one."""
    found: dict[str, list[int]] = {}
    for place, name in enumerate(names):
        found.setdefault(key(name), []).append(place)
    places = []
    for name in columns:
        same = found.get(key(name), [])
        if len(same) > 1 and name in names:
            same = [place for place in same if names[place] == name]
        if not same:
            there = ", ".join(name for name in names if name)
            raise ConfigError(f"{file}: has no column {name!r}; it has: {there[:300]}")
        if len(same) > 1:
            raise ConfigError(f"{file}: has {len(same)} columns {name!r}: rename or remove all but one")
        places.append(same[0])
    return places


def _read_parquet(file: Path, columns: Sequence[str] | None) -> Iterator[RecordBatch]:
    from pyarrow import parquet

    try:
        with parquet.ParquetFile(file) as opened:
            wanted = None
            if columns is not None:
                keys = set(map(key, columns))
                wanted = [name for name in opened.schema_arrow.names if key(name) in keys]
            yield from opened.iter_batches(PIECE_ROWS, columns=wanted)
    except pyarrow.ArrowException as error:
        raise ConfigError(f"{file}: cannot be read as Parquet: {str(error).splitlines()[0]}") from None


def _read_json(file: Path) -> Iterator[RecordBatch]:
    """Yield JSON lines, or a JSON list of objects, as rows. Every value is text, or null if it is missing."""
    names: dict[str, None] = {}
    records = json_records(file)
    while piece := list(itertools.islice(records, PIECE_ROWS)):
        for record in piece:
            names.update(dict.fromkeys(record))
        columns = [pyarrow.array([json_cell(record.get(name)) for record in piece], pyarrow.string()) for name in names]
        yield pyarrow.record_batch(columns, names=list(names))


def json_records(file: Path) -> Iterator[Mapping[str, Any]]:
    """Yield the objects in a file with JSON lines or a JSON list. Raises `ConfigError` for other content."""
    text = text_pieces(file)
    first = next(text, "")
    if first.lstrip().startswith("["):
        yield from (_record(entry, file, 1) for entry in _parsed(first + "".join(text), file, 1))
        return
    for number, line in enumerate(lines_of(itertools.chain([first], text)), 1):
        if line.strip():
            yield _record(_parsed(line, file, number), file, number)


def _parsed(text: str, file: Path, line: int) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        where = line + getattr(error, "lineno", 1) - 1
        raise ConfigError(f"{file}: line {where} is not valid JSON: {text.strip()[:60]!r}") from None


def _record(entry: Any, file: Path, line: int) -> Mapping[str, Any]:
    if not isinstance(entry, dict):
        raise ConfigError(f'{file}: line {line}: expected an object such as {{"text": ...}}, got {str(entry)[:60]!r}')
    return entry


def json_cell(value: Any) -> str | None:
    """Return a JSON value as text, or None if it is missing."""
    if value is None or isinstance(value, str):
        return value or None
    return json.dumps(value, ensure_ascii=False)
