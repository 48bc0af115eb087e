"""The command `audit`: lists what a device shares, and shows how much of its data an attack can reconstruct."""

import contextlib
import io
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from aggregation.algorithms import registry as algorithms
from peer.cli.model.audit_view import (
    progress,
    show,
    show_figures,
    show_records,
    write_picture,
)
from peer.cli.model.source import ModelSource, device_in, running_user_code
from peer.cli.terminal import echo_json, folder_argument
from peer.config.components import SCRIPT_TASK
from peer.config.protocols import traits_of
from peer.evaluation.audits import AuditResult, RecordTest
from peer.identity import Identity
from peer.store.state_files import HELD_OUT_RELEASES, TRAINING_RELEASES
from peer.train.client.settings import TrainConfig

if TYPE_CHECKING:
    from peer.inference.audit import Reconstructions

PICTURE = "audit.png"
ONLY_SCRIPT = "only the training script can read the data"


@click.command()
@folder_argument
@click.option(
    "--seconds", type=click.FloatRange(1, 86_400), default=60, show_default=True, help="Time limit of each search."
)
@click.option(
    "-o", "--output", type=click.Path(path_type=Path, dir_okay=False), help=f"Picture to write. Default: DIR/{PICTURE}"
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object; write a picture only with --output.")
def audit(folder: Path, seconds: float, output: Path | None, as_json: bool) -> None:
    """List the figures that the device in DIR (default: here) shares, and search its next messages for records.

    The audit trains up to 40 rounds from the newest model on this device's data. It sends nothing and does not change
    the device. The daemon need not be running.
    """
    device = device_in(folder, None, None)
    with running_user_code(), tempfile.TemporaryDirectory(prefix="murmuration-") as empty:
        from peer.inference.audit import NoAttackError
        from peer.inference.shared_figures import shared_figures

        config = _config(device, Path(empty))
        with contextlib.redirect_stderr(io.StringIO()):  # the attack prints the same notes on the data
            figures = shared_figures(config, device.swarm)
        if not as_json:
            show_figures(figures, device.swarm.task.params.get("person", ""))
        why_not = _why_no_attack(config)
        try:
            found, pairs = (None, None) if why_not else _attack(config, seconds)
        except NoAttackError as error:
            found, pairs, why_not = None, None, str(error)
        records = _search_records(device, seconds)
    path = output or (None if as_json else folder / PICTURE)
    has_images = found is not None and found.kind == "image"
    written = path is not None and pairs is not None and has_images and write_picture(path, pairs)
    if as_json:
        echo_json(
            {**(msgspec.to_builtins(found) or {}), "figures": figures, "why_no_attack": why_not, "records": records}
        )
        return
    if found is None:
        click.echo(f"No attack tries to rebuild a whole round, because {why_not}.")
    else:
        show(found, pairs, device.swarm.task.params, path if written else None)
    show_records(records, has_epsilon=bool(config.privacy.epsilon))


def _attack(config: TrainConfig, seconds: float) -> tuple[AuditResult, Reconstructions | None]:
    from peer.inference.audit import MAX_SAMPLES, AuditedModel, DryRun
    from peer.inference.audit import audit as attack

    with progress(is_shown=sys.stderr.isatty()) as on_step:
        dry_run = DryRun(config, on_progress=lambda stage, *_: on_step(stage, 0.0))
        message = dry_run.message()
        samples = dry_run.samples(message, MAX_SAMPLES)
        subject = AuditedModel(*dry_run.model(), is_private=config.disclosure.has_noise)
        return attack(subject, message, samples, seconds=seconds, on_step=on_step)


def _search_records(device: ModelSource, seconds: float) -> RecordTest:
    from peer.config.sites import site_rule
    from peer.inference.dry_rounds import search_messages
    from peer.store.privacy_ledger import open_ledger

    if device.swarm.task.name == SCRIPT_TASK:
        return RecordTest(why_not=ONLY_SCRIPT)
    rule = site_rule(device.swarm)
    with tempfile.TemporaryDirectory(prefix="murmuration-") as state, progress(is_shown=sys.stderr.isatty()) as on_step:
        open_ledger(Path(state))  # these rounds send nothing, so they must not spend the device's budget
        empty = Path(state, "snapshots")
        empty.mkdir()
        return search_messages(_config(device, empty), rule, seconds, partial(on_step, "searching for records"))


def _why_no_attack(config: TrainConfig) -> str:
    from peer.train.trainer.kinds import ROUNDS, trainer_kind

    if config.privacy.epsilon:
        return "this swarm's ε already bounds every such attack; `murmuration status` shows it"
    if config.task.name == SCRIPT_TASK:
        return ONLY_SCRIPT
    channels = algorithms.build(config.algorithm.name, config.algorithm.params).channels
    has_model = any(channel.name == "x" for channel in channels)
    has_rounds = traits_of(config.protocol).mixes_in_rounds
    if not has_rounds or config.overlap or trainer_kind(config) is not ROUNDS or not has_model:
        by = f"algorithm {config.algorithm.name!r}" if has_rounds else f"protocol {config.protocol!r}"
        return f"it needs a model that is sent after a round, but {by} sends something else"
    return ""


def _config(device: ModelSource, empty: Path) -> TrainConfig:
    """Return the settings for a trainer that works in the folder `empty`, on a copy of the newest checkpoint."""
    from peer.learning.trainer_setup import train_config
    from peer.train.data.saved_split import SavedSplit

    stand_in = Identity(b"audit".ljust(32, b"\0"))  # the real key may need a passphrase, and makes no difference
    config = train_config(device.peer, device.swarm, stand_in)
    _copy_newest(config.folder, empty)
    SavedSplit.read(config.folder).write(empty)
    for name in (HELD_OUT_RELEASES, TRAINING_RELEASES):
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(config.folder / name, empty / name)
    return msgspec.structs.replace(
        config, folder=empty, train=msgspec.structs.replace(config.train, step_s=0.0), attacker=type(config.attacker)()
    )


def _copy_newest(folder: Path, empty: Path) -> None:
    """Copy the newest checkpoint, if there is one. A running daemon may remove checkpoints meanwhile."""
    from peer.store.snapshots import committed

    for stored in committed(folder) if folder.exists() else ():
        if stored.header.kind == "checkpoint":
            with contextlib.suppress(FileNotFoundError):
                for path in (stored.path, stored.path.with_suffix(".json")):
                    shutil.copyfile(path, empty / path.name)
                return
