"""Run a scenario over a grid of settings: any key, all combinations, all seeds."""

from pathlib import Path

import click

from netsim.experiments.workers import command_imports
from peer.errors import ConfigError

with command_imports():
    from netsim.experiments.campaign import file_name, load_scenario, run_specs, with_twins
    from netsim.experiments.running import common_options, parse_setting, parse_shard, run_and_report
    from netsim.experiments.tuning import Tuning


@click.command()
@click.argument("scenario")
@click.option(
    "--over",
    "axes",
    multiple=True,
    metavar="KEY=[V1, V2, ...]",
    help="A key of the scenario and its values, as TOML; may be repeated for a grid.",
)
@click.option("--seed", "seeds", multiple=True, type=click.IntRange(0, 2**53), help="Only this seed; may be repeated.")
@click.option(
    "--set", "settings", multiple=True, metavar="KEY=VALUE", help="Override a setting of the scenario in all runs."
)
@click.option("--dry-run", is_flag=True, help="List the runs without starting them.")
@common_options
def sweep(
    scenario: str,
    axes: tuple[str, ...],
    seeds: tuple[int, ...],
    settings: tuple[str, ...],
    dry_run: bool,
    out: Path,
    workers: int,
    threads: int,
    dask: str,
    shard: str,
    report: bool,
    opens: bool | None,
) -> None:
    """Run SCENARIO with all combinations of the values given by --over, for each variant and seed.

    After an interrupt, the same command resumes where it stopped. `--shard 3/8` does the third eighth of the runs, for
    array jobs that share a file system.
    """
    grid = {key: (value,) for key, value in map(parse_setting, settings)}
    for axis in axes:
        key, values = parse_setting(axis)
        if not isinstance(values, list) or not values:
            raise ConfigError(f"--over {axis!r}: write a list of values, e.g. links.loss=[0.0, 0.1]")
        grid[key] = tuple(values)
    read = load_scenario(scenario, seeds, grid)
    if not axes and not read.variants:
        raise click.UsageError("Missing option '--over'.")
    tasks = run_specs(read, grid, scenario, shard=parse_shard(shard))
    if dry_run:
        tuning = Tuning(tasks, out)
        for task in (*tuning.runs, *with_twins([task for task in tasks if not task.scenario.tuned], out)):
            state = "done" if (out / task.folder).exists() else "to do"
            click.echo(f"{task.folder}  {state}  {task.title}")
            for line in task.same_lines:
                click.echo(f"{task.folder}  same   {line}")
        if num_tuned := sum(task.scenario.tuned for task in tasks):
            click.echo(f"{num_tuned} further runs follow with the tuned rates, which decide their folders.")
        return
    page = out / f"{file_name(read.name)}-sweep.html"
    run_and_report(tasks, out, page if report else None, workers=workers, threads=threads, dask=dask, opens=opens)
