"""A site's records of its jobs and decisions. The daemon writes them, and commands read them without a daemon.

DIR/jobs/NAME/              the job's own device (`peer.jobs.folder`)
DIR/job-record.jsonl        a line for each approval, start and end
state/jobs/known/ID.job     the description
state/jobs/known/ID.record  a `JobRecord`; it outlasts `job remove`
state/jobs/known/ID.curves  a `JobProgress`
state/jobs/files/           the content store of the jobs in the queue
state/jobs/outbox/          the files of a job that is being submitted
state/jobs/approved-code    the last archive that the operator has approved
"""

import contextlib
import datetime
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from peer.config.peer_file import PeerFile
from peer.core.jobs.posts import JobMetrics, JobPost
from peer.core.messages import PeerId, decoded_in_threads
from peer.errors import ConfigError
from peer.jobs.job import Job, read_job
from peer.status.jobs import JobRow
from peer.status.progress import JobProgress
from peer.store.content_folder import as_store_errors, make_private
from peer.store.record import read_record, write_record
from peer.system.atomic import atomic_write, flush_to_disk

JOBS = "jobs"
CODE, STATE, LOG = "code", "state", "log"  # in a job's folder; the log is in its state
DESCRIPTION = "job"  # in a folder of the outbox, beside each attachment under its digest
JOURNAL_FILE = "job-record.jsonl"

Approver = Literal["", "operator", "submitter", "code", "founders"]
"""The last two are values of `jobs.approval`."""

PERSONS = ("operator", "submitter")


@decoded_in_threads
class JobRecord(msgspec.Struct, frozen=True, array_like=True):
    """One job at this device."""

    row: JobRow
    post: JobPost = JobPost()
    approved_by: Approver = ""
    error: str = ""  # the whole message of a local failure or obstacle; it can quote records
    is_removed: bool = False
    metrics: dict[PeerId, JobMetrics] = {}  # of the solo sites
    allows_exact_metrics: bool = False  # the approval lets this external site measure a private model without noise


class KnownJob(NamedTuple):
    """A job with its record."""

    job: Job
    record: JobRecord

    @property
    def name(self) -> str:
        return self.record.row.name


class JobFolders:
    """The places of a site's jobs. Methods raise `StoreError` if the disk fails."""

    def __init__(self, peer: PeerFile) -> None:
        self.site = peer.swarm.file.parent
        state = peer.store.folder / JOBS
        self.known = state / "known"
        self.files = state / "files"
        self.outbox = state / "outbox"
        self.approved_code = state / "approved-code"

    def folder_of(self, name: str) -> Path:
        return self.site / JOBS / name

    def records(self) -> list[JobRecord]:
        """Return all records, oldest job first."""
        found = (read_record(path, JobRecord) for path in self.known.glob("*.record"))
        return sorted(filter(None, found), key=lambda record: (record.row.submitted_s, record.row.id))

    def record(self, job_id: str) -> JobRecord | None:
        return read_record(self.known / f"{job_id}.record", JobRecord)

    def job(self, job_id: str) -> Job | None:
        """Return a description, or None if its file is missing or changed."""
        try:
            job = read_job((self.known / f"{job_id}.job").read_bytes())
        except OSError, ConfigError:
            return None
        return job if job.id.hex() == job_id else None

    def known_jobs(self) -> Iterator[KnownJob]:
        for record in self.records():
            if (job := self.job(record.row.id)) is not None:
                yield KnownJob(job, record)

    def write_job(self, job: Job) -> None:
        with as_store_errors(self.known):
            make_private(self.known)
        atomic_write(self.known / f"{job.id.hex()}.job", job.content)

    def write_record(self, record: JobRecord) -> None:
        write_record(self.known / f"{record.row.id}.record", record)

    def progress(self, job_id: str) -> JobProgress:
        return read_record(self.known / f"{job_id}.curves", JobProgress) or JobProgress()

    def write_progress(self, job_id: str, progress: JobProgress) -> None:
        write_record(self.known / f"{job_id}.curves", progress)

    def remove_progress(self, job_id: str) -> None:
        with as_store_errors(self.known):
            (self.known / f"{job_id}.curves").unlink(missing_ok=True)

    @contextlib.contextmanager
    def in_outbox(self, job: Job, contents: Sequence[bytes]) -> Iterator[str]:
        """Yield the name of a temporary folder with a new job and the content of its attachments."""
        with as_store_errors(self.outbox):
            make_private(self.outbox)
            temporary = tempfile.TemporaryDirectory(dir=self.outbox)
        with temporary as folder:
            atomic_write(Path(folder, DESCRIPTION), job.content, durable=False)
            for attachment, content in zip(job.attachments, contents, strict=True):
                atomic_write(Path(folder, attachment.digest.hex()), content, durable=False)
            yield Path(folder).name

    def note(self, event: str, known: KnownJob, **fields: object) -> None:
        """Append a line to the site's record, durably."""
        job = known.job
        line = {
            "time": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
            "event": event,
            "job": known.name,
            **fields,
            "id": job.id.hex(),
            "submitter": job.author,
            "command": job.command or [job.program],
            "options": job.options,
            "code_sha256": job.code.sha256.hex(),
            "sites": job.sites,
        }
        path = self.site / JOURNAL_FILE
        with as_store_errors(path), path.open("a+b") as file:
            size = os.fstat(file.fileno()).st_size
            is_torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"  # by a power cut
            file.write(b"\n" * is_torn + msgspec.json.encode(line) + b"\n")
            file.flush()
            flush_to_disk(file.fileno())
