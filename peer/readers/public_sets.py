"""Readers for public data sets: MNIST, CIFAR, LEAF, plays, and everything that the `datasets` library loads.

Shapes: N samples, n selected samples, C colour channels, T characters, F features.
"""

import codecs
import gzip
import io
import math
import pickle
import re
import struct
import tarfile
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from peer.errors import TrainerError, need
from peer.readers.files import note_unreadable, text_chunks
from peer.readers.hub import prefer_cache
from topology.nesting import parse_json
from topology.text import NotTextError, text_of

Rows = NDArray[np.int64]
Values = NDArray[Any]

TEXT_BYTES = 80
"""A model gets this number of bytes from the end of a text. LEAF's Shakespeare samples have this length."""


class ColumnSamples(Protocol):
    """N samples with named columns."""

    @property
    def names(self) -> tuple[str, ...]:
        """The column names."""

    def column(self, name: str) -> Values:
        """Return a column of numbers or texts, [N]."""

    def inputs(self, name: str, rows: Rows) -> Values:
        """Return the model inputs of the samples `rows`.

        Images are uint8 [n, C, height, width], texts uint8 [n, T] (see `as_bytes`), and numbers float32 [n, F].
        """


class InMemory:
    """`ColumnSamples` whose columns are arrays [N, ...], or functions that build the requested rows."""

    def __init__(self, columns: Mapping[str, Values | Callable[[Rows], Values]]) -> None:
        self._columns = columns

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._columns)

    def column(self, name: str) -> Values:
        found = self._columns[name]
        if callable(found) or found.ndim != 1:
            raise TrainerError(f"column {name!r} has no single number or text for each sample")
        return found

    def inputs(self, name: str, rows: Rows) -> Values:
        found = self._columns[name]
        return found(rows) if callable(found) else found[rows]


class Splits(NamedTuple):
    """A data set. `test` is None if it has no test split."""

    train: ColumnSamples
    test: ColumnSamples | None


def as_bytes(texts: Sequence[str], length: int = TEXT_BYTES) -> NDArray[np.uint8]:
    """Return the end of each text in UTF-8, uint8 [N, T]. Shorter texts are padded with zeros on the left."""
    ends = b"".join(text[-length:].encode()[-length:].rjust(length, b"\0") for text in texts)
    return np.frombuffer(ends, dtype=np.uint8).reshape(len(texts), length)


NAMES = ("train", "t10k")  # the file prefixes of the training set and the test set in MNIST's idx format
_IMAGES_MAGIC, _LABELS_MAGIC = 2051, 2049

Pairs = tuple[NDArray[np.uint8], NDArray[np.uint8]]  # images [N, height, width] and labels [N]


def idx_sets(folder: Path) -> dict[str, Pairs]:
    """Read the idx files in a folder, such as `train-images-idx3-ubyte`, by `NAMES`. Raises `TrainerError`."""
    return {name: _read_set(folder, name) for name in NAMES if _file(folder, f"{name}-images")}


def idx_splits(folder: Path) -> Splits | None:
    """Return the idx set in a folder, with the columns `image` and `label`, or None if there is none."""
    found = [InMemory({"image": images[:, None], "label": labels}) for images, labels in idx_sets(folder).values()]
    return Splits(found[0], found[1] if len(found) > 1 else None) if found else None


def _file(folder: Path, stem: str) -> Path | None:
    axes = 3 if stem.endswith("images") else 1
    names = (f"{stem}-idx{axes}-ubyte{suffix}" for suffix in ("", ".gz"))
    return next((folder / name for name in names if (folder / name).is_file()), None)


def _read_set(folder: Path, name: str) -> Pairs:
    images = _read_idx(_file(folder, f"{name}-images"), folder / f"{name}-images", _IMAGES_MAGIC)
    labels = _read_idx(_file(folder, f"{name}-labels"), folder / f"{name}-labels", _LABELS_MAGIC)
    if len(images) != len(labels):
        raise TrainerError(f"{folder}: {name} has images {images.shape} and {len(labels)} labels")
    return images, labels


def _read_idx(path: Path | None, stem: Path, magic: int) -> NDArray[np.uint8]:
    if path is None:
        raise TrainerError(f"{stem}-...: no such file")
    try:
        content = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    except (OSError, EOFError) as error:
        raise TrainerError(f"{path}: cannot be read: {error}") from error
    axes = magic & 0xFF
    if len(content) < 4 + 4 * axes or struct.unpack(">I", content[:4]) != (magic,):
        raise TrainerError(f"{path}: not an idx file of {axes} axes")
    shape = struct.unpack(f">{axes}I", content[4 : 4 + 4 * axes])
    body = np.frombuffer(content, dtype=np.uint8, offset=4 + 4 * axes)
    if len(body) != int(np.prod(shape)):
        raise TrainerError(f"{path}: holds {len(body)} bytes, its header says {shape}")
    return body.reshape(shape).copy()


SHAPE = (3, 32, 32)
SIZE_BYTES = 3 * 32 * 32
_TRAIN, _TEST = re.compile(r"(data_batch_\d|train)(\.bin)?"), re.compile(r"(test_batch|test)(\.bin)?")

Part = dict[str, NDArray[Any]]  # columns: `image` [N, 3, 32, 32] and one or two of labels [N]


def cifar_splits(path: Path) -> Splits | None:
    """Read CIFAR-10 or CIFAR-100, Python or binary version, from a folder or an archive. None if it is not CIFAR.

    The columns are `image` and `label`, or for CIFAR-100 `image`, `fine_label` and `coarse_label`. Raises
    `TrainerError` for a damaged set.
    Source: [Krizhevsky 2009, Learning Multiple Layers of Features from Tiny Images].
    """
    found: dict[re.Pattern[str], list[Part]] = {_TRAIN: [], _TEST: []}
    try:
        for name, content in _files(path):
            kind = _TRAIN if _TRAIN.fullmatch(name) else _TEST
            found[kind].append(_binary(name, content) if name.endswith(".bin") else _pickled(content))
    except (OSError, EOFError, tarfile.TarError, zipfile.BadZipFile) as error:
        raise TrainerError(f"{path}: cannot be read: {error}") from None
    except (ValueError, LookupError, TypeError, AttributeError, ImportError, pickle.UnpicklingError) as error:
        raise TrainerError(f"{path}: {name} is not a CIFAR file: {error}") from None
    if not found[_TRAIN]:
        return None
    return Splits(_joined(found[_TRAIN]), _joined(found[_TEST]) if found[_TEST] else None)


def _files(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield name and content of the files with samples, in the order of their names."""
    if path.is_dir():
        note_unreadable(path)
        for file in sorted(path.rglob("*")):
            if file.is_file() and _is_part(file.name):
                yield file.name, file.read_bytes()
    elif zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as archive:
            for entry in sorted(archive.namelist()):
                if _is_part(PurePosixPath(entry).name):
                    yield PurePosixPath(entry).name, archive.read(entry)
    elif tarfile.is_tarfile(path):
        yield from sorted(_in_tar(path))


def _in_tar(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the files in archive order, because each backward seek in a compressed archive decompresses it again."""
    with tarfile.open(path) as archive:
        for member in archive:
            name = PurePosixPath(member.name).name
            if member.isfile() and _is_part(name) and (file := archive.extractfile(member)) is not None:
                yield name, file.read()


def _is_part(name: str) -> bool:
    return bool(_TRAIN.fullmatch(name) or _TEST.fullmatch(name))


def _binary(name: str, content: bytes) -> Part:
    """Read rows of one label (CIFAR-10) or two (CIFAR-100), and the bytes of an image."""
    labels = ("label",) if "batch" in name else ("coarse_label", "fine_label")
    rows = np.frombuffer(content, dtype=np.uint8).reshape(-1, len(labels) + SIZE_BYTES)
    columns = {label: rows[:, place] for place, label in enumerate(labels)}
    return {"image": rows[:, len(labels) :].reshape(-1, *SHAPE), **columns}


def _pickled(content: bytes) -> Part:
    table: Mapping[Any, Any] = _Arrays(io.BytesIO(content), encoding="bytes").load()
    columns = {key.decode() if isinstance(key, bytes) else key: value for key, value in table.items()}
    labels = {
        name[:-1]: np.array(columns[name]) for name in ("labels", "fine_labels", "coarse_labels") if name in columns
    }
    if not labels:
        raise ValueError("it has no labels")
    return {"image": np.asarray(columns["data"], dtype=np.uint8).reshape(-1, *SHAPE), **labels}


def _joined(parts: list[Part]) -> InMemory:
    return InMemory({name: np.concatenate([part[name] for part in parts]) for name in parts[0]})


class _Arrays(pickle.Unpickler):
    """Unpickles only arrays and built-in values, because an arbitrary pickle could run code."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("_codecs", "encode"):  # how Python 3 writes bytes for Python 2
            return codecs.encode
        if (module, name) in (("numpy", "ndarray"), ("numpy", "dtype")):
            return getattr(np, name)
        if name == "_reconstruct" and module in ("numpy.core.multiarray", "numpy._core.multiarray"):
            return _empty
        raise pickle.UnpicklingError(f"it holds a {module}.{name}")


def _empty(kind: type[NDArray[Any]], shape: tuple[int, ...], dtype: bytes) -> NDArray[Any]:  # noqa: ARG001  as numpy's
    """Return an array that the pickle then fills."""
    return np.ndarray.__new__(np.ndarray, (0,), dtype=np.int8)


USERS, DATA = "users", "user_data"
_HEAD_BYTES = 64 * 1024


def leaf_splits(path: Path) -> Splits | None:
    """Read a LEAF set from a file or a folder. None if it is not LEAF. Raises `TrainerError` for a damaged set.

        {"users": ["f0000_14", ...], "user_data": {"f0000_14": {"x": [...], "y": [...]}, ...}, ...}

    The JSON files are in the folders `train` and `test`, or all in one folder. The columns are `x`, `y` and `user`.
    Source: [Caldas et al. 2018, LEAF: A Benchmark for Federated Settings].
    """
    note_unreadable(path)
    files = [path] if path.is_file() else sorted(path.rglob("*.json"))
    files = [file for file in files if _is_leaf(file)]
    if not files:
        return None
    tests = [file for file in files if file.parent.name == "test" and file != path]
    train = [file for file in files if file.parent.name == "train"] or [file for file in files if file not in tests]
    if not train:
        raise TrainerError(f"{path}: has only a test set; name the folder with `train` and `test` in it")
    return Splits(_read_leaf(train), _read_leaf(tests) if tests else None)


def _is_leaf(path: Path) -> bool:
    if path.suffix.lower() != ".json":
        return False
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    return head.lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"{") and f'"{USERS}"'.encode() in head


def _read_leaf(paths: Sequence[Path]) -> InMemory:
    inputs: list[NDArray[Any]] = []
    labels: list[Any] = []
    users: list[str] = []
    for path in paths:
        try:
            samples_of = parse_json(text_of(path.read_bytes()))[DATA]
            for user, samples in samples_of.items():
                if len(samples["x"]) != len(samples["y"]):
                    raise ValueError(f"user {user!r} has {len(samples['x'])} x and {len(samples['y'])} y")
                if samples["x"]:
                    inputs.append(_inputs(samples["x"]))
                    labels += samples["y"]
                    users += [user] * len(samples["y"])
        except NotTextError as error:
            raise TrainerError(f"{path}{error}") from None
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise TrainerError(f"{path}: is not a LEAF data set: {error}") from None
    if not inputs:
        raise TrainerError(f"{paths[0]}: no samples")
    if len({part.shape[1:] for part in inputs}) > 1:
        raise TrainerError(f"{paths[0]}: samples differ in size")
    return InMemory({"x": np.concatenate(inputs), "y": np.array(labels), "user": np.array(users)})


def _inputs(samples: Sequence[Any]) -> NDArray[Any]:
    """Return texts as bytes, square arrays in 0..1 as grey images, and other numbers unchanged."""
    if isinstance(samples[0], str):
        return as_bytes(samples)
    values = np.array(samples, dtype=np.float32)
    if values.ndim != 2:
        raise ValueError(f"x must be texts or lists of numbers, got {str(samples[0])[:40]!r}")
    side = math.isqrt(values.shape[1])
    if side < 8 or side * side != values.shape[1] or values.min() < 0 or values.max() > 1:
        return values
    return (values * 255).round().astype(np.uint8).reshape(-1, 1, side, side)


_SPEAKER = re.compile(r"(\S.{0,79}):\s*")


def speech_splits(path: Path) -> Splits:
    """Read a play, an interview or a chat from a text file. Raises `TrainerError` if it has no speeches.

        First Citizen:
        Before we proceed any further, hear me speak.

    A speech is the speaker's name with a colon, then the text up to a blank line. As in LEAF's Shakespeare, each
    speaker's lines form one text. A sample is a window `x` of that text, the next character `y`, and the `speaker`.
    """
    speeches: dict[str, list[str]] = {}
    speaker, is_begin = "", True
    for line in "".join(text_chunks(path)).split("\n"):
        named = _SPEAKER.fullmatch(line) if is_begin else None
        if named is not None:
            speaker = named[1]
        elif speaker and line.strip():
            speeches.setdefault(speaker, []).append(line)
        is_begin = not line.strip()
    texts = {name: "\n".join(lines).encode() for name, lines in speeches.items()}
    texts = {name: text for name, text in texts.items() if len(text) > TEXT_BYTES}
    if not texts:
        raise TrainerError(f"{path}: no speeches; expected a speaker on a line with a colon, and the text below it")
    whole = np.frombuffer(b"".join(texts.values()), dtype=np.uint8)
    sizes = np.array([len(text) for text in texts.values()])
    begins = np.concatenate(
        [begin + np.arange(size - TEXT_BYTES) for begin, size in zip(sizes.cumsum() - sizes, sizes, strict=True)]
    )

    def stretches(rows: Rows) -> Values:
        found: Values = np.lib.stride_tricks.sliding_window_view(whole, TEXT_BYTES)[begins[rows]]
        return found

    speakers = np.repeat(np.array(list(texts)), sizes - TEXT_BYTES)
    return Splits(InMemory({"x": stretches, "y": whole[begins + TEXT_BYTES], "speaker": speakers}), None)


AT_ONCE = 1000  # the number of images that are decoded at once
TRAIN, TESTS = "train", ("test", "validation", "valid", "dev")
SAVED = ("state.json", "dataset_dict.json")  # files that mark a folder from `save_to_disk`
IMAGE_FIELDS = {"bytes", "path"}  # the fields of an image column in a Parquet file without type metadata
FORMS = {".parquet": "parquet", ".csv": "csv", ".tsv": "csv", ".jsonl": "json", ".json": "json", ".arrow": "arrow"}


def hub_splits(name: str, subset: str = "", revision: str = "") -> Splits:
    """Load a set from the hub or its cache. Raises `TrainerError`, or `ConfigError` if the library is missing."""
    need("datasets", "PIL")
    prefer_cache()
    import datasets

    return _splits(name, lambda: datasets.load_dataset(name, subset or None, revision=revision or None))


def saved_splits(path: Path) -> Splits:
    """Load Parquet, CSV, JSON lines or a folder from `save_to_disk`. Raises the same errors as `hub_splits`."""
    need("datasets", "PIL")
    import datasets

    def load() -> Any:
        if path.is_dir():
            is_saved = any((path / name).exists() for name in SAVED)
            return datasets.load_from_disk(str(path)) if is_saved else datasets.load_dataset(str(path))
        return datasets.load_dataset(FORMS[path.suffix.lower()], data_files=str(path))

    return _splits(str(path), load)


def _splits(name: str, load: Any) -> Splits:
    from datasets.exceptions import DatasetsError

    try:
        found = load()
    except (DatasetsError, OSError, ValueError, RuntimeError) as error:
        lines = str(error).strip().splitlines() or [type(error).__name__]
        raise TrainerError(f"{name}: cannot be loaded as a data set: {lines[0]}") from None
    splits: Mapping[str, Any] = found if isinstance(found, Mapping) else {TRAIN: found}
    if TRAIN not in splits and len(splits) > 1:
        raise TrainerError(f"{name}: has no part {TRAIN!r}, but {', '.join(splits)}")
    train = splits.get(TRAIN, next(iter(splits.values())))
    test = next((splits[part] for part in TESTS if part in splits and splits[part] is not train), None)
    return Splits(HubSamples(name, train), None if test is None else HubSamples(name, test))


class HubSamples:
    """`ColumnSamples` of a `datasets.Dataset`. Images are decoded on demand."""

    def __init__(self, source: str, samples: Any) -> None:
        import datasets

        for name, feature in samples.features.items():
            if isinstance(feature, Mapping) and set(feature) == IMAGE_FIELDS:
                samples = samples.cast_column(name, datasets.Image())
        self._source, self._samples = source, samples
        self._modes: dict[str, str] = {}

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._samples.column_names)

    def column(self, name: str) -> Values:
        values = np.asarray(self._samples[name][:])
        if values.ndim != 1 or values.dtype.kind not in "biuU":
            raise TrainerError(f"{self._source}: column {name!r} has no whole number or text for each sample")
        return values

    def inputs(self, name: str, rows: Rows) -> Values:
        chosen = self._samples.select_columns(name).select(rows)
        parts = [self._as_inputs(name, chosen[begin : begin + AT_ONCE][name]) for begin in range(0, len(rows), AT_ONCE)]
        shapes = sorted({part.shape[1:] for part in parts})
        if len(shapes) > 1:
            raise self._differ(name, shapes)
        return np.concatenate(parts)

    def _as_inputs(self, name: str, values: Sequence[Any]) -> Values:
        if isinstance(values[0], str):
            return as_bytes(values)
        if not hasattr(values[0], "convert"):
            return self._as_numbers(name, values)
        sizes = sorted({image.size for image in values})
        if len(sizes) > 1:
            raise self._differ(name, sizes)
        pixels = np.stack([np.asarray(image.convert(self._mode(name))) for image in values])
        return pixels[:, None] if pixels.ndim == 3 else pixels.transpose(0, 3, 1, 2)

    def _as_numbers(self, name: str, values: Sequence[Any]) -> Values:
        try:
            numbers = np.array(values, dtype=np.float32)
        except TypeError, ValueError:
            raise TrainerError(
                f"{self._source}: column {name!r} has no images, no texts and no lists of numbers of equal length"
            ) from None
        if numbers.ndim == 1:
            raise TrainerError(
                f"{self._source}: column {name!r} has a single number in each sample; for a table use task `table`"
            )
        return numbers

    def _mode(self, name: str) -> str:
        """Return the Pillow mode for a column. Its first image decides between grey and colour."""
        if name not in self._modes:
            first = self._samples[0][name]
            self._modes[name] = "L" if first.mode in ("1", "L", "I", "I;16", "F") else "RGB"
        return self._modes[name]

    def _differ(self, name: str, sizes: Sequence[Any]) -> TrainerError:
        return TrainerError(
            f"{self._source}: column {name!r} has samples of different sizes ({sizes[0]}, {sizes[1]}); for such images"
            " use task `images`"
        )
