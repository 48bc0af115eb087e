"""Hashes the content of a device's data, so that files that are only written again do not count as new data."""

import glob
import hashlib
from collections.abc import Iterable, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from peer.system.file_changes import Stamps, split_part, version_of
from peer.train.client.data_requests import DataDigest
from peer.train.data.fingerprints import sample_hashes
from peer.train.data.splits import LocalSets

MAX_HASHED_BYTES = 64 * 1024**3  # larger data counts as new whenever a file is written


def digest_of_rows(batches: Iterable[Sequence[Tensor]]) -> str:
    """Return a hash of a table's encoded rows, which depends neither on their order nor on the file's format."""
    total = 0
    for batch in batches:
        rows = np.column_stack([part.cpu().double().numpy() for part in batch])
        total += sum(int.from_bytes(hashlib.blake2b(row.tobytes(), digest_size=12).digest()) for row in rows)
    return f"{total:x}"


def digest_of_sets(sets: LocalSets) -> str | None:
    """Return a hash of tensors or texts, which does not depend on their order. Other sets give None."""
    digests = [_digest_of_whole(one) for one in (sets.train, sets.held_out) if one is not None]
    return None if None in digests else "".join(sorted(set(map(str, digests))))


def _digest_of_whole(samples: Any) -> str | None:
    if isinstance(samples, Subset):
        return _digest_of_whole(samples.dataset)
    if type(samples) is TensorDataset:
        hashes = sample_hashes(samples)
    else:
        hashes = samples.labelled_hashes() if hasattr(samples, "labelled_hashes") else None
    return None if hashes is None else hashlib.sha256(np.sort(hashes).astype("<u8").tobytes()).hexdigest()


def digest_of_files(stamps: Stamps, roots: Sequence[Path]) -> DataDigest:
    """Return a hash of the files' bytes, and of their names within the folders or patterns `roots`.

    If the files cannot be read, it is the hash of their stamps.
    """
    if sum(stamp.size_bytes for stamp in stamps.values()) > MAX_HASHED_BYTES:
        return DataDigest(version_of(stamps))
    contents = {}
    for name in sorted(stamps):
        try:
            with Path(name).open("rb") as file:
                contents[Path(name)] = hashlib.file_digest(file, "sha256").digest()
        except OSError:
            return DataDigest(version_of(stamps))
    tops = [_without_pattern(split_part(root)[0]) for root in roots]
    named = sorted((_name_within(path, tops), content) for path, content in contents.items())
    earlier = "".join(repr((path.parts[-2:], content)) for path, content in contents.items())
    return DataDigest(*(hashlib.sha256(text.encode()).hexdigest() for text in (repr(named), earlier)))


def _without_pattern(root: Path) -> Path:
    return root if root.exists() else Path(*takewhile(lambda part: not glob.has_magic(part), root.parts))


def _name_within(path: Path, tops: Sequence[Path]) -> tuple[int, tuple[str, ...]]:
    """Return the number of the file's root, and its path from there, which may contain a label."""
    within = ((number, path.relative_to(top).parts) for number, top in enumerate(tops) if path.is_relative_to(top))
    return max(within, key=lambda one: -len(one[1]), default=(-1, path.parts))
