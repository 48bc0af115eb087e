"""Data that a user assigns to peers by name: with a partition file, or with data files that are named after nodes.

    {"n0": [0, 4, 5], "n1": [1, 2, 3]}        node,file
                                              n0,budapest.csv

A name is a node of the graph file, or a peer such as peer-0003. In a partition file it may also be a peer's number.
"""

import csv
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from netsim.churn.trace import content_of
from netsim.scenario.peers import name_key, names_of
from netsim.scenario.reading import nodes_of, warn_once
from netsim.scenario.scenario_file import Scenario, Site
from peer.errors import ConfigError
from topology.errors import BadParameterError
from topology.nesting import parse_json
from topology.text import NotTextError, text_of

Indices = npt.NDArray[np.int64]
OWNER_COLUMNS = ("node", "peer", "client", "device")


class PartitionFile(NamedTuple):
    """The content of a partition file. `entries[i]` has the sample numbers and file names of peer i, as text."""

    where: str
    entries: list[list[str]]

    @property
    def names_files(self) -> bool:
        return not all(entry.removeprefix("-").isdecimal() for own in self.entries for entry in own)

    def samples(self, count: int, files: Mapping[str, range]) -> list[Indices]:
        """Return each peer's sorted numbers among `count` samples. Raises `ConfigError` for an unknown entry."""
        known = _by_name(files) if self.names_files else None
        return [
            np.array(sorted(number for entry in own for number in self._numbers(entry, count, known)), np.int64)
            for own in self.entries
        ]

    def _numbers(self, entry: str, count: int, files: Mapping[str, range] | None) -> Sequence[int]:
        if files is None:
            if not 0 <= int(entry) < count:
                raise ConfigError(f"{self.where}: there is no sample {entry}; they are numbered 0 to {count - 1}")
            return [int(entry)]
        for name in (entry, PurePosixPath(entry).name):
            if name_key(name) in files:
                return files[name_key(name)]
        raise ConfigError(f"{self.where}: {entry!r} is neither a sample number nor a file of data.path")


def partition_of(scenario: Scenario) -> PartitionFile | None:
    """Read the scenario's partition file, if it has one. Raises `ConfigError`."""
    if not scenario.data.partition:
        return None
    path, count = Path(scenario.data.partition), scenario.peers.count
    where = f"data.partition: {path}"
    if any(one.labels for one in scenario.peers.classes):
        raise ConfigError("data.partition: it assigns all samples, so remove `labels` from peers.classes")
    try:
        text = text_of(content_of(path))
        pairs = list(_in_json(text) if text.lstrip()[:1] in ("{", "[") else _in_table(text))
    except BadParameterError as error:
        raise ConfigError(f"data.partition: {error}") from None
    except NotTextError as error:
        raise ConfigError(f"{where}{error}") from None
    except (ValueError, csv.Error) as error:
        raise ConfigError(f"{where}: {error}") from None
    nodes = nodes_of(scenario)
    entries: list[list[str]] = [[] for _ in range(count)]
    for name, entry in pairs:
        peer = nodes.find(name)
        if peer is None:
            raise ConfigError(f"{where}: there is no node {name!r}; {nodes.hint(name)}")
        if peer < count:
            entries[peer].append(entry)
    if empty := sum(not own for own in entries):
        warn_once(f"{where}: gives no data to {empty} of {count} peers")
    return PartitionFile(where, entries)


def files_by_name(scenario: Scenario, files: Mapping[str, range], holds_data: Sequence[bool]) -> list[Indices] | None:
    """Return each peer's sample numbers if all `files` are named after nodes or peers, and otherwise None."""
    owner = {file: _stem(file) for file in files}
    peers = nodes_of(scenario).by_name
    unknown = [file for file in files if name_key(owner[file]) not in peers]
    if len(unknown) == len(files):
        return None
    if unknown:
        warn_once(f"data.path: files are dealt out at random, because no node has the name of {unknown[0]}")
        return None
    if any(one.labels for one in scenario.peers.classes):
        raise ConfigError("data.path: its files are named after nodes, so remove `labels` from peers.classes")
    found: list[list[int]] = [[] for _ in holds_data]
    for file, numbers in files.items():
        if (peer := peers[name_key(owner[file])]) < len(found):
            found[peer] += numbers
    if empty := sum(holds and not own for holds, own in zip(holds_data, found, strict=True)):
        warn_once(f"data.path: has no file for {empty} of {len(found)} peers, which hold no data")
    return [np.array(own, np.int64) for own in found]


def samples_of_sites(sites: Sequence[Site], own: Mapping[str, Indices], pool: Indices, seed: int) -> list[Indices]:
    """Return each site's samples: `own[site.path]`, or some of `pool`. None is drawn twice before all are drawn."""
    sizes = [0 if site.path else site.rows or max(1, len(pool) // len(sites)) for site in sites]
    order = np.random.RandomState([seed & 0xFFFFFFFF, seed >> 32]).permutation(pool)
    drawn = np.split(np.resize(order, sum(sizes)), np.cumsum(sizes)[:-1])
    return [own[site.path] if site.path else some for site, some in zip(sites, drawn, strict=True)]


def _by_name(files: Mapping[str, range]) -> dict[str, range]:
    """Return the files by their names, with and without the extension."""
    return {name_key(name): numbers for file, numbers in files.items() for name in (_stem(file), file)}


def _stem(file: str) -> str:
    """Return the name of a file without its extension, or for `n0/train.csv` the name of its folder."""
    first, *below = PurePosixPath(file).parts
    return first if below else PurePosixPath(first.removesuffix(".gz")).stem


def _in_json(text: str) -> Iterator[tuple[str, str]]:
    """Yield (owner, entry) of an object with a list for each name, or of a list with a list for each peer."""
    whole = parse_json(text)
    for name, own in whole.items() if isinstance(whole, dict) else zip(names_of(len(whole)), whole, strict=True):
        for entry in own if isinstance(own, list) else [own]:
            if type(entry) not in (int, str):
                raise ValueError(f"{name}: expected sample numbers or file names, got {entry!r:.40}")
            yield str(name), str(entry)


def _in_table(text: str) -> Iterator[tuple[str, str]]:
    """Yield (owner, entry) of a table with two columns. Without a heading, the owner is in the first one."""
    separator = next((one for one in "\t;" if one in text), ",")
    rows = csv.reader(text.split("\n"), delimiter=separator, skipinitialspace=True)
    column = None
    for number, row in enumerate(rows, start=1):
        cells = [cell.strip() for cell in row if cell.strip()]
        if not cells:
            continue
        if len(cells) != 2:
            raise ValueError(f"line {number}: expected a node, and a sample number or a file, got {row!r:.60}")
        if column is None:
            heading = [place for place, cell in enumerate(cells) if cell.lower() in OWNER_COLUMNS]
            column = heading[0] if heading else 0
            if heading:
                continue
        yield cells[column], cells[1 - column]
