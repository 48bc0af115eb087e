"""Run a scenario with real daemons, in real time."""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import click
from rich.console import Console

from netsim.containers import engine
from netsim.containers.temporary_engine import found_or_started
from netsim.emulation import remedies
from netsim.namespaces import rootless, spaces
from peer.cli.scripts import ArgumentsWithScript
from peer.errors import ConfigError, need

WRITTEN = "wrote {}; its first lines explain how to start it"
WORLDS = ("processes", "namespaces", "compose")
ARGUMENTS = "emulate.arguments"


class _Emulate(ArgumentsWithScript):
    """Keeps its arguments, because it may run again in a user namespace."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[ARGUMENTS] = tuple(args)
        return super().parse_args(ctx, args)


@click.command(cls=_Emulate)
@click.argument("scenario")
@click.option(
    "--in",
    "world",
    type=click.Choice(WORLDS),
    help="processes: on loopback. namespaces: a network for each daemon, with the scenario's latencies, losses and "
    "partitions; needs Linux, and root or user namespaces. compose: the same in containers; needs Docker, and as root "
    "starts an engine if none runs. Default: processes, or namespaces if a script's scenario needs them.",
)
@click.option("--sites", default="", metavar="A,B,...", help="The values of {site} for a script; default: 0,1,2.")
@click.option("--seed", "seeds", multiple=True, type=click.IntRange(0, 2**53), help="Only this seed; may be repeated.")
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="Override a setting of the scenario.")
@click.option(
    "--out",
    default="runs",
    show_default=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="Output folder.",
)
@click.option("--keep", is_flag=True, help="With `--in compose`: leave the containers running, and run no twin.")
@click.option(
    "--write",
    metavar="FOLDER",
    type=click.Path(path_type=Path, file_okay=False),
    help="With `--in compose`: run nothing, and write a compose project for the first seed.",
)
def emulate(
    scenario: str,
    world: str | None,
    sites: str,
    seeds: tuple[int, ...],
    settings: tuple[str, ...],
    out: Path,
    keep: bool,
    write: Path | None,
    script: tuple[str, ...],
) -> None:
    """Run SCENARIO with real daemons. As for `sim`, it is a file or the name of a bundled scenario.

    The scenario runs in real time. Without a script, each seed leaves a folder that `murmuration report` can compare
    with those of `sim`. A disturbed run is followed by its undisturbed twin, unless `--set twins=false`. Ctrl-C
    ends a run early and keeps the results so far.

    With a command after --, each site trains with that script, and {site} becomes its name. The scenario `disasters`
    tries a kill, a stopped site, a cut-off site, two halves, a late site and a slow line:

      murmuration emulate disasters --sites north,south -- python train.py {site}

    A table and a report compare each export with that of the undisturbed run. --set variant=halves chooses one fault.
    The exit code is 1 if a script fails.
    """
    if (keep or write) and world != "compose":
        raise ConfigError(f"--{'keep' if keep else 'write'} is for containers; add --in compose")
    if sites and not script:
        raise click.UsageError("--sites needs a script, such as: -- python train.py {site}")
    if keep and script:
        raise click.UsageError("a script's containers end with its run; leave out --keep, or use --write")
    need("torch", "pyarrow")
    if script:
        _rehearse(scenario, script, world, sites, seeds, settings, out, write)
    else:
        _emulate(scenario, world or "processes", seeds, settings, out, write, keeps=keep)


def _emulate(
    source: str,
    world: str,
    seeds: Sequence[int],
    settings: Sequence[str],
    out: Path,
    write: Path | None,
    *,
    keeps: bool,
) -> None:
    if write is None:
        _prepare(world, remedies.as_simulation(source, seeds, settings))
    from netsim.emulation.campaign import emulate_all, tasks_for, write_network

    tasks = tasks_for(source, world, seeds, settings, runs_here=write is None)
    if write is not None:
        write_network(tasks[0], write)
        click.echo(WRITTEN.format(write / "compose.yaml"))
        return
    with _engine(world, keeps=keeps):
        emulate_all(tasks, world, out, Console(), keeps=keeps)


def _rehearse(
    source: str,
    script: Sequence[str],
    world: str | None,
    sites: str,
    seeds: Sequence[int],
    settings: Sequence[str],
    out: Path,
    write: Path | None,
) -> None:
    from netsim.emulation.rehearsal.campaign import check_runs, needs_lines, rehearse_all, usual_world, write_sites
    from netsim.emulation.rehearsal.plans import plan_runs

    plans = plan_runs(source, script, sites, seeds, settings)
    world = world or usual_world(plans)
    if write is None and needs_lines(plans):
        _prepare(world, remedies.as_processes("disasters", plans[0].sites, seeds, ["variant=kill"], script))
    elif write is None:
        _prepare(world, remedies.as_processes(source, plans[0].sites, seeds, settings, script))
    check_runs(plans, source, world, runs_here=write is None)
    if write is not None:
        write_sites(plans[-1], write)
        click.echo(WRITTEN.format(write / "compose.yaml"))
        return
    with _engine(world):
        rehearse_all(plans, world, out, Console())


def _prepare(world: str, instead: str) -> None:
    """Run this command again in a user namespace, if it needs one.

    Raises `ConfigError` if this machine cannot have the backend. `instead` names a command that needs none.
    """
    if world == "processes":
        return
    arguments = click.get_current_context().meta[ARGUMENTS]
    if world == "namespaces" and rootless.is_needed():
        if reason := rootless.why_not():
            raise ConfigError(f"--in namespaces: {reason}\n{remedies.with_rights(arguments)}\n{instead}")
        rootless.run_again([sys.executable, "-P", "-m", "peer.cli.main", "emulate", *arguments])
    reason = spaces.why_not() if world == "namespaces" else engine.why_not()
    if reason:
        raise ConfigError(f"--in {world}: {reason}\n{instead}")


def _engine(world: str, *, keeps: bool = False) -> AbstractContextManager[None]:
    return found_or_started(click.echo, keeps=keeps) if world == "compose" else nullcontext()
