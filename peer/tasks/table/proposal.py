"""Proposes the target and the input columns of a new swarm from the founder's table. Imports pyarrow."""

import math
import re
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from peer.config.column_map import category_key, code_of, key, numbered, on_one_line
from peer.config.disclosure import RULES
from peer.core.sources import Source
from peer.errors import ConfigError
from peer.readers.files import MOSTLY
from peer.readers.identifiers import MIN_ROWS
from peer.readers.numbers import MISSING
from peer.readers.profile import COMMON, FEW, ColumnProfile, counts_in, profiles
from peer.tasks.prompts import TARGET_QUESTION, TARGETS, ask_classes, ask_column, ask_names, listed, named, ordered
from peer.tasks.table.persons import amounts_in, shared_names
from peer.tasks.table.statistics import FilledCells
from peer.train.local_task import Ask, WithGiven, note

Names = dict[str, list[str]]  # the categories of each column that members may see

MAX_CATEGORIES = 254
"""The most named categories of a column. The others are hashed."""

SPARES, MORE_SPARES = 8, 64
"""A column's inputs for hashed categories: if the named ones cover nearly all rows, and if they do not."""

FEW_PERSONS = RULES[Source.COLUMN_HISTOGRAMS].min_persons
MAX_SHOWN_CODES = 30
MAX_EXAMPLE = 40  # the most characters of an example cell
MAX_CLASSES = 10_000
KIND = "kind"  # `--param kind=class` or `--param kind=amount` answers the question; the swarm file shows the result
CHOOSE = "choose another column with --param target=COLUMN"
MAX_GUESSED_CLASSES = 20  # an integer column with at most this number of distinct values is proposed as classes


def propose_columns(path: str, ask: Ask, test: str = "") -> dict[str, Any]:
    """Return the parameters of a `TableTask` for data like that in `path`; `test` may have further classes."""
    found = profiles(path)
    columns = [column for column in found if column.content != "nothing"]
    names = [column.name for column in columns]
    if len(names) < 2 <= len(found):
        unused = next(column for column in found if column.content == "nothing")
        raise ConfigError(f"{path}: expected two columns at least, but {unused.name!r} {unused.fault or 'is empty'}")
    if len(names) < 2:
        raise ConfigError(
            f"{path}: expected two columns at least, separated by comma, semicolon, tab or |;"
            " --task language learns from plain texts"
        )
    proposed, doubt = _default_target(columns)
    lacking = f"{path}: {doubt}; name the column to predict with --param target=COLUMN"
    target = ask_column(ask, TARGET_QUESTION, [column.name for column in found], proposed, "target", lacking)
    chosen = next(column for column in found if column.name == target)
    if chosen.content == "nothing":
        raise ConfigError(f"{path}: column {target!r} {chosen.fault or 'is empty'}; choose another column to predict")
    others = [column for column in found if column.name != target]
    person = _chosen_person(others, ask)
    counted = next((one.name for one in others if one.name == person and one.has_ties and one.num_different > 1), "")
    if any(one.name == counted and one.num_different < FEW_PERSONS for one in others):
        note(
            f"warning {listed([counted])} has fewer than {FEW_PERSONS} persons, so the model gets few statistics and"
            """ may learn badly. If it names no persons, add --param 'person=""'."""
        )
    what_it_is = _target(chosen, ask, counts_in(test, target))
    if "spread" in what_it_is:
        what_it_is |= _scale_without_extremes(amounts_in(path, counted, target))
    scale = ", ".join(f"{name} {value:g}" for name, value in what_it_is.items() if name != "classes")
    shown = [f"  {listed([target])}: {scale}"] if scale else []
    flags = [column.name for column in others if _is_flag(column, given_missing(ask).get(column.name, ()))]
    inputs = _inputs(others, ask, shown, person, _category_names(path, others, counted), flags)
    amounts = {*inputs.get("numbers", ()), *([] if "classes" in what_it_is else [target])}
    missing = {column.name: column.missing_words for column in found if column.name in amounts and column.missing_words}
    if marks := [name for name in _marks(chosen) if "classes" in what_it_is and name not in what_it_is["classes"]]:
        missing[target] = marks
    for name, words in missing.items():
        note(f"missing in {name}: {listed(words)}")
    for column in found:
        if column.name in inputs.get("categories", ()) or (column is chosen and "classes" in what_it_is):
            _note_spellings(column)
    return {"target": target, **what_it_is, **inputs, **({"missing": missing} if missing else {})}


def given_missing(ask: Ask) -> dict[str, list[str]]:
    """Return the founder's parameter `missing`. The check of the swarm file explains an invalid one."""
    try:
        return msgspec.convert(ask.left.get("missing", {}) if isinstance(ask, WithGiven) else {}, dict[str, list[str]])
    except msgspec.ValidationError:
        return {}


def _is_flag(column: ColumnProfile, missing: Iterable[str]) -> bool:
    """Return whether a column's numbers are only 0 and 1. A column with only 1 may have the codes 1 and 2."""
    if column.content != "numbers" or column.num_different > FEW:
        return False
    numbers = {category_key(cell) for cell in column.counts() if re.search(r"\d", cell)}
    return {"0"} <= numbers - set(map(category_key, missing)) <= {"0", "1"}


def _note_spellings(column: ColumnProfile) -> None:
    merged = [" = ".join(same) for same in column.spellings if len(same) > 1 and any(map(str.isalpha, "".join(same)))]
    if merged:
        note(f"same    in {column.name}: {'; '.join(merged)[: 4 * MAX_EXAMPLE]}")


def _default_target(columns: Sequence[ColumnProfile]) -> tuple[str, str]:
    """Return the column to propose as the target. If there is none, return "" and the reason."""
    names = {key(column.name) for column in columns}
    are_places = {"x", "y"} <= names and key(columns[-1].name) != "y"
    if usual := usual_target(one for one in columns if not (are_places and key(one.name) == "y" and _is_amount(one))):
        return usual, ""
    plain = [column for column in columns if not column.has_free_text or column.is_numerous]
    if not plain:
        return "", "all columns look like free text"
    last = ([column for column in plain if not column.numbering] or plain)[-1]
    if _is_form_status(last):
        return "", f"the last column, {last.name!r}, is the status of a REDCap form"
    if last.identifies and not last.numbering and (last.hint or not last.repeats):
        return "", f"the last column, {last.name!r}, identifies rows or persons"
    return last.name, ""


def _is_form_status(column: ColumnProfile) -> bool:
    """Return whether REDCap added the column to a form: 0 is incomplete, 1 unverified, and 2 complete."""
    if not re.fullmatch(r".*_complete|complete\?( \(\d+\))?", key(column.name)):
        return False
    values = set(map(category_key, column.counts()))
    return ("2" in values and values <= {"0", "1", "2"}) or values <= {"incomplete", "unverified", "complete"}


def _is_amount(column: ColumnProfile) -> bool:
    """Return whether a target's numbers look like amounts. Two values, or a few whole ones that repeat, are classes."""
    if column.content != "numbers" or column.num_different > 10 * MAX_GUESSED_CLASSES:
        return column.content == "numbers" and not column.is_coded
    classes = [name for name in column.counts() if re.fullmatch(r"[+-]?[\d.,]*\d", name)] or list(column.counts())
    are_few = len(classes) <= MAX_GUESSED_CLASSES and all(name.lstrip("+-").isdigit() for name in classes)
    are_distinct = len(classes) >= MIN_ROWS and not column.repeats
    return not (len(classes) == 2 or (are_few and not are_distinct) or column.is_coded)


def _marks(column: ColumnProfile) -> list[str]:
    """Return the values of a target that mean no class. Beside words, "-" and "unknown" may be classes."""
    marks = [name for name in column.counts() if name.lower() in MISSING]
    return [name for name in marks if column.content == "numbers" or name.startswith(("?", ".", "#", "\\"))]


def _classes_in(column: ColumnProfile) -> list[str]:
    """Return the values of a target without marks. A rare word among numbers is a slip, which reading reports."""
    counts, marks = column.counts(), _marks(column)
    slips = {name for name in counts if counts[name] < COMMON and any(map(str.isalpha, name))}
    return [name for name in counts if name not in marks and not (column.content == "numbers" and name in slips)]


def usual_target(columns: Iterable[ColumnProfile]) -> str | None:
    """Return the column with a usual name for targets, unless it has remarks on single persons."""
    return named((column.name for column in columns if not column.has_rare_texts), TARGETS)


def ask_classes_of(column: ColumnProfile, ask: Ask, more: Iterable[str], values: Sequence[str] = ()) -> list[str]:
    """Prompt for the classes in a column, or for its `values`, and propose `more` too.

    Free text is never proposed. Raises `ConfigError`.
    """
    own = numbered(list(column.counts()))
    found = dict.fromkeys([*(values or column.counts()), *(name for name in more if code_of(name, own) < 0)])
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
    return ask_classes(ask, column.name, found, own)


def _target(column: ColumnProfile, ask: Ask, more: dict[str, int]) -> dict[str, Any]:
    """Return the target's classes, or the rounded mean and spread of an amount."""
    if column.content == "numbers":
        kind = ask(f"Is {column.name} a class or an amount", "amount" if _is_amount(column) else "class", KIND)
        if not kind.startswith("c"):
            _require_clear(column)
            return _scale(column.mean, column.spread)
    elif column.content == "dates":
        raise ConfigError(f"{column.name} has dates, which cannot be predicted; {CHOOSE}")
    elif not (column.repeats or column.is_numerous):
        raise ConfigError(f"{column.name} has too many different values to be classes; {CHOOSE}")
    if column.is_numerous or len(column.counts()) > MAX_CLASSES or not column.counts():
        raise ConfigError(f"{column.name} has more than {MAX_CLASSES:,} classes, which is the limit; {CHOOSE}")
    return {"classes": ask_classes_of(column, ask, more, _classes_in(column))}


def _inputs(
    columns: list[ColumnProfile], ask: Ask, shown: Sequence[str], person: str, listable: Names, flags: Sequence[str]
) -> dict[str, Any]:
    """Show the founder what members will see, with the lines `shown`, and return the confirmed input columns."""
    unfit = {column.name: why for column in columns if (why := _unfit(column))}
    usable = [column for column in columns if column.name not in unfit]
    ids = [column.name for column in usable if column.identifies or column.name == person]
    remarks = [column.name for column in usable if column.name not in ids and _is_remarks(column)]
    unwanted = {*ids, *remarks}
    proposed = _by_type((column for column in usable if column.name not in unwanted), listable)
    lines = [f"  {content}: {listed(proposed[content])}" for content in ("numbers", "dates") if content in proposed]
    if shown_flags := [name for name in proposed.get("numbers", ()) if name in flags]:
        lines += [f"  only 0 and 1: {listed(shown_flags)}"]
    lines += [*(_line(name, names) for name, names in proposed.get("categories", {}).items()), *shown]
    if ids:
        lines += [f"Ids, which the model does not use if you ignore them: {listed(ids)}"]
    if remarks:
        lines += ["Free text, which stays on this device if you ignore it:"]
        lines += [_line(column.name, listable[column.name]) for column in usable if column.name in remarks]
    if unfit:
        lines += ["Not used:", *(f"  {listed([name])}: {why}" for name, why in unfit.items())]
    if person:
        lines += [f"Rows with the same {listed([person])} are held out together."]
    question = "\n".join(["Members will see these columns and categories:", *lines, "Columns to ignore (- for none)"])
    left_out = ask_names(ask, question, ids + remarks or ["-"])
    known = {key(column.name): column.name for column in columns} | {"-": ""}
    if strange := [name for name in left_out if key(name) not in known]:
        raise ConfigError(f"there is no column {strange[0]!r} to leave out; the table has: {listed(known.values())}")
    gone = {known[key(name)] for name in left_out}
    kept = [column for column in usable if column.name not in gone]
    for column in kept:
        if not _is_categorical(column):
            _require_clear(column)
    is_grouped = person and (person in gone or person in unfit)
    inputs = _by_type(kept, listable)
    if "numbers" in inputs:
        inputs["zero_or_one"] = [name for name in inputs["numbers"] if name in flags]
    return {**inputs, **({"person": person} if is_grouped else {})}


def _by_type(columns: Iterable[ColumnProfile], listable: Names) -> dict[str, Any]:
    """Return the parameters that make `columns` the inputs."""
    found: dict[str, Any] = {"numbers": [], "dates": [], "categories": {}, "spares": 0}
    for column in columns:
        if not _is_categorical(column):
            found[column.content].append(column.name)
            continue
        counts = column.counts()
        found["categories"][column.name] = names = listable[column.name]
        is_covered = sum(counts[name] for name in names) >= MOSTLY * sum(counts.values())
        found["spares"] = max(found["spares"], SPARES if is_covered else MORE_SPARES)
    return {parameter: value for parameter, value in found.items() if value}


def _line(column: str, names: Sequence[str]) -> str:
    """Return a line with a column's categories. Of many codes, it has only the first. Words could reveal more."""
    are_codes = len(names) > MAX_SHOWN_CODES and all(re.search(r"\d", name) for name in names)
    shown = f"{listed(names[:MAX_SHOWN_CODES])} and {len(names) - MAX_SHOWN_CODES} more" if are_codes else listed(names)
    return f"  {listed([column])}: {shown}"


def _is_categorical(column: ColumnProfile) -> bool:
    return column.content == "categories" or (column.is_coded and not column.identifies)


def _is_remarks(column: ColumnProfile) -> bool:
    return column.content == "categories" and column.is_remarks


def _chosen_person(columns: Iterable[ColumnProfile], ask: Ask) -> str:
    if not isinstance(ask, WithGiven) or "person" not in ask.left:
        return _person(columns)
    given = str(ask.left["person"])
    return next((column.name for column in columns if key(column.name) == key(given)), "")


def _person(columns: Iterable[ColumnProfile]) -> str:
    """Return the column that identifies persons, or "". Without a telling name, it is an id that repeats.

    A telling name counts even if no person has two rows here, because that may differ at other sites.
    """
    ids = [column for column in columns if column.identifies and (column.has_ties or column.hint == "person id")]
    ids.sort(key=lambda column: (not column.hint.startswith("person"), not column.has_ties, "name" in key(column.name)))
    return ids[0].name if ids else ""


def _unfit(column: ColumnProfile) -> str:
    """Return the reason why a column is unusable, or ""."""
    if column.content == "nothing":
        return column.fault or "empty"
    if _is_form_status(column):
        return "the status of a REDCap form"
    if column.numbering:
        return "only numbers the rows"
    if column.content in ("numbers", "dates") and not _is_categorical(column):
        return ""
    if len(column.counts()) == 1:
        return "the same in all rows"
    if column.identifies:
        return "identifies rows or persons"
    example = on_one_line(column.example)[:MAX_EXAMPLE]
    if re.fullmatch(r"\d\d?([-/.])(\d\d?|[A-Za-z]{3})\1\d\d( .*)?", example) and column.num_different > FEW:
        return f"has dates whose year has only two digits: {example!r}"
    if column.is_common:
        return ""
    if column.share_of_numbers > 1 / 2:
        return f"{1 - column.share_of_numbers:.0%} of the cells are not numbers, such as {example!r}"
    if column.repeats:
        return f"most values are in fewer than {COMMON} rows, and are not numbers or dates: {example!r}"
    return f"most cells differ, and are not numbers or dates: {example!r}"


def _require_clear(column: ColumnProfile) -> None:
    if column.question:
        raise ConfigError(column.question)


def _category_names(path: str, columns: Iterable[ColumnProfile], person: str) -> Names:
    names = {column.name: _named(column) for column in columns if _is_categorical(column)}
    counted = {column: found for column, found in names.items() if found and column != person}
    return names | shared_names(path, person, counted) if person and counted else names


def _named(column: ColumnProfile) -> list[str]:
    """Return the most common categories, which get an input each."""
    counts = column.counts()
    common = sorted((name for name in counts if counts[name] >= COMMON), key=lambda name: (-counts[name], name))
    return ordered(common[:MAX_CATEGORIES])


def _scale_without_extremes(amounts: FilledCells) -> dict[str, float]:
    """Return another scale if a few persons would determine that of all, and otherwise nothing."""
    usual = amounts.usual()
    if len(usual) == len(amounts.values) or not usual.std():
        return {}
    return _scale(float(usual.mean()), float(usual.std()))


def _scale(mean: float, spread: float) -> dict[str, float]:
    """Round mean and spread, so that they suffice for scaling but reveal nothing about a person."""
    if not spread:
        return {"mean": mean}
    step = 10.0 ** math.floor(math.log10(spread))
    return {"mean": round(mean / step) * step, "spread": round(spread / step) * step}
