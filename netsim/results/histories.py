"""The optional files of a run, which record the graph and further measurements over time.

graphs.jsonl    a line for each measurement at which the graph had changed
classes.jsonl   a line for each measurement by time, with each measured peer's right answers in each class
metrics.jsonl   a line for each measurement, with each metric of `measure.metrics` for each measured peer
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from netsim.results.run_folder import Run
from peer.errors import ConfigError
from peer.system.atomic import as_write_errors, plain_reason
from topology.graph import Graph

GRAPHS, CLASSES, METRICS = "graphs.jsonl", "classes.jsonl", "metrics.jsonl"


class GraphChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The peers and edges that were added and removed since the line before. The first line adds all."""

    at_s: float
    joined: tuple[int, ...] = ()
    left: tuple[int, ...] = ()
    added: tuple[tuple[int, int], ...] = ()
    removed: tuple[tuple[int, int], ...] = ()


class GraphState(NamedTuple):
    """The online peers at a measurement, and the edges between those that can reach each other."""

    at_s: float
    online: frozenset[int]
    edges: frozenset[tuple[int, int]]


class GraphHistory:
    """Writes the changes of a graph into the folder of a run. `names[i]` is the node of peer i."""

    def __init__(self, folder: Path, names: Sequence[str]) -> None:
        self._path = folder / GRAPHS
        self._index: Mapping[str, int] = {name: peer for peer, name in enumerate(names)}
        self._graph: Graph[Any] | None = None
        self._last = GraphState(0.0, frozenset(), frozenset())

    def add(self, at_s: float, graph: Graph[Any]) -> None:
        """Record the graph of the online peers. Raises `StoreError`."""
        if graph == self._graph:
            return
        index, last = self._index, self._last
        online = frozenset(index[node] for node in graph.nodes)
        edges = frozenset((index[a], index[b]) for a, b in graph.edges)
        change = GraphChange(
            at_s=at_s,
            joined=tuple(sorted(online - last.online)),
            left=tuple(sorted(last.online - online)),
            added=tuple(sorted(edges - last.edges)),
            removed=tuple(sorted(last.edges - edges)),
        )
        self._graph, self._last = graph, GraphState(at_s, online, edges)
        _append(self._path, change)


def _append(path: Path, line: msgspec.Struct) -> None:
    """Add a line of JSON to a file. Raises `StoreError`."""
    with as_write_errors(path), path.open("ab") as file:
        file.write(msgspec.json.encode(line) + b"\n")


def _lines_in(path: Path, kind: type[Any]) -> list[Any]:
    """Return the lines of an optional file of a run, or none if it is missing. Raises `ConfigError`."""
    try:
        return msgspec.json.Decoder(kind).decode_lines(path.read_bytes()) if path.exists() else []
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {plain_reason(error)}") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: is not what a run leaves: {error}") from error


def changes_of(run: Run) -> list[GraphChange]:
    """Return the changes of a run's graph; none for a run of an older version. Raises `ConfigError`."""
    changes: list[GraphChange] = _lines_in(run.folder / GRAPHS, GraphChange)
    for change in changes:
        for peer in (*change.joined, *(end for edge in change.added for end in edge)):
            if not 0 <= peer < len(run.record.peers):
                raise ConfigError(f"{run.folder / GRAPHS}: names peer {peer}, but there are {len(run.record.peers)}")
    return changes


def states_at(changes: Sequence[GraphChange], times_s: Sequence[float]) -> Iterator[GraphState]:
    """Yield the graph at each of the sorted times."""
    online: set[int] = set()
    edges: set[tuple[int, int]] = set()
    waiting = list(reversed(changes))
    for at_s in times_s:
        while waiting and waiting[-1].at_s <= at_s:
            change = waiting.pop()
            online = online.difference(change.left).union(change.joined)
            edges = edges.difference(change.removed).union(change.added)
        yield GraphState(at_s, frozenset(online), frozenset(edges))


class ClassesRow(msgspec.Struct, frozen=True, kw_only=True):
    """The answers at a measurement. `tested` counts the test samples by label.

    `right[peer]` has the number of right answers for each label, in the order of `tested`.
    """

    at_s: float
    tested: dict[int, int]
    right: dict[int, list[int]]

    def __post_init__(self) -> None:
        if any(len(counts) != len(self.tested) for counts in self.right.values()):
            raise ValueError("a peer has not one count for each class")


def write_classes(folder: Path, row: ClassesRow) -> None:
    """Add a measurement to the folder of a run. Raises `StoreError`."""
    _append(folder / CLASSES, row)


def classes_rows(run: Run) -> dict[float, ClassesRow]:
    """Return the measurements by their time. Of two at one time, the later one counts. Raises `ConfigError`."""
    return {row.at_s: row for row in _lines_in(run.folder / CLASSES, ClassesRow)}


class UserMetricsRow(msgspec.Struct, frozen=True, kw_only=True):
    """The user's metrics at a measurement. `values[name][k]` is that of `peers[k]`, or None if it is not finite."""

    at_s: float
    peers: list[int]
    values: dict[str, list[float | None]]

    def __post_init__(self) -> None:
        if any(len(column) != len(self.peers) for column in self.values.values()):
            raise ValueError("a metric has not one value for each peer")


def write_metrics(folder: Path, at_s: float, by_peer: Mapping[int, Mapping[str, float]], series: str = "") -> None:
    """Add a measurement to the folder of a run, unless it is empty. JSON gets null for NaN. Raises `StoreError`."""
    peers = sorted(by_peer)
    names = dict.fromkeys(name for peer in peers for name in by_peer[peer])
    if names:
        values = {name: [by_peer[peer].get(name) for peer in peers] for name in names}
        _append(folder / (series + METRICS), UserMetricsRow(at_s=at_s, peers=peers, values=values))


def metric_rows(run: Run) -> Iterator[dict[str, Any]]:
    """Yield `at_s`, `peer`, `metric` and `value` of the user's metrics in the order of time. Raises `ConfigError`.

    Of two measurements at one time, the later one counts.
    """
    by_time = {line.at_s: line for line in _lines_in(run.folder / (run.series + METRICS), UserMetricsRow)}
    for at_s, line in sorted(by_time.items()):
        for name, values in line.values.items():
            for peer, value in zip(line.peers, values, strict=True):
                yield {"at_s": at_s, "peer": peer, "metric": name, "value": value}
