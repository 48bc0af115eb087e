"""Converts a sheet of Excel or LibreOffice to CSV, so that titles, headers and totals are found as in that format."""

import contextlib
import csv
import datetime
import io
import itertools
import math
import shlex
import zipfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from peer.config.units import FRACTION, SECONDS
from peer.errors import ConfigError, need
from peer.readers.files import DAMAGED, cause_of, note_once, seekable
from peer.readers.formats.declared import Declared
from peer.readers.formats.sheet_survey import SheetSurvey, ods_surveys, xlsx_surveys
from peer.system.file_changes import split_part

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


def sheet_chunks(path: Path) -> tuple[dict[int, Declared], Iterator[str]]:
    """Return the facts about each column by place, and the rows as CSV. Raises `ConfigError`.

    The sheet is that of `book.xlsx#Sheet`, or the only one with a table.
    """
    need("python_calamine")
    from python_calamine import load_workbook

    file, name = split_part(path)
    if file.suffix.lower() == ".zip":  # the part is the workbook
        file, name = path, ""
    with _reading(file):
        source = seekable(file)
        surveys = _surveys(source, file)
        with Path(source).open("rb") if isinstance(source, str) else source as opened:
            opened.seek(0)
            book = load_workbook(opened)  # without its name, because the ending may be wrong

        def load(title: str) -> Any:
            surveys.get(title, SheetSurvey()).check_extent(file)  # before the library allocates all its cells
            return book.get_sheet_by_name(title, load_merged_cells=False)

        sheet = load(_sheet_name(book, file, name)) if name else _only_table(book, file, load)
        if sheet.start is None:
            return {}, iter(())
        survey = surveys.get(sheet.name) or _survey_of_loaded(sheet, file)
        if survey.unsaved:
            note_once(f"{file}: formulas such as {survey.unsaved} have no saved value, and count as empty cells")
        return _units_in(sheet, survey), csv_chunks(sheet.iter_rows())


def _units_in(sheet: Any, survey: SheetSurvey) -> dict[int, Declared]:
    """Return the units of percentages and durations. Rows begin with the first column that is used."""
    first = sheet.start[1] + 1
    units = {column - first: FRACTION for column, votes in survey.percent_votes.items() if votes > 0}
    for row in sheet.iter_rows():
        if datetime.timedelta in map(type, row):
            units |= {place: SECONDS for place, cell in enumerate(row) if isinstance(cell, datetime.timedelta)}
    return {place: Declared(unit) for place, unit in units.items()}


@contextlib.contextmanager
def _reading(file: Path) -> Iterator[None]:
    """Turn the errors of a damaged workbook into `ConfigError`."""
    from python_calamine import CalamineError

    try:
        yield
    except BaseException as error:
        is_panic = type(error).__name__ == "PanicException"  # of the library's Rust code, which exports no such class
        if not (is_panic or isinstance(error, (CalamineError, ValueError, OverflowError, *DAMAGED))):
            raise
        raise ConfigError(
            f"{file}: has a password, or is a damaged spreadsheet ({cause_of(error)}); save the table as CSV"
        ) from None


def _sheet_name(book: Any, file: Path, name: str) -> str:
    for other in book.sheet_names:
        if other.strip().casefold() == name.strip().casefold():
            return str(other)
    raise ConfigError(f"{file}: has no sheet {name!r}; it has: {str(book.sheet_names)[1:-1][:300]}")


def _only_table(book: Any, file: Path, load: Callable[[str], Any]) -> Any:
    """Return the only visible sheet with several rows and columns, or else the largest one."""
    from python_calamine import SheetTypeEnum, SheetVisibleEnum

    shown = (SheetTypeEnum.WorkSheet, SheetVisibleEnum.Visible)
    sheets = [load(one.name) for one in book.sheets_metadata if (one.typ, one.visible) == shown]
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


def _surveys(source: Any, file: Path) -> dict[str, SheetSurvey]:
    """Return the survey of each sheet of an xlsx or ods file. Raises `ConfigError` for a file beyond the limits."""
    if not zipfile.is_zipfile(source):
        return {}
    with zipfile.ZipFile(source) as archive:
        if sum(entry.file_size for entry in archive.infolist()) > MAX_UNPACKED_BYTES:
            raise ConfigError(f"{file}: unpacks to more than the limit of 2 GiB; save the table as CSV")
        found = ods_surveys(archive)
        for survey in found.values():  # the library loads all sheets of this format at once
            survey.check_extent(file)
        return found or xlsx_surveys(archive)


def _survey_of_loaded(sheet: Any, file: Path) -> SheetSurvey:
    """Survey and check a sheet of a binary format, whose cells only the library can read."""
    survey = SheetSurvey()
    for number, row in enumerate(sheet.iter_rows(), 1):
        if row.count("") < len(row):
            for column in (place for place, cell in enumerate(row, sheet.start[1] + 1) if cell != ""):
                survey.add(number, column)
    survey.check_extent(file)
    return survey
