"""Reads Parquet and Feather files, and reduces their many types to numbers, times, truth values and texts.

pyarrow is imported only when it is needed, because an exported program contains these functions.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from peer.config.column_map import key
from peer.config.spelling import spelling_key
from peer.config.units import SECONDS
from peer.errors import ConfigError, need
from peer.readers.files import cause_of, seekable
from peer.readers.formats.declared import Declared, as_metadata, by_name, declared_in

if TYPE_CHECKING:
    from pyarrow import Array, RecordBatch

CHUNK_ROWS = 65_536
CHUNK_CELLS = 1 << 22
_PER_SECOND = {"s": 1, "ms": 1e3, "us": 1e6, "ns": 1e9}


def chooser(names: Iterable[str]) -> Callable[[str], bool]:
    """Return a test for the columns `names`, in any spelling. The name `dose (2)` needs all columns `dose`."""
    wanted = [one for name in names for one in (name, name.rpartition(" (")[0])]
    keys, spellings = set(map(key, wanted)), set(map(spelling_key, wanted))
    return functools.cache(lambda name: key(name) in keys or spelling_key(name) in spellings)


def columnar_chunks(file: Path, form: str, is_wanted: Callable[[str], bool]) -> Iterator[RecordBatch]:
    """Yield the rows of a file in chunks. A column that is not wanted is empty. Raises `ConfigError`."""
    need("pyarrow")
    import pyarrow

    try:
        for names, rows in (_parquet if form == "Parquet" else _feather)(seekable(file), is_wanted):
            read = iter(rows.columns)
            columns = [next(read) if is_wanted(name) else pyarrow.nulls(len(rows)) for name in names]
            facts = {place: one for place, column in enumerate(columns) if any(one := _declared_by(column.type))}
            metadata = as_metadata(by_name(names, facts) | declared_in(rows.schema.metadata))
            columns = [_simple(one) if is_wanted(name) else one for name, one in zip(names, columns, strict=True)]
            yield pyarrow.RecordBatch.from_arrays(columns, names=names, metadata=metadata)
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        raise ConfigError(f"{file}: cannot be read as {form}: {cause_of(error)}") from None


def _declared_by(kind: Any) -> Declared:
    """Return the facts about a type that `_simple` removes."""
    from pyarrow import types

    if types.is_dictionary(kind) or types.is_run_end_encoded(kind):
        return _declared_by(kind.value_type)
    if types.is_timestamp(kind):
        return Declared(zone=kind.tz or "")
    return Declared(unit=SECONDS if types.is_duration(kind) else "")


def _chunk_rows(num_columns: int) -> int:
    return min(CHUNK_ROWS, max(1000, CHUNK_CELLS // max(1, num_columns)))


def _parquet(source: Any, is_wanted: Callable[[str], bool]) -> Iterator[tuple[list[str], RecordBatch]]:
    from pyarrow import parquet

    with parquet.ParquetFile(source) as opened:
        names = opened.schema_arrow.names
        places = [place for place, name in enumerate(names) if is_wanted(name)]
        are_plain = len(set(names)) == len(names) and not any("." in name for name in names)  # a point selects a part
        wanted = [names[place] for place in places] if are_plain else None
        for rows in opened.iter_batches(_chunk_rows(len(places)), columns=wanted, use_threads=False):
            yield names, rows if are_plain else rows.select(places)


def _feather(source: Any, is_wanted: Callable[[str], bool]) -> Iterator[tuple[list[str], RecordBatch]]:
    """Read Feather, or Arrow's format for streams."""
    import pyarrow
    from pyarrow import feather, ipc

    with pyarrow.memory_map(source) if isinstance(source, str) else pyarrow.BufferReader(source.read()) as opened:
        head = opened.read_at(4, 0)
        if head == b"ARRO":
            reader = ipc.open_file(opened)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            batches = feather.read_table(opened).to_batches() if head == b"FEA1" else ipc.open_stream(opened)
        for batch in batches:
            batch.validate(full=True)
            names = batch.schema.names
            rows = batch.select([place for place, name in enumerate(names) if is_wanted(name)])
            size = _chunk_rows(rows.num_columns)
            yield from ((names, rows.slice(begin, size)) for begin in range(0, len(rows), size))


def _simple(column: Array) -> Array:
    """Return a column in the simplest type that has its values. Nested columns and raw bytes stay as they are."""
    import pyarrow
    import pyarrow.compute as pc
    from pyarrow import types

    kind = column.type
    if isinstance(kind, pyarrow.BaseExtensionType):
        return _simple(column.storage)
    if types.is_run_end_encoded(kind):
        return _simple(pc.run_end_decode(column))
    if types.is_dictionary(kind):  # a factor of R, or a categorical of pandas
        values = _simple(column.dictionary)
        if why_unusable(values) or types.is_temporal(values.type):
            return values.take(column.indices)
        return pyarrow.DictionaryArray.from_arrays(column.indices, values.cast(pyarrow.string()))
    if types.is_timestamp(kind):  # in UTC; the name of a zone may be unknown here
        return column.view(pyarrow.timestamp(kind.unit)).cast(pyarrow.timestamp("us"), safe=False)
    if types.is_duration(kind):
        return pc.divide(column.view(pyarrow.int64()).cast(pyarrow.float64(), safe=False), _PER_SECOND[kind.unit])
    if types.is_time(kind):
        return pc.replace_substring_regex(column.cast(pyarrow.string()), r"\.0+$", "")
    if types.is_float16(kind):
        return column.cast(pyarrow.float32())
    if types.is_null(kind) or "string" in str(kind).partition("<")[0] or "binary" in str(kind).partition("<")[0]:
        with contextlib.suppress(pyarrow.ArrowInvalid):  # older programs store texts as bytes
            return column.cast(pyarrow.binary()).cast(pyarrow.string())
        return column.cast(pyarrow.binary())
    return column


def why_unusable(column: Array) -> str:
    """Return why the cells of a column cannot be used, or ""."""
    from pyarrow import types

    if types.is_nested(column.type):
        return "has lists in its cells" if "list" in str(column.type).partition("<")[0] else "has nested values"
    if types.is_binary(column.type):
        return "has raw bytes"
    return "has intervals of months and days" if types.is_interval(column.type) else ""


def usable(column: Array, name: str, file: Path) -> Array:
    """Return a column that the swarm needs. Raises `ConfigError` if its cells cannot be used."""
    if fault := why_unusable(column):
        raise ConfigError(f"{file}: column {name!r} {fault}; store a number, a date or a text in each cell")
    return column


def python_cells(column: Array) -> list[Any]:
    """Return the cells as Python values. 0.1 in single precision stays 0.1, because it may be a category."""
    import pyarrow

    if pyarrow.types.is_float32(column.type):
        column = column.cast(pyarrow.string()).cast(pyarrow.float64())
    cells: list[Any] = column.to_pylist()
    return cells
