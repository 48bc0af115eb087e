"""Keeps each sample on its side of the split, over all versions of a device's data.

    a known key                      the sample stays on its side
    a match of a vanished sample     it takes that sample's side (`peer.train.data.sketches`)
    neither                          it is new, and its hash decides

A new sample may still be an edited one, if training samples have vanished without a match. Its *doubt* is the chance
that a model has trained on it. The doubt never ends, because each version continues from the one before it.

A backup has no sketches. So edited samples are not recognised in the first new file after a restore. A rolling export,
such as the last twelve months, also raises the doubt, unless the table has ids of persons.

Shapes: N present samples, K known samples.
"""

import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from peer.store.record import read_record, write_record
from peer.store.state_files import SKETCHES_FILE, SPLIT_FILE
from peer.train.data.sketches import NUM_CELLS, Sketches, matches

MIN_REMEMBERED = 1 << 20  # samples of earlier versions of the data; large sets keep twice their size
CERTAIN = 255  # the doubt of a sample that was trained on
MIN_STABLE_IDS = 0.1  # if this share of the ids is known, an unknown id is a new person

Mask = NDArray[np.bool_]


class PresentSamples(NamedTuple):
    """The samples that were just loaded. Each array is [N]."""

    keys: NDArray[np.uint64]  # from `sample_keys`
    groups: NDArray[np.uint64]  # samples with an equal number stay together, such as the rows of a person
    has_id: Mask
    sketches: Callable[[], Sketches | None]
    keys_show_edits: bool  # equal keys have equal sketches
    has_guessed_groups: bool = False  # new data may change them, so a new sample moves no known one


class _SketchFile(msgspec.Struct, frozen=True, array_like=True):
    """The sketches have their own file, because they reveal too much for a backup."""

    keys_crc: int = 0  # of the split that they belong to
    sketches: bytes = b""


class SavedSplit(msgspec.Struct, frozen=True, array_like=True):
    """The saved split of a device's data."""

    version: str = ""  # of the files (`peer.system.file_changes`)
    since_s: float = 0.0  # Unix time at which that version was first loaded
    share: float = 0.0  # that is held out; with another share, the hashes decide again
    keys: bytes = b""  # uint64 for each known sample (`sample_keys`), those of the newest version first
    is_held_out: bytes = b""  # bool for each key
    num_present: int = 0  # the keys of the newest version; 0: saved by release 0.5.0 or earlier
    doubts: bytes = b""  # uint8 for each key, or empty
    num_vanished: int = 0  # training samples that may return with edits
    sketches: bytes = b""  # of the present samples, or empty

    @classmethod
    def read(cls, folder: Path | None) -> SavedSplit:
        """Return the split that is saved in `folder`, or an empty one. Raises `StoreError`."""
        if folder is None or (split := read_record(folder / SPLIT_FILE, cls)) is None:
            return cls()
        found = read_record(folder / SKETCHES_FILE, _SketchFile)
        if found is None or found.keys_crc != zlib.crc32(split.keys):
            return split
        return msgspec.structs.replace(split, sketches=found.sketches)

    def write(self, folder: Path) -> None:
        """Save the split in `folder`. Raises `StoreError`."""
        write_record(folder / SPLIT_FILE, self.without_sketches())
        if self.sketches or (folder / SKETCHES_FILE).exists():
            write_record(folder / SKETCHES_FILE, _SketchFile(zlib.crc32(self.keys), self.sketches))

    def without_sketches(self) -> SavedSplit:
        return msgspec.structs.replace(self, sketches=b"")

    def of_version(self, version: str) -> SavedSplit:
        """Return the split with the version of the files that were just loaded."""
        return self if version == self.version else msgspec.structs.replace(self, version=version, since_s=time.time())

    @property
    def num_training(self) -> int:
        """The number of training samples in the newest version, or 0 if it is unknown."""
        return self.is_held_out[: self.num_present or None].count(0)

    def doubt(self, places: NDArray[np.int64]) -> float:
        """Return the expected share of the present samples at `places` that a model has trained on."""
        return float(self._doubts()[places].mean()) / CERTAIN if len(places) else 0.0

    def extended(self, present: PresentSamples, mask: Mask, share: float) -> SavedSplit:
        """Put known and edited samples on their earlier side by changing `mask`. Return the split with all samples."""
        known_K = np.frombuffer(self.keys, dtype="<u8")
        held_K = np.frombuffer(self.is_held_out, dtype=np.bool_)[: len(known_K)]
        _, now, earlier = np.intersect1d(present.keys, known_K, return_indices=True)
        by_key_N = np.full(len(mask), -1)
        by_key_N[now] = earlier
        num_before = self.num_present or int(earlier.max(initial=-1)) + 1 or len(known_K)

        before = np.frombuffer(self.sketches, dtype="<u2").reshape(-1, NUM_CELLS)
        is_same = np.array_equal(present.keys, known_K[: len(before)])
        sketches = before if is_same and present.keys_show_edits else present.sketches()
        by_match_N = _origins(by_key_N, sketches, before, held_K)
        origin_N = np.where(by_match_N >= 0, by_match_N, by_key_N)

        # The last entry stands for "no origin". A group is trained on if any of its samples was.
        _, group_N = np.unique(present.groups, return_inverse=True)
        is_known_N = _in_group(origin_N >= 0, group_N)
        is_new_N = origin_N < 0
        moves_group_N = is_new_N & (present.has_id | (not present.has_guessed_groups))
        is_edited_N = is_new_N | _in_group((origin_N != by_key_N) | moves_group_N, group_N)
        was_trained_N = np.append(~held_K, False)[origin_N]
        was_trained_N = np.where(is_edited_N, _in_group(was_trained_N, group_N), was_trained_N)
        if share == self.share:
            mask[is_known_N] = ~was_trained_N[is_known_N]
        if mask.all():  # training has priority
            mask[0] = False

        has_returned_N = origin_N >= num_before
        is_vanished_K = ~held_K[:num_before] & ~np.isin(np.arange(num_before), origin_N)
        num_returned = int((has_returned_N & was_trained_N).sum())
        num_vanished = max(0, self.num_vanished - num_returned) + int(is_vanished_K.sum())
        has_stable_ids = (present.has_id & (by_key_N >= 0)).sum() >= MIN_STABLE_IDS * present.has_id.sum()
        is_unsure_N = (~is_known_N | has_returned_N) & ~(present.has_id & has_stable_ids)
        num_unsure = int(is_unsure_N.sum())
        doubts_K = self._doubts()
        doubts_N = np.append(doubts_K, np.uint8(0))[origin_N]
        chance = min(1.0, num_vanished / max(1, num_unsure))
        doubts_N[is_unsure_N] = np.maximum(doubts_N[is_unsure_N], round(CERTAIN * chance))
        doubts_N[was_trained_N & mask | bool(self.version and not self.keys)] = CERTAIN  # after another share

        gone = np.delete(np.arange(len(known_K)), earlier)[: max(MIN_REMEMBERED, 2 * len(mask))]
        doubts = np.concatenate([doubts_N, doubts_K[gone]])
        return msgspec.structs.replace(
            self,
            share=share,
            keys=np.concatenate([present.keys, known_K[gone]]).astype("<u8").tobytes(),
            is_held_out=np.concatenate([mask, held_K[gone]]).tobytes(),
            num_present=len(mask),
            doubts=doubts.tobytes() if doubts.any() else b"",
            num_vanished=max(0, num_vanished - num_unsure),
            sketches=b"" if sketches is None else sketches.astype("<u2").tobytes(),
        )

    def _doubts(self) -> NDArray[np.uint8]:
        return np.frombuffer(self.doubts or bytes(len(self.is_held_out)), dtype=np.uint8)


def _origins(
    by_key_N: NDArray[np.int64], sketches: Sketches | None, before: Sketches, held_K: Mask
) -> NDArray[np.int64]:
    """Return the earlier sample that each edited one matches, or -1. Keys mislead if ids are renumbered."""
    found_N = np.full(len(by_key_N), -1)
    if sketches is None or not len(before):
        return found_N
    is_kept_N = (by_key_N >= 0) & (by_key_N < len(before))
    is_kept_N[is_kept_N] = (sketches[is_kept_N] == before[by_key_N[is_kept_N]]).all(axis=1)
    vanished = np.delete(np.arange(len(before)), by_key_N[is_kept_N])
    vanished = vanished[held_K[vanished].argsort(kind="stable")]  # a tie must not hold out a training sample
    edited = np.flatnonzero(~is_kept_N)
    found_N[edited] = np.append(vanished, -1)[matches(sketches[edited], before[vanished], before)]
    return found_N


def _in_group(mask_N: Mask, group_N: NDArray[np.intp]) -> Mask:
    """Return whether `mask_N` is set for any sample in each sample's group."""
    return np.isin(group_N, group_N[mask_N])
