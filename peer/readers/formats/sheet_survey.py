"""Finds the facts about a sheet that its reader does not give: its extent before it is loaded, and percent formats."""

import functools
import posixpath
import re
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import IO
from xml.parsers import expat

from peer.errors import ConfigError

MAX_SHEET_CELLS = 50_000_000  # from A1 to the last filled row and column; each takes 32 bytes or more
SMALL_SHEET = 500_000  # cells, which may all be empty
MAX_GAPS = 4  # a larger sheet has at most this many times the cells of its used rows and columns
MAX_PER_FILLED = 200  # and at most this many cells for each filled one
_PERCENT_FORMATS = ("9", "10")  # built into xlsx
_FILLED_CELL = re.compile(
    rb'<(?:\w+:)?c((?: [^<>]{0,200}?)??) r="([A-Z]{1,7})(\d{1,10})"([^<>/]{0,200})>(?!</)'
    rb"(<f[^<>]*(?:/>|>[^<]*</f>)(?:<v ?/>|<v></v>)?</c>)?"  # a formula without a value
)


class SheetSurvey:
    """The filled cells of a sheet. Rows and columns count from 1."""

    def __init__(self) -> None:
        self.percent_votes: Counter[int] = Counter()  # by column: its percentages less its other numbers
        self.unsaved = ""  # the first formula without a value
        self._columns: set[int] = set()
        self._num_rows = self._num_filled = 0
        self._lowest = self._rightmost = (0, 0)

    def add(self, row: int, column: int) -> None:
        """Count a filled cell. Call this row by row."""
        self._num_filled += 1
        if row > self._lowest[0]:
            self._num_rows += 1
            self._lowest = row, column
        if column not in self._columns:
            self._columns.add(column)
            if column > self._rightmost[1]:
                self._rightmost = row, column

    def check_extent(self, file: Path) -> None:
        """Raise `ConfigError` if the sheet is too large, or if a stray cell makes it far larger than its content."""
        height, width = self._lowest[0], self._rightmost[1]
        justified = min(MAX_GAPS * self._num_rows * len(self._columns), MAX_PER_FILLED * self._num_filled)
        limit = min(MAX_SHEET_CELLS, max(SMALL_SHEET, justified))
        if height * width > limit:
            is_too_high = height / self._num_rows >= width / len(self._columns)
            row, column = self._lowest if is_too_high else self._rightmost
            raise ConfigError(
                f"{file}: a sheet reaches {_letters(column)}{row}, beyond the limit of {limit:,} cells for its"
                f" {self._num_filled:,} filled ones; delete stray cells, or save the table as CSV"
            )


def _letters(column: int) -> str:
    before, last = divmod(column - 1, 26)
    return (_letters(before) if before else "") + chr(65 + last)


@functools.lru_cache(maxsize=1 << 14)
def _column_number(letters: bytes) -> int:
    return int(sum((letter - 64) * 26**place for place, letter in enumerate(reversed(letters))))


def _elements(archive: zipfile.ZipFile, name: str) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the tag and the attributes of each element in an XML file, without prefixes. Raises `ValueError`."""
    if name not in archive.namelist():
        return
    found: list[tuple[str, dict[str, str]]] = []
    parser = expat.ParserCreate()
    parser.StartElementHandler = lambda tag, attributes: found.append((tag, attributes))
    with archive.open(name) as opened:
        while chunk := opened.read(1 << 16):
            try:
                parser.Parse(chunk)
            except expat.ExpatError as error:
                raise ValueError(f"{name}: {error}") from None
            for tag, attributes in found:
                yield tag.rpartition(":")[2], {one.rpartition(":")[2]: value for one, value in attributes.items()}
            found.clear()


def xlsx_surveys(archive: zipfile.ZipFile) -> dict[str, SheetSurvey]:
    """Return the survey of each sheet by its name. Empty for another format."""
    links = {link.get("Id"): link.get("Target", "") for _, link in _elements(archive, "xl/_rels/workbook.xml.rels")}
    percent_styles = _percent_styles(archive)
    found = {}
    for tag, sheet in _elements(archive, "xl/workbook.xml"):
        part = posixpath.join("xl", links.get(sheet.get("id"), "").removeprefix("xl/")).lstrip("/")
        if tag == "sheet" and part in archive.namelist():
            with archive.open(part) as opened:
                found[sheet.get("name", "")] = _xlsx_survey(opened, percent_styles)
    return found


def _percent_styles(archive: zipfile.ZipFile) -> set[int]:
    """Return the styles that show a hundred times the number. A quoted or escaped % is only text."""
    formats = set(_PERCENT_FORMATS)
    styles: list[bool] = []
    section = ""
    for tag, attributes in _elements(archive, "xl/styles.xml"):
        if tag in ("numFmts", "cellStyleXfs", "cellXfs", "dxfs"):
            section = tag
        elif section == "numFmts" and "%" in re.sub(r'"[^"]*"|[\\_*].', "", attributes.get("formatCode", "")):
            formats.add(attributes.get("numFmtId", ""))
        elif section == "cellXfs" and tag == "xf":
            styles.append(attributes.get("numFmtId") in formats)
    return {number for number, is_percent in enumerate(styles) if is_percent}


def _xlsx_survey(sheet: IO[bytes], percent_styles: set[int]) -> SheetSurvey:
    """Survey a sheet by a pattern, which is faster than a parser."""

    @functools.lru_cache(maxsize=1000)
    def vote(attributes: bytes) -> int:
        if re.search(rb' t="[^n]', attributes):  # no number
            return 0
        style = re.search(rb' s="(\d+)"', attributes)
        return 1 if style and int(style[1]) in percent_styles else -1

    survey, rest = SheetSurvey(), b""
    while chunk := sheet.read(1 << 22):
        rows, _, rest = (rest[-(1 << 22) :] + chunk).rpartition(b"row>")
        for before, letters, row, after, unsaved in _FILLED_CELL.findall(rows):
            column = _column_number(letters)
            survey.add(int(row), column)
            if unsaved and b't="str"' not in after:  # a formula may give an empty text
                survey.unsaved = survey.unsaved or (letters + row).decode()
            elif percent_styles:
                survey.percent_votes[column] += vote(before + after)
    return survey


def ods_surveys(archive: zipfile.ZipFile) -> dict[str, SheetSurvey]:
    """Return the survey of each sheet by its name. Empty for another format. Raises `ValueError`."""
    found: dict[str, SheetSurvey] = {}
    survey = SheetSurvey()
    rows = columns = range(1, 1)
    for tag, attributes in _elements(archive, "content.xml"):
        if tag == "table":
            survey = found.setdefault(attributes.get("name", ""), SheetSurvey())
            rows = range(1, 1)
        elif tag == "table-row":
            rows = range(rows.stop, rows.stop + int(attributes.get("number-rows-repeated", 1)))
            columns = range(1, 1)
        elif tag in ("table-cell", "covered-table-cell"):
            columns = range(columns.stop, columns.stop + int(attributes.get("number-columns-repeated", 1)))
            if kind := attributes.get("value-type"):
                _add_repeated(survey, rows, columns, {"percentage": 1, "float": -1}.get(kind, 0))
    return found


def _add_repeated(survey: SheetSurvey, rows: range, columns: range, vote: int) -> None:
    if len(rows) * len(columns) > SMALL_SHEET:  # counted by its corner, so that the check rejects it
        rows, columns = rows[-1:], columns[-1:]
    for row in rows:
        for column in columns:
            survey.add(row, column)
            survey.percent_votes[column] += vote
