"""Reads the rows of JSON lines, and of the JSON documents that pandas, R and web services write."""

import itertools
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from peer.errors import ConfigError
from peer.quoting import excerpt
from peer.readers.files import lines_of, text_chunks
from peer.readers.formats.blocks import MAX_ROW_CHARS

MAX_DOCUMENT_CHARS = 1 << 28  # a document is parsed at once, in about ten times its size

Record = dict[str, str | None]


def json_records(file: Path) -> Iterator[Record]:
    """Yield the rows of a JSON file. Each value is text, or None if it is missing. Raises `ConfigError`."""
    chunks = text_chunks(file)
    first = next(chunks, "")
    opening, _, rest = first.lstrip().partition("\n")
    chunks = itertools.chain([first], chunks)
    are_lines = opening.startswith("{") and opening.rstrip().endswith("}") and bool(rest.strip())
    if opening.startswith("[") or opening.strip() == "{" or not (are_lines or _is_named_lines(file)):
        yield from (_record(entry, file, 1) for entry in _entries(_whole(chunks, file), file))
        return
    for number, line in enumerate(lines_of(chunks, file, MAX_ROW_CHARS), 1):
        if line.strip():
            yield _record(_decoded(line, file, number), file, number)


def _is_named_lines(file: Path) -> bool:
    return not {".jsonl", ".ndjson"}.isdisjoint(suffix.lower() for suffix in file.suffixes)


def _whole(chunks: Iterable[str], file: Path) -> str:
    kept, size = [], 0
    for chunk in chunks:
        kept.append(chunk)
        size += len(chunk)
        if size > MAX_DOCUMENT_CHARS:
            raise ConfigError(
                f"{file}: has more than {MAX_DOCUMENT_CHARS:,} characters, which is the limit for one JSON document;"
                " write one object on each line, in a file that ends in .jsonl"
            )
    return "".join(kept)


def _entries(text: str, file: Path) -> Iterable[Any]:
    """Return the rows of a document: a list, an object around a list, or an object of columns."""
    lines = text.strip().split("\n", 2)
    if len(lines) > 1 and lines[0].startswith("{") and lines[0].rstrip().endswith("}"):  # lines, but long ones
        return [_decoded(line, file, number) for number, line in enumerate(text.split("\n"), 1) if line.strip()]
    document = _decoded(text, file, 1) if text.strip() else []
    if not isinstance(document, dict):
        return document if isinstance(document, list) else [document]
    names, rows = document.get("columns"), document.get("data")
    if isinstance(names, list) and isinstance(rows, list) and all(isinstance(row, list) for row in rows):
        return (dict(zip(map(str, names), row, strict=False)) for row in rows)
    values = list(document.values())
    tables = [value for value in values if isinstance(value, list) and value and isinstance(value[0], dict)]
    if len(tables) == 1:
        return tables[0]
    if values and all(isinstance(value, list) and len(value) == len(values[0]) for value in values):
        return (dict(zip(document, row, strict=True)) for row in zip(*values, strict=True))
    if values and all(isinstance(value, dict) for value in values):
        if all(name.isdecimal() for name in document):  # pandas' orient="index"
            return values
        return ({name: column.get(index) for name, column in document.items()} for index in values[0])
    return [document]


def _decoded(text: str, file: Path, line: int) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        where = line + getattr(error, "lineno", 1) - 1
        raise ConfigError(f"{file}: line {where} is not valid JSON: {excerpt(text.strip())}") from None
    except RecursionError:
        raise ConfigError(f"{file}: line {line} is nested beyond the limit of some hundred levels") from None


def _record(entry: Any, file: Path, line: int) -> Record:
    try:
        if not isinstance(entry, dict):
            raise ConfigError(f'{file}: line {line}: expected an object such as {{"text": ...}}, got {excerpt(entry)}')
        return {_encodable(name): _json_cell(value) for name, value in entry.items()}
    except RecursionError:
        raise ConfigError(f"{file}: line {line} is nested beyond the limit of some hundred levels") from None


def _json_cell(value: Any) -> str | None:
    if value is None:
        return None
    if type(value) in (int, float):
        return repr(value)
    return _encodable(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)) or None


def _encodable(text: str) -> str:
    """Replace half an emoji, as in a truncated post, with the replacement character."""
    return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
