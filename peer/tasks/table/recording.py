"""Records the meaning of the founder's columns for a new swarm: labels, units and time zones. Imports pyarrow."""

import itertools
import math
import shlex
import zoneinfo
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from pyarrow import Array

from peer.config.column_map import SAME, code_of, numbered
from peer.config.toml_text import toml_value
from peer.readers.cells import Cells, as_text, is_text, written_offsets
from peer.readers.codes import NumberTally
from peer.readers.fit import MIN_NUMBERS
from peer.readers.meaning import LOCAL_TIME, offset_days, zone_named
from peer.tasks.table.config import TableTaskConfig
from peer.tasks.table.rows import read_columns
from peer.train.local_task import note

MAX_CHUNKS = 8
MAX_TIMES = 500  # of each chunk, from which a zone is inferred
SMALLEST, LARGEST = 1e-6, 1e15  # beyond them, a column's variance is lost in single precision
COMMON_ZONES = (
    *("Europe/Berlin", "Europe/London", "Europe/Athens", "Australia/Sydney", "Pacific/Auckland"),
    *("America/New_York", "America/Chicago", "America/Denver", "America/Los_Angeles"),
)
"""Many zones have the same clocks. These names are preferred."""


def recorded_meanings(params: Mapping[str, Any], path: str) -> dict[str, Any]:
    """Return and show `labels`, `units`, `time_zones` and `factors` for the columns in `params`, unless empty."""
    numbers, dates, words = params.get("numbers", []), params.get("dates", []), dict(params.get("categories", {}))
    amounts = numbers if "classes" in params else [*numbers, params["target"]]
    if "classes" in params:
        words[params["target"]] = params["classes"]
    columns = [SAME.own(name, params.get("missing", {}).get(name, ())) for name in (*amounts, *dates, *words)]
    recorder = _Recorder()
    readers: dict[Path, Cells] = {}
    for file, rows in itertools.islice(read_columns(path, columns, amounts=amounts), MAX_CHUNKS):
        cells = readers.setdefault(file, Cells(file))
        cells.look(rows, range(len(amounts)))
        given = iter(rows.columns)
        for name in amounts:
            recorder.add_amounts(name, next(given), cells)
        for name in dates:
            recorder.add_times(name, next(given), cells)
        for name, listed in words.items():
            recorder.add_labels(name, listed, cells)
    recorder.show()
    recorder.show_missing_codes(params.get("missing", {}))
    found = {
        "labels": recorder.labels,
        "units": recorder.units,
        "time_zones": {name: recorder.zone_of(name) for name in dates},
        "factors": {name: factor for name in numbers if (factor := recorder.factor_of(name)) != 1},
    }
    return {parameter: value for parameter, value in found.items() if value}


def without_unused(params: Mapping[str, Any]) -> Mapping[str, Any]:
    """Remove the meanings of columns and categories that the founder has left out, so that members do not see them.

    Raises `ConfigError` for an unknown time zone.
    """
    try:
        config = msgspec.convert(params, TableTaskConfig)
    except msgspec.ValidationError:  # the check of the swarm file explains it
        return params
    for zone in sorted({*config.time_zones.values()} - {LOCAL_TIME}):
        zone_named(zone)
    words = {**config.categories, config.target: config.classes}
    users = {
        "labels": words,
        "units": (*config.numbers, config.target),
        "time_zones": config.dates,
        "factors": config.numbers,
    }
    kept = {parameter: dict(params[parameter]) for parameter in users if parameter in params}
    for parameter, entries in kept.items():
        for name in sorted(entries.keys() - set(users[parameter])):
            note(f"note    {parameter}: {name!r} is left out, because the swarm has no such column")
            del entries[name]
    for name, labels in kept.get("labels", {}).items():
        kept["labels"][name] = _listed_labels(labels, words[name])
    if config.zero_or_one:
        params = {**params, "zero_or_one": [name for name in config.zero_or_one if name in config.numbers]}
    return {**params, **kept}


def _listed_labels(labels: Mapping[str, str], words: Sequence[str]) -> dict[str, str]:
    """Return the labels that members see anyway. A rare one may describe a person."""
    known = numbered(words)
    return {code: label for code, label in labels.items() if code_of(label, known) >= 0}


class _Recorder:
    """Keeps the first statement that the founder's files make about each column."""

    def __init__(self) -> None:
        self.labels: dict[str, dict[str, str]] = {}
        self.units: dict[str, str] = {}
        self._zones: dict[str, str] = {}
        self._offsets: defaultdict[str, set[tuple[float, float]]] = defaultdict(set)  # time in UTC and offset, in days
        self._sizes: defaultdict[str, float] = defaultdict(float)
        self._tallies: dict[str, NumberTally] = {}

    def add_amounts(self, name: str, column: Array, cells: Cells) -> None:
        parsed = cells.parsed_numbers(column, name)
        if parsed.unit:
            self.units.setdefault(name, parsed.unit)
        self._tallies.setdefault(name, NumberTally(SAME.own(name))).add(parsed.values[~np.isnan(parsed.values)])
        sizes = np.sort(np.abs(parsed.values[np.abs(parsed.values) > 0]))
        if len(sizes):
            self._sizes[name] = max(self._sizes[name], sizes[(len(sizes) - 1) * 49 // 50])  # without wrong cells

    def add_times(self, name: str, column: Array, cells: Cells) -> None:
        if zone := cells.declared(name).zone:
            self._zones.setdefault(name, zone)
        elif is_text(column):
            offsets = written_offsets(as_text(column))
            times = cells.parsed_days(name, column).values - offsets
            places = np.flatnonzero(~np.isnan(times))
            self._offsets[name].update((times[at], offsets[at]) for at in places[:: 1 + len(places) // MAX_TIMES])

    def add_labels(self, name: str, words: Sequence[str], cells: Cells) -> None:
        if labels := _listed_labels(cells.declared(name).labels, words):
            self.labels.setdefault(name, labels)

    def zone_of(self, name: str) -> str:
        return self._zones.get(name) or _zone_with(self._offsets[name])

    def factor_of(self, name: str) -> float:
        size = self._sizes[name]
        if not size or SMALLEST <= size <= LARGEST:
            return 1.0
        return float(f"1e{min(300, 6 - math.floor(math.log10(size)))}")

    def show_missing_codes(self, known: Mapping[str, Sequence[str]]) -> None:
        missing = dict(known)
        for name, tally in self._tallies.items():
            if tally.size >= MIN_NUMBERS and (codes := list(map(str, tally.missing_codes()))):
                note(f"warning {name!r} has {' and '.join(codes)}, far from its other numbers")
                missing[name] = [*known.get(name, ()), *codes]
        if missing != known:
            option = shlex.quote(f"missing={toml_value(missing)}")
            note(f"        If that means a missing value, create the swarm with --param {option}")

    def show(self) -> None:
        for name, unit in self.units.items():
            note(f"unit    of {name}: {unit}")
        for name in {**self._zones, **self._offsets}:
            if (zone := self.zone_of(name)) != LOCAL_TIME:
                note(f"zone    of {name}: {zone}; times of other zones are converted")


def _zone_with(offsets: Collection[tuple[float, float]]) -> str:
    """Return a zone that has these offsets at these times, or UTC if there is none."""
    minutes = {round(offset * 1440) for _, offset in offsets}
    if not minutes:
        return LOCAL_TIME
    if len(minutes) == 1:
        (ahead,) = minutes
        return f"{'-' if ahead < 0 else '+'}{abs(ahead) // 60:02}:{abs(ahead) % 60:02}" if ahead else "UTC"
    zones = sorted(zoneinfo.available_timezones() - {"localtime"}, key=lambda zone: (zone not in COMMON_ZONES, zone))
    return next((zone for zone in zones if all(offset_days(zone, time) == offset for time, offset in offsets)), "UTC")
