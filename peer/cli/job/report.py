"""`report` for a site of jobs, and for the folders of several jobs."""

import time
from collections.abc import Sequence
from pathlib import Path

from peer.cli.formatting import seconds
from peer.cli.job.differences import differing_files
from peer.cli.job.site import Site
from peer.cli.job_folders import is_site
from peer.cli.job_progress import curves_at, with_progress
from peer.cli.status_view import history_of
from peer.cli.terminal import PEER_FILE, command_for, peer_file_in, site_of
from peer.errors import ConfigError
from peer.jobs.records import JOBS, JobRecord
from peer.jobs.report_page import ComparedJob, jobs_html
from peer.status.progress import CurvePoint, sendable
from peer.system.atomic import atomic_path
from peer.versions.ledger import SavedVersions
from peer.versions.report.site_curves import SiteCurves
from peer.versions.report.version_page import may_show_curve


def is_comparison(folders: Sequence[Path]) -> bool:
    """Return whether `folders` name jobs to compare. One job with a version has the report of that instead."""
    are_jobs = all(_is_site(folder) or _is_job(folder) for folder in folders)
    return are_jobs and (len(folders) > 1 or _is_site(folders[0]) or not _has_version(folders[0]))


def _has_version(folder: Path) -> bool:
    return (folder / PEER_FILE).is_file() and SavedVersions.of(peer_file_in(folder)).current is not None


def _is_site(folder: Path) -> bool:
    return (folder / PEER_FILE).is_file() and is_site(peer_file_in(folder))


def _is_job(folder: Path) -> bool:
    """A job may have no folder yet."""
    return folder.resolve().parent.name == JOBS and _is_site(site_of(folder))


def write_jobs_report(folders: Sequence[Path], number: int | None, out: Path, mean_over: str = "") -> int:
    """Write the comparison of these jobs, and of all jobs whose models these sites get. Return their number."""
    if number is not None:
        raise ConfigError(f"a version belongs to one job; name only its folder, DIR/{JOBS}/NAME")
    jobs: dict[str, tuple[Site, JobRecord]] = {}
    for folder in folders:
        if _is_site(folder):
            site = Site(folder)
            records = [record for record in site.records() if record.row.gets_model]
        else:
            site = Site(site_of(folder))
            records = [site.record_in(folder)]
        jobs |= {record.row.id: (site, record) for record in records}
    if not jobs:
        raise ConfigError(
            f"{folders[0]}: this device has no part in a job yet; see `{command_for('job list', folder)}`"
        )
    files = differing_files([(site.folder_of(record), record.row) for site, record in jobs.values()])
    compared = [_compared(*job)._replace(files=words) for job, words in zip(jobs.values(), files, strict=True)]
    with atomic_path(out, replaces=True) as path:
        path.write_text(jobs_html(f"Jobs of {site.swarm.name}", compared, mean_over), encoding="utf-8")
    return len(jobs)


def _compared(site: Site, record: JobRecord) -> ComparedJob:
    row = with_progress(site.peer, record).row
    curves = curves_at(site.peer, record)
    return ComparedJob(row, seconds(row.time_s(time.time())), curves if curves.points else _own_curve(site, record))


def _own_curve(site: Site, record: JobRecord) -> SiteCurves:
    """Sites send no curves with noise, but this one may show its own on a common test set."""
    row, folder = record.row, site.folder_of(record)
    if row.version is None or not (folder / PEER_FILE).is_file():
        return SiteCurves()
    peer = peer_file_in(folder)
    saved = SavedVersions.of(peer)
    if saved.current is None or not may_show_curve(saved, saved.current, site.own):
        return SiteCurves()
    points = (point for point in history_of(peer) if point.round <= row.version.round)
    curve = [CurvePoint(point.round, point.at_s, score=sendable(point.accuracy)) for point in points]
    return SiteCurves(row.metric, {"this site": curve} if curve else {})
