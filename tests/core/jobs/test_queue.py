"""The outcome of a job, and the choice of a site's next one."""

import dataclasses

import pytest

from peer.core.jobs.posts import JobPost, JobResult, SitePost, mark_of
from peer.core.jobs.queue import PATIENCE_S, QueuedJob, QueueView, Scheduler
from tests.core.jobs.worlds import World

READY = JobPost("ready")
RESULT = JobResult(2, b"model", file=b"file")


def job(number, sites="ab", min_sites=None, author="a", **posts):
    return QueuedJob(
        bytes([number]) * 32, number, author, tuple(sites), min_sites or len(sites), dict.fromkeys(sites, READY) | posts
    )


def view(*jobs, own="a", online="abc", gone="", founders="a", **states):
    return QueueView(own, jobs, states, tuple(founders), tuple(online), tuple(gone))


def running(queued, *, is_busy=True):
    return SitePost(running=mark_of(queued.id), is_busy=is_busy)


def chosen(seen, scheduler=None, now=0.0, **options):
    scheduler = scheduler or Scheduler()
    scheduler.step(seen, now, **options)
    return scheduler.running and scheduler.running[0]


@pytest.mark.parametrize(
    "seen",
    [
        view(job(1, b=JobPost("unapproved")), job(2)),
        view(job(1, b=JobPost("approved", reason="the packages torch")), job(2)),
        view(job(1, "abc"), job(2), online="ab"),
        view(job(1, "abc"), job(2), c=SitePost(is_paused=True)),
        view(job(1, "abc"), job(2), job(3, "c"), c=running(job(3))),
        view(job(1, author="b"), job(2)),
        view(job(1), job(2), b=running(job(2))),
    ],
)
def test_the_older_job_makes_way(seen):
    assert chosen(seen) == 2


def test_sites_that_have_begun_different_jobs_agree_on_the_older_one():
    scheduler = Scheduler()
    assert chosen(view(job(1, b=JobPost("unapproved")), job(2)), scheduler) == 2
    states = {"a": running(job(2), is_busy=False), "b": running(job(1), is_busy=False)}
    assert chosen(view(job(1), job(2), **states), scheduler) == 1


def test_a_job_that_has_lost_a_site_keeps_its_place_for_a_while_and_then_makes_way():
    scheduler, jobs = Scheduler(), (job(1), job(2, "a"))
    chosen(view(*jobs), scheduler)
    both = dict.fromkeys("ab", running(jobs[0]))
    assert chosen(view(*jobs, **both), scheduler, 10.0) == 1
    assert chosen(view(*jobs, online="a", **both), scheduler, 9.0 + PATIENCE_S) == 1
    assert chosen(view(jobs[0], online="a", **both), scheduler, 11.0 + PATIENCE_S) == 1, "no other job needs the site"
    assert chosen(view(*jobs, online="a", **both), scheduler, 12.0 + PATIENCE_S) == 2


@pytest.mark.parametrize(("is_finishing", "expected"), [(True, 1), (False, None)])
def test_only_a_site_with_the_version_continues_after_another_one_has_the_result(is_finishing, expected):
    scheduler = Scheduler()
    chosen(view(job(1)), scheduler)
    seen = view(job(1, b=JobPost("done", result=RESULT)), a=running(job(1)))
    assert chosen(seen, scheduler, is_finishing=is_finishing) == expected


@pytest.mark.parametrize(
    ("queued", "facts", "outcome"),
    [
        (job(1), {"online": "a"}, ""),
        (job(1, b=JobPost("declined")), {}, "failed"),
        (job(1, "abc", 2, b=JobPost("failed")), {}, ""),
        (job(1), {"gone": "b"}, "failed"),
        (job(1, b=JobPost("ready", cancels=True)), {}, ""),
        (job(1, b=JobPost("ready", cancels=True)), {"founders": "ab"}, "cancelled"),
        (job(1, a=JobPost("done", result=RESULT)), {"b": running(job(1))}, ""),
        (job(1, a=JobPost("done", result=RESULT)), {"b": running(job(1)), "online": "a"}, "done"),
        (job(1, a=JobPost("done", result=RESULT), b=JobPost("failed", result=RESULT)), {}, "failed"),
        (job(1, a=JobPost("done", result=JobResult(2, b"model", is_poor=True))), {}, "poor"),
        (job(1, c=JobPost("done", result=RESULT)), {}, ""),
        (job(1, a=JobPost("done"), b=JobPost("done")), {}, "done"),
    ],
)
def test_outcomes(queued, facts, outcome):
    assert view(queued, **facts).outcome(queued) == outcome


def test_an_outcome_stays_when_others_delete_their_posts():
    queued = job(1, a=JobPost("done", outcome="failed", result=RESULT), b=JobPost())
    assert view(queued).own_post(queued).outcome == "failed"


@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 1000), marks=pytest.mark.slow)], ids=str)
def test_worlds(seeds):
    for seed in seeds:
        World(seed).play()


def solo_job(number, sites="", solo="ab", min_sites=None, **posts):
    queued = job(number, sites, min_sites or len(sites or solo), **dict.fromkeys(solo, READY) | posts)
    return dataclasses.replace(queued, solo=tuple(solo))


MEASURED = JobPost("done", metrics=b"digest")
TRAINED = JobPost("done", result=RESULT)


@pytest.mark.parametrize(
    ("queued", "expected"),
    [
        (solo_job(1, b=JobPost("unapproved")), 1),
        (solo_job(1, "bc", "a"), None),
        (solo_job(1, "bc", "a", b=TRAINED, c=TRAINED), None),
        (solo_job(1, "bc", "a", a=JobPost("ready", result=RESULT), b=TRAINED, c=TRAINED), 1),
    ],
)
def test_a_solo_site_waits_only_for_the_model_that_it_measures(queued, expected):
    assert chosen(view(queued)) == expected


@pytest.mark.parametrize(
    ("queued", "online", "outcome"),
    [
        (solo_job(1, a=MEASURED), "a", ""),
        (solo_job(1, min_sites=1, a=MEASURED), "a", "done"),
        (solo_job(1, min_sites=1, a=MEASURED), "ab", ""),
        (solo_job(1, a=MEASURED, b=JobPost("failed")), "ab", "failed"),
        (solo_job(1, "a", "b", a=TRAINED), "ab", ""),
        (solo_job(1, "a", "b", a=TRAINED), "a", "done"),
        (solo_job(1, "a", "b", a=TRAINED, b=JobPost("unapproved")), "ab", "done"),
        (solo_job(1, "a", "b", a=TRAINED, b=JobPost("failed")), "ab", "done"),
    ],
)
def test_a_job_waits_for_a_solo_site_that_it_needs_or_that_can_run_soon(queued, online, outcome):
    assert view(queued, online=online).outcome(queued) == outcome
