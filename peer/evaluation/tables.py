"""Writes predictions as CSV, so that users' text stays text in a spreadsheet."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, TextIO

_BEGINS_FORMULA = ("=", "+", "-", "@", "\t", "\r", "\n", "\uff1d", "\uff0b", "\uff0d", "\uff20")
"""Characters that start a formula in a spreadsheet. The last four are their full-width forms."""

_SIGNED_NUMBER = re.compile(r"[+-]?\d+([.,]\d+)?([eE][+-]?\d+)?")
_NEEDS_QUOTES = re.compile(r'[",\r\n]')

Cells = dict[str, list[Any]]
"""Some rows of predictions, by column: `label`, `share` and those of `share_column`, or `value`, or `text`."""


def share_column(name: str) -> str:
    """Return the heading of the probability of a class."""
    return f"share {name}"


def by_column(rows: Iterable[Mapping[str, str | float]]) -> Cells:
    """Return rows with the same keys as columns."""
    listed = list(rows)
    return {name: [row[name] for row in listed] for row in listed[:1] for name in row}


def write_table(batches: Iterable[Cells], out: TextIO) -> None:
    """Write CSV with a heading. An apostrophe escapes text that a spreadsheet would run as a formula."""
    heading = None
    for cells in filter(None, batches):
        if heading is None:
            heading = list(cells)
            out.write(",".join(map(_field, heading)) + "\n")
        rows = zip(*(_fields(cells[name]) for name in heading), strict=True)
        out.write("".join([(",".join(row) or '""') + "\n" for row in rows]))  # faster than the csv module


def _fields(cells: list[Any]) -> Iterable[str]:
    return map(repr if set(map(type, cells)) == {float} else _field, cells)


@lru_cache(maxsize=4096, typed=True)
def _field(value: str | float) -> str:
    text = str(value)
    if isinstance(value, str) and text.startswith(_BEGINS_FORMULA) and not _SIGNED_NUMBER.fullmatch(text):
        text = f"'{text}"
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text
