"""Masks a model for a secret merge, and removes the masks from the sum. Imports torch.

A masked entry is an integer multiple of 2^-32, modulo 2^64. So masks cancel exactly, and the sum is the same in any
order and on any device. The only errors of the mean are each model's rounding (at most 2^-33) and the last digit of
float32. Entries must be below 2^23, and a sum may have up to 256 models. For a model of D entries:

    file of D · 8 bytes, little endian  =  round(x · 2^32) + Σ keystream(added) − Σ keystream(subtracted)

The keystreams are ChaCha20. Files are processed in pieces, so memory does not grow with the number of models.
"""

import contextlib
from collections.abc import Iterator, Sequence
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
from peer.system.atomic import HashingWriter, atomic_write
from peer.system.hashing import FileDigest
from peer.train.client.merge_requests import Mask, Masked, Unmask
from peer.train.client.requests import Handlers, OutgoingFile
from peer.train.tensors import PIECE_ENTRIES
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer

ENTRY_BYTES: Final = 8
UNIT: Final = 2.0**-32
LARGEST: Final = 2.0**63 * UNIT / MAX_GROUP

Numbers = npt.NDArray[np.uint64]


class MaskedFiles(Part):
    """The files of a secret merge."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = trainer.learner
        self._writer = trainer.saver.writer

    def handlers(self) -> Handlers:
        return {Mask: self._mask, Unmask: self._unmask}

    def _mask(self, masks: Masks) -> Masked:
        learner = self._learner
        path = learner.config.folder / "model-under-masks"
        with heartbeats(learner.heartbeat, "masking"):
            written = write_masked(path, learner.as_sent(*learner.outgoing())[0], masks)
        return Masked(None) if written is None else Masked(path, written.chunks)

    def _unmask(self, paths: Sequence[Path], masks: Masks) -> OutgoingFile:
        """Write the mean of masked models as a snapshot."""
        learner, state = self._learner, self._learner.state
        mean = torch.empty(learner.space.width)
        with heartbeats(learner.heartbeat, "unmasking"):
            mean_without(paths, masks, mean)
        content = learner.format.written(state.store, mean.unsqueeze(0), learner.ctx(state.gossip_step))
        snapshot = self._writer.write_snapshot(content, state)
        return OutgoingFile(snapshot.path, snapshot.header.size_bytes, snapshot.chunks)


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
