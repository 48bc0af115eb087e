"""The command `export`: writes the trained model as a file or a folder, and replaces only earlier exports."""

import contextlib
import shutil
import sys
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.cli.job_folders import record_of
from peer.cli.model.source import (
    ModelChoice,
    ModelSource,
    code_of,
    device_in,
    model_options,
    running_user_code,
    show_origin,
)
from peer.cli.status_view import status_of
from peer.cli.terminal import folder_argument
from peer.config.components import SCRIPT_TASK
from peer.config.swarm_file import swarm_id
from peer.control.client import NoAnswerError, RequestRefusedError
from peer.errors import ConfigError
from peer.evaluation.exports import EXPORT_MARK, FORMS, ONNX, PROVENANCE_FILE, SUFFIXES, need_only
from peer.evaluation.metrics import EvaluationResult
from peer.system.atomic import atomic_path, is_taken
from peer.train.failures import describe_error

if TYPE_CHECKING:
    from peer.export.card import Provenance, Score
    from peer.export.script_folder import ScriptExport
    from peer.export.writing import PreparedExport
    from peer.inference.model import StoredModel
    from peer.inference.script_model import StoredScript
    from peer.versions.origin import Origin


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

    A swarm that trains with a script exports the weights. A folder also gets its pooled scales and categories, and the
    configuration of a transformers model. `--as huggingface` writes such a model as `save_pretrained` does.
    """
    from peer.inference.script_model import StoredScript

    form = _form_of(output, form)
    _check_output(output, overwrite=overwrite)
    device = device_in(folder, *choice, only_weights=form != ONNX)
    is_script = device.swarm.task.name == SCRIPT_TASK
    if not is_script:
        need_only("this export", "torch", *(("onnx", "onnxscript", "onnxruntime") if form == ONNX else ()))
    with running_user_code():
        stored = device.load_script() if is_script else device.load_fitted()
        with atomic_path(output, replaces=overwrite or _is_export(output)) as path:
            if output.suffix not in SUFFIXES:
                path.mkdir()
            if isinstance(stored, StoredScript):
                ready: ScriptExport | PreparedExport = _write_script(device, stored, path, form, merge=merge)
            else:
                ready = (_write_folder if path.is_dir() else _write_file)(device, stored, path, form, merge=merge)
    show_origin(stored, folder, with_round=False)
    if ready.notice:
        click.echo(ready.notice, err=True)
    if not isinstance(stored, StoredScript) and stored.statistics == "local":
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
    except OSError, ValueError, RuntimeError, msgspec.DecodeError, zipfile.BadZipFile, zlib.error:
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


def _write_script(
    device: ModelSource, stored: StoredScript, path: Path, form: str | None, *, merge: bool
) -> ScriptExport:
    from peer.export.card import write_card
    from peer.export.pooled import exported_results
    from peer.export.script_folder import prepare_script
    from peer.store.pooled import read_pooled

    ready, pooled = prepare_script(stored, form, merge=merge), read_pooled(device.peer.store.folder)
    if path.is_dir():
        usage = ready.write_folder(path, pooled)
        write_card(path, _provenance(device, stored, ready.form), usage)
        return ready
    ready.write_file(path)
    if exported_results(pooled):
        click.echo("this file lacks the pooled values that the model needs; a folder has them: -o model", err=True)
    return ready


def _write_file(
    device: ModelSource, stored: StoredModel, path: Path, form: str | None, *, merge: bool
) -> PreparedExport:
    from peer.export.onnx_file import is_large
    from peer.export.writing import prepare_export, write_file

    if form == ONNX and is_large(stored.model):
        raise click.UsageError(f"{path.name}: the model is too large for one ONNX file; name a folder, with --as onnx")
    ready = prepare_export(stored, form, merge=merge, data=device.peer.data)
    write_file(ready, path, stored.task.classes)
    return ready


def _write_folder(
    device: ModelSource, stored: StoredModel, path: Path, form: str | None, *, merge: bool
) -> PreparedExport:
    from peer.export.card import write_card
    from peer.export.task_usage import task_usage
    from peer.export.writing import prepare_export, write_folder

    task, swarm = stored.task, device.swarm
    measured = _measured(device, stored)  # first, because merging destroys the model
    ready = prepare_export(stored, form, merge=merge, data=device.peer.data)
    write_folder(ready, path, task)
    sources = [code for code, _ in code_of(device.peer, swarm)]
    for code in sources:
        copy = path / code.relative_to(sources[0].parent)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(code, copy)
    common = _provenance(device, stored, ready.form)
    measured += common.measured  # programs find the local figure first
    provenance = msgspec.structs.replace(common, classes=task.classes, measured=measured, statistics=stored.statistics)
    write_card(path, provenance, task_usage(path, ready, swarm.task, task, stored.statistics))
    return ready


def _provenance(device: ModelSource, stored: StoredModel | StoredScript, form: str) -> Provenance:
    from peer.export.card import Provenance

    return Provenance(
        swarm=device.swarm.name,
        swarm_id=swarm_id(device.swarm).hex(),
        round=stored.round,
        form=form,
        measured=tuple(_of_all_members(device, stored)),
        awaits_merge=stored.awaits_merge,
        version=stored.version.number or None if stored.version else None,
        notes=stored.notes,
        version_hash=stored.version.sha256.hex() if stored.version else "",
        origin=_origin(device, stored),
        score=_score(device, stored),
    )


def _score(device: ModelSource, stored: StoredModel | StoredScript) -> Score | None:
    """All members have these figures already."""
    from peer.export.card import Score
    from peer.versions.ledger import SavedVersions

    if stored.version is None or not (device.swarm.task.name == SCRIPT_TASK or device.peer.jobs.site):
        return None
    row = SavedVersions.of(device.peer).row(stored.version)
    return Score(metric=row.metric, value=row.value, metrics=row.metrics) if row.metrics.columns else None


def _origin(device: ModelSource, stored: StoredModel | StoredScript) -> Origin | None:
    from peer.jobs.provenance import facts_of
    from peer.versions.ledger import SavedVersions
    from peer.versions.origin import exported, origin_of

    if stored.version is None:
        return None
    job = record_of(device.peer.swarm.file.parent, device.peer)
    facts = facts_of(job.row, device.peer.store.folder) if job else None
    try:
        return exported(origin_of(SavedVersions.of(device.peer), stored.version, facts))
    except ConfigError as error:  # the version has settings of a newer release
        click.echo(f"the export does not say how the version was made: {error}", err=True)
        return None


def _of_all_members(device: ModelSource, stored: StoredModel | StoredScript) -> Iterator[EvaluationResult]:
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
    from peer.export.figures import exported_figures

    try:
        stored = stored.moved_to(device.peer.train.device)
        return tuple(exported_figures(stored, device.peer, device.swarm, device.batch_size))
    except Exception as error:  # the export must work even if the data or their reader are gone
        click.echo(f"not measured: {describe_error(error)}", err=True)
        return ()
