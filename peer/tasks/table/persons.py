"""Finds the facts in a founder's table that describe too few persons to appear in swarm.toml. Imports pyarrow."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path

import numpy as np
from pyarrow import Array, RecordBatch

from peer.config.column_map import category_key, code_of, numbered
from peer.config.disclosure import MIN_GROUP
from peer.readers.cells import Cells, categories
from peer.readers.tables import read_table
from peer.tasks.table.statistics import FilledCells, Persons


def person_hashes(column: Array) -> Persons:
    """Return a hash of each cell, [N], or 0 for an empty one. 17 and 17.0 are the same person."""
    different, places = categories(column)
    names = (category_key(text).encode() for text in different)
    digests = b"".join(blake2b(name, digest_size=8).digest() if name else bytes(8) for name in names)
    hashes: Persons = np.frombuffer(digests, dtype="<u8")
    return hashes[places]


def shared_names(path: str, person: str, names: Mapping[str, Sequence[str]]) -> dict[str, list[str]]:
    """Return those categories of each column in `names` that `MIN_GROUP` persons have."""
    seen: defaultdict[tuple[str, int], set[int]] = defaultdict(set)
    known = {column: numbered(given) for column, given in names.items()}
    for _, rows, persons_N in _with_persons(path, list(names), person):
        for column, cells in zip(names, rows.columns, strict=False):
            different, places_N = categories(cells)
            for place, text in enumerate(different):
                code = code_of(text, known[column])
                if code >= 0 and len(seen[column, code]) < MIN_GROUP:
                    seen[column, code].update(np.unique(persons_N[places_N == place])[:MIN_GROUP].tolist())
    return {
        column: [name for code, name in enumerate(given) if len(seen[column, code]) >= MIN_GROUP]
        for column, given in names.items()
    }


def amounts_in(path: str, person: str, column: str) -> FilledCells:
    """Return the numbers in a column, with their persons."""
    readers: dict[Path, Cells] = {}
    values, persons = [], []
    for file, rows, persons_N in _with_persons(path, [column], person):
        reader = readers.setdefault(file, Cells(file))
        reader.look(rows, [0])
        values.append(reader.parsed_numbers(rows.column(0), column).values)
        persons.append(persons_N)
    return FilledCells(np.concatenate(values), np.concatenate(persons))


def _with_persons(path: str, columns: Sequence[str], person: str) -> Iterator[tuple[Path, RecordBatch, Persons]]:
    """Yield chunks of `columns` with their file and persons. A row without a person counts as one."""
    num_read = 0
    for file, rows in read_table(path, columns, [person] if person else []):
        persons_N = np.arange(num_read, num_read + len(rows), dtype=np.uint64)
        num_read += len(rows)
        if person:
            hashes_N = person_hashes(rows.column(len(columns)))
            persons_N = np.where(hashes_N > 0, hashes_N, persons_N)
        yield file, rows, persons_N
