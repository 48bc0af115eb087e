"""The hashes of a job's files, which show whether its folder still has them as they were sent."""

import hashlib
import os
from pathlib import Path

import msgspec

from peer.jobs.code import Code, CodeFile
from peer.store.record import read_record, write_record

HASHES_FILE = "job-hashes"  # in the job's state folder


class FileHashes(msgspec.Struct, frozen=True, array_like=True):
    """The SHA-256 of each file as it was sent. A script may change its files, and the archive is deleted."""

    by_path: dict[str, str] = {}


def save_hashes(code: Code, state: Path) -> None:
    """Write the hashes of a job's files into its state folder. Raises `StoreError`."""
    hashes = FileHashes({name: hashlib.sha256(file.content).hexdigest() for name, file in code.items()})
    if read_record(state / HASHES_FILE, FileHashes) != hashes:
        write_record(state / HASHES_FILE, hashes)


def hashes_in(state: Path) -> dict[str, str]:
    """Return the hashes in a job's state folder by their paths. A job that ended before 0.12.0 has none."""
    return (read_record(state / HASHES_FILE, FileHashes) or FileHashes()).by_path


def unchanged_file(path: Path, sha256: str) -> CodeFile | None:
    """Return a job's file, unless it is missing or has changed."""
    try:
        content = path.read_bytes()
    except OSError:
        return None
    return CodeFile(content, os.access(path, os.X_OK)) if hashlib.sha256(content).hexdigest() == sha256 else None


def unchanged_files(code: Path, state: Path) -> Code:
    """Return the files in a job's folder `code` that are still as they were sent."""
    files = {name: unchanged_file(code / name, sha256) for name, sha256 in hashes_in(state).items()}
    return {name: file for name, file in files.items() if file is not None}
