"""Splits the text of a CSV file into blocks of whole rows, which have only samples."""

import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from peer.errors import ConfigError
from peer.quoting import excerpt
from peer.readers.formats.layout import CsvLayout
from peer.readers.formats.other_rows import only_samples

MAX_ROW_CHARS = 1 << 26
CHARS_PER_COLUMN = 8192  # in a block; each column of each block takes some time, however few rows it has
MIN_SWALLOWED = 4  # lines


class Block(NamedTuple):
    """Whole rows, and the number of their first line."""

    text: str
    line: int


def _check_lengths(text: str, path: Path, first_line: int) -> None:
    for number, line in enumerate(text.split("\n"), first_line):
        if len(line) > MAX_ROW_CHARS:
            raise ConfigError(f"{path}:{number}: a row has more than {MAX_ROW_CHARS:,} characters, which is the limit")


def blocks(text: str, layout: CsvLayout, chunks: Iterator[str], path: Path) -> Iterator[Block]:
    """Split the rows in `text` and `chunks` into blocks. Raises `ConfigError` for a stray quote or an overlong row."""
    line = text.count("\n", 0, layout.start) + 1
    text, is_first = text[layout.start :], True
    size = usual_size = min(len(layout.names) * CHARS_PER_COLUMN, MAX_ROW_CHARS // 4)
    while True:
        parts, length = [text], len(text)
        while (chunk := next(chunks, None)) is not None:
            parts.append(chunk)
            length += len(chunk)
            if length >= size:
                break
        text, is_last = "".join(parts), chunk is None
        if is_last and not text:
            return
        if is_last and not text.endswith("\n"):
            text += "\n"
        most = len(text) if is_last else text.rfind("\n", 0, len(text) * 7 // 8) + 1  # a total needs rows above it
        head = _with_plain_quotes(text, most, layout)
        text = head + text[most:]
        end = _end_of_rows(head, layout, path, line)
        if (is_last and end < len(text)) or (not end and len(text) > MAX_ROW_CHARS * 8 // 7):
            where = f"{path}:{line + text.count(chr(10), 0, end)}"
            if end == len(head):
                raise ConfigError(f"{where}: a row has more than {MAX_ROW_CHARS:,} characters, which is the limit")
            within = "" if is_last else f" within the limit of {MAX_ROW_CHARS:,} characters"
            row = excerpt(text[end:])
            raise ConfigError(
                f"{where}: a quote begins in {row} and does not end{within}; remove it, or write it twice"
            )
        if end > MAX_ROW_CHARS:
            _check_lengths(text[:end], path, line)
        if end:
            yield Block(only_samples(text[:end], layout, path, line, is_first=is_first, is_last=is_last), line)
            line += text.count("\n", 0, end)
            text, is_first = text[end:], False
        if is_last:
            return
        size = usual_size if end else min(2 * len(text), MAX_ROW_CHARS * 8 // 7 + 1)


def _with_plain_quotes(text: str, end: int, layout: CsvLayout) -> str:
    """Return `text[:end]`. If each line of a tab-separated text is a whole row, escape the quotes that stay open."""
    if layout.delimiter != "\t" or '"' not in text or len(layout.names) < 2:
        return text[:end]
    if any(line and line.count("\t") != len(layout.names) - 1 for line in text.split("\n")[:-1]):
        return text[:end]
    open_cell = r'(?<![^\t\n]) *+"(?>[^"\t\n]++|"")*+(?=[\t\n])'
    return re.sub(open_cell, lambda cell: '"' + cell[0].replace('"', '""') + '"', text[:end])


def _end_of_rows(text: str, layout: CsvLayout, path: Path, line: int) -> int:
    """Return where the last whole row ends. Raises `ConfigError` if a quoted cell has whole rows in it."""
    if '"' not in text:
        return len(text)
    short_rows, any_row = _rows(layout.delimiter, ends="\n"), _rows(layout.delimiter, times="?")
    end = 0
    while True:
        start = _end_of(short_rows, text, end)
        end = _end_of(any_row, text, start)
        if end == start:
            return end
        if _swallows_rows(row := text[start : end - 1], layout):
            first = line + text.count("\n", 0, start)
            raise ConfigError(
                f"{path}:{first}: a quote begins in {excerpt(row)}, and takes all rows up to line"
                f" {first + row.count(chr(10))} as one cell; remove it, or write it twice"
            )


def _swallows_rows(row: str, layout: CsvLayout) -> bool:
    """Return whether a row of several lines results from two stray quotes, because each line is a row by itself."""
    lines, delimiter = row.split("\n"), layout.delimiter
    if len(layout.names) < 2 or any(line.count(delimiter) != len(layout.names) - 1 for line in lines):
        return False
    ends_within_cell = re.search(rf'\n[^"\n]*+" *+[^{re.escape(delimiter)}\n]', row.replace('""', ""))
    return bool(ends_within_cell) or (len(lines) >= MIN_SWALLOWED and f"{delimiter} " not in row and ",\n" not in row)


def _end_of(rows: re.Pattern[str], text: str, start: int = 0) -> int:
    """Return where the last whole row ends."""
    found = rows.match(text, start)
    assert found is not None, "there may be no row"
    return found.end()


@functools.cache
def _rows(delimiter: str, blanks: str = " *+", ends: str = "", times: str = "*") -> re.Pattern[str]:
    """Return the pattern of whole rows. A quote inside an unquoted cell is an ordinary character.

    `blanks` is the pattern that may precede a cell's opening quote, and a quoted cell has none of the characters
    `ends`. Repeated groups are atomic, because Python before 3.11.5 keeps the position of a failed last repetition
    otherwise.
    """
    cell = rf'(?:(?:{blanks}"[^"{ends}]*+(?>""[^"{ends}]*+)*+")|(?! *+"))[^{re.escape(delimiter)}\n]*+'
    return re.compile(rf"(?>{cell}(?>{re.escape(delimiter)}{cell})*+\n){times}+")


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
    return f"{where}: a row has {num_cells} cells, but the header has {width}: {excerpt(row)}; correct or remove it"
