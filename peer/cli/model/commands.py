"""The commands that apply the trained model to data: `evaluate` and `predict`."""

import contextlib
import glob
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

import click
import msgspec

from peer.cli.formatting import UNKNOWN, plain_table, print_wide, progress_display
from peer.cli.model.gain import show_gain, with_gain
from peer.cli.model.source import (
    ModelChoice,
    ModelSource,
    device_in,
    model_options,
    running_user_code,
    show_origin,
)
from peer.cli.terminal import echo_json, folder_argument
from peer.errors import ConfigError
from peer.evaluation.metrics import ClassRow, EvaluationResult
from peer.evaluation.tables import Cells, write_table
from peer.quoting import escape_unprintable
from peer.system.file_changes import split_part

if TYPE_CHECKING:
    from peer.inference.model import StoredModel


def _existing(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    if value and not glob.has_magic(value) and not split_part(Path(value))[0].exists():
        raise click.UsageError(f"{value}: no such file or folder")
    return value


data_argument = click.argument("data", metavar="[DATA]", required=False, callback=_existing)


@contextlib.contextmanager
def counter(title: str, *, is_shown: bool) -> Iterator[Callable[[int], None]]:
    """Count samples on standard error, and yield the function that adds to the count."""
    from rich.progress import SpinnerColumn, TextColumn

    columns = SpinnerColumn(), TextColumn("{task.description} {task.completed:,.0f} samples", markup=False)
    with progress_display(*columns, is_shown=is_shown) as progress:
        yield partial(progress.advance, progress.add_task(title, total=None))


def evaluated(
    device: ModelSource, data: str | None, folder: Path, *, with_alone: bool = False
) -> tuple[StoredModel, list[EvaluationResult]]:
    """Return the model, and its results on `data` or else on the usual sets. This runs the team's code."""
    from peer.inference.model import evaluate_set

    stored = device.load_fitted().moved_to(device.peer.train.device)
    sets = list(device.usual_sets(stored)) if data is None else [(data, stored.task.data(data))]
    with counter("measured on", is_shown=sys.stderr.isatty()) as count:
        found = [evaluate_set(stored, samples, name, device.batch_size, on_batch=count) for name, samples in sets]
    if not found:
        raise ConfigError(f"{folder}: there is no common test set and no held-out data; name a file to measure on")
    if with_alone and data is not None:
        ((_, samples),) = sets
        found = [with_gain(found[0], samples, stored, device.peer, device.swarm)]
    return stored, found


RARE_CLASSES = (
    "Recall counts the likeliest class, which is seldom a rare one.\n"
    "To find more of its cases, choose a threshold on its probability in the answers of `murmuration predict`."
)


def _ranking_line(result: EvaluationResult) -> list[str]:
    """Return the line with AUC and its interval. With two classes, the exact AUC replaces that of the histograms."""
    ranked = result.ranked
    if ranked is None:
        return []
    if result.auc is not None and len(result.classes) == 2:
        ranked = msgspec.structs.replace(ranked, auc=msgspec.structs.replace(ranked.auc, value=result.auc))
    return [str(ranked)]


def _class_cells(row: ClassRow) -> tuple[str, ...]:
    shares = (UNKNOWN if share is None else f"{share:.3f}" for share in (row.precision, row.recall, row.f1))
    return row.name, str(row.samples), *shares


def write_json(batches: Iterable[Cells], out: TextIO) -> None:
    """Write one JSON line for each row."""
    for cells in batches:
        rows = (dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True))
        out.write(msgspec.json.Encoder().encode_lines(rows).decode())


@click.command()
@folder_argument
@data_argument
@model_options
@click.option("--json", "as_json", is_flag=True, help="One JSON line for each data set.")
@click.option("--no-alone", is_flag=True, help="Do not train a model on this site's table alone for comparison.")
def evaluate(folder: Path, data: str | None, choice: ModelChoice, as_json: bool, no_alone: bool) -> None:
    """Measure the model of the device in DIR (default: here) on DATA, in total and for each class.

    DATA has the same format as this device's training data. Without DATA, the model is measured on the common test set
    and on this device's held-out data. The daemon need not be running.

    With a table as DATA, the command also shows the gain over the best model from this site's rows alone.
    """
    device = device_in(folder, *choice)
    with running_user_code():
        stored, found = evaluated(device, data, folder, with_alone=not no_alone)
    own = None if device.peer.train.measure_only else device.peer.data.path
    if data is not None and own is not None and Path(data).resolve() == own.resolve():
        click.echo(
            f"warning The model has trained on most of {data}. Without DATA, held-out samples are used.", err=True
        )
    show_origin(stored, folder)
    for one in found:
        if as_json:
            echo_json(one)
            continue
        for line in (*_ranking_line(one), one.in_words()):
            click.echo(escape_unprintable(line))
        if one.classes:
            numbers = ("samples", "precision", "recall", "F1")
            print_wide(plain_table(("class", *numbers), map(_class_cells, one.classes), right=numbers))
        show_gain(one)
    if not as_json and sys.stderr.isatty() and any(one.ranked for one in found):
        click.echo(RARE_CLASSES, err=True)


@click.command()
@folder_argument
@data_argument
@model_options
@click.option(
    "--tokens", type=click.IntRange(min=1), default=50, show_default=True, help="Most tokens to generate for a row."
)
@click.option("--each-class/--no-each-class", default=True, help="Add the probability of each class. Default: yes.")
@click.option("--id", "id_column", metavar="COLUMN", help="Copy this column of DATA to the end of each answer.")
@click.option("--json", "as_json", is_flag=True, help="One JSON line for each row.")
def predict(
    folder: Path,
    data: str | None,
    choice: ModelChoice,
    tokens: int,
    each_class: bool,
    id_column: str | None,
    as_json: bool,
) -> None:
    """Apply the model of the device in DIR (default: here) to each row of DATA.

    DATA has the same format as this device's training data, but needs no target column. Without DATA, standard input is
    read. The output is CSV with one row for each input row: a number, a generated text, or a label with its
    probability, followed by the probability of each class. The daemon need not be running.
    """
    device = device_in(folder, *choice)
    out = sys.stdout
    with _given(data, device.peer.data.path) as path, running_user_code():
        from peer.inference.predictions import answers_to, with_ids

        stored = device.load_fitted().moved_to(device.peer.train.device)
        with counter("answered", is_shown=sys.stderr.isatty() and not out.isatty()) as count:
            answers = answers_to(
                stored, path, device.batch_size, max_tokens=tokens, each_class=each_class, on_batch=count
            )
            if id_column is not None:
                answers = with_ids(answers, path, id_column)
            (write_json if as_json else write_table)(answers, out)
    out.flush()
    show_origin(stored, folder)


@contextlib.contextmanager
def _given(data: str | None, own: Path | None) -> Iterator[str]:
    """Yield the path of the input. Standard input is copied to a file with the same suffix as the training data."""
    if data is not None:
        yield data
        return
    if sys.stdin.isatty():
        raise click.UsageError("name a file with the rows to predict, or send one to standard input: < new.csv")
    suffix = own.suffix if own is not None and own.is_file() else ""
    with tempfile.NamedTemporaryFile(prefix="murmuration-", suffix=suffix) as file:
        shutil.copyfileobj(sys.stdin.buffer, file)
        file.flush()
        yield file.name
