"""The check for wrong labels, and the masking of models for a secret merge. Imports torch.

A masked entry is an integer multiple of 2^-32, modulo 2^64. So masks cancel exactly, and the sum is the same in any
order and on any device. The only errors of the mean are each model's rounding (at most 2^-33) and the last digit of
float32. Entries must be below 2^23, and a sum may have up to 256 models. For a model of D entries:

    file of D · 8 bytes, little endian  =  round(x · 2^32) + Σ keystream(added) − Σ keystream(subtracted)

The keystreams are ChaCha20. Files are processed in pieces, so memory does not grow with the number of models.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from torch import Tensor

from aggregation.contribution import Agreement, agreement, filled, suspect_labels
from aggregation.neighbourhood import Neighbourhood
from peer.core.merge import MAX_GROUP
from peer.core.messages import Manifest, PeerId
from peer.core.secret_merge_member import Masks
from peer.errors import TrainerError
from peer.identity import peer_id_of
from peer.store.atomic import Sink, Written, atomic_write
from peer.store.content_folder import refusals
from peer.store.dag import chunk_bytes_for
from peer.store.state_files import SEQ_PER_INCARNATION
from peer.train.local_oracle import LocalOracle
from peer.train.requests import LabelDoubts
from peer.train.tensors import PIECE_ENTRIES

EARLY, LATE = 2, 5
"""The second and the fifth model of each neighbour are checked.

The first model may know only one class. A new member's early models reflect the model that it adopted. Late models have
memorised their device's wrong labels, but not those of this device. So late models judge the local labels, and early
models judge the neighbours' labels.
"""
MOST_NEIGHBOURS = 64  # the number of neighbours that are remembered


@dataclass
class _Neighbour:
    start: int  # the daemon's incarnation; the labels may have been corrected before a restart
    is_newcomer: bool  # it started from another member's model
    num_models: int = 0
    early: Agreement | None = None
    late: Agreement | None = None


class LabelCheck:
    """Finds wrong labels by comparing the predictions of the neighbours' models with the local labels."""

    def __init__(self, oracle: LocalOracle) -> None:
        self._oracle = oracle
        self._neighbours: dict[PeerId, _Neighbour] = {}
        self._has_classes = True  # False once the samples have shown several labels each, as texts and masks have
        self.doubts = LabelDoubts()

    def look(self, neighbours: Neighbourhood, manifests: Sequence[Manifest], rng: torch.Generator) -> None:
        """Check the models that are due, and update `suspect_labels`. Other models cost nothing."""
        met = [self._meet(manifest) for manifest in manifests]
        due = [(slot, one) for slot, one in enumerate(met) if one.num_models in (EARLY, LATE)]
        if not due or not self._has_classes or self._oracle.is_stream:  # training needs all samples of a stream
            return
        batches = self._oracle.judged(rng)
        if not all(self._oracle.at(filled(neighbours, due[0][0])[0], self._oracle.task.gives_answers, batches[:1])):
            self._has_classes = False
            return
        for slot, one in due:
            answers = self._oracle.at(filled(neighbours, slot)[0], self._oracle.task.answers, batches)
            self._has_classes = not any(labels is not None and labels.ndim != 1 for _, labels in answers[:1])
            one.late = _agreement([(scores, labels) for scores, labels in answers if labels is not None])
            if one.num_models == EARLY and not one.is_newcomer:
                one.early = one.late
        if all(one.num_models >= LATE for one in met):  # the first few neighbours may all be wrong
            self.doubts = self._judged()

    def _judged(self) -> LabelDoubts:
        late = {peer: one.late for peer, one in self._neighbours.items() if one.late is not None}
        early = {peer: one.early for peer, one in self._neighbours.items() if one.early and one.early.contradicts}
        found = late if suspect_labels(late)[0] else {**late, **early}
        own, members = suspect_labels(late)[0], suspect_labels(found)[1]
        classes = next((one.classes for one in found.values() if one.contradicts), ()) if own or members else ()
        names = self._oracle.task.classes
        return LabelDoubts(own, members, tuple(names[c] if c < len(names) else str(c) for c in classes))

    def _meet(self, manifest: Manifest) -> _Neighbour:
        """Count this model, and return the record of its author."""
        peer, start = peer_id_of(manifest.author), manifest.seq // SEQ_PER_INCARNATION
        known = self._neighbours.pop(peer, None)
        if known is None or known.start != start:
            known = _Neighbour(start, is_newcomer=manifest.round > 0)
        known.num_models += 1
        self._neighbours[peer] = known  # now the most recent entry
        if len(self._neighbours) > MOST_NEIGHBOURS:
            del self._neighbours[next(iter(self._neighbours))]
        return known


def _agreement(answers: list[tuple[torch.Tensor, torch.Tensor]]) -> Agreement | None:
    if not answers or answers[0][1].ndim != 1:
        return None
    scores, labels = (torch.cat(parts).cpu() for parts in zip(*answers, strict=True))
    return agreement(scores.double(), labels)


ENTRY_BYTES: Final = 8
UNIT: Final = 2.0**-32
LARGEST: Final = 2.0**63 * UNIT / MAX_GROUP

Numbers = npt.NDArray[np.uint64]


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


def write_masked(path: Path, x: Tensor, masks: Masks) -> Written | None:
    """Write the model `x` [D] with masks. Return None, and write nothing, if an entry is too large or NaN.

    Raises `StoreError` if the write fails.
    """
    if not all(bool((piece.abs() < LARGEST).all()) for piece in _pieces(x)):
        return None
    streams = _Streams(masks)

    def write(sink: Sink) -> None:
        for piece in _pieces(x):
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
    with contextlib.ExitStack() as stack, refusals(paths[0].parent):
        files = [stack.enter_context(path.open("rb", buffering=0)) for path in paths]
        for piece in _pieces(mean):
            total, one = np.zeros(len(piece), "<u8"), np.empty(len(piece), "<u8")
            for path, file in zip(paths, files, strict=True):
                if file.readinto(one.view(np.uint8).data) != one.nbytes:
                    raise TrainerError(f"{path} is too short for a masked model")
                total += one
            streams.apply(total)
            piece.copy_(torch.from_numpy(total.view("<i8") * (UNIT / len(paths))))


def _pieces(x: Tensor) -> Iterator[Tensor]:
    return (x[start : start + PIECE_ENTRIES] for start in range(0, len(x), PIECE_ENTRIES))


def _keystream(key: bytes) -> CipherContext:
    return Cipher(ChaCha20(key, bytes(16)), mode=None).encryptor()
