"""The units of numbers in tables, and the conversions between them.

An exported program contains these definitions and has no further packages, so they use no library for units.
"""

import re
from typing import NamedTuple

from peer.config.column_map import key

FRACTION = "fraction"  # a spreadsheet stores 55 % as 0.55
SECONDS, DAYS = "seconds", "days"

_SIZES: dict[str, dict[str, float]] = {
    "share": {"% percent pct": 1, FRACTION: 100},
    "time": {
        "ms": 0.001,
        "seconds sec": 1,
        "minutes min": 60,
        "hours hrs": 3600,
        "days": 86_400,
        "weeks": 604_800,
        "months": 2_629_800,
        "years yrs": 31_557_600,
    },
    "mass": {"μg": 1e-6, "mg": 0.001, "grams": 1, "kg": 1000, "oz": 28.349523125, "lb lbs": 453.59237},
    "length": {"mm": 1, "cm": 10, "meters metres": 1000, "km": 1e6, "in inch inches": 25.4, "ft": 304.8},
    "volume": {"ml": 1, "dl": 100},
    "pressure": {"mmhg": 133.322387415, "kpa": 1000},
    "temperature": {"°c celsius": 9, "°f fahrenheit": 5},
    "rate": {"bpm": 1, "hz": 60, "khz": 60_000},
    "mass in a volume": {
        f"{mass}g/{volume}l": grams * per_litre
        for mass, grams in {"": 1e12, "m": 1e9, "μ": 1e6, "n": 1e3, "p": 1}.items()
        for volume, per_litre in {"": 1, "d": 10, "m": 1000}.items()
    },
    "moles in a volume": {"μmol/l": 1, "mmol/l mmol": 1000},
    "dollars": {"$ usd": 1},
    "euros": {"€ eur": 1},
    "pounds": {"£ gbp": 1},
}
"""For each quantity, the spellings of each unit and its relative size."""

_UNITS = {
    word: (quantity, size)
    for quantity, sizes in _SIZES.items()
    for words, size in sizes.items()
    for word in words.split()
}
_FREEZING = {"°f": 32, "fahrenheit": 32}
_ALSO_WORDS = ("in", "min", "ms", "sec", FRACTION)  # as in `check_in`; they are units only in brackets

_CLOCK = r"(?P<hours>\d+):(?P<minutes>\d\d)(?::(?P<seconds>\d\d(?:\.\d+)?))?"
_DURATIONS = (
    re.compile(rf"(?P<days>-?\d+) days?(?:,? \+?{_CLOCK})?"),  # pandas and Python
    re.compile(rf"(?P<minus>-)?{_CLOCK}"),  # spreadsheets
    re.compile(  # ISO 8601
        r"(?P<minus>-)?P(?=T?-?\d)(?:(?P<days>-?\d+)D)?"
        r"(?:T(?:(?P<hours>\d+)H)?(?:(?P<minutes>\d+)M)?(?:(?P<seconds>\d+(?:\.\d+)?)S)?)?"
    ),
)
CLEAR_DURATION = r"^\s*(-?\d+ days?,? \+?\d+:|-?P(-?\d+D)?T\d)"  # unlike 08:30, which may be a time of day


class Conversion(NamedTuple):
    """Converts a number by `number * factor + offset`."""

    factor: float = 1.0
    offset: float = 0.0


def quantity_of(unit: str) -> str:
    """Return what a unit measures, such as "time", or "" for an unknown unit."""
    return _UNITS.get(key(unit), ("", 1))[0]


def conversion(unit: str, goal: str) -> Conversion | None:
    """Return the conversion from `unit` to `goal`, or None if there is no fixed one."""
    unit, goal = key(unit), key(goal)
    if unit == goal:
        return Conversion()
    if not quantity_of(unit) or quantity_of(unit) != quantity_of(goal):
        return None
    factor = _UNITS[unit][1] / _UNITS[goal][1]
    return Conversion(factor, _FREEZING.get(goal, 0) - _FREEZING.get(unit, 0) * factor)


def split_unit(name: str) -> tuple[str, str]:
    """Return a column's name without its unit, and the unit or "". A single letter is no unit, as in `vitamin D`."""
    if (found := re.fullmatch(r"(.+)[(\[]([^(\[]{1,12})[)\]]", name.strip())) and quantity_of(found[2]):
        return found[1].strip(), key(found[2])
    found = re.fullmatch(r"(.+)(?:[ _.]|(?<=[a-z]{2})(?=[A-Z]))([^ _.]{1,12})", name.strip().replace("mmHg", "mmhg"))
    if found and quantity_of(found[2]) and key(found[2]) not in _ALSO_WORDS:
        return found[1], key(found[2])
    return name, ""


def duration_s(text: str) -> float | None:
    """Return the seconds of `1 days 02:30:00`, `26:30:00` or `P1DT2H30M`. None for any other text."""
    for pattern in _DURATIONS:
        if found := pattern.fullmatch(text.strip()):
            parts = found.groupdict()
            is_negative = parts.pop("minus", None)
            seconds = sum(float(number or 0) * _UNITS[unit][1] for unit, number in parts.items())
            return -seconds if is_negative else seconds
    return None
