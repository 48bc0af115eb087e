"""Masks a model for a secret merge, and removes the masks from the sum. Imports torch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from torch import Tensor

from peer.core.merge.messages import MAX_GROUP
from peer.core.merge.secret_member import Masks
from peer.errors import TrainerError
from peer.store.content_folder import as_store_errors
from peer.store.dag import chunk_bytes_for
from peer.system.atomic import FileDigest, HashingWriter, atomic_write
from peer.train.client.merge_requests import Mask, Masked, Unmask
from peer.train.client.requests import Handlers, OutgoingFile
from peer.train.oracles.base import ProgressHook
from peer.train.tensors import PIECE_ENTRIES
from peer.train.trainer.checkpoint import heartbeats

ENTRY_BYTES: Final = 8
UNIT: Final = 2.0**-32
LARGEST: Final = 2.0**63 * UNIT / MAX_GROUP

Numbers = npt.NDArray[np.uint64]


@dataclass(frozen=True, kw_only=True)
class MaskedFiles:
    """The files of a secret merge, in `folder`. A model is a vector [D] with `width` entries."""

    folder: Path
    width: int
    heartbeat: ProgressHook
    outgoing: Callable[[], Tensor]  # the local model
    write_snapshot: Callable[[Tensor], OutgoingFile]

    def handlers(self) -> Handlers:
        return {Mask: self.mask, Unmask: self.unmask}

    def mask(self, masks: Masks) -> Masked:
        path = self.folder / "model-under-masks"
        with heartbeats(self.heartbeat, "masking"):
            written = write_masked(path, self.outgoing(), masks)
        return Masked(None) if written is None else Masked(path, written.chunks)

    def unmask(self, paths: Sequence[Path], masks: Masks) -> OutgoingFile:
        """Write the mean of masked models as a snapshot."""
        mean = torch.empty(self.width)
        with heartbeats(self.heartbeat, "unmasking"):
            mean_without(paths, masks, mean)
        return self.write_snapshot(mean)


class _Streams:
    """The keystreams that mask one model."""

    def __init__(self, masks: Masks) -> None:
        self._added = [_keystream(key) for key in masks.added]
        self._subtracted = [_keystream(key) for key in masks.subtracted]
        self._zeros = bytes(PIECE_ENTRIES * ENTRY_BYTES)
        self._mask = np.empty(PIECE_ENTRIES, "<u8")

    def apply(self, numbers: Numbers) -> None:
        """Mask the next entries, at most `PIECE_ENTRIES`, in place."""
        mask = self._mask[: len(numbers)]
        for streams, change in ((self._added, np.add), (self._subtracted, np.subtract)):
            for stream in streams:
                stream.update_into(self._zeros[: mask.nbytes], mask.view(np.uint8).data)
                change(numbers, mask, out=numbers)


def write_masked(path: Path, x: Tensor, masks: Masks) -> FileDigest | None:
    """Write the model `x` [D] with masks. Return None, and write nothing, if an entry is too large or NaN.

    Raises `StoreError` if the write fails.
    """
    if not all(bool((piece.abs() < LARGEST).all()) for piece in _chunks(x)):
        return None
    streams = _Streams(masks)

    def write(sink: HashingWriter) -> None:
        for piece in _chunks(x):
            numbers = np.rint(piece.double().cpu().numpy() / UNIT).astype("<i8").view("<u8")
            streams.apply(numbers)
            sink.write(numbers.data)

    chunk_bytes = chunk_bytes_for(len(x) * ENTRY_BYTES)
    return atomic_write(path, write, durable=False, chunk_bytes=chunk_bytes)


def mean_without(paths: Sequence[Path], masks: Masks, mean: Tensor) -> None:
    """Sum the masked models in `paths`, apply `masks` to the sum, and write the mean into `mean` [D].

    Raises `StoreError` if a read fails, and `TrainerError` if a file is too short.
    """
    streams = _Streams(masks)
    with contextlib.ExitStack() as stack, as_store_errors(paths[0].parent):
        files = [stack.enter_context(path.open("rb", buffering=0)) for path in paths]
        for piece in _chunks(mean):
            total, one = np.zeros(len(piece), "<u8"), np.empty(len(piece), "<u8")
            for path, file in zip(paths, files, strict=True):
                if file.readinto(one.view(np.uint8).data) != one.nbytes:
                    raise TrainerError(f"{path} is too short for a masked model")
                total += one
            streams.apply(total)
            piece.copy_(torch.from_numpy(total.view("<i8") * (UNIT / len(paths))))


def _chunks(x: Tensor) -> Iterator[Tensor]:
    return (x[start : start + PIECE_ENTRIES] for start in range(0, len(x), PIECE_ENTRIES))


def _keystream(key: bytes) -> CipherContext:
    return Cipher(ChaCha20(key, bytes(16)), mode=None).encryptor()
