"""Reads the files that a job names from a site's store. Commands need no daemon for this."""

import hashlib
from pathlib import Path

from peer.errors import ConfigError, IntegrityError
from peer.jobs.code import MAX_ARCHIVE_BYTES, Code, unpack
from peer.jobs.job import Attachment, Job
from peer.store.content_folder import as_store_errors, object_file


def read_attachment(store_folder: Path, attachment: Attachment) -> bytes:
    """Return the content of a file, after checking its hash. Raises `StoreError`."""
    path = object_file(store_folder, attachment.digest)
    with as_store_errors(path):
        content = path.read_bytes()
    if hashlib.sha256(content).digest() != attachment.sha256:
        raise IntegrityError(f"{path}: does not have the hash that the job names")
    return content


def read_code(store_folder: Path, job: Job) -> Code:
    """Return a job's files. Raises `StoreError`, or `ConfigError` if they are unsafe."""
    if job.code.size_bytes > MAX_ARCHIVE_BYTES:
        raise ConfigError("the job's code is too large")
    return unpack(read_attachment(store_folder, job.code))
