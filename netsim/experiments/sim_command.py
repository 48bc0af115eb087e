"""Run a scenario in virtual time: thousands of peers on this machine."""

from __future__ import annotations

from pathlib import Path

import click

from netsim.experiments.workers import command_imports
from peer.errors import ConfigError

with command_imports():
    from netsim.experiments.campaign import file_name, load_scenario, run_specs, scenario_names, scenario_text
    from netsim.experiments.running import common_options, parse_setting, parse_shard, run_and_report


@click.command()
@click.argument("scenario", required=False)
@click.option("--list", "wants_list", is_flag=True, help="List the bundled scenarios.")
@click.option("--show", is_flag=True, help="Print the scenario file instead of running it.")
@click.option("--seed", "seeds", multiple=True, type=click.IntRange(0, 2**53), help="Only this seed; may be repeated.")
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="Override a setting of the scenario.")
@common_options
def sim(
    scenario: str | None,
    wants_list: bool,
    show: bool,
    seeds: tuple[int, ...],
    settings: tuple[str, ...],
    opens: bool | None,
    out: Path,
    workers: int,
    threads: int,
    dask: str,
    shard: str,
    report: bool,
) -> None:
    """Run SCENARIO in virtual time: a file, or the name of a bundled scenario (`--list`).

    Each seed is a run, and leaves a folder named by scenario, hash and seed. A run whose folder exists is skipped.
    `murmuration sim demo` shows a hundred peers that lose their hubs.
    """
    if wants_list:
        for name in scenario_names():
            click.echo(f"{name:<24} {' '.join(load_scenario(name).about.split())}")
        return
    if scenario is None:
        raise ConfigError("name a scenario; `murmuration sim --list` shows the bundled ones")
    if show:
        click.echo(scenario_text(scenario), nl=False)
        return
    read = load_scenario(scenario, seeds)
    changed = {key: (value,) for key, value in map(parse_setting, settings)}
    tasks = run_specs(read, changed, scenario, shard=parse_shard(shard))
    page = out / f"{file_name(read.name)}.html"
    run_and_report(tasks, out, page if report else None, workers=workers, threads=threads, dask=dask, opens=opens)
