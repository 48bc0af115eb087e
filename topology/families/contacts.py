"""Contact traces: a line `time a b` for each interval in which two nodes were in reach, as SocioPatterns has them."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from topology.families.edge_list import Edge
from topology.families.matrices import Table, numbered

TIME_COLUMNS = ("t", "time", "time_s", "timestamp", "contact_time")
NODE_COLUMNS = (("source", "target"), ("from", "to"), ("i", "j"), ("id1", "id2"))
USUAL_CONTACT_S = 20.0  # of SocioPatterns' badges
MIN_SHARED_NODES = 0.25  # of all nodes; those occur in both of their columns


class Contact(NamedTuple):
    """Two nodes in reach of each other, in seconds since the first contact."""

    at_s: float
    edge: Edge


def is_contact_trace(table: Table) -> bool:
    """Return whether the first column has times: its heading says so, or the next two have the nodes in common."""
    if len(table) < 3 or any(len(row) < 3 for row in table) or not all(_is_number(row[0]) for row in table[1:]):
        return False
    if not _is_number(table[0][0]):
        return table[0][0].lower() in TIME_COLUMNS
    column = [row[0] for row in table]
    if column in (numbered(len(table)), numbered(len(table), 1)) or any(row[1] == row[2] for row in table):
        return False
    times, firsts, seconds = ({row[place] for row in table} for place in range(3))
    shared = _overlap(firsts, seconds)
    return len(times) > 1 and shared >= MIN_SHARED_NODES and shared > 2 * _overlap(times, firsts)


def contacts_in(table: Table) -> list[Contact]:
    """Return the contacts in the order of time. Raises `ValueError`."""
    time, first, second = 0, 1, 2
    heading = [cell.lower() for cell in table[0]] if table else []
    if heading and not _is_number(heading[0]):
        table = table[1:]
        time = next((heading.index(name) for name in TIME_COLUMNS if name in heading), 0)
        named = ([heading.index(name) for name in ends] for ends in NODE_COLUMNS if set(ends) <= set(heading))
        first, second = next(named, [place for place in range(3) if place != time][:2])
    for row in table:
        if len(row) <= max(time, first, second) or not _is_number(row[time]):
            raise ValueError(f"expected seconds and two nodes, got {' '.join(row)!r:.80}")
    begin_s = min((float(row[time]) for row in table), default=0.0)
    return sorted(Contact(float(row[time]) - begin_s, (row[first], row[second])) for row in table)


def resolution_s(contacts: Sequence[Contact]) -> float:
    """Return the shortest time between two lines of a trace."""
    gaps = (later.at_s - one.at_s for one, later in pairwise(contacts))
    return min(filter(None, gaps), default=USUAL_CONTACT_S)


def edges_over_time(contacts: Sequence[Contact], contact_s: float) -> Iterator[tuple[float, list[Edge]]]:
    """Yield each time at which a contact begins or ends, with the edges from then on."""
    changes: dict[float, Counter[Edge]] = defaultdict(Counter)
    for at_s, edge in contacts:
        changes[round(at_s, 6)][edge] += 1
        changes[round(at_s + contact_s, 6)][edge] -= 1
    active: Counter[Edge] = Counter()
    for at_s in sorted(changes):
        active += changes[at_s]
        yield at_s, list(active)


def _overlap(one: set[str], other: set[str]) -> float:
    return len(one & other) / len(one | other)


def _is_number(cell: str) -> bool:
    try:
        return math.isfinite(float(cell))
    except ValueError:
        return False
