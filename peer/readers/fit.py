"""Finds the columns of a file that do not fit the swarm: empty ones, other categories or codes, or another scale."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from peer.config.column_map import ABSENT, UNKNOWN, OwnColumn, code_of, hashed_code, numbered
from peer.config.units import FRACTION, SECONDS, Conversion, conversion, quantity_of, split_unit
from peer.errors import ConfigError
from peer.quoting import excerpt
from peer.readers.codes import NumberTally, are_other_codes, are_shifted_pair, as_codes, mapping_advice
from peer.readers.meaning import factor_advice, value_options

MIN_EMPTY, MIN_WORDS, MIN_NUMBERS = 2, 5, 20  # rows that show each kind of misfit
MIN_KNOWN = 0.2  # the share of known categories below which a column is named
MANY_LISTED = 200  # so long a list has only the most common categories, so it may cover few rows
OTHER_SCALE = 1.6  # the least ratio of two medians that suggests another unit; kilograms and pounds have 2.2
OTHER_MAGNITUDE = 20.0  # days and hours have 24
SHIFTED = 2.5  # numbers around zero may be this much larger, because a small shift multiplies their size
MIN_DRIFT, MAX_DRIFT = 1.25, 5.0  # ratios of medians that another population can explain
MIN_DRIFTING = 2  # columns that fit and yet differ by such a ratio show another population
POPULATION = "population"  # the kind of a misfit that is no mistake
TWO_CODES = 1.5  # three times the largest spread of two neighbouring codes
CENTRAL = 0.35  # the median of a small table may be any value that has this share of the rows on both sides
COMMON_CODES = 0.15  # quantiles may hide codes that fewer of the rows have
NUM_QUANTILES = 64  # the most that a swarm has of one column
SAMPLED = 128  # numbers of each chunk of a column
MAX_COUNTED = 10_000  # unknown categories of a column that are counted by name


class Usual(NamedTuple):
    """The usual size of a column's numbers in the swarm, without their signs."""

    low: float
    middle: float
    high: float
    counts_zeros: bool = False


def usual_by_quantiles(quantiles: Sequence[float]) -> Usual | None:
    """Return the usual size for a column's distinct quantiles, or None if there are too few."""
    sizes = sorted(abs(value) for value in quantiles if value)
    if len(sizes) < 3:
        return None
    outer = len(sizes) // 10 if len(sizes) >= 40 else 0  # with fewer, most rows may have the first or last value
    high = SHIFTED * sizes[-1] if quantiles[0] < 0 < quantiles[-1] else 1.1 * sizes[-1 - outer]
    return Usual(0.9 * sizes[outer], sizes[len(sizes) // 2], high)


def usual_by_scale(mean: float, spread: float) -> Usual | None:
    """Return the usual size for a mean and a standard deviation. 0 and 1 stand for unknown ones."""
    if (mean, spread) == (0, 1) or not spread > 0:
        return None
    high = (abs(mean) + 2 * spread) * (SHIFTED if abs(mean) < spread else 1)
    return Usual(abs(mean) - 2 * spread, max(abs(mean), spread), high, counts_zeros=True)


def _middles(numbers: Sequence[float], sizes: Sequence[float]) -> tuple[float, float]:
    """Return the range in which `usual_by_quantiles` may find the middle of numbers like these. `sizes` rise.

    A swarm has only distinct quantiles. If numbers repeat, as counts do, their middle is above the median, and it rises
    with the number of quantiles.
    """
    ordered = sorted(numbers)
    quantiles = {ordered[len(ordered) * place // (NUM_QUANTILES + 1)] for place in range(1, NUM_QUANTILES + 1)}
    distinct = sorted(abs(value) for value in quantiles if value) or sizes
    middles = [sizes[len(sizes) // 2], distinct[len(distinct) // 2]]
    if len(distinct) < NUM_QUANTILES // 2:  # chance can add or drop a rare value
        middles += distinct[max(0, len(distinct) // 2 - 1) : len(distinct) // 2 + 2]
    return min(middles), max(middles)


def _middles_by_scale(numbers: Sequence[float], usual: Usual) -> tuple[float, float]:
    """Return the range in which `usual_by_scale` may find the middle of numbers like these, after rounding."""
    mean = math.fsum(numbers) / len(numbers)
    spread = math.sqrt(math.fsum((number - mean) * (number - mean) for number in numbers) / len(numbers))
    usual_spread = min(usual.middle, (usual.middle - usual.low) / 2)
    rounding = 10.0 ** math.floor(math.log10(usual_spread)) / 2 if usual_spread > 0 else 0.0
    low = abs(mean) if min(numbers) >= 0 else max(abs(mean), spread)  # the swarm's spread lacks a long tail
    return low - rounding, max(abs(mean), spread) + rounding


class Misfit(NamedTuple):
    """A column that does not fit. `needs_factor`: its unit seems to be another one, and is not converted.

    `recoding` has the local codes and the swarm's values, if a code may mean something else here.
    """

    file: Path
    column: OwnColumn
    kind: str
    says: str
    advice: str = ""
    needs_factor: bool = False
    recoding: tuple[Sequence[str], Sequence[str]] | None = None
    sizes: str = ""  # of another scale

    @property
    def line(self) -> str:
        return f"note    {self}" if self.kind == POPULATION else f"warning {self}"

    def __str__(self) -> str:
        return f"{self.file}: column {self.column.name!r} {'; '.join(filter(None, [self.says, self.advice]))}"


class ColumnFit:
    """Collects the values of one column of one file, and judges them. `unknown` counts its unlisted categories."""

    def __init__(self, file: Path, own: OwnColumn, usual: Usual | None) -> None:
        self._tally = NumberTally(own)
        self.file = file
        self._own = own
        self._usual = usual
        self._known = numbered(own.meaning.words or ())
        self._num_rows = self._num_filled = 0
        self._sample: list[float] = []
        self._unit = ""
        self.unknown: Counter[str] = Counter()
        self.seen: set[int] = set()

    def add_numbers(self, filled: Any, num_rows: int, unit: str = "") -> None:
        """Add a list or array with the converted numbers or dates in `num_rows`. The file states the `unit`."""
        self._num_rows += num_rows
        self._num_filled += len(filled)
        self._unit = self._unit or unit
        self._tally.add(filled)
        if self._usual is not None and len(self._sample) < 100 * SAMPLED:
            self._sample += map(float, filled[:: 1 + len(filled) // SAMPLED])

    def add_categories(self, counts: Mapping[str, int], spares: int) -> list[int]:
        """Add the rows of some categories, and return the model's code for each."""
        found = []
        for text, count in counts.items():
            code = code_of(text, self._known)
            self._num_rows += count
            self._num_filled += 0 if code == ABSENT else count
            if code == UNKNOWN:
                is_counted = len(self.unknown) < MAX_COUNTED or text in self.unknown
                self.unknown[text if is_counted else ""] += count
                code = hashed_code(text, len(self._known), spares)
            self.seen.add(code)
            found.append(code)
        return found

    def misfit(self) -> Misfit | None:
        """Return why the column does not fit, if so. Raises `ConfigError` for bare numbers of an unclear unit."""
        if not self._own.name:
            return None
        if self._num_filled:
            found = self._other_unit() or self._other_codes() or self._other_categories()
            return found or self._missing_codes() or self._other_scale()
        is_workbook = self.file.suffix.lower()[:4] in (".xls", ".ods")
        advice = "if they are formulas, open the workbook and save it with their values" if is_workbook else ""
        empty = Misfit(self.file, self._own, "empty", "has only empty cells", advice)
        return empty if self._num_rows >= MIN_EMPTY else None

    def _codes(self) -> tuple[list[int], dict[int, str]]:
        """Return the local codes, and the swarm's value for each of its codes. Both are empty for other columns."""
        meaning = self._own.meaning
        if meaning.words is None:
            agreed = [0, 1] if meaning.is_flag else as_codes(meaning.quantiles)
            return self._tally.codes(), {code: str(code) for code in agreed}
        words = meaning.labels or {word: word for word in meaning.words}
        if not as_codes(words):
            return [], {}
        seen = [code for code, word in words.items() if code_of(word, self._known) in self.seen]
        return as_codes([*seen, *self.unknown]), dict(sorted((int(float(code)), word) for code, word in words.items()))

    def _other_codes(self) -> Misfit | None:
        own = self._own
        codes, agreed = self._codes()
        is_settled = own.has_formula or any(own.values.values())
        if is_settled or self._num_filled < MIN_NUMBERS:
            return None
        if not are_other_codes(codes, list(agreed)):
            return self._beside_the_mean(codes)
        is_misread = are_shifted_pair(codes, list(agreed))
        shows_all_codes = own.meaning.words is not None or own.meaning.is_flag
        if not (is_misread or shows_all_codes or self._tally.share_of(set(codes) - agreed.keys()) >= COMMON_CODES):
            return None
        here, there = list(map(str, codes)), list(agreed.values())
        advice = mapping_advice(own.meaning.name, here, there)
        same = value_options(own.meaning.name, next({str(code): str(code)} for code in codes if code not in agreed))
        says = f"has the codes {', '.join(here)}, but the swarm shows {', '.join(map(str, agreed))}"
        recoding = (here, there) if is_misread else None
        return Misfit(self.file, own, "codes", says, f"{advice}; `{same}` keeps all as they are", recoding=recoding)

    def _beside_the_mean(self, codes: Sequence[int]) -> Misfit | None:
        """Compare two codes with a swarm that shows only a mean and a spread, which suit two other codes."""
        usual = self._usual
        if usual is None or not usual.counts_zeros or len(codes) != 2 or usual.middle - usual.low > TWO_CODES:
            return None
        if not 0 < max(codes[0] - usual.middle, usual.middle - codes[1]) < 1:
            return None
        advice = mapping_advice(self._own.meaning.name, list(map(str, codes)), ())
        says = f"has the codes {codes[0]} and {codes[1]}, but the swarm's mean is not between them"
        return Misfit(self.file, self._own, "codes", says, advice)

    def _missing_codes(self) -> Misfit | None:
        own = self._own
        codes = [str(code) for code in self._tally.missing_codes(own.meaning.quantiles) if not own.replaces(str(code))]
        if not codes or (self._num_filled < MIN_NUMBERS and not own.meaning.quantiles):
            return None
        options = value_options(own.meaning.name, dict.fromkeys(codes, ""))
        advice = f"if that means a missing value, empty these cells, or join with `{options}`"
        advice += " (data.values in peer.toml)"
        return Misfit(self.file, own, "codes", f"has {' and '.join(codes)}, far from its other numbers", advice)

    def drifts(self) -> bool:
        """Return whether the numbers differ from the swarm's, but overlap them as those of another population do."""
        usual = self._usual
        sizes = sorted(abs(number) for number in self._sample if number)
        if usual is None or len(sizes) < MIN_NUMBERS or not self._tally.has_many_values:
            return False
        low, high = _middles_by_scale(self._sample, usual) if usual.counts_zeros else _middles(self._sample, sizes)
        outer = len(sizes) // 20
        overlaps = sizes[outer] <= usual.high and sizes[-1 - outer] >= usual.low
        central = int(CENTRAL * len(sizes))
        may_be_chance = sizes[central] <= usual.middle <= sizes[-1 - central]
        return overlaps and not may_be_chance and MIN_DRIFT <= max(low / usual.middle, usual.middle / high) <= MAX_DRIFT

    def _other_categories(self) -> Misfit | None:
        words = self._own.meaning.words
        num_known = self._num_filled - sum(self.unknown.values())
        if not words or self._num_filled < MIN_WORDS:
            return None
        if num_known >= (MIN_KNOWN * self._num_filled if len(words) < MANY_LISTED else 1):
            return None
        here = ", ".join(excerpt(text) for text, _ in self.unknown.most_common(3) if text)
        says = (
            f"has a known category in only {num_known:,} of {self._num_filled:,} rows: it has {here}, and the swarm has"
            f" {', '.join(map(excerpt, words[:3]))}"
        )
        return Misfit(
            self.file, self._own, "categories", says, "`join --value` or data.values in peer.toml matches them"
        )

    def _units(self) -> tuple[str, str]:
        """Return the units that the swarm and the file state, if need be by the column's name."""
        own = self._own
        return own.meaning.unit or split_unit(own.meaning.name)[1], self._unit or split_unit(own.name)[1]

    def _other_unit(self) -> Misfit | None:
        """Compare with a unit that is only in the name of the swarm's column, so that nothing is converted."""
        own = self._own
        agreed, stated = self._units()
        if own.has_formula or own.meaning.unit or not agreed or stated in ("", FRACTION, SECONDS):
            return None
        if conversion(stated, agreed) == Conversion():
            return None
        says = f"is in {stated}, but the swarm's is in {agreed}"
        return Misfit(self.file, own, "scale", says, factor_advice(own), needs_factor=True)

    def _other_scale(self) -> Misfit | None:
        usual, own = self._usual, self._own
        if usual is None:
            return None
        sizes = sorted(abs(number) for number in self._sample if number or usual.counts_zeros)
        median = sizes[len(sizes) // 2] if sizes else 0.0
        if not median:
            return None
        are_many = len(sizes) >= MIN_NUMBERS
        are_all_tiny = usual.counts_zeros and are_many and sizes[-1] * OTHER_MAGNITUDE < usual.middle
        ratio = max(median / usual.middle, usual.middle / median)
        if ratio < OTHER_SCALE or (usual.low <= median <= usual.high and not are_all_tiny):
            return None
        if not are_many and usual.low / OTHER_MAGNITUDE <= median <= usual.high * OTHER_MAGNITUDE:
            return None
        agreed, stated = self._units()
        is_converted = own.has_formula or bool(own.meaning.unit and stated)
        needs_factor = not is_converted and conversion(stated, agreed) != Conversion()
        in_swarm = f"{usual.middle:.3g} {'' if agreed == FRACTION else agreed}".strip()
        both = f"about {median:.3g} here, and {in_swarm} in the swarm"
        advice = f"{factor_advice(own)}; the factor 1 confirms the numbers" if needs_factor else "check its unit"
        found = Misfit(self.file, own, "scale", f"has another scale: {both}", advice, needs_factor, sizes=both)
        if needs_factor and ratio >= OTHER_MAGNITUDE and quantity_of(own.meaning.unit) in ("share", "time"):
            raise ConfigError(str(found))  # programs store these as 0.55 or 55, and as days or seconds
        return found


def misfits_of(fits: Iterable[ColumnFit]) -> list[Misfit]:
    """Return the first misfit of each column and kind. Raises `ConfigError` as `ColumnFit.misfit` does."""
    found: dict[tuple[str, str], Misfit] = {}
    judged = [(fit, fit.misfit()) for fit in fits]
    drifting = Counter(fit.file for fit, one in judged if one is None and fit.drifts())
    for fit, one in judged:
        if one is not None:
            is_drift = one.kind == "scale" and not one.needs_factor and drifting[one.file] >= MIN_DRIFTING
            misfit = _as_population(one) if is_drift and fit.drifts() else one
            found.setdefault((misfit.column.name, misfit.kind), misfit)
    return list(found.values())


def _as_population(scale: Misfit) -> Misfit:
    advice = "several columns differ, as in another population"
    return scale._replace(kind=POPULATION, says=f"is {scale.sizes}", advice=advice)
