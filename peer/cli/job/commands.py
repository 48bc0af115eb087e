"""The commands of `job` for jobs that exist. `submit.py` makes new ones."""

import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from peer.cli.job.differences import differing_files
from peer.cli.job.news import JobNews
from peer.cli.job.output import only_json
from peer.cli.job.site import ARRIVAL_S, LOOK_S, Site
from peer.cli.job_progress import with_progress
from peer.cli.job_view import detail_lines, show_lines, show_list, with_local_error
from peer.cli.terminal import PEER_FILE, command_for, echo_json, folder_argument, is_terminal, json_option
from peer.control import calls
from peer.control.calls import Call, JobRequest
from peer.errors import ConfigError, DeadlineError, MurmurationError
from peer.jobs.averages import averages_over
from peer.jobs.records import JobRecord
from peer.quoting import escape_unprintable, listed
from peer.status.jobs import JobList, JobRow

FILES_S = 60.0  # that `approve` waits for a job's files, and `wait` for the rest of a search


def names_argument[F: Callable[..., None]](command: F) -> F:
    """Add NAME... [DIR], which `_site_and_names` splits."""
    return click.argument("words", metavar="NAME... [DIR]", nargs=-1, required=True)(json_option(command))


def _site_and_names(words: Sequence[str]) -> tuple[Site, Sequence[str]]:
    """The last word is the site's folder, unless that is the current one."""
    last = Path(words[-1])
    has_folder = len(words) > 1 and ((last / PEER_FILE).exists() or "/" in words[-1] or not Path(PEER_FILE).exists())
    return (Site(last), words[:-1]) if has_folder else (Site(Path()), words)


@click.command("list")
@folder_argument
@click.option("--name", help="Only the jobs of this search.")
@click.option("--mean-over", metavar="KEY", help="Average each search's scores over this key of --over.")
@click.option("--all", "shows_all", is_flag=True, help="Show all jobs and sites, also if they do not fit a screen.")
@json_option
def list_(folder: Path, name: str | None, mean_over: str | None, shows_all: bool, as_json: bool) -> None:
    """Compare the jobs of the site in DIR (default: here): state, score, time, and differing arguments and files."""
    if as_json and mean_over:
        raise click.UsageError("--json has each job's score and options; leave out --mean-over")
    site = Site(folder)
    records = site.records() if name is None else site.all_named(name)
    if records or as_json:
        _list(site, records, as_json=as_json, shows_all=shows_all, mean_over=mean_over)
    else:
        click.echo(f"No jobs yet. A founder sends one: {command_for('job submit', folder)} -- python train.py {{data}}")


def _list(
    site: Site, records: Sequence[JobRecord], *, as_json: bool, shows_all: bool = True, mean_over: str | None = None
) -> None:
    rows = tuple(with_progress(site.peer, record).row for record in records)
    if as_json:
        echo_json(JobList(jobs=rows))
    else:
        files = differing_files([(site.folder_of(record), record.row) for record in records])
        show_list(rows, files, averages_over(mean_over, rows) if mean_over else [], shows_all=shows_all)
    if not all(row.has_ended for row in rows):
        site.note_if_stopped()


@click.command()
@click.argument("name")
@folder_argument
@json_option
def show(name: str, folder: Path, as_json: bool) -> None:
    """Show each site's state of the job NAME: its progress, or why it waits or has failed. A search gets a list."""
    site = Site(folder)
    records = site.all_named(name)
    if records[0].row.search == name:
        _list(site, records, as_json=as_json)
        return
    row = with_local_error(with_progress(site.peer, records[0]), site.own)
    if as_json:
        echo_json(row)
    else:
        show_lines(detail_lines(row, site.folder_of(records[0])))
    if not row.has_ended:
        site.note_if_stopped()


@click.command()
@click.argument("name")
@folder_argument
@click.option(
    "--timeout", type=click.FloatRange(min=0), metavar="SECONDS", help="Give up after this time, with code 124."
)
@json_option
def wait(name: str, folder: Path, timeout: float | None, as_json: bool) -> None:
    """Wait until the job or the search NAME has ended, also if it has not arrived yet.

    The exit code is 0 only after a success, and `murmuration export DIR/jobs/NAME` then works. A job with
    --alone or --measure has metrics instead of a model.
    """
    site = Site(folder)
    site.note_if_stopped()
    records = _ended(site, name, math.inf if timeout is None else timeout)
    if records[0].row.search == name:
        _list(site, records, as_json=as_json)
        if failed := [record.row.name for record in records if _why_no_model(site, record)]:
            raise MurmurationError(f"no success in {listed(failed)}; see `murmuration job show {failed[0]}`")
        return
    (record,) = records
    row = with_local_error(record, site.own)
    if as_json:
        echo_json(row)
    if cause := _why_no_model(site, record):
        raise MurmurationError(escape_unprintable(f"job {name} {cause}; see `murmuration job show {row.name}`"))
    if not as_json:
        export = f"{command_for('export', site.folder_of(record))} -o model"
        step = command_for("job list", folder) if row.mode else export
        click.echo(escape_unprintable(f"{name}: {'; '.join(filter(None, [row.state_line, row.figure]))}. Next: {step}"))


def _ended(site: Site, name: str, timeout_s: float) -> list[JobRecord]:
    """Return the jobs of this name after their end, and print their news until then. Raises `DeadlineError`."""
    deadline, news = time.monotonic() + timeout_s, JobNews(site, name)
    records: list[JobRecord] = []
    are_all, expected_until = False, math.inf
    while True:
        records = [site.newest(record) for record in records] if are_all else site.find_all(name)
        are_all = are_all or site.are_all(name, records)
        unended = [record for record in records if record.row.gets_model and not record.row.has_ended]
        if are_all and not unended:
            return records
        expected_until = math.inf if unended or not records else min(expected_until, time.monotonic() + FILES_S)
        if time.monotonic() > expected_until:
            found = f"only {len(records)} of the {records[0].row.search_size} jobs of search {name} have arrived"
            raise MurmurationError(f"{found}, and these have ended; its `job submit` may have been interrupted")
        news.show(unended)
        if time.monotonic() > deadline:
            raise DeadlineError(f"job {name} has not ended within {timeout_s:g} s")
        time.sleep(LOOK_S)


def _why_no_model(site: Site, record: JobRecord) -> str:
    row = record.row
    if not row.gets_model:
        return "has other sites, so this device does not get its model"
    if row.state != "done":
        return f"is no success ({row.state_line})"
    if row.mode:
        return ""
    has_model = row.version is not None or record.post.stage == "done"
    return "" if has_model and site.folder_of(record).exists() else "is done, but this device does not have its model"


@click.command()
@names_argument
@click.option("-y", "--yes", is_flag=True, help="Approve without the question.")
def approve(words: tuple[str, ...], yes: bool, as_json: bool) -> None:
    """Let the site in DIR (default: here) run these jobs.

    For each job, it shows the command, the files, their difference from the last approved ones, and what will leave
    the site. Approved code has all rights of this user. The approval covers exactly that job. The name of a search
    stands for all its jobs.
    """
    site, names = _site_and_names(words)
    rows = []
    earlier: dict[object, str] = {}
    with only_json(as_json) as show_json:
        for name, named in [(name, _open_jobs(site, name, ARRIVAL_S)) for name in names]:
            records = [record for one in named if _shown(site, record := _with_files(site, one), earlier)]
            what = f"these {len(records)} jobs of {name}" if len(records) > 1 else name
            asks = not yes and any(not record.row.has_ended for record in records)
            if asks and not _agrees(f"Run {what} at this site?"):
                click.echo(f"skipped    {name}\n")
                continue
            for record in records:
                rows.append(calls.APPROVE.send(site.peer, JobRequest(id=record.row.id)))
                click.echo(f"approved   {record.row.name}\n")
        show_json(JobList(jobs=tuple(rows)))


def _open_jobs(site: Site, name: str, patience_s: float) -> list[JobRecord]:
    """Return the job with this name, or those of a search that have not ended, if there are any."""
    records = site.all_named(name, patience_s=patience_s)
    return [record for record in records if not record.row.has_ended] or records


def _shown(site: Site, record: JobRecord, earlier: dict[object, str]) -> bool:
    """Print what an approval covers. Return whether this site can give one."""
    from peer.cli.job.review import show_job
    from peer.jobs.attachments import read_code

    described = site.folders.job(record.row.id)
    if described is None:
        return True
    if site.own not in described.sites:
        click.echo(f"skipped    {record.row.name} needs no approval here, because it has other sites\n")
        return False
    if not record.row.has_ended and (record.post.stage != "declined" or not record.post.reason):
        show_job(site, record, described, read_code(site.folders.files, described), earlier)
    return True


@click.command()
@click.argument("name")
@folder_argument
def diff(name: str, folder: Path) -> None:
    """Show the whole difference between the files of the job NAME and the last ones that were approved in DIR."""
    from peer.cli.job.review import show_all_changes
    from peer.jobs.attachments import read_code

    site = Site(folder)
    record = _with_files(site, site.named(name, patience_s=ARRIVAL_S))
    described = site.folders.job(record.row.id)
    if described is None or record.row.has_ended or not record.row.gets_model:
        raise ConfigError(f"job {record.row.name} waits for no approval at this site")
    show_all_changes(site, read_code(site.folders.files, described))


def _with_files(site: Site, record: JobRecord) -> JobRecord:
    deadline = time.monotonic() + FILES_S
    while not (record.post.stage or record.row.has_ended) and any(one.peer == site.own for one in record.row.sites):
        if time.monotonic() > deadline or not site.is_running:
            raise MurmurationError(f"the files of job {record.row.name} have not arrived yet")
        time.sleep(LOOK_S)
        record = site.newest(record)
    return record


def _agrees(question: str) -> bool:
    if not is_terminal():
        raise ConfigError("this needs an answer on a terminal, or -y")
    return click.confirm(question)


def _send_all(call: Call[JobRequest, JobRow], words: Sequence[str], done: str, *, as_json: bool) -> None:
    site, names = _site_and_names(words)
    if call in (calls.REMOVE, calls.RELEASE):
        records = [record for name in names for record in site.all_named(name)]
    else:
        records = [record for name in names for record in _open_jobs(site, name, ARRIVAL_S)]
    rows = []
    for record in records:
        rows.append(call.send(site.peer, JobRequest(id=record.row.id)))
        click.echo(f"{done:<11}{record.row.name}", err=as_json)
    if as_json:
        echo_json(JobList(jobs=tuple(rows)))


@click.command()
@names_argument
def decline(words: tuple[str, ...], as_json: bool) -> None:
    """Refuse to run these jobs at the site in DIR (default: here). A job fails if it then has too few sites."""
    _send_all(calls.DECLINE, words, "declined", as_json=as_json)


@click.command()
@names_argument
def cancel(words: tuple[str, ...], as_json: bool) -> None:
    """End these jobs at all sites. Only a founder can do this. Sites that are offline follow when they reconnect."""
    _send_all(calls.CANCEL, words, "cancelled", as_json=as_json)


@click.command()
@names_argument
def release(words: tuple[str, ...], as_json: bool) -> None:
    """Get back the ε that these jobs have reserved at the site in DIR (default: here), and have not used.

    The site does that by itself three times. Members see how early a job ends, so each further release can disclose
    one more bit about the records. `status` names the jobs that wait for it.
    """
    _send_all(calls.RELEASE, words, "released", as_json=as_json)


@click.command()
@names_argument
@click.option("-y", "--yes", is_flag=True, help="Delete without the question that a terminal gets.")
def remove(words: tuple[str, ...], yes: bool, as_json: bool) -> None:
    """Delete the folders of these ended jobs at this site, with their models and all files that they have written."""
    if is_terminal() and not yes:
        click.confirm(f"Delete the models and files of {', '.join(_site_and_names(words)[1])}?", abort=True, err=True)
    _send_all(calls.REMOVE, words, "removed", as_json=as_json)
