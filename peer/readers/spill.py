"""Keeps the rows of a table in memory, or in temporary files if they outgrow it.

The files are mapped into memory, so the system reads the rows of each batch when they are needed. Such a table still
has a length, and is shuffled and split as any other. The files have no name, so they vanish with the process.
"""

import contextlib
import itertools
import mmap
import os
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from peer.errors import ConfigError
from peer.system.memory import memory_bytes

TABLE_SHARE = 1 / 8  # of the memory; joining the chunks needs as much again

Parts = Sequence[NDArray[Any] | None]
"""Arrays with one entry for each row."""


def joined(chunks: Iterable[Parts]) -> list[NDArray[Any] | None]:
    """Concatenate each part of all chunks. Empty without chunks. Raises `ConfigError` if the disk is full."""
    room_bytes = memory_bytes() * TABLE_SHARE
    chunks = iter(chunks)
    kept: list[Parts] = []
    for chunk in chunks:
        kept.append(chunk)
        room_bytes -= sum(part.nbytes for part in chunk if part is not None)
        if room_bytes < 0 and any(part is not None and len(part) for part in chunk):
            return _spilled(itertools.chain(_drained(kept), chunks), chunk)
    return [None if parts[0] is None else np.concatenate(parts) for parts in zip(*kept, strict=True)]


def _drained(chunks: list[Parts]) -> Iterator[Parts]:
    while chunks:
        yield chunks.pop(0)


def _spilled(chunks: Iterable[Parts], example: Parts) -> list[NDArray[Any] | None]:
    """Write each part to a file, and map it. /var/tmp is preferred, because /tmp is often in memory."""
    folder = os.environ.get("TMPDIR") or ("/var/tmp" if os.access("/var/tmp", os.W_OK) else tempfile.gettempdir())  # noqa: S108  the files have no name
    try:
        with contextlib.ExitStack() as stack:
            files = [stack.enter_context(tempfile.TemporaryFile(dir=folder)) for _ in example]
            for chunk in chunks:
                for file, part in zip(files, chunk, strict=True):
                    if part is not None:
                        file.write(part.tobytes())
            return [None if part is None else _mapped(file, part) for file, part in zip(files, example, strict=True)]
    except OSError as error:
        raise ConfigError(
            f"{folder}: cannot store a table that outgrows the memory: {error.strerror}; set TMPDIR to a larger disk"
        ) from None


def _mapped(file: Any, example: NDArray[Any]) -> NDArray[Any]:
    file.flush()
    return np.frombuffer(mmap.mmap(file.fileno(), 0), example.dtype).reshape(-1, *example.shape[1:])
