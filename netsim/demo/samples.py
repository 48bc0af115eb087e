"""The user's data for the demo: reads rows or images, and divides them into a test set and a share for each device."""

import contextlib
import zipfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from netsim.demo.run import DemoOptions
from peer.cli.swarm.chosen_task import parameters
from peer.config.column_map import category_key, key
from peer.errors import ConfigError, need_to_train
from peer.quoting import escape_unprintable
from peer.readers.class_folders import assign_splits, below_common_parent
from peer.readers.files import files_of, suffix_of
from peer.readers.formats.detection import ALL_SUFFIXES
from peer.readers.media import image_files
from peer.train.data.partition import Indices
from topology.registry import ComponentSpec

TEST_SHARE, MAX_TESTED = 0.2, 1000
MAX_SITES = 8  # that get a device each, unless `--peers` is given
MIN_SAMPLES = 5  # of a device
DEALT_SHARE = 0.2  # without `--by`, this share goes to any device, and the rest is divided by class
NUM_RANGES = 5  # an amount is split as if its quintiles were classes


@dataclass(frozen=True)
class DataOptions(DemoOptions):
    """The options of the demo on the user's data. An empty `task` is guessed."""

    data: Path
    by: str = ""
    task: str = ""
    params: tuple[str, ...] = ()
    test: Path | None = None  # None: a part of `data` is held out

    def is_tested(self, file: Path) -> bool:
        """Return whether a file in `data` belongs to the test set, so that no device may get it."""
        return self.test is not None and file.resolve().is_relative_to(self.test.resolve())


class UserSamples(NamedTuple):
    """The user's rows or images."""

    task: str
    size: int
    groups: Sequence[str]  # the value of `--by` for each sample; empty without it
    labels: Callable[[Mapping[str, Any]], Sequence[str]]  # by the task's parameters; "": the sample has none
    write: Callable[[Indices, Path], Path]  # writes some samples, and returns the path with its suffix
    columns: Sequence[str] = ()  # of a table

    @property
    def noun(self) -> str:
        return {"table": "rows", "text": "texts", "images": "images"}[self.task]


def read_samples(options: DataOptions) -> UserSamples:
    """Read a table, a folder of tables, or a folder or archive of images. Raises `ConfigError`."""
    is_images = options.task == "images" if options.task else _has_images(options.data)
    return _read_images(options) if is_images else _read_rows(options)


def _has_images(data: Path) -> bool:
    """Return whether `data` is a ZIP archive or a folder with more images than tables."""
    images = {".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp"}
    if data.suffix.lower() == ".zip" and zipfile.is_zipfile(data):
        with zipfile.ZipFile(data) as archive:
            endings = [suffix_of(Path(name)) for name in archive.namelist()]
        return sum(ending in images for ending in endings) >= sum(ending in ALL_SUFFIXES for ending in endings)
    if not data.is_dir():
        return data.suffix.lower() == ".zip"
    files = files_of(str(data), {*images, *ALL_SUFFIXES}, "has no tables and no images")
    return 2 * sum(file.suffix.lower() in images for file in files) > len(files)


def _require_some(parts: Sequence[object], options: DataOptions) -> None:
    if options.test is not None and not parts:
        raise ConfigError(f"--test {options.test} has all of {options.data}, so no samples are left for training")


def _read_images(options: DataOptions) -> UserSamples:
    need_to_train("images")
    images = [one for one in assign_splits(image_files(str(options.data)).sound) if one.part != "test"]
    files = [one.file for one in images if not options.is_tested(one.file.path)]
    _require_some(files, options)
    folders = below_common_parent([file.folders for file in files])
    if not all(folders):
        raise ConfigError(f"{options.data}: expected a folder for each class, with its images in it")
    pairs = {parts[:2] for parts in folders}
    has_sites = all(len(pair) == 2 for pair in pairs) and len({pair[1] for pair in pairs}) < len(pairs)
    if options.by and not (options.by == "folder" and has_sites):
        raise ConfigError(
            f"--by {options.by}: images have no columns. Leave it out, or use --by folder for SITE/CLASS/IMAGE"
        )
    classes = [parts[has_sites] for parts in folders]

    def write(chosen: Indices, path: Path) -> Path:
        with zipfile.ZipFile(options.data) if files[0].entry else contextlib.nullcontext() as archive:
            for number in chosen:
                file = files[number]
                copy = path / classes[number] / f"{number}{Path(file.entry or file.path).suffix}"
                copy.parent.mkdir(parents=True, exist_ok=True)
                if archive is None:
                    copy.symlink_to(file.path.absolute())
                else:
                    copy.write_bytes(archive.read(file.entry))
        return path

    return UserSamples("images", len(files), [parts[0] for parts in folders if options.by], lambda _: classes, write)


def _read_rows(options: DataOptions) -> UserSamples:
    need_to_train(options.task or "table")
    import pyarrow
    from pyarrow import csv, parquet

    from peer.readers.cells import Cells
    from peer.readers.profile import profiles
    from peer.readers.tables import DELIMITER, read_table

    columns = profiles(str(options.data), max_chunks=1)
    pieces = list(read_table(str(options.data), [column.name for column in columns]))
    pieces = [piece for piece in pieces if not options.is_tested(piece.file)]
    _require_some(pieces, options)
    try:
        rows = pyarrow.concat_tables(
            [pyarrow.Table.from_batches([piece.rows]) for piece in pieces], promote_options="permissive"
        )
    except pyarrow.ArrowException as error:
        raise ConfigError(f"{options.data}: the files have different types of columns: {error}") from None
    delimiter = (pieces[0].rows.schema.metadata or {}).get(DELIMITER, b"").decode()

    def cells(name: str) -> list[str]:
        return ["" if cell is None else str(cell).strip() for cell in rows[name].to_pylist()]

    groups: list[str] = []
    if by := next((name for name in rows.column_names if options.by and key(name) == key(options.by)), ""):
        groups = cells(by)
        if key(by) not in [key(str(value)) for value in parameters(options.params).values()]:
            rows = rows.drop_columns(by)  # a real device has one value there, so the model must not learn from it
    elif options.by == "file":
        groups = [piece.file.stem for piece in pieces for _ in range(len(piece.rows))]
    elif options.by:
        there = escape_unprintable(", ".join(rows.column_names))[:300]
        raise ConfigError(f"--by {options.by}: {options.data} has no such column; it has: {there}")

    def labels(params: Mapping[str, Any]) -> list[str]:
        target = params.get("target") or params["label"]
        if params.get("classes"):
            return cells(target)
        reader = Cells(options.data)
        reader.look(pieces[0].rows, [target])
        amounts = reader.parsed_numbers(rows[target].combine_chunks(), target).values
        ranges = amounts.argsort().argsort() * NUM_RANGES // len(amounts)
        return [str(number) if cell else "" for number, cell in zip(ranges, cells(target), strict=True)]

    def write(chosen: Indices, path: Path) -> Path:
        path = path.with_suffix(".csv" if delimiter else ".parquet")
        if delimiter:  # the same delimiter, because the decimal mark depends on it
            csv.write_csv(rows.take(chosen), path, csv.WriteOptions(delimiter=delimiter))
        else:
            parquet.write_table(rows.take(chosen), path)
        return path

    useful = [one for one in columns if one.name in rows.column_names and not one.numbering]
    is_text = any(one.has_texts for one in useful) and sum(not one.has_texts for one in useful) <= 1
    task = options.task or ("text" if is_text else "table")
    return UserSamples(task, len(rows), groups, labels, write, rows.column_names)


class Share(NamedTuple):
    """The samples of one device, and its values of `--by`."""

    name: str
    numbers: Indices
    values: tuple[str, ...] = ()


def divide(
    numbers: Indices, labels: Sequence[str], groups: Sequence[str], options: DataOptions
) -> tuple[Indices, list[Share]]:
    """Hold out a test set from `numbers`, unless one is given. Split the rest over devices. Raises `ConfigError`."""
    rng = np.random.default_rng(options.seed)
    shuffled = rng.permutation([number for number in numbers if labels[number]])
    num_tested = min(MAX_TESTED, round(TEST_SHARE * len(shuffled))) if options.test is None else 0
    tested, rest = map(np.sort, np.split(shuffled, [num_tested]))
    if len(rest) < MIN_SAMPLES * (2 if groups else options.num_devices):
        raise ConfigError(f"{options.data}: {len(shuffled)} samples are too few for {options.num_devices} devices")
    if groups:
        return tested, _by_group(rest, groups, options)
    classes = np.unique([category_key(labels[number]) for number in rest], return_inverse=True)[1]
    order = np.argsort(rng.permutation(classes.max() + 1)[classes] + rng.random(len(rest)))
    if options.attack is None:
        dealt = np.flatnonzero(rng.random(len(rest)) < DEALT_SHARE)
        order[dealt] = rng.permutation(order[dealt])  # a Dirichlet split of few classes often gives equal mixes
        parts = np.array_split(rest[order], options.num_devices)
    else:  # robust rules assume similar data
        parts = [rest[order[first :: options.num_devices]] for first in range(options.num_devices)]
    return tested, [Share(f"device {place}", np.sort(part)) for place, part in enumerate(parts, 1)]


def _by_group(numbers: Indices, groups: Sequence[str], options: DataOptions) -> list[Share]:
    """Give each group whole to the device with the fewest samples so far, the largest group first.

    If a device would get too few samples, there are fewer devices.
    """
    members: dict[str, list[int]] = {}
    for number in numbers.tolist():
        members.setdefault(category_key(groups[number]), []).append(number)
    if len(members) < 2:
        raise ConfigError(f"--by {options.by}: all samples have the same value; leave --by out to split at random")
    for num_devices in range(min(options.num_devices, len(members)), 1, -1):
        devices: list[list[list[int]]] = [[] for _ in range(num_devices)]
        for group in sorted(members.values(), key=len, reverse=True):
            min(devices, key=lambda device: sum(map(len, device))).append(group)
        shares = [_share_of(device, groups) for device in devices]
        smallest = min(shares, key=lambda share: len(share.numbers))
        if len(smallest.numbers) >= MIN_SAMPLES:
            return shares
    raise ConfigError(f"--by {options.by}: {smallest.name} has too few samples for a device; leave --by out")


def _share_of(device: Sequence[Sequence[int]], groups: Sequence[str]) -> Share:
    values = tuple(escape_unprintable(groups[group[0]]) or "(empty)" for group in device)
    name = " + ".join(values) if len(values) <= 2 else f"{values[0]} + {len(values) - 1} more"
    return Share(name, np.sort(np.concatenate(device)), values)


def given_test(options: DataOptions, task: ComponentSpec) -> tuple[UserSamples, Indices]:
    """Return the samples of `--test`, and the numbers of those to measure on. Raises `ConfigError`."""
    assert options.test is not None, "it was given"
    samples = read_samples(DataOptions(options.test, task=task.name))
    target = task.params.get("target") or task.params.get("label")
    if samples.columns and target not in samples.columns:
        raise ConfigError(f"--test {options.test}: has no column {target!r}, which the model predicts")
    labelled = [number for number, label in enumerate(samples.labels(task.params)) if label]
    if not labelled:
        raise ConfigError(f"--test {options.test}: no sample has a label")
    return samples, np.sort(np.random.default_rng(options.seed).permutation(labelled)[:MAX_TESTED])
