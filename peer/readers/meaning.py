"""Gives local cells the meaning that the swarm has recorded: its labels, units and time zones.

The trainer and exported programs parse cells with different libraries, but both take these decisions here. A column
for which the swarm records nothing is read as it is written.
"""

import datetime
import functools
import math
import re
import shlex
import zoneinfo
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from peer.config.column_map import ColumnMap, Meaning, OwnColumn, category_key, code_of, numbered
from peer.config.units import CLEAR_DURATION, conversion, quantity_of, split_unit
from peer.errors import ConfigError
from peer.readers.formats.declared import NO_ANSWER, Declared

LOCAL_TIME = "local"  # instead of a zone: each time counts as its clock showed it
MAX_SHOWN_LABELS = 20


class Inputs(NamedTuple):
    """The columns that a model takes, in order. The fields are those of the task `table`."""

    numbers: Sequence[str]
    dates: Sequence[str]
    categories: Mapping[str, Sequence[str]]
    spares: int
    missing: Mapping[str, Sequence[str]] = {}
    labels: Mapping[str, Mapping[str, str]] = {}
    units: Mapping[str, str] = {}
    time_zones: Mapping[str, str] = {}
    factors: Mapping[str, float] = {}
    quantiles: Mapping[str, Sequence[float]] = {}
    zero_or_one: Sequence[str] | None = None

    def meaning(self, name: str, classes: Sequence[str] = ()) -> Meaning:
        """Return the meaning of an input, or of a target with these `classes`."""
        return Meaning(
            name=name,
            words=classes or self.categories.get(name),
            missing=self.missing.get(name, ()),
            labels=self.labels.get(name, {}),
            unit=self.units.get(name, ""),
            zone=self.time_zones.get(name, ""),
            quantiles=self.quantiles.get(name, ()),
            is_flag=None if self.zero_or_one is None else name in self.zero_or_one,
        )

    def own_columns(self, own: ColumnMap) -> list[OwnColumn]:
        """Return a device's column for each input."""
        return [own.meant(self.meaning(name)) for name in (*self.numbers, *self.dates, *self.categories)]


class OtherLabelsError(ConfigError):
    """A file has the swarm's codes with other labels. `pairs` maps its labels to the swarm's, by their codes."""

    def __init__(self, message: str, column: str, pairs: Mapping[str, str]) -> None:
        super().__init__(message)
        self.column = column
        self.pairs = pairs


def value_options(name: str, pairs: Mapping[str, str]) -> str:
    """Return the options of `join` that read each key of `pairs` as its value."""
    return shlex.join(part for own, word in pairs.items() for part in ("--value", f"{name}:{own}={word}"))


def translator(own: OwnColumn, labels: Mapping[str, str], file: Path) -> Callable[[str], str | None] | None:
    """Return the function that gives the swarm's value for a cell, or None if all cells stay as they are.

    `labels` are the file's own, by code. The function returns None for a missing value. Both raise `ConfigError`.
    """
    if own.meaning.words is None or not (labels or own.meaning.labels):
        return own.replaced if own.values else None
    return Codebook(own, labels, file).translated


class Codebook:
    """Reads a column for which the file, the swarm or both have labelled codes.

    A label decides before its code, because sites may number the same answers differently.
    """

    def __init__(self, own: OwnColumn, labels: Mapping[str, str], file: Path) -> None:
        self._own = own
        self._labels = labels
        self._where = f"{file}: column {own.name!r}"
        self._known = numbered(own.meaning.words or ())
        self._agreed = {
            category_key(code): label for code, label in own.meaning.labels.items() if self._is_known(label)
        }
        self._has_known_labels = any(map(self._is_known, labels.values()))
        self._is_renumbered = any(self._contradicts(code, own.replaced(label) or "") for code, label in labels.items())
        self._are_codes_labels = any(self._contradicts(code, code) for code in self._agreed)
        self._check_language()

    def translated(self, cell: str) -> str | None:
        """Return the swarm's value for a cell, or None if it is missing."""
        label = self._labels.get(category_key(cell))
        if label is not None and (self._own.replaces(label) or self._is_known(label)):
            return self._own.replaced(label)
        if self._own.replaces(cell):
            return self._own.replaced(cell)
        if label is None:
            return self._unlabelled(cell)
        if self._agreed or self._has_known_labels:
            return label
        if self._is_known(cell):  # the founder's file had only the codes
            return cell
        has_known_codes = any(map(self._is_known, self._labels))
        return None if has_known_codes and NO_ANSWER.search(label) else label

    def _unlabelled(self, cell: str) -> str:
        label = self._agreed.get(category_key(cell))
        if label is None or self._is_known(cell) or self._is_renumbered:
            return cell
        if self._are_codes_labels and not self._labels:
            raise ConfigError(
                f"{self._where} has the code {cell}, but other codes are also labels in the swarm; write the labels, or"
                f" {self._advice(self._agreed)}"
            )
        return label

    def _is_known(self, value: str) -> bool:
        return code_of(value, self._known) >= 0

    def _contradicts(self, code: str, label: str) -> bool:
        """Return whether the swarm knows `label`, but not under this code."""
        return self._is_known(label) and category_key(label) != category_key(self._agreed.get(code, ""))

    def _check_language(self) -> None:
        """Raise `OtherLabelsError` if the labels may be translations. Equal codes do not prove that."""
        shared = [code for code in self._agreed if code in self._labels]
        is_settled = any(self._own.replaces(code) or self._own.replaces(self._labels[code]) for code in shared)
        pairs = {self._labels[code]: self._agreed[code] for code in shared if not self._is_known(self._labels[code])}
        if pairs and 2 * len(pairs) >= len(self._agreed) and not (is_settled or self._is_renumbered):
            first = next(iter(pairs))
            raise OtherLabelsError(
                f"{self._where} has the swarm's codes with other labels; if they mean the same, {self._advice(pairs)};"
                f" if not, join with `{value_options(self._own.meaning.name, {first: first})}`",
                self._own.meaning.name,
                pairs,
            )

    def _advice(self, pairs: Mapping[str, str]) -> str:
        shown = dict(list(pairs.items())[:MAX_SHOWN_LABELS])
        return f"join with `{value_options(self._own.meaning.name, shown)}` (data.values in peer.toml)"


def unit_converter(own: OwnColumn, unit: str, file: Path) -> Callable[[Any], Any]:
    """Return the function that converts numbers in `unit` to the swarm's unit. A device's formula replaces it.

    Raises `ConfigError` if the units have no fixed conversion, as currencies.
    """
    goal = own.meaning.unit
    if not unit and split_unit(own.name)[1] != split_unit(own.meaning.name)[1]:
        unit = split_unit(own.name)[1]
    if own.has_formula or not (unit and goal):
        return own.converted
    found = conversion(unit, goal)
    if found is None:
        raise ConfigError(
            f"{file}: column {own.name!r} is in {unit}, but the swarm's is in {goal}; {factor_advice(own)}"
        )
    return own._replace(factor=found.factor, offset=found.offset).converted


def factor_advice(own: OwnColumn) -> str:
    """Return the advice for a column in another unit."""
    option = shlex.quote(f"{own.meaning.name}={own.name} * FACTOR")
    return f"convert it, or join with `--column {option}` (data.columns in peer.toml)"


@functools.cache
def zone_named(name: str) -> datetime.tzinfo:
    """Return a zone such as Asia/Tokyo, or that of an offset such as +09:00. Raises `ConfigError`."""
    if name in ("Z", "UTC", "GMT"):
        return datetime.timezone(datetime.timedelta())
    try:
        if found := re.fullmatch(r"([+-])(\d\d):?(\d\d)?", name):
            offset = datetime.timedelta(hours=int(found[2]), minutes=int(found[3] or 0))
            return datetime.timezone(-offset if found[1] == "-" else offset)
        return zoneinfo.ZoneInfo(name)
    except zoneinfo.ZoneInfoNotFoundError, ValueError, OSError:
        raise ConfigError(f"the time zone {name[:60]!r} is unknown; correct it, or run: pip install tzdata") from None


def offset_days(zone: str, utc_days: float = 0.0) -> float:
    """Return how far the clocks of `zone` are ahead of UTC, at a time in days since 1970."""
    if math.isnan(utc_days):
        return 0.0
    since = datetime.timedelta(minutes=round(min(max(utc_days, -7e5), 29e5) * 1440))  # within the years 1 to 9999
    moment = datetime.datetime(1970, 1, 1, tzinfo=zone_named("UTC")) + since
    return (moment.astimezone(zone_named(zone)).utcoffset() or datetime.timedelta()).total_seconds() / 86_400


def clock_zone(agreed: str, declared: Declared) -> str:
    """Return the zone in which typed times are read, to the minute as texts are. "": the cells stay as they are."""
    if not (agreed or declared.is_clock):
        return ""
    if not declared.zone:
        return "UTC"  # times without a zone do not move
    return declared.zone if agreed in ("", LOCAL_TIME) else agreed


def duration_pattern(agreed: str) -> str:
    """Return the pattern of a cell that shows a column of durations, if the swarm's unit is `agreed`."""
    return rf"{CLEAR_DURATION}|^\s*(-?\d+:\d\d|P\d+D|1 day\b)" if quantity_of(agreed) == "time" else CLEAR_DURATION
