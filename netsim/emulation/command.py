"""Run a scenario with real daemons, in real time."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import click

from peer.errors import ConfigError, need

WORLDS = ("processes", "namespaces", "compose")


@click.command()
@click.argument("scenario")
@click.option(
    "--in",
    "world",
    default="processes",
    show_default=True,
    type=click.Choice(WORLDS),
    help="processes: on loopback. namespaces: a network for each daemon, with the scenario's latencies, losses and "
    "partitions; needs root. compose: the same in containers; needs Docker, and as root starts an engine if "
    "none runs.",
)
@click.option("--seed", "seeds", multiple=True, type=click.IntRange(0, 2**53), help="Only this seed; may be repeated.")
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="Override a setting of the scenario.")
@click.option(
    "--out",
    default="runs",
    show_default=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="Output folder.",
)
@click.option("--keep", is_flag=True, help="With `--in compose`: leave the containers running in the end.")
@click.option(
    "--write",
    metavar="FOLDER",
    type=click.Path(path_type=Path, file_okay=False),
    help="With `--in compose`: run nothing, and write a compose project for the first seed.",
)
def emulate(
    scenario: str,
    world: str,
    seeds: tuple[int, ...],
    settings: tuple[str, ...],
    out: Path,
    keep: bool,
    write: Path | None,
) -> None:
    """Run SCENARIO with real daemons. As for `sim`, it is a file or the name of a bundled scenario.

    The scenario runs in real time. Each seed is a run and leaves a folder like that of `sim`, so `murmuration report`
    can compare both. Ctrl-C ends a run early and keeps the results so far.
    """
    if (keep or write) and world != "compose":
        raise ConfigError(f"--{'keep' if keep else 'write'} is for containers; add --in compose")
    need("torch", "pyarrow")
    from rich.console import Console

    from netsim.containers.temporary_engine import found_or_started
    from netsim.emulation.campaign import emulate_all, tasks_for, write_network

    tasks = tasks_for(scenario, world, seeds, settings, runs_here=write is None)
    if write is not None:
        write_network(tasks[0], write)
        click.echo(f"wrote {write / 'compose.yaml'}; its first lines explain how to start it")
    else:
        with found_or_started(click.echo, keeps=keep) if world == "compose" else nullcontext():
            emulate_all(tasks, world, out, Console(), keeps=keep)
