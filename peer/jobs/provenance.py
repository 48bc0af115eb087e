"""Collects the facts of a job for its report and its export, and finds the files that it has sent."""

import hashlib
import os
from pathlib import Path

import msgspec

from peer.jobs.code import Code, CodeFile
from peer.jobs.results import features_in_result
from peer.status.jobs import JobRow
from peer.store.record import read_record, write_record
from peer.versions.origin import JobFacts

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


def facts_of(row: JobRow, state: Path) -> JobFacts:
    """Describe the job with this state folder. One that ended before 0.12.0 has no hashes and no features."""
    return JobFacts(
        name=row.name, id=row.id, command=row.command, sha256=hashes_in(state), features=features_in_result(state)
    )
