"""Reads a device's table in the swarm's columns.

Imports pyarrow. Shapes: N rows, K columns, D distinct values.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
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
    ColumnMap,
    OwnColumn,
    key,
)
from peer.quoting import MAX_EXCERPT, listed
from peer.readers.cells import MAX_NUMBER, Cells, categories
from peer.readers.fit import ColumnFit, Misfit, Usual, misfits_of
from peer.readers.formats.columnar import usable
from peer.readers.formats.declared import Declared, declared_in
from peer.readers.meaning import translator
from peer.readers.tables import TableChunk, read_table
from peer.tasks.table.persons import person_hashes

if TYPE_CHECKING:
    from peer.tasks.table.config import TableTaskConfig

MAX_SHOWN = 5
MAX_WARNINGS = 20
UNLISTED = "unlisted categories, which stay apart and are learned too"


def read_columns(
    path: str, columns: Sequence[OwnColumn], optional: Sequence[str] = (), amounts: Sequence[str] = ()
) -> Iterator[TableChunk]:
    """Yield the rows in `path` in chunks, with `columns` in order and the swarm's values in the cells.

    Raises `ConfigError` if a column is missing. `optional` and `amounts` are as in `read_table`.
    """
    names = [column.name for column in columns]
    coded = [column.name for column in columns if column.meaning.words is not None]
    for file, rows in read_table(path, [name for name in names if name], optional, amounts, coded):
        there = (usable(cells, name, file) for cells, name in zip(rows.columns, rows.schema.names, strict=True))
        declared = declared_in(rows.schema.metadata)
        cells = []
        for column in columns:
            written = next(there) if column.name else pyarrow.nulls(rows.num_rows, pyarrow.string())
            translate = translator(column, declared.get(key(column.name), Declared()).labels, file)
            cells.append(written if translate is None else _translated(written, translate))
        yield TableChunk(
            file, pyarrow.RecordBatch.from_arrays([*cells, *there], [*names, *optional], metadata=rows.schema.metadata)
        )


def _translated(cells: Array, translate: Callable[[str], str | None]) -> Array:
    encoded = pc.dictionary_encode(cells.cast(pyarrow.string()))
    words = [translate(cell) for cell in encoded.dictionary.to_pylist()]
    return pyarrow.array(words, pyarrow.string()).take(encoded.indices)


class RowChunk(NamedTuple):
    """Some rows. `inputs` is float32 [N, K] for `table_model.Columns`, and `targets` is int64 or float32 [N].

    `persons` has a hash of each row's person, [N], or 0 for a row without one.
    """

    inputs: NDArray[np.float32]
    targets: NDArray[Any] | None
    persons: NDArray[np.uint64] | None = None


class TableRows:
    """Reads the rows in `path` in chunks. Each pass reads the files again.

    Raises `ConfigError`, with file and column, for invalid cells. Skipped rows and unknown categories are counted.
    After a pass, `misfits` has the columns that do not fit. `usual` replaces the schema's sizes of numbers.
    """

    def __init__(
        self,
        schema: TableTaskConfig,
        path: str,
        columns: ColumnMap = SAME,
        *,
        with_targets: bool = True,
        usual: Mapping[str, Usual] | None = None,
    ) -> None:
        self._schema, self._path, self._with_targets = schema, path, with_targets
        self._usual = schema.usual if usual is None else usual
        self._columns = schema.inputs.own_columns(columns)
        self._target = columns.meant(schema.target_meaning)
        self._person = columns.own(schema.person).name if schema.person and with_targets else ""
        self._has_persons = False
        self._num_without_target = 0
        self._fits: dict[Path, list[ColumnFit]] = {}  # of the inputs, then of the target
        self.misfits: list[Misfit] = []

    def __iter__(self) -> Iterator[RowChunk]:
        schema, inputs = self._schema, self._columns
        own = [*inputs, self._target] if self._with_targets else inputs
        amounts = [*range(len(schema.numbers)), *(range(len(inputs), len(own)) if not schema.classes else ())]
        cells: dict[Path, Cells] = {}
        self._num_without_target = 0
        self._fits = {}
        optional = [self._person] if self._person else []
        for file, rows in read_columns(self._path, own, optional, [own[place].name for place in amounts]):
            if file not in cells:
                cells[file] = Cells(file)
                self._fits[file] = [ColumnFit(file, column, self._usual.get(column.meaning.name)) for column in own]
            reader = cells[file]
            reader.look(rows, amounts)
            if self._with_targets:
                found, is_there = self._targets(rows.column(len(inputs)), reader)
                if not is_there.all():
                    self._num_without_target += int((~is_there).sum())
                    rows, found = rows.filter(pyarrow.array(is_there)), found[is_there]
                persons = person_hashes(rows.column(len(own))) if self._person else None
                self._has_persons |= persons is not None and bool(persons.any())
                yield RowChunk(self._inputs(rows, reader), found, persons)
            else:
                yield RowChunk(self._inputs(rows, reader), None)
        self.misfits = misfits_of(fit for fits in self._fits.values() for fit in fits)

    def notes(self) -> Iterator[str]:
        """Yield log lines about the skipped rows, the misfits and the unknown categories of the last pass.

        A terminal shows unknown categories only if a listed one is absent, because they may be other words for it.
        """
        if self._num_without_target:
            yield f"{self._path}: {self._num_without_target} rows without {self._schema.target!r} are left out"
        if self._person and not self._has_persons:
            yield f"{self._path}: has no values in {self._person!r}, so a person's rows are not held out together"
        yield from (misfit.line for misfit in self.misfits[:MAX_WARNINGS])
        if len(self.misfits) > MAX_WARNINGS:
            yield f"warning {self._path}: {len(self.misfits) - MAX_WARNINGS:,} more columns do not fit"
        yield from self._category_notes()

    def _category_notes(self) -> Iterator[str]:
        """Name unknown categories in one line.

        A column that also lacks a listed category may spell it differently. It comes first, also on a terminal.
        """
        named = {misfit.column.name for misfit in self.misfits if misfit.kind in ("categories", "codes")}
        doubtful: dict[str, Counter[str]] = {}
        rare: dict[str, Counter[str]] = {}
        for own, *fits in zip(self._columns, *self._fits.values(), strict=False):
            others: Counter[str] = Counter()
            unseen = set(range(len(own.meaning.words or ())))
            for fit in fits:
                others.update(fit.unknown)
                unseen -= fit.seen
            if not others or own.name in named:
                continue
            if unseen:
                doubtful[own.meaning.name] = others
            elif not sys.stderr.isatty():
                rare[own.meaning.name] = others
        found = doubtful | rare
        if len(found) > 1:
            cells = f"{sum(others.total() for others in found.values()):,} cells in {len(found)} columns"
            examples = [f"{name!r} ({_most_common(others, 1)})" for name, others in found.items()]
            yield f"{self._path}: {cells} have {UNLISTED}: in {listed(examples)}"
        elif found:
            name, others = found.popitem()
            shown = _most_common(others, MAX_SHOWN)
            yield f"{self._path}: column {name!r}: {others.total()} rows have {UNLISTED}: {shown}"

    def _targets(self, column: Array, cells: Cells) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """Return the targets, and a mask of the rows that have one."""
        if not self._schema.classes:
            amounts = _amounts(self._target, column, cells, self._fits[cells.file][-1])
            return amounts.astype(np.float32), ~np.isnan(amounts)
        found = cells.classes(self._target.name, column, self._schema.classes)
        return found, found != ABSENT

    def _inputs(self, rows: RecordBatch, cells: Cells) -> NDArray[np.float32]:
        schema = self._schema
        inputs = np.empty((rows.num_rows, len(self._columns)), dtype=np.float32)
        given = zip(self._columns, rows.columns, self._fits[cells.file], strict=False)
        for place, (own, column, fit) in enumerate(given):
            if place < len(schema.numbers):
                inputs[:, place] = _amounts(own, column, cells, fit, schema.factors.get(own.meaning.name, 1.0))
            elif own.meaning.words is None:
                inputs[:, place] = days = cells.days(own.name, column, own.meaning.zone)
                fit.add_numbers(days[~np.isnan(days)], len(days))
            else:
                different, places = categories(column)
                counts = dict(zip(different, np.bincount(places, minlength=len(different)).tolist(), strict=True))
                inputs[:, place] = np.array(fit.add_categories(counts, schema.spares))[places]
        return inputs


def _amounts(own: OwnColumn, column: Array, cells: Cells, fit: ColumnFit, factor: float = 1.0) -> NDArray[np.float64]:
    """Return a column's numbers in the swarm's unit, times `factor`, and add them to `fit`."""
    values, _, unit = cells.amounts(own, column)
    fit.add_numbers(values[~np.isnan(values)], len(values), unit)
    return np.where(np.abs(values) <= MAX_NUMBER / factor, values, np.nan) * factor


class TextChunk(NamedTuple):
    """Some texts, with or without labels, int64 [N]."""

    texts: Any
    labels: NDArray[np.int64] | None = None

    @property
    def nbytes(self) -> int:
        return int(self.texts.nbytes) + (0 if self.labels is None else self.labels.nbytes)


def _most_common(texts: Counter[str], count: int) -> str:
    return ", ".join(text[:MAX_EXCERPT] for text, _ in texts.most_common(count) if text)
