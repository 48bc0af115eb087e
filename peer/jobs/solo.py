"""The end of a *solo* run: a site runs a job without any other member, and only its metrics leave it.

job submit --alone     each site trains by itself, and makes a version of its own
job submit --measure   each site measures the job's first weights
any other job          a site that only measures waits for the result, and measures that

Without --from, a script's pooled values are only the local ones. So a script that measures a trained model must load
that model's scale and classes together with its weights.
"""

import contextlib
from pathlib import Path

import msgspec
import trio

from peer.core.jobs.posts import JobMetrics
from peer.core.messages import PeerId
from peer.core.versions.metrics import SiteMetrics
from peer.core.versions.survey import Survey
from peer.daemon import Daemon
from peer.errors import TrainerError
from peer.jobs.ending import LOOK_S
from peer.jobs.job import Job
from peer.jobs.results import saved_versions, version_row
from peer.status.site_metrics import rows_in, values_in
from peer.status.waiting import Wait
from peer.store.pooled import read_pooled
from peer.train.client.version_requests import WriteModel
from peer.versions.completion import MAX_FAILURES, LocalRun, Outlook, RunEnd
from peer.versions.ledger import read_ledger

MAX_METRICS_BYTES = 16 * 1024
NO_MODEL = bytes(32)  # in the metrics of a model that no other member gets


class SoloEnding:
    """The `EndRule` of a solo run with a version."""

    outlook: Outlook | None = None

    def end(self, survey: Survey, local: LocalRun, now: float) -> RunEnd | None:  # noqa: ARG002  the interface
        if local.obstacle is not None:
            return local.obstacle
        if local.version is None or local.is_script_running:
            return None
        return local.script_end


async def fail_if_in_vain(daemon: Daemon, job: Job) -> None:
    """Raise `TrainerError` if the script waits for something that only another member could bring."""
    while True:
        if job.mode == "alone" and daemon.node.only_measures:
            raise TrainerError("the script has no samples at this site, so it cannot train alone")
        if not job.mode and daemon.current.supervisor().progress.wait.reason is Wait.POOL:
            raise TrainerError("the script pools a value here that the training sites have not pooled")
        await trio.sleep(LOOK_S)


async def measure_first_weights(daemon: Daemon) -> tuple[RunEnd, SiteMetrics | None]:
    """Measure the model with which the trainer has opened, and let a script run its last lines."""
    supervisor = daemon.current.supervisor()
    progress = supervisor.progress
    while not supervisor.is_open:
        if progress.num_failures >= MAX_FAILURES or progress.wait.reason in (Wait.CORRECTION, Wait.MEMORY):
            return RunEnd("failure", progress.last_error, progress.last_cause), None
        await trio.sleep(LOOK_S)
    written = await supervisor.call(WriteModel())
    found = await daemon.versions.metrics.measured(supervisor, written.path)
    metrics = SiteMetrics(0, NO_MODEL, found.validation, found.test, found.failure, rows=found.rows)
    if found.failure == "crash":
        return RunEnd("failure", progress.last_error, progress.last_cause), None
    await supervisor.run.note_judged()
    script = supervisor.script_outcome
    return RunEnd("failure" if script.failure else "success", script.failure, script.cause), metrics


def metrics_of_version(job: Job, state: Path, own: PeerId, measured: SiteMetrics | None) -> SiteMetrics | None:
    """Return this site's metrics of the version in a job's state folder. Its daemon has `measured` them last."""
    saved = saved_versions(state)
    if (version := saved.current) is None:
        return None
    if job.mode != "alone" and measured is not None and measured.model == version.model:
        return measured
    posted = read_ledger(state).metrics_of(version).get(own)
    found = posted.metrics if posted else SiteMetrics(version.number, version.model)
    if job.mode != "alone":
        return found if posted else None
    signed = saved.figures(version).get(own)
    validation = dict(found.validation) | dict(values_in(signed))
    return SiteMetrics(0, NO_MODEL, tuple(validation.items()), found.test, found.failure, rows=rows_in(signed))


def result_of(job: Job, state: Path, metrics: SiteMetrics, own: PeerId) -> JobMetrics:
    """Return the result of a solo run."""
    has_own_pool = job.mode == "measure" and any(list(one.inputs) == [own] for one in read_pooled(state).results)
    if job.mode == "alone" and (version := version_row(state)) is not None:
        return JobMetrics(job.id, metrics, flaw=version.flaw, has_notes=bool(version.script_notes))
    return JobMetrics(job.id, metrics, has_own_pool)


def encoded(metrics: JobMetrics) -> bytes:
    """Return the file of a site's metrics."""
    return msgspec.msgpack.encode(metrics)


def read_metrics(content: bytes, job: Job) -> JobMetrics:
    """Decode another site's file. An invalid one has no figures, because that site will post no other."""
    with contextlib.suppress(ValueError, RecursionError):
        if (found := msgspec.msgpack.decode(content, type=JobMetrics)).job == job.id:
            return found
    return JobMetrics(job.id, SiteMetrics(0, NO_MODEL))
