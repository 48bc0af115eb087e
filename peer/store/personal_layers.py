"""The tensors of a checkpoint that no other member has, for a backup or a finished job. Imports no torch.

A restored trainer that has no checkpoint takes them from that file, and the rest of its model from the swarm.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

from peer.errors import IntegrityError
from peer.store.snapshots import LOCAL_PREFIX, StoredSnapshot, committed, verify_file
from peer.store.state_files import PERSONAL_FILE
from peer.store.tensor_file import TensorFile, tensors_in

COUNTER = "num_batches_tracked"  # each batch normalisation has one, and it has learned nothing
TRIES = 5  # a running trainer may prune a checkpoint before it is read

Files = dict[str, bytes]
"""The content of files in the folder of checkpoints, by their names."""


def personal_layers(folder: Path) -> Files:
    """Return the file with the personal layers of the newest intact checkpoint, or nothing if it has none."""
    return _of_newest(folder, _local_tensors)


def whole_checkpoint(folder: Path) -> Files:
    """Return the files of the newest intact checkpoint."""
    return _of_newest(folder, _whole)


def newest_checkpoint_files(folder: Path) -> list[Path]:
    """Return the paths of the newest intact checkpoint."""
    return [folder / name for name in _of_newest(folder, lambda stored: dict.fromkeys(_names_of(stored), b""))]


def _of_newest(folder: Path, read: Callable[[StoredSnapshot], Files]) -> Files:
    """Without a checkpoint, return the personal layers that a restore has left. Raises `StoreError`."""
    for _ in range(TRIES):
        for stored in committed(folder):
            if stored.header.kind == "checkpoint":
                with contextlib.suppress(IntegrityError, FileNotFoundError):
                    verify_file(stored.path, stored.header)
                    return read(stored)
    restored = folder / PERSONAL_FILE
    return {PERSONAL_FILE: restored.read_bytes()} if restored.is_file() else {}


def _whole(checkpoint: StoredSnapshot) -> Files:
    return {name: checkpoint.path.with_name(name).read_bytes() for name in _names_of(checkpoint)}


def _names_of(checkpoint: StoredSnapshot) -> tuple[str, str]:
    return checkpoint.path.name, checkpoint.path.with_suffix(".json").name


def _local_tensors(checkpoint: StoredSnapshot) -> Files:
    tensors = tensors_in(checkpoint.path, LOCAL_PREFIX)
    if all(name.endswith(COUNTER) for name in tensors):
        return {}
    return {PERSONAL_FILE: b"".join(TensorFile(tensors).pieces())}
