"""Reads a device's table in the swarm's columns, matches column names, and proposes a new swarm's columns.

Imports pyarrow. Shapes: N rows, K columns.
"""

from __future__ import annotations

import difflib
import math
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray
from pyarrow import Array, RecordBatch

from peer.errors import ConfigError
from peer.train.local_task import Ask
from peer.train.readers.column_map import SAME, Column, ColumnMap, OwnColumn, category_key, key, on_one_line, spare_code
from peer.train.readers.profile import ABSENT, COMMON, Cells, Profile, codes, counts_in, numbered, profiles
from peer.train.readers.tables import Piece, read_table
from peer.train.tasks.file import TARGETS, ask_classes, ask_column, ask_names, is_numbering, listed, named, ordered

if TYPE_CHECKING:
    from peer.train.tasks.pretrained import TextTask
    from peer.train.tasks.table import TableTask

MIN_SCALED = 10  # values that a column needs for its rounded statistics to be published


def read_columns(path: str, columns: Sequence[OwnColumn]) -> Iterator[Piece]:
    """Yield the rows in `path` in pieces, with `columns` in order and the swarm's values in the cells.

    Raises `ConfigError` if a column is missing.
    """
    names = [column.name for column in columns]
    for file, rows in read_table(path, [name for name in names if name]):
        there = iter(rows.columns)
        cells = [
            _replaced(next(there), column) if column.name else pyarrow.nulls(rows.num_rows, pyarrow.string())
            for column in columns
        ]
        yield Piece(file, pyarrow.RecordBatch.from_arrays(cells, names=names, metadata=rows.schema.metadata))


def _replaced(cells: Array, column: OwnColumn) -> Array:
    if not column.values:
        return cells
    encoded = pc.dictionary_encode(cells.cast(pyarrow.string()))
    words = [column.replaced(cell) for cell in encoded.dictionary.to_pylist()]
    return pyarrow.array(words, pyarrow.string()).take(encoded.indices)


MAX_PIECES = 20  # matching reads this number of pieces, each of about 65,000 rows
_UNIT = re.compile(
    "[kmµ]?g|lbs?|oz|[ckm]?m|in|inch(es)?|ft|y|yrs?|years?|months?|d|days?|h|hours?|min|m?s|mmhg|kpa|mmol|[dm]?l|bpm|k?hz"
    "|c|f|celsius|fahrenheit|percent|pct|eur|usd|gbp"
)

SIDES = (
    (
        ("0", "no", "n", "false", "f", "off", "negative", "absent"),
        ("1", "yes", "y", "true", "t", "on", "positive", "present"),
    ),
    (("f", "female", "woman", "w", "girl"), ("m", "male", "man", "boy")),
)
"""Pairs of opposite values, and the spellings of each."""


class Match(NamedTuple):
    """The result of `match`."""

    map: ColumnMap  # the given map, plus the certain matches
    missing: dict[str, list[str]]  # swarm column that was not found -> candidates in the table
    strange: dict[str, list[str]]  # swarm column that takes no other values -> unknown values in the table
    names: list[str]  # all columns of the table


def match(path: str, wanted: Mapping[str, Column], given: ColumnMap) -> Match:
    """Match the table in `path` to the swarm's columns. The map `given` has priority. Raises `ConfigError`.

    Certain matches are applied: `Age (years)`, `age_years` or `AGE` for `age`, and `false` or `no` for `0`. A name that
    only contains or resembles the other one is a candidate, which the operator must confirm.
    """
    found = {key(profile.name): profile for profile in profiles(path, MAX_PIECES) if profile.name}
    columns, values = dict(given.columns), dict(given.values)
    taken = {key(given.own(name).name) for name in wanted}
    free = [profile.name for name, profile in found.items() if name not in taken]
    missing: dict[str, list[str]] = {}
    strange: dict[str, list[str]] = {}
    for name, column in wanted.items():
        own = given.own(name)
        if own.name and key(own.name) not in found:
            same = [other for other in free if is_same(name, other)]
            if len(same) != 1 or own.name != name:
                missing[name] = same
                continue
            columns[name] = same[0]
            free.remove(same[0])
            own = own._replace(name=same[0])
        if own.name and column.words is not None:
            replaced, unknown = _words(found[key(own.name)], column.words, own.values)
            if replaced:
                values[name] = {**values.get(name, {}), **replaced}
            if unknown and not column.takes_others:
                strange[name] = unknown
    missing = {name: same or alike(name, free) for name, same in missing.items()}
    return Match(ColumnMap(columns, values), missing, strange, [profile.name for profile in found.values()])


def is_same(name: str, other: str) -> bool:
    """Return whether two column names differ only in spelling, or in a unit that only one of them has."""
    (words, unit), (others, other_unit) = _parts(name), _parts(other)
    return words == others and (unit == other_unit or not (unit and other_unit))


def alike(name: str, others: Iterable[str]) -> list[str]:
    """Return the names in `others` that resemble `name`, the most likely first."""
    words = {_parts(other)[0]: other for other in others}
    own = _parts(name)[0]
    within = [other for text, other in words.items() if own and text and (own in text or text in own)]
    close = [words[text] for text in difflib.get_close_matches(own, words, cutoff=0.85)]
    return list(dict.fromkeys([*within, *close]))


def _parts(name: str) -> tuple[str, str]:
    """Return a name without case, punctuation and unit, and return the unit."""
    split = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)
    bracketed = re.search(r"[(\[](.*?)[)\]]", split)
    words = re.findall(r"[^\W_]+", key(split.replace(bracketed[0], " ") if bracketed else split))
    unit = key(bracketed[1]) if bracketed else ""
    if len(words) > 1 and _UNIT.fullmatch(words[-1]):
        unit = words.pop()
    return "".join(words), unit


def _words(profile: Profile, words: Sequence[str], given: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the swarm's value for each local value with another spelling, and the values without a match."""
    if not words and profile.content != "categories":
        return {}, []
    known = {category_key(word): word for word in words or ("0", "1")}
    strange = [word for word in profile.counts() if category_key(word) not in known.keys() | given.keys()]
    plain = {_parts(word)[0]: word for word in known.values()}
    found = {word: plain[_parts(word)[0]] for word in strange if _parts(word)[0] in plain}
    for sides in () if given else SIDES:
        of_side = [[known[word] for word in side if word in known] for side in sides]
        if all(len(one) == 1 for one in of_side) and all(any(key(word) in side for side in sides) for word in strange):
            found = {word: of_side[key(word) in sides[1]][0] for word in strange}
    return found, [word for word in strange if word not in found]


MAX_SHOWN = 5


class Rows(NamedTuple):
    """Some rows. `inputs` is float32 [N, K] for `table_model.Columns`, and `targets` is int64 or float32 [N]."""

    inputs: NDArray[np.float32]
    targets: NDArray[Any] | None

    @property
    def nbytes(self) -> int:
        return self.inputs.nbytes + (0 if self.targets is None else self.targets.nbytes)


class TableRows:
    """Reads the rows in `path` in pieces. Each pass reads the files again.

    Raises `ConfigError`, with file and column, for invalid cells. Skipped rows and unknown categories are counted.
    """

    def __init__(
        self, schema: TableTask.Config, path: str, columns: ColumnMap = SAME, *, with_targets: bool = True
    ) -> None:
        self._schema, self._path, self._with_targets = schema, path, with_targets
        self._numbers, self._dates, self._categories = (
            [columns.own(name) for name in names] for names in (schema.numbers, schema.dates, schema.categories)
        )
        self._target = columns.own(schema.target)
        self._known = {name: numbered(given) for name, given in schema.categories.items()}
        self._num_without_target = 0
        self._others: dict[str, Counter[str]] = {}
        self._unseen: dict[str, set[int]] = {}  # the codes of listed categories that no row has

    def __iter__(self) -> Iterator[Rows]:
        schema = self._schema
        inputs = [*self._numbers, *self._dates, *self._categories]
        own = [*inputs, self._target] if self._with_targets else inputs
        amounts = [*range(len(self._numbers)), *(range(len(inputs), len(own)) if not schema.classes else ())]
        cells: dict[Path, Cells] = {}
        self._num_without_target = 0
        self._others = {name: Counter() for name in schema.categories}
        self._unseen = {name: set(known.values()) for name, known in self._known.items()}
        for file, rows in read_columns(self._path, own):
            reader = cells.setdefault(file, Cells(file))
            reader.look(rows, amounts)
            if self._with_targets:
                found, is_there = self._targets(rows.column(len(inputs)), reader)
                if not is_there.all():
                    self._num_without_target += int((~is_there).sum())
                    rows, found = rows.filter(pyarrow.array(is_there)), found[is_there]
                yield Rows(self._inputs(rows, reader), found)
            else:
                yield Rows(self._inputs(rows, reader), None)

    def notes(self) -> Iterator[str]:
        """Yield log lines about the skipped rows and the unknown categories of the last pass.

        A terminal shows unknown categories only if a listed one is absent, because they may be other words for it.
        """
        if self._num_without_target:
            yield f"{self._path}: {self._num_without_target} rows without {self._schema.target!r} are left out"
        for name, others in self._others.items():
            if others and (self._unseen[name] or not sys.stderr.isatty()):
                shown = ", ".join(text for text, _ in others.most_common(MAX_SHOWN))
                unlisted = f"{others.total()} rows have unlisted categories, which is fine because they are learned too"
                yield f"{self._path}: column {name!r}: {unlisted}: {shown}"

    def _targets(self, column: Array, cells: Cells) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """Return the targets, and a mask of the rows that have one."""
        name, classes = self._target.name, self._schema.classes
        if not classes:
            amounts = self._target.converted(cells.numbers(name, column))
            return amounts.astype(np.float32), ~np.isnan(amounts)
        found = cells.classes(name, column, classes)
        return found, found != ABSENT

    def _inputs(self, rows: RecordBatch, cells: Cells) -> NDArray[np.float32]:
        given = iter(rows.columns)
        columns: list[NDArray[Any]] = [own.converted(cells.numbers(own.name, next(given))) for own in self._numbers]
        columns += [cells.days(own.name, next(given)) for own in self._dates]
        for name, known in self._known.items():
            written = next(given)
            found, others = codes(written, known)
            self._unseen[name] = {code for code in self._unseen[name] if not (found == code).any()}
            if others:
                self._others[name] += others
                spare = {category_key(other): spare_code(other, len(known), self._schema.spares) for other in others}
                found, _ = codes(written, {**known, **spare})
            columns.append(found)
        inputs = np.empty((rows.num_rows, len(columns)), dtype=np.float32)
        for place, column in enumerate(columns):
            inputs[:, place] = column
        return inputs


class Texts(NamedTuple):
    """Some texts, with or without labels, int64 [N]."""

    texts: Any
    labels: NDArray[np.int64] | None = None

    @property
    def nbytes(self) -> int:
        return int(self.texts.nbytes) + (0 if self.labels is None else self.labels.nbytes)


class TextRows:
    """Reads the texts in `path` in pieces. Each pass reads the files again.

    Rows without a text or a label are skipped and counted. Raises `ConfigError`, with file and column, for invalid
    cells.
    """

    def __init__(
        self, config: TextTask.Config, path: str, columns: ColumnMap = SAME, *, with_labels: bool = True
    ) -> None:
        self._config, self._path, self._with_labels = config, path, with_labels
        self._text, self._label = columns.own(config.text), columns.own(config.label)
        self.num_left_out = 0

    def __iter__(self) -> Iterator[Texts]:
        self.num_left_out = 0
        for file, rows in read_columns(self._path, [self._text, *([self._label] if self._with_labels else [])]):
            texts = rows.column(0).cast(pyarrow.large_string()).fill_null("")
            if not self._with_labels:
                yield Texts(texts)
                continue
            labels = Cells(file).classes(self._label.name, rows.column(1), self._config.classes)
            is_whole = (labels != ABSENT) & np.asarray(pc.not_equal(texts, ""))
            self.num_left_out += int((~is_whole).sum())
            yield Texts(texts.filter(pyarrow.array(is_whole)), labels[is_whole])


MAX_CATEGORIES = 50
"""The most named categories of a column. Rarer ones count as unknown."""

SPARES = 8
"""A column's inputs for categories that only other members have. More do not improve the accuracy."""

MAX_EXAMPLE = 40  # the most characters of an example cell
MAX_GUESSED_CLASSES = 20  # an integer column with at most this number of distinct values is proposed as classes


def propose_columns(path: str, ask: Ask, test: str = "") -> dict[str, Any]:
    """Return the parameters of a `TableTask` for data like that in `path`; `test` may have further classes."""
    found = profiles(path)
    columns = [column for column in found if column.content != "nothing"]
    names = [column.name for column in columns]
    if len(names) < 2:
        raise ConfigError(
            f"{path}: expected two columns at least, separated by comma, semicolon, tab or |;"
            " --task language learns from plain texts"
        )
    plain = [column for column in columns if not column.has_free_text]
    last = [column.name for column in plain if not column.numbering] or [column.name for column in plain] or [""]
    lacking = f"{path}: all columns look like free text; name the one to predict with --param target=COLUMN"
    target = ask_column(ask, "Column to predict", names, usual_target(columns) or last[-1], "target", lacking)
    others = [column for column in found if column.name != target]
    what_it_is = _target(next(column for column in columns if column.name == target), ask, counts_in(test, target))
    scale = ", ".join(f"{name} {value:g}" for name, value in what_it_is.items() if name != "classes")
    shown = [f"  {listed([target])}: {scale}"] if scale else []
    return {"target": target, **what_it_is, **_inputs(others, ask, shown)}


def usual_target(columns: Iterable[Profile]) -> str | None:
    """Return the column with a usual name for targets, unless it has remarks on single persons."""
    return named((column.name for column in columns if not column.has_rare_texts), TARGETS)


def ask_classes_of(column: Profile, ask: Ask, more: Iterable[str]) -> list[str]:
    """Prompt for the classes in a column, and propose `more` too. Free text is never proposed. Raises `ConfigError`."""
    found = dict.fromkeys([*column.counts(), *more])
    if column.has_rare_texts:
        question = f"{column.name} has free text. Classes that members may see, or * for all {len(found)} values"
        names = ask_names(ask, question, [], "classes")
        if "*" not in names and len(names) < 2:
            raise ConfigError(
                f"{column.name} has free text, which all members would see as classes; choose another column, or list"
                """ the classes: --param 'classes=["a", "b"]'"""
            )
        if "*" not in names:
            return names
    return ask_classes(ask, column.name, found)


def _target(column: Profile, ask: Ask, more: dict[str, int]) -> dict[str, Any]:
    """Return the target's classes, or the rounded mean and spread of an amount."""
    classes = column.counts()
    if column.content == "numbers":
        are_few = 0 < len(classes) <= MAX_GUESSED_CLASSES and all(name.lstrip("+-").isdigit() for name in classes)
        if not ask(f"Is {column.name} a class or an amount", "class" if are_few else "amount").startswith("c"):
            _require_clear(column)
            return _scale(column.mean, column.spread)
    elif column.content != "categories" or not column.repeats:
        raise ConfigError(f"{column.name} has too many different values to be classes; choose another column")
    return {"classes": ask_classes_of(column, ask, more)}


def _inputs(columns: list[Profile], ask: Ask, shown: Sequence[str]) -> dict[str, Any]:
    """Show the founder what members will see, with the lines `shown`, and return the confirmed input columns."""
    categories = {column.name: _named(column) for column in columns if column.content == "categories"}
    unfit = {column.name: why for column in columns if (why := _unfit(column, categories.get(column.name, [])))}
    by_content = {
        content: [column.name for column in columns if column.content == content and column.name not in unfit]
        for content in ("numbers", "dates")
    }
    categories = {name: named for name, named in categories.items() if name not in unfit}
    numbering = [column.name for column in columns if column.name not in unfit and is_numbering(column.name)]
    proposed = {content: [name for name in names if name not in numbering] for content, names in by_content.items()}
    lines = [f"  {content}: {listed(names)}" for content, names in proposed.items() if names]
    remarks = [column.name for column in columns if column.name in categories and column.is_remarks]
    values = {name: f"  {listed([name])}: {listed(named)}" for name, named in categories.items()}
    lines += [*(line for name, line in values.items() if name not in remarks), *shown]
    if ids := [name for name in numbering if name not in values]:
        lines += [f"Ids, which the model does not use if you ignore them: {listed(ids)}"]
    if remarks:
        lines += ["Free text, which stays on this device if you ignore it:", *(values[name] for name in remarks)]
    if unfit:
        lines += ["Not used:", *(f"  {listed([name])}: {why}" for name, why in unfit.items())]
    question = "\n".join(["Members will see these columns and categories:", *lines, "Columns to ignore (- for none)"])
    left_out = ask_names(ask, question, list(dict.fromkeys(numbering + remarks)) or ["-"])
    known = {key(column.name): column.name for column in columns} | {"-": ""}
    if strange := [name for name in left_out if key(name) not in known]:
        raise ConfigError(f"there is no column {strange[0]!r} to leave out; the table has: {listed(known.values())}")
    gone = {known[key(name)] for name in left_out}
    kept: dict[str, Any] = {
        content: [name for name in names if name not in gone] for content, names in by_content.items()
    }
    for column in columns:
        if column.name in kept["numbers"]:
            _require_clear(column)
    kept["categories"] = {name: named for name, named in categories.items() if name not in gone}
    kept["spares"] = SPARES if kept["categories"] else 0
    return {content: names for content, names in kept.items() if names}


def _unfit(column: Profile, named: list[str]) -> str:
    """Return the reason why a column is unusable, or ""."""
    if column.content == "nothing":
        return "empty"
    if column.numbering:
        return "only numbers the rows"
    if column.content in ("numbers", "dates") or named:
        return ""
    if len(column.counts()) == 1:
        return "the same in all rows"
    return f"most cells differ, and are not numbers or dates: {on_one_line(column.example)[:MAX_EXAMPLE]!r}"


def _require_clear(column: Profile) -> None:
    if column.question:
        raise ConfigError(column.question)


def _named(column: Profile) -> list[str]:
    """Return the categories that get an input each. Empty if the column is constant or most values are rare."""
    counts = column.counts()
    if len(counts) < 2:
        return []
    common = sorted((name for name, count in counts.items() if count >= COMMON), key=lambda name: -counts[name])
    named = common[:MAX_CATEGORIES]
    return ordered(named) if 2 * sum(counts[name] for name in named) >= sum(counts.values()) else []


def rounded_scales(schema: TableTask.Config, path: str) -> dict[str, list[float]]:
    """Return the mean and the spread of each column with numbers or dates, rounded to the spread's first digit.

    A column that is constant or has few values gets 0 and 1, because its mean could be one person's value.
    """
    names = (*schema.numbers, *schema.dates)
    first_K, sums_3K = np.full(len(names), np.nan), np.zeros((3, len(names)))
    for piece in TableRows(schema, path, SAME, with_targets=True):
        values_NK = piece.inputs[:, : len(names)].astype(np.float64)
        first_K = np.where(np.isnan(first_K), np.fmax.reduce(values_NK, axis=0, initial=np.nan), first_K)
        values_NK -= first_K  # so that a constant column has a spread of exactly 0
        sums_3K += [np.isfinite(values_NK).sum(axis=0), np.nansum(values_NK, axis=0), np.nansum(values_NK**2, axis=0)]
    scales: dict[str, list[float]] = {name: [0, 1] for name in names}
    for name, first, (count, total, squares) in zip(names, first_K.tolist(), sums_3K.T.tolist(), strict=True):
        if count >= MIN_SCALED and (variance := squares / count - (total / count) ** 2) > 0:
            rounded = [float(f"{value:.12g}") for value in _scale(first + total / count, variance**0.5).values()]
            scales[name] = [int(value) if value.is_integer() else value for value in rounded]
    return scales


def _scale(mean: float, spread: float) -> dict[str, float]:
    """Round mean and spread, so that they suffice for scaling but reveal nothing about a person."""
    if not spread:
        return {"mean": mean}
    step = 10.0 ** math.floor(math.log10(spread))
    return {"mean": round(mean / step) * step, "spread": round(spread / step) * step}
