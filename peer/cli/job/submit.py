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
from peer.cli.job.left_out import left_out_lines, show_references
from peer.cli.job.members import chosen_sites, heirs_among
from peer.cli.job.modes import can_be_measured, check_mode, check_plan, measured_files, mode_of
from peer.cli.job.output import only_json
from peer.cli.job.review import external_lines, file_lines, package_lines
from peer.cli.job.search import combinations, filled, jobs_of_search
from peer.cli.job.sending import Selection, check_command, select, warn
from peer.cli.job.site import LOOK_S, Site
from peer.cli.job_view import show_lines
from peer.cli.scripts import WithScript
from peer.cli.swarm.chosen_task import parameters
from peer.cli.swarm.drafting import (
    TASK_OPTION_NAMES,
    Invocation,
    ask_and_draft,
    ask_for_consent,
    check_options,
    show_notes,
    task_options,
)
from peer.cli.swarm.guarantee import checked_epsilon
from peer.cli.swarm.successor import note_new_pool
from peer.cli.swarm.trial import after_trial
from peer.cli.swarm.values import settings_in
from peer.cli.terminal import command_for, folder_argument, is_terminal, json_option
from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.peer_file import FlowerSettings
from peer.config.recipes import DEFAULT
from peer.config.swarm_file import SwarmFile, canonical, swarm_id
from peer.control.calls import JOB_SITES, SUBMIT, SubmitRequest
from peer.core.jobs.posts import MAX_JOBS, Mode
from peer.core.messages import PeerId
from peer.errors import ConfigError
from peer.flower.project import read_project
from peer.jobs.budget import JobBudget
from peer.jobs.code import Code, CodeFile, pack
from peer.jobs.job import DATA, Attachment, Job, check_job_name, needs_data, read_job
from peer.jobs.records import STATE, JobRecord
from peer.jobs.requirements import tools_in
from peer.planning.chosen_task import is_file
from peer.planning.plan import SwarmPlan, SwarmRequest
from peer.planning.script_fits import with_wait
from peer.planning.trial import wants_trial
from peer.quoting import escape_unprintable, listed
from peer.status.jobs import OVER, JobList, JobRow, SiteList, SiteRow
from peer.store.pooled import read_pooled
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec

REPORTS_S = 15.0  # for a member that has just joined to report whether it has data
HAND_OVER_S = 600.0
MODES = ("alone", "measure")
SHOWN_OPTIONS = TASK_OPTION_NAMES - {"task", "public_schema"} | {"epsilon", "origin", "sites", "min_sites", *MODES}
HAS_FILES = ("unapproved", "approved", "ready", "training")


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
        origin = _origin(site, options.pop("origin"))
        chosen, min_sites = options.pop("sites"), options.pop("min_sites")
        mode = mode_of(alone=options.pop("alone"), measure=options.pop("measure"))
        call, request = _requested(site, name, origin, data, options)
        check_mode(mode, call, request)
        reads_data = _needs_data(call, request, origin, site)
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
        selection = measured_files(site, measured, call.script, include) or _script_files(site, call, include)
        request = dataclasses.replace(request, start_members=min_sites or len(needed))
        plan = _plan(site, call, request, needed, has_notes=not (mode or tries))
        waiting = with_wait(plan.swarm, plan.own_settings, job_sites=1 if mode else len(needed))
        plan = dataclasses.replace(plan, swarm=waiting)
        check_plan(mode, plan.swarm)
        if selection is None:
            selection = _task_files(plan)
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

            _show_files(job, selection)
            try_job(job, files, site.peer, data)
            return
        _confirm(site, jobs, selection, sites, asks=not call.yes)
        rows = [_sent(site, one, files) for one in jobs]
        rows = rows if site.own in job.sites else _handed_over(site, rows)
        _show_next_steps(site, rows[0])
        show_json(JobList(jobs=tuple(rows)) if any(search) else rows[0])


def _sent(site: Site, job: Job, files: Sequence[bytes]) -> JobRow:
    with site.folders.in_outbox(job, files) as outbox:
        row = SUBMIT.send(site.peer, SubmitRequest(folder=outbox))
    click.echo(escape_unprintable(" ".join([f"submitted  {row.name}", *map("=".join, row.values.items())])))
    return row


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


def _origin(site: Site, name: str | None) -> JobRecord | None:
    if name is None:
        return None
    record = site.named(name)
    if not record.row.gets_model:
        raise ConfigError(f"--from {name}: only that job's sites and its submitter have its model")
    if record.row.mode:
        raise ConfigError(f"--from {name}: that job has --{record.row.mode}, so it has no common model")
    if record.row.version is None:
        wait = "" if record.row.has_ended else f"; first: `murmuration job wait {record.row.name}`"
        raise ConfigError(f"--from {name}: that job has no version here, because it is {record.row.state}{wait}")
    return record


def _requested(
    site: Site, name: str, origin: JobRecord | None, data: Path | None, options: dict[str, Any]
) -> tuple[Invocation, SwarmRequest]:
    """Return what `swarm new` would get for this job."""
    app = options.pop("flower")
    call = Invocation(
        folder=site.folders.folder_of(name),
        data="",
        param=options.pop("param"),
        origins=(site.folder_of(origin),) if origin else (),
        public_schema=options.pop("public_schema"),
        yes=options.pop("yes") or not is_terminal(),
        script=options.pop("script"),
        flower=app and _local_app(site, app, data),
        run_config=options.pop("run_config"),
    )
    settings = settings_in(options.pop("settings"))
    if "rounds.start_members" in settings:
        raise click.UsageError("--set rounds.start_members: a job has --min-sites for that")
    request = SwarmRequest(**options, name=name, settings=settings, params=parameters(call.param), admission="open")
    if origin is None:
        task = request.task or (None if call.script or call.flower else "table")
        request = dataclasses.replace(request, task=task, method=request.method or DEFAULT)
    check_options(call, request, trains=True)
    _check_program(site, call, request, origin, data)
    reads_data = not (call.script or call.flower) and _needs_data(call, request, origin, site)
    if reads_data and data and limits.may_read_data(site.peer, request):
        call = call._replace(data=str(data))
    return call, request


def _local_app(site: Site, folder: Path, data: Path | None) -> FlowerSettings:
    """Return the app as this site would run it, for the trial."""
    own = site.peer.flower
    path = str(data or "")
    config = {
        key: one.replace(DATA, path) if isinstance(one, str) else one for key, one in (own.node_config or {}).items()
    }
    return FlowerSettings(app=folder, python=own.python or site.peer.jobs.python, node_config=config)


def _earlier_settings(site: Site, origin: JobRecord) -> SwarmFile:
    job = site.folders.job(origin.row.id)
    if job is None:
        raise ConfigError(f"--from {origin.row.name}: the description of that job is damaged")
    return job.swarm


def _check_program(
    site: Site, call: Invocation, request: SwarmRequest, origin: JobRecord | None, data: Path | None
) -> None:
    old = _earlier_settings(site, origin) if origin else None
    if old is not None and has_flower_app(old) != bool(call.flower):
        need = "add --flower APP_FOLDER" if has_flower_app(old) else "leave out --flower"
        raise ConfigError(f"--from: that job has another kind of task; {need}")
    task = request.task or (old.task.name if old else "")
    if task == SCRIPT_TASK and not (call.script or call.flower):
        raise click.UsageError("the job needs its command at the end, such as: -- python train.py {data}")
    is_fitted = bool(task) and not is_file(task) and reads_local_data(ComponentSpec(task))
    limits.check_request(site.peer, call, request, is_fitted_to_data=is_fitted)
    if is_fitted and old is None and not data:
        raise ConfigError(
            f"the task {task} is fitted to the submitter's data, and this device has none; submit a script, "
            "or set data.path in its peer.toml to a sample with the same columns"
        )


def _needs_data(call: Invocation, request: SwarmRequest, origin: JobRecord | None, site: Site) -> bool:
    if call.script or call.flower:
        return any(DATA in word for word in call.script)
    if request.task is None and origin is not None:
        return needs_data(_earlier_settings(site, origin), ())
    return is_file(request.task or "") or reads_local_data(ComponentSpec(request.task or ""))


def _script_files(site: Site, call: Invocation, includes: Sequence[str]) -> Selection | None:
    if call.flower:
        app = read_project(call.flower)
        selection = select(app.folder, site.peer, includes, app.includes)
        if "pyproject.toml" not in selection.code:
            raise ConfigError(f"{app.folder}: its pyproject.toml is not among the files that travel")
        return selection
    if not call.script:
        return None
    selection = select(Path.cwd(), site.peer, includes)
    check_command(call.script, selection.code, selection.root)
    return selection


def _task_files(plan: SwarmPlan) -> Selection:
    file = plan.task.files.get("file")
    files = {file.path.name: file.content, **plan.task.modules} if file else {}
    root = file.path.absolute().parent if file else Path.cwd()
    return Selection(root, {name: CodeFile(content) for name, content in files.items()}, {})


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


def _confirm(site: Site, jobs: Sequence[Job], selection: Selection, sites: Sequence[SiteRow], *, asks: bool) -> None:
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
    _show_files(job, selection)
    show_lines(external_lines(site, job))
    if len(jobs) > 1 and job.swarm.privacy.epsilon:
        warn(f"The ε of these {len(jobs)} jobs add up to {len(jobs) * job.swarm.privacy.epsilon:g} for each record.")
    question = f"Submit these {len(jobs)} jobs?" if len(jobs) > 1 else "Submit this job?"
    if asks and not click.confirm(question, default=True):
        raise ConfigError("nothing was sent")


def _show_files(job: Job, selection: Selection) -> None:
    show_lines(file_lines(selection.code))
    show_lines(left_out_lines(selection))
    show_lines(package_lines(job, selection.code))
    show_references(selection, job.command or [job.program] * bool(selection.code), can_include=job.is_script)
    if job.is_script and (tools := tools_in(job, selection.code)):
        warn(f"Each site waits until it has {listed(tools)}, which only developers seem to need.")
        click.echo("        Move such packages to a file that no site reads, such as requirements-dev.txt.", err=True)


def _handed_over(site: Site, rows: list[JobRow]) -> list[JobRow]:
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


def _show_next_steps(site: Site, row: JobRow) -> None:
    if row.has_ended:
        show_lines(iter([("state", row.state_line)]))
    click.echo("\nNext:")
    name, shown = (row.search, "each job's state") if row.search else (row.name, "each site's state")
    click.echo(f"  {command_for(f'job show {name}', site.folder)}    {shown}")
    click.echo(f"  {command_for(f'job wait {name}', site.folder)}")
