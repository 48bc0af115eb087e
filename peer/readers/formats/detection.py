"""Finds the tables in a path, and detects the format of each from its content."""

import re
import urllib.parse
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path

from peer.errors import ConfigError
from peer.readers.files import (
    DAMAGED,
    TABLE_SUFFIXES,
    cause_of,
    files_of,
    is_wanted,
    note_left_out,
    note_once,
    suffix_of,
    text_chunks,
    unpacked,
)
from peer.readers.formats.blocks import Block, blocks
from peer.readers.formats.declared import by_name
from peer.readers.formats.layout import CsvLayout, layout_in
from peer.readers.formats.spreadsheets import sheet_chunks
from peer.readers.formats.statistics import READERS, UNKNOWN_USES, Uses, statistics_chunks
from peer.system.file_changes import split_part
from topology.text import DELIMITERS

MORE_SUFFIXES = (
    *(".xlsx", ".xlsm", ".xlsb", ".xls", ".ods", ".sav", ".zsav", ".por", ".dta", ".sas7bdat", ".xpt"),
    *(".feather", ".arrow", ".pq", ".zip"),
)
"""Further tables. In a folder that has `TABLE_SUFFIXES`, they are often code books or older copies."""

ALL_SUFFIXES = (*TABLE_SUFFIXES, *MORE_SUFFIXES)
COLUMNAR = ("Parquet", "Feather")
MAX_ZIP_TABLES = 1000

_SIGNATURES = {
    "Parquet": rb"PAR1",
    "Feather": rb"ARROW1|FEA1|\xff{4}",
    "spreadsheet": rb"PK\x03\x04|\xd0\xcf\x11\xe0",
    "SPSS": rb"\$FL[23]",
    "SPSS portable": rb".{0,200}SPSS PORT FILE",
    "Stata": rb"<stata_dta>|[\x66-\x73][\x01\x02]\x01",
    "SAS": rb"\0{12}\xc2\xea\x81\x60",
    "SAS transport": rb"HEADER RECORD\*{7}LIB",
}
_NOT_READ = {
    "a file of R": rb"RD[AX][23]\n|X\n\0\0",
    "an SQLite database": rb"SQLite format 3",
    "an Access database": rb".{4}Standard (Jet|ACE) DB",
    "an HDF5 or MATLAB file": rb"\x89HDF|MATLAB \d\.\d MAT",
    "a file of Python or NumPy": rb"\x80[\x02-\x05]|\x93NUMPY",
    "an Avro or ORC file": rb"Obj\x01|ORC[\0-\x1f]",
    "a PDF file": rb"%PDF-",
    "an image": rb"\x89PNG|\xff\xd8\xff|.{128}DICM",
    "an archive of 7-Zip, RAR, Zstandard or tar": rb"7z\xbc\xaf|Rar!\x1a|\x28\xb5\x2f\xfd|.{257}ustar(\0|  \0)",
    "an HTML or XML page": rb"(\xef\xbb\xbf)?\s*<(?i:\?xml|!doctype html|html|table)",
}


def table_files(path: str) -> list[Path]:
    """Return the tables in a file, folder or pattern. A table in a ZIP archive is `archive.zip#name`.

    Raises `ConfigError` if there is none.
    """
    if split_part(Path(path))[1]:
        return [Path(path)]
    return [table for file in _preferred(files_of(path, ALL_SUFFIXES), path) for table in _members(file)]


def _preferred(files: list[Path], path: str) -> list[Path]:
    """Return the files with `TABLE_SUFFIXES`, or all if there is none. A README.txt does not count."""
    usual = [file for file in files if suffix_of(file, (".gz",)) in TABLE_SUFFIXES]
    others = sorted({*files} - {*usual})
    if others and all(file.stem.lower().startswith("readme") for file in usual):
        return others
    if others:
        more = f" and {len(others) - 1} more files" if len(others) > 1 else ""
        note_once(f"{path}: {others[0].name!r}{more}: not read beside files such as {usual[0].name!r}; save as CSV")
    return usual


def _members(file: Path) -> list[Path]:
    """Return the tables in a ZIP archive, or else the file itself."""
    try:
        if not file.is_file() or not zipfile.is_zipfile(file):
            return [file]
        with file.open("rb") as opened:
            if opened.read(2) != b"PK":
                return [file]
            names = zipfile.ZipFile(opened).namelist()
    except DAMAGED as error:
        raise ConfigError(f"{file}: cannot be read: {cause_of(error)}") from None
    if "[Content_Types].xml" in names or "mimetype" in names:
        return [file]
    tables = sorted(name for name in names if is_wanted(name, ALL_SUFFIXES))
    if not tables:
        raise ConfigError(f"{file}: is a ZIP archive without tables; --task images learns from images")
    if len(tables) > MAX_ZIP_TABLES:
        raise ConfigError(f"{file}: has {len(tables):,} tables, beyond the limit of {MAX_ZIP_TABLES:,}; unpack it")
    note_left_out(str(file), [name for name in names if not name.endswith("/")], ALL_SUFFIXES)
    return _preferred([Path(f"{file}#{name}") for name in tables], str(file))


def partition_of(file: Path, path: str) -> dict[str, str | None]:
    """Return the columns that Spark or pandas wrote into the folders' names below `path`, as in `city=Paris/`."""
    if file == Path(path) or not (Path(path).is_dir() or "*" in path):
        return {}
    folders = file.parent.parts[len(Path(path.partition("*")[0].rpartition("/")[0] if "*" in path else path).parts) :]
    pairs = [map(urllib.parse.unquote, folder.split("=", 1)) for folder in folders if "=" in folder[1:]]
    return {name: None if value in ("", "__HIVE_DEFAULT_PARTITION__") else value for name, value in pairs}


def format_of(file: Path) -> str:
    """Return "CSV", "JSON" or a key of `_SIGNATURES`. Raises `ConfigError` for a format that is not read."""
    book, part = split_part(file)
    with unpacked(book if part and book.suffix.lower() != ".zip" else file) as opened:
        head = opened.peek(512)[:512]
    for form, signature in _SIGNATURES.items():
        if re.match(signature, head, re.DOTALL):
            return form
    for form, signature in _NOT_READ.items():
        if re.match(signature, head, re.DOTALL):
            raise ConfigError(f"{file}: is {form}, which is not read; save the table as CSV")
    if part and book.suffix.lower() != ".zip":
        raise ConfigError(f"{book}: has no sheets; leave out #{part}")
    is_json = re.match(rb'(\xef\xbb\xbf)?\s*(\[\s*[\[{\]]|\{\s*["}])', head)
    return "JSON" if is_json or suffix_of(file) in (".jsonl", ".ndjson", ".json") else "CSV"


def delimited(
    file: Path, form: str, wanted: Collection[str] = (), uses: Uses = UNKNOWN_USES
) -> tuple[CsvLayout, Iterator[Block]]:
    """Return the layout and the rows of a file that is CSV or is converted to it. Raises `ConfigError`.

    The names `wanted` identify the header line.
    """
    if form in READERS:
        names, facts, chunks = statistics_chunks(file, form, uses)
        return CsvLayout(",", names, 0, declared=by_name(names, facts)), _numbered_blocks(chunks)
    facts, chunks = ({}, text_chunks(file)) if form == "CSV" else sheet_chunks(file)
    layout, head = layout_in(chunks, file, wanted, DELIMITERS if form == "CSV" else ",")
    return layout._replace(declared=by_name(layout.names, facts)), blocks(head, layout, chunks, file)


def _numbered_blocks(chunks: Iterator[str]) -> Iterator[Block]:
    line = 1
    for chunk in chunks:
        yield Block(chunk, line)
        line += chunk.count("\n")
