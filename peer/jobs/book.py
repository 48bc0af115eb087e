"""The records of a site's jobs in the daemon's memory. A change is on the disk before anything acts on it."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from peer.core.jobs.posts import JobPost
from peer.core.messages import PeerId
from peer.jobs.job import Job, digest_of
from peer.jobs.records import JobFolders, JobRecord, KnownJob
from peer.jobs.solo import encoded
from peer.net.transport import Offload
from peer.status.jobs import ID_DIGITS, JobRow

Change = Callable[[JobRecord], JobRecord]


def with_post(record: JobRecord, **changes: object) -> JobRecord:
    """Return a record with these fields of its post changed."""
    return replace(record, post=replace(record.post, **changes))


class JobBook:
    """All jobs that this device has seen. `changed` is set after each change. Methods raise `StoreError`."""

    def __init__(self, folders: JobFolders, own: PeerId, offload: Offload) -> None:
        self.folders = folders
        self.changed = trio.Event()  # the service replaces it
        self.num_events = 0  # that have gone into the site's record since the start
        self.jobs = {known.job.id: _restarted(known, own) for known in folders.known_jobs()}
        self._own = own
        self._offload = offload
        self._writing = trio.Lock()

    def folder_of(self, job: Job) -> Path:
        return self.folders.folder_of(self.jobs[job.id].name)

    def post_of(self, job: Job) -> JobPost:
        return self.jobs[job.id].record.post

    async def add(self, job: Job, row: JobRow) -> None:
        """Record a new job under a free name. A job whose description was damaged gets its old record again."""
        async with self._writing:
            record = await self._offload(self.folders.record, job.id.hex())
            record = record or JobRecord(replace(row, name=self._free_name(job)))
            await self._offload(self.folders.write_job, job)
            await self._save(_restarted(KnownJob(job, record), self._own))

    def _free_name(self, job: Job) -> str:
        """Some file systems ignore the case of a name."""
        taken = {known.name.casefold() for known in self.jobs.values() if not known.record.is_removed}
        names = (job.name, f"{job.name}@{job.id.hex()[:ID_DIGITS]}", f"{job.name}@{job.id.hex()}")
        return next(
            name for name in names if name.casefold() not in taken and not self.folders.folder_of(name).exists()
        )

    async def change(self, job: Job, change: Change, event: str = "", **fields: object) -> None:
        """Apply `change` to the newest record. If that has an effect, `event` goes into the site's record."""
        async with self._writing:
            before = self.jobs[job.id].record
            known = KnownJob(job, change(before))
            if known.record == before:
                return
            if event:
                await self._offload(partial(self.folders.note, event, known, **fields))
                self.num_events += 1
            await self._save(known)

    async def _save(self, known: KnownJob) -> None:
        with trio.CancelScope(shield=True):
            await self._offload(self.folders.write_record, known.record)
        self.jobs[known.job.id] = known
        self.changed.set()


def _restarted(known: KnownJob, own: PeerId) -> KnownJob:
    """A site's packages and settings may have changed while its daemon was stopped.

    So may the file of its metrics, because an update can add fields.
    """
    record = known.record
    if record.post.metrics and own in record.metrics:
        record = with_post(record, metrics=digest_of(encoded(record.metrics[own])))
    return known._replace(record=with_post(record, stage="approved") if record.post.stage == "ready" else record)
