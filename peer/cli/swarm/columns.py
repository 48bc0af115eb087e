"""Matches a joining site's columns and values to the swarm's, and asks about those that are unclear."""

import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from peer.advice import command_to_add
from peer.cli.terminal import is_terminal
from peer.config.column_map import ColumnMap, SwarmColumn, key
from peer.config.spelling import respelled
from peer.errors import ConfigError, need_to_train
from peer.quoting import escape_unprintable, excerpt
from peer.readers.codes import as_codes, mapping_advice
from peer.readers.meaning import OtherLabelsError, value_options
from peer.tasks.pretrained.tasks import PretrainedTask
from peer.tasks.prompts import MAX_NAMED
from peer.tasks.table.task import TableTask
from peer.train.failures import describe_error
from peer.train.local_task import LocalTask, note
from peer.train.task import tasks
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from peer.tasks.table.matching import Match


MAX_CLASS = 200  # characters of an unknown class that messages and options quote whole
MAX_ASKED = 12  # unknown categories of a column; more are a site's own names, such as its districts


def columns_given(before: ColumnMap, column: tuple[str, ...], value: tuple[str, ...]) -> ColumnMap:
    """Return `before` with the options `--column` and `--value` applied. Raises `click.UsageError`."""
    columns = dict(before.columns)
    values = {name: dict(words) for name, words in before.values.items()}
    for given in column:
        name, is_there, own = given.partition("=")
        if not (name.strip() and is_there):
            raise click.UsageError(f"--column {given!r}: write COLUMN=OWN, the swarm's name before yours")
        columns[name.strip()] = own.strip()
    for given in value:
        name, has_word, words = given.partition(":")
        pair = re.fullmatch(r"(?s)(.*)(?<![<>])=(.*)", words) or re.fullmatch(r"(?s)(.*)=(.*)", words)  # not at <=
        if not (name.strip() and has_word and pair):
            raise click.UsageError(f"--value {given!r}: write COLUMN:OWN=WORD, as in smoker:false=0")
        values.setdefault(name.strip(), {})[pair[1].strip()] = pair[2].strip()
    answered = {key(given.partition(":")[0]) for given in value}
    found = ColumnMap(columns, values, tuple(name for name in before.assumed if key(name) not in answered))
    try:
        for name in columns:
            found.own(name)
    except ValueError as error:
        raise click.UsageError(f"--column: {error}") from None
    return found


def map_columns(task: ComponentSpec, data: Path, given: ColumnMap, *, yes: bool = False) -> ColumnMap:
    """Map the swarm's columns and values to those of the table in `data`, starting from `given`.

    Other spellings are matched, and a terminal user is asked for the rest, with `yes` only for columns. Raises
    `ConfigError` with the option to add, or with the cell that is wrong.
    """
    kind = tasks.piece(task.name)
    has_columns = issubclass(kind, LocalTask) and kind.columns is not LocalTask.columns
    if not (
        has_columns or (tasks.is_builtin(task.name) and issubclass(kind, PretrainedTask))
    ):  # a team's code must not run yet
        return given
    built = tasks.build(task.name, task.params)
    assert isinstance(built, LocalTask), "its class is one"
    asks = is_terminal() and not yes
    try:
        built.own_columns = _complete_map(built.columns(), data, given, asks=asks) if has_columns else given
        if isinstance(built, PretrainedTask):
            for line in built.described(str(data), is_new=False):
                note(line)
        else:
            built.data(str(data))
        if isinstance(built, TableTask):
            built.own_columns = _with_factors(built, data, asks=asks)
            built.own_columns = _with_codes(built, data, asks=asks)
            note(built.described(str(data)))
    except ModuleNotFoundError as error:
        click.echo(f"note    {data} is not checked: {_missing_packages(task, error)}", err=True)
    return built.own_columns


def _missing_packages(task: ComponentSpec, error: ModuleNotFoundError) -> str:
    """Name all packages that the task lacks, and not only the first one."""
    try:
        need_to_train(task.name)
    except ConfigError as whole:
        return str(whole)
    return describe_error(error)


def _complete_map(wanted: Mapping[str, SwarmColumn], data: Path, given: ColumnMap, *, asks: bool) -> ColumnMap:
    """Complete the map for the table in `data`, and print the additions."""
    from peer.tasks.table.matching import as_flags

    assumed = list(given.assumed)
    given = _with_whole_words(given, wanted)
    found = _match_with_labels(wanted, data, given, asks=asks)
    if found.missing:
        columns = {name: _ask_column(name, likely, found, data) for name, likely in found.missing.items()}
        found = _match_with_labels(
            wanted, data, ColumnMap({**found.map.columns, **columns}, found.map.values), asks=asks
        )
    values = {name: dict(words) for name, words in found.map.values.items()}
    for name, words in found.strange.items():
        codes = found.recoded.get(name, ())
        values.setdefault(name, {}).update(_ask_classes(name, words, codes, wanted[name].words or (), data, asks=asks))
    for name, words in found.uncoded.items():
        if not asks and wanted[name].meaning.is_flag is None and (flags := as_flags(words)):
            values.setdefault(name, {}).update(flags)
            assumed.append(name)
            continue
        agreed = list(map(str, as_codes(wanted[name].meaning.quantiles)))
        if not asks:
            problem = f"{data}: column {name!r} has {' and '.join(map(repr, words))}, but the swarm has numbers"
            raise ConfigError(escape_unprintable(f"{problem}; {mapping_advice(name, words, agreed)}"))
        values.setdefault(name, {}).update({word: _ask_number(name, word, agreed) for word in words})
    for name, words in found.unlisted.items():
        if asks and len(words) <= MAX_ASKED and (answers := _ask_categories(name, words, wanted[name].words or ())):
            values.setdefault(name, {}).update(answers)
    fitting = ColumnMap(found.map.columns, values, tuple(dict.fromkeys(assumed)))
    _show_matches(fitting, given)
    return fitting


def _with_whole_words(given: ColumnMap, wanted: Mapping[str, SwarmColumn]) -> ColumnMap:
    """Split each `--value` again if the swarm's word has an equals sign, as `1=yes` has."""
    values: dict[str, dict[str, str]] = {name: {} for name in given.values}
    for name, pairs in given.values.items():
        known = wanted.get(name, SwarmColumn()).words or ()
        for own, word in pairs.items():
            option = f"{own}={word}"
            whole = next((one for one in known if word not in known and option.endswith(f"={one}")), word)
            values[name][option.removesuffix(f"={whole}")] = whole
    return ColumnMap(given.columns, values)


def _match_with_labels(wanted: Mapping[str, SwarmColumn], data: Path, given: ColumnMap, *, asks: bool) -> Match:
    """Match the table, and settle each column that has the swarm's codes with other labels."""
    from peer.tasks.table.matching import match

    while True:
        try:
            return match(str(data), wanted, given)
        except OtherLabelsError as error:
            name = error.column
            words = wanted[name].words or ()
            answers = respelled(error.pairs, words)
            if not (asks or len(answers) == len(error.pairs)):
                raise
            for label, word in error.pairs.items():
                if label not in answers:
                    click.echo(f"{label!r} has the same code as the swarm's {word!r}.")
                    answers[label] = _ask_category(name, label, words, word) or label
            given = ColumnMap(given.columns, {**given.values, name: {**given.values.get(name, {}), **answers}})


def _ask_categories(name: str, unknown: Sequence[str], words: Sequence[str]) -> dict[str, str]:
    """Ask which of the swarm's `words` each `unknown` category means. By default, it stays apart."""
    return {own: word for own in unknown if (word := _ask_category(name, own, words))}


def _ask_category(name: str, own: str, words: Sequence[str], likely: str | None = None) -> str:
    """Return the swarm's word for a local category, or "" if it is another category."""
    apart = _other_than(words)
    known = ", ".join(words[:MAX_NAMED]) + (", ..." if len(words) > MAX_NAMED else "")
    question = escape_unprintable(f"Which category of {name} is {excerpt(own)}: {known}? ({apart} keeps it apart)")
    answer: str = click.prompt(
        question, type=click.Choice([*words, apart]), show_choices=False, default=likely or apart
    )
    return "" if answer == apart else answer


def _other_than(words: Sequence[str]) -> str:
    """Return the answer that chooses none of `words`. A minus may be one of them."""
    return next("-" * length for length in range(1, len(words) + 2) if "-" * length not in words)


def _with_factors(task: TableTask, data: Path, *, asks: bool) -> ColumnMap:
    """Return the task's map with a factor for each column that seems to have another unit. Raises `ConfigError`."""
    columns = dict(task.own_columns.columns)
    for misfit in task.misfits[str(data)]:
        if not misfit.needs_factor:
            continue
        if not asks:
            raise ConfigError(escape_unprintable(str(misfit)))
        question = f"Which factor converts {misfit.column.name!r} to the swarm's unit? (1 if it is the same)"
        factor = click.prompt(question, type=click.FloatRange(1e-30, 1e30))
        columns[misfit.column.meaning.name] = f"{misfit.column.name} * {factor:.9g}"
    return task.own_columns._replace(columns=columns)


def _with_codes(task: TableTask, data: Path, *, asks: bool) -> ColumnMap:
    """Return the task's map with the swarm's value for each code that may be misread. Raises `ConfigError`."""
    values = dict(task.own_columns.values)
    for misfit in task.misfits[str(data)]:
        if misfit.recoding is None:
            continue
        if not asks:
            raise ConfigError(escape_unprintable(str(misfit)))
        codes, agreed = misfit.recoding
        name = misfit.column.meaning.name
        answers = {}
        for code in codes:
            question = escape_unprintable(f"Which value of {name} is your {code} in the swarm: {', '.join(agreed)}?")
            answers[code] = click.prompt(question, type=click.Choice([*agreed, code]), show_choices=False)
        values[name] = {**values.get(name, {}), **answers}
    return task.own_columns._replace(values=values)


def _ask_number(name: str, word: str, agreed: Sequence[str]) -> str:
    shown = f"it shows {', '.join(agreed)}" if agreed else "the founder knows"
    question = escape_unprintable(f"Which number of {name} is {word!r} in the swarm? ({shown})")
    return f"{click.prompt(question, type=float):g}"


def _ask_column(name: str, likely: list[str], found: Match, data: Path) -> str:
    """Ask for the local name of the swarm's column `name`. Returns "" if the table lacks it."""
    from peer.tasks.table.matching import formula_for

    likely = [formula_for(name, own) for own in likely]
    if is_terminal():
        click.echo(f"{data.name} has the columns {', '.join(found.names)}.")
        question = f"Which of them is {name!r}? (- if there is none)"
        answer: str = click.prompt(question, default=likely[0] if likely else "-")
        return "" if answer.strip() == "-" else formula_for(name, answer.strip())
    example = shlex.quote(f"{name}={likely[0] if likely else 'YOURS'}")
    raise ConfigError(
        f"{data}: has no column {name!r}; name yours: --column {example}, or --column {shlex.quote(f'{name}=')} if"
        f" there is none. It has: {', '.join(found.names)[:300]}"
    )


def _ask_classes(
    name: str, unknown: Sequence[str], codes: Sequence[str], classes: Sequence[str], data: Path, *, asks: bool
) -> dict[str, str]:
    """Ask which of the swarm's `classes` each `unknown` class in column `name` means. With "", its rows are skipped.

    If the column may number its classes differently, `codes` has all its values, and each needs an answer.
    """
    if len(longest := max(unknown, key=len)) > MAX_CLASS:
        raise ConfigError(f"{data}: column {name!r} has {excerpt(longest)}, which is too long for a class; correct it")
    named, known = unknown[:MAX_NAMED], escape_unprintable(", ".join(classes))
    lines = [
        f"Your data have classes that the swarm lacks: {', '.join(named)}.",
        "To train on them, ask the founder for a new swarm that keeps the model:",
        f"  {command_to_add(named)}",
        "You can also join now. This attempt has not used the ticket.",
    ]
    click.echo("\n".join(map(escape_unprintable, lines)), err=True)
    if not asks:
        skipping = f"to skip rows of further classes, add `{value_options(name, dict.fromkeys(named, ''))}`"
        whole = mapping_advice(name, codes, classes) if codes else mapping_advice(name, named, ())
        matching = f"if the swarm has these classes too, {whole}"
        advice = f"{matching}; {skipping}" if codes else f"{skipping}; {matching}"
        problem = f"{data}: column {name!r} has {named[0]!r}, and the swarm has {known[:200]}"
        raise ConfigError(escape_unprintable(f"{problem}; {advice}"))
    skip = _other_than(classes)
    choice = click.Choice([*classes, skip])
    found: dict[str, str] = {}
    for word in codes or unknown:
        question = f"Which class is {word!r} in the swarm: {known}? ({skip} skips its rows)"
        answer: str = click.prompt(question, type=choice, show_choices=False)
        found[word] = "" if answer == skip else answer
    return found


def _show_matches(fitting: ColumnMap, given: ColumnMap) -> None:
    """Print the matches that were not given."""
    for name, own in fitting.columns.items():
        if name not in given.columns:
            click.echo(f"column  {name} is {own!r} here" if own else f"column  {name} is missing here")
    for name, words in fitting.values.items():
        for own, word in words.items():
            if own != word and own not in given.values.get(name, {}):
                click.echo(f"word    {own!r} in {name} is {repr(word) if word else 'skipped'}")
