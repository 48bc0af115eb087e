"""The folder of one run. Simulations and real daemons use the same format.

    run.json        the record: scenario, seed, peers, graph before and after, events, counters, outcome
    totals.jsonl    a line for each measurement of the whole swarm
    peers.parquet   a row for each measurement and measured peer
    by-time-*       the measurements again, with the models that existed at each time, if the others are by round
    timing.json     duration and machine, which differ when a run is repeated
    graphs.jsonl    the changes of the graph; classes.jsonl and metrics.jsonl: further measurements (see `histories.py`)
    model.safetensors   the mean of the honest peers' last models, with `measure.save_model`
    same.json       the requested settings that all give this run, if there are several

The folder is written as `NAME.part`, flushed to the disk, and then renamed, so a folder with its final name is
complete. The next writer replaces a `.part` that a crash left. A writer locks the totals, so two processes with the
same run cannot mix their files.

The first three files contain no clock time, path or hash-table order, so equal digests mean equal runs.
"""

import contextlib
import fcntl
import hashlib
import os
import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Self

import msgspec
import numpy as np
import numpy.typing as npt

from peer.errors import ConfigError, StoreError
from peer.system.atomic import as_write_errors, atomic_write, flush_to_disk, plain_reason, sync_file

if TYPE_CHECKING:
    import pyarrow as pa

    from netsim.results.twins import TwinComparison


FORMAT_VERSION = 1
RECORD, TOTALS, PEERS, TIMING = "run.json", "totals.jsonl", "peers.parquet", "timing.json"
SAME = "same.json"
TWINS, TUNING = "twins", "tuning"  # folders beside the runs, with their twins and the runs that chose their rates
PART = ".part"
BY_TIME = "by-time-"  # begins the names of the files of that series
AFTER_MIXING = "mixing"
MEASURED = (RECORD, TOTALS, PEERS)
"""The reproducible files, in the order of the digest."""

COLUMNS: Mapping[str, type[np.generic]] = {
    "peer": np.int32,
    "round": np.int32,
    "accuracy": np.float64,
    "alive": np.bool_,
    "degree": np.int32,
    "bytes_in": np.int64,
    "bytes_out": np.int64,
}
"""Columns of `peers.parquet` after `at_s`. `PEERS_COLUMN_DOCS` describes them."""

_KINDS: Mapping[str, type[np.generic]] = {"at_s": np.float64, **COLUMNS}

ROW_GROUP = 65_536
"""Rows that are buffered before a write. Small measurements share a row group, because Parquet reads those faster."""


class SoftwareVersions(msgspec.Struct, frozen=True, kw_only=True):
    """The software of a run. `backend` computed the models, and is `native` or `torch`.

    `in_c` names what C code computed, also beside torch. `plug_ins` has their class, package and hash by kind and name.
    """

    murmuration: str
    python: str
    torch: str
    numpy: str
    backend: str = "torch"
    in_c: list[str] = []
    plug_ins: dict[str, str] = {}


class PeerWeights(msgspec.Struct, frozen=True, kw_only=True):
    """A peer's share in the model over the whole run: the one that was `due`, and the one that its models `got`.

    `got` is None if it was not measured. `left_out` is a `peer.core.rounds.influence.WeightLossCause` if the peer got
    less than half. `rounds_without_mix` counts its last rounds without a model of another peer.
    """

    due: float
    got: float | None
    left_out: str = ""
    rounds_without_mix: int = 0


class RunPeer(msgspec.Struct, frozen=True, kw_only=True):
    """A peer; its index in the record's list is its number everywhere else. `position` is (x, y) where there is one.

    `node` is its name in the graph file. `files` has the files of its samples, if `data.path` was split by file.
    `labels` counts its samples by label at the start, if the labels were read.
    """

    id: str
    group: str
    samples: int
    is_byzantine: bool = False
    position: list[float] | None = None
    node: str | None = None
    label: str = ""  # of its node, if that differs from the name
    files: list[str] = []
    labels: dict[int, int] = {}
    weights: PeerWeights | None = None  # None: real daemons, or a version before 0.4.0

    @property
    def name(self) -> str:
        return self.label or self.node or self.id


class EventRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An event, and the peers that it affected. `ends_at_s` is set if it ends by itself, which may be after the run."""

    at_s: float
    name: str
    text: str
    peers: list[int]
    ends_at_s: float | None = None


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """How the run ended: `reason` names the rule that stopped it."""

    reason: str
    at_s: float
    num_node_rounds: int
    num_events: int


class WaitShares(msgspec.Struct, frozen=True, kw_only=True):
    """The shares of their online time in which the peers waited for others: in all, and without any neighbour."""

    total: float
    cut_off: float


class LiveReturn(msgspec.Struct, frozen=True, kw_only=True):
    """A daemon's start after second 0. `online_s` is when it took part again, or None if it never did."""

    peer: int
    planned_s: float
    online_s: float | None = None


class LiveRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The backend (`--in`), start time and machine of a run with real daemons.

    `load_*` are the system's one-minute load averages, which include other programs. Runs up to version 0.11.0 lack the
    fields that have a default.
    """

    world: str
    began: str  # ISO 8601, UTC
    machine: str
    cores: int
    load_mean: float
    load_max: float
    libp2p: str
    peer_ids: list[str]
    returns: list[LiveReturn] = []
    slowdown: float | None = None  # the time of the local steps, as a multiple of `world.step_s`; None: not measured
    late_rounds: list[tuple[int, int]] = []  # the planned and the actual round of each event that came late
    event_delay_s: float = 0.0  # the longest time by which an event came after its second

    def __post_init__(self) -> None:
        if any(not 0 <= one.peer < len(self.peer_ids) for one in self.returns):
            raise ValueError("a return names a peer that does not exist")


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`run.json`. Edges are pairs of indices, and `scenario` includes the defaults.

    `live` is set for real daemons. Their times are real, and their runs are not reproducible to the byte.
    `measured_after` is empty in runs from before version 0.3.0, which measured models at any point of their round.
    """

    format_version: int = FORMAT_VERSION
    name: str
    scenario: dict[str, Any]
    scenario_hash: str
    seed: int
    versions: SoftwareVersions
    command: str
    outcome: Outcome
    counters: dict[str, int]
    events: list[EventRecord]
    peers: list[RunPeer]
    alive_after: list[int]
    edges_before: list[list[int]]
    edges_after: list[list[int]]
    live: LiveRecord | None = None
    measured_after: str = ""
    network: str = ""  # "overlay" or "physical"; empty before version 0.5.0
    gradients: int | None = None  # of single samples; None: not counted
    has_places: bool = False  # the positions are those of a graph file
    last_round: int | None = None  # that the median peer has begun
    measured_less: dict[str, int] = {}  # the settings that `measure.adaptive` has chosen
    waits: WaitShares | None = None  # only for a simulated variant with a budget
    twin: str = ""  # the name of its undisturbed twin's folder in `TWINS`, which may not exist


class TotalsRow(msgspec.Struct, frozen=True, kw_only=True):
    """A line of `totals.jsonl`. `TOTALS_COLUMN_DOCS` describes the fields, which are None if no peer was measured."""

    at_s: float
    round_min: int
    round_median: int
    round_max: int
    num_alive: int
    num_components: int
    largest_component: int
    num_isolated: int
    accuracy_mean: float | None = None
    accuracy_min: float | None = None
    accuracy_max: float | None = None
    accuracy_std: float | None = None
    accuracy_merged: float | None = None
    consensus: float | None = None
    loss_mean: float | None
    bytes_sent: int
    messages_sent: int
    transfers_broken: int
    node_rounds: int
    accuracy_trained: float | None = None
    gradients: int | None = None
    exchanges: int | None = None


def exchanges_in(counters: Mapping[str, int]) -> int:
    """Return the field `exchanges` of the totals. In rounds, two received models make one exchange."""
    return counters.get("pairs_committed") or counters.get("models_received", 0) // 2


class RunTiming(msgspec.Struct, frozen=True, kw_only=True):
    """`timing.json`: the cost of the run. `events_per_s` counts simulated events per real second.

    `slow_because` is the reason why the exchanges did not run in C. It is empty if they did, and for real daemons.
    """

    wall_s: float
    events_per_s: float
    peak_rss_bytes: int
    machine: str
    slow_because: str = ""


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """A run that was read. The table of peers is read on demand, because it may be large."""

    folder: Path
    record: RunRecord
    totals: list[TotalsRow]
    timing: RunTiming | None
    same: tuple[str, ...] = ()
    """The settings of sweeps that all give this run."""
    series: str = ""
    """The start of the names of the files with its measurements."""
    totals_by_time: list[TotalsRow] = []
    comparison: "TwinComparison | None" = None
    """The comparison with its twin, which `twins.with_twin` adds."""

    def by_time(self) -> Run:
        """Return the run with the measurements for an axis of time or bytes. A row by round may have later models."""
        return (
            msgspec.structs.replace(self, totals=self.totals_by_time, series=BY_TIME) if self.totals_by_time else self
        )

    def peers(self) -> "pa.Table":
        """Return `peers.parquet`: `at_s` and COLUMNS, in the order of time. Raises `ConfigError`."""
        import pyarrow as pa
        import pyarrow.parquet as pq

        path = self.folder / (self.series + PEERS)
        try:
            table = pq.ParquetFile(path, memory_map=False).read()
        except (OSError, pa.ArrowException) as error:
            raise ConfigError(f"{path}: cannot be read: {str(error).splitlines()[0]}") from error
        if not table.schema.equals(_schema()):
            raise ConfigError(f"{path}: lacks the columns of format {FORMAT_VERSION}: {', '.join(_schema().names)}")
        return table

    def peer_columns(self) -> dict[str, npt.NDArray[Any]]:
        """Return the columns of `peers` as arrays. Raises `ConfigError`."""
        table = self.peers()
        return {name: _to_numpy(table[name], kind) for name, kind in _KINDS.items()}


class _Series:
    """The open files of one series of measurements."""

    def __init__(self, totals: IO[bytes], peers: Path) -> None:
        import pyarrow.parquet as pq

        self.totals = totals
        self.peers = pq.ParquetWriter(peers, _schema(), compression="zstd")
        self._rows: list[dict[str, npt.NDArray[np.generic]]] = []
        self._num_rows = 0
        self._last_at_s, self._last_begin = -1.0, 0  # the time of the last line of totals, and its place in the file

    def add(self, totals: TotalsRow, rows: Mapping[str, npt.NDArray[np.generic]]) -> None:
        num_peers = len(rows["peer"])
        if totals.at_s == self._last_at_s:
            self.totals.truncate(self.totals.seek(self._last_begin))
            self._num_rows -= len(self._rows.pop()["peer"])
        elif self._num_rows >= ROW_GROUP:
            self.write_rows()
        self._last_at_s, self._last_begin = totals.at_s, self.totals.tell()
        self.totals.write(msgspec.json.encode(totals) + b"\n")
        self.totals.flush()
        self._rows.append({"at_s": np.full(num_peers, totals.at_s), **rows})
        self._num_rows += num_peers

    def write_rows(self) -> None:
        if not self._num_rows:
            return
        import pyarrow as pa

        joined = [_to_arrow(np.concatenate([rows[name] for rows in self._rows]), kind) for name, kind in _KINDS.items()]
        self._rows, self._num_rows = [], 0
        self.peers.write_table(pa.Table.from_arrays(joined, schema=_schema()), row_group_size=ROW_GROUP)


class RunWriter:
    """Writes the folder of a run. As a context manager, it removes everything unless `finish` succeeded.

        with RunWriter(folder) as writer:
            writer.row(totals, columns)  # for each measurement
            writer.finish(record, timing)

    Each row of totals is flushed at once, so other processes can see the progress. Raises `ConfigError` if the folder
    exists or another process is writing it, and `StoreError` if writing fails.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.part = folder.with_name(folder.name + PART)
        self._series: dict[str, _Series] = {}
        self._is_finished = False
        if folder.exists():
            raise ConfigError(f"{folder}: exists already; results are never overwritten")
        self._totals = self._begin()
        try:
            with as_write_errors(self.part):
                self._series[""] = _Series(self._totals, self.part / PEERS)
        except BaseException:
            self._discard()
            raise

    def row(self, totals: TotalsRow, peers_columns: Mapping[str, npt.NDArray[np.generic]], series: str = "") -> None:
        """Write one measurement: the totals, and all `COLUMNS` with an entry for each measured peer.

        It replaces the previous measurement if both have the same time, because more may have happened in that instant.
        """
        if set(peers_columns) != set(COLUMNS):
            raise ValueError(f"columns {sorted(peers_columns)}, expected {sorted(COLUMNS)}")
        rows = {name: np.asarray(peers_columns[name]).astype(dtype) for name, dtype in COLUMNS.items()}
        if len({len(column) for column in rows.values()}) != 1:
            raise ValueError("columns of different lengths")
        with as_write_errors(self.part):
            if series not in self._series:
                self._series[series] = _Series((self.part / (series + TOTALS)).open("xb"), self.part / (series + PEERS))
            self._series[series].add(totals, rows)

    def finish(self, record: RunRecord, timing: RunTiming) -> None:
        """Write the remaining files, flush them to the disk, and give the folder its final name."""
        with as_write_errors(self.part):
            for series in self._series.values():
                series.write_rows()
                series.peers.close()
            (self.part / RECORD).write_bytes(_pretty(record))
            (self.part / TIMING).write_bytes(msgspec.json.format(msgspec.json.encode(timing)) + b"\n")
            for path in sorted(self.part.iterdir()):
                _sync(path)
            _sync(self.part)
            self.part.rename(self.folder)
            self._is_finished = True
            self._close_totals()
            _sync(self.folder.parent)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if not self._is_finished:
            self._discard()

    def _begin(self) -> IO[bytes]:
        """Create an empty `.part` folder and return its totals file, locked."""
        with as_write_errors(self.part):
            self.folder.parent.mkdir(parents=True, exist_ok=True)
            if self.part.exists():
                with (self.part / TOTALS).open("ab") as old:
                    _lock(old, self.part)
                    shutil.rmtree(self.part)
            try:
                self.part.mkdir()
            except FileExistsError:
                raise ConfigError(f"{self.part}: another process is at work on this run") from None
            totals = (self.part / TOTALS).open("xb")
            _lock(totals, self.part)
            return totals

    def _discard(self) -> None:
        for series in self._series.values():
            with contextlib.suppress(OSError):  # the file is discarded, so a full disk does not matter
                series.peers.close()
        shutil.rmtree(self.part, ignore_errors=True)
        self._close_totals()

    def _close_totals(self) -> None:
        self._totals.close()
        for series in self._series.values():
            series.totals.close()


def read_run(folder: Path) -> Run:
    """Read the folder of a run. Raises `ConfigError` unless it is a complete run of this format."""
    if not (folder / RECORD).is_file():
        what = "is a run that was not finished" if folder.name.endswith(PART) else "is not the folder of a run"
        raise ConfigError(f"{folder}: {what}: it has no {RECORD}")
    version = _decoded(folder / RECORD, _Header).format_version
    if version != FORMAT_VERSION:
        raise ConfigError(f"{folder / RECORD}: has format {version}, this murmuration reads {FORMAT_VERSION}")
    record = _decoded(folder / RECORD, RunRecord)
    for where, index in _indices(record):
        if not 0 <= index < len(record.peers):
            raise ConfigError(f"{folder / RECORD}: {where} names peer {index}, but there are {len(record.peers)}")
    read_rows, by_time = msgspec.json.Decoder(TotalsRow).decode_lines, folder / (BY_TIME + TOTALS)
    return Run(
        folder=folder,
        record=record,
        totals=_from_file(folder / TOTALS, read_rows),
        totals_by_time=_from_file(by_time, read_rows) if by_time.exists() else [],
        timing=_decoded(folder / TIMING, RunTiming) if (folder / TIMING).exists() else None,
        same=_decoded(folder / SAME, tuple[str, ...]) if (folder / SAME).exists() else (),
    )


def read_record(folder: Path) -> RunRecord:
    """Read only the record of a run. Raises `ConfigError`."""
    return _decoded(folder / RECORD, RunRecord)


def note_settings(folder: Path, first: str, others: Sequence[str]) -> None:
    """Record in `same.json` that several settings give this run. Read-only folders are left unchanged.

    `first` and `others` are settings on one line each, as a sweep prints them.
    """
    if not others:
        return
    with contextlib.suppress(StoreError, ConfigError):
        known = _decoded(folder / SAME, tuple[str, ...]) if (folder / SAME).exists() else ()
        whole = tuple(dict.fromkeys((*known, first, *others)))
        if whole != known:
            atomic_write(folder / SAME, msgspec.json.encode(whole) + b"\n")


def digest(folder: Path) -> str:
    """Return the SHA-256 of the reproducible files, in hex. Raises `ConfigError`."""
    whole = hashlib.sha256(b"murmuration/run/1\0")
    for name in MEASURED:
        whole.update(_from_file(folder / name, lambda content: hashlib.sha256(content).digest()))
    return whole.hexdigest()


class _Header(msgspec.Struct, frozen=True):
    format_version: int


def _decoded[T](path: Path, kind: type[T]) -> T:
    return _from_file(path, lambda content: msgspec.json.decode(content, type=kind))


def _from_file[T](path: Path, read: Callable[[bytes], T]) -> T:
    try:
        return read(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {plain_reason(error)}") from error
    except msgspec.DecodeError as error:
        raise ConfigError(f"{path}: is not what a run leaves: {error}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: is not what a run leaves: not UTF-8") from error


def _indices(record: RunRecord) -> Iterator[tuple[str, int]]:
    lists: Iterable[tuple[str, Iterable[list[int]]]] = (
        ("edges_before", record.edges_before),
        ("edges_after", record.edges_after),
        ("alive_after", [record.alive_after]),
        ("events", [event.peers for event in record.events]),
    )
    for where, entries in lists:
        for entry in entries:
            if where.startswith("edges") and len(entry) != 2:
                yield where, -1
            yield from ((where, index) for index in entry)


def _pretty(record: RunRecord) -> bytes:
    """Return a record as JSON that is easy to read and diff: one struct per line, and each list of numbers on one."""
    lines = []
    for name in record.__struct_fields__:
        value = getattr(record, name)
        key = msgspec.json.encode(name)
        encoded = msgspec.json.encode(value)
        if name in ("events", "peers") and value:
            encoded = b"[\n    " + b",\n    ".join(map(msgspec.json.encode, value)) + b"\n  ]"
        elif isinstance(value, dict | msgspec.Struct):
            encoded = msgspec.json.format(encoded).replace(b"\n", b"\n  ")
        lines.append(b"  " + key + b": " + encoded)
    return b"{\n" + b",\n".join(lines) + b"\n}\n"


def _schema() -> pa.Schema:
    import pyarrow as pa

    return pa.schema([pa.field(name, pa.from_numpy_dtype(kind), nullable=False) for name, kind in _KINDS.items()])


def _to_arrow(values: npt.NDArray[Any], kind: type[np.generic]) -> pa.Array:
    """Convert a column through its buffer, because `pa.array` imports pandas, which takes longer than a small run."""
    import pyarrow as pa

    data = np.packbits(values, bitorder="little") if kind is np.bool_ else np.ascontiguousarray(values, kind)
    return pa.Array.from_buffers(pa.from_numpy_dtype(kind), len(values), [None, pa.py_buffer(data)])


def _to_numpy(column: pa.ChunkedArray, kind: type[np.generic]) -> npt.NDArray[Any]:
    """Undo `_to_arrow`. `to_numpy` also imports pandas."""
    parts = [np.empty(0, kind)]
    for chunk in filter(len, column.chunks):
        data = np.frombuffer(chunk.buffers()[1], np.uint8)
        data = np.unpackbits(data, bitorder="little") if kind is np.bool_ else data
        parts.append(np.frombuffer(data, kind, chunk.offset + len(chunk))[chunk.offset :])
    return np.concatenate(parts)


def _lock(file: IO[bytes], part: Path) -> None:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise ConfigError(f"{part}: another process is at work on this run") from None
    except OSError:  # the file system has no locks, so users must not start one run twice at once
        return


def _sync(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        flush_to_disk(fd)
    finally:
        os.close(fd)


_AT_S = "Time of the measurement in virtual seconds. For real daemons, seconds since all had begun."

TOTALS_COLUMN_DOCS: Mapping[str, str] = {
    "at_s": _AT_S + " In a line by round: when the median peer ended it. Use the files by time for an axis of time.",
    "round_min": "The lowest round among the online peers.",
    "round_median": "The median of their rounds. In a line by round: the round that was measured.",
    "round_max": "The highest of their rounds.",
    "num_alive": "Number of online peers.",
    "num_components": "Connected components of the online peers. No model can pass between two components.",
    "largest_component": "Peers in the largest component.",
    "num_isolated": "Peers that cannot exchange models with any other peer.",
    "accuracy_mean": (
        "Mean accuracy of the measured honest peers on the test set after mixing, 0 to 1. By round: of all that ended "
        "this round. By time, and in the last line: of the online peers, each after its latest round."
    ),
    "accuracy_min": "Accuracy of the worst of them.",
    "accuracy_max": "Accuracy of the best of them.",
    "accuracy_std": "Standard deviation of their accuracies.",
    "accuracy_merged": "Accuracy of the mean of their models. With `stop.version`, the last line has the version.",
    "consensus": "Consensus distance: the mean squared distance of their models from the mean of these.",
    "loss_mean": "Mean training loss of their last local steps.",
    "bytes_sent": "Bytes that all peers together have sent since the beginning, lost ones included.",
    "messages_sent": "Messages sent since the beginning.",
    "transfers_broken": "Transfers of models that broke off since the beginning.",
    "node_rounds": "Rounds ended since the beginning, summed over all peers.",
    "accuracy_trained": "With `measure.trained`: like `accuracy_mean`, but after the local steps and before mixing.",
    "gradients": (
        "Gradients of single samples since the beginning, by all peers together. Only simulations count them, if they "
        "have variants, events, churn, a budget, or this axis in `figure`."
    ),
    "exchanges": "Exchanges between two peers since the beginning. In rounds, two received models count as one.",
}
"""The columns of `totals.jsonl`, for docs/reference/results.md."""

PEERS_COLUMN_DOCS: Mapping[str, str] = {
    "at_s": _AT_S,
    "peer": "Number of the peer: its place in `peers` of `run.json`, from 0.",
    "round": "Its current round. In a line by round: that round, if the peer was measured.",
    "accuracy": "Accuracy of its model on the test set after mixing, 0 to 1; NaN if it was not measured.",
    "alive": "Whether it is online.",
    "degree": "Neighbours that it can reach.",
    "bytes_in": "Bytes received since the beginning.",
    "bytes_out": "Bytes sent since the beginning, lost ones included.",
}
"""The columns of `peers.parquet`, for docs/reference/results.md."""


Files = Mapping[str, bytes]
"""The files of a run by name, for transfer from a machine with another file system."""


def packed(folder: Path) -> Files:
    """Return the files of a run, to be sent."""
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def unpack(files: Files, folder: Path) -> None:
    """Create the folder of a run atomically. Raises `StoreError`."""
    part = folder.with_name(f"{folder.name}.{secrets.token_hex(4)}{PART}")
    try:
        with as_write_errors(folder):
            part.mkdir(parents=True)
            for name, content in files.items():
                atomic_write(part / name, content)
                (part / name).chmod(0o644)
            if not folder.exists():  # another process may have done the same run meanwhile
                part.rename(folder)
                sync_file(folder)
    finally:
        shutil.rmtree(part, ignore_errors=True)
