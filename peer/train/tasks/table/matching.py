"""Matches the names and values of a device's table to the swarm's columns. Imports pyarrow."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from peer.config.column_map import ColumnMap, SwarmColumn, category_key, key
from peer.train.readers.profile import ColumnProfile, profiles

if TYPE_CHECKING:
    pass

MAX_PIECES = 20  # matching reads this number of pieces, each of about 65,000 rows
_UNIT = re.compile(
    "[kmµ]?g|lbs?|oz|[ckm]?m|in|inch(es)?|ft|y|yrs?|years?|months?|d|days?|h|hours?|min|m?s|mmhg|kpa|mmol|[dm]?l|bpm|k?hz"
    "|c|f|celsius|fahrenheit|percent|pct|eur|usd|gbp"
)

SIDES = (
    (
        ("0", "no", "n", "false", "f", "off", "negative", "absent"),
        ("1", "yes", "y", "true", "t", "on", "positive", "present"),
    ),
    (("f", "female", "woman", "w", "girl"), ("m", "male", "man", "boy")),
)
"""Pairs of opposite values, and the spellings of each."""


class Match(NamedTuple):
    """The result of `match`."""

    map: ColumnMap  # the given map, plus the certain matches
    missing: dict[str, list[str]]  # swarm column that was not found -> candidates in the table
    strange: dict[str, list[str]]  # swarm column that takes no other values -> unknown values in the table
    names: list[str]  # all columns of the table


def match(path: str, wanted: Mapping[str, SwarmColumn], given: ColumnMap) -> Match:
    """Match the table in `path` to the swarm's columns. The map `given` has priority. Raises `ConfigError`.

    Certain matches are applied: `Age (years)`, `age_years` or `AGE` for `age`, and `false` or `no` for `0`. A name that
    only contains or resembles the other one is a candidate, which the operator must confirm.
    """
    found = {key(profile.name): profile for profile in profiles(path, MAX_PIECES) if profile.name}
    columns, values = dict(given.columns), dict(given.values)
    taken = {key(given.own(name).name) for name in wanted}
    free = [profile.name for name, profile in found.items() if name not in taken]
    missing: dict[str, list[str]] = {}
    strange: dict[str, list[str]] = {}
    for name, column in wanted.items():
        own = given.own(name)
        if own.name and key(own.name) not in found:
            same = [other for other in free if is_same(name, other)]
            if len(same) != 1 or own.name != name:
                if not column.is_optional or own.name != name:
                    missing[name] = same
                continue
            columns[name] = same[0]
            free.remove(same[0])
            own = own._replace(name=same[0])
        if own.name and column.words is not None:
            replaced, unknown = _words(found[key(own.name)], column.words, own.values)
            if replaced:
                values[name] = {**values.get(name, {}), **replaced}
            if unknown and not column.takes_others:
                strange[name] = unknown
    missing = {name: same or alike(name, free) for name, same in missing.items()}
    return Match(ColumnMap(columns, values), missing, strange, [profile.name for profile in found.values()])


def is_same(name: str, other: str) -> bool:
    """Return whether two column names differ only in spelling, or in a unit that only one of them has."""
    (words, unit), (others, other_unit) = _parts(name), _parts(other)
    return words == others and (unit == other_unit or not (unit and other_unit))


def alike(name: str, others: Iterable[str]) -> list[str]:
    """Return the names in `others` that resemble `name`, the most likely first."""
    words = {_parts(other)[0]: other for other in others}
    own = _parts(name)[0]
    within = [other for text, other in words.items() if own and text and (own in text or text in own)]
    close = [words[text] for text in difflib.get_close_matches(own, words, cutoff=0.85)]
    return list(dict.fromkeys([*within, *close]))


def _parts(name: str) -> tuple[str, str]:
    """Return a name without case, punctuation and unit, and return the unit."""
    split = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)
    bracketed = re.search(r"[(\[](.*?)[)\]]", split)
    words = re.findall(r"[^\W_]+", key(split.replace(bracketed[0], " ") if bracketed else split))
    unit = key(bracketed[1]) if bracketed else ""
    if len(words) > 1 and _UNIT.fullmatch(words[-1]):
        unit = words.pop()
    return "".join(words), unit


def _words(profile: ColumnProfile, words: Sequence[str], given: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the swarm's value for each local value with another spelling, and the values without a match."""
    if not words and profile.content != "categories":
        return {}, []
    known = {category_key(word): word for word in words or ("0", "1")}
    strange = [word for word in profile.counts() if category_key(word) not in known.keys() | given.keys()]
    plain = {_parts(word)[0]: word for word in known.values()}
    found = {word: plain[_parts(word)[0]] for word in strange if _parts(word)[0] in plain}
    for sides in () if given else SIDES:
        of_side = [[known[word] for word in side if word in known] for side in sides]
        if all(len(one) == 1 for one in of_side) and all(any(key(word) in side for side in sides) for word in strange):
            found = {word: of_side[key(word) in sides[1]][0] for word in strange}
    return found, [word for word in strange if word not in found]
