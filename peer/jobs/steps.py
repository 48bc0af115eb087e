"""Takes one job through its stages at this site: its files, the approval, the check, the run and the result.

Each step may be repeated after a crash. It changes a record only if the job's stage is still the same.
"""

import contextlib
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from peer.config.disclosure import Disclosure
from peer.config.peer_file import Approval, PeerFile
from peer.core.jobs.posts import MAX_NAME, JobFailure, JobMetrics, JobResult, Stage
from peer.core.jobs.queue import UNFINISHED
from peer.core.messages import PeerId
from peer.errors import ConfigError, IntegrityError, NetError, StoreError
from peer.jobs import folder as job_folder
from peer.jobs import results
from peer.jobs.attachments import read_attachment, read_code
from peer.jobs.book import JobBook, with_post
from peer.jobs.budget import JobBudget
from peer.jobs.code import Code
from peer.jobs.consent import hides_metrics, is_approved_by, why_not_exact
from peer.jobs.failures import failure_of, with_errors
from peer.jobs.files import JobFiles
from peer.jobs.job import Job, digest_of
from peer.jobs.opening import harmless_part
from peer.jobs.readiness import Obstacle, obstacle_of
from peer.jobs.records import CODE, PERSONS, STATE, Approver, JobRecord
from peer.jobs.run import JobRun, RunReport
from peer.jobs.solo import MAX_METRICS_BYTES, encoded, read_metrics
from peer.net.transport import Offload
from peer.store.content_folder import as_store_errors
from peer.system.atomic import atomic_write
from peer.versions.ledger import SavedMetrics

log = structlog.get_logger()


class JobSteps:
    """The steps of the member `own`, whose present settings are `settings()`. They raise `MurmurationError`."""

    def __init__(
        self, own: PeerId, book: JobBook, files: JobFiles, settings: Callable[[], PeerFile], offload: Offload
    ) -> None:
        self._own = own
        self._book = book
        self._files = files
        self._settings = settings
        self._offload = offload
        self._reserved: set[bytes] = set()  # the jobs whose present start is in the budget
        self.budget = JobBudget(settings().store.folder)

    async def receive(self, job: Job, holders: Collection[PeerId]) -> None:
        """Fetch a job's files, and write its folder, so that the operator can read them."""
        try:
            await self._write_folder(job, holders)
        except ConfigError as error:
            await self.decline(job, "its files are invalid", str(error), stages=("",))
            return
        stage = "unapproved" if self._own in job.sites else ""
        await self._book.change(job, _in_stages(("",), lambda record: with_post(record, stage=stage)))

    async def _write_folder(self, job: Job, holders: Collection[PeerId]) -> None:
        for attachment in job.attachments:
            await self._files.fetch(attachment.digest, attachment.size_bytes, holders)
        folder, record = self._book.folder_of(job), self._book.jobs[job.id].record
        is_approved = bool(record.approved_by) or job.author == self._own
        has_trained = any(self._own in one.job.together for one in self._book.jobs.values())
        write = partial(job_folder.write_settings, is_approved=is_approved, has_trained=has_trained)
        await self._offload(write, folder, job, self._own, self._settings())
        await self._offload(job_folder.write_files, folder, job, self._own, self._book.folders.files)

    async def decide(self, job: Job) -> None:
        """Apply the site's limits and its rule to a job that has not begun. A stricter rule withdraws an approval."""
        record = self._book.jobs[job.id].record
        if objection := await self.objection(job):
            await self.decline(job, objection)
        elif record.approved_by in PERSONS:
            return
        elif job.author == self._own:
            await self.approve(job, "submitter")
        elif await self._is_approved_by(rule := self._settings().jobs.approval, job):
            assert rule != "each"
            await self.approve(job, rule, stages=("unapproved",))
        elif record.approved_by:
            await self._book.change(job, _in_stages(UNFINISHED, _withdrawn), "approval withdrawn")

    async def objection(self, job: Job) -> str:
        """Return why the site's ε rules out a job, or ""."""
        objection: str = await self._offload(self.budget.objection, job, self._settings().train.max_epsilon)
        return objection

    async def _is_approved_by(self, rule: Approval, job: Job) -> bool:
        """The approval of a job without exact metrics does not cover one with them."""
        approved = [known for known in self._book.jobs.values() if known.record.approved_by in PERSONS]
        if await self._may_be_exact(job):
            approved = [one for one in approved if one.record.allows_exact_metrics or not hides_metrics(one.job)]
        code: Code = {}
        if rule == "code":
            with contextlib.suppress(StoreError):  # only the very same command is covered then
                code = await self._offload(read_code, self._book.folders.files, job)
        return is_approved_by(rule, job, code, [one.job for one in approved])

    async def _may_be_exact(self, job: Job) -> bool:
        limit, known = self._settings().train.max_epsilon, list(self._book.jobs.values())
        return not await self._offload(why_not_exact, job, self._own, limit, self.budget, known)

    async def approve(self, job: Job, by: Approver, *, stages: tuple[Stage, ...] = UNFINISHED) -> None:
        is_exact = await self._may_be_exact(job)

        def approved(record: JobRecord) -> JobRecord:
            stage = "ready" if record.post.stage == "ready" else "approved"
            record = with_post(record, stage=stage, reason="")
            return replace(record, approved_by=by, error="", allows_exact_metrics=is_exact)

        before = self._book.jobs[job.id].record
        await self._book.change(job, _in_stages(stages, approved), "approved", by=by)
        if self._book.jobs[job.id].record.approved_by != before.approved_by:
            log.info("job_approved", job=before.row.name, by=by)
        if by in PERSONS and (job.is_script or job.swarm.task.name == "file"):
            await self._offload(self._keep_approved_code, job)

    def _keep_approved_code(self, job: Job) -> None:
        folders = self._book.folders
        atomic_write(folders.approved_code, read_attachment(folders.files, job.code))

    async def decline(
        self, job: Job, reason: str = "", error: str = "", *, stages: tuple[Stage, ...] = ("", *UNFINISHED)
    ) -> None:
        def declined(record: JobRecord) -> JobRecord:
            return replace(with_post(record, stage="declined", reason=reason[:MAX_NAME]), approved_by="", error=error)

        await self._book.change(job, _in_stages(stages, declined), "declined", reason=reason or "by the operator")
        log.info("job_declined", job=self._book.jobs[job.id].name, reason=reason)

    async def prepare(self, job: Job, holders: Collection[PeerId]) -> bool:
        """Check an approved job, and return whether it is ready."""
        try:
            await self._write_folder(job, holders)
            code = await self._offload(read_code, self._book.folders.files, job)
            obstacle = await obstacle_of(job, code, self._own, self._settings(), self._book.folder_of(job))
        except (ConfigError, StoreError, OSError) as error:
            obstacle = Obstacle("a correction at the site", str(error))

        def checked(record: JobRecord) -> JobRecord:
            if obstacle is None:
                return replace(with_post(record, stage="ready", reason=""), error="")
            return replace(with_post(record, reason=obstacle.reason[:MAX_NAME]), error=obstacle.advice)

        await self._book.change(job, _in_stages(("approved",), checked))
        return obstacle is None

    async def check_again(self, job: Job) -> None:
        """Make a ready job pass through `prepare` again."""
        await self._book.change(job, _in_stages(("ready",), partial(with_post, stage="approved")))

    async def begin(self, job: Job) -> bool:
        """Do all that must precede a start, and return whether the job may start."""
        if objection := await self.objection(job):
            await self.decline(job, objection)
            return False
        folder = self._book.folder_of(job)
        try:
            await self._offload(job_folder.write_files, folder, job, self._own, self._book.folders.files)
        except ConfigError, StoreError:  # the check fetches a damaged file again, or names the cause
            await self.check_again(job)
            return False
        with trio.CancelScope(shield=True):
            await self._offload(self.budget.reserve, job, folder / STATE)
            self._reserved.add(job.id)
        await self._book.change(job, _in_stages(("ready",), _started), "started")
        return self._book.post_of(job).stage == "ready"

    async def note_stop(self, run: JobRun) -> None:
        """Record the orderly end of a start, also if it was cancelled."""
        has_reserved = run.job.id in self._reserved
        self._reserved.discard(run.job.id)
        if has_reserved and not run.has_sent_model:
            with trio.CancelScope(shield=True):
                await self._offload(self.budget.note_stop, run.job, self._book.folder_of(run.job) / STATE)

    async def settle(self, job: Job) -> None:
        """Give back the ε that an ended job has not used."""
        await self._offload(self.budget.settle, job, self._book.folder_of(job) / STATE)

    async def confirm_release(self, job: Job) -> None:
        """Do that by the operator's word. Raises `ConfigError` if no release waits."""
        known = self._book.jobs[job.id]
        await self._offload(self.budget.confirm, job, known.name)
        await self._offload(self._book.folders.note, "released", known)

    async def finish(self, job: Job, report: RunReport) -> None:
        """Record the end of the local run."""
        state = self._book.folder_of(job) / STATE
        found = await self._offload(results.local_result, job, state) if report.has_result else None
        result = found and await self._offload(results.keep, found, job, state)
        failure = await self._offload(self._failure_of, job, report) if report.error else None
        metrics = report.metrics and await self._shareable(job, report.metrics)

        def finished(record: JobRecord) -> JobRecord:
            duration_s = max(0, round(time.time() - (record.row.started_s or time.time())))
            stage = "failed" if report.error else "done"
            kept = record.post.result if self._own in job.solo else result
            record = with_post(record, stage=stage, result=kept, failure=failure, duration_s=duration_s)
            if metrics is not None:
                record = _with_metrics(record, self._own, metrics)
                record = with_post(record, metrics=digest_of(encoded(metrics)), is_poor=bool(metrics.flaw))
            return replace(record, error=report.error)

        if result is not None:
            await self._files.offer_result(job, state)
        await self._book.change(job, _in_stages(UNFINISHED, finished), "failed" if report.error else "done")
        if report.error:
            log.warning("job_failed", job=self._book.jobs[job.id].name, error=report.error)

    async def _shareable(self, job: Job, found: JobMetrics) -> JobMetrics:
        """The site may have set a limit or trained privately since its approval."""
        if self._book.jobs[job.id].record.allows_exact_metrics and await self._may_be_exact(job):
            return found
        return replace(found, metrics=Disclosure.for_swarm(job.swarm).redact(found.metrics))

    def _failure_of(self, job: Job, report: RunReport) -> JobFailure:
        """No noise covers the place of a failure, so a job with noise shows only one that no record can have caused."""
        shares = self._settings().jobs.shares_errors
        try:
            code: Code = read_code(self._book.folders.files, job)
        except StoreError:
            code = {}
        folder = self._book.folder_of(job)
        root = folder / CODE if job.is_script else folder
        failure = failure_of(report.error, report.cause, report.output, code, root, shares=shares)
        if shares:
            return with_errors(failure, report.output, report.last_errors, has_noise=job.swarm.privacy.is_on)
        return harmless_part(failure, job, code) if job.swarm.privacy.is_on else failure

    async def fetch_result(self, job: Job, holders: Mapping[PeerId, JobResult]) -> None:
        """Get the result from one of its holders, in place of any other one."""
        await self._write_folder_once(job, holders)
        state = self._book.folder_of(job) / STATE
        error = NetError("no member has the result")
        for holder, posted in holders.items():
            try:
                path = await self._files.fetch(posted.file, results.MAX_RESULT_BYTES, [holder])
                with as_store_errors(path):
                    content = await self._offload(path.read_bytes)
                found = await self._offload(results.read_result, content, job, posted)
                await self._files.fetch_model(found.version, state, holders)
            except NetError as cause:
                error = cause
                continue
            await self._offload(results.adopt, found, state)
            result = replace(await self._offload(results.keep, found, job, state), members=posted.members)
            await self._files.offer_result(job, state)
            await self._book.change(job, partial(with_post, result=result, outcome=""))
            return
        raise error

    async def fetch_metrics(self, job: Job, posted: Mapping[PeerId, bytes], holders: Collection[PeerId]) -> None:
        """Get the metrics of the solo sites, as far as online members have them."""
        error = None
        for site in posted.keys() - self._book.jobs[job.id].record.metrics.keys():
            try:
                path = await self._files.fetch(posted[site], MAX_METRICS_BYTES, [site, *holders])
            except NetError as cause:
                error = cause
                continue
            with as_store_errors(path):
                found = read_metrics(await self._offload(path.read_bytes), job)
            await self._add_to_version(job, site, found)
            await self._book.change(job, partial(_with_metrics, site=site, metrics=found))
        if error is not None:
            raise error

    async def _add_to_version(self, job: Job, site: PeerId, found: JobMetrics) -> None:
        """Let the report of the job's version show an external site."""
        record = self._book.jobs[job.id].record
        if record.post.result is not None:
            name = next((one.name for one in record.row.sites if one.peer == site), "")
            saved = SavedMetrics(site, name, replace(found.metrics, is_external=True))
            await self._offload(results.add_metrics, self._book.folder_of(job) / STATE, saved)

    async def _write_folder_once(self, job: Job, holders: Collection[PeerId]) -> None:
        """A script may have changed its files, and those stay."""
        if not (self._book.folder_of(job) / job_folder.SWARM_FILE).exists():
            await self._write_folder(job, holders)

    async def offer_result(self, job: Job) -> None:
        """Serve the local result again after a restart. A lost one is fetched from the others."""
        try:
            await self._files.offer_result(job, self._book.folder_of(job) / STATE)
        except IntegrityError, StoreError:
            await self._book.change(job, partial(with_post, result=None, outcome=""))  # noqa: ASYNC120  it is tried again
            raise


def _in_stages(stages: tuple[Stage, ...], change: Callable[[JobRecord], JobRecord]) -> Callable[[JobRecord], JobRecord]:
    return lambda record: change(record) if record.post.stage in stages else record


def _with_metrics(record: JobRecord, site: PeerId, metrics: JobMetrics) -> JobRecord:
    known = {**record.metrics, site: metrics}
    return replace(with_post(record, num_metrics=len(known)), metrics=known)


def _withdrawn(record: JobRecord) -> JobRecord:
    return replace(with_post(record, stage="unapproved", reason=""), approved_by="")


def _started(record: JobRecord) -> JobRecord:
    return replace(record, row=replace(record.row, started_s=record.row.started_s or time.time()))
