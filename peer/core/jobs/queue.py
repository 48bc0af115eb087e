"""Computes each job's outcome from the posts, and chooses the job that a site runs.

A site is *available* for a job if it is online, not paused, ready for it, and not busy with another one. It is *busy*
while enough sites run its job, and for `PATIENCE_S` afterwards. Each site applies the same rules:

1. A busy site keeps its job.
2. Otherwise it joins the oldest job that keeps an online site busy.
3. Otherwise it takes the oldest job that has enough available sites.
4. Otherwise it keeps the job that it has, in case the missing sites return.

So two sites that have begun different jobs agree as soon as they have the same posts. A job that has lost a site makes
way for later ones, and resumes from its checkpoints when that site returns.

A *solo* site runs a job without the others, whenever it is free. If other sites train that job, it waits for their
result. A job's end waits for a solo site only if that can run soon, or if too few sites are done without it.
"""

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from peer.core.jobs.posts import JobPost, JobResult, Outcome, SitePost, Stage, mark_of
from peer.core.marks import marks_of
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
    sites: tuple[PeerId, ...]  # that train together
    min_sites: int  # of these, or of the solo ones if there are none
    posts: Mapping[PeerId, JobPost]
    solo: tuple[PeerId, ...] = ()

    @property
    def audience(self) -> frozenset[PeerId]:
        """The members that may get its files and its model."""
        return frozenset({self.author, *self.sites, *self.solo})

    def post_of(self, peer: PeerId) -> JobPost:
        return self.posts.get(peer, JobPost())

    def given_up_by(self, deciders: Iterable[PeerId]) -> set[PeerId]:
        """Return the missing sites that these have stopped waiting for."""
        marks = {mark for site in deciders for mark in self.post_of(site).given_up}
        return {site for site in self.sites if marks_of([site]) <= marks} if marks else set()

    def without_given_up(self) -> QueuedJob:
        """Return the job with the number of sites that it still needs."""
        num_left = max(1, len(self.sites) - len(given_up := self.given_up_by(self.sites)))
        return dataclasses.replace(self, min_sites=min(self.min_sites, num_left)) if given_up else self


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
        sites = [site for site in (*job.sites, *job.solo) if site not in self.gone]
        return [site for site in sites if self._state(site).running == mark_of(job.id)]

    def result(self, job: QueuedJob) -> JobResult | None:
        """Return the result that all members keep, if a site has one."""
        results = [job.post_of(peer).result for peer in sorted(job.audience) if peer not in self.gone]
        return max(filter(None, results), key=lambda result: result.rank, default=None)

    def is_cancelled(self, job: QueuedJob) -> bool:
        return any(job.post_of(founder).cancels for founder in self.founders)

    def is_trained(self, job: QueuedJob) -> bool:
        """Return whether a job needs no more training. A method with a model for each site has no result."""
        stages = [job.post_of(site).stage for site in job.sites or job.solo if site not in self.gone]
        return self.result(job) is not None or stages.count("done") >= job.min_sites

    def is_open(self, job: QueuedJob) -> bool:
        """Return whether sites may still begin or resume a job."""
        remaining = [site for site in self.sites_of(job) if job.post_of(site).stage not in DROPPED]
        kept = set(job.sites) - job.given_up_by(job.sites)
        if kept and kept.isdisjoint(remaining):  # the job must not wait again for the sites that these have given up
            return False
        return len(remaining) >= job.min_sites and not self.is_trained(job) and not self.is_cancelled(job)

    def is_open_for(self, job: QueuedJob, site: PeerId) -> bool:
        """Like `is_open`, but a solo site may also begin after the job's end."""
        if site not in job.solo:
            return self.is_open(job)
        has_model = not job.sites or self.is_open(job) or self.result(job) is not None
        is_unfinished = site not in self.gone and job.post_of(site).stage in ("", *UNFINISHED)
        return has_model and is_unfinished and not self.is_cancelled(job)

    def _awaits_solo_sites(self, job: QueuedJob) -> bool:
        unfinished = [site for site in job.solo if self.is_open_for(job, site)]
        num_done = sum(job.post_of(site).stage == "done" for site in job.solo)
        if not job.sites and num_done < job.min_sites <= num_done + len(unfinished):
            return True
        present = [job.post_of(site) for site in unfinished if site in self.online and not self._state(site).is_paused]
        return any(post.stage == "ready" or (post.stage == "approved" and not post.reason) for post in present)

    def outcome(self, job: QueuedJob) -> Outcome:
        """Return how a job has ended, or "" if it has not. The last lines of a script can still make it fail."""
        if self.is_open(job) or self._awaits_solo_sites(job):
            return ""
        if not self.is_trained(job):
            return "cancelled" if self.is_cancelled(job) else "failed"
        if self.runners(job):
            return ""
        stages = [job.post_of(site).stage for site in job.sites or job.solo]
        if len(stages) - stages.count("failed") < job.min_sites:
            return "failed"
        if (result := self.result(job)) is not None:
            return "poor" if result.is_poor else "done"
        num_poor = sum(job.post_of(site).is_poor for site in job.solo)
        return "poor" if num_poor and 2 * num_poor >= stages.count("done") else "done"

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

    def metrics(self, job: QueuedJob) -> dict[PeerId, bytes]:
        """Return the digests of the solo sites' metrics."""
        posted = {site: job.post_of(site).metrics for site in job.solo if site not in self.gone}
        return {site: digest for site, digest in posted.items() if digest}

    def lacks_metrics(self, job: QueuedJob, peer: PeerId) -> bool:
        """Return whether a member should fetch the metrics of a solo site."""
        post = job.post_of(peer)
        return peer in job.audience and post.stage != "declined" and post.num_metrics < len(self.metrics(job))

    def is_settled(self, job: QueuedJob) -> bool:
        """Return whether all concerned members have the outcome, so that the entry may leave the queue."""
        concerned = job.audience.difference(self.gone)
        lacking = [peer for peer in concerned if self.lacks_result(job, peer) or self.lacks_metrics(job, peer)]
        return not lacking and all(job.post_of(peer).outcome for peer in concerned)

    def own_post(self, job: QueuedJob) -> JobPost:
        """Return the local post with the job's end. That stays, because others delete their posts at any time."""
        post = job.post_of(self.own)
        if self.is_open(job) or self.is_open_for(job, self.own) or self.own in self.runners(job):
            return post
        stage = "stopped" if post.stage in UNFINISHED else post.stage
        can_fetch_metrics = self.lacks_metrics(job, self.own) and all(site in self.online for site in self.metrics(job))
        outcome = post.outcome or ("" if can_fetch_metrics else self.outcome(job))
        outcome = "" if self.lacks_result(job, self.own) else outcome
        return replace(post, stage=stage, outcome=outcome)

    def ready_jobs(self) -> list[QueuedJob]:
        """Return the open jobs that this site is ready for, oldest first."""
        ready = (job for job in self.jobs if self.own not in self.gone and job.post_of(self.own).stage == "ready")
        return [job for job in ready if self.own in (*job.sites, *job.solo) and self.is_open_for(job, self.own)]

    def is_available(self, job: QueuedJob, site: PeerId) -> bool:
        state, stage = self._state(site), job.post_of(site).stage
        is_free = site == self.own or state.running == mark_of(job.id) or not state.is_busy
        return stage == "done" or (stage == "ready" and site in self.online and is_free and not state.is_paused)

    def lacking_sites(self, job: QueuedJob) -> set[PeerId]:
        """Return the sites that keep an open job from resuming, because they are offline or paused."""
        ready = [site for site in self.sites_of(job) if job.post_of(site).stage in ("ready", "done")]
        absent = {site for site in ready if site not in self.online or self._state(site).is_paused}
        absent = {site for site in absent - {self.own} if job.post_of(site).stage != "done"}
        return absent if self.is_open(job) and len(ready) - len(absent) < job.min_sites else set()

    def can_run(self, job: QueuedJob) -> bool:
        """Return whether enough sites are available to train a job together."""
        return sum(self.is_available(job, site) for site in self.sites_of(job)) >= job.min_sites

    def has_enough_runners(self, job: QueuedJob) -> bool:
        done = [site for site in self.sites_of(job) if job.post_of(site).stage == "done"]
        active = [site for site in self.runners(job) if site in job.sites and not self._state(site).is_paused]
        return len({*done, *active}) >= job.min_sites

    def is_under_way(self, job: QueuedJob) -> bool:
        """Return whether another site is busy with a job."""
        others = (site for site in self.runners(job) if site in job.sites and site != self.own)
        return any(self._state(site).is_busy for site in others)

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
        if current and (view.own in current.solo or view.has_enough_runners(current) or view.is_trained(current)):
            self._enough_at = now
        self.is_busy = current is not None and now < self._enough_at + PATIENCE_S
        chosen = current if self.is_busy else _next_job(view) or current
        if chosen is not current or chosen is None:
            self._enough_at = -math.inf
        self.running = chosen.id if chosen else None


def _may_continue(view: QueueView, job: QueuedJob, *, is_finishing: bool) -> bool:
    if job.post_of(view.own).stage != "ready" or view.is_cancelled(job) or view.own in view.gone:
        return False
    return view.is_open_for(job, view.own) or (is_finishing and view.is_trained(job))


def _next_job(view: QueueView) -> QueuedJob | None:
    if view.members.get(view.own, SitePost()).is_paused:
        return None
    ready = view.ready_jobs()
    under_way = (job for job in ready if view.own in job.sites and view.is_under_way(job))
    return next(under_way, None) or next((job for job in ready if _can_begin(view, job)), None)


def _can_begin(view: QueueView, job: QueuedJob) -> bool:
    if view.own in job.sites:
        return view.can_run(job)
    return not job.sites or (job.post_of(view.own).result is not None and not view.lacks_result(job, view.own))
