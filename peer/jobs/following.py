"""Follows the training at the other sites of each job, and answers their questions about this one.

The shared state is no place for these figures, because all members read it. So a job's sites and its submitter ask
each site directly: every few seconds while it trains, and once after its end. A laptop that was offline asks later.

A site that trains with others sends its round, epoch, remaining time, loss and score. A site in a solo run sends no
loss and no score. A script with differential privacy sends only its round and epoch. With other noise or a secret
merge, a site sends only its round.

A device follows at most 32 sites of a job, and a curve has at most 500 points. The remaining time excludes the merge,
`test` and the code after the loop. A task has such an estimate only with `rounds.total`.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from peer.core.jobs.queue import UNFINISHED
from peer.core.messages import Count, Digest, Message, PeerId
from peer.core.timers import Backoff
from peer.errors import MurmurationError, NetError, UnsupportedProtocolError
from peer.jobs.book import JobBook
from peer.jobs.job import Job
from peer.jobs.records import KnownJob
from peer.net.link import MessageReader, send_message
from peer.net.transport import Stream, Transport
from peer.node.device_parts import DeviceParts
from peer.status.jobs import JobRow
from peer.status.progress import JobProgress, SiteProgress

PROTOCOL: Final = "/murmuration/job-progress/1"
MAX_FOLLOWED = 32  # sites of one job
LOOK_S = 1.0
ASK_S = 3.0  # between two questions to a training site
ANSWER_S = 30.0
SAVE_S = 900.0  # between two writes while a job trains, to spare SD cards
RETRY = Backoff(base_s=ASK_S, cap_s=3600.0)  # release 0.11.0 never answers

log = structlog.get_logger()


class ProgressQuestion(Message, frozen=True):
    """Requests a site's progress in a job, with the points from the round `since` on."""

    job: Digest
    since: Count


class ProgressAnswer(Message, frozen=True):
    """The progress of the site that answers."""

    progress: SiteProgress


class JobFollower:
    """The progress of the jobs in `book`. `running()` returns the id of the job that runs here, or None."""

    def __init__(
        self, parts: DeviceParts, transport: Transport, book: JobBook, running: Callable[[], bytes | None]
    ) -> None:
        self._node, self._rng = parts.node, parts.rng
        self._own = parts.identity.peer_id
        self._transport = transport
        self._book = book
        self._running = running
        self._open: dict[bytes, JobProgress] = {}  # the jobs that train, or whose news are not on the disk yet
        self._final = {(job_id, site) for job_id in book.jobs for site in _final_sites(self.progress(job_id))}
        self._asked: set[PeerId] = set()  # the sites that are being asked, or wait for their next try
        self._serving: set[PeerId] = set()

    def progress(self, job_id: bytes) -> JobProgress:
        """Return all that this device knows. Raises `StoreError`."""
        return self._open.get(job_id) or self._book.folders.progress(job_id.hex())

    def with_progress(self, row: JobRow) -> JobRow:
        """Return a row with the newest figures of its training sites."""
        return row.with_progress(self._open.get(bytes.fromhex(row.id), JobProgress()))

    def note_own(self, job: Job, since: Callable[[int], SiteProgress]) -> None:
        """Add this site's progress. `since(round)` returns it with the points from that round on."""
        self._note(job, self._own, since(self._of_site(job, self._own).last_round))

    def _of_site(self, job: Job, site: PeerId) -> SiteProgress:
        return self.progress(job.id).sites.get(site, SiteProgress())

    def _note(self, job: Job, site: PeerId, news: SiteProgress) -> None:
        sites = self.progress(job.id).sites
        self._open[job.id] = JobProgress({**sites, site: sites.get(site, SiteProgress()).followed_by(news)})
        if news.is_final:
            self._final.add((job.id, site))

    async def run(self) -> None:
        """Ask, answer and save until cancelled."""
        self._transport.set_handler(PROTOCOL, self._serve)
        saved_at = trio.current_time()
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    for site in {site for _, site in self._due()} - self._asked:
                        self._asked.add(site)
                        nursery.start_soon(self._follow, site)
                    if is_due := trio.current_time() >= saved_at + SAVE_S:
                        saved_at = trio.current_time()
                    await self._save(also_unfinished=is_due)
                    await trio.sleep(LOOK_S)
        finally:
            with trio.CancelScope(shield=True):
                await self._save(also_unfinished=True)

    async def _save(self, *, also_unfinished: bool) -> None:
        """Only curves are lost if that fails, so it is not repeated."""
        for job_id, progress in list(self._open.items()):
            record = self._book.jobs[job_id].record
            is_resting = job_id != self._running() and all(site.state != "training" for site in record.row.sites)
            if (also_unfinished or is_resting) and not record.is_removed:
                try:
                    await self._node.offload(self._book.folders.write_progress, job_id.hex(), progress)
                except MurmurationError as error:
                    log.info("job_progress_not_saved", job=record.row.name, error=str(error))
            if is_resting and self._open.get(job_id) is progress:
                del self._open[job_id]

    # Asking -----------------------------------------------------------------------------------------------------------

    def _due(self) -> Iterator[tuple[Job, PeerId]]:
        """Yield each job with its online sites that train, or whose last points are missing."""
        for job, record in self._book.jobs.values():
            if not record.row.gets_model or record.is_removed or record.post.stage == "declined":
                continue
            for row in record.row.sites[:MAX_FOLLOWED]:
                site = PeerId(row.peer)
                has_curve = row.state in ("done", "failed", "stopped") and site in job.together
                is_due = (row.state == "training" or has_curve) and (job.id, site) not in self._final
                if is_due and site != self._own and self._node.membership.is_alive(site):
                    yield job, site

    async def _follow(self, site: PeerId) -> None:
        """Ask a site as long as it is online and has news."""
        failures = 0
        try:
            while jobs := [job for job, one in self._due() if one == site]:
                failures = 0 if await self._ask_for_all(jobs, site) else failures + 1
                with trio.move_on_after(RETRY.delay(failures, self._rng) if failures else ASK_S):
                    while self._node.membership.is_alive(site):  # noqa: ASYNC110  a site that returns is asked at once
                        await trio.sleep(LOOK_S)
        finally:
            self._asked.remove(site)

    async def _ask_for_all(self, jobs: Sequence[Job], site: PeerId) -> bool:
        """Return whether the site has answered for any job."""
        has_answered = False
        for job in jobs:
            try:
                with trio.move_on_after(ANSWER_S):
                    question = ProgressQuestion(job.id, self._of_site(job, site).last_round)
                    self._note(job, site, await self._answer_of(site, question))
                    has_answered = True
            except UnsupportedProtocolError:  # it would close the connection after too many such questions
                break
            except MurmurationError:
                continue
        return has_answered

    async def _answer_of(self, site: PeerId, question: ProgressQuestion) -> SiteProgress:
        if not await self._node.links.reach(site, self._node.membership.addresses_of(site)):
            raise NetError(f"{site} cannot be reached")
        stream = await self._transport.open_stream(site, PROTOCOL)
        try:
            await send_message(stream, question)
            answer = await MessageReader[ProgressAnswer](stream, ProgressAnswer).receive()
        finally:
            with trio.CancelScope(shield=True):  # does not block
                await stream.reset()
        if answer is None:
            raise NetError(f"{site} has not answered")
        return answer.progress

    # Answering --------------------------------------------------------------------------------------------------------

    async def _serve(self, stream: Stream) -> None:
        if stream.peer in self._serving:
            return
        self._serving.add(stream.peer)
        try:
            with trio.move_on_after(ANSWER_S), contextlib.suppress(MurmurationError):
                asked = await MessageReader[ProgressQuestion](stream, ProgressQuestion).receive()
                known = asked and self._book.jobs.get(asked.job)
                if asked and known and stream.peer in known.job.audience:
                    await send_message(stream, ProgressAnswer(self._own_progress(known).since(asked.since)))
                await stream.aclose()
        finally:
            self._serving.remove(stream.peer)

    def _own_progress(self, known: KnownJob) -> SiteProgress:
        is_final = known.record.post.stage not in ("", *UNFINISHED) or known.record.row.has_ended
        return replace(self._of_site(known.job, self._own), is_final=is_final and known.job.id != self._running())


def _final_sites(progress: JobProgress) -> list[PeerId]:
    return [site for site, one in progress.sites.items() if one.is_final]
