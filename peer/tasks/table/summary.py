"""Describes what was read from a table, so that a user can check it against the file. Imports pyarrow."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from peer.config.column_map import OwnColumn, numbered
from peer.readers.cells import Cells, codes
from peer.readers.meaning import unit_converter
from peer.readers.tables import LINES
from peer.tasks.table.rows import read_columns

MAX_SHOWN = 10  # classes
MAX_NAME = 40  # characters


def summary(path: str, target: OwnColumn, classes: Sequence[str]) -> str:
    """Return a line with rows, lines and the target. Without `classes`, the target is an amount."""
    num_rows, num_amounts, least, most = 0, 0, np.inf, -np.inf
    counts, known = np.zeros(len(classes), dtype=np.int64), numbered(classes)
    lines: dict[Path, int] = {}
    readers: dict[Path, Cells] = {}
    for file, rows in read_columns(path, [target], amounts=() if classes else [target.name]):
        num_rows += len(rows)
        lines[file] = int((rows.schema.metadata or {}).get(LINES, 0))
        if classes:
            found, _ = codes(rows.column(0), known)
            counts += np.bincount(found[found >= 0], minlength=len(classes))
            continue
        reader = readers.setdefault(file, Cells(file))
        reader.look(rows, [0])
        parsed = reader.parsed_numbers(rows.column(0), target.name, target.meaning.unit)
        amounts = unit_converter(target, parsed.unit, file)(parsed.values)
        num_amounts += int(np.isfinite(amounts).sum())
        least, most = np.fmin.reduce(amounts, initial=least), np.fmax.reduce(amounts, initial=most)
    in_lines = f" in {sum(lines.values()):,} lines" if lines and all(lines.values()) else ""
    read = f"read    {num_rows:,} rows{in_lines}{f' of {len(lines)} files' if len(lines) > 1 else ''}"
    kind = _classes(classes, counts.tolist()) if classes else f"an amount from {least:g} to {most:g}"
    num_without = num_rows - num_amounts - int(counts.sum())
    return f"{read}; target {target.name}, {kind}{f'; {num_without:,} rows without' if num_without else ''}"


def _classes(classes: Sequence[str], counts: Sequence[int]) -> str:
    """Return the rows of the largest classes, and the range for the others."""
    order = sorted(range(len(classes)), key=lambda place: -counts[place])
    shown = ", ".join(f"{classes[place][:MAX_NAME]} ({counts[place]:,})" for place in order[:MAX_SHOWN])
    rest = order[MAX_SHOWN:]
    more = f", and {len(rest):,} with {counts[rest[-1]]:,} to {counts[rest[0]]:,} rows" if rest else ""
    return f"{len(classes):,} classes: {shown}{more}"
