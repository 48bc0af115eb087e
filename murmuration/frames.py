"""Turns data frames into the files that devices read, and results into data frames. Imports pandas late."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from peer.atomic import atomic_write
from peer.errors import ConfigError, need
from peer.results.tables import Cells

if TYPE_CHECKING:
    from pandas import DataFrame

Data: TypeAlias = "DataFrame | str | os.PathLike[str]"


def is_path(data: object) -> bool:
    """Return whether `data` names a file, a folder or a pattern."""
    return isinstance(data, str | os.PathLike)


@contextlib.contextmanager
def saved_in(folder: Path, data: Data | None) -> Iterator[str | None]:
    """Yield the path of `data`. A data frame is saved in `folder`, and removed again if the block fails.

    The file is named by its content, so it never replaces other data.
    """
    if data is None or is_path(data):
        yield None if data is None else os.fspath(data)
        return
    content = _as_csv(data)
    path = folder / f"data-{hashlib.sha256(content).hexdigest()[:12]}.csv"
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
def as_file(data: Data | None, name: str) -> Iterator[str | None]:
    """Yield the path of `data`. A data frame gets a temporary file with this name."""
    if data is None or is_path(data):
        yield None if data is None else os.fspath(data)
        return
    with tempfile.TemporaryDirectory(prefix="murmuration-") as folder:
        path = Path(folder, name)
        path.write_bytes(_as_csv(data))
        yield str(path)


def _as_csv(frame: Any) -> bytes:
    """Return a data frame without its index. Whole numbers stay whole, although pandas stores some as floats."""
    if not hasattr(frame, "convert_dtypes") or getattr(frame, "ndim", 0) != 2:
        raise TypeError(f"data is a path or a pandas DataFrame, not {type(frame).__name__}")
    if frame.columns.nlevels > 1:
        raise ConfigError("the data frame has several levels of column names; give each column one name")
    text: str = frame.convert_dtypes().to_csv(index=False)
    return text.encode()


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
