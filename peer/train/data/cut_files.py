"""Finds proof that a file with one sample a line was cut, as when its writer has crashed.

A missing last line break is no proof, because RFC 4180 and JSON lines allow it. So a cut within the last cell of a
table cannot be proved.
"""

import codecs
import contextlib
import csv
import io
import json
import os
import re
from collections.abc import Iterable

from topology.text import DELIMITERS

JSON_LINES = (".jsonl", ".ndjson")
LINE_FORMATS = (".csv", ".tsv", *JSON_LINES)
TAIL_BYTES = 1 << 17  # the csv module's limit for a cell

_END = "end"  # a further line, which an open quote swallows
_NUMBER = re.compile(r"\s*[-+.\d]")


def with_whole_lines(files: Iterable[str]) -> frozenset[str]:
    """Return the files that have one sample a line and end with a line break."""
    found = set()
    for file in files:
        if file.lower().endswith(LINE_FORMATS):
            with contextlib.suppress(OSError), open(file, "rb") as opened:  # noqa: PTH123
                opened.seek(-2, os.SEEK_END)
                if opened.read().rstrip(b"\0").endswith((b"\n", b"\r")):  # UTF-16 has a zero after it
                    found.add(file)
    return frozenset(found)


def proof_of_cut(file: str) -> str:
    """Return what the last line of `file` lacks, compared with the lines above it, or ""."""
    try:
        text = _tail(file)
    except OSError:  # the reader reports it
        return ""
    above, _, last = text.rpartition("\n")
    if not above or not last.strip(" \t\x1a") or last.startswith("#"):
        return ""
    if file.lower().endswith(JSON_LINES):
        is_cut = _is_json(above.rpartition("\n")[2]) and not _is_json(last)
        return "its last line is no whole JSON value" if is_cut else ""
    proofs = [proof for delimiter in DELIMITERS if (proof := _lack_in_last_row(text, delimiter)) is not None]
    return proofs[0] if proofs and all(proofs) else ""


def _tail(file: str) -> str:
    """Return the last lines, with line feeds as line ends."""
    with open(file, "rb") as opened:  # noqa: PTH123
        mark = opened.read(2)
        start = max(0, opened.seek(0, os.SEEK_END) - TAIL_BYTES) // 2 * 2
        opened.seek(start)
        content = opened.read()
    encoding = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}.get(mark, "utf-8")
    text = re.sub(r"\r\n?", "\n", content.decode(encoding, "replace").replace("\0", ""))
    return text.partition("\n")[2] if start else text.removeprefix("\ufeff")


def _is_json(line: str) -> bool:
    try:
        json.loads(line)
    except ValueError, RecursionError:
        return False
    return True


def _lack_in_last_row(text: str, delimiter: str) -> str | None:
    """Return what the last row lacks, or "". Return None unless `delimiter` gives the other rows one width."""
    try:
        *rows, last = csv.reader(io.StringIO(f"{text}\n{_END}"), delimiter=delimiter, skipinitialspace=True)
    except csv.Error:
        return None
    has_open_quote = last != [_END]
    if not has_open_quote:
        last = rows.pop()
    widths = set(map(len, rows))
    if len(widths) != 1 or (width := widths.pop()) < 2:
        return None
    if has_open_quote:  # tab-separated text may have plain quotes
        return "" if delimiter == "\t" else "a quote in its last row does not end"
    columns = zip(rows[-1], last, strict=False)
    is_footnote = any(cell and _NUMBER.match(above) and not _NUMBER.match(cell) for above, cell in columns)
    return f"its last row has {len(last)} of {width} cells" if len(last) < width and not is_footnote else ""
