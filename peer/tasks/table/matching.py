"""Matches the names and values of a device's table to the swarm's columns. Imports pyarrow.

A match is made without a question only if two spellings differ, and if no other name or value competes for it.
"""

import difflib
import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from peer.config.column_map import UNKNOWN, ColumnMap, OwnColumn, SwarmColumn, category_key, code_of, key, numbered
from peer.config.spelling import is_same, respelled, stem
from peer.config.units import Conversion, conversion, split_unit
from peer.readers.cells import categories
from peer.readers.codes import as_codes
from peer.readers.profile import MAX_DIFFERENT, ColumnProfile, profiles
from peer.tasks.table.rows import read_columns

MAX_CHUNKS = 20  # matching reads this number of chunks, each of about 65,000 rows

NOTATIONS = (
    (("no", "yes"), ("false", "true"), ("0", "1"), ("n", "y"), ("f", "t")),
    (("female", "male"), ("f", "m")),
)
"""The usual ways to write a truth value, and to write the sex."""


class Match(NamedTuple):
    """The result of `match`."""

    map: ColumnMap  # the given map, plus the certain matches
    missing: dict[str, list[str]]  # swarm column that was not found -> candidates in the table
    strange: dict[str, list[str]]  # swarm column that takes no other values -> unknown values in the table
    names: list[str]  # all columns of the table
    unlisted: dict[str, list[str]]  # other swarm column -> unknown values that may be other words for listed ones
    uncoded: dict[str, list[str]]  # numeric swarm column -> words such as yes and no, whose numbers are unknown
    recoded: dict[str, list[str]]  # column of `strange` -> all its codes, if the known ones may mean other classes too


def match(path: str, wanted: Mapping[str, SwarmColumn], given: ColumnMap) -> Match:
    """Match the table in `path` to the swarm's columns. The map `given` has priority. Raises `ConfigError`."""
    found = {key(profile.name): profile for profile in profiles(path, MAX_CHUNKS) if profile.name}
    names = [profile.name for profile in found.values()]
    columns, missing = _columns(wanted, names, given)
    renamed = ColumnMap(columns, given.values)
    worded = []
    for name, column in wanted.items():
        own = renamed.meant(column.meaning._replace(name=name, words=column.words or None))
        profile = found.get(key(own.name))
        if profile is not None and column.words is not None and (column.words or profile.content == "categories"):
            worded.append(own)
    values = dict(given.values)
    strange, unlisted, uncoded, recoded = {}, {}, {}, {}
    for own, cells in zip(worded, _values_in(path, worded), strict=True):
        name = own.meaning.name
        is_flag = own.meaning.is_flag or tuple(own.meaning.quantiles) == (0, 1)
        words = own.meaning.words or (("0", "1") if is_flag else ())
        replaced, unknown = _words(cells, words, given.values.get(name, {}))
        twins = _twins(found[key(own.name)], own)
        replaced |= {twin: twin for twin in twins if twin in words}
        apart = [twin for twin in twins if twin not in words]
        may_be_recoded = unknown and name not in given.values and _lacks_word(cells, words)
        codes = list(map(str, as_codes(found[key(own.name)].counts()))) if may_be_recoded else []
        if wanted[name].takes_others:
            replaced |= {twin: f"{twin} #{number}" for number, twin in enumerate(apart, 2)}
            unlisted[name] = codes or _worth_asking(unknown, [*cells, *replaced.values()], own.meaning.words or ())
        elif own.meaning.words and (unknown or apart):
            strange[name] = unknown + apart
            recoded[name] = codes
        if not own.meaning.words and not as_codes(unknown) and any(_sides(unknown, pairs) for pairs in NOTATIONS):
            uncoded[name] = sorted(unknown)
        if replaced:
            values[name] = {**values.get(name, {}), **replaced}
    return Match(ColumnMap(columns, values), missing, strange, names, unlisted, uncoded, recoded)


def _columns(
    wanted: Mapping[str, SwarmColumn], names: Sequence[str], given: ColumnMap
) -> tuple[dict[str, str], dict[str, list[str]]]:
    """Return the map of columns with the certain matches, and the candidates for each column that is not found."""
    present = {"", *map(key, names)}
    taken = {key(given.own(name).name) for name in wanted}
    free = [name for name in names if key(name) not in taken]
    lacking = [name for name in wanted if key(given.own(name).name) not in present]
    same = {name: [other for other in free if is_same(name, other)] for name in lacking}
    claims = Counter(other for others in same.values() for other in others)
    columns = dict(given.columns)
    missing = []
    for name, others in same.items():
        is_given = given.own(name).name != name or given.converts(name)
        if len(others) == 1 and claims[others[0]] == 1 and not is_given:
            columns[name] = others[0]
            free.remove(others[0])
        elif is_given or not wanted[name].is_optional:
            missing.append(name)
    return columns, {name: same[name] or alike(name, free) for name in missing}


def as_flags(words: Sequence[str]) -> dict[str, str]:
    """Return 1 or 0 for each of `words` if they are truth values, and otherwise nothing."""
    return _other_notation(words, ("0", "1"))


def alike(name: str, others: Iterable[str]) -> list[str]:
    """Return the names in `others` that resemble `name`, the most likely first."""
    stems = {other: stem(other) for other in others}
    own = stem(name)
    within = [other for other, text in stems.items() if own and text and (own in text or text in own)]
    close = difflib.get_close_matches(own, list(stems.values()), cutoff=0.85)
    return list(dict.fromkeys([*within, *(other for other, text in stems.items() if text in close)]))


def formula_for(name: str, own: str) -> str:
    """Return the column `own`, with its conversion if both names have units that can be converted."""
    found = conversion(split_unit(own)[1], split_unit(name)[1]) or Conversion()
    factor = f" * {found.factor:.9g}" if found.factor != 1 else ""
    offset = f" {'-' if found.offset < 0 else '+'} {abs(found.offset):.9g}" if found.offset else ""
    return own + factor + offset


def _values_in(path: str, columns: Sequence[OwnColumn]) -> list[list[str]]:
    """Return one spelling of each value in each column, after labels and given matches have been applied."""
    found: list[dict[str, str]] = [{} for _ in columns]
    amounts = [own.name for own in columns if own.meaning.words is None]
    for _, rows in itertools.islice(read_columns(path, columns, amounts=amounts), MAX_CHUNKS if columns else 0):
        for values, column, own in zip(found, rows.columns, columns, strict=True):
            known = numbered(own.meaning.words or ())
            for text in categories(column)[0] if len(values) < MAX_DIFFERENT else ():
                if category_key(text):
                    values.setdefault(f"{code_of(text, known)} {category_key(text)}", text.strip())
    return [list(values.values()) for values in found]


def _words(cells: Sequence[str], words: Sequence[str], given: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the swarm's value for each local value with another spelling, and the values without a match."""
    known = numbered(words)
    strange = [cell for cell in cells if code_of(cell, known) == UNKNOWN and cell not in given.values()]
    found = respelled(strange, words)
    if not given:
        found |= {cell: word for cell, word in _other_notation(cells, words).items() if cell in strange}
    return found, [cell for cell in strange if cell not in found]


def _other_notation(cells: Sequence[str], words: Sequence[str]) -> dict[str, str]:
    """Match two notations of one pair, such as true and false with yes and no. A third value prevents that."""
    for notations in NOTATIONS:
        own, agreed = _sides(cells, notations), _sides(words, notations)
        if own and len(agreed) == 2:
            return {cell: agreed[side] for side, cell in own.items()}
    return {}


def _sides(values: Collection[str], notations: Sequence[tuple[str, str]]) -> dict[int, str]:
    """Return the value of each side of a pair, or nothing. A letter or digit is clear only beside its opposite."""
    keys = {category_key(value): value for value in values}
    clear = [pair for pair in notations if len(pair[0]) > 1 or set(pair) == keys.keys()]
    sides = {side: keys[word] for pair in clear for side, word in enumerate(pair) if word in keys}
    return sides if len(sides) == len(values) else {}


def _twins(profile: ColumnProfile, own: OwnColumn) -> list[str]:
    """Return the local values, such as Aa and aa, that differ here and would be read as one word of the swarm."""
    known = numbered(own.meaning.words or ())
    codes = {value: code_of(value, known) for value in profile.counts() if not own.replaces(value)}
    counts = Counter(codes.values())
    return sorted(value for value, code in codes.items() if code >= 0 and counts[code] > 1)


def _worth_asking(unknown: Sequence[str], cells: Iterable[str], words: Sequence[str]) -> list[str]:
    """Return the unknown categories if the table lacks a listed one, and otherwise those that resemble a listed one."""
    lacks_word = _lacks_word(cells, words)
    stems = set(map(stem, words))
    return [cell for cell in unknown if lacks_word or stem(cell) in stems]


def _lacks_word(cells: Iterable[str], words: Sequence[str]) -> bool:
    known = numbered(words)
    return bool(set(known.values()) - {code_of(cell, known) for cell in cells})
