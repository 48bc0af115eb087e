"""Shows an operator all that an approval covers. The facts come from the job's description, and no code of it runs."""

from __future__ import annotations

import difflib
import shlex
from collections.abc import Iterator

import click

from peer.cli.formatting import bytes_
from peer.cli.job.site import Site
from peer.cli.job_view import heading_lines, show_lines
from peer.cli.swarm.guarantee import READ_THE_SCRIPT
from peer.config.toml_text import toml_value
from peer.errors import ConfigError
from peer.jobs.code import Code, CodeFile, unpack
from peer.jobs.consent import columns_of, disclosures_of
from peer.jobs.folder import CODE
from peer.jobs.job import DATA, Job
from peer.jobs.records import JobRecord
from peer.quoting import escape_unprintable

RIGHTS = "Approved code has all rights of this user. It can read, change and send all that you can on this device."
MAX_PARAMETER = 200  # characters; the job's swarm.toml has the whole value


def show_job(site: Site, record: JobRecord, job: Job, code: Code) -> None:
    """Print the command, the files, their changes since the last approval, and what will leave the site."""
    before = _last_approved(site)
    show_lines(heading_lines(record.row))
    show_lines(_terms(site, record, job))
    show_lines(file_lines(code, before))
    if code:
        folder = site.folder_of(record) / (CODE if job.is_script else "")
        show_lines(iter([("", f"Read them in {shlex.quote(str(folder))}")]))
    show_lines(("also gets", f"{name}, {bytes_(one.size_bytes)}") for name, one in job.task_files.items())
    if code and before is not None:
        _show_changes(before, code)
    show_lines(_leaving(site, record, job))
    if code or job.command:
        click.echo(RIGHTS)


def _last_approved(site: Site) -> Code | None:
    try:
        return unpack(site.folders.approved_code.read_bytes())
    except OSError, ConfigError:
        return None


def _terms(site: Site, record: JobRecord, job: Job) -> Iterator[tuple[str, str]]:
    swarm = job.swarm
    yield "data", f"{DATA} is {site.peer.data.path}" if job.command and job.needs_data else ""
    yield "data", str(site.peer.data.path) if not job.command and job.needs_data else ""
    for name, value in swarm.task.params.items():
        text = toml_value(value)
        if name not in ("file", "modules") and not name.endswith("sha256") and len(text) <= MAX_PARAMETER:
            yield "parameter", f"{name} = {text}"
    method = f"the protocol {swarm.protocol.name!r} and the mixing rule {swarm.method.mixer.name!r}"
    yield "settings", f"{site.folder_of(record) / 'swarm.toml'}, with {method}"
    names = ", ".join(one.name for one in record.row.sites)
    yield "sites", names + (f"; it begins with {job.min_sites} of them" if job.min_sites < len(job.together) else "")
    yield "measure", ", ".join(one.name for one in record.row.sites if one.peer in job.external)


def file_lines(code: Code, before: Code | None = None) -> Iterator[tuple[str, str]]:
    """Yield a line for each file. With `before`, it shows whether the file is new or changed."""
    width = max(map(len, code), default=0)
    for number, (name, file) in enumerate(sorted(code.items())):
        change = "" if before is None else "new" if name not in before else "changed" * (before[name] != file)
        yield "files" * (not number), f"{name:<{width}}  {bytes_(len(file.content)):>8}  {change}".rstrip()


def _show_changes(before: Code, code: Code) -> None:
    if before == code:
        show_lines(iter([("changes", "none since the last approved files")]))
        return
    show_lines(iter([("changes", "since the last approved files:")]))
    for name in sorted(before.keys() | code.keys()):
        if name not in code:
            click.echo(escape_unprintable(f"--- {name} is left out"))
        elif before.get(name) != code[name]:
            for line in _difference(name, before.get(name, CodeFile(b"")), code[name]):
                click.secho(escape_unprintable(line), fg={"+": "green", "-": "red"}.get(line[:1]))


def _difference(name: str, old: CodeFile, new: CodeFile) -> Iterator[str]:
    """Lines end only where Python ends them, and other control characters stay visible."""
    if b"\0" in old.content + new.content and not name.endswith(".py"):
        yield f"+++ {name} is a binary file"
        return
    before, after = [
        [line.decode("utf-8", "backslashreplace").expandtabs(4) for line in file.content.splitlines()]
        for file in (old, new)
    ]
    changes = list(difflib.unified_diff(before, after, fromfile=name, tofile=name, lineterm=""))
    yield from changes or [f"+++ {name} differs only in its line ends or its mode"]


def _leaving(site: Site, record: JobRecord, job: Job) -> Iterator[tuple[str, str]]:
    swarm = job.swarm
    yield "sends", "at most these, to the job's sites and its submitter:"
    yield from (("", f"- {one}") for one in disclosures_of(job, is_solo=site.own in job.solo))
    if columns := columns_of(swarm):
        yield "", f"These come from the columns {', '.join(columns)}."
    if site.own in job.solo:
        yield "", "No model and no pooled value leaves this site."
    elif epsilon := swarm.privacy.epsilon:
        yield "", f"Noise gives each {swarm.privacy.unit} ε = {epsilon:g} for this job."
        if job.is_script:
            yield "", "The number of records also has noise."
            yield "", READ_THE_SCRIPT
    else:
        yield "", "Trained weights can reveal records."
    details = "with its message" if site.peer.jobs.shares_errors else "without its message"
    yield "", f"All members see the state of job {record.row.name} here, and the type and line of a failure, {details}."
