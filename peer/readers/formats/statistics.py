"""Converts files of SPSS, Stata and SAS to CSV, with their value labels and without their missing values."""

import datetime
import itertools
import re
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from peer.config.column_map import category_key, key
from peer.config.spelling import other_spellings
from peer.config.units import SECONDS
from peer.errors import ConfigError, need
from peer.readers.files import cause_of, seekable
from peer.readers.formats.declared import NO_ANSWER, Declared
from peer.readers.formats.spreadsheets import csv_chunks

READERS = {"SPSS": "sav", "SPSS portable": "por", "Stata": "dta", "SAS": "sas7bdat", "SAS transport": "xport"}
_CELLS_AT_ONCE = 1 << 22
MIN_LABELLED = 0.9  # with this share of labelled rows, the other codes are slips
_STATA_DATE = re.compile(r"%-?(?:t([cCdwmqhy])|d)(.*)")
_STATA_MONTHS = {"m": 1, "q": 3, "h": 6}  # in each period
_TIME_FORMAT = re.compile(r"([DM]?TIME|HHMM|MMSS)[\d.]*")  # of SPSS and SAS, which store seconds


class Uses(NamedTuple):
    """The columns whose use is known. In the others, value labels replace their codes unless they are amounts."""

    amounts: Collection[str] = ()  # they keep their numbers, except for codes such as "refused"
    coded: Collection[str] = ()  # they keep all codes, because the caller applies the declared labels


UNKNOWN_USES = Uses()


def statistics_chunks(file: Path, form: str, uses: Uses) -> tuple[list[str], dict[int, Declared], Iterator[str]]:
    """Return the names of a file's columns, their facts by place, and its rows as CSV. Raises `ConfigError`."""
    source = seekable(file)
    _, about = _read(source, file, form, metadataonly=True)
    labels = _value_labels(about, file, form)
    spellings = other_spellings([*uses.amounts, *uses.coded], about.column_names)
    uses = Uses(*({key(spellings.get(name, name)) for name in names} for names in uses))
    durations = _durations(about, uses)
    facts = {}
    for place, name in enumerate(about.column_names):
        if name in durations:
            facts[place] = Declared(unit=SECONDS)
        elif name in labels:
            facts[place] = Declared(labels={category_key(code): label for code, label in labels[name].items()})
    applied = {name: words for name, words in labels.items() if key(name) not in uses.coded}
    return about.column_names, facts, _labelled_chunks(_chunks(source, file, form, about, uses), applied, uses)


def _durations(about: Any, uses: Uses) -> list[str]:
    """Return the columns with durations. Most formats of times may also be times of day."""
    formats = {name: used for name, used in about.original_variable_types.items() if _TIME_FORMAT.fullmatch(used or "")}
    return [
        name
        for name, used in formats.items()
        if key(name) in uses.amounts or (used.startswith("D") and key(name) not in uses.coded)
    ]


def _labelled_chunks(
    chunks: Iterator[dict[str, list[Any]]], labels: Mapping[str, Mapping[Any, str]], uses: Uses
) -> Iterator[str]:
    words: dict[str, Mapping[Any, str]] = {}
    for columns in chunks:
        for name in labels.keys() & columns.keys():
            if name not in words:
                words[name] = _words_for(labels[name], columns[name], is_amount=key(name) in uses.amounts)
            columns[name] = [words[name].get(cell, cell) for cell in columns[name]]
        yield from csv_chunks(zip(*columns.values(), strict=False))


def _chunks(source: Any, file: Path, form: str, about: Any, uses: Uses) -> Iterator[dict[str, list[Any]]]:
    """Yield the cells of some rows by column. The library knows few of Stata's dates, and cuts durations to a day."""
    size = max(1, _CELLS_AT_ONCE // max(1, len(about.column_names)))
    for offset in itertools.count(0, size):
        if about.number_rows is not None and 0 < about.number_rows <= offset:
            return
        rows = {"row_offset": offset, "row_limit": size}
        columns, _ = _read(source, file, form, disable_datetime_conversion=form == "Stata", **rows)
        if durations := _durations(about, uses):
            columns |= _read(source, file, form, disable_datetime_conversion=True, usecols=durations, **rows)[0]
        for name, used in about.original_variable_types.items():
            if (date := _STATA_DATE.fullmatch(used or "")) and key(name) not in uses.amounts:
                try:
                    columns[name] = [_stata_date(cell, date[1] or "d", date[2]) for cell in columns[name]]
                except OverflowError, ValueError:
                    raise ConfigError(f"{file}: column {name!r} has a date outside the years 1 to 9999") from None
        yield columns
        if max(map(len, columns.values()), default=0) < size:
            return


def _stata_date(cell: Any, period: str, display: str) -> Any:
    """Return the start of a period, which Stata counts from 1960. The leap seconds of %tC are not removed."""
    if not isinstance(cell, int | float) or cell != cell:
        return cell
    if period in "cC":
        moment = datetime.datetime(1960, 1, 1) + datetime.timedelta(milliseconds=cell)
        return moment.time() if display in ("HH:MM", "HH:MM:SS") else moment
    count = int(cell // 1)
    if period == "d":
        return datetime.date(1960, 1, 1) + datetime.timedelta(count)
    if period == "w":
        return datetime.date(1960 + count // 52, 1, 1) + datetime.timedelta(weeks=count % 52)
    if period == "y":
        return datetime.date(count, 1, 1)
    years, month = divmod(count * _STATA_MONTHS[period], 12)
    return datetime.date(1960 + years, 1 + month, 1)


def _read(source: Any, file: Path, form: str, **options: Any) -> tuple[dict[str, list[Any]], Any]:
    need("pyreadstat")
    import pyreadstat

    read = getattr(pyreadstat, f"read_{READERS[form]}")
    cause = ""
    for encoding in [{}] if form == "SPSS portable" else [{}, {"encoding": "WINDOWS-1252"}]:  # old files name none
        if not isinstance(source, str):
            source.seek(0)
        try:
            with warnings.catch_warnings(action="ignore"):
                columns, about = read(source, output_format="dict", **options, **encoding)
        except Exception as error:  # the library raises this class itself for some damaged files
            cause = cause or cause_of(error)
        else:
            return columns, about
    raise ConfigError(f"{file}: cannot be read as a file of {form}: {cause}; save the table as CSV")


def _value_labels(about: Any, file: Path, form: str) -> Mapping[str, Mapping[Any, str]]:
    """Return the labels of each column that has some. SAS keeps them in a catalogue beside the file."""
    labels: Mapping[str, Mapping[Any, str]] = about.variable_value_labels
    catalogues = [one for one in (file.with_suffix(".sas7bcat"), file.with_name("formats.sas7bcat")) if one.is_file()]
    if form != "SAS" or not catalogues:
        return labels
    import pyreadstat

    try:
        _, catalogue = pyreadstat.read_sas7bcat(str(catalogues[0]), output_format="dict")
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, ValueError) as error:
        raise ConfigError(f"{catalogues[0]}: cannot be read: {error}; move it away, and the codes are used") from None
    known = {_format_name(used): words for used, words in catalogue.value_labels.items()}
    formats = {name: _format_name(used) for name, used in about.variable_to_label.items()}
    return {name: known[used] for name, used in formats.items() if used in known}


def _format_name(written: str) -> str:
    """Return the name of a format of SAS without its width: `$SEX8.` is `$SEX`."""
    return written.rstrip("0123456789.").upper()


def _words_for(labels: Mapping[Any, str], cells: Sequence[Any], *, is_amount: bool) -> Mapping[Any, str]:
    """Return the replacements for a column's values.

    A column in which only some values have labels is an amount, such as an age with 99 for "refused".
    """
    unlabelled = [cell for cell in cells if cell not in labels and cell not in (None, "") and cell == cell]  # not NaN
    answers = {value: label for value, label in labels.items() if not NO_ANSWER.search(label)}
    answered = [cell for cell in cells if cell in answers]
    are_slips = len(set(answered)) > 1 and len(answered) >= MIN_LABELLED * (len(answered) + len(unlabelled))
    if is_amount or (2 * len(set(unlabelled)) > len(answers) and not are_slips):
        return dict.fromkeys(labels.keys() - answers.keys(), "")
    return labels
