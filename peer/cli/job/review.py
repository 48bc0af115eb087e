"""Shows an operator all that an approval covers. The facts come from the job's description, and no code of it runs."""

import difflib
import itertools
import posixpath
import shlex
import textwrap
from collections.abc import Iterable, Iterator

import click

from peer.cli.formatting import bytes_
from peer.cli.job.site import Site
from peer.cli.job_view import heading_lines, show_lines
from peer.cli.swarm.guarantee import READ_THE_SCRIPT
from peer.cli.terminal import command_for
from peer.config.toml_text import toml_value
from peer.errors import ConfigError
from peer.jobs.budget import JobBudget
from peer.jobs.code import Code, CodeFile, unpack
from peer.jobs.consent import columns_of, disclosures_of, why_not_exact
from peer.jobs.job import DATA, Job
from peer.jobs.records import CODE, JobRecord
from peer.jobs.requirements import requirements_of
from peer.quoting import escape_unprintable, listed

RIGHTS = "Approved code has all rights of this user. It can read, change and send all that you can on this device."
MAX_LINES, MAX_WIDTH = 200, 300  # of the difference; `job diff` has no limit
MAX_FILE_LINES, FOLDER_WIDTH = 16, 105  # more files share the lines of their folders
EXACT = "Exact figures of this site's records leave it. The job's noise does not cover them."


def show_job(site: Site, record: JobRecord, job: Job, code: Code, earlier: dict[object, str]) -> None:
    """Print the command, the files, their changes since the last approval, and what will leave the site.

    `earlier` collects the long parts that one command has printed, with their jobs' names. They are printed once.
    """
    name, before = record.row.name, _last_approved(site)
    show_lines(heading_lines(record.row))
    show_lines(_terms(site, record, job))
    first = earlier.setdefault(job.code.sha256, name) if code else name
    show_lines(file_lines(code, before) if first == name else iter([("files", f"the same as those of {first}")]))
    if code:
        folder = site.folder_of(record) / (CODE if job.is_script else "")
        show_lines(iter([("", f"Read them in {shlex.quote(str(folder))}")]))
    show_lines(("also gets", f"{file}, {bytes_(one.size_bytes)}") for file, one in job.task_files.items())
    if code and before is not None and first == name:
        _show_changes(before, code, command_for(f"job diff {name}", site.folder))
    leaving = tuple(_leaving(site, job))
    first = earlier.setdefault((leaving, job.audience), name)
    show_lines(iter(leaving if first == name else [("sends", f"the same as {first}")]))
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
    yield from (("parameter", f"{name} = {toml_value(value)}") for name, value in swarm.task.params.items())
    method = f"the protocol {swarm.protocol.name!r} and the mixing rule {swarm.method.mixer.name!r}"
    yield "settings", f"{site.folder_of(record) / 'swarm.toml'}, with {method}"
    names = ", ".join(one.name for one in record.row.sites)
    yield "sites", names + (f"; it begins with {job.min_sites} of them" if job.min_sites < len(job.together) else "")
    yield "measure", ", ".join(one.name for one in record.row.sites if one.peer in job.external)


def file_lines(code: Code, before: Code | None = None) -> Iterator[tuple[str, str]]:
    """Yield the name of each file. With `before`, one line counts the files that are neither new nor changed."""
    changes = {
        name: "" if before is None else "changed" if name in before else "new"
        for name, file in sorted(code.items())
        if before is None or before.get(name) != file
    }
    lines = list((_line_for_each if len(changes) <= MAX_FILE_LINES else _lines_by_folder)(code, changes))
    if unchanged := sorted(code.keys() - changes.keys()):
        lines.append(f"unchanged: {listed(unchanged)}")
    return (("files" * (not number), line) for number, line in enumerate(lines))


def _line_for_each(code: Code, changes: dict[str, str]) -> Iterator[str]:
    width = max(map(len, changes), default=0)
    for name, change in changes.items():
        yield f"{name:<{width}}  {bytes_(len(code[name].content)):>8}  {change}".rstrip()


def _lines_by_folder(code: Code, changes: dict[str, str]) -> Iterator[str]:
    yield f"{len(changes):,} with {bytes_(sum(len(code[name].content) for name in changes))}"
    for folder, names in itertools.groupby(sorted(changes, key=posixpath.split), posixpath.dirname):
        files = ", ".join(posixpath.basename(name) + f" ({changes[name]})" * bool(changes[name]) for name in names)
        line = f"{folder or '.'}/: {files}"
        yield from textwrap.wrap(line, FOLDER_WIDTH, subsequent_indent="  ", break_on_hyphens=False)


def package_lines(job: Job, code: Code) -> Iterator[tuple[str, str]]:
    """Yield the packages that a site waits for."""
    if job.is_script:
        yield "packages", listed([f"{one.name}{one.specifier}" for one in requirements_of(job, code)], 12)


def show_all_changes(site: Site, code: Code) -> None:
    """Print the whole difference from the last approved files."""
    _show_difference(_changes(_last_approved(site) or {}, code))


def _show_changes(before: Code, code: Code, command_for_all: str) -> None:
    if before == code:
        show_lines(iter([("changes", "none since the last approved files")]))
        return
    show_lines(iter([("changes", "since the last approved files:")]))
    lines = list(_changes(before, code))
    shown = [line if len(line) <= MAX_WIDTH else f"{line[:MAX_WIDTH]}…" for line in lines[:MAX_LINES]]
    _show_difference(shown)
    if shown != lines:
        says = f"This is only a part of the difference, which has {len(lines):,} lines. Read all: {command_for_all}"
        show_lines(iter([("warning", says)]))


def _show_difference(lines: Iterable[str]) -> None:
    for line in lines:
        click.secho(escape_unprintable(line), fg={"+": "green", "-": "red"}.get(line[:1]))


def _changes(before: Code, code: Code) -> Iterator[str]:
    for name in sorted(before.keys() | code.keys()):
        if name not in code:
            yield f"--- {name} is left out"
        elif before.get(name) != code[name]:
            yield from _difference(name, before.get(name, CodeFile(b"")), code[name])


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


def _leaving(site: Site, job: Job) -> Iterator[tuple[str, str]]:
    swarm = job.swarm
    sent = disclosures_of(job, is_solo=site.own in job.solo, is_exact=not _why_not_exact(site, job))
    yield "sends", "at most these, to the job's sites and its submitter:" if sent else "no figure of its records"
    yield from (("", f"- {one}") for one in sent)
    if sent and (columns := columns_of(swarm)):
        yield "", f"These come from the columns {', '.join(columns)}."
    if site.own in job.solo:
        yield "", "No model and no pooled value leaves this site."
        yield from external_lines(site, job)
    elif epsilon := swarm.privacy.epsilon:
        yield "", f"Noise gives each {swarm.privacy.unit} ε = {epsilon:g} for this job."
        if job.is_script:
            yield "", "The number of records also has noise."
            yield "", READ_THE_SCRIPT
    else:
        yield "", "Trained weights can reveal records."
    details = "with its message" if site.peer.jobs.shares_errors else "without its message"
    if job.is_script and site.peer.jobs.shares_errors and not swarm.privacy.is_on:
        details += " or the end of standard error"
    if swarm.privacy.is_on and not site.peer.jobs.shares_errors:
        details = "only if it is in the script's syntax or first imports"
    yield "", f"All members see the job's state here, and the type and line of a failure, {details}."


def external_lines(site: Site, job: Job) -> Iterator[tuple[str, str]]:
    """Yield whether this site sends its metrics, if it only measures the model of a job with noise."""
    if site.own in job.external and job.swarm.privacy.is_on:
        why_not = _why_not_exact(site, job)
        yield ("", f"No metric leaves this site, because {why_not}.") if why_not else ("warning", EXACT)


def _why_not_exact(site: Site, job: Job) -> str:
    budget = JobBudget(site.peer.store.folder)
    return why_not_exact(job, site.own, site.peer.train.max_epsilon, budget, site.folders.known_jobs())
