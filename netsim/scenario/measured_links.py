"""Latencies and speeds of a real network: from a matrix, from the places of nodes, and from a table of devices.

The rows of a matrix match the nodes by name, or else in order. FLASH's rates are assigned to the peers in turn.
"""

import math
import re
from collections.abc import Callable, Sequence
from itertools import cycle
from pathlib import Path

import numpy as np
import numpy.typing as npt

from netsim.churn.trace import content_of
from netsim.scenario.data_by_node import OWNER_COLUMNS
from netsim.scenario.peers import NodeNames
from netsim.scenario.reading import warn_once
from netsim.scenario.scenario_file import ScenarioLinks
from topology.errors import BadParameterError
from topology.families.edge_list import table_in
from topology.families.matrices import matrix_in, numbered
from topology.nesting import parse_json
from topology.places import distance_km
from topology.text import NotTextError, text_of

ONE_WAY_S = {"rtt-ms": 0.0005, "rtt-s": 0.5, "ms": 0.001, "s": 1.0}
FIBRE_S_PER_KM = 7.5e-6  # light in glass, on a way that is 1.5 times the distance
HOP_S = 0.001
GAPS = ("na", "n/a", "null", "none")
SPEED_COLUMNS = ("speed", "up_bytes_s", "down_bytes_s")
FLASH_UNIT_BYTES = 1024

PairLatency = Callable[[int, int, float], float]
"""Returns the one-way seconds between two peers, given those that were drawn from `links.latency_s`."""


def pair_latency(links: ScenarioLinks, nodes: NodeNames) -> PairLatency | None:
    """Return the latencies that the scenario's files give, if any. Raises `BadParameterError`."""
    if links.latency_matrix:
        seconds = _latency_matrix(links, nodes)
        return lambda one, other, drawn_s: float(seconds[one, other]) or drawn_s
    places, per_km = list(nodes.degrees.values()), links.latency_s_per_km
    if per_km and not places:
        raise BadParameterError("latency_s_per_km needs a graph file whose nodes have latitude and longitude")
    if per_km:
        return lambda one, other, drawn_s: drawn_s + per_km * distance_km(places[one], places[other])
    if places and per_km is None and links.latency_s == ScenarioLinks().latency_s:
        return lambda one, other, _: HOP_S + FIBRE_S_PER_KM * distance_km(places[one], places[other])
    return None


def _latency_matrix(links: ScenarioLinks, nodes: NodeNames) -> npt.NDArray[np.float64]:
    """Return the mean of both directions in seconds, [peers, peers]. It is 0 where neither was measured."""
    path = links.latency_matrix
    table = [["" if cell.lower() in GAPS else cell for cell in row] for row in table_in(_text(path), path)]
    matrix = matrix_in(table, path, is_certain=True)
    if matrix is None:
        raise BadParameterError(f"{path}: expected as many rows as each row has numbers")
    values = np.zeros((len(matrix.names), len(matrix.names)))
    for (row, column), value in matrix.entries.items():
        if row != column and 0 < value < math.inf:
            values[row, column] = value * ONE_WAY_S[links.latency_unit]
    rows = _rows_of_peers(matrix.names, nodes, path)
    values = values[np.ix_(rows, rows)]
    if not values.any():
        raise BadParameterError(f"{path}: has no latency above 0 between the peers")
    median_ms = 1000 * np.median(values[values > 0])
    warn_once(f'{path}: with links.latency_unit = "{links.latency_unit}", the median is {median_ms:.3g} ms one way')
    return np.where((values > 0) & (values.T > 0), (values + values.T) / 2, values + values.T)


def _rows_of_peers(names: Sequence[str], nodes: NodeNames, path: str) -> list[int]:
    """Return each peer's row: by name if both have names, and otherwise in order."""
    count = len(nodes.names)
    if len(names) < count:
        raise BadParameterError(f"{path}: its {len(names)} rows are too few for {count} peers; set peers.count")
    rows = {nodes.find(name): row for row, name in enumerate(names)}
    missing = [peer for peer in range(count) if peer not in rows]
    if not missing:
        return [rows[peer] for peer in range(count)]
    if nodes.nodes and list(names) != numbered(len(names)):
        raise BadParameterError(f"{path}: has no row for the node {nodes.nodes[missing[0]]!r}")
    return list(range(count))


def device_speeds(path: str, nodes: NodeNames) -> dict[int, dict[str, float]]:
    """Return the values of `peers.speeds` by peer and column. Raises `BadParameterError`."""
    if not path:
        return {}
    text = _text(path)
    if text.lstrip().startswith("{"):
        return dict(zip(range(len(nodes.names)), cycle(_flash_speeds(text, path))))
    heading, *rows = table_in(text, path) or [[]]
    columns = [cell.lower() for cell in heading]
    owner = next((name for name in (*OWNER_COLUMNS, "name", "site") if name in columns), "")
    if not owner or set(columns).isdisjoint(SPEED_COLUMNS):
        raise BadParameterError(f"{path}: expected a heading with node, and any of {', '.join(SPEED_COLUMNS)}")
    if unused := [name for name in columns if name not in ("", owner, *SPEED_COLUMNS)]:
        warn_once(f"{path}: the column {unused[0]!r} is not used; known: {', '.join(SPEED_COLUMNS)}")
    found: dict[int, dict[str, float]] = {}
    for row in rows:
        cells = dict(zip(columns, row, strict=False))
        name = cells.get(owner, "")
        peer = nodes.find(name)
        if peer is None:
            raise BadParameterError(f"{path}: there is no node {name!r}; {nodes.hint(name)}")
        if peer in found:
            raise BadParameterError(f"{path}: {name!r} has two rows")
        found[peer] = {
            key: _positive(cells[key], f"{path}: {key} of {name}") for key in SPEED_COLUMNS if cells.get(key)
        }
    return found


def _flash_speeds(text: str, path: str) -> list[dict[str, float]]:
    """Return the mean rates of the phones in the `speed_distri.json` of FLASH [Yang et al. 2021]."""
    try:
        return [
            {f"{way}_bytes_s": FLASH_UNIT_BYTES * _positive(str(phone[f"{way}_u"]), path) for way in ("up", "down")}
            for phone in parse_json(text).values()
        ]
    except KeyError, TypeError, ValueError:
        raise BadParameterError(
            f"{path}: expected up_u and down_u above 0 for each device, as FLASH has them"
        ) from None


def _positive(cell: str, where: str) -> float:
    try:
        value = math.nan if re.fullmatch(r"[1-9]\d{0,2},\d{3}", cell) else float(cell.replace(",", "."))
    except ValueError:
        value = math.nan
    if not 0 < value < math.inf:
        raise BadParameterError(f"{where} must be a number above 0 without thousands separators, got {cell!r}")
    return value


def _text(path: str) -> str:
    try:
        return text_of(content_of(Path(path)))
    except NotTextError as error:
        raise BadParameterError(f"{path}{error}") from None
