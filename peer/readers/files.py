"""Finds data files and reads them as text. Also reads lists of sample indices, and probes the Hugging Face hub."""

import bz2
import codecs
import contextlib
import glob
import gzip
import io
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path, PurePath
from typing import Any, TextIO

from peer.errors import ConfigError
from peer.system.file_changes import describe_unreadable, first_names, is_hidden, split_part
from peer.train.local_task import note
from topology.text import HEAD_BYTES, NotTextError, encoding_of

TABLE_SUFFIXES = (".csv", ".tsv", ".tab", ".txt", ".parquet", ".jsonl", ".ndjson", ".json")
MOSTLY = 0.95
"""A column or a file with this share of numbers is numeric. In a column, the other cells are errors."""

_IMAGE_SUFFIXES = (".jpg", ".jpeg", ".png", ".tif", ".tiff", ".bmp", ".webp")
_BESIDE_DATA = re.compile(r"(\._|~\$|_SUCCESS|readme|licen[cs]e|thumbs\.db|desktop\.ini).*|.*\.sas7bcat", re.IGNORECASE)


def files_of(path: str, suffixes: Collection[str] | None, lacking: str = "") -> list[Path]:
    """Return the sorted files of `path`, which is a file, a folder (searched recursively) or a glob pattern.

    In a folder or pattern, only files with one of `suffixes` count, compressed or not. None admits all. If there is no
    file, this raises `ConfigError` with the text `lacking`, or with the suffixes.
    """
    place = Path(path)
    if place.exists() and not place.is_dir():
        return [place]
    matches = map(Path, glob.iglob(path, recursive=True))  # noqa: PTH207  Path takes no absolute pattern
    found = list(_files_below(place) if place.is_dir() else matches)
    note_unreadable(place)
    if not (found or place.is_dir()):
        raise ConfigError(f"{path}: no such file or folder")
    names = {file: (file.relative_to(place) if place.is_dir() else Path(file.name)).as_posix() for file in found}
    present = sorted(file for file in found if os.path.isfile(file))  # noqa: PTH113  Path raises if it lacks permission
    files = [file for file in present if is_wanted(names[file], suffixes)]
    if not files:
        lacking = lacking or "no file that ends in " + ", ".join(sorted(suffixes or ()))
        raise ConfigError(f"{path}: {lacking}")
    note_left_out(path, [names[file] for file in present], suffixes)
    parents = {parent for file in found for parent in file.parents} if not place.is_dir() else set()
    if folders := [str(one) for one in sorted({*found} - {*present} - parents) if os.path.isdir(one)]:  # noqa: PTH112  ditto
        note_once(f"note    {path}: folders are left out, unless the pattern has **/: {first_names(folders)}")
    return files


def note_unreadable(path: Path) -> None:
    """Name the folders and links in `path` that cannot be opened."""
    if unreadable := describe_unreadable([path]):
        note_once(f"warning {unreadable}")


def is_wanted(name: str, suffixes: Collection[str] | None) -> bool:
    """Return whether a file in a folder or an archive counts. None admits all `suffixes`."""
    return not is_hidden(name) and (suffixes is None or suffix_of(PurePath(name)) in suffixes)


def note_left_out(path: str, names: Sequence[str], suffixes: Collection[str] | None) -> None:
    """Name the files in `path` that are not wanted and may be data. A hidden file is data only by its suffix."""
    left_out = [name for name in names if not is_wanted(name, suffixes)]
    if others := [name for name in left_out if not (is_hidden(name) or _BESIDE_DATA.fullmatch(PurePath(name).name))]:
        note_once(f"note    {path}: files of other types are left out: {first_names(others)}")
    hidden = [name for name in left_out if is_hidden(name) and not _BESIDE_DATA.fullmatch(PurePath(name).name)]
    if data := [name for name in hidden if suffix_of(PurePath(name)) in (suffixes or _IMAGE_SUFFIXES)]:
        note_once(f"note    {path}: hidden files are left out: {first_names(data)}")


def _files_below(top: Path) -> Iterator[Path]:
    """Yield the files in a folder and its subfolders. A linked folder counts, unless its files already do."""
    seen: set[Path] = set()
    real_top = top.resolve()
    for folder, folders, names in os.walk(top, followlinks=True):
        real = Path(folder).resolve()
        is_alias = Path(folder) != top and Path(folder).is_symlink() and real.is_relative_to(real_top)
        if real in seen or is_alias or (real in real_top.parents):
            folders.clear()
            continue
        seen.add(real)
        folders.sort()
        yield from (Path(folder, name) for name in names)


def suffix_of(file: PurePath, packings: Collection[str] = (".gz", ".bz2", ".xz")) -> str:
    """Return the ending of a name in lower case, without that of its compression."""
    return (PurePath(file.stem) if file.suffix.lower() in packings else file).suffix.lower()


DAMAGED = (OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, NotImplementedError, UnicodeError)
"""The errors of a file or archive that cannot be read."""


def cause_of(error: BaseException) -> str:
    """Return the start of a library's message, which may quote a damaged file at length."""
    return str(getattr(error, "strerror", None) or error).partition("\n")[0][:200]


_PACKINGS: dict[bytes, Callable[[Any], Any]] = {
    rb"\x1f\x8b": gzip.open,
    rb"BZh\d(1AY|\x17rE)": bz2.open,
    rb"\xfd7zXZ": lzma.open,
}
MAX_SEEKABLE_BYTES = 1 << 30


@contextlib.contextmanager
def unpacked(path: Path) -> Iterator[io.BufferedReader]:
    """Open the bytes of a file, which may be compressed or `archive.zip#name`. Raises `ConfigError`."""
    file, part = split_part(path)
    try:
        with contextlib.ExitStack() as stack:
            opened: Any = stack.enter_context(file.open("rb"))
            if part:
                opened = io.BufferedReader(stack.enter_context(_member(zipfile.ZipFile(opened), file, part)))
            for signature, unpack in _PACKINGS.items():
                if re.match(signature, opened.peek(8)):
                    opened = io.BufferedReader(stack.enter_context(unpack(opened)))
            yield opened
    except DAMAGED as error:
        raise ConfigError(f"{path}: cannot be read: {cause_of(error)}") from None


def _member(archive: zipfile.ZipFile, file: Path, name: str) -> Any:
    entry = next((entry for entry in archive.infolist() if PurePath(entry.filename) == PurePath(name)), None)
    if entry is None:
        raise ConfigError(f"{file}: has no file {name!r}")
    if entry.flag_bits & 1:
        raise ConfigError(f"{file}: has a password; unpack it first")
    return archive.open(entry)


def seekable(path: Path) -> Any:
    """Return the name of a plain file, or the bytes of a compressed one as a file in memory. Raises `ConfigError`."""
    with unpacked(path) as opened:
        if isinstance(opened.raw, io.FileIO):
            return str(path)
        content = io.BytesIO()
        while chunk := opened.read(1 << 24):
            content.write(chunk)
            if content.tell() > MAX_SEEKABLE_BYTES:
                raise ConfigError(f"{path}: unpacks to more than the limit of 1 GiB for its format; unpack it first")
        content.seek(0)
        return content


CHUNK_CHARS = 1 << 20
_WESTERN = "murmuration-western"
_WORD_BYTES = 20
_western_words: list[str] = []
"""A word that was decoded as cp1252 and is not reported yet. The error handler does not know its file."""

_MAX_RUN = 3  # consecutive non-ASCII bytes; Western languages have no more, and other scripts do


def text_chunks(path: Path) -> Iterator[str]:
    """Yield a file's text in chunks, with line feeds as line ends. Raises `ConfigError` if it is not text.

    The file may be compressed, and in UTF-8, UTF-16 or cp1252. cp1252 is logged, because it may be another code page.
    """
    with unpacked(path) as file:
        try:
            with _as_text(file, path) as text:
                while chunk := text.read(CHUNK_CHARS):
                    if _western_words:
                        _report_cp1252(path, _western_words.pop())
                    yield chunk.replace("\0", "")
        except UnicodeError:
            _western_words.clear()
            raise ConfigError(
                f"{path}: is neither UTF-8 nor UTF-16 nor Western text (cp1252): save it as UTF-8"
            ) from None


def lines_of(chunks: Iterable[str], path: Path, most: int) -> Iterator[str]:
    """Yield the lines of a text that is split into arbitrary chunks. Raises `ConfigError` beyond `most` characters."""
    rest: list[str] = []
    for chunk in chunks:
        first, *others = chunk.split("\n")
        rest.append(first)
        if sum(map(len, rest)) > most:
            raise ConfigError(f"{path}: a line has more than {most:,} characters, which is the limit")
        if others:
            yield from ("".join(rest), *others[:-1])
            rest = others[-1:]
    if any(rest):
        yield "".join(rest)


def _as_text(file: io.BufferedReader, path: Path) -> TextIO:
    try:
        encoding = encoding_of(file.peek(HEAD_BYTES))
    except NotTextError as error:
        raise ConfigError(f"{path}{error}") from None
    codecs.register_error(_WESTERN, _as_western)
    errors = _WESTERN if encoding.startswith("utf-8") else "strict"
    return io.TextIOWrapper(file, encoding, errors, newline=None)


def _as_western(error: UnicodeError) -> tuple[str, int]:
    """Decode an invalid UTF-8 byte as cp1252. Give up on a long run of such bytes, which indicates another script."""
    if not isinstance(error, UnicodeDecodeError):
        raise error
    start = error.start
    around = error.object[max(0, start - _MAX_RUN) : start + _MAX_RUN + 1]
    run = max(map(len, "".join("x" if byte >= 0x80 else " " for byte in around).split()))
    if run > _MAX_RUN:
        raise error
    try:
        letter = error.object[start : start + 1].decode("cp1252")
    except UnicodeDecodeError:
        raise error from None
    if not _western_words:
        before, behind = error.object[:start][-_WORD_BYTES:], error.object[start:][:_WORD_BYTES]
        word = re.split(rb'[\s,;|"]', before)[-1] + re.split(rb'[\s,;|"]', behind)[0]
        _western_words.append(word.decode("cp1252", "replace"))
    return letter, start + 1


def _report_cp1252(path: Path, word: str) -> None:
    note_once(
        f"{path}: is not UTF-8; {word!r} is read as Western text (cp1252). If that is wrong, save the file as UTF-8"
    )


@lru_cache(maxsize=1000)
def note_once(line: str) -> None:
    """Log a line once, although a file is read several times."""
    note(line)
