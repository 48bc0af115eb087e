"""Create an HTML report of one or more runs."""

from __future__ import annotations

from pathlib import Path

import click
from rich.console import Console

from netsim.experiments.report.curves import named, pools_of, write_event_files
from netsim.experiments.report.graph_plots import write_animation
from netsim.experiments.report.page import read_runs, write_report
from netsim.experiments.report.paper import write_paper
from netsim.experiments.report.style import COLUMN, parse_style
from netsim.experiments.running import print_line
from peer.errors import need
from peer.imports import long_lived_objects


@click.command()
@click.argument("runs", nargs=-1, required=True, metavar="RUN...", type=click.Path(path_type=Path))
@click.option(
    "--out", default="report.html", show_default=True, type=click.Path(path_type=Path, dir_okay=False), help="The page."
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
    help="Name of a curve, in the order of the report; repeat it for each of them. Further names are those of panels.",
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
@click.option("--open", "opens", is_flag=True, help="Open the page when it is written.")
def report(
    runs: tuple[Path, ...],
    out: Path,
    png_folder: Path | None,
    group_by: str,
    panels: str,
    names: tuple[str, ...],
    paper_folder: Path | None,
    style: str,
    event_folder: Path | None,
    animation: Path | None,
    opens: bool,
) -> None:
    """Create an HTML report of RUN...: folders that `sim`, `sweep` or `emulate` wrote, or folders of such folders.

    One run is shown in detail. Several are compared: the seeds of a scenario are one curve with a confidence band. The
    page needs no network and no other file.
    """
    need("pyarrow", "matplotlib")
    look = parse_style(style)
    console = Console()
    with console.status("drawing"), long_lived_objects():
        if animation is not None:
            write_animation(read_runs(runs)[0], animation)
        pictures = write_report(runs, out, png_folder=png_folder, group_by=group_by, names=names, panels=panels)
        if paper_folder is not None:
            paper = write_paper(named(pools_of(read_runs(runs), group_by, panels), names), paper_folder, look)
        if event_folder is not None:
            write_event_files(read_runs(runs), event_folder)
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
