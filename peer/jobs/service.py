"""`JobService`: follows the queue in the shared state, and runs one job at a time.

    shared state ─▶ JobBoard ─▶ QueueView ─┬─▶ Scheduler ─▶ JobRun
         ▲                          ▲      ├─▶ JobSteps, in the background: files, check, result
         └────── posts ◀──────── JobBook ◀─┴── outcomes and rows

Each step of the service reads the whole queue again, so a restart needs no other code than a start.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import structlog
import trio
from msgspec.structs import replace
from starlette.routing import Route

from peer.config.peer_file import PeerFile
from peer.config.reading import read_peer_file
from peer.core.jobs.posts import JobPost, SitePost, mark_of
from peer.core.jobs.queue import UNFINISHED, QueuedJob, QueueView, Scheduler
from peer.core.marks import marks_of
from peer.core.messages import PeerId
from peer.daemon import Daemon
from peer.errors import ConfigError, MurmurationError
from peer.jobs.background import BackgroundWork, Work
from peer.jobs.board import JobBoard
from peer.jobs.book import JobBook, with_post
from peer.jobs.budget import WHY_ASKED, Accounts
from peer.jobs.commands import JobCommands
from peer.jobs.files import JobFiles
from peer.jobs.folder import PEER_FILE
from peer.jobs.following import JobFollower
from peer.jobs.job import MAX_JOB_BYTES, Job, read_job
from peer.jobs.outcomes import record_outcome, record_rows
from peer.jobs.records import STATE, JobFolders
from peer.jobs.rows import first_row
from peer.jobs.run import JobRun
from peer.jobs.steps import JobSteps
from peer.status.failures import QUEUEING
from peer.status.jobs import MAX_ROWS, JobRow
from peer.status.metrics import MetricsTable
from peer.store.content_folder import as_store_errors
from peer.system.file_changes import stamps_of
from peer.system.process_family import end_families

LOOK_S = 1.0  # pauses, bans and settings change without an event
PAUSE_S = 0.05  # between two steps, so that a burst of changes stays cheap
UNREADABLE = JobPost(stage="declined", outcome="failed", reason="it cannot read the job; it may need an update")
SETTINGS_TOPIC, APPROVAL_TOPIC, RELEASE_TOPIC = "settings of jobs", "approval", "unused budget"

log = structlog.get_logger()


class JobService:
    """The `Workload` of the daemon `site`. Tests pass another kind of run. Raises `StoreError` if the disk fails."""

    def __init__(self, site: Daemon, new_run: Callable[..., JobRun] = JobRun) -> None:
        parts = site.parts
        self.is_stopping = False
        self.epsilon_left: float | None = None
        self._site = site
        self._new_run = new_run
        self._settings = parts.peer
        self._settings_stamp: object = None
        self._notices = parts.notices
        self._offload = site.node.offload
        self._swarm_id = site.node.membership.config.swarm
        folders = JobFolders(parts.peer)
        self._board = JobBoard(site.node, site.state, site.admission.policy)
        self._book = JobBook(folders, self._board.own, self._offload)
        self._files = JobFiles(parts, folders.files)
        self._steps = JobSteps(self._board.own, self._book, self._files, lambda: self._settings, self._offload)
        self._scheduler = Scheduler()
        self._run: JobRun | None = None
        self._unreadable: set[bytes] = set()
        self._decided: dict[bytes, object] = {}  # the inputs of each job's last automatic decision
        self._work = BackgroundWork(parts, lambda: self._book.changed.set())
        self._follower = JobFollower(parts, self._files.transport, self._book, self._running)
        self._stepping = trio.Lock()
        self.commands = JobCommands(
            self._swarm_id,
            self._board,
            self._book,
            self._files,
            self._steps,
            self._offload,
            self._exclusive,
            self._missing,
            self._follower.progress,
        )

    def _running(self) -> bytes | None:
        return self._run.job.id if self._run else None

    def _missing(self, job: QueuedJob, view: QueueView) -> set[PeerId]:
        """Return the missing sites of a job that has begun here."""
        if self._book.jobs[job.id].record.row.started_s is None:
            return set()
        is_running = self._running() == job.id
        return (self._run.missing_sites() if self._run and is_running else set()) or view.lacking_sites(job)

    def routes(self) -> Sequence[Route]:
        return self.commands.routes()

    def rows(self) -> tuple[JobRow, ...]:
        rows = (known.record.row for known in self._book.jobs.values() if not known.record.is_removed)
        newest = sorted(rows, key=lambda row: (row.state == "training", not row.has_ended, row.submitted_s))[-MAX_ROWS:]
        return tuple(
            replace(self._follower.with_progress(row), sites=(), version=None, metrics=MetricsTable())
            for row in sorted(newest, key=lambda row: row.submitted_s)
        )

    async def run(self) -> None:
        """Follow the queue until cancelled. A running job then saves."""
        try:
            await self._end_earlier_scripts()
            async with trio.open_nursery() as nursery:
                await nursery.start(self._files.transport.run)
                nursery.start_soon(self._follower.run)
                if self._site.pauses is not None:
                    await nursery.start(self._site.pauses.follow_conditions)
                await self._board.confirmed()
                self._work.nursery = nursery
                try:
                    await self._follow()
                finally:
                    self.is_stopping = True
        finally:
            self._work.nursery = None
            self._files.close()

    async def _end_earlier_scripts(self) -> None:
        """A script may have survived a kill of the daemon and of its guard, and its job may never start again."""
        begun = [one.job for one in self._book.jobs.values() if one.record.row.started_s is not None]
        unfinished = [job for job in begun if self._book.post_of(job).stage in UNFINISHED]
        await self._offload(end_families, [self._book.folder_of(job) / STATE / "snapshots" for job in unfinished])

    async def _follow(self) -> None:
        while True:
            self._book.changed = trio.Event()
            news = (self._book.changed, self._site.state.changed, self._site.node.view_changed)
            try:
                async with self._stepping:
                    await self._step()
            except MurmurationError as error:
                self._notices.fail(QUEUEING, error)
                await trio.sleep(LOOK_S)
            else:
                self._notices.recover(QUEUEING)
            await trio.sleep(PAUSE_S)
            with trio.move_on_after(LOOK_S):
                await _any_of(news)

    async def _exclusive(self, work: Callable[[QueueView], Awaitable[Job]]) -> JobRow:
        """Run a command, and return the row of its job after the next step."""
        while self._work.nursery is None:  # noqa: ASYNC110  only in the first seconds of a daemon
            await trio.sleep(PAUSE_S)
        async with self._stepping:
            self._board.refresh()
            job = await work(self._view())
            self._work.retries.pop(job.id, None)
            await self._step()
        return self._book.jobs[job.id].record.row

    async def _step(self) -> None:
        await self._read_settings()
        self._board.refresh()
        self._find_new_jobs()
        await self._settle()
        if not self._awaits_settling():
            for job in self._view().jobs:
                await self._decide(job)
        self._schedule()
        await self._share_given_up()
        await self._record()
        view = self._view()
        queued = [self._book.jobs[job.id] for job in view.jobs]
        awaited = [result.file for job in view.jobs for result in view.holders(job).values()]
        awaited += [digest for job in view.jobs for digest in view.metrics(job).values()]
        await self._files.serve(queued, [*self._board.entries(), *awaited])
        self._start_steps(view)
        unreadable = dict.fromkeys(self._unreadable & self._board.entries().keys(), UNREADABLE)
        await self._board.publish(
            view.members[view.own], {job.id: job.posts[view.own] for job in view.jobs} | unreadable
        )
        await self._board.remove_entries(
            [job.id for job in view.jobs if job.author == view.own and view.is_settled(job)]
        )
        self._note_approvals(view)

    def _view(self) -> QueueView:
        settings, pauses = self._settings, self._site.pauses
        running = self._running()
        own = SitePost(
            trains=settings.train.enabled and not settings.train.measure_only,
            only_measures=settings.train.enabled and settings.train.measure_only,
            has_data=settings.data.path is not None,
            is_paused=pauses is not None and bool(pauses.wait),
            running=mark_of(running or b""),
            is_busy=self._scheduler.is_busy and running == self._scheduler.running,
            waits_for=self._run.wait.words if self._run else "",
        )
        known = [self._book.jobs[job_id] for job_id in self._board.entries() if job_id in self._book.jobs]
        return self._board.view(
            {one.job.id: one.job for one in known}, {one.job.id: one.record.post for one in known}, own
        )

    async def _read_settings(self) -> None:
        """Follow the operator's changes of the settings that concern jobs. The others need a restart."""
        path = self._book.folders.site / PEER_FILE
        stamp = await self._offload(stamps_of, [path])
        if stamp == self._settings_stamp or not path.exists():
            return
        self._settings_stamp = stamp
        try:
            read: PeerFile = await self._offload(read_peer_file, path)
        except ConfigError as error:
            self._notices.say(SETTINGS_TOPIC, f"Jobs keep the earlier settings: {error}", "Correct the file.")
            return
        self._notices.end(SETTINGS_TOPIC)
        train = replace(read.train, enabled=self._settings.train.enabled)
        self._settings = replace(self._settings, jobs=read.jobs, data=read.data, flower=read.flower, train=train)
        self._work.retries.clear()
        for job in self._view().jobs:
            if job.id != self._running():
                await self._steps.check_again(self._book.jobs[job.id].job)

    # New jobs ---------------------------------------------------------------------------------------------------------

    def _find_new_jobs(self) -> None:
        for job_id, (author, _) in self._board.entries().items():
            if job_id not in self._book.jobs and job_id not in self._unreadable:
                self._work.start(job_id, partial(self._fetch_job, job_id, author))

    async def _fetch_job(self, job_id: bytes, author: PeerId) -> None:
        path = await self._files.fetch(job_id, MAX_JOB_BYTES, self._board.holders_of(job_id, author))
        with as_store_errors(path):
            content = await self._offload(path.read_bytes)
        try:
            job = read_job(content)
            if (job.id, job.author, job.swarm_id) != (job_id, author, self._swarm_id):
                raise ConfigError("the job is from another founder or another swarm")
        except ConfigError as error:
            log.warning("job_unreadable", submitter=author, reason=str(error))
            self._unreadable.add(job_id)
            return
        await self._book.add(job, first_row(job, self._board.own, self._board.name_of(author)))
        log.info("job_received", job=self._book.jobs[job_id].name, submitter=author)

    async def _decide(self, queued: QueuedJob) -> None:
        """Apply the site's rule again whenever it, or any approval or start, may have changed."""
        known = self._book.jobs[queued.id]
        inputs = (self._settings_stamp, self._book.num_events)
        if known.record.post.stage in UNFINISHED and known.record.row.started_s is None:
            if self._decided.get(queued.id) != inputs:
                await self._steps.decide(known.job)
                self._decided[queued.id] = inputs
        else:
            self._decided.pop(queued.id, None)

    # The privacy budget -----------------------------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Settle the jobs that have ended here, and show what is left."""
        budget, limit = self._steps.budget, self._settings.train.max_epsilon
        accounts = await self._offload(budget.accounts) or Accounts()
        for job_id in (accounts.unproven_starts.keys() & self._book.jobs.keys()) - self._work.working:
            if not self._is_open(job_id):
                await self._steps.settle(self._book.jobs[job_id].job)
        self.epsilon_left = await self._offload(budget.left, limit) if limit else None
        waiting = [self._book.jobs[job_id] for job_id in accounts.unconfirmed if job_id in self._book.jobs]
        if limit and (names := [known.name for known in waiting if not known.record.is_removed]):
            says = f"Job {names[0]} has ended before its first step, but its ε stays reserved. {WHY_ASKED}"
            self._notices.say(RELEASE_TOPIC, says, f"To get it back: `murmuration job release {names[0]}`")
        else:
            self._notices.end(RELEASE_TOPIC)

    def _is_open(self, job_id: bytes) -> bool:
        view = self._view()
        is_unfinished = self._book.jobs[job_id].record.post.stage in UNFINISHED
        return is_unfinished and any(job.id == job_id and view.is_open_for(job, view.own) for job in view.jobs)

    def _awaits_settling(self) -> bool:
        """Return whether a private job is just stopping. The site would decline a corrected one for lack of its ε."""
        job = self._run.job if self._run else None
        return job is not None and bool(job.swarm.privacy.epsilon) and not self._is_open(job.id)

    # Work in the background -------------------------------------------------------------------------------------------

    def _start_steps(self, view: QueueView) -> None:
        """Jobs become ready one by one, oldest first, so that they also run in that order."""
        has_turn = self._work.working.issubset(self._book.jobs)
        for job in view.jobs:
            if (work := self._work_for(job, view, may_check=has_turn)) is not None:
                self._work.start(job.id, work)
            has_turn &= job.id not in self._work.working or job.post_of(view.own).stage not in ("", "approved")

    def _work_for(self, queued: QueuedJob, view: QueueView, *, may_check: bool) -> Work | None:
        job, record = self._book.jobs[queued.id]
        if view.own not in job.audience or record.is_removed or view.own in view.runners(queued):
            return None
        holders = [peer for peer in self._board.holders_of(job.id, job.author) if peer in job.audience]
        if view.lacks_result(queued, view.own):
            return partial(self._steps.fetch_result, job, view.holders(queued))
        if record.post.result is not None and not self._files.offers_result(job):
            return partial(self._steps.offer_result, job)
        is_open = view.is_open_for(queued, view.own)
        if is_open and view.own in job.sites and not record.post.stage:
            return partial(self._steps.receive, job, holders)
        if is_open and record.post.stage == "approved" and may_check:
            return partial(self._steps.prepare, job, holders)
        if view.lacks_metrics(queued, view.own) and not (is_open and record.post.stage == "ready"):
            return partial(self._steps.fetch_metrics, job, view.metrics(queued), holders)
        return None

    # The running job --------------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        view, run = self._view(), self._run
        self._scheduler.step(view, trio.current_time(), is_finishing=run is not None and run.is_finishing)
        wanted = self._scheduler.running
        if run is None and wanted is not None and wanted not in self._work.working:
            job = self._book.jobs[wanted].job
            run = self._new_run(job, self._book.folder_of(job), self._site, self._settings)
            run.on_progress = partial(self._follower.note_own, job)
            self._work.start(wanted, partial(self._run_job, run))
            self._run = run = run if wanted in self._work.working else None
        if run is None:
            return
        if run.job.id != wanted:
            run.scope.cancel()
        run.blocks_a_job = any(job.id != run.job.id for job in view.ready_jobs())
        for queued in view.jobs:
            if queued.id == run.job.id:
                run.follow(view.runners(queued), self._board.expelled(), is_trained=view.is_trained(queued))

    async def _share_given_up(self) -> None:
        """A wait can end in the job's daemon, and in the queue while the job does not run. Both must know it."""
        view, run = self._view(), self._run
        for queued in view.jobs:
            if run is not None and queued.id == run.job.id:
                posted = queued.given_up_by([view.own])
                if (given_up := run.give_up(posted, queued.min_sites)) != posted:
                    await self._book.change(run.job, partial(with_post, given_up=marks_of(given_up)))

    async def _run_job(self, run: JobRun) -> None:
        job, name = run.job, self._book.jobs[run.job.id].name
        try:
            report = None
            with run.scope:
                try:
                    if await self._steps.begin(job):
                        log.info("job_started", job=name)
                        report = await run.run()
                finally:
                    await self._steps.note_stop(run)  # noqa: ASYNC102  it shields its write
            if report is not None:
                await self._steps.finish(job, report)
            log.info("job_stopped", job=name)
        finally:
            self._run = None

    # Records ----------------------------------------------------------------------------------------------------------

    async def _record(self) -> None:
        """Save each job's outcome and row."""
        view = self._view()
        for queued in view.jobs:
            if queued.id not in self._work.working:
                await record_outcome(self._book, queued, view, self._offload)
        await record_rows(self._book, self._view(), self._board.name_of)

    def _note_approvals(self, view: QueueView) -> None:
        names = [self._book.jobs[job.id].name for job in view.jobs if job.post_of(view.own).stage == "unapproved"]
        if names:
            says = f"{len(names)} job{'s wait' if names[1:] else ' waits'} for this site's approval."
            self._notices.say(APPROVAL_TOPIC, says, f"Read the first one: `murmuration job approve {names[0]}`")
        else:
            self._notices.end(APPROVAL_TOPIC)


async def _any_of(events: Sequence[trio.Event]) -> None:
    async def end_with(event: trio.Event) -> None:
        await event.wait()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for event in events:
            nursery.start_soon(end_with, event)
