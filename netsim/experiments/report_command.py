"""Create an HTML report of one or more runs."""

from pathlib import Path

import click
from click.core import ParameterSource
from rich.console import Console

from netsim.experiments.report.curves import drawn_pools, named, pools_of, write_event_files
from netsim.experiments.report.graph_plots import graphs_left_out, write_animation
from netsim.experiments.report.page import read_runs, write_report
from netsim.experiments.report.paper import write_paper
from netsim.experiments.report.style import COLUMN, parse_style
from netsim.experiments.running import print_line
from peer.cli.job.report import is_comparison, write_jobs_report
from peer.cli.swarm.versions import write_version_report
from peer.cli.terminal import PEER_FILE
from peer.errors import need
from peer.quoting import escape_unprintable
from peer.system.imports import long_lived_objects


@click.command()
@click.argument("runs", nargs=-1, metavar="[RUN]...", type=click.Path(path_type=Path))
@click.option(
    "-o",
    "--out",
    default="report.html",
    show_default=True,
    type=click.Path(path_type=Path, dir_okay=False),
    help="The page.",
)
@click.option(
    "--png", "png_folder", type=click.Path(path_type=Path, file_okay=False), help="Folder for the plots as PNG files."
)
@click.option(
    "--group-by",
    default="",
    metavar="KEY",
    help="Average over all runs with the same value of this scenario key, e.g. topology.family.name.",
)
@click.option("--mean-over", default="", metavar="KEY", help="For jobs: average each search over this key of --over.")
@click.option(
    "--panels",
    default="",
    metavar="KEY",
    help="Draw a panel for each value of this scenario key, or `none` for one panel. Default: methods are curves, and "
    "other differences are panels.",
)
@click.option(
    "--name",
    "names",
    multiple=True,
    help="Name of a curve, in the order of the sweep; repeat it for each. Numbers and grids are sorted instead. "
    "Further names are those of panels.",
)
@click.option(
    "--paper",
    "paper_folder",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for a paper's material: figures as PDF and SVG without titles, and tables as LaTeX and CSV with "
    "paired tests against the first curve.",
)
@click.option("--style", default=COLUMN, show_default=True, help="Width, font and size for --paper, each optional.")
@click.option(
    "--tensorboard",
    "event_folder",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for the curves as event files, which TensorBoard and Weights & Biases read.",
)
@click.option(
    "--animation",
    type=click.Path(path_type=Path, dir_okay=False),
    help="A .gif or .mp4 file that shows the graph of the first run over time. MP4 needs ffmpeg.",
)
@click.option(
    "--version", type=click.IntRange(min=1), metavar="N", help="For a device: version N, not the current one."
)
@click.option("--open", "opens", is_flag=True, help="Open the page when it is written.")
def report(
    runs: tuple[Path, ...],
    out: Path,
    png_folder: Path | None,
    group_by: str,
    mean_over: str,
    panels: str,
    names: tuple[str, ...],
    paper_folder: Path | None,
    style: str,
    event_folder: Path | None,
    animation: Path | None,
    version: int | None,
    opens: bool,
) -> None:
    """Create an HTML report of a device's model, or of simulations. The page needs no network and no other file.

    For the folder of a device, the page describes a version of its swarm's model. The daemon need not be running.
    Within that folder, RUN may be left out.

    For a site of jobs, or for several folders in DIR/jobs, the page compares the jobs in one figure.

    Other folders are those that `sim`, `sweep` or `emulate` wrote, or folders of such folders. One run is shown in
    detail. Several are compared: the seeds of a scenario are one curve with a confidence band.
    """
    if not runs and not Path(PEER_FILE).is_file():
        raise click.UsageError(f"this folder has no {PEER_FILE}; name the folder of a device or of a simulation")
    runs = runs or (Path(),)
    if mean_over and not is_comparison(runs):
        raise click.UsageError("--mean-over is only for a site of jobs, or for several of its jobs")
    if any((run / PEER_FILE).is_file() for run in runs) or is_comparison(runs):
        _report_devices(runs, version, out, mean_over, opens=opens)
        return
    if version is not None:
        raise click.UsageError(f"{runs[0]}: has no {PEER_FILE}; --version needs the folder of a device")
    need("pyarrow", "matplotlib")
    look = parse_style(style)
    console = Console()
    with console.status("drawing"), long_lived_objects():
        if animation is not None:
            write_animation(read_runs(runs)[0], animation)
        pictures = write_report(runs, out, png_folder=png_folder, group_by=group_by, names=names, panels=panels)
        pools = pools_of(read_runs(runs), group_by, panels) if names or paper_folder is not None else []
        if paper_folder is not None:
            drawn = drawn_pools(read_runs(runs), names, group_by, panels)
            paper = write_paper(named(pools, names), paper_folder, look, drawn)
        if event_folder is not None:
            write_event_files(read_runs(runs), event_folder)
    for pool, renamed in zip(pools, named(pools, names), strict=True) if names else ():
        click.echo(escape_unprintable(f"{renamed.label}: {pool.label}"), err=True)
    for line in graphs_left_out(pools) if paper_folder is not None else ():
        print_line(console, line)
    print_line(console, f"Report: {out}")
    if pictures:
        print_line(console, f"Plots:  {png_folder} ({len(pictures)} files)")
    if paper_folder is not None:
        print_line(console, f"Paper:  {paper_folder} ({len(paper)} files)")
    if event_folder is not None:
        print_line(console, f"Curves: tensorboard --logdir {event_folder}")
    if animation is not None:
        print_line(console, f"Graph:  {animation}")
    if opens:
        click.launch(str(out))


def _report_devices(folders: tuple[Path, ...], number: int | None, out: Path, mean_over: str, *, opens: bool) -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        is_given = context.get_parameter_source(parameter.name or "") is ParameterSource.COMMANDLINE
        if is_given and parameter.name not in ("runs", "out", "version", "mean_over", "opens"):
            raise click.UsageError(f"{parameter.opts[0]} is only for folders of simulations")
    if is_comparison(folders):
        num_jobs = write_jobs_report(folders, number, out, mean_over)
        click.echo(f"Report of {num_jobs} job{'s' * (num_jobs > 1)}: {out}")
    elif len(folders) > 1:
        raise click.UsageError("the report of a version takes the folder of one device; only jobs can be compared")
    else:
        number = write_version_report(folders[0], number, out)
        click.echo(f"Report of version {number}: {out}" if number else f"Report of the provisional version: {out}")
    if opens:
        click.launch(str(out))
