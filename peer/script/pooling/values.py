"""Implements `murmuration.all_gather`. Arrays and tensors are extensions of MessagePack, so nothing is unpickled."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from msgspec.msgpack import Ext, decode, encode

from peer.errors import TrainerError
from peer.script.pooling.exchange import calling, check_size, result_of

ARRAY, TENSOR = 1, 2  # the codes of the extensions
ARRAY_KINDS = "biufcSU"  # of NumPy: numbers and texts
FORMS = {dict: "a dictionary", tuple: "a list", str: "a text", Ext: "an array", type(None): ""}


def all_gather(name: str, value: object) -> list[Any]:
    """Return the value of each site. Raises `TrainerError`."""
    with calling("all_gather", name) as call:
        check_size(_array_bytes(value))
        shapes: set[tuple[int, ...]] = set()
        plain = _plain(value, shapes)
        kind = FORMS.get(type(plain), "a number")
        form = f"{kind} of the shape {' and '.join(map(str, sorted(shapes)))}" if shapes else kind
        result = result_of(call, encode(plain), form=form, content=f"the whole value, {kind or None}")
        return [decode(one, ext_hook=_array_in) for one in decode(result, type=list[bytes])]


def _array_bytes(value: object) -> int:
    """Return the bytes of all arrays in `value`, without copying any."""
    if isinstance(value, Mapping | list | tuple):
        return sum(map(_array_bytes, value.values() if isinstance(value, Mapping) else value))
    if isinstance(value, torch.Tensor):
        return value.numel() * value.element_size() if value.layout == torch.strided else 0
    return value.nbytes if isinstance(value, np.ndarray) else 0


def _plain(value: Any, shapes: set[tuple[int, ...]]) -> object:
    """Return `value` in the types of MessagePack, and add the shapes of its arrays to `shapes`."""
    if isinstance(value, np.generic) and value.dtype.kind in ARRAY_KINDS:
        value = value.item()
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, list | tuple):
        return tuple(_plain(one, shapes) for one in value)
    if isinstance(value, Mapping):
        if any(isinstance(key, torch.Tensor) for key in value):
            raise TrainerError("a tensor cannot be a key; use tolist()")
        return {_plain(key, shapes): _plain(one, shapes) for key, one in value.items()}
    extension = _extension(value)
    shapes.add(tuple(value.shape))
    return extension


def _extension(value: object) -> Ext:
    if isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_quantized:
        flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu").copy_(value.detach().reshape(-1))
        kind = str(value.dtype).removeprefix("torch.")
        return Ext(TENSOR, encode((kind, tuple(value.shape), flat.view(torch.uint8).numpy().tobytes())))
    if isinstance(value, np.ndarray) and value.dtype.kind in ARRAY_KINDS and not np.ma.is_masked(value):
        return Ext(ARRAY, encode((value.dtype.str, value.shape, value.tobytes())))
    raise TrainerError(
        f"this {type(value).__name__} cannot be sent; "
        "use numbers, texts, lists, dictionaries, or dense arrays and tensors of numbers"
    )


def _array_in(code: int, content: memoryview) -> object:
    kind, shape, data = decode(content, type=tuple[str, tuple[int, ...], bytearray])
    if code == ARRAY and np.dtype(kind).kind in ARRAY_KINDS:
        return np.frombuffer(data, kind).reshape(shape)
    if code == TENSOR and isinstance(dtype := vars(torch).get(kind), torch.dtype):
        flat = torch.frombuffer(data, dtype=dtype).clone() if data else torch.empty(0, dtype=dtype, device="cpu")
        return flat.reshape(shape)
    raise TrainerError(f"a site has sent an array of the unknown type {kind!r}")
