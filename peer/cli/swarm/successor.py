"""`swarm new --from`: reads the task, the model and the current settings of an old swarm from its devices.

With `--add-class`, the old classes keep their weights, and a new class starts with zeros.
"""

from collections.abc import Sequence
from itertools import chain
from pathlib import Path

import click
from msgspec.structs import replace

from peer.cli.model.source import ModelSource, running_user_code
from peer.cli.terminal import peer_file_in
from peer.config.changes import changed
from peer.config.disclosure import Disclosure
from peer.config.editions import NEWEST, changes_for_edition
from peer.config.peer_file import PeerFile
from peer.config.reading import settings_of
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.config.toml_text import as_tables, toml_value
from peer.control.calls import SETTINGS
from peer.control.client import NoDaemonError
from peer.errors import ConfigError
from peer.planning.chosen_task import (
    ChosenTask,
    Source,
    chosen_task,
    is_file,
    names_in,
    with_start,
)
from peer.planning.plan import SwarmRequest
from peer.tasks.prompts import for_other_classes, listed
from peer.train.local_task import Ask
from peer.train.task import tasks
from peer.train.team.task_files import (
    HASHES,
    task_files,
)

START_FILE = "start.safetensors"


def successor_task(
    devices: Sequence[ModelSource],
    request: SwarmRequest,
    ask: Ask,
    folder: Path,
    *,
    keeps_optimizer: bool = False,
) -> ChosenTask:
    """Return the old swarm's task with the given changes. It starts from the mean model of `devices`, kept in `folder`.

    Raises `MurmurationError` if the old device has no model yet, or a file is unusable. Classes can be `added` before
    the old device's first start, too.
    """
    old = devices[0]
    added = request.added
    if old.swarm.privacy.epsilon:
        raise ConfigError("--from: a second swarm would spend the ε of the same records again; leave it out")
    for other in devices:
        if swarm_id(other.swarm) != swarm_id(old.swarm):
            raise ConfigError(f"--from: {other.peer.swarm.file.parent} is a device of another swarm than the first")
    why = "the model gets new classes" if added else Disclosure.for_swarm(old.swarm).why_hidden
    if keeps_optimizer and why:
        raise ConfigError(f"--keep-optimizer: leave it out, because {why}")
    before, place = old.swarm.task, old.peer.swarm.file.parent
    files = {file.parameter: str(file.path_in(place)) for file in task_files(before)}
    word = request.task or files.get("file") or before.name
    is_same = before.name == ("file" if is_file(word) else word)
    kept = before.params.get("params", {}) if before.name == "file" else before.params
    known = {name: value for name, value in kept.items() if name not in {*HASHES, *HASHES.values()}} if is_same else {}
    data = request.data or old.peer.data.path
    test = request.test or files.get("test", "")
    chosen = chosen_task(word, data, test, {**known, **request.params}, None if is_same else ask, added=added)
    if added and chosen.classes == names_in(before.params.get("classes")):
        raise ConfigError(f"--add-class: the swarm already has {listed(added)}")
    if added and "start" not in files and not (old.peer.store.folder / "snapshots").exists():
        return chosen
    return with_start(chosen, _write_mean_model(devices, chosen, folder, keeps_optimizer=keeps_optimizer))


def _write_mean_model(
    devices: Sequence[ModelSource], chosen: ChosenTask, folder: Path, *, keeps_optimizer: bool
) -> Source:
    """Write the mean of the devices' trained parameters to a file in `folder`."""
    old, *others = devices
    with running_user_code():
        from peer.inference.model import load_moments
        from peer.train.tensors import learned_values
        from peer.train.trainer.optimizer_state import mean_moments

        stored = old.load()
        loaded = chain([stored], (device.load() for device in others))
        has_other_classes = stored.task.classes and chosen.classes and len(chosen.classes) != len(stored.task.classes)
        kept = devices if keeps_optimizer and not has_other_classes else ()
        moments = mean_moments(stored.space, (load_moments(device.peer, device.swarm) for device in kept))
        content = learned_values(stored.space, (one.space.flatten(one.model) for one in loaded), moments)
        if has_other_classes:
            model = tasks.build(chosen.piece.name, chosen.in_place.params).model()
            content = for_other_classes(content, stored.task.classes, chosen.classes, model)
        source = Source(folder / START_FILE, content)
    source.path.write_bytes(source.content)
    model_of = f"mean model of {len(devices)} devices" if others else "model"
    if keeps_optimizer:
        model_of += " and the optimizer's state" if moments else " (the optimizer has no state to keep)"
    click.echo(f"begins  with the {model_of} of {old.swarm.name!r}, round {stored.round}", err=True)
    return source


def note_new_pool(origins: Sequence[Path]) -> None:
    """Print that a successor does not get the pooled values of the devices in `origins`, if they have any."""
    from peer.store.pooled import read_pooled

    if origins and (pooled := read_pooled(peer_file_in(origins[0]).store.folder).results):
        click.echo(
            f"note    the new swarm pools {listed([result.call.name for result in pooled])} again; if the sites or "
            "their data have changed, the model must relearn the scales and the numbers of the categories"
        )


def in_newest_edition(old: SwarmFile) -> SwarmFile:
    """Return the settings of a script's swarm in the newest edition, and print those that change."""
    changes = changes_for_edition(as_tables(old), NEWEST)
    changes.pop("method.site_weights", None)  # rows need further settings, which --site-weights adds
    for path, value in changes.items():
        click.echo(f"sets    {path} = {toml_value(value)}", err=True)
    return replace(changed(old, changes), recipe=old.recipe)


def settings_now(peer: PeerFile) -> SwarmFile | None:
    """Return the current settings of a device's swarm, or None if its daemon is not running."""
    try:
        return settings_of(SETTINGS.send(peer).settings, SwarmFile, "the old swarm")
    except NoDaemonError:
        click.echo(
            "note    settings that were changed with `murmuration swarm set` are copied only while the old daemon runs"
            " on this machine",
            err=True,
        )
        return None
