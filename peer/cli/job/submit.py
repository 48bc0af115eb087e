"""The command `job submit`: plans a job as `swarm new` plans a swarm, and gives it to the site's daemon."""

import dataclasses
import itertools
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from peer.advice import advising
from peer.cli.job import limits
from peer.cli.job.hand_over import confirm, handed_over, sent, show_files, show_next_steps
from peer.cli.job.members import chosen_sites, heirs_among
from peer.cli.job.modes import can_be_measured, check_mode, check_plan, measured_files, mode_of
from peer.cli.job.output import only_json
from peer.cli.job.request import files_of_task, origin_job, reads_site_data, requested, script_files
from peer.cli.job.search import combinations, filled, jobs_of_search
from peer.cli.job.sending import check_command
from peer.cli.job.site import LOOK_S, Site
from peer.cli.scripts import WithScript
from peer.cli.swarm.drafting import (
    TASK_OPTION_NAMES,
    Invocation,
    ask_and_draft,
    ask_for_consent,
    show_notes,
    task_options,
)
from peer.cli.swarm.guarantee import checked_epsilon
from peer.cli.swarm.successor import note_new_pool
from peer.cli.swarm.trial import after_trial
from peer.cli.terminal import folder_argument, json_option
from peer.config.swarm_file import canonical, swarm_id
from peer.control.calls import JOB_SITES
from peer.core.jobs.posts import Mode
from peer.core.messages import PeerId
from peer.errors import ConfigError
from peer.jobs.code import Code, pack
from peer.jobs.job import Attachment, Job, check_job_name, read_job
from peer.jobs.records import STATE, JobRecord
from peer.planning.plan import SwarmPlan, SwarmRequest
from peer.planning.script_fits import with_wait
from peer.planning.trial import wants_trial
from peer.quoting import listed
from peer.status.jobs import OVER, JobList, SiteList, SiteRow
from peer.store.pooled import read_pooled
from peer.train.team.task_files import reads_local_data

REPORTS_S = 15.0  # for a member that has just joined to report whether it has data
MODES = ("alone", "measure")
SHOWN_OPTIONS = TASK_OPTION_NAMES - {"task", "public_schema"} | {"epsilon", "origin", "sites", "min_sites", *MODES}


@click.command(cls=WithScript)
@folder_argument
@click.option("--name", help="Name of the job and of its folder, DIR/jobs/NAME; default: job-1, job-2, ...")
@task_options
@click.option(
    "--flower",
    type=click.Path(path_type=Path, exists=True, file_okay=False, resolve_path=True),
    metavar="APP_FOLDER",
    help="Train with this Flower app. Its folder takes the place of the current one.",
)
@click.option(
    "--epsilon", type=float, callback=checked_epsilon, help="Give each record differential privacy with this ε."
)
@click.option("--from", "origin", metavar="JOB", help="Start from the settings, task and model of an earlier job.")
@click.option("--sites", multiple=True, metavar="NAME,...", help="The sites that train; default: all with data.")
@click.option("--min-sites", type=click.IntRange(min=1), metavar="N", help="The sites that it needs; default: all.")
@click.option("--alone", is_flag=True, help="Each site trains by itself, and sends only its metrics.")
@click.option("--measure", is_flag=True, help="No site trains. Each measures the model of --from, or the script's own.")
@click.option(
    OVER,
    "axes",
    multiple=True,
    metavar="KEY=[V1, V2, ...]",
    help="Submit a job for each value, in place of {KEY} in the command. Repeat it for a grid.",
)
@click.option("--include", multiple=True, metavar="PATH", help="Also send this file, folder or pattern. Repeatable.")
@click.option("--try", "tries", is_flag=True, help="Run the job's files here up to the first steps, and send nothing.")
@click.option(
    "--try-data",
    "data",
    type=click.Path(path_type=Path, exists=True),
    metavar="PATH",
    help="Do --try with these data, instead of this site's.",
)
@click.option("-y", "--yes", is_flag=True, help="Accept all defaults, and ask nothing.")
@json_option
def submit(
    folder: Path, as_json: bool, include: tuple[str, ...], tries: bool, data: Path | None, **options: Any
) -> None:
    """Send a job to the sites of the swarm in DIR (default: here). Only a founder can do this, while its daemon runs.

    A job is a script, a table, a Python file or a Flower app. In a command, {data} is each site's own path:

    \b
      murmuration job submit north --name wide -- python train.py {data} --width 256
      murmuration job submit north --name rates --over 'lr=[0.001,0.01]' -- python train.py {data} --lr {lr}
      murmuration job submit north --name robust --task table --param target=outcome --method monna

    A script's job sends the Python, YAML and TOML files of the current folder, and its requirements: at most 1,000
    files with 10 MB. It leaves out devices, this site's data, environments, hidden files, and what git ignores.
    A file with an evident token or password stays too, unless --include names it.

    --try finds a missing file or a typo before any site reads the job. It needs no running daemon.

    The same job with --alone shows what each site gains. With --measure, it shows how good a model is at each site.

    Submitting approves the job at this site. The other sites decide for themselves.
    """
    with only_json(as_json) as show_json, advising(is_job=True):
        tries = tries or data is not None
        if as_json and tries:
            raise click.UsageError("--try makes no job; leave out --json")
        command = options["script"]
        limits.check_text([*command, *options["axes"], *_given_options()])
        search = combinations(options.pop("axes"), command)
        for values in search:
            limits.check_words(
                [*filled(command, values), *options["param"], *options["run_config"], *options["settings"]]
            )
        options["script"] = filled(command, search[0])
        site = Site(folder)
        data = data.absolute() if data else site.peer.data.path
        name = _name_for(site, options.pop("name"))
        origin = origin_job(site, options.pop("origin"))
        chosen, min_sites = options.pop("sites"), options.pop("min_sites")
        mode = mode_of(alone=options.pop("alone"), measure=options.pop("measure"))
        call, request = requested(site, name, origin, data, options)
        check_mode(mode, call, request)
        reads_data = reads_site_data(call, request, origin, site)
        if tries:
            sites, min_sites = [_site_of_trial(site, lacks_data=reads_data and not data)], None
        else:
            sites = chosen_sites(_members(site), chosen, mode, needs_data=reads_data)
        if origin is not None:
            sites = heirs_among(sites, site, origin, are_named=bool(chosen))
        needed = [one for one in sites if mode == "measure" or not one.only_measures]
        if min_sites and min_sites > len(needed):
            raise ConfigError(f"--min-sites {min_sites}: the job has only {listed([one.name for one in needed])}")
        measured = origin if mode == "measure" else None
        selection = measured_files(site, measured, call.script, include) or script_files(site, call, include)
        request = dataclasses.replace(request, start_members=min_sites or len(needed))
        plan = _plan(site, call, request, needed, has_notes=not (mode or tries))
        waiting = with_wait(plan.swarm, plan.own_settings, job_sites=1 if mode else len(needed))
        plan = dataclasses.replace(plan, swarm=waiting)
        check_plan(mode, plan.swarm)
        if selection is None:
            selection = files_of_task(plan)
            limits.check_task_code(selection.code, include)
        if mode != "measure" and not tries:
            note_new_pool(call.origins)
        sites = sites if can_be_measured(plan.swarm) else needed
        job, files = _described(site, call, plan, selection.code, sites, origin, mode)
        jobs = jobs_of_search(job, command, search)
        for one in jobs:
            check_command(one.command, selection.code, selection.root)
        if tries:
            from peer.cli.job.trial import try_job

            show_files(job, selection)
            try_job(job, files, site.peer, data)
            return
        confirm(site, jobs, selection, sites, asks=not call.yes)
        rows = [sent(site, one, files) for one in jobs]
        rows = rows if site.own in job.sites else handed_over(site, rows)
        show_next_steps(site, rows[0])
        show_json(JobList(jobs=tuple(rows)) if any(search) else rows[0])


def _members(site: Site) -> SiteList:
    """Return the members, once all online ones have reported."""
    deadline = time.monotonic() + REPORTS_S
    while True:
        members = JOB_SITES.send(site.peer)
        if not members.is_founder:
            raise ConfigError("only founders submit jobs; `murmuration swarm founders` shows who they are")
        if all(one.is_known for one in members.sites if one.is_online) or time.monotonic() > deadline:
            return members
        time.sleep(LOOK_S)


def _site_of_trial(site: Site, *, lacks_data: bool) -> SiteRow:
    if lacks_data:
        raise ConfigError("--try: this device has no data; name a sample with --try-data PATH")
    return SiteRow(peer=site.own, name="this site", is_online=True, is_known=True, trains=True, has_data=True)


def _name_for(site: Site, given: str | None) -> str:
    records = site.folders.records()
    if given is None:
        taken = {record.row.search or record.row.name for record in records}
        return next(name for number in itertools.count(1) if (name := f"job-{number}") not in taken)
    check_job_name(given)
    for record in records:
        if given.casefold() in (record.row.given_name.casefold(), record.row.search.casefold()):
            why = ", and other sites may still have it" * record.is_removed
            raise ConfigError(f"{record.row.submitter} has submitted a job {given} before{why}; choose another name")
    return given


def _plan(
    site: Site, call: Invocation, request: SwarmRequest, sites: Sequence[SiteRow], *, has_notes: bool
) -> SwarmPlan:
    """The submitter leads the job if it trains, because it is online now."""
    request, plan = ask_and_draft(call, request, trains=bool(call.data or call.script or call.flower))
    ask_for_consent(call, plan)
    has_data = bool(call.data) or not reads_local_data(plan.task.piece)
    tries = site.peer.train.enabled and has_data and wants_trial(plan.task)
    plan = after_trial(plan, site.peer.train.device) if tries else plan.fitted(None)
    leader = min(sites, key=lambda one: (one.peer != site.own, not one.is_online, one.peer))
    plan = plan.founded_by(leader.peer, request)
    if not (plan.swarm.rounds.versions or plan.swarm.rounds.total):
        raise ConfigError("this method has no versions, so its job needs a last round, such as --set rounds.total=100")
    if has_notes:  # they are about the exchange of models
        show_notes(request, plan, 0.0)
    return plan


def _described(
    site: Site,
    call: Invocation,
    plan: SwarmPlan,
    code: Code,
    sites: Sequence[SiteRow],
    origin: JobRecord | None,
    mode: Mode,
) -> tuple[Job, list[bytes]]:
    """Return the job, and the content of each of its attachments."""
    archive = pack(code)
    task_files = {file.path.name: file.content for parameter, file in plan.task.files.items() if parameter != "file"}
    results = read_pooled(site.folder_of(origin) / STATE).results if origin and mode == "measure" else ()
    pooled = [msgspec.msgpack.encode(results)] if results else []
    job = Job(
        swarm_id=swarm_id(site.swarm),
        author=site.own,
        name=plan.swarm.name,
        submitted_ms=time.time_ns() // 1_000_000,
        sites=tuple(sorted(PeerId(one.peer) for one in sites)),
        settings=canonical(plan.swarm),
        recipe=plan.swarm.recipe,
        code=Attachment.of(archive, site.own),
        task_files={name: Attachment.of(content, site.own) for name, content in task_files.items()},
        command=call.script,
        options=tuple(_given_options()),
        start_from=origin.row.name[:64] if origin else "",
        mode=mode,
        external=tuple(sorted(PeerId(one.peer) for one in sites if one.only_measures)),
        pooled=Attachment.of(pooled[0], site.own) if pooled else None,
    )
    return read_job(job.content), [archive, *task_files.values(), *pooled]


def _given_options() -> Iterator[str]:
    """Yield the options that distinguish experiments, without this device's folders."""
    context = click.get_current_context()
    for option in context.command.params:
        name = option.name or ""
        if name in SHOWN_OPTIONS and context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            value = context.params[name]
            if name in MODES:
                yield option.opts[0]
                continue
            for one in value if isinstance(value, tuple) else [value]:
                yield from (option.opts[0], Path(one).name if name in ("test", "start") else str(one))
