"""The work of `murmuration emulate SCENARIO -- COMMAND`: all runs in turn, their table and their report."""

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import click
import msgspec
from msgspec.structs import replace
from rich import box
from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from netsim.demo.leftovers import ending_leftovers
from netsim.demo.outcome import REPORT_FILE
from netsim.demo.results import STATE_STYLES, Display, say
from netsim.demo.script import EXPORT, NO_SITE, SITE, command_of
from netsim.emulation.backends import LIVE_WORLDS
from netsim.emulation.campaign import check_backend, check_relay, free_folder, write_project
from netsim.emulation.differences import lost_on_loopback
from netsim.emulation.rehearsal.plans import RunPlan
from netsim.emulation.rehearsal.population import ScriptPopulation
from netsim.emulation.rehearsal.report import report_page
from netsim.emulation.rehearsal.results import OFFLINE, Results, RunResult, legend_of, remarks_on, table_of
from netsim.emulation.rehearsal.run import LOGS, Rehearsal
from netsim.emulation.rehearsal.site import FINISHED, STARTING
from netsim.experiments.campaign import file_name
from netsim.local_swarm import SwarmError, ends_all_on_second_interrupt
from netsim.scenario.reading import warn_once
from netsim.standstill import waits_for_site
from peer.cli.scripts import with_program_found
from peer.errors import ConfigError, MurmurationError
from peer.evaluation.metrics import format_metric
from peer.quoting import escape_unprintable
from peer.system.atomic import atomic_write, plain_reason

RESULTS_FILE = "results.json"
INTERRUPTED = "the run was interrupted"
NO_INTERNET = "If a download has failed, run the script once alone to fill its cache. The sites have no Internet."
STYLES = STATE_STYLES | {OFFLINE: "red", FINISHED: "green"}
WIDE = 10_000  # columns of a pipe, so that no row is folded
COLUMN_GAP = 3  # characters


def usual_world(plans: Sequence[RunPlan]) -> str:
    """Return the simplest backend that has the network of all runs."""
    needs_network = needs_lines(plans) or any(lost_on_loopback(plan.scenario) for plan in plans)
    return "namespaces" if needs_network else "processes"


def needs_lines(plans: Sequence[RunPlan]) -> bool:
    """Return whether plain processes cannot do one of the runs, not even without its latencies."""
    refusals = LIVE_WORLDS["processes"].refusals
    return any(any(refusals(plan.scenario)) for plan in plans)


def check_runs(plans: Sequence[RunPlan], source: str, world: str, *, runs_here: bool = True) -> None:
    """Raise `ConfigError` for a run that the backend cannot do. This machine is checked only if `runs_here`."""
    for plan in plans:
        check_backend(plan.scenario, source, world, runs_here=runs_here)
        check_relay(ScriptPopulation(plan), source)
        for path, reason in lost_on_loopback(plan.scenario) if world == "processes" else ():
            warn_once(f"{path}: {reason}")
    for site in plans[0].sites if runs_here else ():
        with_program_found(command_of(plans[0].script, site))


def write_sites(plan: RunPlan, folder: Path) -> None:
    """Write a compose project whose devices run the script. Raises `ConfigError`."""
    population = ScriptPopulation(plan)
    write_project(population, folder, population.fill)


def rehearse_all(plans: Sequence[RunPlan], world: str, out: Path, console: Console) -> None:
    """Do the runs in turn, and end at the first one that fails. Raises `SwarmError` after the report is written."""
    first = plans[0]
    folder = _new_folder(out, file_name(first.scenario.name))
    if not any(SITE in word for word in first.script):
        click.echo(f"Warning: {NO_SITE}", err=True)
    for note in dict.fromkeys(note for plan in plans for note in plan.swarm_plan(len(plan.sites)).notes):
        say(console, f"Note: {note}")
    results = Results(scenario=first.scenario.name, about=first.scenario.about, command=first.script, world=world)
    for number, plan in enumerate(plans, start=1):
        say(console, f"Run {number} of {len(plans)}: {plan.variant}")
        name = file_name(plan.variant) + f"-s{plan.seed}" * (len({one.seed for one in plans}) > 1)
        run = _rehearse(plan, world, free_folder(folder, name), results.undisturbed(plan.seed), console)
        results = replace(results, runs=(*results.runs, run))
        atomic_write(folder / RESULTS_FILE, msgspec.json.encode(results) + b"\n")
        atomic_write(folder / REPORT_FILE, report_page(results).encode())
        if run.failure:
            break
    _show_results(results, folder, console)
    if run.failure == INTERRUPTED:
        raise KeyboardInterrupt
    if run.failure:
        raise _failure_of(run, results, folder)


def _new_folder(out: Path, name: str) -> Path:
    folder = free_folder(out, name)
    try:
        folder.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(f"cannot make {folder}: {plain_reason(error)}; choose another folder with --out") from error
    return folder


def _rehearse(plan: RunPlan, world: str, folder: Path, undisturbed: RunResult | None, console: Console) -> RunResult:
    population = ScriptPopulation(plan)
    lengths = [site.epochs for site in undisturbed.sites] if undisturbed else []
    with contextlib.ExitStack() as stack:
        running = stack.enter_context(ends_all_on_second_interrupt())
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="murmuration-", ignore_cleanup_errors=True))
        if world != "compose":  # its containers have a caretaker, which must outlive this process
            stack.enter_context(ending_leftovers())
        backend = stack.enter_context(LIVE_WORLDS[world].backend(population, Path(home)))
        run = Rehearsal(plan, population, backend, Path(home), lengths)
        running.append(run)
        stack.callback(run.kill_all)
        try:
            with Display(console, is_kept=False) as display:
                run.play(partial(_show_progress, display))
        except KeyboardInterrupt:
            return run.conclude(folder, INTERRUPTED)
        except MurmurationError as error:
            return run.conclude(folder, str(error))
        return run.conclude(folder)


def _show_progress(display: Display, run: Rehearsal) -> None:
    elapsed = f"{display.elapsed_s:.0f} s"
    table = Table(title=elapsed, title_justify="left")
    table.add_column("site", overflow="fold")
    table.add_column("state", min_width=10)
    for name in ("epoch", "members", "score"):
        table.add_column(name, justify="right", min_width=7)
    places = []
    for site in run.sites:
        status, state, epoch = site.device.status, site.state, f"{site.progress.epochs:.1f}"
        cells: list[str | Text] = [site.name, Text(state, STYLES.get(state, "")), epoch]
        if site.is_online and status is not None and site.is_ready:
            cells += [str(status.num_members), format_metric(status.metric, status.accuracy_own)]
        table.add_row(*cells)
        place = f"{'waits ' * waits_for_site(status)}at epoch {epoch}"
        places.append(f"{site.name} {state if state in (OFFLINE, STARTING, FINISHED) else place}")
    cuts = [f"{', '.join(one.sites)} {one.kind}" for one in run.stage.outages if one.is_cut and not one.has_ended]
    table.caption, table.caption_justify = "; ".join(cuts) or None, "left"
    display.draw(table, f"{elapsed:>7}: {'; '.join([', '.join(places), *cuts])}")


def show_table(results: Results, console: Console) -> None:
    """Print a row for each run. The columns that do not fit into a terminal continue in a further table."""
    head, rows, numeric = table_of(results)
    rows = [list(map(escape_unprintable, row)) for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(head, *rows, strict=True)]
    output = console if console.is_terminal else Console(file=console.file, width=WIDE)
    for places in _columns_that_fit(widths, output.width):
        table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
        for place in places:
            table.add_column(Text(head[place]), justify="right" if place in numeric else "left", overflow="fold")
        for row in rows:
            table.add_row(*(Text(row[place]) for place in places))
        say(console, "")
        output.print(table)


def _columns_that_fit(widths: Sequence[int], room: int) -> Iterator[list[int]]:
    """Yield the columns of each table. All begin with the first column, and have at least one more."""
    places = [0, 1]
    for place in range(2, len(widths)):
        if sum(widths[one] + COLUMN_GAP for one in places) + widths[place] > room:
            yield places
            places = [0]
        places.append(place)
    yield places


def _show_results(results: Results, folder: Path, console: Console) -> None:
    show_table(results, console)
    say(console, f"\n{legend_of(results)}")
    for run in results.runs:
        for remark in remarks_on(run, results):
            say(console, f"{results.title_of(run)}: {remark}")
    say(console, f"Report: {folder / REPORT_FILE}")
    if any(run.exported_by for run in results.runs):
        say(console, f"Exports: {folder / '*' / EXPORT}")


def _failure_of(run: RunResult, results: Results, folder: Path) -> SwarmError:
    """Print the last lines of the script that has failed, and return the error with the place of the logs."""
    if run.last_lines:
        click.echo("\n  ".join(["\nThe last lines of the script:", *run.last_lines]), err=True)
    if run.last_lines and results.world != "processes" and not any(site.epochs for site in run.sites):
        click.echo(NO_INTERNET, err=True)
    return SwarmError(f"{results.title_of(run)}: {run.failure}; the logs are in {folder / run.folder / LOGS}")
