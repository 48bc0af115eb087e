"""Chunks that are hashed side by side have the hashes of hashlib."""

import hashlib
import random

import pytest

from peer.system import hashing
from peer.system.atomic import atomic_write
from peer.system.native import HASHING


@pytest.mark.parametrize("has_lanes", [False, True])
@pytest.mark.parametrize("chunk_bytes", [64, 1000, 1 << 14])
def test_any_writes_give_the_hashes_of_hashlib(tmp_path, monkeypatch, chunk_bytes, has_lanes):
    if has_lanes and HASHING.loaded() is None:
        pytest.skip(HASHING.why_none())
    monkeypatch.setattr(hashing, "_library", HASHING.loaded() if has_lanes else None)
    rng = random.Random(chunk_bytes)
    sizes = [count * chunk_bytes + rng.choice([0, 1, 63]) for count in range(40)]
    pieces = [kind(rng.randbytes(size)) for size in sizes for kind in (bytes, bytearray)]
    written = atomic_write(tmp_path / "file", lambda sink: list(map(sink.write, pieces)), chunk_bytes=chunk_bytes)
    data = b"".join(pieces)
    chunks = (data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes))
    assert written.chunks == b"".join(hashlib.sha256(chunk).digest() for chunk in chunks)
    assert (tmp_path / "file").read_bytes() == data
