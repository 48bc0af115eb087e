"""The daemon's side of `job submit`, `approve`, `decline`, `cancel`, `release` and `remove`, and of `continue`."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import structlog
from msgspec.structs import replace

from peer.admission.register import JOINED
from peer.control import calls
from peer.control.calls import Call, Empty, JobRequest, SubmitRequest, WaitEnded
from peer.control.routing import Routes
from peer.core.jobs.posts import MAX_JOBS, SitePost
from peer.core.jobs.queue import UNFINISHED, QueuedJob, QueueView
from peer.core.marks import marks_of
from peer.core.messages import PeerId
from peer.errors import ConfigError, IntegrityError
from peer.jobs import folder as job_folder
from peer.jobs.board import JobBoard
from peer.jobs.book import JobBook, with_post
from peer.jobs.files import JobFiles
from peer.jobs.job import MAX_SITES, Job, read_job
from peer.jobs.records import DESCRIPTION, JobRecord, KnownJob
from peer.jobs.rows import first_row
from peer.jobs.steps import JobSteps
from peer.net.transport import Offload
from peer.quoting import listed
from peer.status.jobs import JobRow, SiteList, SiteRow
from peer.status.metrics import MetricsTable
from peer.status.progress import JobProgress
from peer.store.content_folder import as_store_errors

log = structlog.get_logger()


class JobCommands:
    """The commands of a site in the swarm `swarm_id`. `exclusive(work)` runs between two steps of the service.

    `missing(job, view)` returns the sites that a job waits for, and `progress(id)` the figures of its sites.
    """

    def __init__(
        self,
        swarm_id: bytes,
        board: JobBoard,
        book: JobBook,
        files: JobFiles,
        steps: JobSteps,
        offload: Offload,
        exclusive: Callable[[Callable[[QueueView], Awaitable[Job]]], Awaitable[JobRow]],
        missing: Callable[[QueuedJob, QueueView], set[PeerId]],
        progress: Callable[[bytes], JobProgress],
    ) -> None:
        self._swarm_id = swarm_id
        self._board = board
        self._book = book
        self._files = files
        self._steps = steps
        self._offload = offload
        self._exclusive = exclusive
        self._missing = missing
        self._progress = progress
        self.handlers: dict[Call[Any, Any], Callable[[Any], Awaitable[Any]]] = {
            calls.JOB_SITES: self._sites,
            calls.JOB_PROGRESS: self._progress_of,
            calls.SUBMIT: lambda request: exclusive(partial(self._submit, request)),
            calls.APPROVE: partial(self._on_job, self._approve),
            calls.DECLINE: partial(self._on_job, self._decline),
            calls.CANCEL: partial(self._on_job, self._cancel),
            calls.RELEASE: partial(self._on_job, lambda known, _: steps.confirm_release(known.job)),
            calls.REMOVE: partial(self._on_job, self._remove),
            calls.CONTINUE: self._end_wait,
        }

    def routes(self) -> Routes:
        routes = Routes()
        for call, handler in self.handlers.items():
            routes.handle(call)(handler)
        return routes

    async def _on_job(self, handler: Callable[[KnownJob, QueueView], Awaitable[None]], request: JobRequest) -> JobRow:
        async def work(view: QueueView) -> Job:
            known = self._book.jobs.get(bytes.fromhex(request.id))
            if known is None:
                raise ConfigError(f"this device has no job with the id {request.id}")
            await handler(known, view)
            return known.job

        return await self._exclusive(work)

    async def _progress_of(self, request: JobRequest) -> JobProgress:
        return self._progress(bytes.fromhex(request.id))

    async def _end_wait(self, _: Empty) -> WaitEnded:
        """End the wait of the running job, or else that of the oldest one."""
        names: list[str] = []

        async def work(view: QueueView) -> Job:
            jobs = sorted(view.jobs, key=lambda job: view.own not in view.runners(job))
            for queued in (job for job in jobs if view.own in job.sites):
                if missing := self._missing(queued, view):
                    job, given_up = self._book.jobs[queued.id].job, queued.given_up_by([view.own]) | missing
                    await self._book.change(job, partial(with_post, given_up=marks_of(given_up)), "continued")
                    names.extend(sorted(map(self._board.name_of, missing)))
                    return job
            raise ConfigError("no job that has begun here waits for a site; `murmuration job list` shows all waits")

        row = await self._exclusive(work)
        return WaitEnded(sites=f"{listed(names)} in job {row.name}")

    async def _sites(self, _: Empty) -> SiteList:
        board = self._board
        board.refresh()
        joined = {peer for peer, document in board.documents.items() if JOINED in document.source}
        rows = []
        for peer in sorted((joined | board.online) - board.gone()):
            post = board.documents[peer].site if peer in board.documents else None
            rows.append(
                SiteRow(
                    peer=peer,
                    name=board.name_of(peer),
                    is_online=peer in board.online,
                    is_known=post is not None,
                    trains=(post or SitePost()).trains,
                    has_data=(post or SitePost()).has_data,
                    only_measures=(post or SitePost()).only_measures,
                )
            )
        return SiteList(own=board.own, is_founder=board.own in board.founders, sites=tuple(rows))

    async def _submit(self, request: SubmitRequest, view: QueueView) -> Job:
        self._check_founder("submit")
        outbox = self._book.folders.outbox / request.folder
        with as_store_errors(outbox):
            job = read_job(await self._offload((outbox / DESCRIPTION).read_bytes))
        if (job.author, job.swarm_id) != (view.own, self._swarm_id):
            raise ConfigError("this job was made for another device")
        if job.id in self._book.jobs:
            raise ConfigError("this job was submitted before")
        await self._make_room(view)
        await self._files.add(outbox / DESCRIPTION)
        for attachment in job.attachments:
            if await self._files.add(outbox / attachment.digest.hex(), job.author) != attachment.digest:
                raise IntegrityError(f"{outbox}: a file has changed while the job was being submitted")
        await self._book.add(job, first_row(job, view.own, self._board.name_of(view.own)))
        await self._steps.receive(job, ())
        await self._board.add_entry(job.id)
        return job

    async def _make_room(self, view: QueueView) -> None:
        """An ended job makes way, although an offline member then never gets its result."""
        surplus = len(self._board.entries()) + 1 - MAX_JOBS
        ended = [job.id for job in view.jobs if job.author == view.own and job.post_of(view.own).outcome]
        if surplus > len(ended):
            raise ConfigError(f"the queue is full with {MAX_JOBS} jobs; wait for one, or cancel one of yours")
        await self._board.remove_entries(ended[: max(0, surplus)])

    async def _approve(self, known: KnownJob, view: QueueView) -> None:
        job, stage = known.job, known.record.post.stage
        if known.record.approved_by and stage in ("done", "failed", "stopped"):
            return
        self._check_open(known, view)
        if not all(self._files.has(attachment.digest) for attachment in job.attachments):
            raise ConfigError(f"the files of job {known.name} have not arrived yet")
        if objection := await self._steps.objection(job):
            raise ConfigError(f"this site's train.max_epsilon rules out job {known.name}, because {objection}")
        await self._steps.approve(job, "operator", stages=("declined", *UNFINISHED))

    async def _decline(self, known: KnownJob, view: QueueView) -> None:
        if known.record.post.stage != "declined":
            self._check_open(known, view)
            await self._steps.decline(known.job)

    def _check_open(self, known: KnownJob, view: QueueView) -> None:
        if view.own not in known.job.sites:
            raise ConfigError(f"this device is no site of job {known.name}")
        is_open = any(job.id == known.job.id and view.is_open_for(job, view.own) for job in view.jobs)
        if not is_open or known.record.post.stage in ("done", "failed", "stopped"):
            raise ConfigError(f"job {known.name} has ended here; `murmuration job show {known.name}` shows how")

    async def _cancel(self, known: KnownJob, _view: QueueView) -> None:
        self._check_founder("cancel")
        if known.record.row.has_ended and known.record.row.state != "cancelled":
            raise ConfigError(f"job {known.name} has ended already; `murmuration job remove` deletes its folder")
        await self._book.change(known.job, partial(with_post, cancels=True), "cancelled")

    def _check_founder(self, action: str) -> None:
        if self._board.own not in self._board.founders:
            raise ConfigError(f"only founders {action} jobs; `murmuration swarm founders` shows who they are")

    async def _remove(self, known: KnownJob, view: QueueView) -> None:
        is_running = any(job.id == known.job.id and view.own in view.runners(job) for job in view.jobs)
        if is_running or not known.record.row.has_ended:
            raise ConfigError(f"job {known.name} has not ended; first cancel or decline it")
        self._files.withdraw_result(known.job)
        await self._offload(job_folder.remove, self._book.folder_of(known.job))
        await self._book.change(known.job, _removed, "removed")
        await self._offload(self._book.folders.remove_progress, known.record.row.id)
        log.info("job_removed", job=known.name)


def _removed(record: JobRecord) -> JobRecord:
    """The post stays, because other members may still need this site's answer."""
    post = record.post
    stage = "stopped" if post.stage in ("", *UNFINISHED) else post.stage
    result = post.result and replace(post.result, file=b"")
    row = replace(record.row, sites=(), version=None, metrics=MetricsTable())
    return replace(
        with_post(record, stage=stage, result=result, num_metrics=MAX_SITES), row=row, error="", is_removed=True
    )
