"""The demo on the user's data: splits it over local daemons, and compares them with devices that train alone.

    read ─▶ `swarm new -y` on all samples ─▶ hold out a test set, split the rest ─▶ daemons, and trainers alone

A child process (`python -m netsim.processes.user_data FOLDER ...`) trains each device's model alone, because that
imports torch. Alone, a device always uses the default method. Both sides have the same test set, and are compared after
the same number of rounds.

Shapes: N samples.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import shlex
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from textwrap import shorten
from typing import Any, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace
from rich.console import Console
from rich.table import Table
from rich.text import Text

from netsim.processes.local_swarm import (
    LocalDaemon,
    LocalSwarm,
    SwarmError,
    die_with_parent,
    ends_all_on_second_interrupt,
    log_events,
    num_attackers,
    round_lines,
)
from netsim.processes.results import POLL_S, Display
from peer.cli.chosen_task import parameters
from peer.config.peer_file import DataSettings
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import MembershipSettings, SwarmFile
from peer.config.template import swarm_toml
from peer.control.status import CORRECTION, visible
from peer.errors import ConfigError, need
from peer.store.atomic import atomic_write
from peer.train.partition import Indices
from peer.train.readers.column_map import category_key, key
from peer.train.readers.files import TABLE_SUFFIXES, files_of
from peer.train.readers.media import image_files
from peer.train.results import ACCURACY, shown, uncertainty
from topology.registry import Piece

MOST_SAMPLES = {"table": 200_000, "text": 5_000, "images": 1_000}
"""Larger data is sampled, because a pretrained model must compute each text or image in the first rounds."""
TEST_SHARE, MOST_TESTED = 0.2, 1000
LEAST_SAMPLES = 5  # of a device
DEALT_SHARE = 0.2  # without `--by`, this share goes to any device, and the rest is divided by class
NUM_RANGES = 5  # an amount is split as if its quintiles were classes
ROUND_LIMIT_S, LEAST_LIMIT_S = 1.2, 60.0  # a slow machine stops after this time for each planned round
UNTIMED_ROUNDS = 5  # they load the model, and a pretrained one computes each sample once
DEADLINE_S = 3600.0  # devices on one busy machine wait for each other
MOST_FAILURES = 3  # of a trainer in a row
ALONE_FILE = "alone.toml"  # the settings of the devices that train alone
LONGEST_LIST = 60  # characters of a list of names in a message or a command


@dataclass(frozen=True)
class DataOptions:
    """The options of the demo on the user's data. An empty `task` is guessed."""

    data: Path
    out: Path
    by: str = ""
    task: str = ""
    params: tuple[str, ...] = ()
    num_devices: int = 3
    rounds: int = 50
    seed: int = 1
    method: str = ""  # a recipe; empty: the default of `swarm new`
    attack: Piece | None = None  # of the last quarter of the devices


class Samples(NamedTuple):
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


def read_samples(options: DataOptions) -> Samples:
    """Read a table, a folder of tables, or a folder or archive of images. Raises `ConfigError`."""
    is_images = options.task == "images" if options.task else _has_images(options.data)
    return _read_images(options) if is_images else _read_rows(options)


def _has_images(data: Path) -> bool:
    """Return whether `data` is a ZIP archive, or a folder with more images than tables."""
    if not data.is_dir():
        return data.suffix.lower() == ".zip"
    images = {".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp"}
    files = files_of(str(data), {*images, *TABLE_SUFFIXES}, "has no tables and no images")
    return 2 * sum(file.suffix.lower() in images for file in files) > len(files)


def _read_images(options: DataOptions) -> Samples:
    need("PIL", "transformers")
    files = image_files(str(options.data))[0]
    folders = [file.folders for file in files]
    while all(len(parts) > 1 and parts[0] == folders[0][0] for parts in folders):
        folders = [parts[1:] for parts in folders]  # skip a common parent folder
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

    return Samples("images", len(files), [parts[0] for parts in folders if options.by], lambda _: classes, write)


def _read_rows(options: DataOptions) -> Samples:
    need("pyarrow")
    import pyarrow
    from pyarrow import csv, parquet

    from peer.train.readers.profile import Cells, profiles
    from peer.train.readers.tables import DELIMITER, read_table

    columns = profiles(str(options.data), max_pieces=1)
    pieces = list(read_table(str(options.data), [column.name for column in columns]))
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
        there = visible(", ".join(rows.column_names))[:300]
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
    return Samples(task, len(rows), groups, labels, write, rows.column_names)


def founded(data: Path, task: str, options: DataOptions) -> SwarmFile:
    """Return the settings that `swarm new -y` chooses for `data`, for an open swarm. Raises `ConfigError`."""
    with tempfile.TemporaryDirectory(prefix="murmuration-demo-") as folder:
        command = [sys.executable, "-P", "-m", "peer.cli.main", "swarm", "new", folder, "-y", "--name", "demo"]
        command += ["--data", str(data), "--task", task, *_swarm_options(options)]
        done = subprocess.run(  # noqa: S603  # our own command
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False
        )
        if done.returncode:
            cause = done.stderr.rpartition("murmuration: ")[2].strip()
            cause = cause.replace("--task language", "`swarm new --task language`")  # the demo needs labels
            raise ConfigError(f"{cause} ({data} is a copy of {options.data})" if str(data) in cause else cause)
        swarm: SwarmFile = read_swarm_file(Path(folder) / "swarm.toml")
    return replace(swarm, seed=options.seed, membership=MembershipSettings())


def _swarm_options(options: DataOptions) -> list[str]:
    """Return the options that the demo passes on to `swarm new`."""
    method = ["--method", options.method] if options.method else []
    return method + [word for param in options.params for word in ("--param", param)]


class Share(NamedTuple):
    """The samples of one device, and its values of `--by`."""

    name: str
    numbers: Indices
    values: tuple[str, ...] = ()


def divide(
    numbers: Indices, labels: Sequence[str], groups: Sequence[str], options: DataOptions
) -> tuple[Indices, list[Share]]:
    """Hold out a test set from the samples `numbers`, and split the rest over devices. Raises `ConfigError`."""
    rng = np.random.default_rng(options.seed)
    shuffled = rng.permutation([number for number in numbers if labels[number]])
    tested, rest = map(np.sort, np.split(shuffled, [min(MOST_TESTED, round(TEST_SHARE * len(shuffled)))]))
    if len(rest) < LEAST_SAMPLES * (2 if groups else options.num_devices):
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
    """Give each group whole to the device with the fewest samples so far, the largest group first."""
    members: dict[str, list[int]] = {}
    for number in numbers.tolist():
        members.setdefault(category_key(groups[number]), []).append(number)
    if len(members) < 2:
        raise ConfigError(f"--by {options.by}: all samples have the same value; leave --by out to split at random")
    devices: list[list[list[int]]] = [[] for _ in range(min(options.num_devices, len(members)))]
    for group in sorted(members.values(), key=len, reverse=True):
        min(devices, key=lambda device: sum(map(len, device))).append(group)
    shares = []
    for device in devices:
        values = tuple(visible(groups[group[0]]) or "(empty)" for group in device)
        name = " + ".join(values) if len(values) <= 2 else f"{values[0]} + {len(values) - 1} more"
        shares.append(Share(name, np.sort(np.concatenate(device)), values))
        if len(shares[-1].numbers) < LEAST_SAMPLES:
            raise ConfigError(f"--by {options.by}: {name} has too few samples for a device; try fewer --peers")
    return shares


class Device(msgspec.Struct, frozen=True):
    """One device, and its metric on the test set. None: not measured."""

    name: str
    data: str
    samples: int
    alone: float | None = None
    together: float | None = None


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The honest devices after `rounds` rounds, alone and together. This is the content of results.json."""

    swarm: SwarmFile
    test: str
    test_samples: int
    devices: tuple[Device, ...]
    rounds: int = 0
    metric: str = ACCURACY
    attack: Piece | None = None
    attackers: tuple[Device, ...] = ()


def run_on_data(options: DataOptions, console: Console) -> None:
    """Run the demo in the empty folder `options.out`. Raises `SwarmError` or `ConfigError`."""

    def say(line: str) -> None:
        console.print(line, markup=False, highlight=False, emoji=False, soft_wrap=True)

    samples, folder = read_samples(options), options.out / "data"
    folder.mkdir()
    numbers = np.sort(np.random.default_rng(options.seed).permutation(samples.size)[: MOST_SAMPLES[samples.task]])
    sampled = f" The demo uses a random {len(numbers):,} of them." if len(numbers) < samples.size else ""
    say(f"{options.data} has {samples.size:,} {samples.noun}.{sampled} Choosing a model ...")
    whole = samples.write(numbers, folder / "all")
    swarm = founded(whole, samples.task, options)
    plain = founded(whole, samples.task, dataclasses.replace(options, method="")) if options.method else swarm
    say(_task_line(swarm.task.params, samples.columns))
    labels = samples.labels(swarm.task.params)
    tested, shares = divide(numbers, labels, samples.groups, options)
    say(_split_lines(shares, options))
    say(f"The test set has {len(tested):,} {samples.noun}, drawn at random. No device trains on them.")

    devices = []
    for place, share in enumerate(shares, 1):
        stem = "-".join([str(place), *re.findall(r"\w+", " ".join(share.values), re.ASCII)])[:40]
        data = samples.write(share.numbers, folder / (stem if share.values else f"device-{place}"))
        devices.append(Device(share.name, str(data), len(share.numbers)))
    rounds = replace(swarm.rounds, total=options.rounds, start_members=len(shares), deadline_s=DEADLINE_S, patience=0)
    num_honest = len(devices) - (0 if options.attack is None else num_attackers(len(devices)))
    start = Comparison(
        swarm=replace(swarm, rounds=rounds),
        test=str(samples.write(tested, folder / "test")),
        test_samples=len(tested),
        devices=tuple(devices[:num_honest]),
        attack=options.attack,
        attackers=tuple(devices[num_honest:]),
    )
    if options.method:
        say(_method_lines(start))
    alone = replace(plain, rounds=replace(plain.rounds, total=options.rounds))
    atomic_write(options.out / ALONE_FILE, swarm_toml(alone).encode())
    found, ending = _train(start, options.out, console)
    if found.rounds:
        atomic_write(options.out / "results.json", msgspec.json.format(msgspec.json.encode(found)) + b"\n")
        if not console.is_terminal:
            console.print(comparison_table(found))
        if found.rounds < options.rounds and ending is None:
            say(f"This machine is slow, so the demo stopped after {found.rounds} of {options.rounds} rounds.")
        if found.rounds < options.rounds:
            say("The models may still improve, especially those alone. A larger --rounds extends the time limit.")
        say(f"Results: {options.out / 'results.json'}\n\n{verdict(found)}.\n{caveat(found)}")
        first = {category_key(labels[number]) for number in shares[0].numbers}
        say(real_commands(found, options, first))
    if ending is not None:
        raise ending


def _task_line(params: Mapping[str, Any], columns: Sequence[str]) -> str:
    target, classes = params.get("target") or params.get("label"), params.get("classes", ())
    names = ", ".join(classes)
    kind = "an amount" if not classes else names if len(names) <= LONGEST_LIST else f"{len(classes)} classes"
    model = f" It starts from {params['model']}." if "model" in params else ""
    inputs = {key(name) for content in ("numbers", "dates", "categories") for name in params.get(content, ())}
    others = ", ".join(name for name in columns if key(name) not in {*inputs, key(str(target))})
    ignores = f" It ignores {shorten(others, 300)}, as `swarm new -y` does." if inputs and others else ""
    return visible(f"The model predicts {target or 'the class'} ({kind}).{model}{ignores}")


def _method_lines(start: Comparison) -> str:
    line = f"Together, the devices use the method {start.swarm.recipe}. Alone, each uses the default method."
    if start.attack is None:
        return line
    names = ", ".join(device.name for device in start.attackers)
    line += f"\nThe attack {start.attack.name} comes from {names}. The results show only the honest devices."
    if start.swarm.recipe == "monna" and len(start.devices) < 3 * len(start.attackers):
        line += "\nMoNNA protects only swarms of 4 or more devices."
    return line


def _split_lines(shares: Sequence[Share], options: DataOptions) -> str:
    if not options.by and options.attack is not None:
        return f"Split at random over {len(shares)} devices, with similar data on each."
    if not options.by:
        return f"Split at random over {len(shares)} devices, with very different mixes of the labels."
    line = f"Split by {options.by} over {len(shares)} devices."
    num_values = sum(len(share.values) for share in shares)
    if num_values == len(shares):
        return line
    more = (
        f"--peers {num_values} gives each value a device" if num_values <= 8 else "--peers sets the number of devices"
    )
    return f"{line} It has {num_values} values, so some share a device.\n{more}."


def _train(start: Comparison, out: Path, console: Console) -> tuple[Comparison, BaseException | None]:
    """Run the daemons and the trainers alone. Return the last comparison, and the error or interrupt that ended it."""
    test, total = Path(start.test).absolute(), start.swarm.rounds.total
    devices, num_honest = start.devices + start.attackers, len(start.devices)
    data = [DataSettings(path=Path(device.data).absolute(), test=test) for device in devices]
    swarm = LocalSwarm(out / "peers", start.swarm, len(data), data=data, checkpoint_every_s=60.0)
    if start.attack is not None:
        swarm.turn_hostile(range(num_honest, len(devices)), start.attack)
    found, stop_s = start, float("inf")
    log, logs = out / "alone.log", [daemon.log_path for daemon in swarm.daemons]
    trainers = _alone(swarm.daemons[:num_honest], out / ALONE_FILE, log)
    try:
        with ends_all_on_second_interrupt() as ended, swarm, trainers as alone, Display(console) as display:
            ended.append(swarm)
            display.draw(comparison_table(found, "starting"), f"Starting {len(data)} daemons ...")
            swarm.start()
            while True:
                found = compare(start, logs, log)
                if found.rounds >= UNTIMED_ROUNDS:
                    stop_s = min(stop_s, display.elapsed_s + max(LEAST_LIMIT_S, ROUND_LIMIT_S * total))
                now = f"round {found.rounds} of {total}" if found.rounds else _first_round(logs)
                now = f"{display.elapsed_s:.0f} s, {now}"
                display.draw(comparison_table(found, now), f"{now}. {verdict(found)}" if found.rounds else now)
                if found.rounds >= total or display.elapsed_s > stop_s:
                    return found, None
                for daemon, device in zip(swarm.daemons, devices, strict=True):
                    _raise_if_stuck(daemon, device.name)
                if alone.poll():
                    raise SwarmError(f"training alone failed; see {log}")
                time.sleep(POLL_S)
    except (KeyboardInterrupt, SwarmError) as ending:
        return found, ending


def _first_round(daemon_logs: Sequence[Path]) -> str:
    have_mixed = all(any(round_lines(path)) for path in daemon_logs)
    return "the daemons train; waiting for the models alone" if have_mixed else "loading the model and the data"


def _raise_if_stuck(daemon: LocalDaemon, name: str) -> None:
    if not daemon.is_running:
        raise SwarmError(f"the daemon of {name} ended; its log ends with:\n{daemon.last_words()}")
    if (status := daemon.status()) is None:
        return
    if status.waiting_for.startswith(CORRECTION):
        raise SwarmError(f"{name} needs {status.waiting_for}")
    if status.trainer.failures >= MOST_FAILURES:
        raise SwarmError(f"{name} cannot train: {status.trainer.last_error}")


@contextlib.contextmanager
def _alone(daemons: Sequence[LocalDaemon], settings: Path, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run the process that trains each device's model alone and writes the rounds to `log`."""
    folders = [str(daemon.folder.absolute()) for daemon in daemons]
    with tempfile.TemporaryDirectory(prefix="murmuration-alone-") as scratch, log.open("wb") as file:
        process = subprocess.Popen(  # noqa: S603  # our own command
            [sys.executable, "-P", "-m", "netsim.processes.user_data", scratch, str(settings), *folders],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
            preexec_fn=die_with_parent if sys.platform == "linux" else None,
        )
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def train_alone(scratch: Path, settings: Path, folders: Sequence[Path]) -> None:
    """Train the devices in `folders` in turns, without mixing, and print a JSON line after each round."""
    from peer.identity import Identity
    from peer.learning.trainer_setup import train_config
    from peer.train.trainer import Trainer

    swarm, trainers = read_swarm_file(settings), []
    for folder in folders:
        peer = read_peer_file(folder / "peer.toml")
        config = train_config(peer, swarm, Identity.load(peer.identity.key))
        trainers.append(Trainer(replace(config, folder=scratch / folder.name)))
        trainers[-1].open()
    for round in range(swarm.rounds.total):
        values = []
        for trainer in trainers:
            values.append(trainer.train(round).accuracy)
            trainer.mix(round, round + 1, 0, ())
        sys.stdout.write(msgspec.json.encode({"event": "round", "round": round, "alone": values}).decode() + "\n")
        sys.stdout.flush()


def compare(start: Comparison, daemon_logs: Sequence[Path], alone_log: Path) -> Comparison:
    """Return the comparison after the last round that all devices have finished, both alone and together."""
    logs = [list(round_lines(alone_log)), *_rounds_together(start, daemon_logs)]
    if not all(logs):
        return start
    rounds = min(lines[-1].get("next_round", lines[-1]["round"] + 1) for lines in logs)  # a late device skips rounds
    alone, *mixed = (next((line for line in reversed(lines) if line["round"] < rounds), None) for lines in logs)
    together = [line for line in mixed if line is not None]
    if alone is None or len(together) < len(mixed):
        return start
    devices = tuple(
        replace(device, alone=value, together=_finite(line["accuracy_mixed"]))
        for device, value, line in zip(start.devices, alone["alone"], together, strict=True)
    )
    return replace(start, devices=devices, rounds=rounds, metric=together[0]["metric"])


def _rounds_together(start: Comparison, daemon_logs: Sequence[Path]) -> list[list[dict[str, Any]]]:
    """Return the `round` lines of each honest device. With MoDeST all share one model, which they average in turns."""
    if start.swarm.protocol.name != "modest":
        return [list(round_lines(path)) for path in daemon_logs[: len(start.devices)]]
    means = [line for path in daemon_logs for line in log_events(path, ("averaged",))]
    lines = [
        {"round": line["round"] - 1, "accuracy_mixed": line["accuracy"], "metric": line["metric"]}
        for line in sorted(means, key=lambda line: line["round"])
    ]
    return [lines] * len(start.devices)


def _finite(value: float | None) -> float | None:
    return value if value is not None and np.isfinite(value) else None


def comparison_table(found: Comparison, caption: str = "") -> Table:
    """Return the table of all devices, alone and together."""
    title = f"{found.metric[0].upper()}{found.metric[1:]} on the test set" if found.rounds else "On the test set"
    table = Table(title=title, caption=caption or None, title_justify="left", caption_justify="left")
    table.add_column("device", overflow="fold")
    for name in ("samples", "alone", "together"):
        table.add_column(name, justify="right", min_width=8)
    for device in found.devices:
        gains = device.alone is not None and device.together is not None and device.together > device.alone
        together = Text(shown(found.metric, device.together), "green" if gains else "")
        table.add_row(Text(device.name), f"{device.samples:,}", shown(found.metric, device.alone), together)
    return table


def verdict(found: Comparison) -> str:
    """Return a line such as "Together 87 %, alone 54 to 71 %". Together is the mean of the devices."""
    together = [device.together for device in found.devices if device.together is not None]
    alone = [device.alone for device in found.devices if device.alone is not None]
    if not together or not alone:
        return f"The {found.metric} cannot be measured on this test set"
    form, unit = ("{:.0%}", " %") if found.metric == ACCURACY else ("{:.2f}", "")
    mean, low, high = (form.format(value).rstrip("%") for value in (np.mean(together), min(alone), max(alone)))
    line = f"Together {mean}{unit}, alone {low if low == high else f'{low} to {high}'}{unit}"
    return line if found.metric == ACCURACY else f"{line} ({found.metric})"


def caveat(found: Comparison) -> str:
    """Return lines that tell how much the comparison proves, or ""."""
    pairs = [(one.alone, one.together) for one in found.devices if one.alone is not None and one.together is not None]
    if not pairs:
        return ""
    lines = []
    if margin := uncertainty(found.metric, float(np.mean([together for _, together in pairs])), found.test_samples):
        lines.append(f"Each figure is uncertain by {margin}, because the test set has {found.test_samples:,} samples.")
    if (gaining := sum(together > alone for alone, together in pairs)) < len(pairs):
        cause = "" if found.attack else " A site with enough varied data may learn as well alone."
        lines.append(f"Devices that gained: {gaining} of {len(pairs)}.{cause}")
    return "".join(f"{line}\n" for line in lines)


def real_commands(found: Comparison, options: DataOptions, first_classes: set[str]) -> str:
    """Return the commands for real devices. They name the classes if the first device has only `first_classes`."""
    task, (first, second, *_) = found.swarm.task, found.devices + found.attackers
    words = ["murmuration", "swarm", "new", "first", "--data", first.data, "-y"]
    words += [*(["--task", task.name] if task.name != "table" else []), *_swarm_options(options)]
    new, classes = shlex.join(words), task.params.get("classes", ())
    if {category_key(name) for name in classes} - first_classes and "classes" not in parameters(options.params):
        listed = json.dumps(list(classes), separators=(",", ":"))
        if len(listed) <= LONGEST_LIST:
            new += f" --param {shlex.quote(f'classes={listed}')}"
        else:
            file = options.out / "data" / "classes.json"
            file.write_text(listed)
            new += f' --param classes="$(cat {shlex.quote(str(file))})"'
    return (
        "To do the same on real devices, give each its data. On the first device:\n"
        f"  {new} && murmuration run first\n"
        "On each other device, with a TICKET from `murmuration swarm ticket first`:\n"
        f"  murmuration join TICKET second --data {shlex.quote(second.data)}"
    )


if __name__ == "__main__":
    train_alone(Path(sys.argv[1]), Path(sys.argv[2]), [Path(name) for name in sys.argv[3:]])
