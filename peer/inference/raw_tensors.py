"""Reads and writes safetensors without torch. Tensors stay bytes, because NumPy lacks types such as bfloat16."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import safetensors
from numpy.typing import NDArray

TORCH_TYPES = {
    "U64": "uint64", "I64": "int64", "F64": "float64", "C64": "complex64",
    "F32": "float32", "U32": "uint32", "I32": "int32",
    "BF16": "bfloat16", "F16": "float16", "U16": "uint16", "I16": "int16",
    "F8_E5M2FNUZ": "float8_e5m2fnuz", "F8_E4M3FNUZ": "float8_e4m3fnuz", "F8_E8M0": "float8_e8m0fnu",
    "F8_E4M3": "float8_e4m3fn", "F8_E5M2": "float8_e5m2",
    "I8": "int8", "U8": "uint8", "F4": "float4_e2m1fn_x2", "BOOL": "bool",
}  # fmt: skip
"""The name that torch and NumPy have for each type of the format. The library writes tensors in this order."""


class RawTensor(NamedTuple):
    """A tensor in C order and little-endian. `dtype` is the format's name for its type."""

    dtype: str
    shape: tuple[int, ...]
    data: memoryview


Tensors = Mapping[str, RawTensor]
"""Tied names have the same object."""


def raw_tensor(array: NDArray[Any]) -> RawTensor:
    """Return the bytes of an array, without a copy if possible."""
    dtype = next(word for word, name in TORCH_TYPES.items() if name == array.dtype.name)
    return RawTensor(dtype, array.shape, array.ravel().view(np.uint8).data)


def read_tensors(content: bytes) -> dict[str, RawTensor]:
    """Return the tensors of a file's content. An empty one has none."""
    found = safetensors.deserialize(content) if content else []  # type: ignore[no-untyped-call]  # in its stub
    return {name: RawTensor(one["dtype"], tuple(one["shape"]), memoryview(one["data"])) for name, one in found}


def file_pieces(tensors: Tensors, metadata: Mapping[str, str]) -> Iterator[bytes | memoryview]:
    """Yield the file that the library would write, but with sorted metadata."""
    order = list(TORCH_TYPES)
    names = sorted(tensors, key=lambda name: (order.index(tensors[name].dtype), name))
    header: dict[str, object] = {"__metadata__": dict(sorted(metadata.items()))} if metadata else {}
    end = 0
    for name in names:
        dtype, shape, data = tensors[name]
        begin, end = end, end + data.nbytes
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": (begin, end)}
    text = msgspec.json.encode(header)
    text += b" " * (-len(text) % 8)
    yield len(text).to_bytes(8, "little") + text
    yield from (tensors[name].data for name in names)


def write_tensors(path: Path, tensors: Tensors, metadata: Mapping[str, str]) -> None:
    """Write `file_pieces`. Raises `OSError`."""
    with path.open("wb") as file:
        file.writelines(file_pieces(tensors, metadata))
