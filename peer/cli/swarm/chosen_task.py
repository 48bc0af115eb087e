"""The task in `swarm new`: parses its parameters, and shows what it reads and what all members will get."""

from collections.abc import Iterable
from typing import Any

import click
import msgspec

from peer.config.swarm_file import whole_numbers_as_int
from peer.errors import ConfigError
from peer.planning.chosen_task import (
    ChosenTask,
    Source,
)
from peer.quoting import escape_unprintable
from peer.tasks.prompts import listed
from peer.train.local_task import note
from peer.train.task import task_traits, tasks
from topology.nesting import TooDeepError, check_depth

OPTIONS = {"test": "--test", "public": "--param public"}
"""The task's files that contain data, and the option that names each."""

MAX_COLUMNS = 30  # listed by name
SHOWN_ROWS, SHOWN_CHARS = 3, 110  # of a table that all members get


def parameters(texts: Iterable[str]) -> dict[str, Any]:
    """Parse the options `--param KEY=VALUE`. Raises `click.UsageError`."""
    return dict(map(_parameter, texts))


def _parameter(text: str) -> tuple[str, Any]:
    """Return a key and its value in the canonical form that other members read: 2.0 becomes 2."""
    name, is_pair, value = text.partition("=")
    if not is_pair or not name.isidentifier():
        raise click.UsageError(f"--param {text}: write KEY=VALUE, such as hidden=32")
    try:
        found = msgspec.json.decode(value)
        check_depth(found)
    except TooDeepError, RecursionError:
        raise click.UsageError(f"--param {name}: the value {TooDeepError()}") from None
    except msgspec.DecodeError, ValueError:
        return name, value  # a text without quotes
    if found is None:
        raise click.UsageError(f"--param {text}: null is not a value; leave the parameter out")
    return name, whole_numbers_as_int(found)


def show_data(chosen: ChosenTask, *, is_successor: bool) -> None:
    """Show what a task reads from the founder's data. Raises `ConfigError` if it cannot read them.

    The table of a successor is not shown, because the old device's settings may rename its columns.
    """
    from peer.tasks.pretrained.tasks import PretrainedTask

    spec = chosen.in_place
    if chosen.modules:
        click.echo(
            f"code    every member gets {chosen.piece.params['file']} and its modules: {', '.join(chosen.modules)}"
        )
    if chosen.data is not None and issubclass(tasks.piece(spec.name), PretrainedTask):
        task: Any = tasks.build(spec.name, spec.params)
        for line in task.described(str(chosen.data), is_new=True):
            note(line)
    elif chosen.data is not None and task_traits(spec.name).has_columns and not is_successor:
        task = tasks.build(spec.name, spec.params)
        note(task.described(str(chosen.data)))


def agree_to_copies(chosen: ChosenTask, *, asks: bool) -> None:
    """List the data files that every member will get. With `asks`, raise `ConfigError` unless the founder agrees."""
    for parameter, option in OPTIONS.items():
        if (source := chosen.files.get(parameter)) is None:
            continue
        click.echo(f"copies  {source.path} to every member: {_extent(source)}")
        if asks and not click.confirm("May all members have these data?"):
            raise ConfigError(f"nothing was written; leave out {option} to keep {source.path} on this device")


def _extent(source: Source) -> str:
    """Describe a table by its columns, first rows and free text. Describe any other file by its size."""
    size = f"{len(source.content)} bytes"
    try:
        from peer.readers.files import suffix_of
        from peer.readers.formats.detection import ALL_SUFFIXES

        if suffix_of(source.path) not in set(ALL_SUFFIXES) - {".txt"}:
            return size
        from peer.readers.profile import profiles
        from peer.readers.tables import read_table

        pieces = [spec.rows for spec in read_table(str(source.path))]
        texts = [column.name for column in profiles(str(source.path)) if column.has_free_text]
    except ConfigError, ImportError:  # the trial of the task reports the cause
        return size
    rows, names = sum(map(len, pieces)), pieces[-1].schema.names if pieces else []
    more = f" and {len(names) - MAX_COLUMNS} more" if len(names) > MAX_COLUMNS else ""
    lines = [f"{rows} rows, {len(names)} columns: {', '.join(names[:MAX_COLUMNS])}{more}"]
    for row in zip(*(column[:SHOWN_ROWS].to_pylist() for column in pieces[0].columns), strict=True):
        line = listed("" if cell is None else str(cell) for cell in row)
        lines.append(f"        {line[:SHOWN_CHARS]}{'…' if len(line) > SHOWN_CHARS else ''}")
    if texts:
        lines.append(f"warning All members can read the free text in: {listed(texts)}")
    return "\n".join(map(escape_unprintable, lines))
