"""Gets the progress of a job's sites for commands. `site` has the settings of the device that knows the job."""

from msgspec.structs import replace

from peer.config.peer_file import PeerFile
from peer.control.calls import JOB_PROGRESS, JobRequest
from peer.control.client import NoAnswerError, RequestRefusedError
from peer.jobs.records import JobFolders, JobRecord
from peer.status.progress import JobProgress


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
