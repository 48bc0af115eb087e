"""`python -m benchmarks.findings`: run the experiments and write their tables and plots."""

import sys
from pathlib import Path

import click
from rich.console import Console

from benchmarks.findings.disasters import DISASTER, MATCHED, PARTITION, disaster_on_mnist, thousand_peers
from benchmarks.findings.experiment import Experiment, write
from benchmarks.findings.graphs_and_peers import BYZANTINE, STRAGGLERS, TOPOLOGIES
from benchmarks.findings.named_methods import DADAO, DFEDSAM, SINGLE_MERGE, VARIANCE
from benchmarks.findings.sampling import EPIDEMIC, MODEST_CRASH, epidemic_on_cifar, traffic_experiment
from netsim.experiments.running import run_with_progress
from peer.errors import ConfigError, MurmurationError


def experiments(*, mnist: str = "", cifar: str = "") -> tuple[Experiment, ...]:
    """Return all experiments. `mnist` and `cifar` are the paths of these data sets, or empty."""
    return (
        DFEDSAM,
        VARIANCE,
        DADAO,
        SINGLE_MERGE,
        DISASTER,
        MATCHED,
        disaster_on_mnist(mnist),
        MODEST_CRASH,
        thousand_peers(mnist),
        traffic_experiment(mnist),
        TOPOLOGIES,
        EPIDEMIC,
        epidemic_on_cifar(cifar),
        PARTITION,
        STRAGGLERS,
        BYZANTINE,
    )


@click.command()
@click.option("--out", default="runs", show_default=True, type=click.Path(path_type=Path, file_okay=False))
@click.option("--workers", default=0, type=click.IntRange(0, 4096), help="Processes; 0: one per core.")
@click.option("--only", multiple=True, metavar="NAME", help="Only this experiment; may be repeated.")
@click.option("--quick", is_flag=True, help="The first two seeds of each row only.")
@click.option("--mnist", default="", metavar="PATH", help="Folder with the files of MNIST.")
@click.option("--cifar", default="", metavar="PATH", help="Folder or archive with the files of CIFAR-10.")
@click.option(
    "--docs",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for the tables and plots. Default: OUT.",
)
def findings(
    out: Path, workers: int, only: tuple[str, ...], quick: bool, mnist: str, cifar: str, docs: Path | None
) -> None:
    """Run the experiments that validate the simulator, and write their tables and plots. Runs in OUT are reused."""
    console = Console(highlight=False, markup=False, soft_wrap=True)
    for experiment in _chosen(only, experiments(mnist=mnist, cifar=cifar)):
        if experiment.needs:
            console.print(f"{experiment.name} is skipped, because {experiment.needs}")
            continue
        tasks = {task.folder: task for task in experiment.tasks(quick=quick)}
        run_with_progress(list(tasks.values()), out, workers=workers, threads=1, dask="", console=Console())
        path = write(experiment, experiment.read(out, quick=quick), docs or out)
        console.print(f"Page: {path}")


def _chosen(only: tuple[str, ...], offered: tuple[Experiment, ...]) -> list[Experiment]:
    known = {experiment.name: experiment for experiment in offered}
    for name in only:
        if name not in known:
            raise ConfigError(f"--only {name!r}: no such experiment; known: {', '.join(known)}")
    return [experiment for name, experiment in known.items() if not only or name in only]


if __name__ == "__main__":
    try:
        findings()
    except MurmurationError as error:
        sys.exit(f"findings: {error}")
