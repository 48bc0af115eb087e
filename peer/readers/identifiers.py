"""Recognises columns that identify rows or persons, and columns whose numbers are codes.

Values decide where they can. A name decides only where amounts and identifiers could have the same values.
"""

import re
from collections import defaultdict
from pathlib import Path
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from peer.config.column_map import key

MIN_ROWS = 10  # fewer rows may be consecutive by chance
MIN_ID = 1000
"""Consecutive numbers from this value on are ids, unless they may be years. Smaller ones may be ages."""

_YEARS = (1800, 2100)


class _ColumnStats:
    """Statistics of one column in one file."""

    def __init__(self) -> None:
        self.count = 0
        self.least, self.most = np.inf, -np.inf
        self._sum = self._sum_of_squares = 0.0
        self._counts_up = True

    def add(self, numbers: NDArray[np.float64]) -> None:
        if not len(numbers):
            return
        first = self.least if self.count else numbers[0]
        self._counts_up &= bool((numbers == first + np.arange(self.count, self.count + len(numbers))).all())
        self.count += len(numbers)
        self.least = min(self.least, float(numbers.min()))
        self.most = max(self.most, float(numbers.max()))
        self._sum += float(numbers.sum())
        self._sum_of_squares += float(np.square(numbers).sum())

    @property
    def is_numbering(self) -> bool:
        """Whether the values are the row numbers from 0 or 1 in any order, or consecutive ids."""
        if self.least not in (0, 1):
            are_years = self.least >= _YEARS[0] and self.most <= _YEARS[1]
            return self._counts_up and self.least >= MIN_ID and self.least % 1 == 0 and not are_years
        rows = np.arange(self.count) + self.least
        return self._sum == float(rows.sum()) and self._sum_of_squares == float(np.square(rows).sum())


class Numbering:
    """True if a column only numbers the rows of each file. A model would learn the file's order from it."""

    def __init__(self) -> None:
        self._files: defaultdict[Path, _ColumnStats] = defaultdict(_ColumnStats)

    def add(self, file: Path, numbers: NDArray[np.float64]) -> None:
        self._files[file].add(numbers)

    def __bool__(self) -> bool:
        files = self._files.values()
        return sum(file.count for file in files) >= MIN_ROWS and all(file.is_numbering for file in files if file.count)


MIN_NEIGHBOURS = 40
"""Amounts are equal half as often as they differ by 1. With this many neighbours and no tie, numbers were assigned."""

MIN_SERIALS = 50  # distinct values
MIN_DENSE = 200  # fewer small numbers without a tie may be ages or days


def are_serial_numbers(values: NDArray[np.float64], counts: NDArray[np.int64]) -> bool:
    """Return whether sorted, distinct `values` with these numbers of rows were assigned, and not measured."""
    if len(values) < MIN_SERIALS or values[0] < 0 or (values % 1).any() or np.mean(values % 10 == 0) > 1 / 4:
        return False
    num_neighbours, num_repeated = int((np.diff(values) == 1).sum()), int((counts > 1).sum())
    if not num_repeated and num_neighbours >= MIN_NEIGHBOURS:
        are_years = values[0] >= _YEARS[0] and values[-1] <= _YEARS[1]
        return not are_years and (values[0] >= MIN_ID or len(values) >= MIN_DENSE)
    decade = 10 ** np.floor(np.log10(values[-1]))
    fill_decade = values[0] >= decade >= 1e5 and np.median(values) > 4 * decade and values[0] < 2 * decade
    if fill_decade and values[-1] > 9 * decade:  # drawn at random, with a fixed number of digits
        return True
    are_long = np.median(values) >= 1e6 and np.median(counts) <= 10
    return bool(are_long and num_repeated > max(10 * num_neighbours, len(values) / 20))


Hint = Literal["", "person id", "person", "id", "code", "number"]

_PERSON = (
    "pat|pt|patient(en)?|pacient[ei]?|paziente|u?subj(ect)?|person(en|a)?|participant|proband(en)?|respondent|resp"
    "|individual|indiv|donor|beneficiary|bene|enrollee|customer|cust|client|kunden?|user|member|employee"
    "|emp|student|pupil|applicant|borrower|household|hh|account|nhs|medicalrecord|socialsecurity"
)
_ID = "id|ids|uid|uuid|guid|identifier|ident|key|pseudonym|hash"
_NUMBER = "no|nr|nbr|num|number|nummer|numero|número"
_OF_PERSON = re.compile(
    rf"(unique|anon|study)?({_PERSON})(unique|study)?({_ID}|{_NUMBER}|name)|({_ID}|numero)(de|del)?({_PERSON})"
    r"|mrn|ssn|seqn|(first|last|full|sur|given|vor|nach)name"
)
_MAYBE_PERSON = re.compile(rf"({_PERSON})(code|ref)?|[ep]id|name|e?mail(address)?|(tele)?phone(number)?")
_OF_RECORD = re.compile(
    rf"(record|study|case|fall|encounter|row|sample|accession|serial)?({_ID}|{_NUMBER})|rownames|index|indexlevel|unnamed"
)
_CODES = re.compile(r"code|zip|zipcode|postcode|plz|fips|icd|drg|cpt|diag|diagnosis|dx|no|nr|nbr")
_AMOUNTS = frozenset(
    {"age", "year", "years", "days", "months", "time", "n", "num", "number", "of", "at", "to", "since"}
)


def hint_of(name: str) -> Hint:
    """Return the meaning that a column's name suggests, in any spelling: `PatientID`, `patient_nbr`, `Pat.-Nr.`.

    "number" is the weakest hint, because `platelet_number` and `heat_index` are amounts.
    """
    split = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z]{2})", " ", name)
    words = re.findall(r"[^\W\d_]+", key(split.replace("#", " no")))
    if not words:
        return ""
    has_id = re.fullmatch(_ID, words[-1]) or words[0] == "id"
    if _OF_PERSON.fullmatch("".join(words)) or (has_id and _OF_PERSON.fullmatch("".join(words[-2:]))):
        return "person id"
    if _MAYBE_PERSON.fullmatch("".join(words)):
        return "person"
    if _OF_RECORD.fullmatch("".join(words)):
        return "id"
    if has_id or (_CODES.fullmatch(words[-1]) and _AMOUNTS.isdisjoint(words)):
        return "code"
    return "number" if re.fullmatch(rf"{_NUMBER}|index|idx", words[-1]) else ""
