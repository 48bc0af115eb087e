"""Removes the rows of a CSV file that are no samples: repeated headers, totals and footers. Each is logged."""

import csv
import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from peer.quoting import excerpt
from peer.readers.files import note_once
from peer.readers.formats.layout import CsvLayout

_TOTAL = re.compile(
    r"(grand |overall )?(totals?|sum|mean|average)|totale|total général|summe|gesamt(summe|ergebnis)?|insgesamt"
    r"|mittelwert|totaal|итого|合计|合計|总计",
    re.IGNORECASE,
)
_SUBTOTAL = re.compile(r'(?: Total| Ergebnis|[Ss]ub-?total|Zwischensumme)"?[,;\t|]')
_FOOTER = re.compile(
    r"\(?\d+ (rows?|records?)\b.*|(source|notes?|quelle|completion time)s?:.*"
    r"|(exported|generated|printed) (on|at|by) .*",
    re.IGNORECASE,
)
_MAX_FOOTER_LINES = 12
_MAX_SUMMARY_CHARS = 100_000
_MIN_SUMMED, _MIN_UNIQUE = 3, 50  # rows that show a sum, and rows that show that a word is no category


def only_samples(text: str, layout: CsvLayout, path: Path, line: int, *, is_first: bool, is_last: bool) -> str:
    """Empty the lines that are no samples. `text` has whole rows, and begins in the file's line `line`."""
    header = layout.header.rstrip("\n")
    if len(layout.names) < 2 or not (is_first or is_last or (header and header in text) or _has_subtotal(text)):
        return text
    lines = text.split("\n")
    found = dict.fromkeys(_headers(lines, header), "repeats the header")
    if _has_subtotal(text):
        found |= dict.fromkeys(_subtotals(lines, layout.delimiter), "is a subtotal")
    places = [place for place, row in enumerate(lines) if row.strip(f" {layout.delimiter}") and place not in found]
    for _ in range(_MAX_FOOTER_LINES if is_last else 0):
        if len(places) < 2 or not (why := _why_no_sample(lines, places[-1], places[:-1], layout, is_whole=is_first)):
            break
        found[places.pop()] = why
    if is_first and len(places) > 1 and _label(_cells_in(lines[places[0]], layout.delimiter)) is not None:
        why = _why_no_sample(lines, places[0], places[1:], layout, is_whole=is_last)
        found |= {places[0]: why} if why else {}
    for why in dict.fromkeys(found.values()):
        first, *others = (place for place in found if found[place] == why)
        more = f", as are {len(others)} more" if others else ""
        note_once(f"{path}:{line + first}: the row {excerpt(lines[first])} {why}, and is left out{more}")
    return "\n".join("" if place in found else row for place, row in enumerate(lines)) if found else text


def _has_subtotal(text: str) -> bool:
    return any(word in text for word in ("otal", "Ergebnis", "Zwischensumme")) and bool(_SUBTOTAL.search(text))


def _headers(lines: Sequence[str], header: str) -> Iterator[int]:
    """Yield the lines that equal the header, as in files that were joined with `cat`."""
    return (place for place, row in enumerate(lines) if header and row.removeprefix("\ufeff") == header)


def _cells_in(line: str, delimiter: str) -> list[str]:
    """Return the cells of a line. Empty if it is a part of a row, or too long for a summary."""
    if len(line) > _MAX_SUMMARY_CHARS or line.count('"') % 2:
        return []
    return [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])]


def _subtotals(lines: Sequence[str], delimiter: str) -> Iterator[int]:
    """Yield the lines such as "Paris Total" below "Paris", which spreadsheets insert."""
    for place in range(1, len(lines)):
        if _SUBTOTAL.search(lines[place]):
            above, cells = (_cells_in(row, delimiter) for row in lines[place - 1 : place + 1])
            words = [(top, cell) for top, cell in zip(above, cells, strict=False) if _is_word(cell)]
            if len(words) == 1:
                top, cell = words[0]
                if cell in (f"{top} Total", f"{top} Ergebnis") or (cell != top and _SUBTOTAL.fullmatch(f"{cell},")):
                    yield place


def _is_word(cell: str) -> bool:
    return any(map(str.isalpha, cell))


def _label(cells: Sequence[str]) -> int | None:
    """Return the place of a word such as "Total", if the row has no other word."""
    words = [place for place, cell in enumerate(cells) if _is_word(cell)]
    return words[0] if len(words) == 1 and _TOTAL.fullmatch(cells[words[0]].rstrip(":")) else None


def _why_no_sample(
    lines: Sequence[str], place: int, others: Sequence[int], layout: CsvLayout, *, is_whole: bool
) -> str:
    """Return why the first or last row is no sample, or "". `is_whole` means that `others` are all other rows."""
    cells, width = _cells_in(lines[place], layout.delimiter), len(layout.names)
    filled = [column for column, cell in enumerate(cells) if cell]
    if filled == [0] and (width > 2 or len(cells) == 1) and _FOOTER.fullmatch(cells[0]):
        return "is a footer"
    label = _label(cells)
    is_bare = is_whole and 0 < len(filled) < width and not any(map(_is_word, cells))
    if len(cells) != width or len(others) < _MIN_SUMMED or (label is None and not is_bare):
        return ""
    rows = [row for other in others if len(row := _cells_in(lines[other], layout.delimiter)) == width]
    are_sums = [_is_sum(cells[column], [row[column] for row in rows]) for column in filled if column != label]
    if label is None:
        return "has the totals" if len(rows) >= 3 * _MIN_SUMMED and all(are_sums) else ""
    is_unique = all(row[label].casefold() != cells[label].casefold() for row in rows)
    return "has the totals" if is_unique and (any(are_sums) or len(rows) >= _MIN_UNIQUE) else ""


def _is_sum(total: str, cells: Sequence[str]) -> bool:
    """Return whether `total` is the sum of several cells, with either decimal mark."""
    for mark in ".,":
        texts = [re.sub(rf"[^\d{mark}-]", "", cell).replace(mark, ".") for cell in (total, *cells)]
        whole, *parts = (float(text) if re.fullmatch(r"-?\d{1,18}(\.\d*)?", text) else 0.0 for text in texts)
        are_several = sum(map(bool, parts)) >= _MIN_SUMMED and whole not in parts
        if whole and are_several and math.isclose(whole, sum(parts), rel_tol=1e-4):
            return True
    return False
