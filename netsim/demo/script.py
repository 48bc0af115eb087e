"""The demo of the user's script: each daemon runs it in the current folder, with another value for `{site}`.

    the plan of `swarm new` ─▶ daemons ─▶ all scripts have finished, and the version is ready ─▶ export and report

A real daemon restarts a script that fails. The demo ends at the first failure instead.
"""

import contextlib
import io
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click
import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from netsim.demo.kill_one import SCRIPT_INTERVAL_S
from netsim.demo.leftovers import ending_leftovers
from netsim.demo.outcome import REPORT_FILE, VERSION_LIMIT_S, MissedTargetError, activation_line, common_version
from netsim.demo.results import STATE_STYLES, say
from netsim.demo.run import MARKER, DemoOptions, DemoRun, check_members, show_notes
from netsim.demo.script_site import ScriptSite
from netsim.demo.shared_files import shared_files
from netsim.experiments.cores import usable_cores
from netsim.local_swarm import LocalSwarm, SwarmError
from peer.cli.daemon_process import with_script
from peer.cli.formatting import bytes_
from peer.cli.model.export import export
from peer.cli.scripts import with_program_found
from peer.cli.swarm.values import settings_in
from peer.cli.swarm.versions import write_version_report
from peer.config.components import SCRIPT_TASK
from peer.config.net_settings import NetSettings
from peer.config.peer_file import MAX_NAME, DataSettings, PeerFile, store_for
from peer.config.reading import read_peer_file
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.evaluation.metrics import format_metric
from peer.planning.plan import SwarmPlan, SwarmRequest, plan_swarm
from peer.quoting import escape_unprintable, listed
from peer.status.device import Notice, Status
from peer.status.versions import VersionRow
from peer.store.privacy_ledger import open_ledger
from peer.system.atomic import atomic_write

SITE = "{site}"
NO_SITE = f"The command has no {SITE}, so all sites run the same command, probably on the same data."
NUM_SITES, MAX_SITES = 3, 64
EXPORT = "model"
PROGRESS_BYTES = 4 * 1024**2  # more than idle daemons receive in `VERSION_LIMIT_S`


@dataclass(frozen=True, kw_only=True)
class ScriptOptions(DemoOptions):
    """The options of the demo of a script."""

    script: tuple[str, ...]
    sites: tuple[str, ...]
    settings: tuple[str, ...] = ()  # KEY=VALUE
    upload_mbit_s: float = 0.0  # 0: no limit
    epsilon: float | None = None

    def command_of(self, site: str) -> tuple[str, ...]:
        return command_of(self.script, site)

    def named_paths(self) -> list[Path]:
        return named_paths(self.script, self.sites)


def command_of(script: Sequence[str], site: str) -> tuple[str, ...]:
    """Return the command of one site."""
    return tuple(word.replace(SITE, site) for word in script)


def named_paths(script: Sequence[str], sites: Sequence[str]) -> list[Path]:
    """Return the existing files and folders that the sites' commands name, also as in --save=FILE."""
    words = {word for site in sites for word in command_of(script, site)}
    return [Path(word) for word in sorted(words | {word.partition("=")[2] for word in words}) if os.path.lexists(word)]


class SiteResult(msgspec.Struct, frozen=True, kw_only=True):
    """One site at the end. Its bytes count from the daemon's last start."""

    name: str
    folder: str
    command: tuple[str, ...]
    rounds: int
    bytes_in: int
    bytes_out: int
    num_starts: int
    notices: tuple[Notice, ...]


class ScriptResults(msgspec.Struct, frozen=True, kw_only=True):
    """The content of results.json. Its paths are absolute, and `seconds` includes the start of the daemons."""

    swarm: SwarmFile
    seconds: float
    sites: tuple[SiteResult, ...]
    version: VersionRow | None  # None: the method has no common model, so the export is the first site's
    export: str
    shared_files: tuple[str, ...]
    killed_at_round: int | None
    restarted_at_round: int | None


def site_names(given: str, count: int | None) -> tuple[str, ...]:
    """Return the values of `{site}` for the options --sites and --peers. Raises `click.UsageError`."""
    if not given:
        return tuple(map(str, range(count or NUM_SITES)))
    names = tuple(name.strip() for name in given.split(","))
    are_words = all(re.fullmatch(r"\w[\w.-]*", name) and len(name) <= MAX_NAME for name in names)
    if not (are_words and 2 <= len(set(names)) == len(names) <= MAX_SITES):
        raise click.UsageError(f"--sites needs 2 to {MAX_SITES} different words with commas, such as north,south")
    if count not in (None, len(names)):
        raise click.UsageError(f"--sites names {len(names)} sites; leave out --peers {count}")
    return names


def plan_script(options: ScriptOptions) -> SwarmPlan:
    """Return the plan of `swarm new --start-members N -y -- COMMAND`, without its founder. Raises `ConfigError`."""
    for site in options.sites:
        with_program_found(options.command_of(site))
    request = SwarmRequest(
        name="demo",
        task=SCRIPT_TASK,
        method=options.method or None,
        settings=settings_in(options.settings),
        start_members=options.num_devices,
        epsilon=options.epsilon,
    )
    plan = plan_swarm(request)
    check_members(plan, request)
    if plan.swarm.rounds.start_members != options.num_devices:
        raise ConfigError("--set rounds.start_members: all sites of the demo start together; use --peers")
    if options.kill_one and not plan.swarm.rounds.interval_s:
        plan = plan_swarm(replace(request, settings={"rounds.interval_s": SCRIPT_INTERVAL_S, **request.settings}))
    return plan.founded_by("the first daemon", request)  # `LocalSwarm` fills in its peer id


def local_swarm(swarm: SwarmFile, options: ScriptOptions) -> LocalSwarm:
    """Write the sites' folders, with the time and disk limits of real devices."""
    net = NetSettings(upload_bytes_per_s=round(options.upload_mbit_s * 1e6 / 8))
    device = PeerFile(net=net, store=store_for(swarm.limits.model_max_bytes))
    local = LocalSwarm(
        options.out / "peers",
        swarm,
        options.num_devices,
        data=[DataSettings()] * options.num_devices,
        names=options.sites,
        checkpoint_every_s=device.train.checkpoint_every_s,
        device=device,
    )
    threads = max(1, usable_cores() // options.num_devices)  # each script would take all cores
    for site, daemon in zip(options.sites, local.daemons, strict=True):
        if swarm.privacy.epsilon:
            open_ledger(read_peer_file(daemon.folder / "peer.toml").store.folder)
        daemon.script = options.command_of(site)
        daemon.default_environment = {"OMP_NUM_THREADS": str(threads)}
    return local


def run_script(plan: SwarmPlan, options: ScriptOptions, console: Console) -> None:
    """Run the demo in the empty folder `options.out`. Raises `SwarmError` or `MissedTargetError`."""
    show_notes(plan, console)
    if not any(SITE in word for word in options.script):
        _warn(NO_SITE)
    say(console, f"Starting {options.num_devices} sites in {options.out} ...")
    run = DemoRun(local_swarm(plan.swarm, options), [f"site {site}" for site in options.sites], options, console)
    sites = list(map(ScriptSite, options.sites, run.swarm.daemons, strict=False))
    try:
        with ending_leftovers(), run.started(), run.display:
            statuses = _until_finished(run, sites, console)
            seconds = run.display.elapsed_s
    except SwarmError as error:
        failed = [site for site in sites if site.failure]  # the stop may cause further failures
        _show_news(run, sites, console)
        _warn_of_shared_files(options)
        raise _failure_of([*failed, *sites]) or error from None
    _show_news(run, sites, console)
    if options.kill_one and run.kill_one.killed_at_round is None:
        _warn("The scripts ended too early for --kill-one, so no site was killed.")
    results = ScriptResults(
        swarm=run.swarm.swarm,
        seconds=seconds,
        sites=tuple(map(_site_result, sites, statuses, strict=False)),
        version=common_version(statuses),
        export=str((options.out / EXPORT).absolute()),
        shared_files=_warn_of_shared_files(options),
        killed_at_round=run.kill_one.killed_at_round,
        restarted_at_round=run.kill_one.restarted_at_round,
    )
    _conclude(results, options, console)


def _until_finished(run: DemoRun, sites: Sequence[ScriptSite], console: Console) -> list[Status]:
    """Show the sites until all scripts have finished and the swarm rests. Raises `SwarmError`."""
    last_change: tuple[object, float] = (None, 0.0)
    for statuses in run.polls():
        now_s = run.display.elapsed_s
        _show_news(run, sites, console)
        _show_progress(run, sites, statuses)
        online = [status for status in statuses if status is not None]
        if len(online) == len(sites) and _is_resting(online):
            unfinished = [(site, status) for site, status in zip(sites, online, strict=True) if not site.has_finished]
            if not unfinished:
                return online
            for site, status in unfinished:
                site.watch_last_lines(status.trainer.pid or 0, now_s)
            last_change = None, now_s
        if any(site.failure for site in sites):
            raise SwarmError("a script has failed")
        progress = [(status.round, status.bytes_in // PROGRESS_BYTES) for status in online]
        if progress != last_change[0] or any(status.trainer.state in ("starting", "busy") for status in online):
            last_change = progress, now_s  # the daemons notice a script that hangs
        elif now_s > last_change[1] + VERSION_LIMIT_S:
            raise SwarmError(f"no progress for {VERSION_LIMIT_S:.0f} s; logs are in {sites[0].daemon.folder.parent}")
    raise AssertionError("the polls never end")


def _is_resting(statuses: Sequence[Status]) -> bool:
    return common_version(statuses) is not None or all(one.version is None and one.state == "done" for one in statuses)


def _show_news(run: DemoRun, sites: Sequence[ScriptSite], console: Console) -> None:
    if lines := [line for site in sites for line in site.news(is_down=run.kill_one.is_down(site.daemon))]:
        say(console, "\n".join(lines))


def _show_progress(run: DemoRun, sites: Sequence[ScriptSite], statuses: Sequence[Status | None]) -> None:
    elapsed = f"{run.display.elapsed_s:.0f} s"
    table = Table(title=elapsed, caption=run.kill_one.note or None, title_justify="left", caption_justify="left")
    table.add_column("site", overflow="fold")
    table.add_column("state", min_width=10)
    for name in ("round", "step", "loss", "score", "sent"):
        table.add_column(name, justify="right", min_width=7)
    for site, status in zip(sites, statuses, strict=True):
        if status is None:
            table.add_row(site.name, "[red]killed" if run.kill_one.is_down(site.daemon) else "starting")
            continue
        state = Text(status.state, STATE_STYLES.get(status.state, ""))
        loss = "" if status.loss is None else f"{status.loss:.4g}"
        score = "" if status.accuracy_own is None else format_metric(status.metric, status.accuracy_own)
        table.add_row(site.name, state, str(status.round), _steps(status), loss, score, bytes_(status.bytes_out))
    run.display.draw(table, f"{elapsed}: {progress_line([site.name for site in sites], statuses)}")


def progress_line(names: Sequence[str], statuses: Sequence[Status | None]) -> str:
    """Describe the sites for a pipe. The steps show progress during a long round."""
    online = {name: status for name, status in zip(names, statuses, strict=True) if status is not None}
    last_round = max((status.round for status in online.values()), default=0)
    steps = [f"{name} at step {_steps(status)}" for name, status in online.items() if _steps(status)]
    line = f"{len(online)} of {len(names)} sites online, round {last_round}"
    return f"{line}; {', '.join(steps)}" if steps else line


def _steps(status: Status) -> str:
    """Return the local steps of the running round, or ""."""
    done, planned = status.trainer.steps_done, status.trainer.steps_planned
    return f"{done} of {planned}" if planned else ""


def _warn(text: str) -> None:
    click.echo(escape_unprintable(f"Warning: {text}"), err=True)


def _warn_of_shared_files(options: ScriptOptions) -> tuple[str, ...]:
    """Warn of the files that several sites seem to have written, and return their absolute paths."""
    since_s = (options.out / MARKER).stat().st_mtime
    files = shared_files([Path(), *options.named_paths()], since_s, options.sites)
    if files:
        names = listed(list(map(str, files)))
        _warn(f"Several sites seem to have written {names}. Give each site its own files.")
    return tuple(str(file.absolute()) for file in files)


def _failure_of(sites: Sequence[ScriptSite]) -> SwarmError | None:
    """Print the last lines of the first script that has failed, and return its error."""
    site = next((site for site in sites if site.failure), None)
    if site is None:
        return None
    if site.last_lines:
        click.echo("\n  ".join([f"\nThe last lines of site {site.name}:", *site.last_lines]), err=True)
    return SwarmError(f"site {site.name} has failed: {site.failure.removesuffix('.')}; see {site.daemon.log_path}")


def _site_result(site: ScriptSite, status: Status) -> SiteResult:
    return SiteResult(
        name=site.name,
        folder=str(site.daemon.folder.absolute()),
        command=site.daemon.script,
        rounds=status.round,
        bytes_in=status.bytes_in,
        bytes_out=status.bytes_out,
        num_starts=site.daemon.num_starts,
        notices=status.notices,
    )


def export_quietly(device: Path, output: Path) -> None:
    """Run `murmuration export` without its output."""
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        export.main([str(device.absolute()), "-o", str(output.absolute())], standalone_mode=False)


def _conclude(results: ScriptResults, options: ScriptOptions, console: Console) -> None:
    """Write and name the export, the report and the results. Raises `MissedTargetError` if the version has a flaw."""
    out, version, founder = options.out, results.version, results.sites[0].folder
    export_quietly(Path(founder), Path(results.export))
    if version is None:
        say(console, f"\nThis method has no common model, so the export is that of site {options.sites[0]}.")
    else:
        write_version_report(Path(founder), None, out / REPORT_FILE)
        notes = version.unlearned_note + version.privacy_note + version.advice
        say(console, f"\n{version.outcome}: {version.facts}.{notes}")
        say(console, f"Report: {out / REPORT_FILE}")
    atomic_write(out / "results.json", msgspec.json.format(msgspec.json.encode(results)) + b"\n")
    say(console, f"Export: {out / EXPORT}\nResults: {out / 'results.json'}")
    if version is not None and version.flaw:
        raise MissedTargetError(f"{version.outcome}; see {out / REPORT_FILE}")
    say(console, f"\n{real_commands(options)}{activation_line()}")


def real_commands(options: ScriptOptions) -> str:
    """Return the commands that make the same swarm at real sites."""
    founder, *members = folders = [f"site-{site}" if site.isdecimal() else site for site in options.sites]
    new = ["murmuration", "swarm", "new", founder, "--start-members", str(len(folders))]
    new += ["--method", options.method] if options.method else []
    new += ["--epsilon", f"{options.epsilon:g}"] if options.epsilon else []
    new += [word for setting in options.settings for word in ("--set", setting)]
    starts = [shlex.join([*new, "--run", "-y"]), *(f"murmuration join TICKET {folder} -y" for folder in members)]
    first, *others = map(with_script, starts, map(options.command_of, options.sites), strict=False)
    lines = [
        "To do the same at real sites, start the first one, which prints a TICKET:",
        f"  {first}",
        "Each other site joins:",
        *(f"  {command}" for command in others),
        "Then, in another terminal:",
        f"  murmuration status {founder}",
        f"  murmuration export {founder} -o {EXPORT}",
    ]
    return "\n".join(lines)
