"""Whole sites with real jobs in virtual time, through approvals in any order, cancels, kills, cuts and two founders.

    python -m tests.jobs.worlds 100      play the seeds 0 .. 99

Invariants: each job that can run ends as done, with one model at all its members. No job runs at a site before its
approval there. A job that never gets an approval keeps waiting.
"""

import contextlib
import random
import sys
import tempfile
from pathlib import Path

import structlog
import trio
import trio.testing

from peer.control.calls import APPROVE, CANCEL
from peer.errors import ConfigError
from tests.jobs.sites import sites_in, until

NUM_JOBS, NUM_FAULTS = 4, 3


async def play(folder, seed):
    rng = random.Random(f"jobs/{seed}")
    async with sites_in(folder, *["each"] * rng.choice([3, 3, 4])) as world:
        await world.promote(world.sites[1])
        people = People(world, rng)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(people.cause_faults)
            for number in range(NUM_JOBS):
                nursery.start_soon(people.try_job, f"job-{number % 3}", random.Random(rng.random()))
        await people.check()


class People:
    def __init__(self, world, rng):
        self.world, self.rng = world, rng
        self.plans = []  # a job, its sites, those that approve it, and whether a founder has cancelled it
        self.locks = {site.name: trio.Lock() for site in world.sites}  # a site is either down, or takes a command

    async def cause_faults(self):
        rng, world = self.rng, self.world
        for _ in range(NUM_FAULTS):
            await trio.sleep(rng.uniform(0, 25))
            if rng.random() < 0.5:
                world.cut(*rng.sample(world.sites, rng.randint(1, 2)))
                await trio.sleep(rng.choice([10, 120]))
                world.mend()
                continue
            site = rng.choice(world.sites)
            async with self.locks[site.name]:
                await rng.choice([site.kill, site.kill, site.stop])()
                await trio.sleep(rng.choice([2, 90]))
                await site.start()

    async def try_job(self, name, rng):
        world = self.world
        author = rng.choice(world.sites[:2])
        sites = world.sites if rng.random() < 0.6 else rng.sample(world.sites, 2)
        min_sites = len(sites) if rng.random() < 0.7 else 2
        await trio.sleep(rng.uniform(0, 30))
        async with self.locks[author.name]:
            job = await author.submit(name, str(rng.choice([2, 6])), sites=sites, min_sites=min_sites)
        approvers = [site for site in sites if site is author or rng.random() < 0.93]
        is_cancelled = rng.random() < 0.2
        self.plans.append((job, sites, approvers, is_cancelled))
        async with trio.open_nursery() as nursery:
            for site in approvers:
                if site is not author:
                    nursery.start_soon(self._answer, site, APPROVE, job, rng.uniform(0, 40))
            if is_cancelled:
                nursery.start_soon(self._answer, rng.choice(world.sites[:2]), CANCEL, job, rng.uniform(0, 50))

    async def _answer(self, site, call, job, after_s):
        await trio.sleep(after_s)
        await until(
            lambda: site.row(job) and (site.record(job).post.stage or site.row(job).has_ended or call is CANCEL)
        )
        async with self.locks[site.name]:
            assert call is CANCEL or not site.has_run(job), f"{site.name} has run {job.name} before its approval"
            if not site.row(job).has_ended:
                with contextlib.suppress(ConfigError):  # the job has just ended
                    await site.answer(call, job)

    async def check(self):
        for job, sites, approvers, is_cancelled in self.plans:
            members = [site for site in self.world.sites if site.id in job.audience]
            if is_cancelled:
                await until(lambda: all(one.row(job) and one.row(job).has_ended for one in members), self.world, job)  # noqa: B023
            elif len(approvers) >= job.min_sites:
                await until(lambda: all(one.row(job) and one.row(job).version for one in members), self.world, job)  # noqa: B023
                await until(lambda: len({one.row(job).version.hash for one in members}) == 1, self.world, job)  # noqa: B023
                assert await self.world.ends(job, *members) == "done"
                assert len({site.counts(job)[1] for site in members}) == 1
            else:
                assert not any(site.has_run(job) for site in sites)
                assert {site.state(job) for site in members} <= {"waiting", None}
            assert not any(site.has_run(job) for site in self.world.sites if site not in approvers)


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("error"))
    for seed in range(*map(int, sys.argv[1:])):
        sys.stderr.write(f"seed {seed}\n")
        with tempfile.TemporaryDirectory() as folder:
            trio.run(play, Path(folder), seed, clock=trio.testing.MockClock(autojump_threshold=0))
