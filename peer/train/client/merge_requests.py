"""The requests of a secret merge. Imports no torch.

Mask ─▶ (all members get all masked models) ─▶ Unmask
"""

from pathlib import Path

import msgspec

from peer.core.merge.secret_member import Masks
from peer.train.client.requests import (
    OutgoingFile,
    TrainerRequest,
)


class Masked(msgspec.Struct, frozen=True):
    """The masked model. The caller removes the file. `path` is None if an entry is too large to be summed."""

    path: Path | None
    chunks: bytes = b""  # as in `SnapshotWritten`


class Mask(TrainerRequest[Masked], frozen=True, tag=True):
    """Write the current model with `masks` added."""

    masks: Masks


class Unmask(TrainerRequest[OutgoingFile], frozen=True, tag=True):
    """Sum masked models, apply `masks` to the sum, and write the mean as a snapshot. The local model is unchanged."""

    paths: tuple[Path, ...]
    masks: Masks
