"""Gets the progress of a job's sites for commands. `site` has the settings of the device that knows the job."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from peer.config.peer_file import PeerFile
from peer.control.calls import JOB_PROGRESS, JobRequest
from peer.control.client import NoAnswerError, RequestRefusedError
from peer.jobs.records import JobFolders, JobRecord
from peer.quoting import short_id
from peer.status.progress import JobProgress

if TYPE_CHECKING:
    from peer.versions.report.site_curves import SiteCurves


def progress_at(site: PeerFile, record: JobRecord) -> JobProgress:
    """Return the figures and the curves of a job's sites, from the daemon or else from the disk."""
    try:
        return JOB_PROGRESS.send(site, JobRequest(id=record.row.id))
    except NoAnswerError, RequestRefusedError:
        return JobFolders(site).progress(record.row.id)


def with_progress(site: PeerFile, record: JobRecord) -> JobRecord:
    """Return a record whose row has the newest figures of its training sites."""
    if all(one.state != "training" for one in record.row.sites):
        return record
    return replace(record, row=record.row.with_progress(progress_at(site, record)))


def curves_at(site: PeerFile, record: JobRecord) -> SiteCurves:
    """Return the curves that the sites of a job have sent."""
    from peer.versions.report.site_curves import SiteCurves  # `job list` must start quickly

    names = {one.peer: one.name for one in record.row.sites}
    sites = {peer: one for peer, one in progress_at(site, record).sites.items() if one.curve and peer in names}
    metric = next((one.newest.metric for one in sites.values() if one.newest.metric), "score")
    are_unique = len(set(names.values())) == len(names)
    labels = {peer: names[peer] + f" ({short_id(peer)})" * (not are_unique) for peer in sites}
    return SiteCurves(metric, {labels[peer]: one.curve for peer, one in sites.items()})
