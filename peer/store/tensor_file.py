"""Writes safetensors files, checks received ones, and lists the tensors of any such file.

    8 bytes   little-endian length N of the header
    N bytes   JSON {"name": {"dtype", "shape", "data_offsets": [begin, end]}, ...}, padded with spaces to 8 k bytes
    the rest  raw little-endian tensors at these offsets

The library's writer is not used, because it needs a second copy of the whole file in memory.

A received file is checked here before anything maps it. Its `FileLayout` is known in advance: one float32 tensor `x` of
shape `[D]`, or the tensors of the swarm's codec. The header must match the library's spelling byte for byte, so that no
two readers can interpret it differently.

Source: the format's description in the README of huggingface/safetensors.
"""

import math
import os
import struct
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

import msgspec

from peer.core.messages import decoded_in_threads
from peer.errors import StoreError
from peer.store.dag import MAX_TENSORS, TensorEntry
from peer.system.atomic import HashingWriter, plain_reason

MAX_RECEIVED_HEADER_BYTES = 256  # an honest one has about 72
MAX_HEADER_BYTES = 1 << 21  # for `layout_of`: 8192 tensors with names of 100 letters
_LENGTH = struct.Struct("<Q")
_ALIGNMENT = 8
_ITEM_BYTES = {
    "F64": 8, "I64": 8, "F32": 4, "I32": 4, "F16": 2, "BF16": 2, "I16": 2, "I8": 1, "U8": 1, "BOOL": 1,
}  # fmt: skip


class Pieces(Protocol):
    """Bytes that are produced in pieces. Each piece is valid only until the next one is requested."""

    @property
    def nbytes(self) -> int: ...

    def __iter__(self) -> Iterator[memoryview]: ...


class TensorData(NamedTuple):
    """A tensor as raw bytes, in C order and little-endian. `dtype` is the format's name for it (`F32`, `I64`, ...)."""

    dtype: str
    shape: tuple[int, ...]
    data: memoryview | Pieces


class TensorShape(NamedTuple):
    """A tensor without its values. `dtype` is as in `TensorData`."""

    dtype: str
    shape: tuple[int, ...]

    @property
    def num_bytes(self) -> int:
        return math.prod(self.shape) * _ITEM_BYTES[self.dtype]


class _TensorEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


_decoder = msgspec.json.Decoder(dict[str, _TensorEntry])


class FileLayout:
    """The only valid layout for a file of `tensors`: largest element type first, then by name, without gaps."""

    def __init__(self, tensors: Mapping[str, TensorShape]) -> None:
        self._entries: dict[str, _TensorEntry] = {}
        end = 0
        for name in sorted(tensors, key=lambda name: (-_item_bytes(tensors[name]), name)):
            begin, end = end, end + tensors[name].num_bytes
            self._entries[name] = _TensorEntry(*tensors[name], (begin, end))
        self.prefix = _prefix(self._entries)
        self.size_bytes = len(self.prefix) + end
        self._max_header_bytes = max(MAX_RECEIVED_HEADER_BYTES, len(self.prefix) - _LENGTH.size)

    @property
    def names(self) -> tuple[str, ...]:
        """The tensors, in the order of the file."""
        return tuple(self._entries)

    def place(self, name: str) -> tuple[int, int]:
        """Return where the values of a tensor begin and end, in bytes from the beginning of the file."""
        begin, end = self._entries[name].data_offsets
        return len(self.prefix) + begin, len(self.prefix) + end

    def check(self, path: Path) -> str:
        """Return `""` if `path` has this layout, otherwise `bad_file` or `wrong_shape`.

        This reads only the header, and only up to an honest header's length. No content causes an exception.
        Raises `StoreError` if the file cannot be read.
        """
        try:
            with path.open("rb") as file:
                return self._verdict(file, os.fstat(file.fileno()).st_size)
        except OSError as error:
            raise StoreError(f"cannot read {path}: {plain_reason(error)}") from error

    def _verdict(self, file: BinaryIO, size_bytes: int) -> str:
        prefix = file.read(_LENGTH.size)
        if len(prefix) < _LENGTH.size:
            return "bad_file"
        (header_bytes,) = _LENGTH.unpack(prefix)
        if header_bytes > self._max_header_bytes or header_bytes % _ALIGNMENT:
            return "bad_file"
        header = file.read(header_bytes)
        try:
            entries = _decoder.decode(header)
        except msgspec.DecodeError, UnicodeDecodeError:
            return "bad_file"
        if prefix + header != _prefix(entries) or list(entries) != list(self._entries):
            return "bad_file"
        if any((entries[name].dtype, entries[name].shape) != (e.dtype, e.shape) for name, e in self._entries.items()):
            return "wrong_shape"
        return "" if entries == self._entries and size_bytes == self.size_bytes else "bad_file"


def snapshot_layout(width: int) -> FileLayout:
    """Return the layout of a snapshot of `width` parameters without a codec."""
    return FileLayout({"x": TensorShape("F32", (width,))})


def snapshot_size(width: int) -> int:
    """Return the size in bytes of a snapshot file of `width` parameters, header included."""
    return snapshot_layout(width).size_bytes


class TensorFile:
    """`tensors` as the content of one safetensors file; nothing is copied."""

    def __init__(self, tensors: Mapping[str, TensorData]) -> None:
        self.layout = FileLayout({name: TensorShape(tensor.dtype, tensor.shape) for name, tensor in tensors.items()})
        self._data = [tensors[name].data for name in self.layout.names if tensors[name].data.nbytes]
        self.size_bytes = self.layout.size_bytes

    def pieces(self) -> Iterator[memoryview]:
        """Yield the bytes of the file. Each piece is valid only until the next one is requested."""
        yield memoryview(self.layout.prefix)
        for data in self._data:
            yield from (data,) if isinstance(data, memoryview) else data

    def write(self, sink: HashingWriter) -> None:
        """Write the file. Raises `OSError`."""
        for piece in self.pieces():
            sink.write(piece)


def tensors_in(path: Path, prefix: str) -> dict[str, TensorData]:
    """Read the tensors whose names begin with `prefix` from an intact `TensorFile`. Raises `OSError`."""
    found = {}
    with path.open("rb") as file:
        (header_bytes,) = _LENGTH.unpack(file.read(_LENGTH.size))
        for name, entry in _decoder.decode(file.read(header_bytes)).items():
            if name.startswith(prefix):
                begin, end = entry.data_offsets
                file.seek(_LENGTH.size + header_bytes + begin)
                found[name] = TensorData(entry.dtype, entry.shape, memoryview(file.read(end - begin)))
    return found


def _prefix(entries: Mapping[str, _TensorEntry]) -> bytes:
    header = msgspec.json.encode(entries)
    header += b" " * (-len(header) % _ALIGNMENT)
    return _LENGTH.pack(len(header)) + header


def _item_bytes(tensor: TensorShape) -> int:
    return _ITEM_BYTES[tensor.dtype] if tensor.num_bytes else 0


@decoded_in_threads
class _HeaderEntry(msgspec.Struct, frozen=True):
    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


def layout_of(file: BinaryIO) -> tuple[TensorEntry, ...]:
    """Return the tensors of `file`, ordered by offset, for display and for root blocks. Raises `OSError`.

    This reads only the header. The result is empty for another format, or if the header exceeds a root block's limits.
    It is no check of a received model: use `FileLayout.check` for that.
    """
    size_bytes = os.fstat(file.fileno()).st_size
    prefix = os.pread(file.fileno(), _LENGTH.size, 0)
    if len(prefix) < _LENGTH.size:
        return ()
    (header_bytes,) = _LENGTH.unpack(prefix)
    if header_bytes > min(MAX_HEADER_BYTES, size_bytes - _LENGTH.size):
        return ()
    try:
        raw = msgspec.json.decode(os.pread(file.fileno(), header_bytes, _LENGTH.size), type=dict[str, msgspec.Raw])
        raw.pop("__metadata__", None)
        entries = {name: msgspec.json.decode(entry, type=_HeaderEntry) for name, entry in raw.items()}
        if len(entries) > MAX_TENSORS:
            return ()
        begin = _LENGTH.size + header_bytes
        layout = [_tensor(name, entry, begin) for name, entry in entries.items()]
        return _in_order(msgspec.convert(msgspec.to_builtins(layout), list[TensorEntry]), size_bytes)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return ()


def _tensor(name: str, entry: _HeaderEntry, begin: int) -> TensorEntry:
    first, end = entry.data_offsets
    return TensorEntry(name=name, dtype=entry.dtype, shape=entry.shape, offset=begin + first, length=end - first)


def _in_order(layout: list[TensorEntry], size_bytes: int) -> tuple[TensorEntry, ...]:
    ordered = sorted(layout, key=lambda tensor: (tensor.offset, tensor.length))
    end = 0
    for tensor in ordered:
        if tensor.offset < end:
            return ()
        end = tensor.offset + tensor.length
    return tuple(ordered) if end <= size_bytes else ()
