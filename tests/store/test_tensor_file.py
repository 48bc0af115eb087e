"""Safetensors files: writing them, checking received ones, and listing their tensors."""

import json
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.numpy import save

from peer.errors import StoreError
from peer.store.tensor_file import (
    MAX_RECEIVED_HEADER_BYTES,
    FileLayout,
    TensorData,
    TensorFile,
    TensorShape,
    layout_of,
    snapshot_layout,
    snapshot_size,
)
from peer.system.atomic import atomic_write

WIDTH = 10
VALUES = np.arange(WIDTH, dtype=np.float32)


def file_of(header: bytes, body: bytes = VALUES.tobytes(), *, pad: bool = True) -> bytes:
    header += b" " * (-len(header) % 8) if pad else b""
    return struct.pack("<Q", len(header)) + header + body


def entry(**changes: object) -> bytes:
    fields = {"dtype": "F32", "shape": [WIDTH], "data_offsets": [0, 4 * WIDTH]} | changes
    return json.dumps({"x": fields}, separators=(",", ":")).encode()


def verdict(folder: Path, content: bytes, width: int = WIDTH) -> str:
    path = folder / "received"
    path.write_bytes(content)
    return snapshot_layout(width).check(path)


@pytest.mark.parametrize("width", [1, 9, 2410, 100_000])
def test_what_we_write_is_what_the_library_writes(tmp_path: Path, width: int) -> None:
    values = np.linspace(-1, 1, width, dtype=np.float32)
    path = tmp_path / "x.safetensors"
    content = TensorFile({"x": TensorData("F32", (width,), values.data)})
    written = atomic_write(path, content.write)
    assert path.read_bytes() == safetensors.numpy.save({"x": values})
    assert written.size_bytes == content.size_bytes == snapshot_size(width)
    assert snapshot_layout(width).check(path) == ""


def test_several_tensors_come_back_from_the_library(tmp_path: Path) -> None:
    tensors: dict[str, np.ndarray[Any, np.dtype[Any]]] = {
        "b": np.arange(3, dtype=np.uint8),
        "x": np.ones((1, 5), dtype=np.float32),
        "steps": np.array(7, dtype=np.int64),
        "none": np.zeros((0, 4), dtype=np.float32),
    }
    words = {"uint8": "U8", "float32": "F32", "int64": "I64"}
    data = {name: TensorData(words[str(a.dtype)], a.shape, a.data) for name, a in tensors.items()}
    atomic_write(tmp_path / "t", TensorFile(data).write)
    loaded = safetensors.numpy.load_file(tmp_path / "t")
    assert loaded.keys() == tensors.keys()
    for name, array in tensors.items():
        assert loaded[name].dtype == array.dtype
        np.testing.assert_array_equal(loaded[name], array)


HOSTILE = {
    "empty": b"",
    "cut in the length": b"\x48\0\0",
    "header of 8 GB": struct.pack("<Q", 8 << 30) + entry(),
    "header of 2^64-1": b"\xff" * 8 + entry(),
    "header longer than allowed": file_of(entry() + b" " * MAX_RECEIVED_HEADER_BYTES),
    "header longer than the file": struct.pack("<Q", 128) + entry(),
    "no header": struct.pack("<Q", 0) + VALUES.tobytes(),
    "not padded to 8": file_of(entry() + b" ", pad=False),
    "not UTF-8": file_of(b'{"\xff":{}}'),
    "not JSON": file_of(b"{{{{"),
    "deep": file_of(b"[" * 200),
    "a list": file_of(b"[1,2]"),
    "no tensor": file_of(b"{}"),
    "metadata only": file_of(b'{"__metadata__":{"a":"b"}}'),
    "with metadata": file_of(b'{"__metadata__":{"a":"b"},' + entry()[1:]),
    "two tensors": file_of(entry()[:-1] + b"," + entry()[1:].replace(b"x", b"y")),
    "the same tensor twice": file_of(entry(shape=[5, 2])[:-1] + b"," + entry()[1:]),
    "another name": file_of(entry().replace(b"x", b"y")),
    "unknown field": file_of(entry(more=1)),
    "spelled in another way": file_of(entry().replace(b",", b", ")),
    "fields in another order": file_of(b'{"x":{"shape":[10],"dtype":"F32","data_offsets":[0,40]}}'),
    "text behind the header": file_of(entry() + b"x"),
    "offsets backwards": file_of(entry(data_offsets=[40, 0])),
    "offsets with a hole": file_of(entry(data_offsets=[4, 44]), VALUES.tobytes() + b"\0" * 4),
    "offsets past the end": file_of(entry(data_offsets=[0, 1 << 40])),
    "offset of more than 64 bits": file_of(entry(data_offsets=[0, 1 << 70])),
    "negative offsets": file_of(entry(data_offsets=[-40, 0])),
    "three offsets": file_of(entry(data_offsets=[0, 40, 40])),
    "fractional shape": file_of(entry(shape=[10.0])),
    "values cut short": file_of(entry(), VALUES.tobytes()[:-1]),
    "values and more": file_of(entry(), VALUES.tobytes() + b"\0"),
}


@pytest.mark.parametrize("content", HOSTILE.values(), ids=HOSTILE.keys())
def test_a_file_that_is_not_one_tensor_x_is_bad(tmp_path: Path, content: bytes) -> None:
    assert verdict(tmp_path, content) == "bad_file"


@pytest.mark.parametrize(
    "changes",
    [
        {"dtype": "F64"},
        {"dtype": "BF16"},
        {"dtype": "NONSENSE"},
        {"shape": []},
        {"shape": [9]},
        {"shape": [-10]},
        {"shape": [1 << 62]},
        {"shape": [5, 2]},
        {"shape": [1, 10]},
    ],
    ids=str,
)
def test_another_shape_or_type_is_named(tmp_path: Path, changes: dict[str, object]) -> None:
    assert verdict(tmp_path, file_of(entry(**changes))) == "wrong_shape"


def test_a_missing_file_is_our_own_fault(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="cannot read"):
        snapshot_layout(WIDTH).check(tmp_path / "absent")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("fuzz")


@settings(deadline=None)
@given(content=st.binary(max_size=400))
def test_no_bytes_raise(folder: Path, content: bytes) -> None:
    assert verdict(folder, content) == "bad_file"


@settings(deadline=None)
@given(place=st.integers(0, 79), value=st.integers(0, 255))
def test_no_changed_byte_of_the_header_passes(folder: Path, place: int, value: int) -> None:
    sound = file_of(entry())
    place %= len(sound) - 4 * WIDTH
    content = sound[:place] + bytes([value]) + sound[place + 1 :]
    assert (verdict(folder, content) == "") == (content == sound)


# Several tensors, as a codec writes them ----------------------------------------------------------------------------

FORM = {
    "index": TensorShape("U8", (5,)),
    "seed": TensorShape("I64", ()),
    "values": TensorShape("F32", (4,)),
    "with a name that makes the header longer than that of a plain snapshot": TensorShape("F32", (2, 3)),
}
CODED = FileLayout(FORM)


def coded(**shapes: tuple[int, ...]) -> bytes:
    kinds = {"U8": np.uint8, "I64": np.int64, "F32": np.float32}
    return safetensors.numpy.save(
        {name: np.ones(shapes.get(name, shape), dtype=kinds[dtype]) for name, (dtype, shape) in FORM.items()}
    )


def coded_verdict(folder: Path, content: bytes) -> str:
    path = folder / "coded"
    path.write_bytes(content)
    return CODED.check(path)


def test_the_form_of_several_tensors_is_the_librarys(tmp_path: Path) -> None:
    content = coded()
    assert len(CODED.prefix) > MAX_RECEIVED_HEADER_BYTES
    assert content.startswith(CODED.prefix)
    assert len(content) == CODED.size_bytes
    assert coded_verdict(tmp_path, content) == ""
    begin, end = CODED.place("values")
    assert content[begin:end] == np.ones(4, dtype=np.float32).tobytes()
    assert begin % 4 == 0


def test_several_tensors_of_another_form_are_refused(tmp_path: Path) -> None:
    assert coded_verdict(tmp_path, coded(index=(6,))) == "wrong_shape"
    assert coded_verdict(tmp_path, coded(values=(2, 2))) == "wrong_shape"
    assert coded_verdict(tmp_path, file_of(entry())) == "bad_file"
    assert coded_verdict(tmp_path, coded()[:-1]) == "bad_file"
    assert coded_verdict(tmp_path, coded() + b"\0") == "bad_file"
    assert coded_verdict(tmp_path, safetensors.numpy.save({"index": np.ones(5, dtype=np.uint8)})) == "bad_file"


@settings(deadline=None)
@given(place=st.integers(0, len(CODED.prefix) - 1), value=st.integers(0, 255))
def test_no_changed_byte_of_a_longer_header_passes(folder: Path, place: int, value: int) -> None:
    sound = coded()
    content = sound[:place] + bytes([value]) + sound[place + 1 :]
    assert (coded_verdict(folder, content) == "") == (content == sound)


# Which tensors a file holds: as the library writes them; no layout for anything else.


def layout(tmp_path: Path, data: bytes) -> list[tuple[str, str, tuple[int, ...], int, int]]:
    path = tmp_path / "file"
    path.write_bytes(data)
    with path.open("rb") as file:
        return [(each.name, each.dtype, each.shape, each.offset, each.length) for each in layout_of(file)]


def with_header(header: object, rest: bytes = b"") -> bytes:
    text = json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + rest


def test_the_tensors_of_a_model_lie_where_it_says(tmp_path: Path) -> None:
    weights, bias = np.arange(6, dtype=np.float32).reshape(2, 3), np.arange(4, dtype=np.int64)
    data = save({"weights": weights, "bias": bias}, metadata={"made": "here"})
    found = {name: (dtype, shape, data[at : at + size]) for name, dtype, shape, at, size in layout(tmp_path, data)}
    assert found == {"weights": ("F32", (2, 3), weights.tobytes()), "bias": ("I64", (4,), bias.tobytes())}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"text",
        bytes(8),
        struct.pack("<Q", 2**63) + b"{}",
        struct.pack("<Q", 3) + b"{}",
        struct.pack("<Q", 5005) + b'{"x":' + b"[" * 5000,
        with_header([]),
        with_header({"x": {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]}}),
        with_header({"x": {"dtype": "F32", "shape": [1], "data_offsets": [4, 0]}}, bytes(4)),
        with_header({"x": {"dtype": "F32", "shape": [-1], "data_offsets": [0, 4]}}, bytes(4)),
        with_header({"x": {"dtype": "f32; rm", "shape": [1], "data_offsets": [0, 4]}}, bytes(4)),
        with_header({"x": {"dtype": "F32", "shape": [1] * 17, "data_offsets": [0, 4]}}, bytes(4)),
        with_header({"n" * 300: {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]}}, bytes(4)),
        with_header({name: {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]} for name in "ab"}, bytes(4)),
        with_header({str(i): {"dtype": "F32", "shape": [0], "data_offsets": [0, 0]} for i in range(8193)}),
    ],
)
def test_other_files_have_none(tmp_path: Path, data: bytes) -> None:
    assert layout(tmp_path, data) == []
