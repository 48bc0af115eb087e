"""The submitter and the sites follow a job, at whole daemons in virtual time."""

import contextlib

import pytest
import trio

from peer.control.calls import JOB_PROGRESS, REMOVE, JobRequest
from peer.errors import NetError
from peer.jobs.following import ProgressQuestion
from peer.jobs.records import JobFolders
from peer.status.history import RoundHistory
from peer.status.job_columns import differing_training
from peer.store.state_files import HISTORY_FILE
from tests.jobs.sites import sites_in, until


def training_sites(device):
    return {site.name: site.newest for row in device.daemon.workload.rows() for site in row.progress}


def saved(device, job):
    return JobFolders(device.peer).progress(job.id.hex()).sites


def has_all(device, job):
    return all(site in saved(device, job) and saved(device, job)[site].is_final for site in job.sites)


async def halfway(device, world, job):
    await until(lambda: [one.round > 9 for one in training_sites(device).values()] == [True, True], world, job)
    return training_sites(device)


async def test_a_laptop_sees_each_site_and_the_remaining_time(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders", "founders") as world:
        laptop, south, _ = world.sites
        job = await laptop.submit("long", "30", "scores")
        found = (await halfway(laptop, world, job))["south"]
        began = trio.current_time()
        assert (found.total_epochs, found.loss, found.metric) == (30, 0.0, south.job_status().metric)
        assert found.epoch == pytest.approx(south.epochs["long"], abs=4)
        assert found.score == pytest.approx(0.5, abs=0.1)
        assert set(training_sites(south)) == {"south", "west"}
        await until(lambda: south.epochs["long"] == 29)
        assert found.remaining_s == pytest.approx(trio.current_time() - began, rel=0.3)
        assert await world.ends(job) == "done"
        assert not training_sites(laptop)


async def test_a_laptop_that_was_offline_gets_the_curves_until_it_removes_the_job(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders", "founders") as world:
        laptop, south, west = world.sites
        job = await laptop.submit("short", "6", "scores")
        await until(lambda: south.epochs)
        await laptop.stop()
        await world.ends(job, south, west)
        await south.stop()
        await south.start()
        await laptop.start()
        await until(lambda: has_all(laptop, job), world, job)
        history = RoundHistory(south.folder_of(job) / "state" / HISTORY_FILE).points
        expected = [(point.round, point.accuracy) for point in history if point.round]
        assert len(expected) >= 6
        assert [(point.round, point.score) for point in saved(laptop, job)[south.id].curve] == expected
        await world.ends(job)
        await laptop.answer(REMOVE, job)
        await trio.sleep(30)
        assert not saved(laptop, job)


@pytest.mark.parametrize("terms", [{"epsilon": 2.0}, {"mode": "alone"}])
async def test_a_site_with_noise_or_alone_sends_no_loss_and_no_score(tmp_path, autojump_clock, terms):
    async with sites_in(tmp_path, None, "founders", "founders") as world:
        laptop = world.sites[0]
        job = await laptop.submit("hidden", "30", "scores", **terms)
        await halfway(laptop, world, job)
        for site in (await laptop.call(JOB_PROGRESS, JobRequest(id=job.id.hex()))).sites.values():
            assert site.newest.epoch
            assert (site.newest.loss, site.newest.score, site.curve) == (None, None, ())
            assert (site.newest.remaining_s is None) == ("epsilon" in terms)


async def test_a_member_without_a_part_gets_no_answer(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders", "founders", None) as world:
        laptop, south, _, other = world.sites
        job = await laptop.submit("long", "30", "scores")
        await halfway(laptop, world, job)
        answered = []
        for device in (laptop, other):
            with contextlib.suppress(NetError):
                await device.daemon.workload._follower._answer_of(south.id, ProgressQuestion(job.id, 0))
                answered.append(device)
        assert answered == [laptop]
        assert not training_sites(other)


async def test_a_comparison_names_an_outage_and_the_steps(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, _, west = world.sites
        calm = await north.submit("calm", "20")
        cut = await north.submit("cut", "20", min_sites=2)
        await until(lambda: west.epochs.get("cut", 0) >= 4)
        await west.stop()
        await until(lambda: north.row(cut).has_ended, world, cut)
        of_calm, of_cut = differing_training([north.row(calm), north.row(cut)])
        assert of_calm == "120 steps at 3 sites"
        assert of_cut.startswith("80 steps at 2 sites; ")
        assert of_cut.endswith(" epochs without west")
