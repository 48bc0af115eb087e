"""The option `--flower` of `swarm new` and `join`: tries the app, and saves this device's part of it."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.advice import MEMBERS_OPTION
from peer.cli.init import relative_path
from peer.cli.model.source import ModelSource, device_in, running_user_code
from peer.cli.terminal import PEER_FILE
from peer.config.components import SCRIPT_TASK, has_flower_app, shares_app_metrics
from peer.config.peer_file import FlowerConfig, FlowerSettings
from peer.config.swarm_file import SwarmFile
from peer.config.template import change_setting
from peer.errors import ConfigError
from peer.flower.project import config_text, parse_config, read_project, run_config_of
from peer.planning.chosen_task import ChosenTask, Source, with_start
from peer.quoting import escape_unprintable
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from peer.flower.trial import AppTrial
    from peer.planning.plan import SwarmRequest

START_FILE = Path("initial-arrays.safetensors")


def flower_options[F: Callable[..., None]](command: F) -> F:
    """Add the options that `given_app` takes."""
    app = click.option(
        "--flower",
        type=click.Path(path_type=Path, exists=True, file_okay=False),
        metavar="APP_FOLDER",
        help="Train with this Flower app.",
    )
    python = click.option(
        "--flower-python",
        type=click.Path(path_type=Path, exists=True, dir_okay=False),
        help="The Python that has the app's packages; default: that of APP_FOLDER/.venv, or else this one.",
    )
    node_config = click.option(
        "--node-config", multiple=True, metavar="'KEY=VALUE ...'", help="This site's node config for the Flower app."
    )
    return app(python(node_config(command)))


def given_app(folder: Path | None, python: Path | None, node_config: tuple[str, ...]) -> FlowerSettings | None:
    """Return the settings for these options, or None without an app."""
    if folder is None:
        if python or node_config:
            raise click.UsageError("--flower-python and --node-config need --flower")
        return None
    return FlowerSettings(
        app=folder.resolve(),
        python=python and python.absolute(),  # following its link would leave its environment
        working_folder=Path.cwd(),
        node_config=parse_config(node_config, "--node-config"),
    )


def inherited_app(origin: Path, given: FlowerSettings | None) -> FlowerSettings | None:
    """Return the app of a device that continues the swarm in `origin`. Options that are not given stay."""
    old = device_in(origin, only_weights=True)
    before = old.peer.flower
    if not has_flower_app(old.swarm):
        if given is not None:
            raise ConfigError("--from: that swarm trains without a Flower app; leave out --from or --flower")
        return None
    if given is None:
        if before.app is None:
            raise ConfigError("--from: that swarm trains with a Flower app; name your copy with --flower APP_FOLDER")
        return before
    python = given.python or (before.python if given.app == before.app else None)
    return msgspec.structs.replace(given, python=python, node_config=given.node_config or before.node_config)


def choose_app(
    app: FlowerSettings, overrides: tuple[str, ...], request: SwarmRequest, old: ModelSource | None = None
) -> tuple[SwarmRequest, ChosenTask]:
    """Try the founder's app. Return the request with the number of sites, and the task. Raises `ConfigError`.

    The app continues with the model and the run config of the device `old`.
    """
    project = read_project(app)
    before = {} if old is None else run_config_of(old.swarm)
    kept = {key: value for key, value in before.items() if key in project.config}
    run_config = project.run_config(kept | parse_config(overrides, "--run-config"))
    strategy, start = _try(app, run_config, probes=True)
    if old is not None:
        start = _trained_start(old, start)
    partitions = (app.node_config or {}).get("num-partitions")
    members = request.start_members or max(strategy.min_nodes, partitions if isinstance(partitions, int) else 1)
    click.echo(f"  members     training begins with {members} ({MEMBERS_OPTION}); all get the run config")
    if strategy.fraction < 1:
        click.echo(
            f"note    Flower would train {100 * strategy.fraction:g} % of the nodes in a round. Here all sites train."
        )
    shares_metrics = old is None or shares_app_metrics(old.swarm)  # `move` asks no member about a new disclosure
    params = {"flower": strategy.name, "run_config": config_text(run_config)}
    task = ChosenTask(ComponentSpec(SCRIPT_TASK, {**params, "shares_metrics": True} if shares_metrics else params))
    return replace(request, task=SCRIPT_TASK, start_members=members), with_start(task, Source(START_FILE, start))


def _trained_start(old: ModelSource, initial: bytes) -> bytes:
    """Return the model of `old` in the form of the app's `initial` arrays."""
    with running_user_code():
        from peer.flower.trial import read_start, start_file
        from peer.script.flower.client import ClientModel

        stored = old.load()
    arrays = read_start(initial)
    trained = [tensor.numpy() for tensor in stored.model.state_dict().values()]
    if [array.shape for array in arrays] != [array.shape for array in trained]:
        raise ConfigError("--from: the app's arrays now have other shapes than that swarm's model; leave out --from")
    model = ClientModel(arrays)
    model.load(trained)
    click.echo(f"begins  with the model of {old.swarm.name!r}, round {stored.round}", err=True)
    return start_file(model.arrays())


def check_app(given: FlowerSettings | None, present: FlowerSettings, swarm: SwarmFile) -> bytes:
    """Raise `ConfigError` unless a new member's app fits the swarm. Return the file of its initial arrays, or b""."""
    if given is None:
        if has_flower_app(swarm) and present.app is None:
            raise ConfigError("this swarm trains with a Flower app; name your copy of it with --flower APP_FOLDER")
        return b""
    if not has_flower_app(swarm):
        raise ConfigError("this swarm trains without a Flower app; leave out --flower")
    from peer.flower.trial import check_strategy

    trial = _try(given, run_config_of(swarm), probes=False)
    check_strategy(trial.strategy, swarm.task.params)
    return trial.start


def save_app(folder: Path, app: FlowerSettings) -> None:
    """Write a device's app into its `peer.toml`."""
    for name, value in msgspec.structs.asdict(app).items():
        if value:
            change_setting(folder / PEER_FILE, "flower", name, value)


def _try(app: FlowerSettings, run_config: FlowerConfig, *, probes: bool) -> AppTrial:
    from peer.flower.trial import try_app

    project = read_project(app)
    click.echo(f"trying  the Flower app {relative_path(project.folder)}", err=True)
    click.echo(escape_unprintable(f"  run config  {config_text(run_config) or 'none'}"))
    trial = try_app(app, run_config, probes=probes)
    click.echo(f"  strategy    {trial.strategy.name}")
    if not app.node_config and (keys := project.node_keys()):
        example = " ".join(f"{key}=..." for key in keys)
        click.echo(f"warning The app reads its node config, so it may need --node-config '{example}'", err=True)
    return trial
