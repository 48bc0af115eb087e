"""Lets the commands for one device work on a job's folder, and points them away from its site's."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from peer.cli.job_view import detail_lines, show_lines, with_local_error
from peer.cli.terminal import PEER_FILE, command_for, echo_json, site_of
from peer.config.peer_file import PeerFile
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.errors import ConfigError
from peer.evaluation.metrics import ACCURACY
from peer.quoting import escape_unprintable
from peer.release import AGENT
from peer.status.device import Finding, Level, Status
from peer.status.versions import VersionStatus

if TYPE_CHECKING:
    from peer.jobs.records import JobRecord


def record_of(folder: Path, peer: PeerFile) -> JobRecord | None:
    """Return the site's record of the job in `folder`. None: it is no job, or was moved away from its site."""
    if peer.jobs.site is None or not (peer.jobs.site / PEER_FILE).is_file():
        return None
    from peer.jobs.records import JobFolders

    records = JobFolders(read_peer_file(peer.jobs.site / PEER_FILE)).records()
    return next((one for one in records if one.row.name == folder.resolve().name and not one.is_removed), None)


def no_model_error(folder: Path) -> ConfigError:
    """Return the error for a command that needs a model, and has got a site of jobs."""
    return ConfigError(
        f"{folder}: this swarm runs jobs, and each has its own model; name a job's folder, {folder / 'jobs'}/NAME "
        f"(see `{command_for('job list', folder)}`)"
    )


def check_is_no_site(folder: Path, peer: PeerFile) -> None:
    """Raise `no_model_error` for a site of jobs."""
    if is_site(peer):
        raise no_model_error(folder)


def is_site(peer: PeerFile) -> bool:
    """Return whether a device's swarm runs jobs. A running daemon still answers if its swarm file is damaged."""
    try:
        return read_swarm_file(peer.swarm.file).jobs
    except ConfigError:
        return False


def check_has_model(folder: Path, peer: PeerFile, swarm: SwarmFile) -> None:
    """Raise `ConfigError` for a site of jobs, or a job without a model. Print a note if the job is no success."""
    if swarm.jobs:
        raise no_model_error(folder)
    if (record := record_of(folder, peer)) is None or record.row.state == "done":
        return
    state = escape_unprintable(f"The state of job {record.row.name} is {record.row.state_line}.")
    if record.row.version is None and not any(peer.store.folder.glob("snapshots/checkpoint-*")):
        raise ConfigError(f"{folder}: this device has no model of this job. {state}")
    click.echo(f"note    {state}", err=True)


def record_of_resting_job(folder: Path, peer: PeerFile) -> JobRecord | None:
    """Return the record of the job in `folder`, unless its daemon runs."""
    if peer.jobs.site is None:
        return None
    from peer.store.ownership import lock_holder

    return record_of(folder, peer) if lock_holder(peer.store.folder / "daemon.lock") is None else None


def show_resting_job(record: JobRecord, folder: Path, peer: PeerFile, *, as_json: bool) -> None:
    """Print the status of a job that has no daemon now."""
    from peer.cli.job_progress import with_progress

    record = with_progress(read_peer_file(site_of(folder) / PEER_FILE), record)
    status = resting_status(record, peer)
    if as_json:
        echo_json(status)
        return
    show_lines(detail_lines(with_local_error(record, status.peer), folder))
    show_lines(iter([("all jobs", command_for("job list", site_of(folder)))]))


def resting_status(record: JobRecord, peer: PeerFile) -> Status:
    """Return the status of a job that has no daemon now."""
    from peer.identity import peer_id_of, public_key_in

    own = peer_id_of(public_key_in(peer.identity.key))
    row = with_local_error(record, own)
    swarm = read_swarm_file(peer.swarm.file)
    version = VersionStatus(state="ready", current=row.version, is_resting=True) if row.version else None
    return Status(
        peer=own,
        name=peer.identity.name,
        swarm=swarm.name,
        swarm_id=swarm_id(swarm).hex(),
        agent=AGENT,
        pid=0,
        uptime_s=0.0,
        state="done" if row.has_ended else "waiting",
        waiting_for="" if row.has_ended else row.detail.removeprefix("for "),
        round=row.version.round if row.version else 0,
        total_rounds=swarm.rounds.total,
        metric=row.metric or ACCURACY,
        version=version,
        jobs=(row,),
        is_job=True,
    )


def finding_of_job(folder: Path, peer: PeerFile) -> Finding:
    """Return the state of the job in `folder`, for `doctor`."""
    if (record := record_of(folder, peer)) is None:
        return Finding("job", "note", "This folder is that of a job, but no site has it in its folder of jobs.")
    row, site = record.row, site_of(folder)
    level: Level = "problem" if row.state in ("failed", "poor") else "fine"
    show = f"`{command_for(f'job show {row.name}', site)}` shows each site."
    do = f"{show} `{command_for('doctor', site)}` checks the network and the members."
    return Finding("job", level, f"The state of job {row.name} is {row.state_line}.", do)
