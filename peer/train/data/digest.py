"""Hashes the content of a device's data, so that files that are only written again do not count as new data."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
from torch import Tensor

from peer.train.readers.changes import Stamps, version_of

MAX_HASHED_BYTES = 64 * 1024**3  # larger data counts as new whenever a file is written


def digest_of_rows(batches: Iterable[Sequence[Tensor]]) -> str:
    """Return a hash of a table's encoded rows, which depends neither on their order nor on the file's format."""
    total = 0
    for batch in batches:
        rows = np.column_stack([part.cpu().double().numpy() for part in batch])
        total += sum(int.from_bytes(hashlib.blake2b(row.tobytes(), digest_size=12).digest()) for row in rows)
    return f"{total:x}"


def digest_of_files(stamps: Stamps) -> str:
    """Return a hash of the names and bytes of files. If they cannot be read, it is the hash of their stamps."""
    if sum(stamp.size_bytes for stamp in stamps.values()) > MAX_HASHED_BYTES:
        return version_of(stamps)
    digest = hashlib.sha256()
    for name in sorted(stamps):
        try:
            with Path(name).open("rb") as file:
                content = hashlib.file_digest(file, "sha256").digest()
        except OSError:
            return version_of(stamps)
        digest.update(repr((Path(name).parts[-2:], content)).encode())  # a folder's name may be a label
    return digest.hexdigest()
