"""Reads a device's table in the swarm's columns.

Imports pyarrow. Shapes: N rows, K columns, D distinct values.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray
from pyarrow import Array, RecordBatch

from peer.config.column_map import (
    ABSENT,
    SAME,
    UNKNOWN,
    ColumnMap,
    OwnColumn,
    category_key,
    code_of,
    hashed_code,
    numbered,
)
from peer.quoting import MAX_EXCERPT
from peer.train.readers.cells import Cells, categories
from peer.train.readers.formats.columnar import usable
from peer.train.readers.tables import TableChunk, read_table

if TYPE_CHECKING:
    from peer.train.tasks.table.config import TableTaskConfig

MAX_SHOWN = 5
MAX_COUNTED = 10_000  # unknown categories of a column that are counted by name


def read_columns(
    path: str, columns: Sequence[OwnColumn], optional: Sequence[str] = (), amounts: Sequence[str] = ()
) -> Iterator[TableChunk]:
    """Yield the rows in `path` in pieces, with `columns` in order and the swarm's values in the cells.

    Raises `ConfigError` if a column is missing. `optional` and `amounts` are as in `read_table`.
    """
    names = [column.name for column in columns]
    for file, rows in read_table(path, [name for name in names if name], optional, amounts):
        there = (usable(cells, name, file) for cells, name in zip(rows.columns, rows.schema.names, strict=True))
        cells = [
            _replaced(next(there), column) if column.name else pyarrow.nulls(rows.num_rows, pyarrow.string())
            for column in columns
        ]
        yield TableChunk(
            file, pyarrow.RecordBatch.from_arrays([*cells, *there], [*names, *optional], metadata=rows.schema.metadata)
        )


def _replaced(cells: Array, column: OwnColumn) -> Array:
    if not column.values:
        return cells
    encoded = pc.dictionary_encode(cells.cast(pyarrow.string()))
    words = [column.replaced(cell) for cell in encoded.dictionary.to_pylist()]
    return pyarrow.array(words, pyarrow.string()).take(encoded.indices)


class RowChunk(NamedTuple):
    """Some rows. `inputs` is float32 [N, K] for `table_model.Columns`, and `targets` is int64 or float32 [N].

    `persons` has a hash of each row's person, [N], or 0 for a row without one.
    """

    inputs: NDArray[np.float32]
    targets: NDArray[Any] | None
    persons: NDArray[np.uint64] | None = None


def _person_hashes(column: Array) -> NDArray[np.uint64]:
    """Return a hash of each cell, [N], or 0 for an empty one. 17 and 17.0 are the same person."""
    different, places = categories(column)
    names = (category_key(text).encode() for text in different)
    digests = b"".join(blake2b(name, digest_size=8).digest() if name else bytes(8) for name in names)
    return np.frombuffer(digests, dtype="<u8")[places]


class TableRows:
    """Reads the rows in `path` in pieces. Each pass reads the files again.

    Raises `ConfigError`, with file and column, for invalid cells. Skipped rows and unknown categories are counted.
    """

    def __init__(
        self, schema: TableTaskConfig, path: str, columns: ColumnMap = SAME, *, with_targets: bool = True
    ) -> None:
        self._schema, self._path, self._with_targets = schema, path, with_targets
        self._numbers, self._dates, self._categories = (
            [columns.own(name, schema.missing.get(name, ())) for name in names]
            for names in (schema.numbers, schema.dates, schema.categories)
        )
        self._target = columns.own(schema.target, schema.missing.get(schema.target, ()))
        self._person = columns.own(schema.person).name if schema.person and with_targets else ""
        self._has_persons = False
        self._known = {name: numbered(given) for name, given in schema.categories.items()}
        self._num_without_target = 0
        self._others: dict[str, Counter[str]] = {}
        self._unseen: dict[str, set[int]] = {}  # the codes of listed categories that no row has

    def __iter__(self) -> Iterator[RowChunk]:
        schema = self._schema
        inputs = [*self._numbers, *self._dates, *self._categories]
        own = [*inputs, self._target] if self._with_targets else inputs
        amounts = [*range(len(self._numbers)), *(range(len(inputs), len(own)) if not schema.classes else ())]
        cells: dict[Path, Cells] = {}
        self._num_without_target = 0
        self._others = {name: Counter() for name in schema.categories}
        self._unseen = {name: set(known.values()) for name, known in self._known.items()}
        optional = [self._person] if self._person else []
        for file, rows in read_columns(self._path, own, optional, [own[place].name for place in amounts]):
            reader = cells.setdefault(file, Cells(file))
            reader.look(rows, amounts)
            if self._with_targets:
                found, is_there = self._targets(rows.column(len(inputs)), reader)
                if not is_there.all():
                    self._num_without_target += int((~is_there).sum())
                    rows, found = rows.filter(pyarrow.array(is_there)), found[is_there]
                persons = _person_hashes(rows.column(len(own))) if self._person else None
                self._has_persons |= persons is not None and bool(persons.any())
                yield RowChunk(self._inputs(rows, reader), found, persons)
            else:
                yield RowChunk(self._inputs(rows, reader), None)

    def notes(self) -> Iterator[str]:
        """Yield log lines about the skipped rows and the unknown categories of the last pass.

        A terminal shows unknown categories only if a listed one is absent, because they may be other words for it.
        """
        if self._num_without_target:
            yield f"{self._path}: {self._num_without_target} rows without {self._schema.target!r} are left out"
        if self._person and not self._has_persons:
            yield f"{self._path}: has no values in {self._person!r}, so a person's rows are not held out together"
        for name, others in self._others.items():
            if others and (self._unseen[name] or not sys.stderr.isatty()):
                shown = ", ".join(text[:MAX_EXCERPT] for text, _ in others.most_common(MAX_SHOWN) if text)
                unlisted = f"{others.total()} rows have unlisted categories, which is fine because they are learned too"
                yield f"{self._path}: column {name!r}: {unlisted}: {shown}"

    def _targets(self, column: Array, cells: Cells) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """Return the targets, and a mask of the rows that have one."""
        name, classes = self._target.name, self._schema.classes
        if not classes:
            amounts = self._target.converted(cells.numbers(name, column))
            return amounts.astype(np.float32), ~np.isnan(amounts)
        found = cells.classes(name, column, classes)
        return found, found != ABSENT

    def _inputs(self, rows: RecordBatch, cells: Cells) -> NDArray[np.float32]:
        given = iter(rows.columns)
        columns: list[NDArray[Any]] = [own.converted(cells.numbers(own.name, next(given))) for own in self._numbers]
        columns += [cells.days(own.name, next(given)) for own in self._dates]
        for name, known in self._known.items():
            written = next(given)
            different, places = categories(written)
            found_D = np.array([code_of(text, known) for text in different], dtype=np.int64)
            self._unseen[name] -= set(found_D.tolist())
            counts_D = np.bincount(places, minlength=len(different))
            for place in np.flatnonzero(found_D == UNKNOWN).tolist():
                found_D[place] = hashed_code(different[place], len(known), self._schema.spares)
                if len(self._others[name]) < MAX_COUNTED or different[place] in self._others[name]:
                    self._others[name][different[place]] += int(counts_D[place])
                else:
                    self._others[name][""] += int(counts_D[place])
            found = found_D[places]
            columns.append(found)
        inputs = np.empty((rows.num_rows, len(columns)), dtype=np.float32)
        for place, column in enumerate(columns):
            inputs[:, place] = column
        return inputs


class TextChunk(NamedTuple):
    """Some texts, with or without labels, int64 [N]."""

    texts: Any
    labels: NDArray[np.int64] | None = None

    @property
    def nbytes(self) -> int:
        return int(self.texts.nbytes) + (0 if self.labels is None else self.labels.nbytes)
