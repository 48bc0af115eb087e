"""Computes each job's outcome from the posts, and chooses the job that a site runs.

A site is *available* for a job if it is online, not paused, ready for it, and not busy with another one. It is *busy*
while enough sites run its job, and for `PATIENCE_S` afterwards. Each site applies the same rules:

1. A busy site keeps its job.
2. Otherwise it joins the oldest job that keeps an online site busy.
3. Otherwise it takes the oldest job that has enough available sites.
4. Otherwise it keeps the job that it has, in case the missing sites return.

So two sites that have begun different jobs agree as soon as they have the same posts. A job that has lost a site makes
way for later ones, and resumes from its checkpoints when that site returns.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from peer.core.jobs.posts import JobPost, JobResult, Outcome, SitePost, Stage, mark_of
from peer.core.messages import PeerId

PATIENCE_S = 60.0  # enough for the restart of a daemon
DROPPED = ("declined", "failed", "stopped")  # stages of a site that does not run the job again
UNFINISHED: tuple[Stage, ...] = ("unapproved", "approved", "ready")


@dataclass(frozen=True)
class QueuedJob:
    """A founder's entry, with the terms from its file, and the members' posts."""

    id: bytes
    at: int
    author: PeerId
    sites: tuple[PeerId, ...]
    min_sites: int
    posts: Mapping[PeerId, JobPost]

    @property
    def audience(self) -> frozenset[PeerId]:
        """The members that may get its files and its model."""
        return frozenset({self.author, *self.sites})

    def post_of(self, peer: PeerId) -> JobPost:
        return self.posts.get(peer, JobPost())


@dataclass(frozen=True)
class QueueView:
    """One member's knowledge. `members` has those that have neither left nor been banned."""

    own: PeerId
    entries: Collection[QueuedJob]
    members: Mapping[PeerId, SitePost]
    founders: Collection[PeerId]
    online: Collection[PeerId]
    gone: Collection[PeerId] = ()

    @property
    def jobs(self) -> list[QueuedJob]:
        """The jobs of the present founders, oldest first."""
        valid = (job for job in self.entries if job.author in self.founders)
        return sorted(valid, key=lambda job: (job.at, job.author, job.id))

    def sites_of(self, job: QueuedJob) -> list[PeerId]:
        return [site for site in job.sites if site not in self.gone]

    def runners(self, job: QueuedJob) -> list[PeerId]:
        """Return the online sites that run a job."""
        return [site for site in self.sites_of(job) if self._state(site).running == mark_of(job.id)]

    def result(self, job: QueuedJob) -> JobResult | None:
        """Return the result that all members keep, if a site has one."""
        results = [job.post_of(peer).result for peer in sorted(job.audience) if peer not in self.gone]
        return max(filter(None, results), key=lambda result: result.rank, default=None)

    def is_cancelled(self, job: QueuedJob) -> bool:
        return any(job.post_of(founder).cancels for founder in self.founders)

    def is_trained(self, job: QueuedJob) -> bool:
        """Return whether a job needs no more training. A method with a model for each site has no result."""
        stages = [job.post_of(site).stage for site in self.sites_of(job)]
        return self.result(job) is not None or stages.count("done") >= job.min_sites

    def is_open(self, job: QueuedJob) -> bool:
        """Return whether sites may still begin or resume a job."""
        remaining = [site for site in self.sites_of(job) if job.post_of(site).stage not in DROPPED]
        return len(remaining) >= job.min_sites and not self.is_trained(job) and not self.is_cancelled(job)

    def outcome(self, job: QueuedJob) -> Outcome:
        """Return how a job has ended, or "" if it has not. The last lines of a script can still make it fail."""
        if self.is_open(job):
            return ""
        if not self.is_trained(job):
            return "cancelled" if self.is_cancelled(job) else "failed"
        if self.runners(job):
            return ""
        stages = [job.post_of(site).stage for site in job.sites]
        if len(stages) - stages.count("failed") < job.min_sites:
            return "failed"
        result = self.result(job)
        return "poor" if result is not None and result.is_poor else "done"

    def lacks_result(self, job: QueuedJob, peer: PeerId) -> bool:
        """Return whether a member should fetch the result."""
        post, best = job.post_of(peer), self.result(job)
        if best is None or peer not in job.audience or post.stage == "declined" or not self.holders(job):
            return False
        return post.result is None or (post.result.rank != best.rank and bool(post.result.file))

    def holders(self, job: QueuedJob) -> dict[PeerId, JobResult]:
        """Return the members that serve the result, each with its post of it."""
        best = self.result(job)
        posted = {peer: job.post_of(peer).result for peer in sorted(job.audience) if peer not in self.gone}
        return {peer: one for peer, one in posted.items() if one and best and one.file and one.rank == best.rank}

    def is_settled(self, job: QueuedJob) -> bool:
        """Return whether all concerned members have the outcome, so that the entry may leave the queue."""
        concerned = job.audience.difference(self.gone)
        return all(job.post_of(peer).outcome and not self.lacks_result(job, peer) for peer in concerned)

    def own_post(self, job: QueuedJob) -> JobPost:
        """Return the local post with the job's end. That stays, because others delete their posts at any time."""
        post = job.post_of(self.own)
        if self.is_open(job) or self.own in self.runners(job):
            return post
        stage = "stopped" if post.stage in UNFINISHED else post.stage
        outcome = "" if self.lacks_result(job, self.own) else post.outcome or self.outcome(job)
        return replace(post, stage=stage, outcome=outcome)

    def is_available(self, job: QueuedJob, site: PeerId) -> bool:
        state, stage = self._state(site), job.post_of(site).stage
        is_free = site == self.own or state.running == mark_of(job.id) or not state.is_busy
        return stage == "done" or (stage == "ready" and site in self.online and is_free and not state.is_paused)

    def can_run(self, job: QueuedJob) -> bool:
        """Return whether enough sites are available for a job."""
        return sum(self.is_available(job, site) for site in self.sites_of(job)) >= job.min_sites

    def has_enough_runners(self, job: QueuedJob) -> bool:
        done = [site for site in self.sites_of(job) if job.post_of(site).stage == "done"]
        active = [site for site in self.runners(job) if not self._state(site).is_paused]
        return len({*done, *active}) >= job.min_sites

    def is_under_way(self, job: QueuedJob) -> bool:
        """Return whether another site is busy with a job."""
        return any(site != self.own and self._state(site).is_busy for site in self.runners(job))

    def _state(self, site: PeerId) -> SitePost:
        """An offline site runs nothing, even if its last post names a job."""
        return self.members.get(site, SitePost()) if site in self.online else SitePost()


class Scheduler:
    """Chooses the jobs of one site. The shell runs `running`, and posts it together with `is_busy`."""

    def __init__(self) -> None:
        self.running: bytes | None = None  # a job's id
        self.is_busy = False
        self._enough_at = -math.inf  # when enough sites have last run it

    def step(self, view: QueueView, now: float, *, is_finishing: bool = False) -> None:
        """Choose again. Call this regularly. `is_finishing`: the local run has its final model."""
        current = next((job for job in view.jobs if job.id == self.running), None)
        if current is not None and not _may_continue(view, current, is_finishing=is_finishing):
            current = None
        if current is not None and (view.has_enough_runners(current) or view.is_trained(current)):
            self._enough_at = now
        self.is_busy = current is not None and now < self._enough_at + PATIENCE_S
        chosen = current if self.is_busy else _next_job(view) or current
        if chosen is not current or chosen is None:
            self._enough_at = -math.inf
        self.running = chosen.id if chosen else None


def _may_continue(view: QueueView, job: QueuedJob, *, is_finishing: bool) -> bool:
    if job.post_of(view.own).stage != "ready" or view.is_cancelled(job) or view.own in view.gone:
        return False
    return view.is_open(job) or (is_finishing and view.is_trained(job))


def _next_job(view: QueueView) -> QueuedJob | None:
    if view.members.get(view.own, SitePost()).is_paused:
        return None
    own = (job for job in view.jobs if view.own in view.sites_of(job) and job.post_of(view.own).stage == "ready")
    ready = [job for job in own if view.is_open(job)]
    return next(filter(view.is_under_way, ready), None) or next(filter(view.can_run, ready), None)
