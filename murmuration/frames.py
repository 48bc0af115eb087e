"""Turns data frames into the files that devices read, and results into data frames. Imports pandas and pyarrow late."""

import contextlib
import datetime
import hashlib
import importlib.util
import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard

import msgspec

from peer.config.units import DAYS
from peer.errors import ConfigError, need
from peer.evaluation.tables import Cells
from peer.readers.formats.declared import Declared, as_metadata, by_name
from peer.system.atomic import atomic_write

if TYPE_CHECKING:
    from numpy.typing import ArrayLike
    from pandas import DataFrame


class ArrowStream(Protocol):
    """A table of polars, Arrow or another library with Arrow's interface."""

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any: ...


TYPED_TASKS = ("table", "text")
"""These tasks get a data frame as Parquet. Others get CSV, because a team's code opens the file itself."""

SEARCHED_CELLS = 1 << 21  # at a time, for rows that are no samples

type Data = DataFrame | ArrowStream | str | os.PathLike[str]


def is_path(data: object) -> TypeGuard[str | os.PathLike[str]]:
    """Return whether `data` names a file, a folder or a pattern."""
    return isinstance(data, str | os.PathLike)


@contextlib.contextmanager
def saved_in(folder: Path, data: Data | None, task: str = "table") -> Iterator[str | None]:
    """Yield the path of `data`. A data frame is saved in `folder`, and removed again if the block fails.

    The file is named by its content, so it never replaces other data.
    """
    if data is None or is_path(data):
        yield None if data is None else os.fspath(data)
        return
    content, suffix = _content_of(data, task)
    path = folder / f"data-{hashlib.sha256(content).hexdigest()[:12]}{suffix}"
    is_new_folder, is_new_file = not folder.exists(), not path.exists()
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{folder}: cannot be made: {error.strerror}") from None
    atomic_write(path, content)
    try:
        yield str(path)
    except BaseException:
        if is_new_file and not _is_named_in_settings(path):
            path.unlink()
        if is_new_folder and not any(folder.iterdir()):
            folder.rmdir()
        raise


def _is_named_in_settings(path: Path) -> bool:
    settings = path.with_name("peer.toml")
    return settings.is_file() and path.name.encode() in settings.read_bytes()


@contextlib.contextmanager
def as_file(data: Data | None, stem: str, task: str, *, keeps_rows: bool = False) -> Iterator[str | None]:
    """Yield the path of `data`. A data frame gets a temporary file whose name begins with `stem`."""
    if data is None or is_path(data):
        yield None if data is None else os.fspath(data)
        return
    with tempfile.TemporaryDirectory(prefix="murmuration-") as folder:
        content, suffix = _content_of(data, task, keeps_rows=keeps_rows)
        path = Path(folder, stem + suffix)
        path.write_bytes(content)
        yield str(path)


def _content_of(frame: Any, task: str, *, keeps_rows: bool = False) -> tuple[bytes, str]:
    """Return a data frame without its index as a file for `task`, and the ending of the file's name.

    Rows such as totals are left out, unless it `keeps_rows`.
    """
    is_pandas = hasattr(frame, "convert_dtypes") and frame.ndim == 2
    if not (is_pandas or (hasattr(frame, "__arrow_c_stream__") and hasattr(frame, "columns"))):
        raise TypeError(f"data is a path, or a table of pandas, polars or Arrow, not {type(frame).__name__}")
    if is_pandas and frame.columns.nlevels > 1:
        raise ConfigError("the data frame has several levels of column names; give each column one name")
    if is_pandas and not (task in TYPED_TASKS and importlib.util.find_spec("pyarrow")):
        return frame.convert_dtypes().to_csv(index=False).encode(), ".csv"  # whole numbers stay whole
    need("pyarrow")
    import pyarrow
    from pyarrow import csv, parquet

    if is_pandas:
        table = pyarrow.table([_arrow_column(cells) for _, cells in frame.items()], names=list(map(str, frame.columns)))
    elif hasattr(frame, "get_columns"):
        table = pyarrow.table(list(map(_polars_column, frame.get_columns())), names=frame.columns)
    else:
        table = frame.to_arrow() if hasattr(frame, "to_arrow") else pyarrow.table(frame)
    write, suffix = (parquet.write_table, ".parquet") if task in TYPED_TASKS else (csv.write_csv, ".csv")
    table = pyarrow.table([_writable(column, write) for column in table.columns], names=table.column_names)
    if task in TYPED_TASKS and not keeps_rows:
        table = _only_samples(table)
    content = pyarrow.BufferOutputStream()
    try:
        write(_with_facts(table), content)
    except pyarrow.ArrowException as error:
        raise ConfigError(f"the data frame cannot be saved: {error}") from None
    return content.getvalue().to_pybytes(), suffix


def _writable(column: Any, write: Callable[[Any, Any], None]) -> Any:
    """Return a column, or its texts if the file has no such type."""
    import pyarrow

    try:
        write(pyarrow.table({"cells": column}), pyarrow.MockOutputStream())
    except pyarrow.ArrowException:
        with contextlib.suppress(OverflowError):  # a time beyond all calendars
            return _texts(column.to_pylist())
        return pyarrow.nulls(len(column))
    return column


def _texts(cells: Iterable[object]) -> Any:
    import pyarrow

    texts = [None if cell is None else str(cell).encode(errors="replace") for cell in cells]
    return pyarrow.array(texts, pyarrow.string())


def _only_samples(table: Any) -> Any:
    """Leave out the rows that a CSV file would lose. An empty cell stands for the index, which may say "Total"."""
    import pyarrow
    import pyarrow.compute as pc

    from peer.readers.formats.layout import CsvLayout
    from peer.readers.formats.other_rows import only_samples

    names = [*table.column_names, ""]
    layout = CsvLayout(",", names, 0, ",".join(names))
    num_pieces = max(1, table.num_rows * table.num_columns // SEARCHED_CELLS)
    size = table.num_rows // num_pieces + 1
    is_kept: list[bool] = []
    for start in range(0, table.num_rows, size):
        cells = map(_csv_cells, table.slice(start, size).columns)
        text = "\n".join(pc.binary_join_element_wise(*cells, "", ",", null_handling="replace").to_pylist())
        is_last = start + size >= table.num_rows
        kept = only_samples(text, layout, Path("data frame"), start + 1, is_first=not start, is_last=is_last)
        is_kept += map(bool, kept.split("\n"))
    if all(is_kept):
        return table
    gaps = [-1, *(place for place, kept in enumerate(is_kept) if not kept), table.num_rows]
    return pyarrow.concat_tables(table[before + 1 : after] for before, after in pairwise(gaps))  # not all types filter


def _csv_cells(column: Any) -> Any:
    """Return texts without separators, and numbers without exponents, which would count as words."""
    import pyarrow
    import pyarrow.compute as pc

    try:
        if pyarrow.types.is_floating(column.type):
            digits = column.cast(pyarrow.decimal128(38, 6), safe=False).cast(pyarrow.string())
            return pc.if_else(pc.is_nan(column), "", pc.utf8_rtrim(pc.utf8_rtrim(digits, "0"), "."))
        return pc.replace_substring_regex(column.cast(pyarrow.string()), r'[,"\r\n]', " ")
    except pyarrow.ArrowException:
        return pyarrow.nulls(len(column), pyarrow.string())


def _polars_column(series: Any) -> Any:
    import pyarrow

    with contextlib.suppress(pyarrow.ArrowException):
        if str(series.dtype) != "Object":  # Arrow would get the objects' addresses
            return series.to_arrow()
    return _texts(series.to_list())


def _arrow_column(series: Any) -> Any:
    """Convert a column of pandas. Intervals, periods, mixed cells and times of several zones become their texts."""
    import pyarrow

    with contextlib.suppress(pyarrow.ArrowException, TypeError, ValueError, OverflowError):
        column = pyarrow.array(series, from_pandas=True)
        kind = column.type.value_type if pyarrow.types.is_dictionary(column.type) else column.type
        may_mix_zones = series.dtype == object and pyarrow.types.is_timestamp(kind)
        if not (may_mix_zones or isinstance(kind, pyarrow.BaseExtensionType)):
            return column
    return _texts(cell if is_there else None for cell, is_there in zip(series, series.notna(), strict=True))


def _with_facts(table: Any) -> Any:
    """Declare a frame's durations as days and its times as local, which swarms without units and zones expect.

    Truth values get Python's spelling, because classes name the columns of predictions.
    """
    import pyarrow
    import pyarrow.compute as pc

    columns = table.columns
    facts = {}
    for place, column in enumerate(columns):
        if pyarrow.types.is_duration(column.type):
            ticks = column.cast(pyarrow.int64()).cast(pyarrow.float64(), safe=False)
            columns[place] = pc.divide(ticks, pyarrow.scalar(datetime.timedelta(days=1), column.type).value)
            facts[place] = Declared(unit=DAYS)
        elif pyarrow.types.is_timestamp(column.type):
            facts[place] = Declared(zone=column.type.tz or "", is_clock=True)
        elif pyarrow.types.is_boolean(column.type):
            columns[place] = pc.if_else(column, "True", "False")
    names = table.column_names
    return pyarrow.table(columns, names=names, metadata=as_metadata(by_name(names, facts)))


def with_targets(inputs: Data | None, targets: ArrayLike, column: str) -> DataFrame:
    """Return the data frame `inputs` with `targets` as its `column`, row by row."""
    need("pandas")
    from pandas import DataFrame, Series

    frame: Any = inputs
    frame = frame.to_pandas() if hasattr(frame, "to_pandas") else frame
    if not isinstance(frame, DataFrame):
        raise TypeError(f"with y, data is a data frame with named columns, not {type(inputs).__name__}")
    values = DataFrame(targets)
    if values.shape != (len(frame), 1):
        raise ConfigError(f"y needs one value for each of the {len(frame):,} rows, but has the shape {values.shape}")
    is_reordered = set(values.index) == set(frame.index) and not values.index.equals(frame.index)
    if isinstance(targets, DataFrame | Series) and is_reordered:
        raise ConfigError("y has the index of the data in another order; pass y.loc[X.index], or y.to_numpy()")
    return frame.assign(**{column: values.iloc[:, 0].array})


def frame_of(rows: Iterable[msgspec.Struct], kind: type[msgspec.Struct], *, without: Sequence[str] = ()) -> DataFrame:
    """Return one row for each struct, and one column for each field of `kind`."""
    need("pandas")
    from pandas import DataFrame

    columns = [name for name in kind.__struct_fields__ if name not in without]
    return DataFrame([[getattr(row, name) for name in columns] for row in rows], columns=columns)


def predictions_of(batches: Iterable[Cells], classes: Sequence[str], data: Data) -> DataFrame:
    """Return the answers for `data`, with its index. Classes that are numbers or truth values get that type."""
    need("pandas")
    from pandas import DataFrame, concat

    answers = concat([DataFrame(cells) for cells in batches] or [DataFrame()], ignore_index=True)
    if "label" in answers and (typed := _typed(classes)) and answers["label"].isin(list(typed)).all():
        answers["label"] = answers["label"].map(typed)
    if isinstance(data, DataFrame):
        if len(answers) != len(data):
            raise ConfigError(
                f"the data frame has {len(data):,} rows, but {len(answers):,} were read; remove empty rows and totals"
            )
        answers.index = data.index
    return answers


def _typed(classes: Sequence[str]) -> dict[str, Any]:
    """Return the value of each class, or nothing if the classes are words. Otherwise `label == 1` would never hold."""
    if all(name.lower() in ("true", "false") for name in classes):
        return {name: name.lower() == "true" for name in classes}
    if all(re.fullmatch(r"-?(0|[1-9]\d{0,17})", name) for name in classes):
        return {name: int(name) for name in classes}
    if all(re.fullmatch(r"-?(0|[1-9]\d*)(\.\d+)?", name) for name in classes):
        return {name: float(name) for name in classes}
    return {}
