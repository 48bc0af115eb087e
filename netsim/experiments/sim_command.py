"""Run a scenario in virtual time: thousands of peers on this machine."""

import hashlib
from pathlib import Path

import click

from netsim.experiments.workers import command_imports
from peer.cli.scripts import ArgumentsWithScript
from peer.errors import ConfigError
from peer.quoting import escape_unprintable
from peer.system.atomic import as_write_errors

with command_imports():
    from netsim.experiments.campaign import about_of, file_name, load_scenario, run_specs, scenario_names, scenario_text
    from netsim.experiments.running import common_options, parse_setting, parse_shard, run_and_report
    from netsim.scenario.checks import NO_SCRIPTS


class _WithoutScript(ArgumentsWithScript):
    """Accepts a script only to say why it cannot run, so the help does not offer one."""

    collect_usage_pieces = click.Command.collect_usage_pieces


@click.command(cls=_WithoutScript)
@click.argument("scenario", required=False)
@click.option("--list", "wants_list", is_flag=True, help="List the bundled scenarios.")
@click.option("--show", is_flag=True, help="Print the scenario file instead of running it.")
@click.option("--seed", "seeds", multiple=True, type=click.IntRange(0, 2**53), help="Only this seed; may be repeated.")
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="Override a setting of the scenario.")
@click.option("--fail", multiple=True, metavar="NAME", help="With a device: a member that fails; may be repeated.")
@click.option(
    "--at-round", default=1, show_default=True, type=click.IntRange(1, 2**31), help="The round of that failure."
)
@click.option(
    "--data",
    multiple=True,
    metavar="NAME=FILE",
    help="With a device: a member's data, or a folder of files with the members' names.",
)
@common_options
def sim(
    scenario: str | None,
    wants_list: bool,
    show: bool,
    seeds: tuple[int, ...],
    settings: tuple[str, ...],
    fail: tuple[str, ...],
    at_round: int,
    data: tuple[str, ...],
    opens: bool | None,
    out: Path,
    workers: int,
    threads: int,
    dask: str,
    shard: str,
    report: bool,
    script: tuple[str, ...],
) -> None:
    """Run SCENARIO in virtual time: a file, the name of a bundled scenario (`--list`), or a device's folder.

    Each seed is a run, and leaves a folder named by scenario, hash and seed. A run whose folder exists is skipped.
    `murmuration sim demo` shows a hundred peers that lose their hubs. `murmuration sim cleveland --fail zurich`
    simulates the swarm of the device cleveland, with and without its member zurich.
    """
    if script:
        raise ConfigError(NO_SCRIPTS)
    if wants_list:
        for name in scenario_names():
            click.echo(f"{name:<24} {about_of(name)}")
        return
    if scenario is None:
        raise ConfigError("name a scenario; `murmuration sim --list` shows the bundled ones")
    if fail or data or (Path(scenario, "peer.toml").is_file() and scenario not in scenario_names()):
        from netsim.experiments.own_swarm import OwnSwarm

        swarm = OwnSwarm(Path(scenario), data)
        text = swarm.scenario(fail, at_round)
        if show:
            click.echo(text, nl=False)
            return
        scenario = _saved(text, swarm.name, out)
        click.echo(escape_unprintable(f"{load_scenario(scenario).about} Scenario: {scenario}"))
    if show:
        click.echo(scenario_text(scenario), nl=False)
        return
    changed = {key: (value,) for key, value in map(parse_setting, settings)}
    read = load_scenario(scenario, seeds, changed)
    tasks = run_specs(read, changed, scenario, shard=parse_shard(shard))
    page = out / f"{file_name(read.name)}.html"
    run_and_report(tasks, out, page if report else None, workers=workers, threads=threads, dask=dask, opens=opens)


def _saved(text: str, name: str, out: Path) -> str:
    """Write a scenario beside its runs, whose commands name it. Return its path."""
    path = out / f"{file_name(name)}.{hashlib.sha256(text.encode()).hexdigest()[:6]}.toml"
    with as_write_errors(path):
        out.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    return str(path)
