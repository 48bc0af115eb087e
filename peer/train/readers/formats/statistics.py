"""Converts files of SPSS, Stata and SAS to CSV, with their value labels and without their missing values."""

from __future__ import annotations

import itertools
import re
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from peer.config.column_map import key
from peer.errors import ConfigError, need
from peer.train.readers.files import cause_of, seekable
from peer.train.readers.formats.spreadsheets import csv_chunks

READERS = {"SPSS": "sav", "SPSS portable": "por", "Stata": "dta", "SAS": "sas7bdat", "SAS transport": "xport"}
_CELLS_AT_ONCE = 1 << 22
_NO_ANSWER = re.compile(
    r"missing|unknown|refus|(don.?t|do not|not) know|no (answer|response)|not (appl|asked|done|avail|rec|meas|stated)"
    r"|^(n/?a|dk)$|keine angabe|fehlend|unbekannt|wei(ß|ss) nicht",
    re.IGNORECASE,
)


def statistics_chunks(file: Path, form: str, amounts: Collection[str] = ()) -> Iterator[str]:
    """Yield a file as CSV with a header. The columns `amounts` keep their numbers. Raises `ConfigError`."""
    source = seekable(file)
    _, about = _read(source, file, form, metadataonly=True)
    names, labels = about.column_names, _value_labels(about, file, form)
    yield from csv_chunks([names])
    size, numeric = max(1, _CELLS_AT_ONCE // max(1, len(names))), set(map(key, amounts))
    words: dict[str, Mapping[Any, str]] = {}
    for offset in itertools.count(0, size):
        if about.number_rows is not None and 0 < about.number_rows <= offset:
            return
        columns, _ = _read(source, file, form, row_offset=offset, row_limit=size)
        for name in labels.keys() & columns.keys():
            if name not in words:
                words[name] = _words_for(labels[name], columns[name], is_amount=key(name) in numeric)
            columns[name] = [words[name].get(cell, cell) for cell in columns[name]]
        yield from csv_chunks(zip(*columns.values(), strict=False))
        if max(map(len, columns.values()), default=0) < size:
            return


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
    unlabelled = {cell for cell in cells if cell not in labels and cell not in (None, "") and cell == cell}  # not NaN
    answers = {value: label for value, label in labels.items() if not _NO_ANSWER.search(label)}
    if is_amount or 2 * len(unlabelled) > len(answers):
        return dict.fromkeys(labels.keys() - answers.keys(), "")
    return labels
