"""Adam's squares in the change of a piece, compressed without loss. Imports torch.

The squares have one byte for each entry, which is nearly twice the change itself. A tensor has few different bytes.
"""

from pathlib import Path
from types import ModuleType

import torch
from torch import Tensor

from aggregation.codecs.base import Field
from peer.errors import ConfigError
from peer.store.tensor_file import layout_of

NAME = "s.zstd"  # the tensor is one frame of Zstandard


def _zstd() -> ModuleType:
    """Import the module late, because a Python without it can still train in all other swarms."""
    try:
        from compression import zstd
    except ImportError:
        raise ConfigError(
            "this Python was built without compression.zstd, which method.pieces needs; install a Python that has it"
        ) from None
    return zstd


def compressed(exponents_C: Tensor) -> Tensor:
    """Return the frame as bytes. It hardly searches for repetitions, because those of squares are short."""
    zstd = _zstd()
    parameter = zstd.CompressionParameter
    options = {parameter.compression_level: 1, parameter.hash_log: 6, parameter.min_match: 7}
    frame = zstd.compress(exponents_C.numpy().data, options=options)
    return torch.frombuffer(bytearray(frame), dtype=torch.uint8)


def expanded(frame: Tensor, width: int) -> Tensor | None:
    """Undo `compressed`. Return None unless the frame is intact and has exactly `width` entries."""
    zstd = _zstd()
    data = frame.numpy().data
    decompressor = zstd.ZstdDecompressor()
    try:
        if zstd.get_frame_info(data).decompressed_size != width:  # before the library allocates that size
            return None
        exponents = decompressor.decompress(data, max_length=width)
    except zstd.ZstdError:
        return None
    if not decompressor.eof or decompressor.unused_data:
        return None
    return torch.frombuffer(bytearray(exponents), dtype=torch.uint8)


def field_in(path: Path) -> Field | None:
    """Return the frame's field as the file's unchecked header has it, or None. Raises `OSError`."""
    with path.open("rb") as file:
        lengths = {tensor.name: tensor.length for tensor in layout_of(file)}
    return Field(NAME, "uint8", (lengths[NAME],)) if lengths.get(NAME) else None
