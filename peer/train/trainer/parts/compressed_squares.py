"""Adam's squares in the change of a piece, compressed without loss. Imports torch.

The squares have one byte for each entry, which is nearly twice the change itself. A tensor has few different bytes.
"""

from pathlib import Path

import torch
from torch import Tensor

from aggregation.codecs.base import Field
from peer.store.tensor_file import layout_of

NAME = "s.zstd"  # the tensor is one frame of Zstandard


def compressed(exponents_C: Tensor) -> Tensor:
    """Return the frame as bytes. It hardly searches for repetitions, because those of squares are short."""
    import zstandard

    parameters = zstandard.ZstdCompressionParameters.from_level(1, hash_log=6, min_match=7)
    frame = zstandard.ZstdCompressor(compression_params=parameters).compress(exponents_C.numpy().data)
    return torch.frombuffer(bytearray(frame), dtype=torch.uint8)


def expanded(frame: Tensor, width: int) -> Tensor | None:
    """Undo `compressed`. Return None unless the frame is intact and has exactly `width` entries."""
    import zstandard

    data = frame.numpy().data
    try:
        if zstandard.frame_content_size(data) != width:  # before the library allocates that size
            return None
        exponents = zstandard.ZstdDecompressor().decompress(data, allow_extra_data=False)
    except zstandard.ZstdError:
        return None
    return torch.frombuffer(bytearray(exponents), dtype=torch.uint8)


def field_in(path: Path) -> Field | None:
    """Return the frame's field as the file's unchecked header has it, or None. Raises `OSError`."""
    with path.open("rb") as file:
        lengths = {tensor.name: tensor.length for tensor in layout_of(file)}
    return Field(NAME, "uint8", (lengths[NAME],)) if lengths.get(NAME) else None
