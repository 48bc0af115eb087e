"""The hashes of a file's chunks do not depend on the sizes of the writes."""

import hashlib
import random

import pytest

from peer.system.atomic import atomic_write


@pytest.mark.parametrize("chunk_bytes", [64, 1000, 1 << 14])
def test_any_writes_give_the_hashes_of_hashlib(tmp_path, chunk_bytes):
    rng = random.Random(chunk_bytes)
    sizes = [count * chunk_bytes + rng.choice([0, 1, 63]) for count in range(40)]
    pieces = [kind(rng.randbytes(size)) for size in sizes for kind in (bytes, bytearray)]
    written = atomic_write(tmp_path / "file", lambda sink: list(map(sink.write, pieces)), chunk_bytes=chunk_bytes)
    data = b"".join(pieces)
    chunks = (data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes))
    assert written.chunks == b"".join(hashlib.sha256(chunk).digest() for chunk in chunks)
    assert (tmp_path / "file").read_bytes() == data
