"""Chooses and loads the model that a command uses, after checking that the swarm's code may run on this device."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, cast

import click

from peer.cli.advice import for_device
from peer.cli.job_folders import check_has_model
from peer.cli.model.content import checked_cid, content_of, progress_bar
from peer.cli.status_view import status_of
from peer.cli.terminal import command_for, peer_file_in
from peer.config.components import SCRIPT_TASK
from peer.config.disclosure import Disclosure
from peer.config.peer_file import DataSettings, PeerFile
from peer.config.protocols import is_secret, traits_of
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile
from peer.control.calls import CHECKPOINT, FETCH
from peer.control.client import NoAnswerError, NoDaemonError, NotListeningError, RequestRefusedError
from peer.errors import ConfigError, StoreError
from peer.evaluation.exports import PROVENANCE_FILE
from peer.planning.checks import check_components
from peer.quoting import escape_unprintable
from peer.status.content import CidRequest
from peer.status.outages import JOINT_MODEL_NOTE
from peer.status.versions import HASH_DIGITS
from peer.train.failures import as_trainer_error, describe_error
from peer.train.team.task_files import MIN_PREFIX, TaskFile, check_file, check_packages, task_files, untrusted_file

if TYPE_CHECKING:
    from peer.core.versions.log import Version
    from peer.inference.loading import GivenSnapshot
    from peer.inference.model import StoredModel
    from peer.inference.script_model import StoredScript

type Loader = Callable[[PeerFile, SwarmFile, GivenSnapshot | None], StoredModel | StoredScript]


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
        from peer.inference.model import load_model

        return cast("StoredModel", self._load(load_model))

    def load_script(self) -> StoredScript:
        """Do the same for the weights of a script, without torch."""
        from peer.inference.script_model import load_script

        return cast("StoredScript", self._load(load_script))

    def _load(self, load: Loader) -> StoredModel | StoredScript:
        from peer.inference.loading import GivenSnapshot
        from peer.versions.ledger import SavedVersions

        if self.snapshot or self.version == "newest":
            return self._load_other(load)
        saved = SavedVersions.of(self.peer)
        if self.cid:
            stored = self._load_other(load)
            if self.cid != saved.joint.cid:
                return stored
            return stored._replace(round=saved.joint.round, notes=(JOINT_MODEL_NOTE, *stored.notes))
        if (found := version_file(self.peer, self.version)) is None:
            stored = self._load_other(load)
            return stored._replace(notes=(*saved.notes_on_newest_model(), *stored.notes))
        version, path = found
        stored = load(self.peer, self.swarm, GivenSnapshot(path, version.round, version))
        spent = saved.row(version).privacy_note.strip()
        return stored._replace(notes=(*saved.notes(version), *filter(None, [spent]), *stored.notes))

    def _load_other(self, load: Loader) -> StoredModel | StoredScript:
        from peer.learning.trainer_setup import round_of_secret_mean

        if (given := self._given()) is not None:
            return load(self.peer, self.swarm, given)
        if not self.peer.train.enabled and not any(self.peer.store.folder.glob("snapshots/checkpoint-*")):
            raise StoreError(
                f"{self.peer.store.folder}: this device does not train, so it has no model of its own; "
                "its daemon downloads each version, and `murmuration models` lists them"
            )
        self._have_it_saved()
        merged = round_of_secret_mean(self.peer.store.folder, self.swarm)  # first, because the merge may end meanwhile
        stored = load(self.peer, self.swarm, None)
        return stored._replace(awaits_merge=is_secret(self.swarm.protocol) and stored.round != merged)

    def _have_it_saved(self) -> None:
        """Make a running daemon save its mixed model, unless the newest checkpoint is of the current round."""
        from peer.learning.trainer_setup import saved_round

        try:
            round = status_of(self.peer).round
            if round != saved_round(self.peer, self.swarm):
                CHECKPOINT.send(self.peer)  # waits for the current local steps
        except (NoAnswerError, RequestRefusedError) as error:
            if type(error) is not NoDaemonError:  # a stopped daemon has saved
                click.echo(f"the newest saved model is used, which may be older: {error}", err=True)

    def usual_sets(self, stored: StoredModel) -> Iterator[tuple[str, Any]]:
        """Yield the common test set and the samples that the trainer holds out, with their names."""
        from peer.inference.model import usual_sets

        data = DataSettings() if self.swarm.privacy.epsilon else self.peer.data  # no records are held out then
        return usual_sets(stored, data, self.peer.store.folder / "snapshots")

    def load_fitted(self) -> StoredModel:
        """Return the model with batch normalisation statistics that suit this device's data.

        If the data cannot be read, the averages of all members are kept.
        """
        from peer.inference.model import in_order
        from peer.train.data.splits import split_data
        from peer.train.oracles.batch_norm import NUM_SAMPLES, averaged_layers, calibration_subset, fit_statistics

        stored = self.load()
        layers = averaged_layers(stored.model, stored.space)
        if not layers:
            return stored
        stored = stored._replace(statistics="shared")
        choice = "shared" if Disclosure.for_swarm(self.swarm).why_hidden else self.peer.train.statistics
        if choice == "auto" and (stored.version is not None or stored.task.freezes_statistics):
            # One hash gives the same answers at all sites, and a frozen model was trained with the averages.
            choice = "shared"
        if self.peer.data.path is None or choice == "shared":
            return stored
        try:
            stored = stored.moved_to(self.peer.train.device)
            samples = calibration_subset(split_data(stored.task, self.peer.data, stored.edition).train)
            batches = list(in_order(stored, samples, self.batch_size, lambda _: None, NUM_SAMPLES))
            if fit_statistics(stored.model, layers, batches, stored.task.loss, choice):
                stored = stored._replace(statistics="local")
        except Exception as error:  # the model must be usable even if the data or their reader are gone
            click.echo(f"batch normalisation uses the averages of all members: {describe_error(error)}", err=True)
        return stored

    @property
    def batch_size(self) -> int:
        """Samples that are computed at once, as in training."""
        return min(self.swarm.method.batch_size, self.peer.train.micro_batch or self.swarm.method.batch_size)

    def _given(self) -> GivenSnapshot | None:
        from peer.inference.loading import GivenSnapshot
        from peer.store.content_index import EXCHANGE, newest_for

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
        except NotListeningError:
            raise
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
    check_has_model(folder, peer, swarm)
    if swarm.task.name == SCRIPT_TASK and not only_weights:
        raise ConfigError(
            f"{peer.swarm.file}: the members' scripts have the model's code; get its weights with "
            f"`{command_for('export', folder)} -o model.safetensors`"
        )
    check_components(swarm, peer.swarm.file)
    _check_code(peer, swarm, folder)
    return ModelSource(peer, swarm, cid, snapshot, version)


def _check_code(peer: PeerFile, swarm: SwarmFile, folder: Path) -> None:
    """Raise `ConfigError` unless the task's Python file exists, is trusted, and has the packages that it needs."""
    for _, file in code_of(peer, swarm):
        check_file(file, peer.swarm.file)
    if (code := untrusted_file(peer, swarm)) is not None:
        if peer.jobs.site is not None:
            raise ConfigError(f"{folder}: this site has not approved the job, so its Python file may not run here")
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
    except click.ClickException, BrokenPipeError:  # BrokenPipeError: the reader of our output has closed it
        raise
    except Exception as error:
        raise as_trainer_error(error) from error


def show_origin(stored: StoredModel | StoredScript, folder: Path, *, with_round: bool = True) -> None:
    """Show on standard error which model is used."""
    if (version := stored.version) is not None:
        digits = version.sha256.hex()[:HASH_DIGITS]
        sites = sum(one.share > 0 for one in version.contributors)
        origin = f"model of round {version.round} from {sites} site{'s' * (sites != 1)}"
        click.echo(f"{version.title}, {origin}, hash {digits}", err=True)
    elif with_round and stored.round is not None:
        click.echo(f"model of round {stored.round}", err=True)
    for note in stored.notes:
        click.echo(escape_unprintable(for_device(note, folder)), err=True)
    if stored.awaits_merge:
        click.echo("this is the local model, because the secret merge of all models has not ended here", err=True)
