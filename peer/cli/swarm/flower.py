"""The option `--flower` of `swarm new` and `join`: tries the app, and saves this device's part of it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click
import msgspec

from peer.cli.init import relative_path
from peer.cli.terminal import PEER_FILE
from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.peer_file import FlowerConfig, FlowerSettings
from peer.config.swarm_file import SwarmFile
from peer.config.template import change_setting
from peer.errors import ConfigError
from peer.planning.chosen_task import ChosenTask, Source, with_start
from peer.quoting import escape_unprintable
from peer.train.flower.project import config_text, parse_config, read_project, run_config_of
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from peer.planning.plan import SwarmRequest
    from peer.train.flower.trial import AppTrial

START_FILE = Path("initial-arrays.safetensors")

F = TypeVar("F", bound=Callable[..., None])


def flower_options(command: F) -> F:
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


def choose_app(
    app: FlowerSettings, overrides: tuple[str, ...], request: SwarmRequest
) -> tuple[SwarmRequest, ChosenTask]:
    """Try the founder's app. Return the request with the number of sites, and the task. Raises `ConfigError`."""
    run_config = read_project(app).run_config(parse_config(overrides, "--run-config"))
    strategy, start = _try(app, run_config, probes=True)
    partitions = (app.node_config or {}).get("num-partitions")
    members = request.start_members or max(strategy.min_nodes, partitions if isinstance(partitions, int) else 1)
    click.echo(f"  members     training begins with {members} (--start-members); all get the run config")
    if strategy.fraction < 1:
        click.echo(
            f"note    Flower would train {100 * strategy.fraction:g} % of the nodes in a round. Here all sites train."
        )
    task = ChosenTask(ComponentSpec(SCRIPT_TASK, {"flower": strategy.name, "run_config": config_text(run_config)}))
    return replace(request, task=SCRIPT_TASK, start_members=members), with_start(task, Source(START_FILE, start))


def check_app(given: FlowerSettings | None, present: FlowerSettings, swarm: SwarmFile) -> bytes:
    """Raise `ConfigError` unless a new member's app fits the swarm. Return the file of its initial arrays, or b""."""
    if given is None:
        if has_flower_app(swarm) and present.app is None:
            raise ConfigError("this swarm trains with a Flower app; name your copy of it with --flower APP_FOLDER")
        return b""
    if not has_flower_app(swarm):
        raise ConfigError("this swarm trains without a Flower app; leave out --flower")
    from peer.train.flower.trial import check_strategy

    trial = _try(given, run_config_of(swarm), probes=False)
    check_strategy(trial.strategy, swarm.task.params)
    return trial.start


def save_app(folder: Path, app: FlowerSettings) -> None:
    """Write a device's app into its `peer.toml`."""
    for name, value in msgspec.structs.asdict(app).items():
        if value:
            change_setting(folder / PEER_FILE, "flower", name, value)


def _try(app: FlowerSettings, run_config: FlowerConfig, *, probes: bool) -> AppTrial:
    from peer.train.flower.trial import try_app

    project = read_project(app)
    click.echo(f"trying  the Flower app {relative_path(project.folder)}", err=True)
    click.echo(escape_unprintable(f"  run config  {config_text(run_config) or 'none'}"))
    trial = try_app(app, run_config, probes=probes)
    click.echo(f"  strategy    {trial.strategy.name}")
    if not app.node_config and (keys := project.node_keys()):
        example = " ".join(f"{key}=..." for key in keys)
        click.echo(f"warning The app reads its node config, so it may need --node-config '{example}'", err=True)
    return trial
