"""Detects the delimiter and the header line of a CSV file.

Titles above the table are skipped. Without a header, the columns are called `column 1`, `column 2` and so on.
"""

import csv
import io
import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from peer.config.column_map import key, on_one_line
from peer.errors import ConfigError
from peer.readers.formats.declared import Declared
from peer.readers.numbers import MISSING
from topology.text import DELIMITERS

HEAD_CHARS = (1 << 16, 1 << 20, 1 << 24)
"""The lengths of the text in which the layout is detected. The next one is tried below `MIN_HEAD_LINES` lines."""

MIN_HEAD_LINES, MAX_HEAD_LINES = 4, 100

_VALUE = re.compile(r"[^\W\d_]{0,3}[^\w]*\d([\d\W]|[eE][+-]?\d)*")  # an amount or a date, perhaps with a currency
_LETTERS = re.compile(r"[^\W\d_]*")
_NUMBERED = re.compile(r"column \d+")
_YEARS = range(1800, 2101)


class CsvLayout(NamedTuple):
    """The layout of a CSV file. `start` is the offset of its first data row, and `header` is the line above."""

    delimiter: str
    names: list[str]
    start: int
    header: str = ""
    declared: Mapping[str, Declared] = {}  # by a file that was converted to CSV


class _CsvLine(NamedTuple):
    """The cells of a line, and its offsets in the text."""

    cells: list[str]
    start: int
    end: int


def layout_in(
    chunks: Iterator[str], path: Path, wanted: Collection[str] = (), delimiters: str = DELIMITERS
) -> tuple[CsvLayout, str]:
    """Detect the layout at the start of `chunks`. Return it with the text that was consumed.

    `wanted` are the expected column names. Raises `ConfigError` if there is no table.
    """
    text, is_whole = "", False
    for size in HEAD_CHARS:
        while len(text) < size and not is_whole:
            chunk = next(chunks, None)
            text, is_whole = text + (chunk or ""), chunk is None
        if text.count("\n", 0, size) >= MIN_HEAD_LINES:
            break
    head = text[:size]
    found = {one: _lines(head, one, is_whole=is_whole and len(text) <= size) for one in delimiters}
    delimiter = _delimiter(found)
    return _layout(head, delimiter, found[delimiter], path, set(map(key, wanted))), text


def _delimiter(found: Mapping[str, Sequence[_CsvLine]]) -> str:
    """Return the delimiter that gives the most regular lines, unless it is only within the cells of another one.

    The other one then also splits the line above, which is the header.
    """
    best = max(found, key=lambda candidate: _regularity(found[candidate]))
    if not _regularity(found[best]):
        return best
    width = _usual_width(found[best])
    start = next(line.start for line in found[best] if len(line.cells) == width)
    for other, lines in found.items():
        above = [line for line in lines if line.start < start]
        widths = {len(line.cells) for line in lines[len(above) - 1 :]}
        if above and len(above) < len(lines) and len(widths) == 1 and _num_filled(above[-1].cells) > 1:
            return other
    return best


def _layout(head: str, delimiter: str, lines: Sequence[_CsvLine], path: Path, wanted: set[str]) -> CsvLayout:
    if not lines:
        cause = "is empty" if not head.strip() else "has no cells"
        if len(head) == HEAD_CHARS[-1]:
            cause = f"its first line has more than {len(head):,} characters, which is the limit"
        raise ConfigError(f"{path}: {cause}")
    width = _usual_width(lines)
    for line in lines:
        if wanted and wanted <= set(map(key, line.cells)):
            return CsvLayout(delimiter, _names(line, lines, width), line.end, head[line.start : line.end])
    filled = max(_num_filled(line.cells) for line in lines if len(line.cells) == width)
    place = next(place for place, line in enumerate(lines) if len(line.cells) <= width and _is_full(line.cells, filled))
    first, below = lines[place], [line.cells for line in lines[place + 1 :]]
    if (wanted and all(map(_NUMBERED.fullmatch, wanted))) or _is_data(first.cells, below):
        return CsvLayout(delimiter, [f"column {number}" for number in range(1, width + 1)], first.start)
    return CsvLayout(delimiter, _names(first, lines, width), first.end, head[first.start : first.end])


def _names(line: _CsvLine, lines: Sequence[_CsvLine], width: int) -> list[str]:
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


def _lines(head: str, delimiter: str, *, is_whole: bool) -> list[_CsvLine]:
    """Return the first non-empty lines, without a truncated last one."""
    text = io.StringIO(head, newline="")
    found, start = [], 0
    usual = csv.field_size_limit(HEAD_CHARS[-1])  # a process-wide setting, so it is restored below
    try:
        for cells in itertools.islice(csv.reader(text, delimiter=delimiter, skipinitialspace=True), MAX_HEAD_LINES):
            end = text.tell()
            if _num_filled(cells) and (is_whole or end < len(head)):
                found.append(_CsvLine([cell.strip() for cell in cells], start, end))
            start = end
    finally:
        csv.field_size_limit(usual)
    return found


def _regularity(lines: Sequence[_CsvLine]) -> float:
    """Score how table-like the lines are: many cells, and the same number in each line."""
    if not lines:
        return 0.0
    width = _usual_width(lines)
    return (width - 1) * (sum(1 for line in lines if len(line.cells) == width) / len(lines)) ** 2


def _usual_width(lines: Sequence[_CsvLine]) -> int:
    widths = Counter(len(line.cells) for line in lines)
    return max(widths, key=lambda width: (widths[width], width))


def _num_filled(cells: Sequence[str]) -> int:
    return sum(1 for cell in cells if cell.strip())


def _is_full(cells: Sequence[str], filled: int) -> bool:
    """Return whether most cells are filled, unlike in a title. pandas leaves the name of its index column empty."""
    count = _num_filled(cells)
    return count * 2 > filled or (count == filled - 1 and not cells[0])
