"""What a running job waits for, at whole daemons in virtual time."""

import pytest
import trio

from peer.control import calls
from peer.errors import ConfigError
from peer.status.jobs import queue_line
from peer.status.waiting import Wait
from peer.train.client.liveness import FACTOR
from tests.jobs.sites import EPOCH_S, LOADING_S, SECRET, sites_in, until
from tests.wording import mentions

HANG_S = 3.0


async def in_last_lines(world, behaviour):
    """Return a job whose last lines never end at south, once the submitter shows that."""
    north, south = world.sites
    south.set("train", "hang_timeout_s", HANG_S)
    await trio.sleep(2)
    job = await north.submit("first", "1", behaviour, "south", sites=[south])
    await until(lambda: north.row(job).detail == "south waits for the end of the script's last lines", world, job)
    return job


@pytest.mark.parametrize(("behaviour", "why"), [("idles", "neither processor nor disk"), ("spins", "printed nothing")])
async def test_last_lines_that_hang_make_way_for_the_next_job(tmp_path, autojump_clock, behaviour, why):
    async with sites_in(tmp_path, None, "founders") as world:
        north, south = world.sites
        first = await in_last_lines(world, f"{behaviour}-at-the-end")
        await trio.sleep((FACTOR + 2) * HANG_S)
        assert north.state(first) == "training", "no job needs the site"
        second = await north.submit("second", "1")
        assert (await world.ends(second), await world.ends(first)) == ("done", "failed")
        assert north.row(first).detail == "south: a hang in its last lines"
        assert mentions(south.record(first).error, f"{why} … train.hang_timeout_s")
        assert north.counts(first)[0] == {"south"}


async def test_last_lines_that_work_and_print_have_no_limit(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders") as world:
        north, _ = world.sites
        first = await in_last_lines(world, "works-at-the-end")
        second = await north.submit("second", "1")
        await trio.sleep((FACTOR + 3) * HANG_S)
        assert (north.state(first), north.row(second).detail) == ("training", "for the end of job first at south")


async def test_the_submitter_sees_the_wait_of_a_jobs_daemon_without_its_private_detail(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders") as world:
        north, south = world.sites
        job = await north.submit("stuck", "1", "loads-for-long")
        await until(south.job_status)
        await trio.sleep(1)
        progress = south.daemon.workload._run._daemon.current.supervisor().progress
        for reason, detail, shown in [
            (Wait.DISK, SECRET, "the disk, which is full or fails"),
            (Wait.VERSION_MODEL, "version 7", "the model of version 7"),
        ]:
            progress.wait_for(reason, detail)
            await until(lambda shown=shown: north.row(job).detail == f"south waits for {shown}", world, job)
            assert [site.waits_for for site in north.row(job).sites] == [shown]
        progress.enter("training")
        await until(lambda: north.row(job).state_line == "training", world, job)


@pytest.mark.parametrize("has_external_site", [False, True])
async def test_the_only_training_site_waits_for_nobody(tmp_path, autojump_clock, has_external_site):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, _ = world.sites
        external = [await world.add(measures=True)] if has_external_site else []
        settings = {"rounds.interval_s": 10.0, "rounds.deadline_s": 10.0, "rounds.total": 12}
        job = await north.submit("one", "4", "tests", sites=[north], external=external, settings=settings)
        await until(lambda: north.has_run(job))
        began = trio.current_time()
        await until(lambda: north.epochs.get("one") == 3, world, job)
        assert trio.current_time() - began < LOADING_S + 5 * EPOCH_S
        assert await world.ends(job, north, *external) == "done"
        assert len(north.metrics(job)) == 1 + len(external)


async def without_west(world, epochs):
    """Return a job whose last site is killed in its third epoch, once the first site shows the wait."""
    north, west = world.sites[0], world.sites[-1]
    job = await north.submit("long", str(epochs), "scores")
    await until(lambda: west.epochs.get("long") == 2, world, job)
    await west.kill()
    await until(lambda: f"for {west.name} (" in north.row(job).detail, world, job)
    assert mentions(north.row(job).detail, "so far for less than a minute; `murmuration continue`")
    assert mentions(queue_line(north.daemon.workload.rows()), f"job long is … {west.name} ( … `murmuration continue`")
    return job


async def test_a_job_waits_for_its_site_and_makes_way_meanwhile(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        job = await without_west(world, 5)
        other = await north.submit("other", "1", sites=[north])
        assert await world.ends(other, north) == "done"
        assert north.epochs["long"] <= 3
        await until(lambda: mentions(north.row(job).detail, "south … `murmuration continue`"), world, job)
        await south.start()
        assert await world.ends(job) == "done"
        assert north.row(job).detail == ""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("num_sites", "has_made_way", "end"), [(3, False, "poor"), (3, True, "poor"), (2, False, "failed")]
)
async def test_an_operator_ends_the_wait_of_a_job(tmp_path, autojump_clock, num_sites, has_made_way, end):
    async with sites_in(tmp_path, *["founders"] * num_sites) as world:
        *present, absent = world.sites
        north, operator = present[0], present[-1]
        with pytest.raises(ConfigError, match="no job"):
            await operator.call(calls.CONTINUE, calls.Empty())
        job = await without_west(world, 5)
        if has_made_way:
            await world.ends(await north.submit("other", "1", sites=present), *present)
        assert (await operator.call(calls.CONTINUE, calls.Empty())).sites == f"{absent.name} in job long"
        assert await world.ends(job, *present) == end
        assert mentions(north.row(job).detail, "not ready" if end == "poor" else "too few sites for a version")
        assert north.counts(job)[0] >= {site.name for site in present}
