"""Small data sets in the forms of well-known ones: drawn at random, but one sees of which class an image is.

Nothing in them is from the sets whose forms they have.
"""

import gzip
import io
import json
import struct
import tarfile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray


def images(count: int, *, size: int = 32, colours: int = 3, classes: int = 4, seed: int = 1) -> tuple[Any, Any]:
    """Return dark images uint8 [N, C, size, size] with a bright stripe that tells their class, and the classes [N]."""
    rng = np.random.RandomState(seed)
    labels = np.arange(count) % classes
    pixels = rng.randint(0, 60, (count, colours, size, size), dtype=np.uint8)
    width = size // classes
    for image, label in zip(pixels, labels, strict=True):
        image[:, :, label * width : (label + 1) * width] += 180
    return pixels, labels


def pickled_by_python_2(pixels: NDArray[np.uint8], labels: list[int]) -> bytes:
    """Return {"data": pixels [N, 3072], "labels": labels} as Python 2 pickled it for CIFAR-10: texts are bytes."""

    def text(value: bytes) -> bytes:
        return b"T" + struct.pack("<I", len(value)) + value

    def number(value: int) -> bytes:
        return b"J" + struct.pack("<i", value)

    array = b"cnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\n" + number(0) + b"\x85" + text(b"b") + b"\x87R"
    dtype = b"cnumpy\ndtype\n" + text(b"u1") + number(0) + number(1) + b"\x87R"
    dtype += b"(" + number(3) + text(b"|") + b"NNN" + number(-1) + number(-1) + number(0) + b"tb"
    shape = number(pixels.shape[0]) + number(pixels.shape[1]) + b"\x86"
    array += b"(" + number(1) + shape + dtype + b"\x89" + text(pixels.tobytes()) + b"tb"
    listed = b"](" + b"".join(map(number, labels)) + b"e"
    return b"\x80\x02}(" + text(b"data") + array + text(b"labels") + listed + text(b"batch_label") + text(b"1") + b"u."


def cifar_files(count: int = 24) -> dict[str, bytes]:
    """Return the files of CIFAR-10's Python version by their names: two batches to train on, and one to test on."""
    files = {}
    for seed, name in enumerate(("data_batch_1", "data_batch_2", "test_batch"), 1):
        pixels, labels = images(count, seed=seed)
        files[name] = pickled_by_python_2(pixels.reshape(count, -1), labels.tolist())
    return files


def cifar_binary_files(count: int = 24) -> dict[str, bytes]:
    """Return the same samples as CIFAR-10's binary version has them."""
    files = {}
    for seed, name in enumerate(("data_batch_1.bin", "data_batch_2.bin", "test_batch.bin"), 1):
        pixels, labels = images(count, seed=seed)
        rows = np.concatenate([labels[:, None].astype(np.uint8), pixels.reshape(count, -1)], axis=1)
        files[name] = rows.tobytes()
    return files


def write_archive(path: Path, folder: str, files: dict[str, bytes]) -> Path:
    """Write a packed archive with files in a folder, and a page about them."""
    with tarfile.open(path, "w:gz") as archive:
        for name, content in {**files, "readme.html": b"<p>"}.items():
            entry = tarfile.TarInfo(f"{folder}/{name}")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return path


def write_leaf(path: Path, samples_of: dict[str, tuple[list[Any], list[Any]]]) -> None:
    """Write a JSON file as LEAF's scripts do."""
    path.parent.mkdir(parents=True, exist_ok=True)
    data = {user: {"x": x, "y": y} for user, (x, y) in samples_of.items()}
    sizes = [len(x) for x, _ in samples_of.values()]
    path.write_text(json.dumps({"users": list(data), "num_samples": sizes, "user_data": data}))


def write_idx(folder: Path, name: str, pixels: NDArray[np.uint8], labels: NDArray[Any]) -> None:
    """Write grey images [N, 1, height, width] and their labels in the format of MNIST, packed."""
    heads = (struct.pack(">4I", 2051, len(pixels), *pixels.shape[2:]), struct.pack(">2I", 2049, len(labels)))
    bodies = (pixels.tobytes(), labels.astype(np.uint8).tobytes())
    for kind, head, body in zip(("images-idx3", "labels-idx1"), heads, bodies, strict=True):
        (folder / f"{name}-{kind}-ubyte.gz").write_bytes(gzip.compress(head + body))
