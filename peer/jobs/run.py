"""One start of a job at a site: an ordinary `Daemon` in the job's folder, on the site's connections."""

import os
from collections.abc import Callable, Collection, Set
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from peer.advice import advising
from peer.config.components import check_site_privacy, has_flower_app
from peer.config.peer_file import PeerFile
from peer.config.reading import read_peer_file
from peer.core.jobs.posts import JobMetrics, mark_of
from peer.core.messages import PeerId
from peer.core.versions.metrics import SiteMetrics
from peer.daemon import Daemon
from peer.errors import NO_CAUSE, Cause, MurmurationError, first_error
from peer.flower.project import trainer_command
from peer.jobs import solo
from peer.jobs.ending import LOOK_S, JobEnding, fail_if_model_differs, until_trained
from peer.jobs.environment import gpu_variables, import_variables
from peer.jobs.folder import PEER_FILE
from peer.jobs.job import Job
from peer.jobs.policy import JobPolicy
from peer.jobs.readiness import python_of
from peer.jobs.records import CODE, LOG, STATE
from peer.jobs.sent_files import unchanged_files
from peer.jobs.transport import SharedTransport
from peer.jobs.waits import LAST_LINES, PostedWait, public_words
from peer.launch import claimed, new_executor
from peer.monitoring.logs import logging_as_job
from peer.net.content.protocol import ContentServer
from peer.network import Host
from peer.planning.checks import check_components
from peer.status.progress import SiteProgress
from peer.store.content_folder import memory_folder
from peer.train.client.process import ProcessExecutor
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.worker_process import search_path
from peer.versions.completion import RunEnd

PROGRESS_S = 2.0

log = structlog.get_logger()


class RunReport(NamedTuple):
    """The end of a job at this site."""

    error: str = ""  # empty after a success
    output: tuple[str, ...] = ()  # the trainer's last lines
    has_result: bool = False
    metrics: JobMetrics | None = None  # of a solo run, before the site's policy withholds any
    cause: Cause = NO_CAUSE
    last_errors: bytes = b""  # the end of the script's standard error, if the site shares errors


class JobRun:
    """Runs `job` in `folder`, for the daemon `site` whose present settings are `settings`."""

    def __init__(self, job: Job, folder: Path, site: Daemon, settings: PeerFile) -> None:
        self.job = job
        self.scope = trio.CancelScope()
        self.wait = PostedWait()
        self.blocks_a_job = False  # the owner sets this while the site is ready for another job
        self.on_progress: Callable[[Callable[[int], SiteProgress]], None] = lambda _: None  # the owner sets this too
        self._folder = folder
        self._site = site
        self._settings = settings
        self._own = site.parts.identity.peer_id
        self._swarm = job.swarm_at(self._own)
        self._partners = [] if self._own in job.solo else [peer for peer in job.together if peer != self._own]
        self._policy = JobPolicy(job, self._own, site.admission.policy)
        self._ending = JobEnding(job, self._own)
        self._metrics: SiteMetrics | None = None
        self._addresses: list[str] = []
        self._daemon: Daemon | None = None
        self._server: ContentServer | None = None
        self._executor: ProcessExecutor | None = None

    @property
    def is_finishing(self) -> bool:
        """Whether this site does not need the others to get its final model."""
        return self._ending.has_version or not self.job.swarm.rounds.versions

    @property
    def has_sent_model(self) -> bool:
        """Whether a model may have left the site. The daemon serves each one as a file, and the site its result."""
        return self._ending.is_agreed or (self._server is not None and self._server.has_sent)

    def follow(self, runners: Collection[PeerId], expelled: frozenset[PeerId], *, is_trained: bool) -> None:
        """Pass on the site's news: the sites that run this job, the bans, and whether a site has the result."""
        self._ending.is_trained = is_trained
        self._addresses = [f"/p2p/{peer}" for peer in runners if peer in self._partners]
        has_new_bans = expelled != self._policy.expelled
        self._policy.expelled = expelled
        if self._daemon is not None:
            self._daemon.node.links.add_addresses("bootstrap", self._addresses)
            if has_new_bans:
                self._daemon.state.outdate_admission()

    def missing_sites(self) -> set[PeerId]:
        """Return the sites that the job's script waits for."""
        return self._daemon.versions.missing_sites() if self._daemon else set()

    def give_up(self, sites: Set[PeerId], min_sites: int) -> Set[PeerId]:
        """Go on without these sites, and end with `min_sites`. Return all whose wait this daemon has ended."""
        self._ending.min_sites = min_sites
        if self._daemon is None or (wait := self._daemon.versions.wait) is None:
            return sites
        wait.give_up(sites)
        return sites | wait.given_up

    async def run(self) -> RunReport:
        """Return at the job's end. Each failure becomes a report, so that it does not end the site's daemon."""
        parts = self._site.parts
        transport = SharedTransport(
            parts.transport, parts.node, f"job/{mark_of(self.job.id).hex()}", self._policy.admits
        )
        parts.node.expect(self._partners)
        try:
            with logging_as_job(self._folder.name, self._folder / STATE / LOG), advising(is_job=True):
                end = await self._run_daemon(transport)
        except Exception as group:  # boundary: a bug must end only this job
            error = first_error(group)
            if isinstance(error, MurmurationError):
                end = RunEnd("failure", str(error), error.cause)
            else:
                log.exception("job_failed", job=self._folder.name)
                end = RunEnd("failure", repr(error))
        finally:
            transport.close()
            parts.node.expect(())
        metrics = await parts.node.offload(self._solo_metrics)
        if end.result == "success":
            return RunReport(has_result=self._ending.is_agreed, metrics=metrics)
        output = tuple(self._executor.output.kept) if self._executor else ()
        errors = self._executor.output.last_errors if self._executor else b""
        return RunReport(end.says or "the job has failed", output, self._ending.is_agreed, metrics, end.cause, errors)

    def _solo_metrics(self) -> JobMetrics | None:
        if self._metrics is None:
            return None
        return solo.result_of(self.job, self._folder / STATE, self._metrics, self._own)

    async def _run_daemon(self, transport: SharedTransport) -> RunEnd:
        site, swarm = self._site, self._swarm
        peer, identity = read_peer_file(self._folder / PEER_FILE), site.parts.identity
        check_components(swarm, peer.swarm.file)
        check_site_privacy(peer, swarm)
        with claimed(peer, swarm, identity), memory_folder(peer.store.folder) as memory:
            self._executor = self.new_executor(peer, memory)
            if isinstance(self._executor, ScriptExecutor):  # `samples=0` means the same in a job together and alone
                self._executor.give_role(only_measures=True)
            is_alone = bool(self.job.mode) or self.job.together == (self._own,)
            host = Host(self._policy, site.node.server.uplink, site.pauses, is_alone)
            daemon = Daemon(
                peer, swarm, identity, transport, self._executor, None, memory, offload=site.node.offload, host=host
            )
            self._server = daemon.node.server
            async with trio.open_nursery() as nursery:
                await nursery.start(daemon.run)
                self._daemon = daemon
                daemon.node.links.add_addresses("bootstrap", self._addresses)
                nursery.start_soon(self._follow_waits, daemon)
                nursery.start_soon(self._follow_progress, daemon)
                if isinstance(self._executor, ScriptExecutor):
                    nursery.start_soon(self._executor.limit_last_lines, lambda: self.blocks_a_job)
                end = await (self._run_solo if self._own in self.job.solo else self._run_together)(daemon, nursery)
                self._report_progress(daemon)
                nursery.cancel_scope.cancel()
        return end

    async def _follow_waits(self, daemon: Daemon) -> None:
        while True:
            if isinstance(self._executor, ScriptExecutor) and self._executor.runs_last_lines:
                self.wait.note(LAST_LINES, LAST_LINES, trio.current_time())
            else:
                wait = daemon.current.supervisor().progress.wait
                self.wait.note(wait.reason, public_words(wait), trio.current_time())
            await trio.sleep(LOOK_S)

    async def _follow_progress(self, daemon: Daemon) -> None:
        while True:
            await trio.sleep(PROGRESS_S)
            self._report_progress(daemon)

    def _report_progress(self, daemon: Daemon) -> None:
        """The approval of a solo run covers no loss and no score before its end."""
        if daemon.reporting.progress().round:  # otherwise it may still have to load its checkpoint
            self.on_progress(partial(daemon.reporter.progress, has_figures=self._own in self.job.together))

    async def _run_together(self, daemon: Daemon, nursery: trio.Nursery) -> RunEnd:
        nursery.start_soon(fail_if_model_differs, daemon, self.job)
        if self._swarm.rounds.versions:
            return await daemon.versions.until_done(daemon.reporting.status, self._ending)
        return await until_trained(daemon)

    async def _run_solo(self, daemon: Daemon, nursery: trio.Nursery) -> RunEnd:
        if self.job.mode == "measure":
            end, self._metrics = await solo.measure_first_weights(daemon)
            return end
        nursery.start_soon(solo.fail_if_in_vain, daemon, self.job)
        end = await daemon.versions.until_done(daemon.reporting.status, solo.SoloEnding())
        found = partial(solo.metrics_of_version, self.job, self._folder / STATE, self._own)
        self._metrics = await daemon.node.offload(found, daemon.versions.metrics.newest)
        return end

    def new_executor(self, peer: PeerFile, memory: Path | None) -> ProcessExecutor:
        """Return the trainer or the script, for the job's settings `peer`."""
        job, identity = self.job, self._site.parts.identity
        if not job.is_script:
            return new_executor(ProcessExecutor, peer, self._swarm, identity, memory)
        python, folder = python_of(job, self._settings), self._folder / CODE
        variables = {"PATH": search_path(python)} | gpu_variables(peer.train.device, os.environ)
        if has_flower_app(job.swarm):
            command = list(trainer_command(peer.flower, self._folder / PEER_FILE))
        else:
            command = job.command_at(str(python), str(self._settings.data.path or ""))
            variables |= import_variables(unchanged_files(folder, self._folder / STATE), folder, os.environ)
        kind = partial(ScriptExecutor, script=command, folder=folder)
        executor = new_executor(kind, peer, self._swarm, identity, memory)
        executor.environment |= variables
        executor.output.splits_errors = self._settings.jobs.shares_errors and not job.swarm.privacy.is_on
        return executor
