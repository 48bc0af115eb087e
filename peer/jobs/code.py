"""The archive of a job's code. It has only regular files with plain paths, so none can land outside its folder."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from peer.errors import ConfigError
from peer.store.content_folder import as_store_errors
from peer.system.atomic import atomic_write

MAX_CODE_BYTES = 10_000_000
MAX_FILES = 1000
MAX_PATH_BYTES = 240
MAX_ARCHIVE_BYTES = MAX_CODE_BYTES + MAX_FILES * (MAX_PATH_BYTES + 16)
NO_NAMES = ("", ".", "..", ".git")  # git runs programs that its folder names, even for `git status`


class CodeFile(NamedTuple):
    """One file of a job."""

    content: bytes
    is_executable: bool = False


Code = Mapping[str, CodeFile]
"""A job's files by their paths, which have "/" between folders."""


def check_path(path: str) -> None:
    """Raise `ConfigError` unless `path` is a plain relative one."""
    is_plain = path.isprintable() and "\\" not in path and len(path.encode()) <= MAX_PATH_BYTES
    if not is_plain or any(part.casefold() in NO_NAMES for part in path.split("/")):
        raise ConfigError(f"{path!r}: a job's file needs a plain path of up to {MAX_PATH_BYTES} bytes in its folder")


def pack(code: Code) -> bytes:
    """Return the archive. The same files always give the same bytes."""
    return msgspec.msgpack.encode(dict(sorted(code.items())))


def unpack(archive: bytes) -> Code:
    """Return the files of an archive. Raises `ConfigError`."""
    try:
        code = msgspec.msgpack.decode(archive, type=dict[str, CodeFile])
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"the job's archive is invalid: {error}") from None
    if len(code) > MAX_FILES or sum(len(file.content) for file in code.values()) > MAX_CODE_BYTES:
        raise ConfigError(f"a job has at most {MAX_FILES:,} files, with {MAX_CODE_BYTES:,} bytes in all")
    for path in code:
        check_path(path)
    return code


def write_code(code: Code, folder: Path) -> None:
    """Write the files that are missing or changed. Raises `ConfigError` or `StoreError`."""
    for name, file in code.items():
        path = folder / name
        if not Path(os.path.realpath(path.parent)).is_relative_to(os.path.realpath(folder)):
            raise ConfigError(f"{path}: a link leads out of the job's folder; delete it")
        with as_store_errors(path):
            if path.is_symlink() or not path.is_file() or path.read_bytes() != file.content:
                path.parent.mkdir(parents=True, exist_ok=True)
                atomic_write(path, file.content, durable=False)  # each start of the job checks it again
            path.chmod(0o700 if file.is_executable else 0o600)
