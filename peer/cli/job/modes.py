"""The options `--alone` and `--measure` of `job submit`. Functions raise `ConfigError` or `UsageError`."""

from collections.abc import Sequence

import click

from peer.cli.job.sending import Selection, check_command, warn
from peer.cli.job.site import Site
from peer.cli.swarm.drafting import Invocation
from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.disclosure import Disclosure
from peer.config.protocols import traits_of
from peer.config.recipes import DEFAULT
from peer.config.swarm_file import SwarmFile
from peer.core.jobs.posts import Mode
from peer.errors import ConfigError
from peer.jobs.records import CODE, STATE, JobRecord
from peer.jobs.sent_files import hashes_in, unchanged_files
from peer.planning.plan import SwarmRequest


def mode_of(*, alone: bool, measure: bool) -> Mode:
    """Return the mode that these flags choose."""
    if alone and measure:
        raise click.UsageError("a job with --measure trains nothing; leave out --alone")
    return "alone" if alone else "measure" if measure else ""


def check_mode(mode: Mode, call: Invocation, request: SwarmRequest) -> None:
    """Reject the options that cannot work with `mode`, before the job is planned."""
    if mode and call.flower:
        raise click.UsageError(f"--{mode}: a Flower app trains and evaluates only in the rounds of all its sites")
    if mode and request.epsilon:
        raise click.UsageError(f"--{mode}: the result is each site's metrics, and --epsilon would withhold them")


def check_plan(mode: Mode, swarm: SwarmFile) -> None:
    """Reject the settings with which a job of `mode` would have no metrics, or meaningless ones."""
    if not mode:
        return
    if why := Disclosure.for_swarm(swarm).why_hidden:
        raise ConfigError(f"--{mode}: no metric would leave a site, because {why}")
    if not swarm.rounds.versions or (mode == "alone" and not traits_of(swarm.protocol.name).mixes_in_rounds):
        raise ConfigError(f"--{mode}: this method needs several sites; use --method {DEFAULT}")
    has_own_weights = swarm.task.name in (SCRIPT_TASK, "file") or {"start", "model"} & swarm.task.params.keys()
    if mode == "measure" and not has_own_weights:
        raise ConfigError("--measure: this task begins with random weights; name a model with --from JOB")


def measured_files(
    site: Site, measured: JobRecord | None, command: Sequence[str], includes: Sequence[str]
) -> Selection | None:
    """Return the files of the job whose model a `command` measures, because they choose its held-out rows.

    None means the files of the current folder. That gets a warning.
    """
    if measured is None or not command:
        return None
    folder, name = site.folder_of(measured), measured.row.name
    code = unchanged_files(folder / CODE, folder / STATE)
    if includes:
        why = "of --include"
    elif not (measured.row.is_own or measured.approved_by):
        why = "this site has not approved those"
    elif not code or code.keys() != hashes_in(folder / STATE).keys():
        why = "this device no longer has all of those"
    else:
        try:
            check_command(command, code, folder / CODE)
        except ConfigError:
            why = "those lack the command's script"
        else:
            click.echo(
                f"note    This job sends the files of job {name}, and not those of the current folder.", err=True
            )
            return Selection((folder / CODE).absolute(), code, {})
    warn(f"This job sends the current folder's files, and not those of job {name}, because {why}.")
    click.echo("        If they hold out other samples, the model is measured on its training samples.", err=True)
    return None


def can_be_measured(swarm: SwarmFile) -> bool:
    """Return whether a job has a version that an external site can measure."""
    return swarm.rounds.versions and not has_flower_app(swarm)
