"""Decides when a site's run of a job is over. Unlike `--until-done`, it never gives up on a site that is offline.

After `murmuration continue`, a job fails if only half of its sites remain. These can still export their provisional
version.
"""

import math

import trio

from peer.core.messages import PeerId
from peer.core.versions.survey import Survey
from peer.daemon import Daemon
from peer.errors import Cause, TrainerError
from peer.jobs.job import Job
from peer.jobs.results import is_vouched_for
from peer.quoting import escape_unprintable
from peer.status.waiting import Wait
from peer.versions.completion import MAX_FAILURES, ONLINE_WAIT_S, SETTLING_S, LocalRun, Outlook, RunEnd, lacks_version

LOOK_S = 0.5
LINGER_S = 600.0  # without versions, for the sites that still need the final model
TOO_FEW = "the job has gone on with half of its sites or fewer, so its version is only provisional"


class JobEnding:
    """The `EndRule` of a job. A run is over when enough training sites have its version, and no online one lacks it."""

    def __init__(self, job: Job, own: PeerId) -> None:
        self.outlook: Outlook | None = None
        self.has_version = False  # the training rests at a version that this site has
        self.is_trained = False  # the owner sets this when another site has a result
        self.min_sites = job.min_sites  # the owner lowers this when a site has ended the wait for others
        self._job = job
        self._own = own
        self._agreed: tuple[bytes, float] = (b"", math.inf)  # a version's model, and since when enough sites have it

    @property
    def is_agreed(self) -> bool:
        """Whether the local version is the job's result."""
        return bool(self._agreed[0])

    def end(self, survey: Survey, local: LocalRun, now: float) -> RunEnd | None:
        version = survey.current if local.version is not None else None
        self.has_version = version is not None
        if local.obstacle is not None:
            return local.obstacle
        if 2 * (len(self._job.together) - len(survey.without_samples)) <= self._job.min_sites:  # as `is_vouched_for`
            return RunEnd("failure", "too few sites have samples; a site that only measures joins with --measure-only")
        if version is None:
            self._agreed = (b"", math.inf)
            return None
        if 2 * self.min_sites <= self._job.min_sites and not version.number and not local.is_script_running:
            return RunEnd("failure", TOO_FEW, Cause("too few sites for a version"))
        lacking = {peer for peer in survey.online - survey.gone - {self._own} if lacks_version(survey, peer)}
        counted = (survey.learners | survey.without_samples) - lacking
        holders = {peer for peer in counted if peer in survey.posts and survey.posts[peer].run}
        has_enough = len(holders | {self._own}) >= self.min_sites
        is_signed = is_vouched_for(survey.log, survey.log.default or version, self._job)
        if self._agreed[0] != version.model and ((has_enough and is_signed) or self.is_trained):
            self._agreed = (version.model, now)
        wait_s = ONLINE_WAIT_S if lacking & (survey.learners | survey.without_samples) else SETTLING_S
        if self._agreed[0] != version.model or now < self._agreed[1] + wait_s or local.is_script_running:
            return None
        return local.script_end


async def fail_if_model_differs(daemon: Daemon, job: Job) -> None:
    """Raise `TrainerError` when too few sites can have this site's model. The code of a job cannot be corrected."""
    needed = max(job.min_sites, len(job.together) // 2 + 1)
    while True:
        differences = daemon.node.layouts.mismatched if daemon.node.layouts else {}
        if differences and len(job.together) - len(differences) < needed:
            raise TrainerError(
                f"its model differs from another site's: {escape_unprintable(min(differences.values()))}",
                Cause("another model than another site"),
            )
        await trio.sleep(LOOK_S)


async def until_trained(daemon: Daemon) -> RunEnd:
    """Return after the last round of a method that gives each site its own model, and so has no versions."""
    while True:
        supervisor = daemon.current.supervisor()
        progress, script = supervisor.progress, supervisor.script_outcome
        if script.failure:
            return RunEnd("failure", script.failure, script.cause)
        if progress.num_failures >= MAX_FAILURES or progress.wait.reason in (Wait.CORRECTION, Wait.MEMORY):
            return RunEnd("failure", progress.last_error, progress.last_cause)
        if progress.state == "done" and not supervisor.is_script_in_loop:
            break
        await trio.sleep(LOOK_S)
    last = daemon.reporting.status().round
    with trio.move_on_after(LINGER_S):
        while any(_is_behind(daemon, peer, last) for peer in daemon.node.membership.learners()):  # noqa: ASYNC110
            await trio.sleep(LOOK_S)
    await trio.sleep(SETTLING_S)
    return RunEnd("success", "")


def _is_behind(daemon: Daemon, peer: PeerId, round: int) -> bool:
    return any(row.peer == peer and (row.round or 0) < round for row in daemon.members().peers)
