"""Maps the swarm's columns to a device's tables, which may use other names, units and cell values.

    columns = { age = "Age (years)", weight = "weight_kg * 2.2", temperature = "temp_f / 1.8 - 17.8" }
    values = { smoker = { false = "0", true = "1" }, pressure = { -9 = "" } }

`columns` has the swarm's names on the left and the device's on the right. `""` marks a column that the device lacks.
`values` has the device's values on the left, because several may mean the same. `""` on the right is a missing value.
"""

import functools
import re
import unicodedata
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

NO_CATEGORY = frozenset({"", "na", "n/a", "#n/a", "<na>", "nan", "null"})
UNKNOWN, ABSENT = -1, -2  # the codes of an unknown category and of an empty cell
_LINE_BREAK = re.compile(r"(?<!\s)\s*[\r\n]\s*")
_NUMBER = re.compile(r"[+-]?\d+((\.\d+)?(e[+-]\d\d)?|,(?!000$)0+)")  # 1,0 is 1, but 1,000 may be a thousand


def on_one_line(name: str) -> str:
    """Strip a name, and replace its line breaks with spaces."""
    return _LINE_BREAK.sub(" ", name.strip())


def key(name: object) -> str:
    """Normalise a name for comparison: case, surrounding spaces and Unicode forms are ignored."""
    return on_one_line(unicodedata.normalize("NFKC", str(name))).casefold()


def distinct(names: Sequence[str]) -> list[str]:
    """Number the names that a table has several times, in any case: `dose (1)`, `dose (2)`."""
    counts, seen = Counter(map(key, names)), Counter[str]()
    found = []
    for name in map(on_one_line, names):
        numbered_name = name
        while name and counts[key(numbered_name)] > (numbered_name == name):
            seen[key(name)] += 1
            numbered_name = f"{name} ({seen[key(name)]})"
        found.append(numbered_name)
    return found


def category_key(value: object) -> str:
    """Normalise a category for comparison: `1.0` and `01` become `1`, and `Yes ` becomes `yes`. "" means missing."""
    text = str(value)
    return _cached_key(text) if len(text) < 100 else _category_key(text)


def _category_key(value: str) -> str:
    text = key(value)
    if _NUMBER.fullmatch(text):
        return f"{float(text.replace(',', '.')):.15g}"
    return "" if text in NO_CATEGORY else text


_cached_key = functools.lru_cache(maxsize=1 << 16)(_category_key)  # each piece of a table has the same categories


def numbered(names: Sequence[str]) -> dict[str, int]:
    """Map the `category_key` of each name to its index. Names with the same key, such as Aa and aa, stay apart."""
    counts = Counter(map(category_key, names))
    return {
        _exact_key(name) if counts[category_key(name)] > 1 else category_key(name): number
        for number, name in enumerate(names)
    }


def _exact_key(name: str) -> str:
    """Return a key that only this spelling has. A space keeps `aa` from being the `category_key` of `Aa` too."""
    return name.strip() + (" " if name.strip() == category_key(name) else "")


def code_of(cell: str, known: Mapping[str, int]) -> int:
    """Return the index of a cell in `known` (see `numbered`), `UNKNOWN` or `ABSENT`."""
    name = category_key(cell)
    return known.get(_exact_key(cell), known.get(name, UNKNOWN)) if name else ABSENT


def hashed_code(value: str, num_known: int, spares: int) -> int:
    """Return the code of an unknown category. A hash makes it the same on all devices."""
    return num_known + zlib.crc32(category_key(value).encode()) % (spares + 1)


_NUMBER_PATTERN = r"\d+(?:\.\d+)?(?:e[+-]?\d+)?"
_FORMULA = re.compile(
    rf"(?P<name>\S|\S.*?\S)(?: +(?P<times>[*/]) +(?P<factor>{_NUMBER_PATTERN}))?"
    rf"(?: +(?P<plus>[+-]) +(?P<offset>{_NUMBER_PATTERN}))?"
)


class Meaning(NamedTuple):
    """The facts that a swarm records about its column `name`."""

    name: str = ""
    words: Sequence[str] | None = None  # the listed categories or classes; None for any other column
    missing: Sequence[str] = ()  # further words for a missing value
    labels: Mapping[str, str] = {}  # by code
    unit: str = ""
    zone: str = ""
    quantiles: Sequence[float] = ()
    is_flag: bool | None = None  # whether the founder's numbers are only 0 and 1; None if the swarm does not show it


class SwarmColumn(NamedTuple):
    """A column of the swarm."""

    words: Sequence[str] | None = None  # its known values; empty for a numeric column; None: any value
    takes_others: bool = True  # a cell may have a value that is not in `words`
    is_optional: bool = False  # a table may lack the column
    meaning: Meaning = Meaning()


class OwnColumn(NamedTuple):
    """A device's column for one column of the swarm, and the conversion of its cells."""

    name: str  # empty: the device lacks the column, so all its cells are missing
    factor: float = 1.0
    offset: float = 0.0
    values: Mapping[str, str] = {}  # the key of a local value -> the swarm's value
    meaning: Meaning = Meaning()
    has_formula: bool = False  # the device has chosen factor and offset, so the meaning's unit does not apply

    def converted(self, numbers: Any) -> Any:
        """Convert a number or an array of numbers to the swarm's unit."""
        return numbers if (self.factor, self.offset) == (1.0, 0.0) else numbers * self.factor + self.offset

    def replaced(self, cell: str) -> str | None:
        """Return the swarm's value for a local cell, or None if it is missing."""
        return self.values.get(_exact_key(cell), self.values.get(category_key(cell), cell)) or None

    def replaces(self, cell: str) -> bool:
        """Return whether `values` has an entry for a local cell."""
        return _exact_key(cell) in self.values or category_key(cell) in self.values


class ColumnMap(NamedTuple):
    """The settings `data.columns`, `data.values` and `data.assumed`. An unlisted column has the swarm's name."""

    columns: Mapping[str, str] = {}
    values: Mapping[str, Mapping[str, str]] = {}
    assumed: tuple[str, ...] = ()

    def meant(self, meaning: Meaning) -> OwnColumn:
        """Return the device's column for a column of the swarm, with its meaning."""
        own = self.own(meaning.name, meaning.missing)
        return own._replace(meaning=meaning, has_formula=self.converts(meaning.name))

    def converts(self, name: str) -> bool:
        """Return whether the swarm's column `name` has a factor or an offset here, even if it is `* 1`."""
        return self._formula(name).strip() != self.own(name).name.strip()

    def _formula(self, name: str) -> str:
        return next((given for column, given in self.columns.items() if key(column) == key(name)), name)

    def own(self, name: str, missing: Iterable[str] = ()) -> OwnColumn:
        """Return the device's column for the swarm's column `name`, in which the words `missing` mean no value.

        Raises `ValueError` for an invalid formula.
        """
        formula = self._formula(name)
        words = next((given for column, given in self.values.items() if key(column) == key(name)), {})
        values = {category_key(own): word for own, word in {**dict.fromkeys(missing, ""), **words}.items()}
        values |= {_exact_key(own): word for own, word in words.items() if values[category_key(own)] != word}
        if formula in (name, ""):
            return OwnColumn(formula, values=values)
        found = _FORMULA.fullmatch(formula.strip())
        factor = float(found["factor"] or 1) if found else 0.0
        if found is None or not factor:
            raise ValueError(f'columns.{name}: {formula!r} is neither a column nor like "weight_kg * 2.2"')
        offset = float(found["offset"] or 0)
        return OwnColumn(
            found["name"],
            1 / factor if found["times"] == "/" else factor,
            -offset if found["plus"] == "-" else offset,
            values,
        )


SAME = ColumnMap()
