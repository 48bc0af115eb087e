"""Collects the facts of a job for its report and its export."""

import hashlib
from pathlib import Path

import msgspec

from peer.jobs.code import Code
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


def facts_of(row: JobRow, state: Path) -> JobFacts:
    """Describe the job with this state folder. One that ended before 0.12.0 has no hashes and no features."""
    hashes = read_record(state / HASHES_FILE, FileHashes) or FileHashes()
    return JobFacts(
        name=row.name, id=row.id, command=row.command, sha256=hashes.by_path, features=features_in_result(state)
    )
