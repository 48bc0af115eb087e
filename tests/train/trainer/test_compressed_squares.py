"""A frame of squares from another member expands to the expected size, or not at all."""

import compression
import sys
import tracemalloc
from compression import zstd

import pytest
import torch

from peer.errors import ConfigError
from peer.train.trainer.parts.compressed_squares import compressed, expanded

WIDTH = 300_000  # three blocks of Zstandard
EXPONENTS = torch.randint(100, 108, (WIDTH,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
FRAME = compressed(EXPONENTS).numpy().tobytes()


def expand(frame, width=WIDTH):
    return expanded(torch.frombuffer(bytearray(frame), dtype=torch.uint8), width)


def without_size(content):
    return zstd.compress(content, options={zstd.CompressionParameter.content_size_flag: False})


def declaring(size, content):
    """Return a frame of `content` whose header has another size."""
    frame = without_size(content)
    magic, descriptor, window, blocks = frame[:4], frame[4], frame[5:6], frame[6:]
    return magic + bytes([descriptor | 0x80]) + window + size.to_bytes(4, "little") + blocks


def test_a_frame_gives_its_squares_back():
    assert torch.equal(expand(FRAME), EXPONENTS)
    assert expand(declaring(WIDTH, bytes(WIDTH))).shape == (WIDTH,)


def test_a_frame_of_release_0_11_is_read():
    assert expand(bytes.fromhex("28b52ffd203c4d0000186465650100f67443"), 60).tolist() == [100, 101, 101] * 20


BAD_FRAMES = {
    "cut in the header": FRAME[:5],
    "cut in the last block": FRAME[:-1],
    "cut in the checksum": zstd.compress(bytes(WIDTH), options={zstd.CompressionParameter.checksum_flag: True})[:-1],
    "a trailing byte": FRAME + b"\0",
    "a second frame": FRAME + zstd.compress(b""),
    "no size": without_size(bytes(WIDTH)),
    "another size": zstd.compress(bytes(WIDTH + 1)),
    "less than declared": declaring(WIDTH, bytes(WIDTH - 1)),
    "more than declared": declaring(WIDTH, bytes(WIDTH + 1)),
}


@pytest.mark.parametrize("fault", BAD_FRAMES)
def test_a_bad_frame_is_rejected(fault):
    assert expand(BAD_FRAMES[fault]) is None


def test_a_false_size_does_not_lift_the_bound():
    bomb = declaring(WIDTH, bytes(100 * WIDTH))
    tracemalloc.start()
    try:
        assert expand(bomb) is None
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 * WIDTH


def test_a_python_without_the_module_is_named(monkeypatch):
    monkeypatch.delattr(compression, "zstd")
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    with pytest.raises(ConfigError, match="built without compression"):
        compressed(EXPONENTS)
