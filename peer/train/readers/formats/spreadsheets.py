"""Converts a sheet of Excel or LibreOffice to CSV, so that titles, headers and totals are found as in that format."""

from __future__ import annotations

import csv
import datetime
import io
import itertools
import math
import re
import shlex
import zipfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from peer.errors import ConfigError, need
from peer.train.readers.changes import split_part
from peer.train.readers.files import DAMAGED, cause_of, note_once, seekable

MAX_SHEET_CELLS = 50_000_000  # from A1 to the last filled row and column; each takes 32 bytes or more
MAX_UNPACKED_BYTES = 1 << 31
_ROWS_AT_ONCE = 1000


def csv_chunks(rows: Iterable[Iterable[Any]]) -> Iterator[str]:
    """Yield typed rows as comma-separated text, in which no number is ambiguous."""
    rows = iter(rows)
    while some := list(itertools.islice(rows, _ROWS_AT_ONCE)):
        text = io.StringIO()
        csv.writer(text, lineterminator="\n").writerows(map(_written, row) for row in some)
        yield text.getvalue()


def _written(cell: Any) -> Any:
    if isinstance(cell, datetime.timedelta):
        cell = cell.total_seconds()
    if isinstance(cell, float):
        text = "" if math.isnan(cell) else repr(cell).removesuffix(".0")
        return f"{text}0" if text[-4:-3] == "." and text[-3:].isdecimal() and text[0] != "0" else text  # not 1234
    if isinstance(cell, str):
        return cell.replace("\r\n", "\n").replace("\r", "\n").replace("\0", "")
    return cell


def sheet_chunks(path: Path) -> Iterator[str]:
    """Yield the sheet of `book.xlsx#Sheet`, or the only sheet with a table, as CSV. Raises `ConfigError`."""
    need("python_calamine")
    from python_calamine import CalamineError, load_workbook

    file, name = split_part(path)
    if file.suffix.lower() == ".zip":  # the part is the workbook
        file, name = path, ""
    try:
        source = seekable(file)
        _check_size(source, file)
        with Path(source).open("rb") if isinstance(source, str) else source as opened:
            opened.seek(0)
            book = load_workbook(opened)  # without its name, because the ending may be wrong
        sheet = _named_sheet(book, file, name) if name else _only_table(book, file)
        if sheet.start is not None:
            yield from csv_chunks(sheet.iter_rows())
    except BaseException as error:
        is_panic = type(error).__name__ == "PanicException"  # of the library's Rust code, which exports no such class
        if not (is_panic or isinstance(error, (CalamineError, ValueError, OverflowError, *DAMAGED))):
            raise
        raise ConfigError(
            f"{file}: has a password, or is a damaged spreadsheet ({cause_of(error)}); save the table as CSV"
        ) from None


def _named_sheet(book: Any, file: Path, name: str) -> Any:
    for other in book.sheet_names:
        if other.strip().casefold() == name.strip().casefold():
            return book.get_sheet_by_name(other)
    raise ConfigError(f"{file}: has no sheet {name!r}; it has: {str(book.sheet_names)[1:-1][:300]}")


def _only_table(book: Any, file: Path) -> Any:
    """Return the only visible sheet with several rows and columns, or else the largest one."""
    from python_calamine import SheetTypeEnum, SheetVisibleEnum

    shown = (SheetTypeEnum.WorkSheet, SheetVisibleEnum.Visible)
    sheets = [book.get_sheet_by_name(one.name) for one in book.sheets_metadata if (one.typ, one.visible) == shown]
    sheets.sort(key=lambda sheet: -sheet.height * sheet.width)
    if not sheets:
        raise ConfigError(f"{file}: has no visible sheet")
    tables = [sheet for sheet in sheets if min(sheet.height, sheet.width) > 1] or sheets[:1]
    if len(tables) > 1:
        names = ", ".join(f"{sheet.name!r} ({sheet.height} rows)" for sheet in tables[:10])
        example = shlex.quote(f"{file}#{tables[0].name}")
        raise ConfigError(f"{file}: has the sheets {names}; choose one, such as --data {example}")
    if len(book.sheet_names) > 1:
        note_once(f"{file}: reads the sheet {tables[0].name!r}; name another one as {file.name}#SHEET")
    return tables[0]


def _check_size(source: Any, file: Path) -> None:
    """Raise `ConfigError` for an xlsx file beyond the limits, before the library allocates all its cells."""
    if not zipfile.is_zipfile(source):
        return
    with zipfile.ZipFile(source) as archive:
        if sum(entry.file_size for entry in archive.infolist()) > MAX_UNPACKED_BYTES:
            raise ConfigError(f"{file}: unpacks to more than the limit of 2 GiB; save the table as CSV")
        for name in archive.namelist():
            if re.fullmatch(r"xl/worksheets/[^/]+\.xml", name):
                with archive.open(name) as sheet:
                    corner, num_cells = _extent(iter(lambda: sheet.read(1 << 22), b""))
                if num_cells > MAX_SHEET_CELLS:
                    raise ConfigError(
                        f"{file}: a sheet reaches {corner}, beyond the limit of {MAX_SHEET_CELLS:,} cells; delete"
                        " stray cells, or save the table as CSV"
                    )


def _extent(chunks: Iterable[bytes]) -> tuple[str, int]:
    """Return the corner of the filled cells in the XML of a sheet, and the number of cells up to it."""
    letters, row = b"A", 1
    for chunk in chunks:
        if cells := re.findall(rb'<(?:\w+:)?c r="([A-Z]{1,7})(\d{1,10})"[^>/]*>', chunk):
            letters = max({letters, *(cell[0] for cell in cells)}, key=lambda name: (len(name), name))
            row = max(row, *map(int, {cell[1] for cell in cells}))
    column = sum((letter - 64) * 26**place for place, letter in enumerate(reversed(letters)))
    return f"{letters.decode()}{row}", column * row
