"""The guarantee of `--epsilon` in `swarm new` and `join`: its options, its wording, and what the founder declares."""

import math

import click

from peer.advice import Advice
from peer.config.components import SCRIPT_TASK
from peer.config.peer_file import PeerFile
from peer.config.swarm_file import MAX_EPSILON, MIN_EPSILON, SwarmFile
from peer.config.toml_text import toml_value
from peer.errors import ConfigError
from peer.quoting import escape_unprintable
from topology.registry import ComponentSpec

FROM_DATA = (
    "target",
    "classes",
    "numbers",
    "dates",
    "categories",
    "spares",
    "missing",
    "zero_or_one",
    "labels",
    "units",
    "time_zones",
    "factors",
    "quantiles",
    "correlated",
    "scales",
    "mean",
    "spread",
    "person",
    "text",
    "label",
    "model",
)
"""Parameters of built-in tasks that `swarm new` reads from the founder's data."""

OWN_CODE = "data() must return each record as one sample, and must not use other records for it, such as their mean"
READ_THE_SCRIPT = (
    "Read the script, because no check can find all of its leaks; docs/training/data-protection.md lists them."
)


def checked_epsilon(_context: click.Context, _option: click.Parameter, value: float | None) -> float | None:
    """Check the option `--epsilon`. click's ranges accept NaN."""
    if value is not None and not (math.isfinite(value) and MIN_EPSILON <= value <= MAX_EPSILON):
        raise click.BadParameter(f"write a number from {MIN_EPSILON:g} to {MAX_EPSILON:g}, such as 3")
    return value


def show_guarantee(swarm: SwarmFile, max_epsilon: float = 0.0) -> None:
    """Print the guarantee that a site gets, if the swarm has one."""
    privacy = swarm.privacy.at_most(max_epsilon)
    if not privacy.epsilon:
        return
    where, sender = Advice("this site", "a training site"), Advice("this device", "its site")
    lines = [
        f"privacy Each {privacy.unit} at {where} gets ε = {privacy.epsilon:g} at δ = {privacy.delta:g},"
        f" for all that {sender} sends.",
        f"Another site or swarm with the same {privacy.unit} adds its own ε.",
    ]
    if privacy.unit == "record":
        lines.append("Several records of one person add up too.")
    if swarm.task.name == "file":
        lines.append(f"In the task's Python file, {OWN_CODE}.")
    if swarm.task.name == SCRIPT_TASK:
        lines.append(READ_THE_SCRIPT)
    click.echo("\n        ".join(lines), err=True)


def declare_public(task: ComponentSpec, *, is_declared: bool, asks: bool) -> None:
    """Show the task's parameters that come from the data. Raises `ConfigError` unless the founder calls them public."""
    shown = {name: task.params[name] for name in FROM_DATA if task.params.get(name) not in (None, "")}
    if not shown:
        return
    lines = [f"  {name} = {toml_value(value)}" for name, value in shown.items()]
    click.echo("\n".join(map(escape_unprintable, ["Members will see these settings, without noise:", *lines])))
    if is_declared or (asks and click.confirm("Are they public knowledge, such as from the study's protocol?")):
        return
    raise ConfigError(
        "--epsilon does not cover these settings, which were read from your data; replace secret ones with --param,"
        " and add --public-schema to declare them public"
    )


def settle_budget(peer: PeerFile, swarm: SwarmFile, *, is_copy: bool = False) -> None:
    """Open the privacy ledger of a new device. A copy of a device gets no budget."""
    if swarm.jobs:
        from peer.jobs.budget import JobBudget

        budget = JobBudget(peer.store.folder)
        (budget.close if is_copy else budget.open)()
    if not swarm.privacy.epsilon:
        return
    from peer.store.privacy_ledger import close_ledger, open_ledger  # here: it imports structlog, which is slow

    if is_copy:
        close_ledger(peer.store.folder)
        click.echo(
            "note    A copied device has no privacy budget, and cannot train. With other data, join in a new folder."
        )
    else:
        open_ledger(peer.store.folder)
