"""Reads edge lists and other tables of text.

Edge lists come from many programs, so their separator and columns are detected. An ambiguous line is rejected with a
hint, because a wrongly parsed graph would look as plausible as the right one.
"""

import csv
import re
import unicodedata
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from topology.errors import BadParameterError

Edge = tuple[str, str]

_SEPARATORS = ("\t", ";", ",")
_BLANKS = " "
_HEADINGS = (("source", "target"), ("from", "to"))
_LIKELY_HEADINGS = (
    *(("src", "dst"), ("src", "dest"), ("fromnodeid", "tonodeid"), ("from_node", "to_node"), ("head", "tail")),
    *(("start_node", "end_node"), ("startnode", "endnode"), ("from_id", "to_id"), ("source_id", "target_id")),
    *(("origin", "destination"), ("start", "end"), ("u", "v")),
    *((f"{word}{gap}{a}", f"{word}{gap}{b}") for word in ("node", "v", "id", "name") for gap in ("", "_", " ")
      for a, b in ("12", "ab")),
)  # fmt: skip
"""These are column names unless nodes have the same names."""
_OF_PANDAS = ("0", "1")  # pandas' names for unnamed columns
_MAX_ABOVE = 20  # title lines above the heading
_SEPARATOR_LINE = re.compile(r"sep=(.)", re.IGNORECASE)  # the first line of a file for Excel
_BLANK = re.compile(r"[^\S\n\t]")  # any kind of space; names copied from web pages contain no-break spaces
_WORD = re.compile(r'"((?:[^"]|"")*)"|(\S+)')
_ARROWS = frozenset({"->", "--", "<->", "<-", "-"})
_NUMBER = re.compile(r"[+-]?(\d+([.,]\d*)?|[.,]\d+)([eE][+-]?\d+)?")
_WHOLE = re.compile(r"\d+(\.0+)?")
_QUOTED = re.compile(r'"[^"]*"')
_OPEN_QUOTE = re.compile(r'(^|[\t;, ])"')
_COMMENT = re.compile(r"\s(?P<mark>[#%])(?P<word>\S?)")
_ITEM = r"(?:-?\d+(?:\.\d+)?|'[^'\n]*')"
_TUPLE = re.compile(rf"\({_ITEM}(?:, ?{_ITEM})+\)")  # networkx names the nodes of a grid (0, 1)
_ATTRIBUTES = re.compile(r"[ \t,;]\{(?:'.*)?\}$", re.MULTILINE)  # networkx writes them behind each edge
_HIDDEN = str.maketrans(", ", "\ue000\ue001")  # characters for private use
_SHOWN = str.maketrans("\ue000\ue001", ", ")


class NumberedLine(NamedTuple):
    """A non-empty line and its number in the file."""

    number: int
    text: str


class Heading(NamedTuple):
    """The line with the column names, and the two columns that hold the ends of an edge."""

    place: int
    columns: tuple[int, int]
    width: int


def edges_in(text: str, name: str) -> list[Edge]:
    """Return the edges of an edge list in file order, including loops.

    Raises `BadParameterError`, starting with `name`, for a line that is invalid or ambiguous.
    """
    lines, separator, heading = _lines(text, name)
    if heading is not None:
        lines = lines[heading.place + 1 :]
    rows = [_cells(line, separator, name) for line in lines]
    if heading is None:
        heading = _other_heading(rows, name, lines, has_blanks=separator == _BLANKS)
        if heading is not None:
            lines, rows = lines[1:], rows[1:]
        else:
            _check_neighbours(lines, rows, name)
    columns = (0, 1)
    if heading is not None:
        has_numbering = bool(rows) and all(len(row) == heading.width + 1 for row in rows)  # as R's write.table does
        columns = (heading.columns[0] + has_numbering, heading.columns[1] + has_numbering)
    if columns == (0, 1):
        _check_numbering(rows, name)
    edges = []
    for line, row in zip(lines, rows, strict=True):
        ends = tuple(row[column] for column in columns if column < len(row))
        if len(ends) < 2 or not all(ends):
            raise BadParameterError(f"{name}, line {line.number}: expected two names of nodes, got {line.text!r:.80}")
        edges.append((ends[0], ends[1]))
    if separator == _BLANKS:
        _check_words(lines, [row[max(columns) + 1 :] for row in rows], edges, name)
    nodes = [node for edge in edges for node in edge]
    if any("." in node for node in nodes) and all(map(_WHOLE.fullmatch, nodes)):  # pandas adds .0 if a cell was empty
        edges = [(a.partition(".")[0], b.partition(".")[0]) for a, b in edges]
    return [(a.translate(_SHOWN), b.translate(_SHOWN)) for a, b in edges] if "(" in text else edges


def words_in(line: str) -> list[str]:
    """Split a line at blanks. A quoted name or a tuple such as (0, 1) is one word."""
    return [word.translate(_SHOWN) for word in _split(_with_whole_tuples(line), _BLANKS)]


def table_in(text: str, name: str, *, with_edge_lists: bool = False) -> list[list[str]]:
    """Return the cells of a table. A table with the columns source and target gives rows only `with_edge_lists`."""
    lines, separator, heading = _lines(text, name)
    if heading is not None and not with_edge_lists:
        return []
    return [[cell.translate(_SHOWN) for cell in _cells(line, separator, name)] for line in lines]


def _with_whole_tuples(text: str) -> str:
    """Hide the commas and blanks within tuples, so that they separate no cells."""
    return _TUPLE.sub(lambda found: found[0].translate(_HIDDEN), text)


def _lines(text: str, name: str) -> tuple[list[NumberedLine], str, Heading | None]:
    """Return the lines that are neither empty nor comments, their separator, and the heading if there is one."""
    plain = _with_whole_tuples(_ATTRIBUTES.sub("", _BLANK.sub(" ", unicodedata.normalize("NFC", text))))
    lines = [
        NumberedLine(number, line)
        for number, line in enumerate(plain.split("\n"), start=1)
        if line.strip(" \t;,") and line.lstrip()[0] not in "#%"
    ]
    if '"' in plain:
        _check_quotes(lines, name)
    declared = _SEPARATOR_LINE.fullmatch(lines[0].text) if lines else None
    if declared:
        lines = lines[1:]
    return lines, *_layout(lines, (declared[1],) if declared else _SEPARATORS)


def _layout(lines: Sequence[NumberedLine], separators: Sequence[str]) -> tuple[str, Heading | None]:
    """Return the first of `separators` that all lines use (otherwise blanks), and the heading if there is one."""
    for separator in separators:
        heading = _heading(lines, separator)
        below = lines if heading is None else lines[heading.place :]
        if below and all(separator in line.text for line in below) and not _are_blanks_meant(below):
            return separator, heading
    return _BLANKS, _heading(lines, _BLANKS)


def _are_blanks_meant(lines: Sequence[NumberedLine]) -> bool:
    """Return whether blanks are the real separator, as in `1 2<tab>0.5` or `1 2 0,5`."""
    return all(
        (len(words := line.text.split()) > 2 and all(map(_NUMBER.fullmatch, words))) or _is_decimal(words)
        for line in lines
    )


def _is_decimal(words: Sequence[str]) -> bool:
    return len(words) == 3 and "," in words[2] and "," not in words[0] + words[1] and bool(_NUMBER.fullmatch(words[2]))


def _heading(lines: Sequence[NumberedLine], separator: str) -> Heading | None:
    for place, line in enumerate(islice(lines, _MAX_ABOVE)):
        names = [cell.lower() for cell in _split(line.text, separator)]
        for ends in _HEADINGS:
            if names.count(ends[0]) == names.count(ends[1]) == 1:
                columns = (names.index(ends[0]), names.index(ends[1]))
                is_first = all(_is_title(above.text, separator, columns) for above in lines[:place])
                return Heading(place, columns, len(names)) if is_first else None
    return None


def _is_title(text: str, separator: str, columns: tuple[int, int]) -> bool:
    """Return whether a line above the heading is a title. With blanks as separator, it could always be an edge."""
    cells = _split(text, separator)
    return separator != _BLANKS and not all(column < len(cells) and cells[column] for column in columns)


def _check_quotes(lines: Sequence[NumberedLine], name: str) -> None:
    for line in lines:
        if _OPEN_QUOTE.search(_QUOTED.sub("x", line.text)):
            raise BadParameterError(
                f"{name}, line {line.number}: a quote begins in {line.text.strip()!r:.80} and does not end there: names"
                " have one line"
            )


def _cells(line: NumberedLine, separator: str, name: str) -> list[str]:
    """Return the cells of a line, without a trailing comment."""
    text = line.text
    if "#" in text or "%" in text:
        text = text[: _comment_at(line, separator, name)]
    if separator == _BLANKS and "," in text and not _is_decimal(text.split()):  # the file mixes separators
        separator = ","
    return _split(text, separator)


def _comment_at(line: NumberedLine, separator: str, name: str) -> int:
    """Return the start of a line's comment. A name with blanks may contain a word such as #5."""
    found = _COMMENT.search(_QUOTED.sub(lambda quoted: "x" * len(quoted[0]), line.text))
    if found is None:
        return len(line.text)
    before = _split(line.text[: found.start()], separator)
    if separator != _BLANKS and found["word"] and len(before) <= 2 and not _NUMBER.fullmatch(before[-1]):
        raise BadParameterError(
            f"{name}, line {line.number}: does a comment begin in {line.text.strip()!r:.80}? If so, put a blank behind"
            f" {found['mark']}, else put the name in quotes"
        )
    return found.start()


def _split(text: str, separator: str) -> list[str]:
    if separator == _BLANKS:
        words = [quoted.replace('""', '"').strip() or bare for quoted, bare in _WORD.findall(text)]
        return [word for word in words if word not in _ARROWS]
    if '"' not in text:
        return [cell.strip() for cell in text.split(separator)]
    return [cell.strip() for cell in next(csv.reader([text], delimiter=separator, skipinitialspace=True))]


def _other_heading(
    rows: Sequence[Sequence[str]], name: str, lines: Sequence[NumberedLine], *, has_blanks: bool
) -> Heading | None:
    """Return the first row as the heading if it has unusual column names that no node has.

    Raises `BadParameterError` if that is ambiguous.
    """
    if len(rows) < 2 or len(rows[0]) < 2:
        return None
    first, width = [cell.lower() for cell in rows[0]], len(rows[0])
    for ends in (*_LIKELY_HEADINGS, _OF_PANDAS):
        if first.count(ends[0]) != 1 or first.count(ends[1]) != 1:
            continue
        columns = first.index(ends[0]), first.index(ends[1])
        nodes = {row[column].lower() for row in rows[1:] for column in columns if column < len(row)}
        if nodes & set(ends):
            continue
        if ends != _OF_PANDAS or not all(_NUMBER.fullmatch(row[columns[0]]) for row in rows[1:] if len(row) > 1):
            return Heading(0, columns, width)
        if not has_blanks and "2" not in nodes and len(rows) > 2:
            break
    else:
        return _unusual_heading(rows, name, lines, has_blanks=has_blanks)
    raise BadParameterError(
        f"{name}, line {lines[0].number}: are 0 and 1 nodes, or names of columns? Write source,target above their edge,"
        " or instead of them"
    )


def _unusual_heading(
    rows: Sequence[Sequence[str]], name: str, lines: Sequence[NumberedLine], *, has_blanks: bool
) -> Heading | None:
    if any(map(_NUMBER.fullmatch, rows[0][:2])):
        return None
    first = rows[0][0], rows[0][1]
    if all(len(row) > 1 and _NUMBER.fullmatch(row[0]) and _NUMBER.fullmatch(row[1]) for row in rows[1:]):
        return Heading(0, (0, 1), len(rows[0]))
    if has_blanks or len(rows) < 3 or any(end in row[:2] for row in rows[1:] for end in first):
        return None
    raise BadParameterError(
        f"{name}, line {lines[0].number}: are {first[0]!r} and {first[1]!r} nodes, or names of columns? Call the"
        " columns source and target; if they are nodes, write such a line above"
    )


def _check_neighbours(lines: Sequence[NumberedLine], rows: Sequence[Sequence[str]], name: str) -> None:
    """Reject an adjacency list. Its lines differ in length and have node names after the first two cells."""
    if len(set(map(len, rows))) < 2:
        return
    nodes = {cell for row in rows for cell in row[:2]}
    behind = [cell for row in rows for cell in row[2:] if cell]
    if behind and all(cell in nodes for cell in behind):
        line = next(line for line, row in zip(lines, rows, strict=True) if len(row) > 2)
        raise BadParameterError(
            f"{name}, line {line.number}: several neighbours in {line.text.strip()!r:.80}: write an edge on each line,"
            ' or set format = "adjlist"'
        )


def _check_numbering(rows: Sequence[Sequence[str]], name: str) -> None:
    """Reject a table whose first column only numbers the rows, while the next two have nodes in common."""
    if len(rows) < 3 or any(len(row) < 3 for row in rows) or rows[2][0] not in ("2", "3"):
        return
    numbers, first, second = ([row[column] for row in rows] for column in range(3))
    counts_up = any(numbers == [str(number + base) for number in range(len(rows))] for base in (0, 1))
    if counts_up and not set(numbers) & set(first) and set(first) & set(second):
        raise BadParameterError(f"{name}: which columns have the nodes? Call them source and target in a line above")


def _check_words(
    lines: Sequence[NumberedLine], further: Sequence[Sequence[str]], edges: Sequence[Edge], name: str
) -> None:
    """Reject names that seem to contain blanks: a `further` word after the first two is a node in another line."""
    nodes = {end for edge in edges for end in edge} if any(further) else set()
    for line, words in zip(lines, further, strict=True):
        if any(word in nodes and not _NUMBER.fullmatch(word) for word in words):
            raise BadParameterError(
                f"{name}, line {line.number}: which are the two names in {line.text.strip()!r:.80}? Separate them by a"
                " tab, or put names with blanks in quotes"
            )
