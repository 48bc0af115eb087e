"""Private jobs at whole daemons in virtual time: the site's budget, and its external sites."""

import itertools
import random
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from peer.control.calls import APPROVE, CANCEL, RELEASE
from peer.jobs.budget import JobBudget
from peer.jobs.records import JobFolders
from peer.train.private import budget
from tests.jobs.sites import sites_in, until
from tests.train.script.private_sites import independent_epsilon

LIMIT = 3.0


@pytest.fixture(autouse=True)
def _seeded(monkeypatch):
    seeds = itertools.count()
    monkeypatch.setattr(budget, "fresh_seed", lambda: f"{next(seeds):09}".encode())


async def limit(*sites):
    for site in sites:
        site.set("train", "max_epsilon", LIMIT)
    await trio.sleep(2)


def epsilon_of(plan, steps):
    return independent_epsilon(plan, steps) if steps else plan.count_epsilon


def is_ending(site, job):
    return site.row(job).has_ended or any(one.state in ("failed", "done") for one in site.row(job).sites)


def left_at(site):
    return site.daemon.reporting.status().epsilon_left


@pytest.mark.parametrize(("fails", "left"), [("at-once", 3.0), ("counted", 2.9), ("joined", 2.9), ("stepped", 1.0)])
async def test_a_failed_job_pays_for_what_it_has_used(tmp_path, autojump_clock, fails, left):
    async with sites_in(tmp_path, None, "founders") as world:
        north, south = world.sites
        await limit(south)
        assert await world.ends(await north.submit("first", "2", fails, epsilon=2.0), north) == "failed"
        corrected = await north.submit("second", "2", epsilon=left)
        assert await world.ends(corrected) in ("done", "poor")
        assert (left_at(north), left_at(south)) == (None, pytest.approx(0))


async def test_a_site_whose_model_has_left_pays_all(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        await limit(north, south)
        assert await world.ends(await north.submit("first", "2", "joined", epsilon=2.0)) == "failed"
        assert not north.private_steps
        assert [left_at(north), left_at(south)] == [1.0, 2.9], "north has sent the first weights"


async def test_the_fourth_release_waits_for_the_operator(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders") as world:
        (north,) = world.sites
        await limit(north)
        for number in range(4):
            job = await north.submit(f"job-{number}", "2", "at-once", epsilon=2.0)
            assert await world.ends(job) == "failed"
        await trio.sleep(2)
        assert left_at(north) == 1.0
        assert ["job release job-3" in notice.do for notice in north.daemon.reporting.status().notices] == [True]
        await north.answer(RELEASE, job)
        assert (left_at(north), north.daemon.reporting.status().notices) == (3.0, ())
        assert north.journal()[-1]["event"] == "released"


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(30))
async def test_no_kill_lets_a_site_exceed_its_limit(tmp_path, autojump_clock, seed):
    """The accountant knows only what the scripts have done."""
    rng = random.Random(seed)
    async with sites_in(tmp_path, None, "founders", "founders") as world:
        north, *sites = world.sites
        await limit(*sites)
        for number in range(5):
            fails = rng.choice(["at-once", "counted", "joined", "stepped", ""])
            job = await north.submit(f"job-{number}", "2", fails, epsilon=rng.choice([1.0, 1.4, 2.0]))
            site = rng.choice(sites)
            if rng.random() < 0.5:  # near the end
                await until(partial(is_ending, north, job))
            await trio.sleep(rng.uniform(0, 4))
            is_killed = rng.random() < 0.7
            await (site.kill if is_killed else site.stop)()
            if rng.random() < 0.3 and not north.row(job).has_ended:
                await north.answer(CANCEL, job)
            await site.start()
            await until(lambda: all(one.row(job) and one.row(job).has_ended for one in world.sites), world, job)  # noqa: B023
            for site in sites:
                charged = JobBudget(site.peer.store.folder).accounts().by_job
                spent = {key: epsilon_of(plan, site.private_steps[key]) for key, plan in site.plans.items()}
                assert all(spent[key] <= charged[key] + 1e-9 for key in spent)
                assert sum(spent.values()) <= sum(charged.values()) + 1e-9 <= LIMIT + 2e-9


async def measured_by_external(world, external):
    north = world.sites[0]
    job = await north.submit(f"job-{len(north.runs)}", "2", sites=[north], external=[external], epsilon=1.0)
    await until(lambda: external.row(job) and external.record(job).post.stage)
    return job


async def has_sent_metrics(world, external, job):
    north = world.sites[0]
    await until(lambda: external.id in north.record(job).metrics, world, job)
    figures = {site.peer: site.validation for site in north.row(job).metrics.sites}
    assert not figures.get(north.id)
    return bool(figures.get(external.id))


@pytest.mark.parametrize("case", ["free", "limit", "limit after the approval", "has trained", "earlier approval"])
async def test_an_external_site_measures_a_private_model_only_without_a_guarantee(tmp_path, autojump_clock, case):
    async with sites_in(tmp_path, "founders", "each") as world:
        north, south = world.sites
        if case == "has trained":
            earlier = await north.submit("earlier", "2", epsilon=1.0)
            await south.answer(APPROVE, earlier)
            await world.ends(earlier)
        south.set("train", "measure_only", True)
        await trio.sleep(2)
        if case == "limit":
            await limit(south)
        job = await measured_by_external(world, south)
        await south.answer(APPROVE, job)
        if case == "limit after the approval":
            await limit(south)
        if case == "earlier approval":
            await south.stop()
            JobFolders(south.peer).write_record(replace(south.record(job), allows_exact_metrics=False))
            await south.start()
        assert await has_sent_metrics(world, south, job) == (case == "free")


@pytest.mark.parametrize("was_exact", [True, False])
async def test_the_rule_code_sends_exact_metrics_only_after_such_an_approval(tmp_path, autojump_clock, was_exact):
    async with sites_in(tmp_path, "founders") as world:
        south = await world.add("code", measures=True)
        first = await measured_by_external(world, south)
        await south.answer(APPROVE, first)
        await world.ends(first)
        await south.stop()
        JobFolders(south.peer).write_record(replace(south.record(first), allows_exact_metrics=was_exact))
        await south.start()
        second = await measured_by_external(world, south)
        await trio.sleep(5)
        assert south.record(second).approved_by == "code" * was_exact
