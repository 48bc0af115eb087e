"""The facts that a file states about its columns, besides the cells."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from peer.config.column_map import distinct, key

DECLARED = b"murmuration.declared"  # the key of these facts in Arrow's metadata
NO_ANSWER = re.compile(
    r"missing|unknown|refus|(don.?t|do not|not) know|no (answer|response)|not (appl|asked|done|avail|rec|meas|stated)"
    r"|^(n/?a|dk)$|keine angabe|fehlend|unbekannt|wei(ß|ss) nicht",
    re.IGNORECASE,
)


class Declared(NamedTuple):
    """The facts about one column."""

    unit: str = ""  # of cells that are bare numbers
    zone: str = ""  # of typed times, whose cells are in UTC
    labels: Mapping[str, str] = {}  # by the `category_key` of each code
    is_clock: bool = False  # the typed times of a data frame, which are local unless the swarm records a zone


def by_name(names: Sequence[str], facts: Mapping[int, Declared]) -> dict[str, Declared]:
    """Return `facts`, which has the places of columns, by the `key` of each column's name."""
    unique = distinct(names) if facts else []
    return {key(unique[place]): one for place, one in facts.items() if 0 <= place < len(unique)}


def as_metadata(facts: Mapping[str, Declared]) -> dict[bytes, str]:
    """Return the result of `by_name` as metadata for Arrow."""
    return {DECLARED: json.dumps(facts)} if facts else {}


def declared_in(metadata: Mapping[bytes, bytes] | None) -> dict[str, Declared]:
    """Return the facts that `as_metadata` has stored."""
    return {name: Declared(*fields) for name, fields in json.loads((metadata or {}).get(DECLARED, "{}")).items()}
