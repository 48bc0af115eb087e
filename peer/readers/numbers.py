"""Parses text cells as numbers and dates, in the formats of many countries. Imports pyarrow.

A number such as `12,5` shows whether the decimal mark is a comma or a point, but `1,234` is ambiguous.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import pyarrow
import pyarrow.compute as pc
from pyarrow import Array

Mark = Literal[".", ","]

MISSING = (
    *("", "-", "--", "\u2013", "\u2014", "?", ".", "..", "...", "\u2026"),
    *("na", "n/a", "n.a.", "#n/a", "<na>", "nan", "null", "(null)", "\\n", "none", "missing", "unknown"),
    *("#div/0!", "#value!", "#ref!", "#num!", "#name?", "#null!", "#nv", "#wert!", "#n/d", "#valeur!"),
    *("._", *(f".{letter}" for letter in "abcdefghijklmnopqrstuvwxyz")),  # SAS and Stata
    *("nat", "inf", "-inf", "+inf", "infinity", "-infinity", "nil", "undefined", "[null]", "<null>", "---", "*", ":"),
    *("n.a", "nd", "n.d.", "n/d", "nr", "k.a.", "unk", "ni", "nask", "asku", "not available", "not done"),
)
"""Cell values that mean a missing number, in lower case."""

_MISSING_CELLS = pyarrow.array([None, *MISSING], pyarrow.string())
FIRST_TRIED = 16
THOUSANDS = {".": "[,' \u2019]", ",": "[.' \u2019]"}  # the possible thousands separators for each decimal mark
EXPONENT = r"([eE][+-]?\d+)?$"
WHOLE = r"^[+-]?\d+$"
ACCOUNTING = r"^\((\D?[\d.,]+\D?)\)$"  # a negative amount in brackets
ZERO = "^[0.,]+$"
UNCLEAR = r"^[+-]?[1-9]\d{0,2}[.,]\d{3}$"
LIST = r"^\d{1,2}([,.] ?\d{1,2}){2,}$"
UNIT = r"(?:%|\p{Sc}|USD|EUR|GBP|CHF)"
MEASURE = r"(?:[mμnp]?g/[dm]?[lL]|[mμ]mol/[lL]|mmHg|bpm|years|days|hours|minutes|seconds|lbs?|[km]g|[ckm]m|m[lL]|°[CF])"
ANY_UNIT = f"(?:{UNIT}|{MEASURE})"
HAS_UNIT = rf"^[+-]?\s*{UNIT}\s*[+-]?[\d.,]|\d\s*{ANY_UNIT}$"
LIMIT = r"^[<>≤≥]=? ?(-?[\d.,])"  # a laboratory's detection limit, such as >90


class DecimalMarkVotes(NamedTuple):
    """Counts of the numbers that need a decimal point, need a decimal comma, are ambiguous, or are integers."""

    point: int
    comma: int
    unclear: int
    whole: int

    @property
    def mark(self) -> Mark | None:
        """The decimal mark of the majority, or None without evidence."""
        if not (self.point or self.comma):
            return None
        return "," if self.comma > self.point else "."


def marks_of(
    votes: Mapping[str, DecimalMarkVotes], *, is_comma_separated: bool
) -> tuple[Mark | None, dict[str, Mark | None]]:
    """Return the decimal mark of most columns, and the marks of columns with evidence. None means ambiguous."""
    usual = DecimalMarkVotes(*map(sum, zip(*votes.values(), strict=True))).mark if votes else None
    marks: dict[str, Mark | None] = {}
    for name, vote in votes.items():
        if vote.mark:
            marks[name] = vote.mark
        elif is_comma_separated and usual == "," and vote.unclear and not vote.whole:
            marks[name] = None  # in a comma-separated file, 1.889 has decimals unless the file is German
    return usual or ("." if is_comma_separated else None), marks


def votes_of(columns: Sequence[Array]) -> list[DecimalMarkVotes]:
    """Count the evidence for each decimal mark in text columns. A column with lists such as `1,3,4` gives none.

    All columns are searched together, because compiling a pattern takes as long as matching a thousand cells.
    """
    if not columns:
        return []
    texts = [column if plain_numbers(column) is not None else _amounts(column) for column in columns]
    encoded = pc.dictionary_encode(pyarrow.concat_arrays(texts).fill_null(""))
    places = encoded.indices.to_numpy().reshape(len(columns), -1)
    counts = [
        pc.match_substring_regex(encoded.dictionary, pattern).to_numpy(zero_copy_only=False)[places].sum(axis=1)
        for pattern in (LIST, unambiguous("."), unambiguous(","), UNCLEAR, WHOLE)
    ]
    found = [(num_lists, DecimalMarkVotes(*map(int, others))) for num_lists, *others in zip(*counts, strict=True)]
    return [DecimalMarkVotes(0, 0, 0, 0) if votes.mark and num_lists else votes for num_lists, votes in found]


def plain_numbers(text: Array) -> Array | None:
    """Return the cells as float64 if all are written as programs write numbers. This needs no pattern."""
    try:
        pc.cast(text[:FIRST_TRIED], pyarrow.float64())  # each cell that fails takes long
        return pc.cast(text, pyarrow.float64())
    except pyarrow.ArrowInvalid:
        return None


def unambiguous(mark: Mark) -> str:
    """Return the pattern of numbers that are valid only with this decimal mark."""
    group = rf"{THOUSANDS[mark]}\d{{3}}"
    return (
        rf"^[+-]?(\d*[{mark}](\d{{0,2}}|\d{{4,}}){EXPONENT}"  # not exactly three digits after the mark
        rf"|(0\d*|\d{{4,}})?[{mark}]\d+{EXPONENT}"  # the digits before the mark cannot be a thousands group
        rf"|\d{{1,3}}({group})+[{mark}]\d+$"
        rf"|\d{{1,3}}({group}){{2,}}$)"
    )


def grouped(mark: Mark) -> str:
    """Return the pattern of numbers with thousands separators."""
    return rf"^[+-]?\d{{1,3}}({THOUSANDS[mark]}\d{{3}})+([{mark}]\d*)?$"


def ungrouped(mark: Mark) -> str:
    """Return the pattern of numbers without thousands separators."""
    return rf"^[+-]?(\d+[{mark}]?\d*|[{mark}]\d+){EXPONENT}"


def around_number(unit: str) -> str:
    """Return the pattern of a unit before or after a number. Its group is the number's sign."""
    return rf"^([+-]?)\s*{re.escape(unit)}\s*|\s*{re.escape(unit)}$"


def unclear(column: Array) -> str | None:
    """Return the first ambiguous number, such as `1.234`, or None."""
    if not any(pc.any(pc.match_substring(column, mark)).as_py() for mark in ".,\uff0c\uff0e"):
        return None
    found = column.filter(pc.match_substring_regex(_amounts(column), UNCLEAR))
    return found[0].as_py() if len(found) else None


def is_measure(unit: str) -> bool:
    """Return whether a unit must be in all cells, because a bare number may have another scale."""
    return unit == "%" or re.fullmatch(MEASURE, unit) is not None


def is_usual(unit: str, num_with_unit: int, num_cells: int) -> bool:
    """Return whether enough cells have a unit, so that it is the column's and not a slip."""
    least = num_cells / 2 if unit == "%" else num_cells // 2 + 1
    return not is_measure(unit) or num_with_unit >= least


def unit_of(text: Array) -> str:
    """Return the first currency next to a number, or a measure if most cells have one, or else ""."""
    found = text.filter(pc.match_substring_regex(text, HAS_UNIT))
    if not len(found):
        return ""
    unit = str(pc.struct_field(pc.extract_regex(found[:1], f"(?P<unit>{ANY_UNIT})"), "unit")[0])
    return unit if is_usual(unit, len(found), len(text) - text.null_count) else ""


def parse_numbers(text: Array, mark: Mark) -> Array:
    """Parse text as float64. A cell that is not a finite number becomes null."""
    return parse_amounts(text, mark)[0]


def parse_amounts(text: Array, mark: Mark) -> tuple[Array, str]:
    """Return the result of `parse_numbers`, and the unit that the cells state or ""."""
    unit = ""
    has_thousands = mark == "," and pc.any(pc.match_substring(text, ".")).as_py()
    numbers = None if has_thousands else plain_numbers(text)
    if numbers is None:
        numbers = _usual_numbers(text, mark)
    if numbers is None:
        numbers = pc.cast(_plain(text, mark), pyarrow.float64())
        unit = unit_of(_normalised(text))
    return pc.if_else(pc.is_finite(numbers), numbers, None), unit


def _usual_numbers(text: Array, mark: Mark) -> Array | None:
    """Return the cells as float64 if all are missing, or plain numbers with this decimal mark."""
    text = pc.if_else(is_missing(text), None, pc.utf8_trim_whitespace(text))
    if mark == ".":
        return plain_numbers(text)
    return (
        None if pc.any(pc.match_substring(text, ".")).as_py() else plain_numbers(pc.replace_substring(text, ",", "."))
    )


def is_missing(text: Array) -> Array:
    """Return a mask of the cells that mean a missing number."""
    return pc.is_in(pc.utf8_lower(pc.utf8_trim_whitespace(text)), _MISSING_CELLS)


def _plain(column: Array, mark: Mark) -> Array:
    """Remove thousands separators and use a decimal point. Other text becomes null."""
    text = _amounts(column)
    is_grouped = pc.match_substring_regex(text, grouped(mark))
    text = pc.if_else(is_grouped, pc.replace_substring_regex(text, THOUSANDS[mark], ""), text)
    is_number = pc.match_substring_regex(text, ungrouped(mark))
    return pc.replace_substring(pc.if_else(is_number, text, None), mark, ".")


def _normalised(column: Array) -> Array:
    """Normalise spaces, digits and minus signs. A limit is its number."""
    text = pc.utf8_trim_whitespace(pc.utf8_normalize(column, "NFKC"))
    text = pc.replace_substring(text, "\u2212", "-")
    text = pc.replace_substring_regex(text, ACCOUNTING, r"-\1")
    return pc.replace_substring_regex(text, LIMIT, r"\1")


def _amounts(column: Array) -> Array:
    """Normalise the cells, and remove the column's common unit.

    An amount in another unit does not parse later. In a column with a measure, a number without it becomes null.
    """
    text = _normalised(column)
    unit = unit_of(text)
    if not unit:
        return text
    bare = pc.replace_substring_regex(text, around_number(unit), r"\1")
    if not is_measure(unit):
        return bare
    return pc.if_else(pc.or_(pc.ends_with(text, unit), pc.match_substring_regex(text, ZERO)), bare, None)


Order = Literal["year first", "day first", "month first"]

_DAY_S = 86_400
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
HAS_MONTH = r"^\W*\d{0,4}[-/. ]*[A-Za-z]{3,9}[-/. ]*\d"
PACKED_DATE = r"^(\d{1,2})([A-Za-z]{3})(\d{4})"  # as SAS and Stata write it: 31JAN2024
_TIME = (
    r"(?:(?:[T:]|,? +)(?P<hour>\d{1,2}):(?P<minute>\d{2})(?::\d{2}(?:[.,]\d+)?)?"
    r"(?: ?(?P<half>[AaPp])\.?[Mm]\.?)?(?: ?Z| UTC| GMT| ?[+-]\d{2}(?::?\d{2})?)?)?$"
)
OFFSET = r":\d\d(?:[.,]\d+)?(?: ?[AaPp]\.?[Mm]\.?)? ?(?P<zone>Z|UTC|GMT|[+-][01]\d(?::?\d\d)?)\s*$"
FORMS: dict[Order, str] = {
    "year first": r"^(?P<year>\d{4})[-/.](?P<month>m?\d{1,2})(?:[-/.](?P<day>\d{1,2}))?" + _TIME,
    "day first": r"^(?P<day>\d{1,2})(?:[-/.]|\.? )(?P<month>m?\d{1,2})[-/. ](?P<year>\d{4})" + _TIME,
    "month first": r"^(?P<month>\d{1,2}[-/]|m\d{2}[- ])(?P<day>\d{1,2})(?:[-/]|,? )(?P<year>\d{4})" + _TIME,
}
"""A named month has been replaced by "m" and its number. Dates with points never have the month first."""


def parse_dates(text: Array, order: Order) -> Array:
    """Parse dates, with or without a time, as float64 days since 1970. Other cells become null.

    A month without a day means its first day.
    """
    encoded = pc.dictionary_encode(text)
    parts = pc.extract_regex(_with_months(pc.utf8_trim_whitespace(encoded.dictionary)), FORMS[order])
    month = pc.utf8_trim(pc.struct_field(parts, "month"), "m-/ ")
    day = pc.struct_field(parts, "day")
    day = pc.if_else(pc.equal(day, ""), "1", day)
    date = pc.binary_join_element_wise(pc.struct_field(parts, "year"), month, day, "-")
    midnight = pc.strptime(date, format="%Y-%m-%d", unit="s", error_is_null=True)
    is_there = pc.equal(pc.cast(pc.day(midnight), pyarrow.string()), pc.utf8_ltrim(day, "0"))
    midnight = pc.if_else(is_there, midnight, None)  # strptime turns 31 February into a day in March
    days = pc.divide(pc.cast(pc.cast(midnight, pyarrow.int64()), pyarrow.float64()), _DAY_S)
    half = pc.utf8_lower(pc.struct_field(parts, "half"))
    hour = _number(pc.struct_field(parts, "hour"))
    hour = pc.if_else(pc.and_(pc.not_equal(half, ""), pc.equal(hour, 12)), 0.0, hour)
    hour = pc.add(hour, pc.if_else(pc.equal(half, "p"), 12.0, 0.0))
    for number, per_day in ((hour, 24.0), (_number(pc.struct_field(parts, "minute")), 24.0 * 60)):
        days = pc.add(days, pc.divide(number, per_day))
    return days.take(encoded.indices)


def _number(text: Array) -> Array:
    return pc.cast(pc.if_else(pc.equal(text, ""), "0", text), pyarrow.float64())


def _with_months(text: Array) -> Array:
    """Replace month names with m01 to m12."""
    if not pc.any(pc.match_substring_regex(text, HAS_MONTH)).as_py():
        return text
    text = pc.replace_substring_regex(text, PACKED_DATE, r"\1-\2-\3")
    for number, month in enumerate(MONTHS, 1):
        text = pc.replace_substring_regex(text, rf"(?i)\b{month}[a-z]*\.?", f"m{number:02}", max_replacements=1)
    return text


def date_order(text: Array) -> Order | None:
    """Return the order that parses most cells. None if no cell is a date, or if two orders fit equally well."""
    found = {order: parse_dates(text, order) for order in FORMS}
    counts = {order: len(days) - days.null_count for order, days in found.items()}
    best = max(counts, key=counts.__getitem__)
    if not counts[best]:
        return None
    day, month = found["day first"], found["month first"]
    is_unclear = (
        best != "year first" and day.null_count == month.null_count and not pc.all(pc.equal(day, month)).as_py()
    )
    return None if is_unclear else best
