"""Run simulations for `sim`, `sweep` and `murmuration.simulate`: progress, options, and the `Runs` result."""

import contextlib
import importlib.util
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from functools import partial
from itertools import repeat
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any, NamedTuple, overload

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from netsim.experiments.campaign import (
    POLL_S,
    RunResult,
    RunSpec,
    Shard,
    load_scenario,
    other_release,
    remove_parts,
    run_campaign,
    run_specs,
    with_twins,
)
from netsim.experiments.cores import usable_cores
from netsim.experiments.report.conclusion import conclusion, unequal_waits
from netsim.experiments.report.curves import (
    MeanEstimate,
    Pool,
    differing,
    drawn_pools,
    flat,
    named,
    pools_of,
    shown_value,
    write_event_files,
)
from netsim.experiments.report.fairness import methods_column, unequal_training
from netsim.experiments.report.figure import USUAL, figure_of, final_value, why_no_figure, with_figure
from netsim.experiments.report.losses import FIGURES, loss_tables, missing_twins
from netsim.experiments.report.page import read_runs, write_report
from netsim.experiments.report.paper import result_rows, write_paper
from netsim.experiments.report.plots import pool_plots
from netsim.experiments.report.style import (
    COLUMN,
    PAGE,
    PlotStyle,
    parse_style,
    pdf,
    png,
    svg,
    using_style,
)
from netsim.experiments.tuning import Tuning
from netsim.experiments.workers import end_workers, environment, local_workers
from netsim.results import influence
from netsim.results.histories import metric_rows
from netsim.results.remarks import remarks
from netsim.results.run_folder import Run, read_record, read_run
from netsim.scenario.summary import describe_variant
from netsim.virtual.native.plans import why_none
from peer.cli.formatting import bytes_, plain_table, print_wide, ratio, seconds
from peer.cli.status import has_desktop
from peer.errors import ConfigError, MurmurationError, need
from peer.quoting import escape_unprintable, excerpt
from peer.release import VERSION
from peer.system.imports import long_lived_objects
from topology.nesting import TooDeepError, parse_toml

if TYPE_CHECKING:
    from matplotlib.figure import Figure


Runner = Callable[[Sequence[RunSpec]], list[RunResult]]


class RunFailedError(MurmurationError):
    """Some runs failed. Each failure has been printed."""


def run_with_progress(
    tasks: Sequence[RunSpec],
    out: Path,
    *,
    workers: int,
    threads: int,
    dask: str,
    console: Console,
    is_command: bool = True,
) -> list[RunResult]:
    """Run the tasks with progress bars, and print a line for each finished run.

    Raises `ConfigError` if all failures are faults of the scenario, and `RunFailedError` for other failures.
    """
    num_missing = sum(not (out / task.folder).exists() for task in tasks)
    workers = min(workers or max(1, usable_cores() // threads), max(1, num_missing))
    if not dask and (why := why_none()):  # this compiles the C code once, before the workers start
        console.print(f"Simulations are slower here than they could be: {why}", highlight=False, soft_wrap=True)
    for line in dict.fromkeys(describe_variant(task.scenario) for task in tasks if task.is_variant):
        print_line(console, escape_unprintable(line))
    pool = _executor(workers, dask, is_command=is_command)
    with _without_working_folder(), pool as executor, _Bars(tasks, console) as bars:
        try:
            results = run_campaign(
                tasks,
                out,
                executor,
                threads=threads,
                is_cluster=bool(dask),
                on_result=bars.ended,
                on_progress=bars.moved,
            )
        except BaseException:
            end_workers(executor)
            remove_parts(tasks, out)
            raise
    failures = [result.failure for result in results if result.failure is not None]
    if failures and all(failure.is_refusal for failure in failures):
        raise ConfigError(failures[0].error)
    if failures:
        raise RunFailedError(f"{len(failures)} of {len(results)} runs failed; the first: {failures[0].error}")
    _warn_of_waits(results, console)
    return results


def _warn_of_waits(results: Sequence[RunResult], console: Console) -> None:
    folders = [result.folder for result in results if result.task.is_variant]
    if len(folders) > 1:
        with contextlib.suppress(ConfigError):  # the report names the fault
            for line in unequal_waits(pools_of(read_runs(folders))):
                print_line(console, escape_unprintable(line))


def tuned(tasks: Sequence[RunSpec], out: Path, run: Runner, console: Console) -> Sequence[RunSpec]:
    """Return the tasks with their tuned rates, after `run` has done the runs that choose them."""
    tuning = Tuning(tasks, out)
    if not tuning.runs:
        return tasks
    run(tuning.runs)
    return tuning.tuned_tasks(lambda line: print_line(console, escape_unprintable(line)))


def run_study(tasks: Sequence[RunSpec], out: Path, run: Runner, console: Console) -> list[RunResult]:
    """Tune the tasks, and `run` them with their twins. Return only their own results."""
    return run(with_twins(tuned(tasks, out, run, console), out))[: len(tasks)]


def run_and_report(
    tasks: Sequence[RunSpec], out: Path, page: Path | None, *, workers: int, threads: int, dask: str, opens: bool | None
) -> None:
    """Run the tasks of a command. If `page` is given, print their results and write their report there.

    `opens` shows the report in a browser. None means that a terminal with a desktop does.
    """
    need_packages(tasks, dask, report=page is not None)
    console = Console()
    run = partial(run_with_progress, out=out, workers=workers, threads=threads, dask=dask, console=console)
    results = run_study(tasks, out, run, console)
    if page is None or not results:
        for result in results:
            print_line(console, f"{result.task.title}: {final_figure(result.folder)}")
        return
    folders = [result.folder for result in results]
    replaces_report = page.exists()
    with long_lived_objects():  # matplotlib, and the figures
        figure = tasks[0].scenario.figure  # runs that were there may have another one
        _print_results(with_figure(read_runs(folders), figure))
        write_report(folders, page, figure=figure)
    if replaces_report and console.is_terminal:
        print_line(console, f"This report replaces the last one. For all runs: murmuration report {quote(str(out))}")
    print_line(console, f"Report: {page}")
    if console.is_terminal and has_desktop() if opens is None else opens:
        click.launch(str(page))


def final_figure(folder: Path) -> str:
    """Return the last measurement of a run in words."""
    try:
        last = read_run(folder).totals[-1]
    except ConfigError, IndexError:
        return "nothing was measured"
    if last.accuracy_mean is not None:
        return f"final accuracy {ratio(last.accuracy_mean)}"
    return "no model was measured at the end" if last.loss_mean is None else f"final loss {last.loss_mean:.4g}"


def _print_results(runs: Sequence[Run]) -> None:
    """Print the end of each scenario, averaged over its seeds, and the conclusion."""
    pools = pools_of(runs)
    if any(pool.variant for pool in pools):
        _print_variants(pools)
    elif len(pools) > 1:
        figures_shown = ("accuracy", "worst peer", "online", "components")
        rows = [
            (
                pool.label,
                ratio(_known(pool.final("accuracy_mean"))),
                ratio(_known(pool.final("accuracy_min"))),
                f"{pool.final('num_alive').mean:.0f}",
                f"{pool.final('num_components').mean:.0f}",
            )
            for pool in pools
        ]
        print_wide(plain_table(("at the end", *figures_shown), rows, right=figures_shown))
    print_losses(pools)
    for line in (*unequal_training(pools), conclusion(pools)):
        click.echo(escape_unprintable(line))
    if warning := why_no_figure(pools):
        click.echo(escape_unprintable(warning), err=True)
    if len(runs) == 1 and (weights := influence.summary(runs[0].record)):
        click.echo(escape_unprintable(weights))


def print_losses(pools: Sequence[Pool]) -> None:
    """Print the tables against the twins, if there are any."""
    tables = loss_tables(pools)
    for head, rows, _ in tables:
        click.echo()
        print_wide(plain_table(head, rows, right=head[1:]))
    if tables:
        click.echo(f"\n{tables[0].about}")
    for line in missing_twins(pools):
        click.echo(line)


def _print_variants(pools: Sequence[Pool]) -> None:
    """Print the result and the work of each variant."""
    has_versions = all(pool.runs[0].record.scenario["stop"].get("version") for pool in pools)
    result = "final model" if has_versions else "accuracy"
    figure = figure_of(pools)
    own = [] if figure.y == USUAL.y else [escape_unprintable(figure.y)]
    head = (result, "±", "worst peer", "rounds", "gradients", "sent", "time", "waiting", *own)
    rows = [
        (
            escape_unprintable(pool.label),
            ratio(_known(accuracy := pool.final("accuracy_mean"))),
            f"{100 * accuracy.half_width:.1f}" if accuracy.num_runs > 1 else "-",
            ratio(_known(pool.final("accuracy_min"))),
            f"{pool.final('round_median').mean:,.0f}",
            f"{pool.gradients.mean:,.0f}",
            bytes_(round(pool.final("bytes_sent").mean)),
            seconds(pool.final("at_s").mean),
            ratio(_known(pool.waiting)),
            *(f"{final_value(pool, figure):.2g}" for _ in own),
        )
        for pool in pools
    ]
    if methods := methods_column(pools):
        rows = [(*row, method) for row, method in zip(rows, methods, strict=True)]
    print_wide(plain_table(("at the end", *head, *["method"] * bool(methods)), rows, right=head))


def _known(estimate: MeanEstimate) -> float | None:
    return estimate.mean if estimate.num_runs else None


def print_line(console: Console, line: str) -> None:
    """Print a line unchanged: no markup, highlighting or wrapping."""
    console.print(line, highlight=False, markup=False, soft_wrap=True)


def need_packages(tasks: Sequence[RunSpec], dask: str, *, report: bool) -> None:
    """Raise `ConfigError` if a package for these runs or their report is missing here. Clusters are not checked."""
    here = ["torch", "pyarrow"] if dask in ("", "local") else []
    if here and any(task.scenario.task.name == "digits-mlp" for task in tasks):
        here.append("sklearn")
    need(*here, *(["distributed"] if dask else []), *(["pyarrow", "matplotlib"] if report else []))


class _Bars:
    """A context manager with one progress bar for all runs and one for each running run."""

    def __init__(self, tasks: Sequence[RunSpec], console: Console) -> None:
        self._tasks = tasks
        columns = TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
        self._progress = Progress(*columns, console=console, refresh_per_second=1 / POLL_S)
        self._all = self._progress.add_task("runs", total=len(tasks))
        self._each: dict[int, TaskID] = {}

    def __enter__(self) -> _Bars:
        self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    def ended(self, result: RunResult) -> None:
        """Print the result of a run."""
        what = escape(str(result.folder))
        if result.failure is not None:
            what = f"[red]failed[/]: {escape(result.failure.error)}"
        self._progress.console.print(
            f"{escape(result.task.title)}: {what}{_was_there(result)}",
            highlight=False,
            soft_wrap=True,
        )
        for remark in () if result.task.purpose else _remarks_on(result.folder):
            print_line(self._progress.console, f"{result.task.title}: {escape_unprintable(remark)}")
        for line in result.task.same_lines:
            print_line(self._progress.console, line)
        self._progress.advance(self._all)

    def moved(self, shares: Mapping[int, float]) -> None:
        """Show the progress of the running runs."""
        for place in set(self._each) - set(shares):
            self._progress.remove_task(self._each.pop(place))
        for place, share in shares.items():
            if place not in self._each:
                self._each[place] = self._progress.add_task(escape(self._tasks[place].title), total=100)
            self._progress.update(self._each[place], completed=int(100 * share))


def _remarks_on(folder: Path) -> list[str]:
    try:
        record = read_record(folder)
    except ConfigError:  # the report names the fault
        return []
    return [*remarks(record), *influence.warnings(record)]


def _was_there(result: RunResult) -> str:
    """Return the remark on a run that was not repeated. It names the release that made it, if that is another one."""
    if not result.was_there:
        return ""
    if release := escape(escape_unprintable(other_release(result.folder))):
        return f" (was there, from murmuration {release}; a new --out runs it with {VERSION})"
    return " (was there)"


def _without_working_folder() -> contextlib.AbstractContextManager[None]:
    """Keep the working folder off `sys.path` in new Python processes. A user's `random.py` would shadow Python's."""
    return environment({"PYTHONSAFEPATH": "1"})


def _executor(workers: int, dask: str, *, is_command: bool = True) -> contextlib.AbstractContextManager[Executor]:
    return _dask_executor(dask, workers) if dask else local_workers(workers, is_command=is_command)


@contextlib.contextmanager
def _dask_executor(address: str, workers: int) -> Iterator[Executor]:
    from distributed import Client, LocalCluster

    if address == "local":
        local = LocalCluster(n_workers=workers, threads_per_worker=1, dashboard_address=None)  # type: ignore[no-untyped-call]
        with local as cluster, Client(cluster) as client:  # type: ignore[no-untyped-call]
            yield client.get_executor()
        return
    with Client(address) as client:  # type: ignore[no-untyped-call]
        yield client.get_executor()


def parse_setting(text: str) -> tuple[str, Any]:
    """Split `key=value`, the value as TOML (a bare word counts as text). Raises `ConfigError`."""
    key, separator, value = text.partition("=")
    if not separator or not key.strip():
        raise ConfigError(f"--set {text!r}: write key=value, e.g. links.loss=0.1")
    return key.strip(), parse_value(value.strip())


def parse_value(text: str) -> Any:
    """Parse a TOML value. Return the text itself if it is not valid TOML."""
    try:
        return parse_toml(f"value = {text}")["value"]
    except TooDeepError as error:
        raise ConfigError(f"the value {excerpt(text)} {error}") from None
    except ValueError:
        return text


def parse_shard(text: str) -> Shard:
    """Read `i/n`, 1 <= i <= n. Raises `ConfigError`."""
    number, _, of = text.partition("/")
    if not (number.isdecimal() and of.isdecimal() and 1 <= int(number) <= int(of)):
        raise ConfigError(f"--shard {text!r}: write i/n with 1 <= i <= n, e.g. 3/8")
    return Shard(int(number), int(of))


def common_options(command: Any) -> Any:
    """Add the options that `sim` and `sweep` share."""
    folder = click.Path(path_type=Path, file_okay=False)
    threads = "Threads that train within one run; results do not depend on it."
    options = [
        click.option("--out", default="runs", show_default=True, type=folder, help="Output folder."),
        click.option(
            "--workers",
            default=0,
            type=click.IntRange(0, 4096),
            help="Processes; 0: as many as the allowed cores can run.",
        ),
        click.option("--threads", default=1, show_default=True, type=click.IntRange(1, 256), help=threads),
        click.option("--dask", default="", metavar="ADDRESS", help="Run on a Dask cluster; `local` starts one here."),
        click.option("--shard", default="1/1", metavar="I/N", help="Do only part I of N: for array jobs."),
        click.option("--report/--no-report", default=True, help="Print tables and write a report at the end."),
        click.option("--open/--no-open", "opens", default=None, help="Open the report; the default on a desktop."),
    ]
    for option in reversed(options):
        command = option(command)
    return command


FORMATS = {"pdf": pdf, "svg": svg, "png": png}


class Picture(NamedTuple):
    """A plot. Notebooks display it, `figure` is the matplotlib figure, and `save` writes a file."""

    figure: "Figure"
    look: PlotStyle

    def save(self, path: str | Path) -> None:
        """Write it as PDF, SVG or PNG, according to the file extension."""
        path = Path(path)
        kind = path.suffix.lower().removeprefix(".")
        if kind not in FORMATS:
            raise ConfigError(f"{path}: end its name in .{', .'.join(FORMATS)}")
        with using_style(self.look):
            path.write_bytes(FORMATS[kind](self.figure))

    def _repr_png_(self) -> bytes:
        with using_style(self.look):
            return png(self.figure)


class Runs(Sequence[Run]):
    """The results of several runs.

    Tables are pandas data frames, or pyarrow tables with the same columns if pandas is not installed. Each row begins
    with the run's folder, its seed, and the settings that differ between the runs.
    """

    def __init__(self, runs: Sequence[Run]) -> None:
        self._runs = tuple(runs)

    @overload
    def __getitem__(self, place: int) -> Run: ...
    @overload
    def __getitem__(self, place: slice) -> Runs: ...
    def __getitem__(self, place: int | slice) -> Run | Runs:
        return Runs(self._runs[place]) if isinstance(place, slice) else self._runs[place]

    def __len__(self) -> int:
        return len(self._runs)

    def __repr__(self) -> str:
        return f"<{len(self)} runs: {'; '.join(pool.label for pool in self._pools())}>" if self._runs else "<no runs>"

    def by_time(self) -> Runs:
        """Return the runs for an axis of time or bytes: each row has only the models that existed at its time."""
        return Runs([run.by_time() for run in self._runs])

    def totals(self) -> Any:
        """Return a row for each measurement of the whole swarm. docs/reference/results.md explains the columns."""
        return self._frame([run.totals for run in self._runs])

    def final(self) -> Any:
        """Return the last row of the totals of each run."""
        return self._frame([run.totals[-1:] for run in self._runs])

    def losses(self) -> Any:
        """Return a row for each run, with its figures against its twin. They are NaN for a run without a twin."""
        import pyarrow as pa

        margin, unknown = figure_of(self._pools()).margin, dict.fromkeys(FIGURES, math.nan)
        figures = (run.comparison.figures(margin) if run.comparison else unknown for run in self._runs)
        rows = [known | of_run for known, of_run in zip(self._identifiers(), figures, strict=True)]
        return _as_frame(pa.Table.from_pylist(rows))

    def summary(self) -> Any:
        """Return the table `results.csv`: a row for each scenario, with means and intervals over its seeds."""
        import pyarrow as pa

        return _as_frame(pa.Table.from_pylist(result_rows(self._pools())))

    def peers(self) -> Any:
        """Return a row for each measurement and measured peer, with the peer's name and class."""
        import pyarrow as pa

        tables = []
        for run, identifiers in zip(self._runs, self._identifiers(), strict=True):
            table, known = run.peers(), run.record.peers
            numbers = table["peer"].to_pylist()
            columns = {
                name: pa.array(repeat(value, len(table)), size=len(table)) for name, value in identifiers.items()
            }
            columns |= {name: pa.array([getattr(known[n], name) for n in numbers]) for name in ("id", "group")}
            tables.append(pa.table(columns | {name: table[name] for name in table.column_names}))
        return _as_frame(pa.concat_tables(tables, promote_options="permissive"))

    def metrics(self) -> Any:
        """Return a row for each measurement, measured peer and metric of `measure.metrics`."""
        import pyarrow as pa

        pairs = zip(self._identifiers(), self._runs, strict=True)
        return _as_frame(pa.Table.from_pylist([known | row for known, run in pairs for row in metric_rows(run)]))

    def plot(self, what: str = "accuracy-time", *, names: Sequence[str] = (), style: str = "") -> Picture:
        """Return the report's plot with the name `what`. It has a curve for each scenario, averaged over its seeds.

        `names` label the curves. `style` sets width, font and font size, e.g. "88 mm, 8 pt". The default suits a
        screen.
        """
        look = parse_style(style) if style else PAGE._replace(has_title=False)
        with using_style(look):
            pools = drawn_pools(self._runs, names)
            found = pool_plots(pools, only=what)
            if not found:
                known = ", ".join(plot.name for plot in pool_plots(pools) if not plot.name.startswith("graph"))
                raise ConfigError(f"no plot {what!r} of these runs; there is {known}")
            return Picture(found[0].figure, look)

    def report(self, path: str | Path = "report.html", *, names: Sequence[str] = ()) -> Path:
        """Write the HTML report and return its path."""
        folders = [run.folder for run in self._runs]
        write_report(folders, Path(path), names=names, figure=figure_of(self._pools()) if folders else None)
        return Path(path)

    def paper(self, folder: str | Path, *, names: Sequence[str] = (), style: str = COLUMN) -> list[Path]:
        """Write figures as PDF and SVG, and tables with tests as LaTeX and CSV; return the files."""
        return write_paper(self._pools(names), Path(folder), parse_style(style), drawn_pools(self._runs, names))

    def event_files(self, folder: str | Path) -> Path:
        """Write the curves for TensorBoard and Weights & Biases; return the folder."""
        write_event_files(self._runs, Path(folder))
        return Path(folder)

    def _pools(self, names: Sequence[str] = ()) -> list[Pool]:
        return named(pools_of(self._runs), names)

    def _identifiers(self) -> list[dict[str, Any]]:
        """Return the identifying columns of each run. Each column has values of one type."""
        paths = differing([run.record.scenario for run in self._runs])
        settings = [flat(run.record.scenario) for run in self._runs]
        columns = {path: _of_one_type([table.get(path) for table in settings]) for path in paths}
        return [
            {"run": run.folder.name, "seed": run.record.seed, **{path: columns[path][place] for path in paths}}
            for place, run in enumerate(self._runs)
        ]

    def _frame(self, several: Sequence[Sequence[Any]]) -> Any:
        import pyarrow as pa

        rows = [
            identifiers | {name: getattr(row, name) for name in row.__struct_fields__}
            for identifiers, totals in zip(self._identifiers(), several, strict=True)
            for row in totals
        ]
        return _as_frame(pa.Table.from_pylist(rows))


def simulate(
    scenario: str | Path,
    settings: Mapping[str, Any],
    over: Mapping[str, Sequence[Any]],
    seeds: Sequence[int],
    out: Path,
    workers: int,
    *,
    progress: bool,
) -> Runs:
    """See `murmuration.simulate`."""
    grid = {key: (value,) for key, value in settings.items()} | {key: tuple(values) for key, values in over.items()}
    source = str(scenario)
    tasks = run_specs(load_scenario(source, seeds, grid), grid, source)
    need_packages(tasks, "", report=True)
    console = Console(quiet=not progress)
    run = partial(run_with_progress, out=out, workers=workers, threads=1, dask="", console=console, is_command=False)
    results = run_study(tasks, out, run, console)
    return Runs(with_figure(read_runs([result.folder for result in results]), tasks[0].scenario.figure))


def results_in(folders: Sequence[Path]) -> Runs:
    """See `murmuration.results`."""
    need("pyarrow", "matplotlib")
    return Runs(read_runs(folders))


def _of_one_type(values: Sequence[Any]) -> Sequence[Any]:
    """Return the values of a setting with one type, converted to float or text if necessary."""
    kinds = {type(value) for value in values if value is not None}
    if len(kinds) == 1 and kinds <= {bool, int, float, str}:
        return values
    change = float if kinds <= {int, float} else shown_value
    return [None if value is None else change(value) for value in values]


def _as_frame(table: Any) -> Any:
    return table.to_pandas() if importlib.util.find_spec("pandas") is not None else table
