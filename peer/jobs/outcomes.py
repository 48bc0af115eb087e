"""Brings a site's records up to date with the queue. Functions raise `StoreError` if the disk fails."""

import contextlib
from collections.abc import Callable
from functools import partial

import structlog
from msgspec.structs import replace

from peer.core.jobs.posts import mark_of
from peer.core.jobs.queue import QueuedJob, QueueView
from peer.core.messages import PeerId
from peer.errors import MurmurationError
from peer.jobs import folder as job_folder
from peer.jobs.book import JobBook
from peer.jobs.job import Job
from peer.jobs.records import STATE, JobRecord
from peer.jobs.results import version_row
from peer.jobs.rows import LEFT_QUEUE, JobDescriber, with_metrics, with_version
from peer.net.transport import Offload

log = structlog.get_logger()


async def record_outcome(book: JobBook, queued: QueuedJob, view: QueueView, offload: Offload) -> None:
    """Save the local post of a job. At the job's end, trim its folder and save its version."""
    job, record = book.jobs[queued.id]
    before, post = queued.post_of(view.own), view.own_post(queued)
    if post == before or record.is_removed:
        return
    has_ended = bool(post.outcome) and post.outcome != before.outcome
    version = record.row.version
    if has_ended:
        folder = book.folder_of(job)
        with contextlib.suppress(MurmurationError):  # a folder that is too large must not keep a job from ending
            await offload(job_folder.trim, folder, job)
        version = await offload(version_row, folder / STATE) if post.result else None
        log.info("job_ended", job=record.row.name, outcome=post.outcome)

    def ended(newest: JobRecord) -> JobRecord:
        return replace(newest, post=post, row=with_version(newest.row, version)) if newest.post == before else newest

    await book.change(job, ended, "ended" * has_ended, outcome=post.outcome)


async def record_rows(book: JobBook, view: QueueView, name_of: Callable[[PeerId], str]) -> None:
    """Save the row of each job that has changed."""
    names = {mark_of(job.id): book.jobs[job.id].name for job in view.jobs}
    describer = JobDescriber(view, name_of, names)
    queue = {job.id: job for job in view.jobs}
    for job, record in list(book.jobs.values()):
        change = partial(_described, describer, job, queue[job.id]) if job.id in queue else _without_entry
        if not record.is_removed and change(record) != record:
            await book.change(job, change)


def _described(describer: JobDescriber, job: Job, queued: QueuedJob, record: JobRecord) -> JobRecord:
    return replace(record, row=with_metrics(describer.row(queued, record.row), job, record.metrics))


def _without_entry(record: JobRecord) -> JobRecord:
    """The queue does not wait for a member that has no part in a job, so that member may never learn the outcome."""
    if record.row.has_ended:
        return record
    row = replace(record.row, state="cancelled", detail=LEFT_QUEUE, needs_approval=False, trains_here=False)
    return replace(record, row=row, is_removed=not row.gets_model)
