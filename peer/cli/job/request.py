"""Turns the options of `job submit` into a request and its files. Functions raise `ConfigError`."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from peer.cli.job import limits
from peer.cli.job.sending import Selection, check_command, select
from peer.cli.job.site import Site
from peer.cli.swarm.chosen_task import parameters
from peer.cli.swarm.drafting import (
    Invocation,
    check_options,
)
from peer.cli.swarm.values import settings_in
from peer.cli.terminal import is_terminal
from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.peer_file import FlowerSettings
from peer.config.recipes import DEFAULT
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.flower.project import read_project
from peer.jobs.code import CodeFile
from peer.jobs.job import DATA, needs_data
from peer.jobs.records import JobRecord
from peer.planning.chosen_task import is_file
from peer.planning.plan import SwarmPlan, SwarmRequest
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec


def origin_job(site: Site, name: str | None) -> JobRecord | None:
    """Return the job that --from names, if it has a model here."""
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


def requested(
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
    reads_data = not (call.script or call.flower) and reads_site_data(call, request, origin, site)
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


def reads_site_data(call: Invocation, request: SwarmRequest, origin: JobRecord | None, site: Site) -> bool:
    """Return whether each site needs a path of its data."""
    if call.script or call.flower:
        return any(DATA in word for word in call.script)
    if request.task is None and origin is not None:
        return needs_data(_earlier_settings(site, origin), ())
    return is_file(request.task or "") or reads_local_data(ComponentSpec(request.task or ""))


def script_files(site: Site, call: Invocation, includes: Sequence[str]) -> Selection | None:
    """Return the files of a script or a Flower app, or None for another task."""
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


def files_of_task(plan: SwarmPlan) -> Selection:
    """Return the Python files of a task."""
    file = plan.task.files.get("file")
    files = {file.path.name: file.content, **plan.task.modules} if file else {}
    root = file.path.absolute().parent if file else Path.cwd()
    return Selection(root, {name: CodeFile(content) for name, content in files.items()}, {})
