"""The queue's core at several sites, with late posts, approvals in any order, cancels, crashes, cuts and two founders.

    python -m tests.core.jobs.worlds 5000       play the seeds 0 .. 4999

A job advances while enough connected sites run it. `tests/jobs/worlds.py` plays such worlds with whole daemons.

Invariants: no site runs a job without its approval, each job that can run ends as done, all members that are concerned
agree on the outcome and on the model, and a job that never gets its approval blocks no other one.
"""

import copy
import random
import sys
from dataclasses import dataclass, field

from msgspec.structs import replace

from peer.core.jobs.posts import JobPost, JobResult, SitePost, mark_of
from peer.core.jobs.queue import UNFINISHED, QueuedJob, QueueView, Scheduler

TICK_S = 5.0
TROUBLE_TICKS, LAST_TICK = 120, 600
FOUNDERS = ("a", "b")


@dataclass
class Plan:
    """A job, and the tick of each person's act. A site without an answer never gives one."""

    job: QueuedJob
    ticks: int
    answers: dict[str, tuple[int, str]]
    cancelled_at: int | None

    @property
    def can_run(self):
        approvals = sum(stage == "ready" for _, stage in self.answers.values())
        return approvals >= self.job.min_sites and self.cancelled_at is None


@dataclass
class Document:
    number: int = 0
    site: SitePost = field(default_factory=SitePost)
    entries: dict[bytes, QueuedJob] = field(default_factory=dict)
    posts: dict[bytes, JobPost] = field(default_factory=dict)


@dataclass
class Member:
    name: str
    documents: dict[str, Document] = field(default_factory=dict)
    scheduler: Scheduler = field(default_factory=Scheduler)
    progress: dict[bytes, int] = field(default_factory=dict)
    down_until: int = 0
    side: int = 0

    @property
    def own(self):
        return self.documents.setdefault(self.name, Document())

    def view(self, online):
        entries = [job for document in self.documents.values() for job in document.entries.values()]
        jobs = [
            replace_posts(job, {name: one.posts[job.id] for name, one in self.documents.items() if job.id in one.posts})
            for job in entries
        ]
        return QueueView(self.name, jobs, {name: one.site for name, one in self.documents.items()}, FOUNDERS, online)


def replace_posts(job, posts):
    return QueuedJob(job.id, job.at, job.author, job.sites, job.min_sites, posts)


def drawn(rng, names):
    plans = []
    for number in range(rng.randint(3, 8)):
        sites = tuple(sorted(rng.sample(names, rng.randint(1, len(names))))) if rng.random() < 0.5 else tuple(names)
        min_sites = len(sites) if rng.random() < 0.6 else rng.randint(1, len(sites))
        job = QueuedJob(bytes([number]) * 32, rng.randrange(40), rng.choice(FOUNDERS), sites, min_sites, {})
        stages = {site: rng.choices(["ready", "declined", ""], [18, 1, 1])[0] for site in sites}
        answers = {site: (rng.randrange(60), stage) for site, stage in stages.items() if stage}
        plans.append(Plan(job, rng.randint(1, 10), answers, rng.randrange(80) if rng.random() < 0.15 else None))
    return plans


class World:
    def __init__(self, seed):
        self.rng = random.Random(f"jobs/{seed}")
        self.members = [Member(name) for name in "abcde"[: self.rng.randint(2, 5)]]
        self.plans = {plan.job.id: plan for plan in drawn(self.rng, [one.name for one in self.members])}
        self.tick = 0

    def reachable(self, member):
        return [one for one in self.members if one.down_until <= self.tick and one.side == member.side]

    def play(self):
        for self.tick in range(LAST_TICK):
            self._trouble()
            for member in self.rng.sample(self.members, len(self.members)):
                if member.down_until <= self.tick:
                    self._receive(member)
                    self._act(member)
                    self._run(member)
            is_idle = self.tick > TROUBLE_TICKS and not any(one.scheduler.running for one in self.members)
            if is_idle and not any(self._must_end(plan) and self._is_queued(plan) for plan in self.plans.values()):
                break
        self._check()

    def _trouble(self):
        rng = self.rng
        if self.tick < TROUBLE_TICKS and rng.random() < 0.04:
            member = rng.choice(self.members)
            member.down_until, member.scheduler = self.tick + rng.choice([2, 30]), Scheduler()
        if self.tick >= TROUBLE_TICKS or rng.random() < 0.05:
            is_cut = self.tick < TROUBLE_TICKS and rng.random() < 0.6
            for member in self.members:
                member.side = rng.randrange(2) * is_cut

    def _receive(self, member):
        for other in self.reachable(member):
            for name, document in other.documents.items():
                is_newer = document.number > member.documents.get(name, Document()).number
                if name != member.name and is_newer and self.rng.random() < 0.5:
                    member.documents[name] = copy.copy(document)

    def _write(self, member, **changes):
        for name, value in changes.items():
            if value != getattr(member.own, name):
                setattr(member.own, name, value)
                member.own.number += 1

    def _post(self, member, job_id, post):
        self._write(member, posts=member.own.posts | {job_id: post})

    def _view(self, member):
        return member.view({one.name for one in self.reachable(member)})

    def _act(self, member):
        """Submit, answer, cancel, fetch results, and take settled jobs out of the queue."""
        for plan in self.plans.values():
            if plan.job.author == member.name and plan.job.at <= self.tick and plan.job.id not in member.own.posts:
                self._write(member, entries=member.own.entries | {plan.job.id: plan.job})
        view = self._view(member)
        for job in view.jobs:
            plan, post = self.plans[job.id], view.own_post(job)
            answered_at, answer = plan.answers.get(member.name, (LAST_TICK, ""))
            if member.name in job.sites and post.stage in ("", "unapproved") and view.is_open(job):
                post = replace(post, stage=answer if answered_at <= self.tick else "unapproved")
            if member.name == "b" and plan.cancelled_at is not None and plan.cancelled_at <= self.tick:
                post = replace(post, cancels=True)
            if view.lacks_result(job, member.name) and member.name not in view.runners(job):
                online = [result for peer, result in view.holders(job).items() if peer in view.online]
                post = replace(post, result=online[0], outcome="") if online else post
            self._post(member, job.id, post)
        settled = [job.id for job in self._view(member).jobs if job.author == member.name and view.is_settled(job)]
        self._write(member, entries={key: job for key, job in member.own.entries.items() if key not in settled})

    def _run(self, member):
        view, scheduler = self._view(member), member.scheduler
        plan = self.plans.get(scheduler.running)
        scheduler.step(view, self.tick * TICK_S, is_finishing=False)
        self._write(member, site=SitePost(running=mark_of(scheduler.running or b""), is_busy=scheduler.is_busy))
        if scheduler.running is None or plan is None or plan.job.id != scheduler.running:
            return
        job = plan.job
        answered_at, answer = plan.answers[member.name]
        assert answer == "ready", "a site runs a job that it has not approved"
        assert answered_at <= self.tick
        mates = [one for one in self.reachable(member) if one.scheduler.running == job.id]
        if len(mates) >= job.min_sites:
            member.progress[job.id] = max(one.progress.get(job.id, 0) for one in mates) + 1
        if member.progress.get(job.id, 0) >= plan.ticks:
            result = JobResult(len(mates), "".join(one.name for one in mates).encode(), file=b"file")
            self._post(member, job.id, replace(member.own.posts[job.id], stage="done", result=result))

    def _is_queued(self, plan):
        return any(plan.job.id in one.own.entries for one in self.members)

    def _must_end(self, plan):
        declined = sum(stage == "declined" for _, stage in plan.answers.values())
        return plan.can_run or plan.cancelled_at is not None or len(plan.job.sites) - declined < plan.job.min_sites

    def _check(self):
        for plan in self.plans.values():
            job = plan.job
            posts = [one.own.posts.get(job.id, JobPost()) for one in self.members if one.name in job.audience]
            if not self._must_end(plan):
                assert not any(post.outcome or post.result for post in posts), f"{plan} has ended without its sites"
                continue
            assert not self._is_queued(plan), f"{plan} has not ended: {posts}"
            assert all(post.outcome and post.stage not in UNFINISHED for post in posts), (plan, posts)
            if plan.can_run:
                takers = [post for post in posts if post.stage != "declined"]
                assert {post.outcome for post in takers} == {"done"}, (plan, posts)
                assert len({post.result.model for post in takers}) == 1, f"{plan} has several models: {posts}"


if __name__ == "__main__":
    for seed in range(int(sys.argv[1])):
        try:
            World(seed).play()
        except AssertionError as error:
            raise SystemExit(f"seed {seed}: {error}") from None
