"""The commands that use the trained model: `evaluate`, `predict` and `export`.

They load the model only after checking that the swarm's code may run on this device.
"""

from __future__ import annotations

import contextlib
import glob
import os
import shutil
import sys
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TextIO

import click
import msgspec

from peer.cli.formatting import UNKNOWN, plain_table, print_wide, progress_display
from peer.cli.model.content import checked_cid, content_of, progress_bar
from peer.cli.model.gain import show_gain, with_gain
from peer.cli.status_view import status_of
from peer.cli.terminal import command_for, echo_json, folder_argument, peer_file_in
from peer.config.components import SCRIPT_TASK
from peer.config.disclosure import Disclosure
from peer.config.peer_file import DataSettings, PeerFile
from peer.config.protocols import is_secret, traits_of
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.control.calls import CHECKPOINT, FETCH
from peer.control.client import NoAnswerError, NoDaemonError, RequestRefusedError
from peer.errors import ConfigError, StoreError, need
from peer.evaluation.exports import EXPORT_MARK, FORMS, ONNX, PROVENANCE_FILE, SUFFIXES
from peer.evaluation.metrics import ClassRow, EvaluationResult
from peer.evaluation.tables import Cells, write_table
from peer.planning.checks import check_components
from peer.quoting import escape_unprintable
from peer.status.content import CidRequest
from peer.status.versions import HASH_DIGITS
from peer.system.atomic import atomic_path, is_taken
from peer.train.failures import as_trainer_error, describe_error
from peer.train.readers.changes import split_part
from peer.train.team.task_files import MIN_PREFIX, TaskFile, check_file, check_packages, task_files, untrusted_file

if TYPE_CHECKING:
    from peer.core.versions.log import Version
    from peer.train.export.writing import PreparedExport
    from peer.train.stored.model import GivenSnapshot, StoredModel


class ModelSource(NamedTuple):
    """A device that may run its swarm's code. Its model is the current version, or else the newest model.

    `cid`, `snapshot` or `version` names another one.
    """

    peer: PeerFile
    swarm: SwarmFile
    cid: str | None
    snapshot: Path | None
    version: int | Literal["newest"] | None = None

    def load(self) -> StoredModel:
        """Return the model that all members share, on the CPU."""
        from peer.train.stored.model import GivenSnapshot, load_model
        from peer.versions.ledger import SavedVersions

        if self.cid or self.snapshot or self.version == "newest":
            return self._load_other()
        saved = SavedVersions.of(self.peer)
        if (found := version_file(self.peer, self.version)) is None:
            return self._load_other()._replace(notes=tuple(saved.notes_on_newest_model()))
        version, path = found
        stored = load_model(self.peer, self.swarm, GivenSnapshot(path, version.round, version))
        return stored._replace(notes=tuple(saved.notes(version)))

    def _load_other(self) -> StoredModel:
        from peer.learning.trainer_setup import round_of_secret_mean
        from peer.train.stored.model import load_model

        if (given := self._given()) is not None:
            return load_model(self.peer, self.swarm, given)
        self._have_it_saved()
        merged = round_of_secret_mean(self.peer.store.folder, self.swarm)  # first, because the merge may end meanwhile
        stored = load_model(self.peer, self.swarm)
        return stored._replace(awaits_merge=is_secret(self.swarm.protocol) and stored.round != merged)

    def _have_it_saved(self) -> None:
        """Make a running daemon save its mixed model, unless the newest checkpoint is of the current round."""
        from peer.learning.trainer_setup import saved_round

        try:
            round = status_of(self.peer).round
            if round != saved_round(self.peer, self.swarm):
                CHECKPOINT.send(self.peer)  # waits for the current local steps
        except NoDaemonError:  # it saved when it stopped
            pass
        except (NoAnswerError, RequestRefusedError) as error:
            click.echo(f"the newest saved model is used, which may be older: {error}", err=True)

    def usual_sets(self, stored: StoredModel) -> Iterator[tuple[str, Any]]:
        """Yield the common test set and the samples that the trainer holds out, with their names."""
        from peer.train.stored.model import usual_sets

        data = DataSettings() if self.swarm.privacy.epsilon else self.peer.data  # no records are held out then
        return usual_sets(stored.task, data, self.peer.store.folder / "snapshots")

    def load_fitted(self) -> StoredModel:
        """Return the model with batch normalisation statistics that suit this device's data.

        If the data cannot be read, the averages of all members are kept.
        """
        from peer.train.data.splits import split_data
        from peer.train.oracles.batch_norm import NUM_SAMPLES, averaged_layers, calibration_subset, fit_statistics
        from peer.train.stored.model import in_order

        stored = self.load()
        layers = averaged_layers(stored.model, stored.space)
        if not layers:
            return stored
        stored = stored._replace(statistics="shared")
        choice = "shared" if Disclosure.for_swarm(self.swarm).why_hidden else self.peer.train.statistics
        if choice == "auto" and stored.version is not None:  # one hash gives the same answers at all sites
            choice = "shared"
        if self.peer.data.path is None or choice == "shared":
            return stored
        try:
            stored = stored.moved_to(self.peer.train.device)
            samples = calibration_subset(split_data(stored.task, self.peer.data).train)
            batches = list(in_order(stored, samples, self.batch_size, lambda _: None, NUM_SAMPLES))
            if fit_statistics(stored.model, layers, batches, stored.task.loss, choice):
                stored = stored._replace(statistics="local")
        except Exception as error:  # the model must be usable even if the data or their reader are gone
            click.echo(f"batch normalisation uses the averages of all members: {describe_error(error)}", err=True)
        return stored

    @property
    def gives_each_class(self) -> bool:
        """Whether predictions have the probability of each class. Programs may rely on the columns of older swarms."""
        return self.swarm.method.site_weights != "off"  # as `swarm new` writes it since version 0.4.0

    @property
    def batch_size(self) -> int:
        """Samples that are computed at once, as in training."""
        return min(self.swarm.method.batch_size, self.peer.train.micro_batch or self.swarm.method.batch_size)

    def _given(self) -> GivenSnapshot | None:
        from peer.store.content_index import EXCHANGE, newest_for
        from peer.train.stored.model import GivenSnapshot

        if self.snapshot is not None:
            return GivenSnapshot(self.snapshot)
        is_kept = not traits_of(self.swarm.protocol.name).has_checkpoints
        if not self.cid and not is_kept:
            return None
        with content_of(self.peer) as content:
            newest = next((row.cid for row in content.models().models if newest_for(EXCHANGE) in row.pins), None)
            if cid := self.cid or newest:
                with progress_bar("fetching", is_shown=sys.stderr.isatty()) as show:
                    content.fetch(cid, show)  # this also verifies a local copy
            for row in content.models().models:
                if row.cid == cid:
                    return GivenSnapshot(Path(row.path), max(0, row.round - is_kept))
        raise StoreError(f"{self.peer.store.folder}: no model yet; `murmuration run` saves one after its first round")


def _existing(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    if value and not glob.has_magic(value) and not split_part(Path(value))[0].exists():
        raise click.UsageError(f"{value}: no such file or folder")
    return value


data_argument = click.argument("data", metavar="[DATA]", required=False, callback=_existing)


class ModelChoice(NamedTuple):
    """The arguments of `device_in` that choose a model."""

    cid: str | None
    snapshot: Path | None
    version: int | Literal["newest"] | None


def model_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that choose a model. The command gets them as `choice`."""

    @click.option(
        "--version",
        type=click.IntRange(min=1),
        metavar="N",
        help="Use version N. Default: the current version, or the newest model if there is none.",
    )
    @click.option("--newest", is_flag=True, help="Use this device's newest model, even if there is a version.")
    @click.option(
        "--cid", callback=checked_cid, help="Use the model CID from the store; a running daemon downloads it."
    )
    @click.option(
        "--snapshot", type=click.Path(path_type=Path, exists=True, dir_okay=False), help="Use the model in this file."
    )
    @wraps(command)
    def choosing(version: int | None, newest: bool, cid: str | None, snapshot: Path | None, **others: Any) -> Any:
        given = {"--version": version, "--newest": newest, "--cid": cid, "--snapshot": snapshot}
        if len(named := [name for name, value in given.items() if value]) > 1:
            raise click.UsageError(f"{named[0]} and {named[1]} name two models; leave one out")
        return command(choice=ModelChoice(cid, snapshot, "newest" if newest else version), **others)

    return choosing


def version_file(peer: PeerFile, number: int | None = None) -> tuple[Version, Path] | None:
    """Return version `number` with its verified file. The default is the current version, or None if there is none.

    A running daemon downloads a file that is missing or damaged. Raises `ConfigError` or `StoreError`.
    """
    from peer.store.dag import root_cid
    from peer.versions.ledger import SavedVersions

    saved = SavedVersions.of(peer)
    version = saved.default if number is None else saved.numbered(number)
    if version is None:
        return None
    if not saved.is_intact(version):
        try:
            with progress_bar("fetching", is_shown=sys.stderr.isatty()) as show:
                FETCH.send(peer, CidRequest(cid=root_cid(version.model)), show)
        except NoDaemonError:
            raise StoreError(
                f"{version.title} is missing or damaged on this device; start the daemon, which downloads it"
            ) from None
        if not saved.is_intact(version):
            raise StoreError(f"the file of {version.title} does not have the agreed hash")
    return version, saved.path(version)


def device_in(
    folder: Path,
    cid: str | None = None,
    snapshot: Path | None = None,
    version: int | Literal["newest"] | None = None,
    *,
    only_weights: bool = False,
) -> ModelSource:
    """Read the settings of the device in `folder`; the other arguments are as in `ModelSource`.

    Raises `ConfigError` when the task's code may not run here, or is a script. With `only_weights`, a script will do.
    """
    if folder.is_file():
        raise ConfigError(f"{folder}: is a file; name the folder of the device first, `.` for this one")
    if (folder / PROVENANCE_FILE).is_file():
        raise ConfigError(f"{folder}: is an exported model, and its README shows how to use it; name a device's folder")
    peer = peer_file_in(folder)
    swarm = read_swarm_file(peer.swarm.file)
    if swarm.task.name == SCRIPT_TASK and not only_weights:
        raise ConfigError(
            f"{peer.swarm.file}: the members' scripts have the model's code; get its weights with "
            f"`{command_for('export', folder)} -o model.pt`"
        )
    check_components(swarm, peer.swarm.file)
    _check_code(peer, swarm, folder)
    return ModelSource(peer, swarm, cid, snapshot, version)


def _check_code(peer: PeerFile, swarm: SwarmFile, folder: Path) -> None:
    """Raise `ConfigError` unless the task's Python file exists, is trusted, and has the packages that it needs."""
    for _, file in code_of(peer, swarm):
        check_file(file, peer.swarm.file)
    if (code := untrusted_file(peer, swarm)) is not None:
        command = f"murmuration run {folder} --trust {code.sha256[:MIN_PREFIX]}"
        path = code.path_in(peer.swarm.file.parent)
        raise ConfigError(f"{path}: may not run on this device; read it, then consent: {command}")
    check_packages(swarm.task, peer.swarm.file.parent)


def code_of(peer: PeerFile, swarm: SwarmFile) -> list[tuple[Path, TaskFile]]:
    """Return the path and the declaration of each Python file of the task."""
    folder = peer.swarm.file.parent
    return [(file.path_in(folder), file) for file in task_files(swarm.task) if file.is_code]


@contextlib.contextmanager
def running_user_code() -> Iterator[None]:
    """Run a team's code. Its output is redirected to standard error, and its exceptions become one line."""
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")  # otherwise it warns of weights that we load next
    try:
        with contextlib.redirect_stdout(sys.stderr):
            yield
    except (click.ClickException, BrokenPipeError):  # BrokenPipeError: the reader of our output has closed it
        raise
    except Exception as error:
        raise as_trainer_error(error) from error


@contextlib.contextmanager
def counter(title: str, *, is_shown: bool) -> Iterator[Callable[[int], None]]:
    """Count samples on standard error, and yield the function that adds to the count."""
    from rich.progress import SpinnerColumn, TextColumn

    columns = SpinnerColumn(), TextColumn("{task.description} {task.completed:,.0f} samples", markup=False)
    with progress_display(*columns, is_shown=is_shown) as progress:
        yield partial(progress.advance, progress.add_task(title, total=None))


def show_origin(stored: StoredModel, *, with_round: bool = True) -> None:
    """Show on standard error which model is used."""
    if (version := stored.version) is not None:
        digits = version.sha256.hex()[:HASH_DIGITS]
        sites = sum(one.share > 0 for one in version.contributors)
        origin = f"model of round {version.round} from {sites} site{'s' * (sites != 1)}"
        click.echo(f"{version.title}, {origin}, hash {digits}", err=True)
    elif with_round and stored.round is not None:
        click.echo(f"model of round {stored.round}", err=True)
    for note in stored.notes:
        click.echo(escape_unprintable(note), err=True)
    if stored.awaits_merge:
        click.echo("this is the local model, because the secret merge of all models has not ended here", err=True)


def evaluated(
    device: ModelSource, data: str | None, folder: Path, *, with_alone: bool = False
) -> tuple[StoredModel, list[EvaluationResult]]:
    """Return the model, and its results on `data` or else on the usual sets. This runs the team's code."""
    from peer.train.stored.model import evaluate_set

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
    own = device.peer.data.path
    if data is not None and own is not None and Path(data).resolve() == own.resolve():
        click.echo(f"warning The model has trained on most of {data}. Without DATA, held-out rows are used.", err=True)
    show_origin(stored)
    for one in found:
        if as_json:
            echo_json(one)
            continue
        lines = [one.in_words(), *_ranking_line(one)]
        for line in reversed(lines) if sys.stdout.isatty() else lines:  # programs read the first line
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
@click.option(
    "--each-class/--no-each-class",
    default=None,
    help="Add the probability of each class. Default: yes, except in a swarm from before version 0.4.0.",
)
@click.option("--id", "id_column", metavar="COLUMN", help="Copy this column of DATA to the end of each answer.")
@click.option("--json", "as_json", is_flag=True, help="One JSON line for each row.")
def predict(
    folder: Path,
    data: str | None,
    choice: ModelChoice,
    tokens: int,
    each_class: bool | None,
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
        from peer.train.stored.predictions import answers_to, with_ids

        stored = device.load_fitted().moved_to(device.peer.train.device)
        with counter("answered", is_shown=sys.stderr.isatty() and not out.isatty()) as count:
            each_class = device.gives_each_class if each_class is None else each_class
            answers = answers_to(
                stored, path, device.batch_size, max_tokens=tokens, each_class=each_class, on_batch=count
            )
            if id_column is not None:
                answers = with_ids(answers, path, id_column)
            (write_json if as_json else write_table)(answers, out)
    out.flush()
    show_origin(stored)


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


@click.command()
@folder_argument
@click.option("-o", "--output", required=True, type=click.Path(path_type=Path), help="Folder or file to write.")
@click.option(
    "--as",
    "form",
    type=click.Choice(FORMS),
    help="Default: huggingface if the model supports it, otherwise safetensors.",
)
@click.option("--merge", is_flag=True, help="Merge adapters (LoRA) into the base model.")
@click.option("--overwrite", is_flag=True, help="Replace any file, or an earlier export with added files.")
@model_options
def export(folder: Path, output: Path, form: str | None, merge: bool, overwrite: bool, choice: ModelChoice) -> None:
    """Write the model of the device in DIR (default: here), so that other programs can use it.

    A folder gets the model, its tokenizer, the task's Python file, and a README that shows how to use the model without
    Murmuration. A table model comes with predict.py. If the output is a file such as model.pt, model.safetensors or
    model.onnx, only that is written. An earlier export is replaced. The daemon need not be running.

    A swarm that trains with a script exports only the weights.
    """
    form = _form_of(output, form)
    if form == ONNX:
        need("onnx", "onnxscript", "onnxruntime")
    _check_output(output, overwrite=overwrite)
    device = device_in(folder, *choice, only_weights=form in (None, "safetensors", "state-dict"))
    with running_user_code():
        stored = device.load_fitted()
        with atomic_path(output, replaces=overwrite or _is_export(output)) as path:
            if output.suffix in SUFFIXES:
                ready = _write_file(device, stored, path, form, merge=merge)
            else:
                path.mkdir()
                ready = _write_folder(device, stored, path, form, merge=merge)
    show_origin(stored, with_round=False)
    if ready.notice:
        click.echo(ready.notice, err=True)
    if stored.statistics == "local":
        click.echo("the model has means and variances of this device's data, for batch normalisation", err=True)
    at = "" if stored.round is None else f", round {stored.round}"
    if stored.version is not None:
        at += f", {stored.version.title}"
    click.echo(f"{output}  {ready.form}{at}")
    if output.is_dir() and sys.stderr.isatty():
        click.echo(f"The model is in this folder. {output / 'README.md'} shows how to use it.", err=True)


def _form_of(output: Path, form: str | None) -> str | None:
    implied = SUFFIXES.get(output.suffix)
    if implied and form and form != implied:
        raise click.UsageError(f"{output.name} is a file of form {implied}; with --as {form}, name a folder")
    return form or implied


def _check_output(output: Path, *, overwrite: bool) -> None:
    """Reject an existing output before the slow work begins. A folder is replaced only if it is an earlier export."""
    if not is_taken(output) or _is_export(output):
        return
    if output.is_dir() and not (output / PROVENANCE_FILE).exists():
        raise click.UsageError(f"{output}: exists already and is not an earlier export; name another folder")
    if not overwrite:
        what = "may contain other files than an export" if output.is_dir() else "is not marked as an export"
        raise click.UsageError(f"{output}: exists already and {what}; --overwrite replaces it")


class _Listing(msgspec.Struct):
    files: frozenset[str]


MAX_HEADER_BYTES = 16 << 20  # of the metadata of a model file


def _is_export(output: Path) -> bool:
    """Return whether `export` wrote all of `output`, so that replacing it deletes no file of the user."""
    if output.is_symlink():
        return False
    try:
        if not output.is_dir():
            return output.is_file() and EXPORT_MARK.encode() in _header_of(output)
        listed = msgspec.json.decode((output / PROVENANCE_FILE).read_bytes(), type=_Listing).files
        found = (path.relative_to(output) for path in output.rglob("*") if path.is_symlink() or not path.is_dir())
        return all(path.as_posix() in listed or path.parent.name == "__pycache__" for path in found)
    except (OSError, ValueError, RuntimeError, msgspec.DecodeError, zipfile.BadZipFile, zlib.error):
        return False


def _header_of(file: Path) -> bytes:
    """Return the part of a model file that has its metadata."""
    if SUFFIXES.get(file.suffix) == ONNX:
        with file.open("rb") as stream:
            stream.seek(max(0, file.stat().st_size - MAX_HEADER_BYTES))
            return stream.read()
    if SUFFIXES.get(file.suffix) == "safetensors":
        with file.open("rb") as stream:
            return stream.read(min(int.from_bytes(stream.read(8), "little"), MAX_HEADER_BYTES))
    with zipfile.ZipFile(file) as archive:
        for name in archive.namelist():
            if name.endswith("/data.pkl"):
                with archive.open(name) as member:
                    return member.read(MAX_HEADER_BYTES)
    return b""


def _write_file(
    device: ModelSource, stored: StoredModel, path: Path, form: str | None, *, merge: bool
) -> PreparedExport:
    from peer.train.export.onnx_file import is_large
    from peer.train.export.writing import prepare_export, write_file

    if form == ONNX and is_large(stored.model):
        raise click.UsageError(f"{path.name}: the model is too large for one ONNX file; name a folder, with --as onnx")
    ready = prepare_export(stored, form, merge=merge, data=device.peer.data)
    write_file(ready, path, stored.task.classes)
    return ready


def _write_folder(
    device: ModelSource, stored: StoredModel, path: Path, form: str | None, *, merge: bool
) -> PreparedExport:
    from peer.train.export.card import Provenance, write_card
    from peer.train.export.writing import prepare_export, write_folder

    task, swarm = stored.task, device.swarm
    measured = _measured(device, stored)  # first, because merging destroys the model
    ready = prepare_export(stored, form, merge=merge, data=device.peer.data)
    write_folder(ready, path, task, each_class=device.gives_each_class)
    sources = [code for code, _ in code_of(device.peer, swarm)]
    for code in sources:
        copy = path / code.relative_to(sources[0].parent)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(code, copy)
    provenance = Provenance(
        swarm=swarm.name,
        swarm_id=swarm_id(swarm).hex(),
        round=stored.round,
        form=ready.form,
        classes=task.classes,
        measured=(*measured, *_of_all_members(device, stored)),  # programs find the local figure first
        statistics=stored.statistics,
        awaits_merge=stored.awaits_merge,
        version=stored.version.number or None if stored.version else None,
        notes=stored.notes,
        version_hash=stored.version.sha256.hex() if stored.version else "",
    )
    write_card(path, provenance, ready, swarm.task, task)
    return ready


def _of_all_members(device: ModelSource, stored: StoredModel) -> Iterator[EvaluationResult]:
    """Yield the figure of all members: that of the version, or the newest one if the daemon runs."""
    from peer.versions.ledger import SavedVersions

    if stored.version is not None:
        row = SavedVersions.of(device.peer).row(stored.version)
        if row.is_held_out and len(row.sites) > 1 and row.rows:
            data = f"the held-out data of {sum(site.value is not None for site in row.sites)} members"
            data = "the held-out data of the median member" if row.is_median else data
            auc = None if row.auc is None else row.auc.value
            yield EvaluationResult(data=data, samples=row.rows, metric=row.metric, value=row.value, auc=auc)
        return
    if device.cid or device.snapshot:
        return
    with contextlib.suppress(NoAnswerError, RequestRefusedError):
        status = status_of(device.peer)
        if (common := status.common) is not None and common.members > 1:
            data = f"the held-out data of {common.members} members, in a recent round"
            yield EvaluationResult(
                data=data, samples=common.rows, metric=status.metric, value=common.value, ranked=common.ranked
            )


def _measured(device: ModelSource, stored: StoredModel) -> tuple[EvaluationResult, ...]:
    """Measure the model on the first available data set, as a round does. Returns nothing without data."""
    from peer.train.export.figures import exported_figures

    if device.swarm.task.name == SCRIPT_TASK:
        return ()
    try:
        stored = stored.moved_to(device.peer.train.device)
        return tuple(exported_figures(stored, device.peer, device.swarm, device.batch_size))
    except Exception as error:  # the export must work even if the data or their reader are gone
        click.echo(f"not measured: {describe_error(error)}", err=True)
        return ()
