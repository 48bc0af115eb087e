"""The end of `job submit`: it shows a job, asks, gives it to the daemon, and waits until a site has it."""

import time
from collections.abc import Sequence

import click

from peer.cli.job.left_out import left_out_lines, show_references
from peer.cli.job.review import external_lines, file_lines, package_lines
from peer.cli.job.sending import Selection, warn
from peer.cli.job.site import LOOK_S, Site
from peer.cli.job_view import show_lines
from peer.cli.terminal import command_for
from peer.control.calls import SUBMIT, SubmitRequest
from peer.core.jobs.posts import MAX_JOBS
from peer.errors import ConfigError
from peer.jobs.budget import JobBudget
from peer.jobs.job import Job
from peer.jobs.requirements import tools_in
from peer.quoting import escape_unprintable, listed
from peer.status.jobs import JobRow, SiteRow

HAND_OVER_S = 600.0
HAS_FILES = ("unapproved", "approved", "ready", "training")


def sent(site: Site, job: Job, files: Sequence[bytes]) -> JobRow:
    """Give a job to the daemon, with the content of its attachments."""
    with site.folders.in_outbox(job, files) as outbox:
        row = SUBMIT.send(site.peer, SubmitRequest(folder=outbox))
    click.echo(escape_unprintable(" ".join([f"submitted  {row.name}", *map("=".join, row.values.items())])))
    return row


def confirm(site: Site, jobs: Sequence[Job], selection: Selection, sites: Sequence[SiteRow], *, asks: bool) -> None:
    """Show the sites and the files, and ask. Raises `ConfigError` if the jobs must not be sent."""
    job, num_queued = jobs[0], sum(not record.row.has_ended for record in site.records())
    if len(jobs) > 1 and num_queued + len(jobs) > MAX_JOBS:
        raise ConfigError(f"the queue has {num_queued} of {MAX_JOBS} jobs, so it lacks room for {len(jobs)} more")
    budget = JobBudget(site.peer.store.folder)
    if site.own in job.sites and (objection := budget.objection(job, site.peer.train.max_epsilon)):
        raise ConfigError(f"this site's train.max_epsilon rules out the job, because {objection}")
    names = ", ".join(
        sorted(one.name + " (external)" * one.only_measures + " (offline)" * (not one.is_online) for one in sites)
    )
    needs_all = job.min_sites == len(job.together or job.sites)
    show_lines(iter([("sites", names + ("" if needs_all else f"; {job.min_sites} must take part"))]))
    show_files(job, selection)
    show_lines(external_lines(site, job))
    if len(jobs) > 1 and job.swarm.privacy.epsilon:
        warn(f"The ε of these {len(jobs)} jobs add up to {len(jobs) * job.swarm.privacy.epsilon:g} for each record.")
    question = f"Submit these {len(jobs)} jobs?" if len(jobs) > 1 else "Submit this job?"
    if asks and not click.confirm(question, default=True):
        raise ConfigError("nothing was sent")


def show_files(job: Job, selection: Selection) -> None:
    """Print the files that travel and those that stay, with their warnings."""
    show_lines(file_lines(selection.code))
    show_lines(left_out_lines(selection))
    show_lines(package_lines(job, selection.code))
    show_references(selection, job.command or [job.program] * bool(selection.code), can_include=job.is_script)
    if job.is_script and (tools := tools_in(job, selection.code)):
        warn(f"Each site waits until it has {listed(tools)}, which only developers seem to need.")
        click.echo("        Move such packages to a file that no site reads, such as requirements-dev.txt.", err=True)


def handed_over(site: Site, rows: list[JobRow]) -> list[JobRow]:
    """Wait until a site has each job's files, so that this device may go offline."""
    deadline = time.monotonic() + HAND_OVER_S
    while not all(row.has_ended or any(one.state in HAS_FILES for one in row.sites) for row in rows):
        if time.monotonic() > deadline or not any(one.is_online for one in rows[0].sites) or not site.is_running:
            click.echo("warning No site has the job's files yet, so keep this device online.", err=True)
            return rows
        time.sleep(LOOK_S)
        rows = [record.row if (record := site.folders.record(row.id)) else row for row in rows]
    if not all(row.has_ended for row in rows):
        click.echo("           A site has its files, so this device may go offline.")
    return rows


def show_next_steps(site: Site, row: JobRow) -> None:
    """Print the commands that follow a job or its search."""
    if row.has_ended:
        show_lines(iter([("state", row.state_line)]))
    click.echo("\nNext:")
    name, shown = (row.search, "each job's state") if row.search else (row.name, "each site's state")
    click.echo(f"  {command_for(f'job show {name}', site.folder)}    {shown}")
    click.echo(f"  {command_for(f'job wait {name}', site.folder)}")
