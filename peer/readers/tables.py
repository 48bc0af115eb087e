"""Reads tables of all formats in chunks, and chooses their columns by name. Imports pyarrow."""

import csv
import functools
import io
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute as pc
from pyarrow import RecordBatch
from pyarrow import csv as arrow_csv

from peer.config.column_map import distinct, key
from peer.config.spelling import other_spellings
from peer.errors import ConfigError
from peer.readers.formats.blocks import MAX_ROW_CHARS, Block, other_width, without_indents
from peer.readers.formats.columnar import CHUNK_CELLS, CHUNK_ROWS, chooser, columnar_chunks
from peer.readers.formats.declared import as_metadata, declared_in
from peer.readers.formats.detection import COLUMNAR, delimited, format_of, partition_of, table_files
from peer.readers.formats.json_rows import json_records
from peer.readers.formats.statistics import Uses

MAX_COLUMNS = 50_000
DELIMITER, LINES = b"delimiter", b"lines"  # keys of a chunk's metadata; the lines of a CSV file are counted so far


class TableChunk(NamedTuple):
    """Some rows of a file."""

    file: Path
    rows: RecordBatch


def read_table(
    path: str,
    columns: Sequence[str] | None = None,
    optional: Sequence[str] = (),
    amounts: Collection[str] = (),
    coded: Collection[str] = (),
) -> Iterator[TableChunk]:
    """Yield the rows of one or several files in chunks, with all columns or only `columns`.

    Columns are matched by name, in any case, spelling and order. Empty rows are kept, except at the end. Raises
    `ConfigError` if a column is missing. The `optional` columns follow the others, and are empty in a file that lacks
    them. `amounts` and `coded` are as in `Uses`. The metadata of each chunk has the facts that its file declares.
    """
    for file in table_files(path):
        partition = partition_of(file, path)
        wanted = None if columns is None else [name for name in columns if key(name) not in map(key, partition)]
        header: list[str] | None = None
        for chunk in _chunks(file, wanted, optional, Uses(amounts, coded)):
            _check_cells(chunk, file)
            rows = _with_partition(chunk, partition)
            if header != rows.schema.names:
                header = rows.schema.names
                names, places = _choice(header, columns, optional, file)
                spellings = other_spellings(columns or (), header)
            cells = [pyarrow.nulls(len(rows), pyarrow.string()) if at is None else rows.column(at) for at in places]
            metadata = _with_facts_of(spellings, rows.schema.metadata)
            yield TableChunk(file, pyarrow.RecordBatch.from_arrays(cells, names=names, metadata=metadata))


def _with_facts_of(spellings: Mapping[str, str], metadata: Any) -> Any:
    """Give the facts that a file declares about its columns also to the names that the caller has for them."""
    if not spellings or not (facts := declared_in(metadata)):
        return metadata
    facts |= {key(name): facts[key(own)] for name, own in spellings.items() if key(own) in facts}
    return metadata | as_metadata(facts)


def _chunks(file: Path, columns: Sequence[str] | None, optional: Sequence[str], uses: Uses) -> Iterator[RecordBatch]:
    form = format_of(file)
    if form in COLUMNAR:
        return columnar_chunks(file, form, (lambda _: True) if columns is None else chooser([*columns, *optional]))
    return _read_json(file) if form == "JSON" else _read_delimited(file, form, columns or (), uses)


def _with_partition(rows: RecordBatch, partition: dict[str, str | None]) -> RecordBatch:
    """Put the columns of the folders' names first, so that the file's last column stays the last."""
    for name, value in reversed(partition.items()):
        if key(name) not in map(key, rows.schema.names):
            rows = rows.add_column(0, name, pyarrow.repeat(pyarrow.scalar(value, pyarrow.string()), len(rows)))
    return rows


def _choice(
    header: Sequence[str], columns: Sequence[str] | None, optional: Sequence[str], file: Path
) -> tuple[list[str], Sequence[int | None]]:
    """Return the names of the chosen columns, and their places in `header`."""
    _check_width(len(header), file)
    if columns is None:
        return distinct(header), range(len(header))
    found = {key(name): place for place, name in enumerate(distinct(header))}
    return [*columns, *optional], [*column_indices(columns, header, file), *(found.get(key(name)) for name in optional)]


def _check_width(num_columns: int, file: Path) -> None:
    if num_columns > MAX_COLUMNS:
        raise ConfigError(f"{file}: has {num_columns:,} columns, beyond the limit of {MAX_COLUMNS:,}")


def _check_cells(rows: RecordBatch, file: Path) -> None:
    if rows.get_total_buffer_size() <= MAX_ROW_CHARS:
        return
    for name, column in zip(rows.schema.names, rows.columns, strict=True):
        cells = column.dictionary if pyarrow.types.is_dictionary(column.type) else column
        if pyarrow.types.is_string(cells.type) and (pc.max(pc.utf8_length(cells)).as_py() or 0) > MAX_ROW_CHARS:
            raise ConfigError(
                f"{file}: a cell of {name!r} has more than {MAX_ROW_CHARS:,} characters, which is the limit"
            )


def column_indices(columns: Sequence[str], names: Sequence[str], file: Path) -> list[int]:
    """Return the index of each of `columns` in a table's `names`. Raises `ConfigError` unless there is exactly one."""
    found: dict[str, list[int]] = {}
    for place, name in enumerate(names):
        found.setdefault(key(name), []).append(place)
    for place, name in enumerate(distinct(names)):
        found.setdefault(key(name), [place])
    spellings = other_spellings(columns, names)
    places = []
    for name in columns:
        same = found.get(key(spellings.get(name, name)), [])
        if len(same) > 1 and name in names:
            same = [place for place in same if names[place] == name]
        if not same:
            there = ", ".join(name for name in distinct(names) if name)
            raise ConfigError(f"{file}: has no column {name!r}; it has: {there[:300]}")
        if len(same) > 1:
            raise ConfigError(f"{file}: has {len(same)} columns {name!r}: rename or remove all but one")
        places.append(same[0])
    return places


def _read_json(file: Path) -> Iterator[RecordBatch]:
    """Yield JSON objects as rows. Every value is text, or null if it is missing."""
    names: dict[str, None] = {}
    records = json_records(file)
    while True:
        chunk = []
        for record in itertools.islice(records, CHUNK_ROWS):
            chunk.append(record)
            names.update(dict.fromkeys(record))
            _check_width(len(names), file)
            if len(chunk) * len(names) > CHUNK_CELLS:
                break
        if not chunk:
            return
        columns = [pyarrow.array([record.get(name) for record in chunk], pyarrow.string()) for name in names]
        yield pyarrow.record_batch(columns, names=list(names))


def _read_delimited(file: Path, form: str, wanted: Collection[str], uses: Uses) -> Iterator[RecordBatch]:
    """Yield the rows of a CSV file in chunks. Every cell is text, or null if it is empty. Unnamed columns are "".

    Trailing empty rows, which spreadsheets add, are dropped. Python reads the file and passes whole rows to pyarrow.
    pyarrow's streaming reader uses a thread, which hangs a program that exits before the end of the file.
    """
    layout, found = delimited(file, form, wanted, uses)
    _check_width(len(layout.names), file)
    empty: list[RecordBatch] = []
    for block in found:
        about = {DELIMITER: layout.delimiter, **as_metadata(layout.declared)}
        if form == "CSV":
            about[LINES] = str(block.line - 1 + block.text.count("\n"))
        columns = _columns(block, layout.delimiter, len(layout.names), file)
        rows = pyarrow.RecordBatch.from_arrays(columns, names=layout.names, metadata=about)
        end = _end(columns)
        if end:
            yield from [*empty, rows.slice(0, end)]
            empty = []
        if end < len(rows):
            empty.append(rows.slice(end))


def cell_location(file: Path, column: str, cell: str) -> str:
    """Return "file:line" of the first such cell in a column, for messages. Without lines, return the file."""
    try:
        if (form := format_of(file)) in ("CSV", "spreadsheet"):
            layout, found = delimited(file, form, [column])
            (place,) = column_indices([column], layout.names, file)
            for text, line in found:
                rows = csv.reader(io.StringIO(text), delimiter=layout.delimiter, skipinitialspace=True)
                if any(len(cells) > place and cells[place].strip() == cell.strip() for cells in rows):
                    return f"{file}:{line + rows.line_num - 1}"
    except ConfigError, csv.Error:  # a data frame, or a very long cell
        pass
    return str(file)


def _end(columns: Sequence[Any]) -> int:
    """Return the number of rows up to the last non-empty one."""
    if any(len(column) and column[-1].is_valid for column in columns):
        return len(columns[0])
    filled = functools.reduce(pc.or_, [column.is_valid() for column in columns])
    places = np.flatnonzero(filled.to_numpy(zero_copy_only=False))
    return int(places[-1]) + 1 if len(places) else 0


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
